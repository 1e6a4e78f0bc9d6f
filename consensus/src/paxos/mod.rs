//! Multi-Paxos as a pure state machine, in its prefix-log form: Sequence Paxos (Haridi, Kroll, Carbone, *Lecture Notes
//! on Leader-based Sequence Paxos*, 2020) with the leader election and the reconfiguration of Omni-Paxos (Ng, Haridi,
//! Carbone, EuroSys 2023). One replica of one group.
//!
//! | file | role | decides | source |
//! |--|--|--|--|
//! | `ballot` | | ballot numbering | *Paxos Made Simple* 2.2 |
//! | `election` | all | which quorum-connected replica leads; leadership transfer | Omni-Paxos 5 |
//! | `prepare` | proposer, acceptor | phase 1: which log the new leader adopts | Sequence Paxos, Prepare |
//! | `leader` | proposer | phase 2: what is accepted where, and so decided | Sequence Paxos, Accept |
//! | `follower` | acceptor, learner | what it accepts, what it knows decided | |
//! | `stop_sign` | all | membership changes | Omni-Paxos 6 |
//! | `migration` | all | catching up after a missed configuration change | Omni-Paxos 6.1 |
//! | `repair` | all | recovery from a corrupt log | |
//! | `reads`, `snapshot` | | linearizable reads; snapshot transfer | |
//! | `force` | | a new cluster of one when the quorum is lost | – |
//! | `hard_state`, `wire`, `status`, `check`, `fingerprint` | | durable state, messages, reports, state hashing | |
//! | [`synod`] | all three | single-decree Paxos, on its own | *The Part-Time Parliament* 2 |
//!
//! ```text
//!              quorum-connected, no leader heard,     quorum of promises,
//!              own ballot highest                     best log adopted
//!   Follower ─────────────────────► Candidate ─────────────────────► Leader
//!      ▲ ▲                             │  ▲                            │ │
//!      │ └─────── higher ballot ◄──────┘  └─ higher ballot without a ──┘ │
//!      │                                     leader; stop-sign decided   │
//!      └────────── higher ballot with a leader, quorum lost, removed ◄───┘
//! ```
//!
//! | state | `promised` | `accepted` | log |
//! |--|--|--|--|
//! | Follower, not synced | the leader's ballot, or an unfinished one | below it | undecided suffix may be truncated |
//! | Follower, synced | the leader's ballot | the same | a prefix of the leader's |
//! | Candidate | its own ballot | below it | changes only by pulled entries |
//! | Leader | its own ballot | the same | only grows |
//!
//! There are three differences from Raft. Any quorum-connected replica can lead, because it adopts the best log in its
//! quorum; every voter must therefore store payloads, and witnesses are not supported. Adopted entries are decided by
//! being accepted again, without a new entry. A configuration takes effect when its stop-sign is decided, and has its
//! own ballots.
//!
//! 1. (P1) `promised` never decreases, and lower ballots are not accepted. A promise and its log are durable before it
//!    is sent.
//! 2. (P2) A ballot has one proposer, and is used once.
//! 3. (P3) A leader adopts the longest log of the highest accepted ballot in a phase-1 quorum.
//! 4. (P4) The old voters decide a stop-sign. A replica that learns the decision accepts the ground: the lowest ballot
//!    of the next configuration.
//! 5. (P5) Only an undecided suffix is truncated. Acknowledgements below the end of the adopted log decide nothing.
//! 6. (P6) Nothing is proposed after an undecided stop-sign (α = 0).
//! 7. (P7) Only a quorum-connected replica leads.
//! 8. (G12) A replica with a corrupt log does not promise or acknowledge until it is repaired.
//! 9. At most one `Persist` per step. `base ≤ applied ≤ emitted ≤ decided ≤ last`.
//!
//! A stop-sign is the log entry that ends a configuration and names the next. Each input is one `step`. Handlers
//! collect their changes in `batch`, and `finish` then replicates, applies and writes it.
//!
//! Labels such as P1 and G12 name invariants that simulations check.

