//! Runs the cleaner, the scheduler and tiering in the groups that this member leads, and the checks of the bucket in
//! all groups that it has.
//!
//! The tasks make all decisions about the queue. This file starts them and implements their [`TaskIo`]. Each `run_`
//! function continues until it is dropped.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant, UNIX_EPOCH};

use bytes::Bytes;
use futures_util::future::join_all;
use futures_util::stream::{self, StreamExt as _};
use tokio::time::sleep;
use triune_member::MemberClient;
use triune_member::api::{RequestError, Time};
use triune_transport::GroupId;

use super::bucket::Client;
use super::cleaner::clean;
use super::io::{Finding, TaskError, TaskIo};
use super::scheduler::schedule;
use super::tier::{Backlog, Visitor, check_bucket, update_bucket};
use crate::store::requests::QueueCall;
use crate::tier::Audit;
use crate::{DATA_GROUPS_MAX, GroupLayout};

/// What the tasks of one member act on. A clone shares it.
#[derive(Clone)]
pub(super) struct Shell {
    pub(super) member_client: Arc<MemberClient>,
    pub(super) bucket: Client,
    /// The [`directory_id`] of the data directory.
    pub(super) directory: u64,
}

/// The I/O of a task in one group.
struct GroupIo {
    shell: Shell,
    group: GroupId,
}

/// The result of a visit of one group for tiered storage.
struct Visited {
    group: GroupId,
    /// The progress of the audit, if the visit had one.
    audit: Option<Audit>,
    backlog: Backlog,
}

impl Shell {
    /// Pauses for `interval`, cleans the groups sequentially, and repeats.
    pub(super) async fn run_cleaner(self, interval: Duration) {
        loop {
            sleep(interval).await;
            let led = self.member_client.topology().borrow().led();
            for group in led {
                clean(&self.io(group)).await;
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
                let mut visits = stream::iter(visits).buffer_unordered(CONCURRENT_TIER_VISITS_MAX);
                while let Some(Visited { group, audit, backlog }) = visits.next().await {
                    audits.extend(audit.map(|audit| (group, audit)));
                    if backlog == Backlog::Pending {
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
    async fn visit(&self, group: GroupId, mut audit: Option<Audit>, delete_delay_ms: u64) -> Visited {
        let Some(visitor) = self.visitor(group) else { return Visited { group, audit, backlog: Backlog::Empty } };
        let io = self.io(group);
        let mut backlog = check_bucket(&io, visitor, audit.as_mut()).await;
        if io.is_leader() && update_bucket(&io, visitor, delete_delay_ms).await == Backlog::Pending {
            backlog = Backlog::Pending;
        }
        Visited { group, audit, backlog }
    }

    /// Lists the groups that have a part of the queue on this member.
    fn hosted(&self) -> BTreeSet<GroupId> {
        let topology = self.member_client.topology();
        let topology = topology.borrow();
        [GroupId(0)].into_iter().chain(topology.hosted.iter().copied()).collect()
    }

    /// Describes this member for a visit of `group`. Returns `None` while it is not in the member table, or the group
    /// has no leader.
    fn visitor(&self, group: GroupId) -> Option<Visitor> {
        let topology = self.member_client.topology();
        let topology = topology.borrow();
        let own = topology.members.iter().find(|member| member.node() == topology.node)?;
        // Every member has a replica of group 0. A data group is only on the members that its row names.
        let row = topology.placement.rows.get(&group);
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
                self.member_client.record_failure(problem);
            }
        }
    }

    /// Runs one scheduler in each group, concurrently, because a slow group must not delay the records of others.
    pub(super) async fn run_schedulers(self) {
        // Groups can be added later, so there is a future for every number that one can have. Each waits until this
        // member leads its group.
        let possible = GroupLayout { index: 0, data_count: DATA_GROUPS_MAX };
        join_all(possible.all().map(|group| self.schedule_while_leading(GroupId(group)))).await;
    }

    async fn schedule_while_leading(&self, group: GroupId) {
        let mut topology = self.member_client.topology();
        while topology.wait_for(|topology| topology.leader_of(group) == Some(topology.node)).await.is_ok() {
            let io = self.io(group);
            // The box keeps this future small for the many groups that the member never leads.
            tokio::select! {
                () = Box::pin(schedule(&io)) => {}
                _ = topology.wait_for(|topology| topology.leader_of(group) != Some(topology.node)) => {}
            }
        }
    }

    fn io(&self, group: GroupId) -> GroupIo {
        GroupIo { shell: self.clone(), group }
    }
}

impl TaskIo for GroupIo {
    fn group(&self) -> GroupId {
        self.group
    }

    fn time(&self) -> Option<Time> {
        self.shell.member_client.clock.known()
    }

    fn is_leader(&self) -> bool {
        let topology = self.shell.member_client.topology();
        let topology = topology.borrow();
        topology.leader_of(self.group) == Some(topology.node)
    }

    async fn call<T>(&self, call: QueueCall<T>) -> Result<T, RequestError> {
        call.in_group(self.group).send(&self.shell.member_client).await
    }

    async fn run_blocking<T: Send + 'static>(&self, work: impl FnOnce() -> T + Send + 'static) -> Result<T, TaskError> {
        tokio::task::spawn_blocking(work).await.map_err(|_| TaskError::Read)
    }

    async fn sleep(&self, duration: Duration) {
        sleep(duration).await;
    }

    async fn put_object(&self, key: String, object: Bytes) -> Result<(), TaskError> {
        self.shell.bucket.put(key, object).await
    }

    async fn get_object(&self, key: String, bytes: Range<u64>) -> Result<Option<Bytes>, TaskError> {
        self.shell.bucket.get(key, bytes).await
    }

    async fn delete_object(&self, key: String) -> Result<(), TaskError> {
        self.shell.bucket.delete(key).await
    }

    fn report(&self, finding: Finding) {
        self.shell.bucket.report(&finding);
    }
}

/// Returns a number that distinguishes a directory from its copies: its creation time in nanoseconds, or 0 if its file
/// system does not record that. On Linux, no tool that copies files can preserve this time.
pub(super) fn directory_id(dir: &Path) -> u64 {
    // On macOS a copy can have the time of the original, but APFS gives it a new inode number.
    if cfg!(target_os = "macos") {
        return dir.metadata().map_or(0, |metadata| metadata.ino());
    }
    let created = dir.metadata().and_then(|metadata| metadata.created()).unwrap_or(UNIX_EPOCH);
    created.duration_since(UNIX_EPOCH).unwrap_or_default().as_nanos() as u64
}

/// Bounds the memory of tiering, because each visit keeps one object in memory.
const CONCURRENT_TIER_VISITS_MAX: usize = 2;
