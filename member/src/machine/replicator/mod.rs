//! The replicator: one consensus replica for each group. It decides the order of commands and never sees the state.
//!
//! `Member` calls `step` for each message, and `idle` at the end of each turn.
//!
//! This file passes inputs to the replicas, and routes their effects to the driver and to the other two machines. A
//! replica costs time only when it has an input or reaches its deadline. An idle one quiesces: it has no timer, and one
//! heartbeat between each pair of members replaces those of all quiescent groups.
//!
//! | module | responsibility |
//! |---|---|
//! | `propose` | stamps commands and proposes them in batches |
//! | `placement` | starts and stops replicas, and moves the leaders and voters of the data groups |
//! | `handover` | delays a change of leader until the leased stores have drained |
//! | `peers` | exchanges this member's status with its peers, and decides which members may lead |
//! | `health` | finds a member that is much slower than its peers, and transfers its leaderships |
//! | `eviction` | evicts a leader whose links are too bad for a leadership transfer |
//! | `followers` | reports to the frontend which members respond to group 0's leader, and which have caught up |
//! | `following` | notifies the stores and the ports when this member does not follow a log |
//! | `digests` | finds a replica whose state differs from that of a majority, and takes it out of service |
//! | `clock`, `timekeeping` | the cluster's time |
//! | `cut` | finds the ends of all logs at one instant, for the archive |
//! | `sync_times` | how long the entries of a request took to sync |
//! | `retention`, `space` | how much log is kept, and what follows from full disks and memory |
//! | `footprints` | what each group may take of the limit that a member's replicas share |

mod clock;
mod cut;
mod digests;
mod eviction;
mod followers;
mod following;
mod footprints;
mod handover;
mod health;
mod peers;
mod placement;
mod propose;
mod retention;
mod space;
mod sync_times;
mod timekeeping;

use std::collections::{BTreeMap, BTreeSet};
use std::convert::Infallible;

use bytes::Bytes;
use triune_consensus::heartbeat::{HeartbeatBatcher, HeartbeatEffect, Monitored, heartbeat_frame, is_heartbeat};
use triune_consensus::{
    AdminId, AdminOp, Effect, Entry, Index, Input, MachineEffect, ReadError, RoleChange, SnapshotEvent, SnapshotOp,
    View, Wake,
};
use triune_storage::IoSeq;
use triune_transport::{Channel, FrameParts, GroupId, LinkSession, Nanos, NodeId};

use super::forward::Rejection;
use super::queues::{
    GossipUpdate, KeepLog, RoleState, ToFrontend, ToGroup, ToPipeline, ToReplica, ToReplicator, ToState, Turn,
};
use crate::api::{FIRST_GROUP, Fatal, GroupStatus, Output, Status, Timeline};
use crate::ids::{CommandId, is_data_group};
use crate::machine::replica::Replica;
use crate::placement::Transferred;
use crate::random::{Rng, mix};
pub(super) use clock::Clocks;
use cut::Cuts;
use digests::{Digests, Samples};
use eviction::LastVote;
use followers::Followers;
use following::{FollowState, Following};
use footprints::Footprints;
use health::HealthMonitor;
use peers::Peers;
pub(super) use placement::Factory;
use placement::{Aliases, Pacing, Reconciler};
use propose::Proposals;
use retention::Retention;
use space::Space;
use sync_times::SyncTimes;

pub(super) struct Replicator {
    node: NodeId,
    slots: BTreeMap<GroupId, ReplicaSlot>,
    /// One element for each replica that has a deadline.
    deadlines: BTreeSet<(Nanos, GroupId)>,
    /// The groups with commands or reads in this turn.
    gathered: BTreeSet<GroupId>,
    /// This turn's rejections of commands, by sender and group. The sender `None` is this member's own frontend.
    rejected: BTreeMap<(Option<NodeId>, GroupId), Rejections>,
    /// The connected peers.
    links: BTreeMap<NodeId, LinkSession>,
    peers: Peers,
    /// One heartbeat for each peer, on behalf of all quiescent groups.
    heartbeats: HeartbeatBatcher,
    heartbeat_frame: Bytes,
    /// The settings and the logs from which further replicas are started.
    factory: Factory,
    /// The configuration that each data group should have, and the requests that lead there.
    placement: Reconciler,
    /// What this member measures about the others while it leads group 0.
    followers: Followers,
    following: Following,
    /// Limits the rate of the snapshots of data groups.
    pacing: Pacing,
    /// The groups whose state waits for a snapshot.
    repairing: BTreeSet<GroupId>,
    digests: Digests,
    /// Decides when entries are too old to be kept for lagging followers.
    retention: Retention,
    cuts: Cuts,
    /// How full this member's disk and memory are, and which writes its groups reject.
    space: Space,
    footprints: Footprints,
    /// How fast all members are.
    health: HealthMonitor,
    clocks: Clocks,
    /// Whether the last log message said that this machine's clock disagrees with the majority.
    clock_disagrees: bool,
    rng: Rng,
    /// The buffer for a replica's effects. It is empty between steps.
    effects: Vec<Effect<FrameParts>>,
    /// Why the member must stop: a replica cannot be rebuilt, or its disk has lost confirmed entries.
    pub(super) fatal: Option<Fatal>,
}

