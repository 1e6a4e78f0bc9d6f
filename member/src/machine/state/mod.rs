//! The state machine: applies each group's log, serves reads, and produces flushes. It never decides what is logged.
//!
//! `Member` calls `step` for each message, and `idle` at the end of each turn. Group 0 has its own state file, and all
//! others share one.
//!
//! This file routes messages to the groups (`group/`) and keeps their timers. A group without messages or timers costs
//! nothing. `flusher.rs` schedules the flushes, after which the log can be compacted.
//!
//! A large entry can be paused and applied over several turns. Until it is done, no other message is dequeued.
//!
//! The log and the store files share one disk, and each can block the other: rows that cannot be written prevent log
//! compaction, and a log kept for followers takes the space that the rows need. So when either finds the disk full, the
//! log drops what it keeps for followers. `replicator/space.rs` decides what that means for writes.

mod coordination;
mod flusher;
mod group;
mod maintenance;
mod placement;
mod replay;
mod roster;

use std::collections::{BTreeMap, BTreeSet};

use triune_consensus::{Index, Position};
use triune_transport::{GroupId, Nanos};

use super::config::MemberLimits;
use super::data_log::Owner;
use super::queues::{KeepLog, STALL_MIN, ToGroup, ToPipeline, ToReplica, ToReplicator, ToState, Turn};
use crate::api::{Call, FIRST_GROUP, Fatal, Flush, Output, RequestError, StoreFile};
use crate::store::list::{StoreList, StoredState};
use crate::store::{FlushOutcome, Notice, Setup};
use crate::system::SystemStore;
use crate::version::ClusterVersion;
use coordination::TURNS_AFTER_WORK;
use flusher::Flusher;
pub(super) use group::Local;
use group::{Group, Urgency};
use maintenance::Maintenance;
use placement::Hosting;
pub(crate) use replay::Replay;
use roster::Roster;

#[derive(Debug)]
pub(super) struct State {
    /// Group 0, and the data groups that are open here. A message may name one that has been erased since.
    pub(super) groups: BTreeMap<GroupId, Group>,
    /// Decides which data groups are opened and erased here.
    hosting: Hosting,
    /// The setup of group 0 at the start. That of a data group is derived from it.
    setup: Setup,
    /// The data groups that had a message in this turn. Group 0 takes part in every turn.
    touched: BTreeSet<GroupId>,
    /// The deadlines of the data groups, for those that have one.
    deadlines: BTreeMap<GroupId, Nanos>,
    /// The group whose entry is half applied. The inbox waits for it.
    paused: Option<GroupId>,
    /// When the last message other than entries was handled. A timeout comes several times a second.
    served_at: Nanos,
    /// The end of the last stall that the stores were notified of.
    stalled_until: Nanos,
    /// A large entry was half applied when this turn's `idle` began. If it has ended there, the inbox needs another
    /// turn.
    needs_turn: bool,
    /// The flushes of group 0.
    first_file: Flusher,
    /// The flushes of the data groups.
    shared_file: Flusher,
    /// The groups whose bulk writes wait for the end of a flush.
    congested: BTreeSet<GroupId>,
    /// The log has found the disk full.
    log_full: bool,
    /// The log or a store file has found the disk full.
    disk_full: bool,
    /// A copy of group 0's member table, and what follows from it.
    roster: Roster,
    /// Whether a store has reached its own size limit over all groups, as last reported to the frontend.
    spare_was_used: bool,
    /// How many more turns end with `Engine::coordinate`, unless the groups get new work.
    turns_to_coordinate: u8,
    maintenance: Maintenance,
    /// This member's `--protocol`, which must match the cluster's.
    protocols: String,
    /// Why the member must stop.
    pub(super) fatal: Option<Fatal>,
}

