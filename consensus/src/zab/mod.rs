//! Zab (Junqueira, Reed, Serafini: Zab: High-performance broadcast for primary-backup systems, DSN 2011; technical
//! report YL-2010-007) as a pure state machine: one replica of one group.
//!
//! | file | decides | paper |
//! |--|--|--|
//! | `election` | the prospective leader; leadership transfer | the oracle of section 4 |
//! | `discovery` | the epoch, and the best history | phase 1 |
//! | `synchronization` | that a quorum has the leader's history; recovery from a corrupt one | phase 2 |
//! | `broadcast` | what is proposed and committed | phase 3 |
//! | `observer` | replication to learners | ZooKeeper |
//! | `reconfig` | configuration changes | ATC 2012 |
//! | `snapshot` | how a replica far behind catches up | ZooKeeper's SNAP |
//! | `reads` | which reads are linearizable | – |
//! | `roles`, `peer` | the state of a follower and a leader; what a leader knows of a peer | |
//! | `zxid`, `hard_state`, `wire` | transaction ids, durable state and messages | section 4 |
//! | `force` | a new cluster of one when the quorum is lost | – |
//! | `status`, `check` | reports to the application; to the checkers | |
//! | `fingerprint` | state hashing for exhaustive search | |
//!
//! The paper calls the log a history. f.p is the newest epoch that a replica has promised (the field `accepted`), and
//! f.a the epoch whose history it has adopted (`current`). e' is the new leader's epoch. Labels such as l.1.2 and f.2.1
//! are the paper's steps of the leader and the follower.
//!
//! ```text
//!   role          stage or phase        f.p                 f.a          history
//!   Follower      none                  any                 ≤ f.p        its own
//!   PreCandidate  looks                 any                 ≤ f.p        its own
//!   Candidate     Discovery             e', durable first   < e'         its own
//!                 Pulling               e'                  < e'         becomes the best one
//!                 Synchronization       e'                  e'           the initial history of e'
//!   Leader        Broadcast             e'                  e'           grows
//!   Follower      Asked                 ≤ e'                ≤ f.p        its own
//!                 Promised              e'                  ≤ e'         becomes the leader's
//!                 Synced, Broadcast     e'                  e'           a prefix of the leader's
//! ```
//! Each input is one `step`. Handlers update the state and collect changes in `batch`. `finish` then sends each peer
//! its next messages, applies, and writes the batch as *one* record.
//!
//! 1. At most one `Persist` per step; writes are numbered without gap.
//! 2. `base ≤ applied ≤ emitted ≤ commit ≤ last`.
//! 3. f.a ≤ f.p, and neither decreases (Z2). A message that refers to either waits until it is durable.
//!
//! Deviations from the paper: histories are sent as differences. Each synchronization has an id, so a lost frame only
//! causes another synchronization. A leader that sees a later epoch starts a new one itself. A follower whose disk lost
//! acknowledged entries stops responding.
//!
//! A leader is prospective while it collects promises, elected once a quorum has promised, and established once a
//! quorum has adopted its history. A follower that synchronizes copies that history.

mod broadcast;
#[cfg(feature = "check")]
mod check;
mod discovery;
mod election;
#[cfg(feature = "check")]
mod fingerprint;
mod force;
mod hard_state;
mod observer;
mod peer;
mod reads;
mod reconfig;
mod roles;
mod snapshot;
mod status;
mod synchronization;
mod wire;
mod zxid;

use triune_storage::{Epoch, Index, IoSeq};
use triune_transport::{Channel, Nanos, NodeId};

