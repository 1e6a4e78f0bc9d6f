//! The state machine: applies each group's log, answers reads, and hands out flushes. It never decides what is logged.
//!
//! This file routes messages to groups and keeps their timers. A group without messages or timers costs nothing.
//!
//! The log and the store files share one disk, and each can block the other: rows that cannot be written hold back the
//! log, and a log kept for followers takes the room that the rows need. So when either finds the disk full, the log
//! gives up what it keeps for followers. `order/space.rs` decides what that means for writes.

mod coordination;
mod flusher;
mod group;
mod maintenance;
mod placement;
mod roster;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use triune_consensus::Index;
use triune_transport::{GroupId, Nanos};

use super::config::MemberLimits;
use super::data_log::Owner;
use super::queues::{Fact, ToEdge, ToGroup, ToLane, ToOrder, ToReplica, ToState, Turn};
use crate::api::{Call, FIRST_GROUP, Fatal, Flush, Output, Refusal, StoreFile};
use crate::list::{StoreList, StoredState};
use crate::store::{Notice, Setup};
use crate::system::SystemStore;
use crate::version::ClusterVersion;
use flusher::Flusher;
pub(super) use group::Local;
use group::{Group, Urgency};
use maintenance::Maintenance;
use placement::{Action, Hosting, Opening};
use roster::Roster;

#[derive(Debug)]
pub(super) struct State {
    /// The global groups, and the data groups that are open here. A message may name one that has been erased since.
    pub(super) groups: BTreeMap<GroupId, Group>,
    hosting: Hosting,
    /// That of group 0 at the start.
    setup: Setup,
    /// The groups other than 0 that had a message in this turn. Group 0 takes part in every turn.
    touched: BTreeSet<GroupId>,
    /// The deadlines of the groups other than 0, for those that have one.
    deadlines: BTreeMap<GroupId, Nanos>,
    /// The group whose entry is half applied. The inbox waits for it.
    paused: Option<GroupId>,
    /// Since when large entries have kept everything else in the inbox waiting.
    stalled_since: Option<Nanos>,
    /// The inbox is read after the turn in which a large entry ends, and that needs another turn.
    needs_turn: bool,
    first_file: Flusher,
    shared_file: Flusher,
    log_full: bool,
    /// The log or a store file has found the disk full.
    disk_full: bool,
    roster: Roster,
    /// As the edge knows it.
    spare_was_used: bool,
    maintenance: Maintenance,
    /// This member's setting, which must match the cluster's.
    protocols: String,
    /// Why the member must stop.
    pub(super) fatal: Option<Fatal>,
}

impl State {
    /// `stored` has every global group's state, in order.
    pub(super) fn new(
        stored: Vec<StoredState>,
        local: Local,
        limits: &MemberLimits,
        setup: &Setup,
        protocols: String,
    ) -> Self {
        let group = |(group, stored)| (group, Group::new(stored, local.clone(), &Setup { group, ..*setup }));
        Self {
            touched: (1..setup.groups).map(GroupId).collect(),
            groups: (0..).map(GroupId).zip(stored).map(group).collect(),
            hosting: Hosting::default(),
            setup: *setup,
            deadlines: BTreeMap::new(),
            paused: None,
            stalled_since: None,
            needs_turn: false,
            first_file: Flusher::new(StoreFile::First, limits.flush_every, limits.flush_bytes),
            shared_file: Flusher::new(StoreFile::Shared, limits.flush_every, limits.flush_bytes),
            log_full: false,
            disk_full: false,
            roster: Roster::default(),
            spare_was_used: false,
            maintenance: Maintenance::default(),
            protocols,
            fatal: None,
        }
    }