impl State {
    /// `stored` is the state of group 0.
    pub(super) fn new(
        stored: StoredState,
        local: Local,
        limits: &MemberLimits,
        setup: &Setup,
        protocols: String,
    ) -> Self {
        Self {
            touched: BTreeSet::new(),
            groups: [(FIRST_GROUP, Group::new(stored, local, setup))].into(),
            hosting: Hosting::default(),
            setup: *setup,
            deadlines: BTreeMap::new(),
            paused: None,
            served_at: setup.now,
            stalled_until: setup.now,
            needs_turn: false,
            first_file: Flusher::new(StoreFile::First, limits),
            shared_file: Flusher::new(StoreFile::Shared, limits),
            congested: BTreeSet::new(),
            log_full: false,
            disk_full: false,
            roster: Roster::default(),
            spare_was_used: false,
            turns_to_coordinate: TURNS_AFTER_WORK,
            maintenance: Maintenance::default(),
            protocols,
            fatal: None,
        }
    }

    pub(super) fn step(&mut self, turn: &mut Turn<'_>, message: ToState) {
        if self.fatal.is_some() {
            return self.reject(turn, message);
        }
        // The first message that is not more entries ends a stall: a time in which large entries blocked the inbox, or
        // the process did not run. The stores must be notified before their timers fire.
        if !matches!(message, ToState::Group(_, ToGroup::Apply(..))) {
            let since = std::mem::replace(&mut self.served_at, turn.now);
            if turn.now.since(since) >= STALL_MIN {
                self.report_stall(turn, since);
            }
        }
        if self.is_work(&message, turn.now) {
            self.record_work();
        }
        match message {
            ToState::Group(id, message) => self.step_group(turn, id, message),
            ToState::Flush => {
                self.first_file.hasten(turn.now, Urgency::Soon);
                self.shared_file.hasten(turn.now, Urgency::Soon);
            }
            ToState::Flushed(file) => self.on_flushed(turn, file),
            ToState::FlushRejected(flush) => self.on_flush_rejected(turn, flush),
            ToState::LogSpace { full } => {
                self.log_full = full;
                self.report_space(turn);
                if full {
                    self.shrink_logs(turn);
                }
            }
            ToState::Stalled { since } => self.report_stall(turn, since),
            ToState::Opened(id, stored) => self.on_opened(turn, id, *stored),
            // The host executes outputs in order, and flushes come from this machine too. So no flush of the group can
            // follow the deletion.
            ToState::Erased(id) => turn.output(Output::DeleteGroup(id)),
            ToState::Closed(id, owner) => self.found_log(id, owner),
            ToState::Deleted(id) => self.hosting.on_deleted(id),
            ToState::LeaderGossip(id, gossip) => {
                self.run(turn, FIRST_GROUP, |first, _| first.stores.on_gossip(id, &gossip))
            }
            ToState::Fence(fence) => self.run_all(turn, |group, turn| group.propose_fence(turn, fence)),
            ToState::Defragment(id) => self.on_defragment(turn, id),
            ToState::GroupList(id, groups) => self.on_group_list(turn, id, groups),
            ToState::Status(id, status) => self.on_status(turn, id, status),
            ToState::Cancel(tickets) => {
                for group in self.groups.values_mut() {
                    group.cancel(&tickets);
                }
            }
            ToState::Timeout => {
                let due: Vec<_> = self.deadlines.iter().filter(|(_, at)| **at <= turn.now).map(|(id, _)| *id).collect();
                for id in [FIRST_GROUP].into_iter().chain(due) {
                    self.run(turn, id, Group::on_timeout);
                }
            }
            ToState::Drain => self.run_all(turn, |group, _| group.notice(Notice::Stopping)),
        }
    }

    /// Ends a turn: a slice of each kind of long work, and the flushes that are due.
    pub(super) fn idle(&mut self, turn: &mut Turn<'_>) {
        self.needs_turn = self.is_mid_entry();
        if self.is_any_group_due(turn.now) {
            self.record_work();
        }
        if let Some(id) = self.paused
            && self.fatal.is_none()
        {
            self.advance(turn, id, Group::resume);
            self.report_applied(turn, id);
        }
        if self.fatal.is_some() || self.is_mid_entry() {
            return;
        }

        self.review_hosting(turn);
        self.coordinate(turn);
        let has_data_groups = self.system().tables.placement.has_data_groups();
        for id in [FIRST_GROUP].into_iter().chain(std::mem::take(&mut self.touched)) {
            if let Err(fatal) = self.run(turn, id, |group, _| group.end_turn()) {
                return self.fail(fatal);
            }
            if has_data_groups {
                self.groups.get_mut(&id).expect("the group is open").report_footprint(turn);
            }
        }
        // `run` has marked the groups again.
        self.touched.clear();

        for flusher in [&mut self.first_file, &mut self.shared_file] {
            // Only a flush lets the log release its space.
            if self.disk_full {
                flusher.hasten(turn.now, Urgency::Early);
            }
            if let Some(flush) = flusher.poll(turn.now, &mut self.groups) {
                turn.output(Output::Flush(flush));
            }
        }
        self.report_space(turn);
        self.maintain(turn);
        self.publish_members(turn);
    }