#[cfg(feature = "check")]
pub use self::check::ZabState;
#[cfg(feature = "check")]
pub(crate) use self::check::{hard_state_of, repair_target_of};
use self::discovery::Serving;
use self::election::Look;
#[cfg(feature = "check")]
pub(crate) use self::fingerprint::hash_hard_state;
pub use self::force::force_sole_voter;
use self::hard_state::HardState;
#[cfg(feature = "check")]
pub(crate) use self::hard_state::PROTOCOL_TAG;
use self::peer::Peer;
use self::roles::{Cepoch, EpochAck, Following, Leader, Phase, Pulling, Stage};
use self::snapshot::SnapshotUpload;
pub use self::status::{PeerDetail, ZabDetail};
pub use self::wire::{HistorySummary, LeaderPhase, SyncId, ZabMsg};
pub use self::zxid::Zxid;
use crate::parts::{
    Applying, Batch, ConfigStack, ElectionTimer, Failover, Fetches, InstallsSnapshots, Io, Log, Reads, Receiver,
    Repair, Replicates, SendContext, ServesReads, Transfer, check_state, explain, recover_applied, recover_configs,
    recover_log, reject_stopped, release, report_role, respond_to_step_down,
};
use crate::{
    AdminError, AdminId, AdminOp, Config, Configuration, Effect, Effects, Input, Protocol, PullKind, RecoverError,
    Recovered, Role, RoleChange, RoundId, View,
};

/// One Zab replica.
#[derive(Clone, Debug)]
pub struct Zab {
    cfg: Config,
    now: Nanos,
    timer: ElectionTimer,
    /// Leader stickiness, the promises behind a lease, and the turns to campaign after a crash hint.
    failover: Failover,
    /// f.p, the newest epoch promised. Invariant: never decreases, also across a restart.
    accepted: Epoch,
    /// The leader to which `accepted` was promised.
    promised: Option<NodeId>,
    /// f.a, the epoch of the newest leader whose history was adopted. Invariant: never decreases, ≤ `accepted`.
    current: Epoch,
    role: Role,
    /// The pre-vote round in progress. Invariant: set only on a PreCandidate.
    look: Option<Look>,
    /// The followed leader and the stage reached with it. Invariant: set only on a Follower.
    follow: Option<Following>,
    /// The state of a prospective or established leader. Invariant: set only on a Candidate or Leader.
    lead: Option<Box<Leader>>,
    log: Log,
    configs: ConfigStack,
    commit: Index,
    apply: Applying,
    /// The index of this replica's committed removal, which is not applied until the new voters know it (`reconfig`,
    /// invariant 7).
    unapplied_removal: Option<Index>,
    io: Io,
    /// What the current step must make durable.
    batch: Batch,
    fetches: Fetches,
    reads: Reads,
    transfer: Transfer,
    receiver: Receiver,
    /// The pending disk read for a prospective leader that pulls this history.
    serving: Option<Serving>,
    /// A snapshot in transit to the prospective leader. Invariant: set only on a Follower.
    upload: Option<Box<SnapshotUpload>>,
    /// Set while the history is corrupt and counts for no quorum. Only on a follower that is not synchronized.
    repair: Option<Repair>,
    /// A write failed, so the replica sends nothing more.
    stopped: bool,
    /// The disk lost acknowledged entries, so the replica no longer votes or acknowledges.
    amnesia: bool,
    /// The last [`Effect::Role`], so that only changes are reported.
    reported_role: RoleChange,
}

impl Protocol for Zab {
    type Msg = ZabMsg;
    type Detail = ZabDetail;

    const NAME: &'static str = "zab";