/// Any input but a message, which a replica decodes itself.
type LocalInput = Input<Infallible>;
type Rejections = Vec<(CommandId, Rejection)>;

/// One group's replica, and the member's bookkeeping for it.
struct ReplicaSlot {
    replica: Box<dyn Replica>,
    /// Translates between the IDs of a data group's replicas and the IDs of their disks.
    aliases: Aliases,
    /// The replica's role. The leader is named by its disk, also in a data group.
    role: RoleState,
    /// The commands and reads that this turn has batched for the replica.
    proposals: Proposals,
    /// The end of the leader's lease, as last reported to the host. `None` if the replica has no lease.
    lease: Option<Nanos>,
    /// Whether the group rejects all clients, also those that are served under its lease.
    is_fenced: bool,
    /// The change of leader that waits for a handover.
    handover: Option<(AdminId, AdminOp)>,
    /// As the leader, the replica changes its configuration only once this member has applied group 0 up to this index.
    /// An older member table could revert a change.
    table_index_min: Index,
    /// The replica's last write to the log.
    written: IoSeq,
    /// The replica's last write that is durable.
    synced: IoSeq,
    sync_times: SyncTimes,
    follow: FollowState,
    samples: Samples,
    /// The commit index when `placement` last found that another member should lead. That member must reach it first.
    reviewed_commit: Option<Index>,
    /// The earliest time at which the leadership is offered to a preferred member again.
    transfer_at: Nanos,
    /// When `health` may retry the leadership transfer. `None` until its first attempt in this term.
    unfit_transfer_at: Option<Nanos>,
    /// Keeps `eviction` from campaigning against a candidate that has just received the replica's vote.
    last_vote: LastVote,
    /// The replica has started from an existing log, and has followed no leader since. If it leads, it has won an
    /// election. Any other may have been chosen by an operator.
    is_returning: bool,
    /// The size of the last snapshot that was taken to be sent.
    snapshot_bytes: u64,
    /// The wall-clock time minus the log time, in the last applied command.
    wall_offset_ms: i64,
    /// The replica's deadline, as recorded in `Replicator::deadlines`.
    deadline: Option<Nanos>,
    /// Whether `Replicator::heartbeats` counts the replica as quiescent.
    quiescent: bool,
}

impl Replicator {
    /// Starts with group 0's replica. `factory` makes those of the data groups that are placed here.
    pub(super) fn new(now: Nanos, boot: u64, first: Box<dyn Replica>, factory: Factory, clocks: Clocks) -> Self {
        let node = factory.config.node;
        let mut replicator = Self {
            node,
            slots: BTreeMap::new(),
            deadlines: BTreeSet::new(),
            gathered: BTreeSet::new(),
            rejected: BTreeMap::new(),
            links: BTreeMap::new(),
            peers: Peers::default(),
            heartbeats: HeartbeatBatcher::new(factory.config.heartbeat, factory.config.election_min),
            heartbeat_frame: heartbeat_frame(),
            retention: Retention::new(factory.config.keep_bytes, factory.log_keep).for_archive(factory.archive),
            cuts: Cuts::default(),
            space: Space::new(factory.free_bytes_min),
            footprints: Footprints::default(),
            health: HealthMonitor::new(node, now, factory.config.election_min),
            factory,
            placement: Reconciler::default(),
            followers: Followers::default(),
            following: Following::default(),
            pacing: Pacing::default(),
            repairing: BTreeSet::new(),
            digests: Digests::default(),
            clocks,
            clock_disagrees: false,
            rng: Rng::new(mix(boot)),
            effects: Vec::new(),
            fatal: None,
        };
        replicator.insert(FIRST_GROUP, first, Aliases::default(), IoSeq::NONE);
        replicator
    }