    pub(super) fn next_deadline(&self) -> Option<Nanos> {
        if self.awaits_input() {
            return None;
        }
        let deadlines = [self.first_file.next_deadline(), self.shared_file.next_deadline(), self.next_group_deadline()];
        deadlines.into_iter().flatten().min()
    }

    /// Whether the next turn should follow immediately.
    pub(super) fn has_backlog(&self) -> bool {
        self.next_group_deadline() == Some(Nanos::ZERO) && !self.awaits_input()
    }

    pub(super) const fn is_mid_entry(&self) -> bool {
        self.paused.is_some()
    }

    /// The entry that is half applied.
    pub(super) fn paused_entry(&self) -> Option<(GroupId, Index)> {
        self.paused.map(|id| (id, self.group(id).applied.position.index.next()))
    }

    /// Stops the member. The first reason counts.
    pub(super) fn fail(&mut self, fatal: Fatal) {
        self.fatal.get_or_insert(fatal);
    }

    /// Stops the member if this binary is too old for a version that the cluster has. Returns whether it continues.
    pub(super) fn stop_unless_understood(&mut self, version: ClusterVersion) -> bool {
        let Err(fatal) = self.first().local.require(version) else { return true };
        self.fail(fatal);
        false
    }

    /// Closes all streams and rejects all reads, because the member has left its cluster.
    pub(super) fn stop(&mut self, turn: &mut Turn<'_>) {
        self.run_all(turn, |group, turn| group.stop(turn, &RequestError::Stopped));
    }

    /// Handles a message after the member has left its cluster.
    pub(super) fn reject(&mut self, turn: &mut Turn<'_>, message: ToState) {
        match message {
            ToState::Group(_, ToGroup::Read { reads, .. }) => {
                for read in reads {
                    self.first().send_reply(turn, read.ticket, Err(RequestError::Stopped));
                }
            }
            // A stopped store closes new streams by itself.
            ToState::Group(id, input @ ToGroup::Input(_)) => self.step_group(turn, id, input),
            ToState::Status(id, _) | ToState::GroupList(id, _) | ToState::Defragment(id) => {
                turn.reply(id, self.first().header(), Err(RequestError::Stopped));
            }
            _ => {}
        }
    }

    /// Checks the permissions of a call to a data group, and returns it without its principal. Those groups
    /// have no users, so they cannot check at apply. Any other call is returned as it is.
    pub(super) fn authorize_for_others(&self, call: Call) -> Result<Call, RequestError> {
        let Call::By { principal, call } = call else { return Ok(call) };
        let stores = &self.first().stores;
        match &*call {
            Call::Write { group, ops } if *group != FIRST_GROUP => stores.authorize_ops(&principal, ops.as_slice())?,
            Call::Read { group, query, .. } if *group != FIRST_GROUP => stores.authorize_query(&principal, query)?,
            _ => return Ok(Call::By { principal, call }),
        }
        Ok(*call)
    }

    /// Group 0.
    pub(super) fn first(&self) -> &Group {
        self.group(FIRST_GROUP)
    }

    pub(super) fn system(&self) -> &SystemStore {
        self.first().stores.get().expect("group 0 has every store")
    }

    pub(super) fn list(&self) -> &StoreList {
        &self.first().local.stores
    }

    /// Records that this member has started as the cluster's only voter, as it does after a forced recovery.
    pub(super) fn on_start_alone(&mut self) {
        self.groups.get_mut(&FIRST_GROUP).expect("group 0 exists").on_start_alone();
    }