    fn recover(cfg: Config, now: Nanos, from: Recovered) -> Result<Self, RecoverError> {
        cfg.validate()?;
        if let Some(formed) = from.formed.as_ref().filter(|formed| !formed.voters.is_empty()) {
            formed.validate()?;
            formed.reject_witnesses()?;
        }

        let state = from.state.clone().map(HardState::decode).transpose()?.unwrap_or_default();
        let (mut log, lost) = recover_log(&cfg, &from)?;
        let applied = recover_applied(&from);
        let (mut configs, mut batch) = recover_configs(&from, &mut log, state.configs)?;
        if let Some((first, last)) = lost {
            // If this replica alone was a quorum anywhere in the lost part, it may have committed entries that no other
            // replica has. One of them may be the change that added the other voters, which would then wait for its
            // history forever. So check each configuration that was active from the last intact entry, or the applied
            // one if that is later, up to the stored commit index.
            let committed = state.committed.max(applied);
            let oldest = configs.at(first.prev().clamp(applied, committed)).0;
            let me = cfg.node;
            let in_force = oldest..=committed.max(oldest);
            let alone = |config: &Configuration| config.is_voter(me) && config.is_commit_quorum(|node| node == me);
            if configs.iter().any(|(at, config)| in_force.contains(at) && alone(config)) {
                return Err(RecoverError::Faulty { first, last });
            }
            // Configurations from the corruption on are restored by the repair.
            configs.truncate_corrupt(first)?;
        }

        let repair = Repair::from_recovery(lost, state.repair, log.last().index);
        // Clear a repair target that has been reached. After a truncation it would wrongly indicate corruption.
        if repair.is_none() && state.repair > Index::ZERO {
            batch.hard_state_changed = true;
        }
        check_state(applied, &log, &configs.latest().1, cfg.node)?;
        if configs.latest().0 > log.last().index {
            return Err(RecoverError::Inconsistent("a configuration refers to an index beyond the end of the log"));
        }
        if log.last().epoch > state.accepted && batch.reset.is_none() {
            return Err(RecoverError::Inconsistent("a log entry has a higher epoch than the promised one"));
        }

        configs.release(log.base().index);
        let commit = state.committed.clamp(log.base().index, log.last().index).max(applied);
        let apply = Applying::recover(applied, log.base().index);
        let mut timer = ElectionTimer::new(&cfg);
        timer.restart(now, &cfg);
        let mut zab = Self {
            now,
            timer,
            failover: Failover::recover(state.vote_delay, now),
            accepted: state.accepted.max(log.last().epoch),
            promised: state.promised,
            current: state.current,
            role: Role::Follower,
            look: None,
            follow: None,
            lead: None,
            io: Io::new(from.last_seq, log.last().index),
            log,
            configs,
            commit,
            apply,
            unapplied_removal: None,
            batch,
            fetches: Fetches::default(),
            reads: Reads::new(cfg.boot),
            transfer: Transfer::default(),
            receiver: Receiver::default(),
            serving: None,
            upload: None,
            repair,
            stopped: false,
            amnesia: false,
            reported_role: RoleChange { role: Role::Follower, leader: None, epoch: Epoch::ZERO },
            cfg,
        };
        zab.delay_own_removal();
        let alone = zab.possible_configs().all(|(_, config)| config.is_election_quorum(|node| node == zab.cfg.node));
        // A sole voter waits only for its own promise to expire.
        let at = if alone { now } else { zab.timer.at() };
        zab.timer.set(at.max(zab.failover.no_vote_until(&zab.cfg)));
        Ok(zab)
    }

    fn step(&mut self, now: Nanos, input: Input<ZabMsg>, out: &mut Effects<ZabMsg>) {
        self.now = self.now.max(now);
        if self.stopped {
            reject_stopped(input, out);
            return;
        }

        match input {
            Input::Message { from, link: _, msg } => self.on_message(from, msg, out),
            Input::Timeout => self.on_timeout(out),
            Input::Propose(proposals) => self.on_propose(proposals, out),
            Input::Waiting { peer } => self.on_waiting(peer),
            Input::Read(ids) => self.on_read(ids, out),
            Input::LeaseRead(id) => self.on_lease_read(id, out),
            Input::Admin { id, op } => self.on_admin(id, op, out),
            Input::Persisted(seq) => self.on_persisted(seq, out),
            Input::Applied { upto } => self.apply.on_applied(upto),
            Input::Compact { upto } => self.on_compact(upto, out),
            Input::ForceCompact { upto } => self.on_force_compact(upto, out),
            Input::Entries { req, entries } => self.on_entries(req, entries, out),
            Input::Snapshot(event) => self.on_snapshot_event(event, out),
            Input::Link { peer, session: _, up } => self.on_link(peer, up, out),
            Input::CrashHint(peer) => self.on_crash_hint(peer),
            Input::Lease => self.on_lease_request(out),
            // Zab replicas never quiesce.
            Input::Wake(_) => {}
            Input::IoFailed => self.on_io_failed(out),
        }

        if !self.stopped {
            self.finish(out);
        }
    }