    pub(super) fn step(&mut self, turn: &mut Turn<'_>, message: ToState) {
        if self.fatal.is_some() {
            return self.refuse(turn, message);
        }
        if !matches!(message, ToState::Group(_, ToGroup::Apply(_))) {
            self.end_stall(turn);
        }
        match message {
            ToState::Group(id, message) => self.step_group(turn, id, message),
            ToState::Flush => [&mut self.first_file, &mut self.shared_file]
                .iter_mut()
                .for_each(|it| it.hasten(turn.now, Urgency::Soon)),
            ToState::Flushed(file) => self.on_flushed(turn, file),
            ToState::FlushRefused(flush) => self.on_flush_refused(turn, flush),
            ToState::LogSpace { full } => {
                self.log_full = full;
                self.follow_space(turn, full);
            }
            ToState::Opened(id, stored) => self.on_opened(turn, id, *stored),
            // This follows all flushes of the group, because they come from here too.
            ToState::Erased(id) => turn.output(Output::DeleteGroup(id)),
            ToState::Closed(id, owner) => self.found_log(id, owner),
            ToState::Deleted(id) => self.hosting.on_deleted(id),
            ToState::LeaderGossip(id, gossip) => {
                self.run(turn, FIRST_GROUP, |first, _| first.stores.on_gossip(id, &gossip))
            }
            ToState::Defragment(id) => self.on_defragment(turn, id),
            ToState::GroupList(id, groups) => self.on_group_list(turn, id, groups),
            ToState::Status(id, status) => self.on_status(turn, id, status),
            ToState::Cancel(tickets) => self.groups.values_mut().for_each(|group| group.cancel(&tickets)),
            ToState::Timeout => {
                let due: Vec<_> = self.deadlines.iter().filter(|(_, at)| **at <= turn.now).map(|(id, _)| *id).collect();
                [FIRST_GROUP].into_iter().chain(due).for_each(|id| self.run(turn, id, Group::on_timeout));
            }
            ToState::Drain => self.run_all(turn, |group, _| group.notice(Notice::Stopping)),
        }
    }

    /// Ends a turn: a slice of each kind of long work, and the flushes that are due.
    pub(super) fn idle(&mut self, turn: &mut Turn<'_>) {
        self.needs_turn = self.is_mid_entry();
        if let Some(id) = self.paused.filter(|_| self.fatal.is_none()) {
            self.advance(turn, id, Group::resume);
            self.report_applied(turn, id);
        }
        if self.fatal.is_some() || self.is_mid_entry() {
            return;
        }
        self.review_hosting(turn);
        if self.groups.len() > 1 || self.system().tables.placement.is_used() {
            self.coordinate(turn);
        }
        for id in [FIRST_GROUP].into_iter().chain(std::mem::take(&mut self.touched)) {
            if let Err(fatal) = self.run(turn, id, |group, _| group.end_turn()) {
                return self.fail(fatal);
            }
        }
        self.touched.clear();
        for flusher in [&mut self.first_file, &mut self.shared_file] {
            // Only a flush lets the log give up its space.
            if self.disk_full {
                flusher.hasten(turn.now, Urgency::Early);
            }
            if let Some(flush) = flusher.poll(turn.now, &mut self.groups) {
                turn.output(Output::Flush(flush));
            }
        }
        self.follow_space(turn, false);
        self.maintain(turn);
        self.publish_members(turn);
    }

    pub(super) fn next_deadline(&self) -> Option<Nanos> {
        let own = [self.first_file.next_deadline(), self.shared_file.next_deadline()];
        own.into_iter().flatten().chain(self.next_group_deadline()).min().filter(|_| !self.awaits_input())
    }

    /// Whether the next turn should follow at once.
    pub(super) fn has_backlog(&self) -> bool {
        self.next_group_deadline() == Some(Nanos::ZERO) && !self.awaits_input()
    }

    pub(super) const fn is_mid_entry(&self) -> bool {
        self.paused.is_some()
    }

    pub(super) fn fail(&mut self, fatal: Fatal) {
        self.fatal.get_or_insert(fatal);
    }

    /// Returns whether this binary understands a version that the cluster has. If not, the member stops.
    pub(super) fn require(&mut self, version: ClusterVersion) -> bool {
        self.first().local.require(version).map_err(|fatal| self.fail(fatal)).is_ok()
    }

    /// Ends all streams and refuses all reads, because the member has left its cluster.
    pub(super) fn stop(&mut self, turn: &mut Turn<'_>) {
        self.run_all(turn, |group, turn| group.stop(turn, &Refusal::Stopped));
    }

    /// Handles a message after the member has left its cluster.
    pub(super) fn refuse(&mut self, turn: &mut Turn<'_>, message: ToState) {
        match message {
            ToState::Group(_, ToGroup::Read { reads, .. }) => {
                reads.iter().for_each(|read| self.first().answer(turn, read.ticket, Err(Refusal::Stopped)));
            }
            // A stopped store ends new streams by itself.
            ToState::Group(id, input @ ToGroup::Input(_)) => self.step_group(turn, id, input),
            ToState::Status(id, _) | ToState::GroupList(id, _) | ToState::Defragment(id) => {
                turn.reply(id, self.first().header(), Err(Refusal::Stopped));
            }
            _ => {}
        }
    }