    /// Records where the log of group 0 ends at the start.
    pub(super) const fn found_first_log(&mut self, last: Position) {
        self.hosting.found_first_log(last);
    }

    /// Records that the disk has a log of this data group.
    pub(super) fn found_log(&mut self, group: GroupId, owner: Owner) {
        self.hosting.found_log(group, owner);
    }

    fn group(&self, id: GroupId) -> &Group {
        self.groups.get(&id).expect("the group is open")
    }

    /// Whether another thread works on the paused entry. Nothing is due until it has finished.
    fn awaits_input(&self) -> bool {
        self.paused.is_some_and(|id| self.group(id).stores.awaits_input())
    }

    /// Whether a group's deadline has passed, or an entry is half applied.
    fn is_any_group_due(&self, now: Nanos) -> bool {
        self.next_group_deadline().is_some_and(|at| at <= now)
    }

    fn next_group_deadline(&self) -> Option<Nanos> {
        if self.needs_turn || self.is_mid_entry() {
            return Some(Nanos::ZERO);
        }
        self.deadlines.values().copied().chain(self.first().next_deadline()).min()
    }

    /// Passes a message to a group. If the group has left this member, reads are rejected and the rest is dropped.
    pub(super) fn step_group(&mut self, turn: &mut Turn<'_>, id: GroupId, message: ToGroup) {
        if !self.groups.contains_key(&id) {
            if let ToGroup::Read { reads, .. } = message {
                for read in reads {
                    self.first().send_reply(turn, read.ticket, Err(RequestError::NotHosted(id)));
                }
            }
            return;
        }
        let is_read = matches!(message, ToGroup::Read { .. });
        match message {
            ToGroup::Apply(..) => {
                self.advance(turn, id, |group, turn| group.step(turn, message));
                self.report_applied(turn, id);
            }
            ToGroup::Role(_) | ToGroup::Installed { .. } => {
                self.advance(turn, id, |group, turn| group.step(turn, message));
            }
            _ => {
                if let Err(fatal) = self.run(turn, id, |group, turn| group.step(turn, message)) {
                    self.fail(fatal);
                }
            }
        }
        // Background tasks read each group several times a second. Only a read that waits can depend on other groups.
        if !is_read || self.group(id).has_deferred_answers() {
            self.record_work();
        }
    }