mod ballot;
#[cfg(feature = "check")]
mod check;
mod election;
#[cfg(feature = "check")]
mod fingerprint;
mod follower;
mod force;
mod hard_state;
mod leader;
mod migration;
mod prepare;
mod reads;
mod repair;
mod snapshot;
mod status;
mod stop_sign;
pub mod synod;
mod wire;

use triune_storage::{Epoch, Index, IoSeq};
use triune_transport::{Channel, Nanos, NodeId};

#[cfg(feature = "check")]
pub use self::ballot::BallotParts;
pub(crate) use self::ballot::ceiling;
#[cfg(feature = "check")]
pub use self::check::PaxosState;
#[cfg(feature = "check")]
pub(crate) use self::check::{hard_state_of, repair_target_of};
use self::election::Connectivity;
#[cfg(feature = "check")]
pub(crate) use self::fingerprint::hash_hard_state;
pub use self::force::force_sole_voter;
use self::hard_state::HardState;
#[cfg(feature = "check")]
pub(crate) use self::hard_state::PROTOCOL_TAG;
use self::leader::{Leader, PendingProposals};
use self::migration::SnapshotMigration;
use self::prepare::{Preparing, SuffixFetch};
pub use self::status::PaxosDetail;
pub use self::wire::{Accept, PaxosMsg};
/// An acceptor's response to an [`Accept`].
pub use crate::parts::AppendOutcome as AcceptOutcome;
pub use crate::parts::PeerDetail;
use crate::parts::{
    Applying, Batch, ConfigStack, Failover, Fetches, InstallsSnapshots, Io, Log, Reads, Receiver, Repair, Replicates,
    SendContext, ServesReads, Transfer, check_state, recover_applied, recover_configs, recover_log, reject_stopped,
    report_role, respond_to_step_down,
};
use crate::{
    AdminError, AdminId, AdminOp, Config, ConfigChange, Configuration, Effect, Effects, Input, Protocol, RecoverError,
    Recovered, Role, RoleChange, View,
};

/// One Multi-Paxos replica.
#[derive(Clone, Debug)]
pub struct Paxos {
    cfg: Config,
    now: Nanos,
    /// The highest promised ballot. Invariant (P1): never decreases, also across a restart.
    promised: Epoch,
    /// The ballot whose log this replica has accepted. Invariant: ≤ `promised`; the log is a prefix of that ballot's,
    /// and no shorter than what its leader adopted.
    accepted: Epoch,
    /// The write that makes `accepted` durable.
    accepted_write: IoSeq,
    role: Role,
    /// The leader of the promised ballot, once known.
    leader: Option<NodeId>,
    connectivity: Connectivity,
    /// Leader stickiness, the promises behind a lease, and the turns to campaign after a crash hint.
    failover: Failover,
    log: Log,
    configs: ConfigStack,
    /// The highest index known to be decided: the commit index.
    decided: Index,
    apply: Applying,
    io: Io,
    /// What the current step must make durable.
    batch: Batch,
    fetches: Fetches,
    /// The state of phase 1. Invariant: set exactly while `role` is `Candidate`.
    prepare: Option<Box<Preparing>>,
    /// The pending disk read for a peer that requested entries.
    suffix_fetch: Option<SuffixFetch>,
    /// The state of phase 2. Invariant: set exactly while `role` is `Leader`.
    lead: Option<Box<Leader>>,
    /// Snapshots that this replica sends without leading.
    snapshot_migration: Option<Box<SnapshotMigration>>,
    /// The sender and ballot of the incoming snapshot. Ballot zero marks a log migration.
    snapshot_source: Option<(NodeId, Epoch)>,
    /// When the last chunk came from a source that does not lead.
    migration_chunk_at: Option<Nanos>,
    /// Proposals that wait for phase 1, or for a stop-sign.
    pending: PendingProposals,
    /// The change in progress, and the index of its stop-sign.
    change: Option<(AdminId, Index)>,
    reads: Reads,
    transfer: Transfer,
    receiver: Receiver,
    /// Set while the log is corrupt. The replica then neither votes nor acknowledges.
    repair: Option<Repair>,
    /// A write failed, so the replica sends nothing more.
    stopped: bool,
    /// The disk lost acknowledged entries, so the replica no longer votes or acknowledges.
    amnesia: bool,
    /// The last [`Effect::Role`], so that only changes are reported.
    reported_role: RoleChange,
}