    /// The other groups have no users. Their calls are checked when they arrive, and continue without a principal.
    pub(super) fn authorize_for_others(&self, call: Call) -> Result<Call, Refusal> {
        let Call::By { principal, call } = call else { return Ok(call) };
        let stores = &self.first().stores;
        match &*call {
            Call::Write { group, ops } if *group != FIRST_GROUP => stores.authorize_ops(&principal, ops.as_slice())?,
            Call::Read { group, query, .. } if *group != FIRST_GROUP => stores.authorize_query(&principal, query)?,
            _ => return Ok(Call::By { principal, call }),
        }
        Ok(*call)
    }

    pub(super) fn first(&self) -> &Group {
        self.group(FIRST_GROUP)
    }

    pub(super) fn system(&self) -> &SystemStore {
        self.first().stores.get().expect("group 0 has every store")
    }

    pub(super) fn list(&self) -> &StoreList {
        &self.first().local.stores
    }

    /// Notes that the disk has a log of this data group.
    pub(super) fn found_log(&mut self, group: GroupId, owner: Owner) {
        self.hosting.found_log(group, owner);
    }

    fn group(&self, id: GroupId) -> &Group {
        self.groups.get(&id).expect("the group is open")
    }

    fn review_hosting(&mut self, turn: &mut Turn<'_>) {
        for (id, action) in self.hosting.review(self.first().local.node, self.first().rows.durable) {
            match action {
                Action::Open => turn.output(Output::OpenGroup(id)),
                Action::Close => self.close(turn, id, ToOrder::Close(id)),
                Action::Erase => {
                    if self.groups.contains_key(&id) {
                        tracing::info!(group = %id, "erasing a replica that has moved to another member");
                    }
                    self.close(turn, id, ToOrder::Erase(id));
                }
            }
        }
    }

    fn on_opened(&mut self, turn: &mut Turn<'_>, id: GroupId, mut stored: StoredState) {
        let table = Arc::clone(&self.system().tables.placement);
        let (Some(opening), Some(row)) = (self.hosting.on_opened(id), table.rows.get(&id)) else { return };
        if !self.require(stored.mark.version) {
            return;
        }
        let applied = (stored.mark.position.index > Index::ZERO).then(|| stored.mark.snapshot_mark());
        let replica = match opening {
            Opening::Start(replica) => replica,
            Opening::Force(replica) => {
                return turn.queues.order.push_back(ToOrder::Force { group: id, replica, applied });
            }
        };
        turn.queues.edge.push_back(ToEdge::Report(id, Fact::Replica(replica)));
        if applied.is_none() {
            stored.mark.config = Arc::new(row.founding_configuration());
        }
        turn.queues.order.push_back(ToOrder::Open { group: id, replica, applied });
        turn.push_replica(id, ToReplica::TableIndexMin(stored.mark.table_index_min));
        let setup = Setup { group: id, now: turn.now, ..self.setup };
        let mut group = Group::new(stored, self.first().local.clone(), &setup);
        group.moving.replica = Some(replica);
        group.report_size(turn);
        self.groups.insert(id, group);
        self.run(turn, id, |group, turn| group.set_row(turn, Some(row)));
    }

    fn close(&mut self, turn: &mut Turn<'_>, id: GroupId, next: ToOrder) {
        if let Some(mut group) = self.groups.remove(&id) {
            group.run(turn, |group, turn| group.stop(turn, &Refusal::NotHosted(id)));
            self.touched.remove(&id);
            self.deadlines.remove(&id);
            turn.push_lane(id, ToLane::Hosted(false));
            turn.push_lane(id, ToLane::Session(None));
        }
        turn.queues.order.push_back(next);
    }

    /// Whether another thread works on the paused entry. Nothing is due until it has finished.
    fn awaits_input(&self) -> bool {
        self.paused.is_some_and(|id| self.group(id).stores.awaits_input())
    }

    fn next_group_deadline(&self) -> Option<Nanos> {
        if self.needs_turn || self.is_mid_entry() {
            return Some(Nanos::ZERO);
        }
        self.deadlines.values().copied().chain(self.first().next_deadline()).min()
    }