    pub(super) fn step(&mut self, turn: &mut Turn<'_>, message: ToReplicator) {
        if let ToReplicator::Open { group, .. } | ToReplicator::Erase(group) | ToReplicator::Close(group) = message {
            self.footprints.on_replica_changed(turn.now, group);
        }
        match message {
            ToReplicator::Replica(group, message) => {
                if let Some(message) = self.cuts.defer(group, message) {
                    self.step_replica(turn, group, message);
                }
            }
            ToReplicator::Frame { from, session, frame } => self.on_frame(turn, from, session, frame),
            ToReplicator::Link { peer, session, up } => self.on_link(turn, peer, session, up),
            ToReplicator::CrashHint(peer) => self.on_crash_hint(turn, peer),
            ToReplicator::Timeout => self.on_timeout(turn),
            ToReplicator::SnapshotRejected(rejected) => self.space.set_snapshot_rejected(turn.now, rejected),
            ToReplicator::DiskSpace(space) => {
                let spare_bytes = self.space.on_measured(turn.now, space);
                turn.queues.frontend.push_back(ToFrontend::SpareBytes(self.node, spare_bytes));
            }
            ToReplicator::DiskFull(is_full) => self.space.set_full(turn.now, is_full),
            ToReplicator::Memory(used) => self.on_memory_measured(turn, used),
            ToReplicator::Footprint(group, report) => self.footprints.on_own(turn.now, group, report),
            ToReplicator::FootprintLimit(limit) => self.footprints.on_own_limit(turn.now, limit),
            ToReplicator::PeerStatus(peer, status) => self.on_peer_status(turn, peer, status),
            ToReplicator::CatchingUp(groups) => self.peers.catching_up = Some(groups),
            ToReplicator::CaughtUp(group) => self.peers.on_caught_up(group),
            ToReplicator::Clock(message) => self.step_clocks(turn, message),
            ToReplicator::Open { group, replica, applied } => self.open_group(turn, group, replica, applied),
            ToReplicator::Erase(group) => self.erase_group(turn, group),
            ToReplicator::Close(group) => self.close_group(turn, group),
            ToReplicator::Force { group, replica, applied } => self.force_group(turn, group, replica, applied),
            ToReplicator::Placement { index, first_voters, table } => {
                for (group, row) in table.data_rows() {
                    if let Some(slot) = self.slots.get_mut(&group) {
                        slot.aliases.learn(row);
                    }
                }
                if *table != *self.placement.table {
                    self.footprints.schedule(turn.now);
                }
                self.placement.set_tables(turn.now, index, first_voters, table);
            }
            ToReplicator::Cut(call, unless_at) => self.begin_cut(turn, call, unless_at),
            ToReplicator::CutFrame(from, frame) => self.on_cut_frame(turn, from, frame),
            ToReplicator::Archived(indexes) => self.retention.on_archived(indexes),
            ToReplicator::Drain => self.placement.begin_drain(turn.now),
            ToReplicator::GroupList(id) => {
                let groups = self.slots.iter().map(|(group, slot)| slot.status(*group)).collect();
                turn.queues.state.push_back(ToState::GroupList(id, groups));
            }
            ToReplicator::Status(id, mut status) => {
                self.report(turn.now, &mut status);
                turn.queues.state.push_back(ToState::Status(id, status));
            }
        }
    }

    /// Ends a turn: each group's commands and reads reach its replica together.
    pub(super) fn idle(&mut self, turn: &mut Turn<'_>) {
        while let Some(group) = self.gathered.pop_first() {
            self.submit(turn, group);
        }
        self.review_space(turn);
        self.review_footprints(turn);
        self.expire_log(turn);
        self.review_health(turn);
        self.broadcast_status_if_changed(turn);
        self.replace_suspect(turn);
        self.review_placement(turn);
        self.report_followers(turn);
        self.send_rejections(turn);
        let bytes_per_s = self.placement.table.throttle.bytes_per_s();
        self.pacing.release(turn.now, bytes_per_s, |group, op| turn.push_group(group, ToGroup::SnapshotOp(op)));
    }

    /// Records that the state machine is in the middle of a long entry.
    pub(super) fn on_long_entry(&mut self, now: Nanos, group: GroupId, index: Index) {
        self.health.on_long_entry(now, group, index);
    }