/// The number of the configuration that a ballot belongs to.
#[cfg(feature = "check")]
pub(crate) const fn config_of(ballot: Epoch) -> u64 {
    ballot::config_of(ballot)
}

/// The ground of the configuration that a stop-sign of this ballot begins.
#[cfg(feature = "check")]
pub(crate) const fn ground_after(stop_sign: Epoch) -> Epoch {
    ballot::ground(ballot::config_of(stop_sign) + 1)
}

impl Protocol for Paxos {
    type Msg = PaxosMsg;
    type Detail = PaxosDetail;

    const NAME: &'static str = "paxos";

    fn recover(cfg: Config, now: Nanos, from: Recovered) -> Result<Self, RecoverError> {
        cfg.validate()?;
        if let Some(formed) = from.formed.as_ref().filter(|formed| !formed.voters.is_empty()) {
            formed.validate()?;
            formed.reject_witnesses()?;
        }

        let mut state = from.state.clone().map(HardState::decode).transpose()?.unwrap_or_default();
        let (mut log, lost) = recover_log(&cfg, &from)?;
        let applied = recover_applied(&from);
        let last = log.last().index;
        let (mut configs, batch) = recover_configs(&from, &mut log, state.configs)?;
        // The replica crashed after installing a snapshot, and its log is now reset to that snapshot. This discards any
        // later entries, which it may have acknowledged. The leader that counted them would report a longer log, and
        // this replica would conclude that its disk lost data. A ceiling ballot rejects that leader.
        if batch.reset.is_some_and(|reset| reset.index < last) {
            state.promised = ceiling(state.promised);
        }

        let repair = Repair::from_recovery(lost, state.repair, log.last().index);
        if let Some((first, last)) = lost {
            // If every quorum needs this replica, it may be the only one that knew a decision or configuration in the
            // corrupt part. No peer could then repair it. The check starts at the configuration that decides the first
            // corrupt entry, or the last decided entry if that is later.
            let known = first.max(state.decided.max(applied)).prev();
            let needs = |config: &Configuration| {
                config.is_voter(cfg.node) && !config.is_election_quorum(|node| node != cfg.node)
            };
            if configs.since(known).any(needs) {
                return Err(RecoverError::Faulty { first, last });
            }
            // Configurations from the corruption on are restored by the repair.
            configs.truncate_corrupt(first)?;
        }
        check_state(applied, &log, &configs.latest().1, cfg.node)?;
        if configs.latest().0 > log.last().index {
            return Err(RecoverError::Inconsistent("a configuration refers to an index beyond the end of the log"));
        }
        if log.last().epoch > state.promised && batch.reset.is_none() {
            return Err(RecoverError::Inconsistent("a log entry has a higher ballot than the promised one"));
        }

        let decided = state.decided.clamp(log.base().index, log.last().index).max(applied);
        let apply = Applying::recover(applied, log.base().index);
        let promised = state.promised.max(log.last().epoch);
        let mut paxos = Self {
            now,
            promised,
            accepted: state.accepted,
            accepted_write: IoSeq::NONE,
            role: Role::Follower,
            leader: None,
            connectivity: Connectivity::new(promised),
            failover: Failover::recover(state.vote_delay, now),
            io: Io::new(from.last_seq, log.last().index),
            log,
            configs,
            decided,
            apply,
            batch,
            fetches: Fetches::default(),
            prepare: None,
            suffix_fetch: None,
            lead: None,
            snapshot_migration: None,
            snapshot_source: None,
            migration_chunk_at: None,
            pending: PendingProposals::default(),
            change: None,
            reads: Reads::new(cfg.boot),
            transfer: Transfer::default(),
            receiver: Receiver::default(),
            repair,
            stopped: false,
            amnesia: false,
            reported_role: RoleChange { role: Role::Follower, leader: None, epoch: Epoch::ZERO },
            cfg,
        };
        paxos.configs.release(paxos.log.base().index);
        paxos.accept_ground_ballot();
        paxos.start_election_rounds();
        Ok(paxos)
    }