    fn next_deadline(&self) -> Option<Nanos> {
        if self.stopped {
            return None;
        }
        let role = match self.lead.as_ref() {
            Some(lead) if lead.phase == Phase::Discovery => lead.heartbeat_at.min(self.timer.at()),
            Some(lead) => lead.heartbeat_at,
            None => self.timer.at(),
        };
        let reads = self.reads.deadline(self.role, self.leader().filter(|_| !self.amnesia), &self.cfg);
        let turn = self.failover.deadline(self.accepted);
        [Some(role), turn, self.batch_deadline(), self.transfer.deadline(self.role), reads].into_iter().flatten().min()
    }

    fn lease(&self) -> Option<Nanos> {
        self.lease_end()
    }

    fn matched(&self, peer: NodeId) -> Option<Index> {
        Some(self.peer(peer)?.matched)
    }

    fn view(&self) -> View<ZabDetail> {
        View {
            role: self.visible_role(),
            leader: self.leader(),
            epoch: self.accepted,
            last: self.log.last(),
            commit: self.commit,
            applied: self.apply.applied(),
            base: self.log.base(),
            config: self.config().clone(),
            lease: self.lease(),
            detail: self.detail(),
        }
    }
}

impl Zab {
    fn on_message(&mut self, from: NodeId, msg: ZabMsg, out: &mut Effects<ZabMsg>) {
        if from == self.cfg.node {
            return;
        }

        match msg {
            ZabMsg::Look { round, transfer } => self.on_look(from, round, transfer, out),
            ZabMsg::Cepoch { round, accepted, in_force } => {
                let (config_index, config) = *in_force;
                self.on_cepoch(from, Cepoch { round, accepted, config_index, config }, out);
            }
            ZabMsg::NewEpoch { epoch, lifted } => self.on_new_epoch(from, epoch, lifted, out),
            ZabMsg::AckEpoch { epoch, sync, promised, repairing, summary } => {
                self.on_ack_epoch(from, epoch, EpochAck { sync, promised, repairing, summary: *summary }, out);
            }
            ZabMsg::Outdated { accepted } => self.on_outdated(accepted, out),
            ZabMsg::Pull { epoch, after, kind } => self.on_pull(from, epoch, after, kind, out),
            ZabMsg::History { epoch, prev, entries } => self.on_history(from, epoch, prev, entries, out),
            ZabMsg::Trunc { epoch, sync, to } => self.on_trunc(from, epoch, sync, to, out),
            ZabMsg::Diff { epoch, sync, prev, entries } => self.on_diff(from, epoch, sync, prev, entries, out),
            ZabMsg::NewLeader { epoch, sync, last, round } => self.on_new_leader(from, epoch, sync, last, round, out),
            ZabMsg::AckLeader { epoch, sync, last } => self.on_ack_leader(from, epoch, sync, last, out),
            ZabMsg::UpToDate { epoch, sync, commit } | ZabMsg::Commit { epoch, sync, commit } => {
                self.on_commit(from, epoch, sync, commit, out);
            }
            ZabMsg::Propose { epoch, sync, prev, commit, entries } => {
                self.on_proposal(from, epoch, sync, prev, commit, entries, out);
            }
            ZabMsg::Inform { epoch, sync, prev, entries } => self.on_inform(from, epoch, sync, prev, entries, out),
            ZabMsg::Ack { epoch, sync, index } => self.on_ack(from, epoch, sync, index, out),
            ZabMsg::Ping { epoch, leader_phase, round, sync, matched, lease } => {
                self.on_ping(from, epoch, leader_phase, round, sync, matched, lease, out);
            }
            ZabMsg::Pong { epoch, round, vote_delay, commit } => {
                self.on_pong(from, epoch, round, vote_delay, commit, out)
            }
            ZabMsg::Sync { epoch, ctx } if self.role == Role::Leader => self.on_read_index(from, epoch, ctx, out),
            ZabMsg::Sync { .. } => {}
            ZabMsg::SyncReply { ctx, index } => self.on_read_index_reply(from, ctx, index, out),
            ZabMsg::Lead { epoch } => self.on_lead(from, epoch, out),
            ZabMsg::SnapshotRequest { epoch, at_least } => self.on_snapshot_request(from, epoch, at_least),
            ZabMsg::Offer { epoch, meta } => self.on_offer(from, epoch, *meta, out),
            ZabMsg::Chunk { epoch, position, offset, data } => self.on_chunk(from, epoch, position, offset, data, out),
            ZabMsg::ChunkReply { epoch, position, upto } => self.on_chunk_reply(from, epoch, position, upto, out),
        }
    }

