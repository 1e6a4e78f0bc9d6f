//! Runs the cleaner, the scheduler and tiering in the groups that this member leads, and the checks of the bucket in
//! all groups that it has.
//!
//! A *group* is one replicated log. The cleaner does retention and compaction, the scheduler moves delayed records that
//! are due, and tiering copies records to the bucket. The *member client* carries their calls to the member.
//!
//! The tasks make all decisions about the queue (see `task.rs`). This file starts them, and performs their actions
//! with the member's member client, the bucket's client, timers and blocking threads. Each `run_` function goes on until it is
//! dropped.

use std::collections::{BTreeMap, BTreeSet};
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant, UNIX_EPOCH};

use futures_util::future::join_all;
use futures_util::stream::{self, StreamExt as _};
use tokio::time::sleep;
use triune_member::MemberClient;
use triune_member::api::Reply;
use triune_member::placement::is_data_group;
use triune_transport::GroupId;

use super::bucket::Client;
use super::cleaner::CleanerVisit;
use super::scheduler::SchedulerTask;
use super::task::{Next, Now, Output, Task, TaskError};
use super::tier::{CheckVisit, TierVisit, Visitor};
use crate::tier::Audit;
use crate::{DATA_GROUPS_MAX, GLOBAL_GROUPS_MAX, GroupLayout};

/// What the tasks of one member act on. A clone shares it.
#[derive(Clone)]
pub(super) struct Shell {
    pub(super) member_client: Arc<MemberClient>,
    pub(super) bucket: Client,
    /// The [`creation_time`] of the data directory.
    pub(super) directory: u64,
}

/// The result of a visit of one group for tiered storage.
struct Visited {
    group: GroupId,
    /// The progress of the audit, if the visit had one.
    audit: Option<Audit>,
    has_backlog: bool,
}

impl Shell {
    /// Pauses for `interval`, cleans one group after the other, and repeats.
    pub(super) async fn run_cleaner(self, interval: Duration) {
        loop {
            sleep(interval).await;
            let led = self.member_client.topology().borrow().led();
            for group in led {
                self.drive(group, CleanerVisit::new(group)).await;
            }
        }
    }

    /// Visits all groups for tiered storage once in each `interval`. In between, it visits those with a backlog.
    pub(super) async fn run_tiering(self, interval: Duration, delete_delay_ms: u64) {
        let mut audits: BTreeMap<GroupId, Audit> = BTreeMap::new();
        loop {
            let began = Instant::now();
            let mut due: BTreeMap<_, _> = self
                .hosted()
                .into_iter()
                .map(|group| (group, Some(audits.remove(&group).unwrap_or_default())))
                .collect();
            while !due.is_empty() {
                let groups = std::mem::take(&mut due).into_iter();
                let visits: Vec<_> = groups.map(|(group, audit)| self.visit(group, audit, delete_delay_ms)).collect();
                let mut visits = stream::iter(visits).buffer_unordered(TIER_VISITS_AT_ONCE);
                while let Some(Visited { group, audit, has_backlog }) = visits.next().await {
                    audits.extend(audit.map(|audit| (group, audit)));
                    if has_backlog {
                        due.insert(group, None);
                    }
                }
                if began.elapsed() >= interval {
                    break;
                }
            }
            self.bucket.free_idle_blocks();
            if due.is_empty() {
                sleep(interval).await;
            }
        }
    }

    /// Checks the bucket for one group, and then does the leader's work if this member leads it.
    async fn visit(&self, group: GroupId, audit: Option<Audit>, delete_delay_ms: u64) -> Visited {
        let mut visited = Visited { group, audit: audit.clone(), has_backlog: false };
        let Some(visitor) = self.visitor(group) else { return visited };
        if let Some((check, has_backlog)) = self.drive(group, CheckVisit::new(visitor, audit)).await {
            visited.audit = check.into_audit();
            visited.has_backlog = has_backlog;
        }
        if self.now(group).is_leader
            && let Some((_, has_backlog)) = self.drive(group, TierVisit::new(visitor, delete_delay_ms)).await
        {
            visited.has_backlog |= has_backlog;
        }
        visited
    }

    /// Lists the groups that have a part of the queue on this member.
    fn hosted(&self) -> BTreeSet<GroupId> {
        let topology = self.member_client.topology();
        let topology = topology.borrow();
        let global = topology.other_leaders.keys().copied().filter(|group| group.0 < GLOBAL_GROUPS_MAX);
        global.chain([GroupId(0)]).chain(topology.hosted.iter().copied()).collect()
    }