    fn step(&mut self, now: Nanos, input: Input<PaxosMsg>, out: &mut Effects<PaxosMsg>) {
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
            Input::Admin { id, op: AdminOp::Transfer { to } } => self.on_transfer(id, to, out),
            Input::Admin { id, op: AdminOp::Campaign } => {
                self.campaign_early(out);
                out.push(Effect::Admin { id, outcome: Ok(()) });
            }
            Input::Admin { id, op: AdminOp::StepDown } => {
                let must_step_down = respond_to_step_down(id, self.role, self.leader, out);
                if must_step_down {
                    self.lose_quorum(out);
                }
            }
            Input::Admin { id, op: AdminOp::Change { change, context } } => self.on_change(id, &change, context, out),
            Input::Persisted(seq) => self.on_persisted(seq, out),
            Input::Applied { upto } => self.apply.on_applied(upto),
            Input::Compact { upto } => self.on_compact(upto, out),
            Input::ForceCompact { upto } => self.on_force_compact(upto, out),
            Input::Entries { req, entries } => self.on_entries(req, entries, out),
            Input::Snapshot(event) => self.on_snapshot_event(event, out),
            Input::Link { peer, session: _, up } => self.on_link(peer, up),
            Input::CrashHint(peer) => self.on_crash_hint(peer),
            Input::Lease => self.on_lease_request(out),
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
        let election_round = Some(self.connectivity.at());
        let heartbeat = self.lead.as_ref().map(|lead| lead.heartbeat_at);
        let reads = self.reads.deadline(self.role, self.leader.filter(|_| !self.amnesia), &self.cfg);
        let turn = self.failover.deadline(self.promised);
        [election_round, turn, heartbeat, self.batch_deadline(), self.transfer.deadline(self.role), reads]
            .into_iter()
            .flatten()
            .min()
    }

    fn lease(&self) -> Option<Nanos> {
        self.lease_end()
    }

    fn matched(&self, peer: NodeId) -> Option<Index> {
        Some(self.peer(peer)?.matched)
    }

    fn ends_epoch_with(&self, change: &ConfigChange) -> bool {
        self.next_config(change).is_ok()
    }

    fn view(&self) -> View<PaxosDetail> {
        View {
            role: self.visible_role(),
            leader: self.leader,
            epoch: self.promised,
            last: self.log.last(),
            commit: self.decided,
            applied: self.apply.applied(),
            base: self.log.base(),
            config: self.config().clone(),
            lease: self.lease(),
            detail: self.detail(),
        }
    }
}