    fn on_timeout(&mut self, out: &mut Effects<ZabMsg>) {
        self.transfer.expire(self.role, self.now, out);
        let is_own_turn = self.failover.take_turn(self.accepted, self.now);
        if is_own_turn {
            self.campaign_early(out);
        }
        let discovers = self.lead.as_ref().is_some_and(|lead| lead.phase == Phase::Discovery);
        if (self.lead.is_none() || discovers) && self.now >= self.timer.at() {
            self.on_election_timeout(out);
        }
        if self.lead.as_ref().is_some_and(|lead| self.now >= lead.heartbeat_at) {
            self.on_heartbeat_timeout(out);
        }
        self.expire_reads(out);
    }

    /// Sends the next ping and resends pending requests. Steps down if no quorum responded within the minimum election
    /// timeout, or the best history does not arrive.
    fn on_heartbeat_timeout(&mut self, out: &mut Effects<ZabMsg>) {
        let Some(lead) = self.lead.as_ref() else {
            return;
        };

        let recent = |peer: &Peer| self.now.since(peer.progress.heard_at.max(lead.since)) < self.cfg.election_min;
        let heard = |node: NodeId| node == self.cfg.node || lead.peers.get(&node).is_some_and(recent);
        match lead.phase {
            Phase::Discovery => {
                self.request_promises(out);
                self.broadcast_ping(out);
            }
            Phase::Pulling(Pulling { source, progressed_at, .. })
                if heard(source) && self.config().is_commit_quorum(heard) =>
            {
                self.broadcast_ping(out);
                if self.now.since(progressed_at) >= Nanos(self.cfg.heartbeat.0 * 2) {
                    self.pull_next(PullKind::Probe, out);
                }
            }
            Phase::Synchronization | Phase::Broadcast if self.config().is_commit_quorum(heard) => {
                self.drop_unused_snapshots(out);
                self.broadcast_ping(out);
                self.transfer_if_removed(out);
            }
            Phase::Pulling(Pulling { source, .. }) if !heard(source) => {
                tracing::debug!(peer = %source, "campaign abandoned: the peer with the newest history is not responding");
                self.become_leaderless(out);
            }
            _ => {
                tracing::debug!(
                    silent = ?explain::voters(self.config(), |node| !heard(node)),
                    "stepping down: no quorum responded within the election timeout"
                );
                self.become_leaderless(out);
            }
        }
    }

    fn on_admin(&mut self, id: AdminId, op: AdminOp, out: &mut Effects<ZabMsg>) {
        match op {
            AdminOp::Transfer { to } => self.on_transfer(id, to, out),
            AdminOp::Campaign => {
                self.campaign_early(out);
                out.push(Effect::Admin { id, outcome: Ok(()) });
            }
            AdminOp::StepDown => {
                let must_step_down = respond_to_step_down(id, self.role, self.leader(), out);
                if must_step_down {
                    self.become_leaderless(out);
                }
            }
            AdminOp::Change { change, context } => self.on_change(id, &change, context, out),
        }
    }