    /// Works on a group, then collects its request for a flush and its deadline.
    fn run<R>(&mut self, turn: &mut Turn<'_>, id: GroupId, work: impl FnOnce(&mut Group, &mut Turn<'_>) -> R) -> R {
        let group = self.groups.get_mut(&id).expect("the group is open");
        let result = group.run(turn, work);
        if id == FIRST_GROUP {
            self.first_file.schedule(turn.now, group);
            return result;
        }
        self.shared_file.schedule(turn.now, group);
        self.touched.insert(id);
        match group.next_deadline() {
            Some(deadline) => self.deadlines.insert(id, deadline),
            None => self.deadlines.remove(&id),
        };
        result
    }

    fn run_all(&mut self, turn: &mut Turn<'_>, work: impl Fn(&mut Group, &mut Turn<'_>)) {
        let ids: Vec<_> = self.groups.keys().copied().collect();
        for id in ids {
            self.run(turn, id, &work);
        }
    }

    /// Runs work that can change a group's position or role, and reports the change to the frontend.
    fn advance(
        &mut self,
        turn: &mut Turn<'_>,
        id: GroupId,
        work: impl FnOnce(&mut Group, &mut Turn<'_>) -> Result<(), Fatal>,
    ) {
        if let Err(fatal) = self.run(turn, id, work) {
            return self.fail(fatal);
        }
        self.run(turn, id, |group, turn| {
            group.report_time(turn);
            group.report_fence(turn);
            group.report_size(turn);
            group.follow_move(turn);
        });
        self.paused = self.group(id).is_mid_entry().then_some(id);
        if !self.is_mid_entry() && id == FIRST_GROUP {
            if let Err(fatal) = self.follow_members(turn) {
                self.fail(fatal);
            }
            self.report_progress(turn);
        }
    }

    /// Reports the applied index to the replica.
    ///
    /// For group 0, the replicator takes this report to mean that its tables are current up to here, and may then
    /// change the voters of other groups. So the tables from the same entries must be sent first.
    ///
    /// The replica delivers a bounded amount beyond the last report. Withholding it stops a group from applying faster
    /// than this member's disk can write, which a quorum of faster members would otherwise cause.
    /// Before it comes to that, the group's pipeline holds back bulk writes.
    fn report_applied(&mut self, turn: &mut Turn<'_>, id: GroupId) {
        let flusher = if id == FIRST_GROUP { &self.first_file } else { &self.shared_file };
        if flusher.is_congested() && self.congested.insert(id) {
            turn.push_pipeline(id, ToPipeline::Congested(true));
        }
        if !self.is_mid_entry() && !flusher.is_overloaded() {
            let applied = &self.group(id).applied;
            turn.push_replica(id, ToReplica::Applied { upto: applied.position.index, stamp_ms: applied.stamp_ms });
        }
    }

    /// Notifies the stores of a stall that has lasted until now, so that they do not count it against clients. Stalls
    /// may overlap, and no time is reported twice.
    fn report_stall(&mut self, turn: &mut Turn<'_>, since: Nanos) {
        let time = turn.now.since(since.max(self.stalled_until));
        self.stalled_until = turn.now;
        if time > Nanos::ZERO {
            self.run_all(turn, |group, _| group.notice(Notice::Stalled(time)));
        }
    }

    pub(super) fn check_invariants(&self) {
        for group in self.groups.values() {
            assert_eq!(group.is_mid_entry(), self.paused == Some(group.id), "a half-applied entry is not resumed");
            group.check_invariants();
        }
    }

    const fn flusher(&mut self, file: StoreFile) -> &mut Flusher {
        match file {
            StoreFile::First => &mut self.first_file,
            StoreFile::Shared => &mut self.shared_file,
        }
    }

    /// Completes the file's flush, and returns those of its groups that are still open.
    fn finish_flush(&mut self, turn: &mut Turn<'_>, file: StoreFile, outcome: FlushOutcome) -> Vec<GroupId> {
        let was_overloaded = self.flusher(file).is_overloaded();
        let mut groups = self.flusher(file).finish(turn.now, outcome);
        groups.retain(|id| self.groups.contains_key(id));
        for id in self.congested.extract_if(.., |id| (*id == FIRST_GROUP) == (file == StoreFile::First)) {
            turn.push_pipeline(id, ToPipeline::Congested(false));
        }
        // `report_applied` sent nothing while too many changes waited for this flush. The replicas need those reports
        // to continue.
        if was_overloaded {
            let ids: Vec<_> = self.groups.keys().copied().collect();
            for id in ids {
                self.report_applied(turn, id);
            }
        }
        groups
    }

    fn on_flushed(&mut self, turn: &mut Turn<'_>, file: StoreFile) {
        let groups = self.finish_flush(turn, file, FlushOutcome::Durable);
        self.report_space(turn);
        let keep = if self.disk_full { KeepLog::Nothing } else { KeepLog::ForFollowers };
        for id in groups {
            self.run(turn, id, |group, turn| group.on_flushed(turn, keep));
        }
    }

    fn on_flush_rejected(&mut self, turn: &mut Turn<'_>, flush: Flush) {
        let groups = self.finish_flush(turn, flush.file, FlushOutcome::DiskFull);
        for (id, batch) in flush.batches.into_iter().filter(|(id, _)| groups.contains(id)) {
            self.run(turn, id, |group, _| group.on_flush_rejected(batch));
        }
        self.report_space(turn);
        self.shrink_logs(turn);
    }

    /// Notifies the replicator when the disk fills up, or has free space again.
    fn report_space(&mut self, turn: &mut Turn<'_>) {
        let full = self.log_full || self.first_file.is_disk_full() || self.shared_file.is_disk_full();
        if self.disk_full != full {
            self.disk_full = full;
            turn.queues.replicator.push_back(ToReplicator::DiskFull(full));
        }
    }

    /// Drops the entries that the logs keep for followers, after a write has found the disk full.
    fn shrink_logs(&self, turn: &mut Turn<'_>) {
        for group in self.groups.values() {
            group.compact_log(turn, KeepLog::Nothing);
        }
    }
}