    pub(super) fn step_group(&mut self, turn: &mut Turn<'_>, id: GroupId, message: ToGroup) {
        match message {
            ToGroup::Read { reads, .. } if !self.groups.contains_key(&id) => {
                reads.iter().for_each(|read| self.first().answer(turn, read.ticket, Err(Refusal::NotHosted(id))));
            }
            _ if !self.groups.contains_key(&id) => {}
            ToGroup::Apply(_) => {
                self.advance(turn, id, |group, turn| group.step(turn, message));
                self.report_applied(turn, id);
            }
            ToGroup::Role(_) | ToGroup::Installed { .. } => {
                self.advance(turn, id, |group, turn| group.step(turn, message))
            }
            _ => self.run(turn, id, |group, turn| group.step(turn, message)).unwrap_or_else(|fatal| self.fail(fatal)),
        }
    }

    /// Works on a group, then takes over its request for a flush and its deadline.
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
        Vec::from_iter(self.groups.keys().copied()).into_iter().for_each(|id| self.run(turn, id, &work));
    }

    /// Runs work that can change a group's position or role, and reports the change to the edge.
    fn advance(
        &mut self,
        turn: &mut Turn<'_>,
        id: GroupId,
        work: impl FnOnce(&mut Group, &mut Turn<'_>) -> Result<(), Fatal>,
    ) {
        let config_index = self.group(id).mark.config_index;
        if let Err(fatal) = self.run(turn, id, work) {
            return self.fail(fatal);
        }
        self.run(turn, id, |group, turn| {
            group.report_time(turn);
            group.follow_move(turn);
        });
        self.paused = self.group(id).is_mid_entry().then_some(id);
        if self.is_mid_entry() {
            self.stalled_since.get_or_insert(turn.now);
        } else if id == FIRST_GROUP {
            self.follow_members(turn).unwrap_or_else(|fatal| self.fail(fatal));
            self.report_progress(turn);
        }
        if id != FIRST_GROUP && self.group(id).mark.config_index != config_index {
            self.gather_configs();
            self.report_progress(turn);
        }
    }

    /// This must follow the placement that results from the same entries. See `Order::may_change`.
    ///
    /// The replica hands out a bounded amount beyond the last report. Withholding it stops a group from applying faster
    /// than this member's disk can write, which a quorum of faster members would otherwise cause.
    fn report_applied(&self, turn: &mut Turn<'_>, id: GroupId) {
        let withheld = if id == FIRST_GROUP { &self.first_file } else { &self.shared_file }.is_overloaded();
        if !self.is_mid_entry() && !withheld {
            let mark = &self.group(id).mark;
            turn.push_replica(id, ToReplica::Applied { upto: mark.position.index, stamp_ms: mark.stamp_ms });
        }
    }

    fn end_stall(&mut self, turn: &mut Turn<'_>) {
        let stalled = self.stalled_since.take().map(|since| turn.now.since(since));
        if let Some(time) = stalled.filter(|time| *time >= STALL_MIN) {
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

    fn finish_flush(&mut self, turn: &mut Turn<'_>, file: StoreFile, durable: bool) -> Vec<GroupId> {
        let was_overloaded = self.flusher(file).is_overloaded();
        let mut groups = self.flusher(file).finish(turn.now, durable);
        groups.retain(|id| self.groups.contains_key(id));
        if was_overloaded {
            self.groups.values().for_each(|group| self.report_applied(turn, group.id));
        }
        groups
    }

    fn on_flushed(&mut self, turn: &mut Turn<'_>, file: StoreFile) {
        let groups = self.finish_flush(turn, file, true);
        self.follow_space(turn, false);
        let disk_full = self.disk_full;
        groups.into_iter().for_each(|id| self.run(turn, id, |group, turn| group.on_flushed(turn, disk_full)));
    }

    fn on_flush_refused(&mut self, turn: &mut Turn<'_>, flush: Flush) {
        let groups = self.finish_flush(turn, flush.file, false);
        for (id, batch) in flush.batches.into_iter().filter(|(id, _)| groups.contains(id)) {
            self.run(turn, id, |group, _| group.on_flush_refused(batch));
        }
        self.follow_space(turn, true);
    }

    fn follow_space(&mut self, turn: &mut Turn<'_>, write_refused: bool) {
        let full = self.log_full || self.first_file.is_disk_full() || self.shared_file.is_disk_full();
        if std::mem::replace(&mut self.disk_full, full) != full {
            turn.queues.order.push_back(ToOrder::DiskFull(full));
        }
        if write_refused {
            self.groups.values().for_each(|group| group.release_log(turn, true));
        }
    }
}

/// A shorter stall endangers no lease: clients renew with two thirds of the time left.
const STALL_MIN: Nanos = Nanos::from_millis(500);