    /// Drops the entries that were kept for long enough, and removes them from the disk. It needs no deadline, because
    /// the host's report of the wall-clock time causes a turn every second.
    fn expire_log(&mut self, turn: &mut Turn<'_>) {
        let Some(expired) = self.retention.end_period(turn.now) else { return };
        for (group, upto) in expired {
            self.input(turn, group, Input::ForceCompact { upto });
        }
        turn.out.push(MachineEffect::Purge);
    }

    /// Whether something has arrived since the turn ended that can be sent immediately.
    pub(super) fn wants_turn(&self) -> bool {
        !self.gathered.is_empty() || !self.rejected.is_empty()
    }

    pub(super) fn next_deadline(&self) -> Option<Nanos> {
        let replica = self.deadlines.first().map(|(at, _)| *at);
        let own =
            [self.placement.review_at, self.space.review_at, self.pacing.next_deadline(), self.cuts.next_deadline()];
        own.into_iter()
            .chain([
                replica,
                self.footprints.review_at,
                self.heartbeats.next_deadline(),
                Some(self.health.next_deadline()),
            ])
            .flatten()
            .min()
    }

    pub(super) fn views(&self) -> impl Iterator<Item = (GroupId, View<()>)> {
        self.slots.iter().map(|(group, slot)| (*group, slot.replica.view()))
    }

    pub(super) fn quiescent_groups(&self) -> usize {
        self.heartbeats.quiescent_groups()
    }

    /// Adds a replica that has just been recovered. `written` is the last write in its log.
    fn insert(&mut self, group: GroupId, replica: Box<dyn Replica>, aliases: Aliases, written: IoSeq) {
        let view = replica.view();
        self.retention.on_recovered(group, view.applied);
        if replica.has_lost_state() {
            self.repairing.insert(group);
        }
        let slot = ReplicaSlot {
            role: RoleState { role: view.role, leader: view.leader, epoch: view.epoch, last: view.last.index },
            replica,
            aliases,
            proposals: Proposals::default(),
            lease: None,
            is_fenced: false,
            handover: None,
            table_index_min: Index::ZERO,
            written,
            synced: written,
            sync_times: SyncTimes::default(),
            follow: FollowState::new(&view),
            samples: Samples::default(),
            reviewed_commit: None,
            transfer_at: Nanos::ZERO,
            unfit_transfer_at: None,
            last_vote: LastVote::default(),
            is_returning: view.last.index > Index::ZERO,
            snapshot_bytes: 0,
            wall_offset_ms: 0,
            deadline: None,
            quiescent: false,
        };
        let previous = self.slots.insert(group, slot);
        assert!(previous.is_none(), "a group has one replica here");
        self.update_deadline(group);
    }

