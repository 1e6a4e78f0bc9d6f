//! Runs the cleaner, the scheduler and tiering in the groups that this member leads.
//!
//! A *group* is one replicated log. The cleaner does retention and compaction, the scheduler moves delayed records that
//! are due, and tiering copies records to the bucket. The *bridge* carries their calls to the member.
//!
//! The tasks make all decisions about the queue (see `task.rs`). This file starts them, and performs their actions
//! with the member's bridge, the bucket's client, timers and blocking threads. Each `run_` function goes on until it is
//! dropped.

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use futures_util::stream::{self, StreamExt as _};
use tokio::time::sleep;
use triune_member::Bridge;
use triune_member::api::Reply;
use triune_transport::GroupId;

use super::bucket::Client;
use super::cleaner::CleanerVisit;
use super::scheduler::SchedulerTask;
use super::task::{Next, Now, Task, TaskError};
use super::tier::TierVisit;
use crate::{DATA_GROUPS_MAX, GLOBAL_GROUPS_MAX, GroupLayout};

/// What the tasks of one member act on. A clone shares it.
#[derive(Clone)]
pub(super) struct Shell {
    pub(super) bridge: Arc<Bridge>,
    pub(super) bucket: Client,
}

impl Shell {
    /// Pauses for `interval`, cleans one group after the other, and repeats.
    pub(super) async fn run_cleaner(self, interval: Duration) {
        loop {
            sleep(interval).await;
            let led = self.bridge.topology().borrow().led();
            for group in led {
                self.drive(group, CleanerVisit::new(group)).await;
            }
        }
    }

    /// Visits the groups for tiered storage, and pauses for `interval` whenever none of them has a backlog.
    pub(super) async fn run_tiering(self, interval: Duration, delete_delay_ms: u64) {
        loop {
            let led = self.bridge.topology().borrow().led();
            let cluster_id = self.bridge.topology().borrow().cluster_id;
            let visit = |group| self.drive(group, TierVisit::new(cluster_id, group, delete_delay_ms));
            let visits: Vec<_> = led.into_iter().map(visit).collect();
            let backlogs: Vec<bool> = stream::iter(visits).buffer_unordered(TIER_VISITS_AT_ONCE).collect().await;

            self.bucket.free_idle_blocks();
            if !backlogs.contains(&true) {
                sleep(interval).await;
            }
        }
    }

    /// Shows the bucket's failures in the cluster's status.
    pub(super) async fn run_bucket_monitor(self) {
        loop {
            let before = self.bucket.stats();
            sleep(Duration::from_secs(1)).await;
            let after = self.bucket.stats();
            if after.errors > before.errors {
                self.bridge.note_failure("The bucket fails, or --mq-bucket is missing");
            }
            if after.lost_reads > before.lost_reads {
                self.bridge.note_failure("An object in the bucket is missing or damaged");
            }
        }
    }

    /// Runs one scheduler in each group, all at once, because a slow group must not delay the records of others.
    pub(super) async fn run_schedulers(self) {
        // Groups can be added later, so there is a future for every number that one can have. Each waits until this
        // member leads its group.
        let possible = GroupLayout { count: GLOBAL_GROUPS_MAX, data_count: DATA_GROUPS_MAX, ..GroupLayout::default() };
        join_all(possible.all().map(|group| self.schedule_while_leading(GroupId(group)))).await;
    }

    async fn schedule_while_leading(&self, group: GroupId) {
        let mut topology = self.bridge.topology();
        while topology.wait_for(|topology| topology.leader_of(group) == Some(topology.node)).await.is_ok() {
            // The box keeps this future small for the many groups that the member never leads.
            tokio::select! {
                _ = Box::pin(self.drive(group, SchedulerTask::new(group))) => {}
                _ = topology.wait_for(|topology| topology.leader_of(group) != Some(topology.node)) => {}
            }
        }
    }

    /// Performs the actions of `task` until it ends. Returns whether it has left a backlog.
    async fn drive(&self, group: GroupId, mut task: impl Task) -> bool {
        let mut outcome = Ok(None);
        loop {
            outcome = match task.step(self.now(group), outcome) {
                Next::Call(call) => self.bridge.ask(call).await.map(Reply::answer).map_err(TaskError::Refused),
                Next::Read => {
                    // Joining fails only if the runtime shuts down.
                    let Ok((returned, result)) = tokio::task::spawn_blocking(|| read(task)).await else { return false };
                    task = returned;
                    result.map(|()| None)
                }
                Next::Put { key, object } => self.bucket.put(key, object).await.map(|()| None),
                Next::Delete(key) => self.bucket.delete(key).await.map(|()| None),
                Next::Pause(pause) => {
                    sleep(pause).await;
                    Ok(None)
                }
                Next::Done { has_backlog } => return has_backlog,
            };
        }
    }

    fn now(&self, group: GroupId) -> Now {
        let time = self.bridge.clock.known();
        let topology = self.bridge.topology();
        let topology = topology.borrow();
        Now { time, is_leader: topology.leader_of(group) == Some(topology.node) }
    }
}

/// Lets `task` read, and hands it back even after a panic, so that it can go on with its other work.
fn read<T: Task>(mut task: T) -> (T, Result<(), TaskError>) {
    // A task discards whatever a failed read has touched.
    let result = catch_unwind(AssertUnwindSafe(|| task.read()));
    (task, result.map_err(|_| TaskError::Read))
}

/// Bounds the memory of tiering, because each visit keeps one object in memory.
const TIER_VISITS_AT_ONCE: usize = 2;
