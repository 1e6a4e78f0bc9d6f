//! Does the [work of tiered storage](crate::tier) in the groups that this member leads.

use std::sync::Arc;
use std::time::Duration;

use futures_util::stream::{self, StreamExt as _};
use triune_member::Bridge;
use triune_member::api::Call;
use triune_transport::GroupId;

use super::bucket::Client;
use super::cleaner::call_if_leader;
use crate::store::{MqStore, Op, Query, QueueReply};
use crate::tier::{self, Keys, Upload, Work};

/// One visit to one group. Each method returns `None` after a failure, which is logged; the next round starts over.
struct Visit<'a> {
    bridge: &'a Bridge,
    bucket: &'a Client,
    group: GroupId,
    delete_delay_ms: u64,
}

/// Visits them until it is dropped, and pauses for `interval` whenever none of them has a backlog.
pub(super) async fn run(bridge: Arc<Bridge>, bucket: Client, interval: Duration, delete_delay_ms: u64) {
    loop {
        let led = bridge.topology().borrow().led();
        let visits =
            led.into_iter().map(|group| Visit { bridge: &bridge, bucket: &bucket, group, delete_delay_ms }.run());
        let backlogs: Vec<_> = stream::iter(Vec::from_iter(visits)).buffer_unordered(GROUPS_AT_ONCE).collect().await;
        bucket.free_idle_blocks();
        if !backlogs.contains(&Some(true)) {
            tokio::time::sleep(interval).await;
        }
    }
}

/// Shows the bucket's failures in the cluster's status, until it is dropped.
pub(super) async fn report_failures(bridge: Arc<Bridge>, bucket: Client) {
    loop {
        let before = bucket.stats();
        tokio::time::sleep(Duration::from_secs(1)).await;
        let after = bucket.stats();
        if after.errors > before.errors {
            bridge.note_failure("The bucket fails, or --mq-bucket is missing");
        }
        if after.lost_reads > before.lost_reads {
            bridge.note_failure("An object in the bucket is missing or damaged");
        }
    }
}

impl Visit<'_> {
    /// Returns whether work is left that need not wait.
    async fn run(self) -> Option<bool> {
        let (mut work, mut has_backlog) = (self.find_work().await?, false);
        if !work.uploads.is_empty() {
            for upload in work.uploads {
                let leaves_records = upload.leaves_records();
                let Some(is_used) = self.upload(upload).await else { break };
                has_backlog |= is_used && leaves_records;
            }
            work = self.find_work().await?;
        }
        // The steps below go on while uploads fail, because they empty a bucket that is full.
        if work.needs_expire {
            self.log(tier::Op::Expire(())).await?;
        }
        let may_have_more_garbage = !work.garbage.is_empty() && self.delete(work.garbage).await.is_some();
        Some(has_backlog || may_have_more_garbage)
    }

    async fn find_work(&self) -> Option<Work> {
        let query = Query::Tier { now_ms: self.bridge.clock.known()?.log_ms, delete_delay_ms: self.delete_delay_ms };
        let reply = call_if_leader(self.bridge, self.group, Call::read::<MqStore>(query, false)).await?;
        if let QueueReply::TierWork(work) = reply { Some(work) } else { None }
    }

    /// Returns whether an object has come into use.
    async fn upload(&self, upload: Upload) -> Option<bool> {
        let prefix = format!("{}{}/", self.own_prefix(), upload.topic());
        let Some((object, mut uploaded)) = tokio::task::spawn_blocking(move || upload.build()).await.ok()? else {
            return Some(false);
        };
        uploaded.key = self.log(tier::Op::Reserve(prefix)).await??;
        self.bucket.put(uploaded.key.clone(), object).await?;
        Some(self.log(tier::Op::Commit(uploaded)).await?.is_some())
    }

    /// A cluster that was restored or recovered has a new id. The objects from before belong to the old cluster, which
    /// may still run, and to its backups.
    async fn delete(&self, keys: Vec<String>) -> Option<()> {
        let (own_prefix, count, mut done) = (self.own_prefix(), keys.len(), Vec::new());
        for key in keys {
            if key.starts_with(&own_prefix) && self.bucket.delete(key.clone()).await.is_none() {
                break;
            }
            done.push(key);
        }
        let is_complete = done.len() == count;
        if !done.is_empty() {
            self.log(tier::Op::Forget(Keys(done))).await?;
        }
        is_complete.then_some(())
    }

    async fn log(&self, op: tier::Op) -> Option<Option<String>> {
        let reply = call_if_leader(self.bridge, self.group, Call::write(Op::Tier(op))).await?;
        if let QueueReply::Tiered(key) = reply { Some(key) } else { None }
    }

    fn own_prefix(&self) -> String {
        format!("{:016x}/{}/", self.bridge.topology().borrow().cluster_id, self.group.0)
    }
}

/// Each holds one object in memory.
const GROUPS_AT_ONCE: usize = 2;