    /// Describes this member for a visit of `group`. Returns `None` while it is not in the member table, or the group
    /// has no leader.
    fn visitor(&self, group: GroupId) -> Option<Visitor> {
        let topology = self.member_client.topology();
        let topology = topology.borrow();
        let own = topology.members.iter().find(|member| member.node() == topology.node)?;
        // Every member has a replica of a global group. A data group is only on the members that its row names.
        let row = topology.placement.rows.get(&group).filter(|_| is_data_group(group));
        let mut others = topology.members.iter().filter(|member| member.is_started() && member.ordinal != own.ordinal);
        topology.leader_of(group).is_some().then(|| Visitor {
            cluster_id: topology.cluster_id,
            group,
            ordinal: own.ordinal,
            disk: own.disk,
            directory: self.directory,
            is_alone: !others.any(|member| row.is_none_or(|row| row.names(member.node()))),
        })
    }

    /// Probes the bucket until it passes. A bucket that fails does not stop the member, because the other stores and
    /// topics do not need it.
    pub(super) async fn run_bucket_probe(self, interval: Duration) {
        let mut topology = self.member_client.topology();
        let known = topology.wait_for(|topology| topology.cluster_id != 0).await;
        // The key is the same after a restart, so a crash leaves nothing behind for long.
        let Ok(key) = known.map(|it| format!("{:016x}/probe-{:016x}/object", it.cluster_id, it.node.0)) else { return };
        while self.bucket.probe(key.clone()).await.is_err() {
            sleep(interval).await;
        }
    }

    /// Shows the bucket's failures in the cluster's status.
    pub(super) async fn run_bucket_monitor(self) {
        loop {
            sleep(Duration::from_secs(1)).await;
            for problem in self.bucket.take_problems(Instant::now()) {
                self.member_client.note_failure(problem);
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
        let mut topology = self.member_client.topology();
        while topology.wait_for(|topology| topology.leader_of(group) == Some(topology.node)).await.is_ok() {
            // The box keeps this future small for the many groups that the member never leads.
            tokio::select! {
                _ = Box::pin(self.drive(group, SchedulerTask::new(group))) => {}
                _ = topology.wait_for(|topology| topology.leader_of(group) != Some(topology.node)) => {}
            }
        }
    }

    /// Performs the actions of `task` until it ends. Returns it, and whether it has left a backlog. Returns `None` if
    /// the runtime shuts down.
    async fn drive<T: Task>(&self, group: GroupId, mut task: T) -> Option<(T, bool)> {
        let mut outcome = Ok(Output::None);
        loop {
            outcome = match task.step(self.now(group), outcome) {
                Next::Call(call) => {
                    let answer = self.member_client.ask(call).await.map(Reply::answer).map_err(TaskError::Refused);
                    answer.map(|answer| answer.map_or(Output::None, Output::Reply))
                }
                Next::Read => {
                    let (returned, result) = tokio::task::spawn_blocking(|| read(task)).await.ok()?;
                    task = returned;
                    result.map(|()| Output::None)
                }
                Next::Put { key, object } => self.bucket.put(key, object).await.map(|()| Output::None),
                Next::Get { key, bytes } => self.bucket.get(key, bytes).await.map(Output::Object),
                Next::Delete(key) => self.bucket.delete(key).await.map(|()| Output::None),
                Next::Report(finding) => {
                    self.bucket.report(&finding);
                    Ok(Output::None)
                }
                Next::Pause(pause) => {
                    sleep(pause).await;
                    Ok(Output::None)
                }
                Next::Done { has_backlog } => return Some((task, has_backlog)),
            };
        }
    }

    fn now(&self, group: GroupId) -> Now {
        let time = self.member_client.clock.known();
        let topology = self.member_client.topology();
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

/// Returns when a directory was created, in nanoseconds, or 0 if its file system does not record that. No tool that
/// copies files can preserve this time.
pub(super) fn creation_time(dir: &Path) -> u64 {
    let created = dir.metadata().and_then(|metadata| metadata.created()).unwrap_or(UNIX_EPOCH);
    created.duration_since(UNIX_EPOCH).unwrap_or_default().as_nanos() as u64
}

/// Bounds the memory of tiering, because each visit keeps one object in memory.
const TIER_VISITS_AT_ONCE: usize = 2;
