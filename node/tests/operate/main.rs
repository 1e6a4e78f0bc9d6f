//! Operational tests with real processes: malformed input, failed starts, lost and full disks, and lagging or failed
//! members. Other clients must see no errors.

#![cfg(target_os = "linux")]
#![allow(
    clippy::unwrap_used,
    clippy::indexing_slicing,
    missing_docs,
    unreachable_pub,
    reason = "a test: a panic is its way to fail, and it has no readers outside"
)]

mod admin_api;
mod archive;
mod audit;
mod backup;
mod backup_pipes;
mod bad_start;
mod clocks;
mod command_line;
mod connections;
mod console;
mod degraded;
mod dev;
mod disasters;
mod disks;
mod election_logs;
mod frozen_copy;
mod groups;
#[path = "../harness/mod.rs"]
mod harness;
mod kafka;
mod large_requests;
mod late_return;
mod locks;
mod maintenance;
mod malformed_input;
mod member_add;
mod memory;
mod monitoring;
mod networks;
mod one_command_line;
mod one_commit;
mod open_files;
mod placed_cache;
#[path = "../../../txn/tests/postgres/server.rs"]
mod postgres;
mod probes;
mod ranges;
mod records;
mod redis;
mod redis_memory;
mod redis_scripts;
mod redis_sockets;
mod redis_users;
mod requests;
mod rewind;
mod single_sign_on;
mod slots;
mod sources;
mod status;
mod tls;
mod traces;
mod users;
mod zones;

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use tokio::task::JoinHandle;
use tonic::Status;
use tonic::transport::{Channel, Endpoint};
use triune_kv::pb::etcdserverpb::kv_client::KvClient;
use triune_kv::pb::etcdserverpb::{PutRequest, RangeRequest};

use crate::harness::until_async;

/// A client of one endpoint, connected when first used.
fn channel(endpoint: &str) -> Channel {
    Endpoint::from_shared(format!("http://{endpoint}")).unwrap().connect_timeout(Duration::from_secs(2)).connect_lazy()
}

async fn put(channel: &Channel, key: &str, value: &[u8]) -> Result<i64, Status> {
    let request = PutRequest { key: key.to_owned().into(), value: value.to_vec().into(), ..PutRequest::default() };
    let response = KvClient::new(channel.clone()).put(request).await?.into_inner();
    Ok(response.header.unwrap().revision)
}

async fn get(channel: &Channel, key: &str, serializable: bool) -> Result<Option<Vec<u8>>, Status> {
    let request = RangeRequest { key: key.to_owned().into(), serializable, ..RangeRequest::default() };
    let response = KvClient::new(channel.clone()).range(request).await?.into_inner();
    Ok(response.kvs.first().map(|kv| kv.value.to_vec()))
}

/// Waits until the member serves a linearizable read.
async fn serving(channel: &Channel) {
    until_async("the member serves", || async { get(channel, "?", false).await.ok() }).await;
}

/// A client that writes and reads back continuously, and counts failures.
struct GoodClient {
    stop: Arc<AtomicBool>,
    done: Arc<AtomicU64>,
    task: JoinHandle<Vec<String>>,
}

impl GoodClient {
    fn start(endpoint: &str) -> Self {
        let (stop, done) = (Arc::new(AtomicBool::new(false)), Arc::new(AtomicU64::new(0)));
        let (stopped, count, channel) = (Arc::clone(&stop), Arc::clone(&done), channel(endpoint));
        let key = format!("good at {endpoint}");
        let task = tokio::spawn(async move {
            let mut failed = Vec::new();
            let mut n = 0_u64;
            while !stopped.load(Ordering::Relaxed) {
                n += 1;
                let value = n.to_string().into_bytes();
                match put(&channel, &key, &value).await {
                    Err(status) => {
                        failed.push(format!("put {n}: {status}"));
                        break;
                    }
                    Ok(_) => match get(&channel, &key, false).await {
                        Ok(Some(found)) if found == value => {
                            count.fetch_add(1, Ordering::Relaxed);
                        }
                        other => {
                            failed.push(format!("get {n}: {other:?}"));
                            break;
                        }
                    },
                }
                tokio::time::sleep(Duration::from_millis(5)).await;
            }
            failed
        });
        Self { stop, done, task }
    }

    fn writes(&self) -> u64 {
        self.done.load(Ordering::Relaxed)
    }

    /// Waits for some writes, stops the client and asserts that no request failed.
    async fn saw_no_failure(self) {
        while self.done.load(Ordering::Relaxed) <= 10 && !self.task.is_finished() {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
        self.stop.store(true, Ordering::Relaxed);
        let failed = self.task.await.unwrap();
        assert!(failed.is_empty(), "a good client saw a failure: {failed:?}");
    }
}

fn runtime() -> tokio::runtime::Runtime {
    tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap()
}