    fn step_replica(&mut self, turn: &mut Turn<'_>, group: GroupId, message: ToReplica) {
        let Some(slot) = self.slots.get_mut(&group) else {
            match message {
                // The last write of a replica that has stopped.
                ToReplica::Persisted(seq) => self.on_closed_write(turn, group, seq),
                // The replica may be about to open, and the pipeline retries only after a failure.
                ToReplica::Read(id) | ToReplica::LeaseRead(id) => {
                    turn.push_pipeline(group, ToPipeline::ReadReady { id, outcome: Err(ReadError::NoLeader) });
                }
                _ => {}
            }
            return;
        };
        match message {
            ToReplica::Propose { from, commands } => {
                for command in commands {
                    self.propose(turn, from, command, None);
                }
            }
            ToReplica::Prepared { from, command, epoch } => self.propose(turn, from, command, Some(epoch)),
            ToReplica::Reject { from, id, why } => self.reject(group, from, id, why),
            ToReplica::Read(id) => {
                slot.proposals.reads.push(id);
                self.gathered.insert(group);
            }
            ToReplica::LeaseRead(id) => self.input(turn, group, Input::LeaseRead(id)),
            ToReplica::Applied { upto, stamp_ms } => {
                slot.proposals.last_stamp_ms = slot.proposals.last_stamp_ms.max(stamp_ms);
                slot.samples.on_state_changed();
                self.clocks.on_stamp(stamp_ms);
                self.health.applies.complete(turn.now, group, upto.0);
                if group == FIRST_GROUP {
                    self.placement.table_index = upto;
                }
                self.input(turn, group, Input::Applied { upto });
            }
            ToReplica::TableIndexMin(index) => slot.table_index_min = slot.table_index_min.max(index),
            ToReplica::Persisted(seq) => {
                slot.synced = slot.synced.max(seq);
                slot.sync_times.complete(turn.now, seq);
                self.health.writes.complete(turn.now, group, seq.0);
                // A write has completed, so the log is not stuck on a full disk.
                self.space.waiting_since = None;
                self.input(turn, group, Input::Persisted(seq));
            }
            ToReplica::Fetched { req, entries } => self.input(turn, group, Input::Entries { req, entries }),
            ToReplica::Admin { id, op } => self.admin(turn, group, id, op),
            ToReplica::StateAtCut(state) => self.on_state_at_cut(turn, group, &state),
            ToReplica::Digest { position, digest } => self.on_own_digest(turn, group, position, digest),
            ToReplica::Fence { is_raised } => {
                slot.is_fenced = is_raised;
                if self.factory.is_leased {
                    self.publish_lease(turn, group);
                }
            }
            ToReplica::Lease => self.input(turn, group, Input::Lease),
            ToReplica::Resign => self.request(turn, group, AdminOp::Transfer { to: None }),
            ToReplica::HandedOver { epoch, to } => self.on_handed_over(turn, group, epoch, to),
            ToReplica::Compact { upto, keep: KeepLog::ForFollowers } => {
                self.retention.on_durable(group, upto);
                self.input(turn, group, Input::Compact { upto });
            }
            // Unlike `Compact`, `ForceCompact` also drops the entries that are kept for lagging followers.
            ToReplica::Compact { upto, keep: KeepLog::Nothing } | ToReplica::Expire { upto } => {
                self.input(turn, group, Input::ForceCompact { upto })
            }
            ToReplica::Snapshot(event) => {
                match &event {
                    SnapshotEvent::Taken(Some(meta)) => slot.snapshot_bytes = meta.bytes,
                    SnapshotEvent::Installed(_) => {
                        slot.samples.on_state_changed();
                        self.repairing.remove(&group);
                    }
                    SnapshotEvent::Chunk { offset, data: Some(data), .. } if is_data_group(group) => {
                        let sent = Transferred { bytes: offset + data.len() as u64, total_bytes: slot.snapshot_bytes };
                        turn.queues
                            .frontend
                            .push_back(ToFrontend::Report(group, GossipUpdate::Transferred(Some(sent))));
                    }
                    _ => {}
                }
                self.input(turn, group, Input::Snapshot(event));
            }
        }
    }

    /// Steps the group's replica, if it runs, and executes its effects.
    fn input(&mut self, turn: &mut Turn<'_>, group: GroupId, input: LocalInput) {
        let Some(slot) = self.slots.get_mut(&group) else { return };
        slot.replica.step(turn.now, input, &mut self.effects);
        self.execute_effects(turn, group);
    }

    /// Passes an input about a member to the replica, under each name that it may know the member by.
    fn input_about(&mut self, turn: &mut Turn<'_>, group: GroupId, disk: NodeId, input: impl Fn(NodeId) -> LocalInput) {
        let replicas = self.slots.get(&group).map(|slot| slot.aliases.replicas_on(disk)).unwrap_or_default();
        for replica in replicas {
            self.input(turn, group, input(replica));
        }
    }

    fn on_frame(&mut self, turn: &mut Turn<'_>, from: NodeId, session: LinkSession, mut frame: Bytes) {
        // The disk or the memory is full. The member acts as if it were cut off, so that entries do not pile up.
        if self.space.ignores_replicas() {
            return;
        }
        // Any frame shows that its sender is alive, so it counts as a heartbeat.
        self.step_heartbeats(turn, |heartbeats, now, effects| heartbeats.heard(now, from, effects));
        self.followers.on_frame(turn.now, from);
        self.following.on_frame(turn.now, from);
        if is_heartbeat(&frame) {
            return;
        }
        let Ok(group) = triune_consensus::frame_group(&frame) else {
            return tracing::warn!(peer = %from, "dropped a frame without a valid header");
        };
        if self.is_evicted(group, from) || self.space.ignores_group(group) {
            return;
        }
        let Some(slot) = self.slots.get_mut(&group) else { return };
        let Some(sender) = slot.aliases.accept(from, &mut frame) else { return };
        if let Err(error) = slot.replica.receive(turn.now, sender, session, frame, &mut self.effects) {
            tracing::warn!(peer = %from, %error, "dropped a frame that cannot be decoded");
        }
        self.execute_effects(turn, group);
    }