    fn on_persisted(&mut self, seq: IoSeq, out: &mut Effects<ZabMsg>) {
        if self.io.persisted(seq) {
            self.choose_history(out);
            self.advance_commit(out);
        }
    }

    /// Handles the start or end of a link session. Zab relies on ordered links without gaps, so both ends synchronize
    /// again.
    fn on_link(&mut self, peer: NodeId, up: bool, out: &mut Effects<ZabMsg>) {
        if self.follow.as_ref().is_some_and(|follow| follow.leader == peer) && !self.receiver.is_installing() {
            if up {
                self.resync(out);
            } else if let Some(follow) = self.follow.as_mut() {
                // The link is down, so the request to follow waits for the next link or ping.
                follow.stage = Stage::Asked;
            }
        }
        // The peer's acknowledgements may be lost, and those of the old session no longer count.
        self.abandon_peer_sync(peer);
    }

    /// Stops the replica permanently after a failed write, and responds to all waiting requests.
    fn on_io_failed(&mut self, out: &mut Effects<ZabMsg>) {
        self.stopped = true;
        self.batch = Batch::default();
        self.clear_leader_state(out);
        self.role = Role::Follower;
        self.look = None;
        self.stop_following(out);
        self.finish_transfer(out);
        self.reads.abandon(out);
        self.report_role(out);
    }

    /// Compacts the log after the state machine has durably applied everything ≤ `upto`. Keeps the entries that lagging
    /// followers are likely to need.
    fn on_compact(&mut self, upto: Index, out: &mut Effects<ZabMsg>) {
        let upto = upto.min(self.apply.applied()).min(self.io.durable_last());
        let peers = self.lead.iter().flat_map(|lead| lead.peers.values());
        let retained = peers.filter_map(|peer| peer.progress.retained_index(self.now, &self.cfg));
        let upload = self.upload.iter().filter_map(|upload| Some(upload.sending_position()?.index));
        let target = self.log.release_target(&self.cfg, upto, retained.chain(upload));
        release(&mut self.log, &mut self.configs, target, out);
    }

    /// Compacts more of the log, because the disk is full.
    fn on_force_compact(&mut self, upto: Index, out: &mut Effects<ZabMsg>) {
        let upto = upto.min(self.apply.applied()).min(self.io.durable_last());
        let peers = self.lead.iter().flat_map(|lead| lead.peers.values()).map(|peer| &peer.progress);
        let heard = peers.filter(|progress| self.now.since(progress.heard_at) < self.cfg.election_max);
        let upload = self.upload.iter().filter_map(|upload| upload.sending_position());
        let in_step =
            heard.filter_map(|progress| progress.matched_if_replicating()).chain(upload.map(|position| position.index));
        let target = self.log.forced_release_target(&self.cfg, upto, in_step);
        release(&mut self.log, &mut self.configs, target, out);
    }

    /// Ends every step: sends entries, applies committed ones, writes the batch and trims the cache.
    fn finish(&mut self, out: &mut Effects<ZabMsg>) {
        self.replicate(out);
        self.drive_upload(out);
        self.drive_install(out);
        let upto = self.unapplied_removal.map_or(self.commit, |removal| self.commit.min(removal.prev()));
        self.emit_applies(upto, out);
        self.drive_repair();
        self.flush(out);
        self.trim_cache();
        self.report_role(out);
    }

    /// Writes the step's batch as one record.
    fn flush(&mut self, out: &mut Effects<ZabMsg>) {
        let state = || {
            let state = HardState {
                accepted: self.accepted,
                promised: self.promised,
                current: self.current,
                committed: self.commit,
                vote_delay: self.failover.vote_delay(),
                repair: self.repair.as_ref().map_or(Index::ZERO, Repair::upto),
                configs: self.configs.to_vec(),
            };
            state.encode()
        };
        self.io.flush(&mut self.batch, self.cfg.group, self.accepted, self.log.last().index, state, out);
    }