impl Paxos {
    fn on_message(&mut self, from: NodeId, msg: PaxosMsg, out: &mut Effects<PaxosMsg>) {
        if from == self.cfg.node {
            return;
        }

        match msg {
            PaxosMsg::BeatRequest { round } => self.on_beat_request(from, round, out),
            PaxosMsg::BeatReply { round, ballot, connected, led } => {
                self.on_beat_reply(from, round, ballot, connected, led);
                self.campaign_if_leaderless(out);
            }
            PaxosMsg::Prepare { ballot, transfer } => self.on_prepare(from, ballot, transfer, out),
            PaxosMsg::Promise { ballot, accepted, last } => self.on_promise(from, ballot, accepted, last, out),
            PaxosMsg::NotAccepted { promised, led, stopped } => {
                self.on_not_accepted(from, promised, led, stopped, out);
            }
            PaxosMsg::Missing { after } => self.on_missing(from, after, out),
            PaxosMsg::Decided { prev, decided, entries } => self.on_decided(from, prev, decided, entries, out),
            PaxosMsg::Pull { ballot, after, kind } => self.on_pull(from, ballot, after, kind, out),
            PaxosMsg::Suffix { ballot, prev, last, entries } => self.on_suffix(from, ballot, prev, last, entries, out),
            PaxosMsg::Accept(accept) => self.on_accept(from, accept, out),
            PaxosMsg::Accepted { ballot, outcome } => self.on_accepted(from, ballot, outcome, out),
            PaxosMsg::Heartbeat { ballot, decided, matched, round, lease } => {
                self.on_heartbeat(from, ballot, decided, matched, round, lease, out);
            }
            PaxosMsg::HeartbeatReply { ballot, round, vote_delay } => {
                self.on_heartbeat_reply(from, ballot, round, vote_delay, out);
            }
            PaxosMsg::ReadIndex { ballot, ctx } if self.role == Role::Leader => {
                self.on_read_index(from, ballot, ctx, out)
            }
            PaxosMsg::ReadIndex { .. } => {}
            PaxosMsg::ReadIndexReply { ctx, index } => self.on_read_index_reply(from, ctx, index, out),
            PaxosMsg::Lead { ballot } => self.on_lead(ballot, out),
            PaxosMsg::SnapshotRequest { ballot, at_least } => self.on_snapshot_request(from, ballot, at_least),
            PaxosMsg::Offer { ballot, meta } => self.on_offer(from, ballot, *meta, out),
            PaxosMsg::Chunk { ballot, position, offset, data } => {
                self.on_chunk(from, ballot, position, offset, data, out);
            }
            PaxosMsg::ChunkReply { ballot, position, upto } => self.on_chunk_reply(from, ballot, position, upto, out),
        }
    }

    fn on_timeout(&mut self, out: &mut Effects<PaxosMsg>) {
        self.transfer.expire(self.role, self.now, out);
        if self.now >= self.connectivity.at() {
            self.on_election_round(out);
        }
        let is_own_turn = self.failover.take_turn(self.promised, self.now);
        if is_own_turn {
            self.poll_voters(out);
            self.campaign_if_leaderless(out);
        }
        if self.lead.as_ref().is_some_and(|lead| self.now >= lead.heartbeat_at) {
            self.drop_unused_snapshots(out);
            self.broadcast_heartbeat(out);
        }
        self.expire_reads(out);
    }

    fn on_persisted(&mut self, seq: IoSeq, out: &mut Effects<PaxosMsg>) {
        if self.io.persisted(seq) {
            self.count_own_promise(out);
            self.advance_decided(out);
        }
    }

    /// Stops the replica permanently after a failed write, and responds to all waiting requests.
    fn on_io_failed(&mut self, out: &mut Effects<PaxosMsg>) {
        self.stopped = true;
        self.batch = Batch::default();
        self.become_follower(self.promised, None, out);
        self.leader = None;
        self.transfer.finish(None, out);
        self.reads.abandon(out);
        self.report_role(out);
    }

    /// Ends every step: sends entries, applies committed ones, writes the batch and trims the cache.
    fn finish(&mut self, out: &mut Effects<PaxosMsg>) {
        self.replicate(out);
        self.drive_snapshot_migration(out);
        self.drive_install(out);
        self.emit_applies(self.decided, out);
        self.flush(out);
        self.trim_cache();
        self.report_role(out);
    }