    fn on_link(&mut self, turn: &mut Turn<'_>, peer: NodeId, session: LinkSession, up: bool) {
        if up {
            self.links.insert(peer, session);
            self.send_status(turn, peer);
        } else {
            self.links.remove(&peer);
            self.on_peer_down(turn, peer);
        }
        let groups: Vec<_> = self.slots.keys().copied().collect();
        for group in groups {
            self.input_about(turn, group, peer, |peer| Input::Link { peer, session, up });
        }
        if self.slots.len() > 1 {
            self.placement.review_soon(turn.now);
        }
    }

    fn on_crash_hint(&mut self, turn: &mut Turn<'_>, peer: NodeId) {
        let groups: Vec<_> = self.slots.keys().copied().collect();
        for group in groups {
            self.input_about(turn, group, peer, Input::CrashHint);
        }
    }

    fn on_timeout(&mut self, turn: &mut Turn<'_>) {
        self.on_cut_timeout(turn);
        let due: Vec<_> =
            self.deadlines.iter().take_while(|(at, _)| *at <= turn.now).map(|(_, group)| *group).collect();
        for group in due {
            self.input(turn, group, Input::Timeout);
        }
        if self.heartbeats.next_deadline().is_some_and(|at| at <= turn.now) {
            self.step_heartbeats(turn, HeartbeatBatcher::tick);
        }
    }

    /// Steps the shared heartbeat, and executes its effects: frames to send, and replicas to wake.
    fn step_heartbeats(
        &mut self,
        turn: &mut Turn<'_>,
        step: impl FnOnce(&mut HeartbeatBatcher, Nanos, &mut Vec<HeartbeatEffect>),
    ) {
        let mut effects = Vec::new();
        step(&mut self.heartbeats, turn.now, &mut effects);
        for effect in effects {
            match effect {
                HeartbeatEffect::Send(to) => {
                    turn.out.push(MachineEffect::Send {
                        to,
                        channel: Channel::Heartbeat,
                        frame: self.heartbeat_frame.clone().into(),
                    });
                }
                HeartbeatEffect::Wake(group, Wake::Silent(disk)) => {
                    self.input_about(turn, group, disk, |peer| Input::Wake(Wake::Silent(peer)));
                }
                HeartbeatEffect::Wake(group, Wake::Heard(disk)) => {
                    self.input_about(turn, group, disk, |peer| Input::Wake(Wake::Heard(peer)));
                }
            }
        }
    }