    fn report_role(&mut self, out: &mut Effects<ZabMsg>) {
        let change = RoleChange { role: self.visible_role(), leader: self.leader(), epoch: self.accepted };
        report_role(&self.cfg, &mut self.reported_role, change, out);
    }

    /// Becomes a follower without a leader, until one is heard from or the timer expires.
    fn become_leaderless(&mut self, out: &mut Effects<ZabMsg>) {
        self.clear_leader_state(out);
        self.role = Role::Follower;
        self.look = None;
        self.stop_following(out);
        self.timer.restart(self.now, &self.cfg);
    }

    /// Clears the state kept for the followed leader.
    fn stop_following(&mut self, out: &mut Effects<ZabMsg>) {
        self.follow = None;
        self.serving = None;
        self.drop_upload(out);
    }

    /// Clears the leader state when stepping down.
    fn clear_leader_state(&mut self, out: &mut Effects<ZabMsg>) {
        let Some(lead) = self.lead.take() else {
            return;
        };
        if let Some((id, _)) = lead.change {
            out.push(Effect::Admin { id, outcome: Err(AdminError::Unknown) });
        }
        lead.snapshots.drop_all(out);
        self.role = Role::Follower;
        self.reads.reroute();
    }

    /// Ends any transfer, and directs reads to the established leader.
    fn on_leader_known(&mut self, out: &mut Effects<ZabMsg>) {
        self.finish_transfer(out);
        self.drive_reads(out);
    }

    /// Records a leader contact, which delays votes for others.
    fn record_leader_contact(&mut self, leader: NodeId) {
        self.failover.on_leader_contact(leader, self.now);
        self.timer.restart(self.now, &self.cfg);
    }

    /// The established leader, if known.
    fn leader(&self) -> Option<NodeId> {
        if self.role == Role::Leader {
            return Some(self.cfg.node);
        }
        self.follow
            .as_ref()
            .filter(|follow| follow.leader_phase == LeaderPhase::Established)
            .map(|follow| follow.leader)
    }

    /// Whether a quorum promised this replica its epoch.
    fn is_elected(&self) -> bool {
        self.lead.as_ref().is_some_and(|lead| lead.phase != Phase::Discovery)
    }

    fn send(&self, to: NodeId, channel: Channel, msg: ZabMsg, after: IoSeq, out: &mut Effects<ZabMsg>) {
        debug_assert_ne!(to, self.cfg.node, "a replica does not send to itself");
        out.push(Effect::Send { to, channel, msg, after });
    }

    fn send_context(&self, epoch: Epoch) -> SendContext<'_> {
        SendContext { cfg: &self.cfg, now: self.now, epoch, after: self.after_hard_state() }
    }

    /// The write after which the hard state is durable.
    fn after_hard_state(&self) -> IoSeq {
        self.io.after_hard_state(&self.batch)
    }

    /// The newest write, including this step's.
    fn after_all_writes(&self) -> IoSeq {
        if self.batch.is_empty() { self.io.last() } else { self.io.next() }
    }

    /// Returns a round id that is unique across restarts.
    fn next_round(&mut self) -> RoundId {
        let count = self.reads.next_round(&self.cfg);
        self.reads.id(count)
    }

    /// Records that the synchronization has made progress, which postpones its timeout.
    fn record_sync_progress(&mut self) {
        let now = self.now;
        if let Some(follow) = self.follow.as_mut() {
            follow.progressed_at = now;
        }
    }

    /// The role to report. Internally a learner is a follower.
    fn visible_role(&self) -> Role {
        if self.role == Role::Follower && self.config().learners.contains(&self.cfg.node) {
            Role::Learner
        } else {
            self.role
        }
    }
}