    /// Writes the step's batch as one record.
    fn flush(&mut self, out: &mut Effects<PaxosMsg>) {
        if !self.batch.is_empty() {
            self.truncate_corrupt_suffix();
        }
        let state = || {
            let state = HardState {
                promised: self.promised,
                accepted: self.accepted,
                decided: self.decided,
                vote_delay: self.failover.vote_delay(),
                repair: self.repair.as_ref().map_or(Index::ZERO, Repair::upto),
                configs: self.configs.to_vec(),
            };
            state.encode()
        };
        self.io.flush(&mut self.batch, self.cfg.group, self.promised, self.log.last().index, state, out);
    }

    fn report_role(&mut self, out: &mut Effects<PaxosMsg>) {
        let change = RoleChange { role: self.visible_role(), leader: self.leader, epoch: self.promised };
        report_role(&self.cfg, &mut self.reported_role, change, out);
    }

    fn send(&self, to: NodeId, channel: Channel, msg: PaxosMsg, after: IoSeq, out: &mut Effects<PaxosMsg>) {
        self.send_context().send_after(to, channel, msg, after, out);
    }

    const fn send_context(&self) -> SendContext<'_> {
        SendContext { cfg: &self.cfg, now: self.now, epoch: self.promised, after: self.after_hard_state() }
    }

    /// The write after which the ballots and the configurations are durable.
    const fn after_hard_state(&self) -> IoSeq {
        self.io.after_hard_state(&self.batch)
    }

    /// Becomes a follower in a ballot at least as high as ours, ending any campaign or leadership.
    fn become_follower(&mut self, promised: Epoch, leader: Option<NodeId>, out: &mut Effects<PaxosMsg>) {
        if promised > self.promised && self.role != Role::Follower {
            tracing::debug!(role = ?self.role, ballot = ?promised, ?leader, "stepping down: a peer has a higher ballot");
        }
        self.promise(promised);
        if self.role != Role::Follower {
            self.role = Role::Follower;
            self.leader = None;
            self.prepare = None;
            if let Some(lead) = self.lead.take() {
                lead.snapshots.drop_all(out);
            }
            if let Some((id, _)) = self.change.take() {
                out.push(Effect::Admin { id, outcome: Err(AdminError::Unknown) });
            }
            self.pending.reject(leader, out);
            self.reroute_reads(out);
        }

        if leader.is_some() && self.leader != leader {
            self.leader = leader;
            self.transfer.finish(leader, out);
            self.reroute_reads(out);
        }
    }

    /// Promises a ballot (phase 1b), and forgets the leader of the previous one.
    fn promise(&mut self, ballot: Epoch) {
        assert!(ballot >= self.promised, "P1: promises never decrease");
        if ballot > self.promised {
            self.promised = ballot;
            self.leader = None;
            self.batch.hard_state_changed = true;
        }
        self.connectivity.record_candidate(ballot, self.now);
    }

    /// Records that this log contains everything that the ballot's leader adopted.
    fn accept_log(&mut self, ballot: Epoch) {
        assert!(ballot <= self.promised, "P1: accepted above what was promised");
        if self.accepted < ballot {
            self.accepted = ballot;
            self.accepted_write = self.io.next();
            self.batch.hard_state_changed = true;
            self.finish_repair();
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

    fn detail(&self) -> PaxosDetail {
        let peers = self.lead.iter().flat_map(|lead| &lead.peers).map(|(&node, peer)| peer.detail(node));
        PaxosDetail {
            accepted: self.accepted,
            durable: self.io.durable_last(),
            connected: self.connectivity.is_connected(),
            amnesia: self.amnesia,
            repairing: self.repair.as_ref().map(Repair::upto),
            config_index: self.configuration().0,
            receiving_snapshot: self.receiver.is_receiving(),
            peers: peers.collect(),
        }
    }

    /// Returns the newest configuration whose stop-sign is decided, with its log index.
    pub(crate) fn configuration(&self) -> (Index, &Configuration) {
        let (index, config) = self.configs.at(self.decided);
        (*index, config)
    }
}