    /// Executes the effects of a replica's step. An effect's field `after` names the write that must be durable first.
    /// It can be ignored here, because the replica holds the effect back until then.
    fn execute_effects(&mut self, turn: &mut Turn<'_>, group: GroupId) {
        self.update_deadline(group);
        if self.factory.is_leased {
            self.publish_lease(turn, group);
        }
        let mut effects = std::mem::take(&mut self.effects);
        for effect in effects.drain(..) {
            match effect {
                Effect::Persist(mut batch) => {
                    if let Some(slot) = self.slots.get_mut(&group) {
                        slot.written = batch.seq;
                        if let (Some(first), Some(last)) = (batch.entries.first(), batch.entries.last()) {
                            slot.sync_times.begin(turn.now, batch.seq, first.position.index, last.position.index);
                        }
                        self.health.writes.begin(turn.now, group, batch.seq.0);
                        let largest = batch.entries.iter().map(Entry::payload_bytes).max();
                        self.health.allow_for_entry(turn.now, largest.unwrap_or(0));
                        // The log of a data group also records which replica wrote it, so that a start can tell whether
                        // it is still wanted.
                        if let Some(replica) = slot.aliases.own() {
                            self.factory.data_logs.entry(group).or_default().write(replica, &mut batch);
                        }
                    }
                    turn.out.push(MachineEffect::Persist(batch));
                }
                Effect::Send { to, channel, mut msg, after: _ } => {
                    let Some(slot) = self.slots.get(&group) else { continue };
                    let Some(to) = slot.aliases.address(to, &mut msg) else { continue };
                    self.heartbeats.sent(turn.now, to);
                    turn.out.push(MachineEffect::Send { to, channel, frame: msg });
                }
                Effect::Apply { entries, after: _ } => {
                    let mut timeline = Timeline { committed_at: Some(turn.now), ..Timeline::default() };
                    if let Some(last) = entries.last() {
                        self.health.applies.begin(turn.now, group, last.position.index.0);
                        if let Some(slot) = self.slots.get_mut(&group) {
                            timeline.sync = slot.sync_times.commit(turn.now, last.position.index);
                        }
                    }
                    // A replica bounds its own log, unless other groups share the segments.
                    if self.slots.len() > 1 {
                        self.retention
                            .on_applied(&entries, |old, upto| turn.push_replica(old, ToReplica::Expire { upto }));
                    }
                    turn.push_group(group, ToGroup::Apply(entries, timeline));
                }
                Effect::Reply { id, outcome, after: _ } => self.on_resolved(turn, group, id, &outcome),
                Effect::Read { id, outcome } if Cuts::owns(id) => self.on_cut_read(turn, group, id, outcome.is_ok()),
                Effect::Read { id, outcome } => turn.push_pipeline(group, ToPipeline::ReadReady { id, outcome }),
                Effect::Admin { id, outcome } => self.on_admin_done(turn, group, id, outcome),
                Effect::Fetch { req, first, last, bytes_max } => {
                    self.retention.on_catch_up(group, first.prev());
                    turn.out.push(MachineEffect::Fetch { group, req, first, last, bytes_max });
                }
                Effect::Snapshot(op) => self.on_snapshot_op(turn, group, *op),
                Effect::Release { upto } => turn.out.push(MachineEffect::Release { group, upto }),
                Effect::Role(change) => self.on_role(turn, group, change),
                // The disk has lost entries that it had acknowledged, so it must not vote again.
                Effect::LogLost => self.fatal = Some(Fatal::LogLost(group)),
                _ => unreachable!("every effect of a replica is handled above"),
            }
        }
        self.effects = effects;
        // Group 0 never quiesces.
        if group != FIRST_GROUP {
            self.track_quiescence(turn, group);
        }
    }

    /// Passes a snapshot operation on to the state machine. The reads of a data group's snapshot are paced first.
    fn on_snapshot_op(&mut self, turn: &mut Turn<'_>, group: GroupId, op: SnapshotOp) {
        let has_diverged = self.digests.diverged.contains(&group);
        match op {
            // A diverged replica can win an election. Its snapshot would give its state a majority.
            SnapshotOp::Take { .. } if has_diverged => {
                return turn.push_replica(group, ToReplica::Snapshot(SnapshotEvent::Taken(None)));
            }
            SnapshotOp::Read { req, offset, .. } if has_diverged => {
                return turn.push_replica(group, ToReplica::Snapshot(SnapshotEvent::Chunk { req, offset, data: None }));
            }
            SnapshotOp::Read { position, .. } => {
                self.retention.on_catch_up(group, position.index);
                if is_data_group(group) {
                    return self.pacing.delay(group, op);
                }
            }
            SnapshotOp::Write { ref meta, .. } => {
                if let Some(slot) = self.slots.get_mut(&group) {
                    slot.follow.on_snapshot_chunk(meta.descriptor.position.index);
                }
            }
            SnapshotOp::Drop { .. } if is_data_group(group) => {
                turn.queues.frontend.push_back(ToFrontend::Report(group, GossipUpdate::Transferred(None)));
            }
            _ => {}
        }
        turn.push_group(group, ToGroup::SnapshotOp(op));
    }

    /// Notifies the host of a change of the lease. This must precede the step's frames, because a leadership transfer
    /// ends the lease immediately. Small extensions are left out, because every round of reads causes one. So are those
    /// that end in the past, which every heartbeat causes while no lease is requested.
    fn publish_lease(&mut self, turn: &mut Turn<'_>, group: GroupId) {
        let Some(ReplicaSlot { replica, lease, is_fenced, .. }) = self.slots.get_mut(&group) else { return };
        // A fence or a divergence makes the lease expire. If it ended, its holder would resign to get a new one.
        let is_expired = *is_fenced || self.digests.diverged.contains(&group);
        let until = replica.lease().map(|until| if is_expired { Nanos::ZERO } else { until });
        let has_changed = match (*lease, until) {
            (Some(old), Some(new)) if new < old => true,
            (Some(old), Some(new)) if old <= turn.now => new > turn.now,
            (Some(old), Some(new)) => new.since(old).0 >= self.factory.config.heartbeat.0 / 4,
            (old, new) => old != new,
        };
        if has_changed {
            *lease = until;
            turn.output(Output::Lease { group, epoch: replica.view().epoch.0, until });
        }
    }

