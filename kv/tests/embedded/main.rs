//! The typed client, with the key-value store as the only store of its members.

#![allow(clippy::unwrap_used, clippy::indexing_slicing, reason = "a test")]

mod keys;
mod locks;
mod request_path;
mod setup;

use std::fmt::Debug;
use std::time::Duration;

use tokio::time::{sleep, timeout};
use triune_kv::codec::Raw;
use triune_kv::config::Settings;
use triune_kv::listener::Listeners;
use triune_kv::member::BoxError;
use triune_kv::member::host::{Host, LocalCluster};
use triune_kv::pb::etcdserverpb::CompactionRequest;
use triune_kv::pb::etcdserverpb::kv_client::KvClient;
use triune_kv::{Client, Error, ErrorKind, KvStream};

/// How long a test waits for what must happen.
const PATIENCE: Duration = Duration::from_secs(120);
/// The timeout of a call that must fail.
const BRIEFLY: Duration = Duration::from_millis(100);

/// Adds the store. Its locks outlast every test, so a missing release cannot hide behind an expiry.
fn add(host: &mut Host, settings: &Settings) -> Result<Client, BoxError> {
    let listeners = Listeners::new(host, Default::default());
    Ok(triune_kv::add(host, &listeners, settings)?.timeout(PATIENCE).lock_ttl(30 * PATIENCE))
}

async fn start(members: usize) -> LocalCluster<Client> {
    LocalCluster::start_with(members, |_| {}, async |host| add(host, &Settings::default())).await.unwrap()
}

async fn soon<F: Future>(future: F) -> F::Output {
    timeout(PATIENCE, future).await.expect("the test timed out")
}

async fn until(mut condition: impl AsyncFnMut() -> bool) {
    let polling = async {
        while !condition().await {
            sleep(Duration::from_millis(10)).await;
        }
    };
    soon(polling).await;
}

async fn next<I>(stream: &mut KvStream<I>) -> Result<I, Error> {
    soon(stream.next()).await.expect("the stream has ended")
}

async fn collect<I>(mut stream: KvStream<I>) -> Vec<I> {
    let mut items = Vec::new();
    while let Some(item) = soon(stream.next()).await {
        items.push(item.unwrap());
    }
    items
}

async fn count(client: &Client, prefix: &str) -> usize {
    collect(client.kv::<Vec<u8>>(prefix).codec::<Raw>().list().await.unwrap()).await.len()
}

/// Compacts all changes so far.
async fn compact(client: &Client) {
    let revision = client.kv::<()>("").put("compacted", &()).await.unwrap();
    KvClient::new(client.channel()).compact(CompactionRequest { revision, physical: true }).await.unwrap();
}

#[track_caller]
fn kind(result: Result<impl Debug, Error>) -> ErrorKind {
    result.unwrap_err().kind()
}