    fn on_role(&mut self, turn: &mut Turn<'_>, group: GroupId, RoleChange { role, leader, epoch }: RoleChange) {
        let Some(slot) = self.slots.get_mut(&group) else { return };
        let leader = leader.and_then(|replica| slot.aliases.disk_of(replica));
        let state = RoleState { role, leader, epoch, last: slot.replica.view().last.index };
        let before = std::mem::replace(&mut slot.role, state);
        slot.is_returning &= state.leads() || leader.is_none();
        slot.last_vote.on_role(turn.now, before, state);
        if let Some(suspicion) = &mut self.health.suspicion {
            suspicion.on_leader(group, leader);
        }
        // What was batched or begun under the previous leadership must not continue in another term.
        if !state.leads_in(before.epoch) {
            slot.unfit_transfer_at = None;
            self.reject_batch(group);
            self.abandon_handover(turn, group);
        }
        if self.slots.len() > 1 {
            self.placement.review_soon(turn.now);
        }
        // The clients that have waited for this leader must not be sent away until the next review.
        if leader.is_some() {
            self.review_following_of(turn, group, self.health.status(turn.now));
        }
        turn.push_group(group, ToGroup::Role(state));
        turn.push_pipeline(group, ToPipeline::Role(state));
        turn.output(Output::Role { group, role, leader, epoch: epoch.0 });
    }

    /// Records the replica's next deadline, and whether it has woken up.
    fn update_deadline(&mut self, group: GroupId) {
        let Some(slot) = self.slots.get_mut(&group) else { return };
        if slot.quiescent && !slot.replica.is_quiescent() {
            slot.quiescent = false;
            self.heartbeats.awake(group);
        }
        let deadline = slot.replica.next_deadline();
        if deadline != slot.deadline {
            if let Some(before) = std::mem::replace(&mut slot.deadline, deadline) {
                self.deadlines.remove(&(before, group));
            }
            if let Some(at) = deadline {
                self.deadlines.insert((at, group));
            }
        }
    }

    /// If the replica has quiesced, lets the shared heartbeat watch its leader or its followers.
    fn track_quiescence(&mut self, turn: &mut Turn<'_>, group: GroupId) {
        let Some(slot) = self.slots.get_mut(&group) else { return };
        if slot.quiescent || !slot.replica.is_quiescent() {
            return;
        }
        slot.quiescent = true;
        let watched = match slot.role.leader {
            Some(leader) if leader != self.node => Monitored::Leader(leader),
            _ => {
                let disks = slot.replica.view().config.members().into_iter().filter_map(|it| slot.aliases.disk_of(it));
                Monitored::Peers(disks.filter(|disk| *disk != self.node).collect())
            }
        };
        self.step_heartbeats(turn, |heartbeats, now, effects| heartbeats.on_quiesce(now, group, watched, effects));
    }

    /// Adds the replicator's stats to the status.
    fn report(&self, now: Nanos, status: &mut Status) {
        if let Some((_, first)) = self.views().next() {
            status.role = first.role;
            status.commit = first.commit.0;
        }
        let count = |which: fn(&RoleState) -> bool| self.slots.values().filter(|slot| which(&slot.role)).count() as u64;
        self.space.report(status);
        status.health = self.health.status(now);
        status.digests = self.digest_status();
        status.groups = self.slots.len() as u64;
        status.groups_led = count(RoleState::leads);
        status.groups_leaderless = count(|role| role.leader.is_none());
        status.clock_skew_ms = self.clocks.skew_ms();
        status.groups_quiescent = self.quiescent_groups() as u64;
    }
}

impl ReplicaSlot {
    fn status(&self, group: GroupId) -> GroupStatus {
        let view = self.replica.view();
        GroupStatus {
            group: group.0,
            role: self.role.role,
            leader_disk: self.role.leader.map_or(0, |node| node.0),
            term: self.role.epoch.0,
            commit: view.commit.0,
            voters: view.config.voters.len(),
            quiescent: self.replica.is_quiescent(),
            ..GroupStatus::default()
        }
    }
}

impl std::fmt::Debug for Replicator {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Replicator")
            .field("node", &self.node)
            .field("groups", &self.slots.len())
            .finish_non_exhaustive()
    }
}
