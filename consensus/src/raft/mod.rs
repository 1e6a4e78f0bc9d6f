//! Raft (Ongaro's thesis, 2014) as a pure state machine: one replica of one group.
//!
//! | file | decides | thesis |
//! |--|--|--|
//! | `election` | leader election | 3.4, 3.6.1, 6.2, 9.6 |
//! | `replication` | log replication and commitment | 3.5, 3.6.2, 10.2.1 |
//! | `reads` | which reads are linearizable | 6.4 |
//! | `membership` | configuration changes | 4 |
//! | `snapshot` | how a replica far behind catches up | 5 |
//! | `pull` | how a candidate with an older log pulls the newer one | - |
//! | `repair` | how a corrupt log is repaired | - |
//! | `transfer` | leadership transfer | 3.10 |
//! | `force` | a new cluster of one when the majority is lost | - |
//! | `quiescence` | when an idle group stops its timers | |
//! | `hard_state`, `wire` | durable state and messages | figure 2 |
//! | `status`, `check` | reports to the application; to the checkers | |
//! | `fingerprint` | state hashing for exhaustive search | |
//!
//! Each input is one `step`. Handlers update the state and collect changes in `batch`. `finish` then replicates,
//! applies, and writes the batch as *one* record. `after_hard_state` and `Io::covers` return the write that an effect
//! depends on. The components in `crate::parts` are shared with the other protocols.
//!
//! 1. At most one `Persist` per step; writes are numbered without gap.
//! 2. `base ≤ applied ≤ emitted ≤ commit ≤ last`.
//! 3. A message that refers to the current term waits until the term is durable.
//!
//! Deviations from the thesis: read-index requests and heartbeats are separate from appends; a leader sends before its
//! own disk is done; a follower whose log is shorter than what its leader knows stops responding (its disk lost data).

#[cfg(feature = "check")]
mod check;
mod election;
#[cfg(feature = "check")]
mod fingerprint;
mod force;
mod hard_state;
mod membership;
mod pull;
mod quiescence;
mod reads;
mod repair;
mod replication;
mod snapshot;
mod status;
mod transfer;
mod wire;

use std::collections::BTreeMap;

use triune_storage::{Epoch, Index, IoSeq};
use triune_transport::{Channel, Nanos, NodeId};

#[cfg(feature = "check")]
pub use self::check::RaftState;
#[cfg(feature = "check")]
pub(crate) use self::check::{hard_state_of, repair_target_of};
#[cfg(feature = "check")]
pub(crate) use self::fingerprint::hash_hard_state;
pub use self::force::force_sole_voter;
use self::hard_state::HardState;
#[cfg(feature = "check")]
pub(crate) use self::hard_state::PROTOCOL_TAG;
use self::pull::{Suffix, SuffixFetch};
pub use self::status::RaftDetail;
pub use self::wire::RaftMsg;
pub use crate::parts::{AppendOutcome, PeerDetail};
use crate::parts::{
    Applying, Batch, ConfigStack, ElectionTimer, Failover, Fetches, InstallsSnapshots, Io, LeaseDemand, Log, Progress,
    Reads, Receiver, Repair, Replicates, Rounds, SendContext, ServesReads, Snapshots, Transfer, Uncommitted,
    check_state, explain, recover_applied, recover_configs, recover_log, reject_stopped, report_role,
    respond_to_step_down,
};
use crate::{
    AdminError, AdminId, AdminOp, Config, Effect, Effects, Input, Protocol, RecoverError, Recovered, Role, RoleChange,
    View,
};

/// One Raft replica.
#[derive(Clone, Debug)]
pub struct Raft {
    cfg: Config,
    now: Nanos,
    /// The current term. Invariant: never decreases, also across a restart.
    term: Epoch,
    /// The candidate that this replica voted for in `term`.
    vote: Option<NodeId>,
    role: Role,
    /// The leader of `term`. It can be forgotten, but never changes within a term.
    leader: Option<NodeId>,
    /// Until this time, the candidate that got this replica's vote is the only one to get a pre-vote.
    vote_grace_until: Nanos,
    election: ElectionTimer,
    /// Leader stickiness, the promises behind a lease, and the turns to campaign after a crash hint.
    failover: Failover,
    /// Whether the group is idle and this replica's timer is stopped (see `quiescence`).
    quiescent: bool,
    /// The responses to this replica's pre-vote or vote: whether each voter granted it.
    votes: BTreeMap<NodeId, bool>,
    /// The voters whose pre-votes made this replica a candidate.
    supporters: Vec<NodeId>,
    /// The write that makes this candidate's own vote durable.
    self_vote: IoSeq,
    log: Log,
    configs: ConfigStack,
    commit: Index,
    apply: Applying,
    io: Io,
    /// What the current step must make durable.
    batch: Batch,
    fetches: Fetches,
    /// Invariant: set exactly while `role` is `Leader`.
    lead: Option<Box<Leader>>,
    reads: Reads,
    transfer: Transfer,
    receiver: Receiver,
    /// A pending disk read for a peer that requested entries.
    suffix_fetch: Option<SuffixFetch>,
    /// Set while the log is corrupt. The replica then neither votes nor acknowledges.
    repair: Option<Repair>,
    /// A write failed, so the replica sends nothing more.
    stopped: bool,
    /// The disk lost acknowledged entries, so the replica no longer votes or acknowledges.
    amnesia: bool,
    /// The last [`Effect::Role`], so that only changes are reported.
    reported_role: RoleChange,
}

/// The state that only a leader has. It is dropped when the leadership ends.
#[derive(Clone, Debug)]
struct Leader {
    /// All other replicas.
    peers: BTreeMap<NodeId, Progress>,
    /// The index of this leader's first entry, the no-op barrier.
    barrier: Index,
    /// When the next heartbeat is due.
    heartbeat_at: Nanos,
    rounds: Rounds,
    uncommitted: Uncommitted,
    /// The change in progress, and the index whose commit ends it.
    change: Option<(AdminId, Index)>,
    /// Whether this leader has sent `TimeoutNow`. Followers then vote without waiting, so the lease no longer holds.
    lease_void: bool,
    lease_demand: LeaseDemand,
    snapshots: Snapshots,
    /// A request arrived since the last heartbeat.
    active: bool,
    /// The number of consecutive heartbeats at which the group was idle.
    idle_heartbeats: u32,
    /// When this leader was elected or woken. Peers get a full timeout from then to respond.
    awake_at: Nanos,
}

impl Leader {
    fn new(barrier: Index, now: Nanos) -> Self {
        Self {
            peers: BTreeMap::new(),
            barrier,
            heartbeat_at: now,
            rounds: Rounds::default(),
            uncommitted: Uncommitted::default(),
            change: None,
            lease_void: false,
            lease_demand: LeaseDemand::default(),
            snapshots: Snapshots::default(),
            active: false,
            idle_heartbeats: 0,
            awake_at: now,
        }
    }
}

impl Protocol for Raft {
    type Msg = RaftMsg;
    type Detail = RaftDetail;

    const NAME: &'static str = "raft";

    fn recover(cfg: Config, now: Nanos, from: Recovered) -> Result<Self, RecoverError> {
        cfg.validate()?;
        let state = from.state.clone().map(HardState::decode).transpose()?;
        let (mut log, lost) = recover_log(&cfg, &from)?;
        let applied = recover_applied(&from);
        if let Some(formed) = from.formed.as_ref().filter(|formed| !formed.voters.is_empty()) {
            formed.validate()?;
        }

        let HardState { term, vote, commit: hint, vote_delay, repair, configs: stack } = state.unwrap_or_default();
        let (mut configs, batch) = recover_configs(&from, &mut log, stack)?;
        let repair = Repair::from_recovery(lost, repair, log.last().index);
        if let Some((first, last)) = lost {
            // Only a leader can repair the log, and this replica does not vote until then. So the others must be
            // able to elect one without it.
            let config = &configs.latest().1;
            if config.is_voter(cfg.node) && !config.is_election_quorum(|node| node != cfg.node) {
                return Err(RecoverError::Faulty { first, last });
            }
            // Configurations from the corruption on are restored by the repair.
            configs.truncate_corrupt(first)?;
        }
        check_state(applied, &log, &configs.latest().1, cfg.node)?;
        if configs.latest().0 > log.last().index {
            return Err(RecoverError::Inconsistent("a configuration refers to an index beyond the end of the log"));
        }
        if log.last().epoch > term && batch.reset.is_none() {
            return Err(RecoverError::Inconsistent("a log entry has a higher term than the hard state"));
        }

        // The stored commit index may lie in the corrupt part, or lag behind the state machine.
        let commit = hint.clamp(log.base().index, log.last().index).max(applied);
        let apply = Applying::recover(applied, log.base().index);
        let mut raft = Self {
            now,
            term: term.max(log.last().epoch),
            vote,
            role: Role::Follower,
            leader: None,
            vote_grace_until: Nanos::ZERO,
            election: ElectionTimer::new(&cfg),
            failover: Failover::recover(vote_delay, now),
            quiescent: false,
            votes: BTreeMap::new(),
            supporters: Vec::new(),
            self_vote: IoSeq::NONE,
            io: Io::new(from.last_seq, log.last().index),
            log,
            configs,
            commit,
            apply,
            batch,
            fetches: Fetches::default(),
            lead: None,
            reads: Reads::new(cfg.boot),
            transfer: Transfer::default(),
            receiver: Receiver::default(),
            suffix_fetch: None,
            repair,
            stopped: false,
            amnesia: false,
            reported_role: RoleChange { role: Role::Follower, leader: None, epoch: Epoch::ZERO },
            cfg,
        };
        raft.configs.release(raft.log.base().index);
        raft.restart_election_timer();
        if raft.config().is_election_quorum(|node| node == raft.cfg.node) {
            // A sole voter must still keep its own promise (thesis 6.4.1). If it has just become the sole voter
            // (4.2.2), the outgoing leader may still be serving lease reads.
            raft.election.set(now);
        }
        raft.election.set(raft.election.at().max(raft.failover.no_vote_until(&raft.cfg)));
        Ok(raft)
    }

    fn step(&mut self, now: Nanos, input: Input<RaftMsg>, out: &mut Effects<RaftMsg>) {
        self.now = self.now.max(now);
        if self.stopped {
            reject_stopped(input, out);
            return;
        }

        if self.quiescent {
            self.wake_on_input(&input);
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
            // A quiescent replica was woken above.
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
        let role = match &self.lead {
            _ if self.quiescent => None,
            Some(lead) => Some(lead.heartbeat_at),
            None => Some(self.election.at()),
        };
        let transfer = self.transfer.deadline(self.role);
        let reads = self.reads.deadline(self.role, self.leader.filter(|_| !self.amnesia), &self.cfg);
        let turn = self.failover.deadline(self.term);
        [role, turn, self.batch_deadline(), transfer, reads].into_iter().flatten().min()
    }

    fn is_quiescent(&self) -> bool {
        self.quiescent
    }

    fn lease(&self) -> Option<Nanos> {
        self.lease_end()
    }

    fn matched(&self, peer: NodeId) -> Option<Index> {
        Some(self.peer(peer)?.matched)
    }

    fn view(&self) -> View<RaftDetail> {
        View {
            role: self.visible_role(),
            leader: self.leader,
            epoch: self.term,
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

impl Raft {
    fn on_message(&mut self, from: NodeId, msg: RaftMsg, out: &mut Effects<RaftMsg>) {
        if from == self.cfg.node {
            return;
        }
        let is_relevant = self.adopt_newer_term(from, &msg, out);
        if !is_relevant {
            return;
        }

        match msg {
            RaftMsg::PreVote { term, last } => self.on_pre_vote(from, term, last, out),
            RaftMsg::PreVoteReply { term, granted } => self.on_pre_vote_reply(from, term, granted, out),
            RaftMsg::Vote { term, last, transfer } => self.on_vote(from, term, last, transfer, out),
            RaftMsg::VoteReply { term, granted } => self.on_vote_reply(from, term, granted, out),
            RaftMsg::Append { term, prev, commit, matched, entries } => {
                self.on_append(from, term, prev, commit, matched, entries, out);
            }
            RaftMsg::AppendReply { term, outcome } => self.on_append_reply(from, term, outcome, out),
            RaftMsg::Heartbeat { term, commit, matched, round, lease } => {
                self.on_heartbeat(from, term, commit, matched, round, lease, out);
            }
            RaftMsg::HeartbeatReply { term, round, vote_delay } => {
                self.on_heartbeat_reply(from, term, round, vote_delay, out);
            }
            RaftMsg::ReadIndex { term, ctx } if self.role == Role::Leader => {
                self.record_activity();
                self.on_read_index(from, term, ctx, out);
            }
            RaftMsg::ReadIndex { .. } => {}
            RaftMsg::ReadIndexReply { ctx, index } => self.on_read_index_reply(from, ctx, index, out),
            RaftMsg::TimeoutNow { term } if term == self.term => self.on_timeout_now(out),
            RaftMsg::TimeoutNow { .. } => {}
            RaftMsg::Quiesce { term, last } => self.on_quiesce(from, term, last, out),
            RaftMsg::SnapshotRequest { term, at_least } => self.on_snapshot_request(from, term, at_least),
            RaftMsg::Offer { term, meta } => self.on_offer(from, term, *meta, out),
            RaftMsg::Chunk { term, position, offset, data } => self.on_chunk(from, term, position, offset, data, out),
            RaftMsg::ChunkReply { term, position, upto } => self.on_chunk_reply(from, term, position, upto, out),
            RaftMsg::Suffix { term, last, ctx, prev, entries } => {
                self.on_suffix(from, Suffix { term, last, ctx, prev, entries }, out);
            }
            RaftMsg::SuffixRequest { term: _, at, ctx, kind } => self.on_suffix_request(from, at, ctx, kind, out),
        }
    }

    fn on_timeout(&mut self, out: &mut Effects<RaftMsg>) {
        self.transfer.expire(self.role, self.now, out);
        if self.quiescent {
            return;
        }
        if let Some(heartbeat_at) = self.lead.as_ref().map(|lead| lead.heartbeat_at) {
            if self.now >= heartbeat_at {
                self.on_heartbeat_timeout(out);
            }
        } else if self.failover.take_turn(self.term, self.now) {
            self.campaign_early(out);
        } else if self.now >= self.election.at() {
            self.on_election_timeout(out);
        }
        self.expire_reads(out);
    }

    /// Sends the next heartbeat, or steps down unless a commit quorum responded within the minimum election timeout
    /// (check-quorum, thesis 6.2). A partitioned leader would otherwise keep clients waiting.
    fn on_heartbeat_timeout(&mut self, out: &mut Effects<RaftMsg>) {
        let heard = |node: NodeId| {
            let peer = self.lead.as_ref().and_then(|lead| lead.peers.get(&node));
            let awake_at = self.lead.as_ref().map_or(Nanos::ZERO, |lead| lead.awake_at);
            let recent = |peer: &Progress| self.now.since(peer.heard_at.max(awake_at)) < self.cfg.election_min;
            node == self.cfg.node || peer.is_some_and(recent)
        };
        if self.config().is_commit_quorum(heard) {
            self.drop_unused_snapshots(out);
            let has_fallen_asleep = self.try_quiesce(out);
            if !has_fallen_asleep {
                self.broadcast_heartbeat(out);
            }
        } else {
            tracing::debug!(
                silent = ?explain::voters(self.config(), |node| !heard(node)),
                "stepping down: no quorum responded within the election timeout"
            );
            self.become_follower(self.term, None, out);
        }
    }

    fn on_admin(&mut self, id: AdminId, op: AdminOp, out: &mut Effects<RaftMsg>) {
        self.record_activity();
        match op {
            AdminOp::Transfer { to } => self.on_transfer(id, to, out),
            AdminOp::Campaign => {
                self.campaign_early(out);
                out.push(Effect::Admin { id, outcome: Ok(()) });
            }
            AdminOp::StepDown => {
                let must_step_down = respond_to_step_down(id, self.role, self.leader, out);
                if must_step_down {
                    self.become_follower(self.term, None, out);
                }
            }
            AdminOp::Change { change, context } => self.on_change(id, &change, context, out),
        }
    }

    fn on_persisted(&mut self, seq: IoSeq, out: &mut Effects<RaftMsg>) {
        if !self.io.persisted(seq) {
            return;
        }
        self.count_own_vote(out);
        self.advance_commit(out);
    }

    /// Handles the start or end of a link session. Frames in flight may be lost, so a leader probes the peer again.
    fn on_link(&mut self, peer: NodeId, up: bool, out: &mut Effects<RaftMsg>) {
        if !up {
            return;
        }
        // The peer may be a quiescent leader, which sends nothing. This replica cannot wake it by campaigning, so it
        // sends a message that does.
        if self.leader.is_none() && !self.may_campaign() {
            self.probe_leader(peer, out);
        }
        if let Some(lead) = &mut self.lead
            && let Some(progress) = lead.peers.get_mut(&peer)
        {
            progress.probe_again();
        }
    }

    /// Stops the replica permanently after a failed write, and responds to all waiting requests.
    fn on_io_failed(&mut self, out: &mut Effects<RaftMsg>) {
        self.stopped = true;
        self.batch = Batch::default();
        if let Some(lead) = self.lead.take() {
            self.resign(*lead, out);
        }
        self.role = Role::Follower;
        self.leader = None;
        self.transfer.finish(self.leader, out);
        self.reads.abandon(out);
        self.report_role(out);
    }

    /// Ends every step: sends entries, applies committed ones, writes the batch and trims the cache.
    fn finish(&mut self, out: &mut Effects<RaftMsg>) {
        self.replicate(out);
        self.drive_install(out);
        self.emit_applies(self.commit, out);
        self.flush(out);
        self.trim_cache();
        self.report_role(out);
    }

    /// Writes the step's batch as one record.
    fn flush(&mut self, out: &mut Effects<RaftMsg>) {
        if !self.batch.is_empty() {
            self.truncate_corrupt_suffix();
        }
        let state = || {
            let state = HardState {
                term: self.term,
                vote: self.vote,
                commit: self.commit,
                vote_delay: self.failover.vote_delay(),
                repair: self.repair.as_ref().map_or(Index::ZERO, Repair::upto),
                configs: self.configs.to_vec(),
            };
            state.encode()
        };
        self.io.flush(&mut self.batch, self.cfg.group, self.term, self.log.last().index, state, out);
    }

    fn report_role(&mut self, out: &mut Effects<RaftMsg>) {
        let change = RoleChange { role: self.visible_role(), leader: self.leader, epoch: self.term };
        report_role(&self.cfg, &mut self.reported_role, change, out);
    }

    /// Clears the leader state when stepping down.
    fn resign(&mut self, lead: Leader, out: &mut Effects<RaftMsg>) {
        if let Some((id, _)) = lead.change {
            out.push(Effect::Admin { id, outcome: Err(AdminError::Unknown) });
        }
        lead.snapshots.drop_all(out);
        self.reroute_reads(out);
    }

    /// Ends any transfer and redirects reads, once the leader of this term is known.
    fn on_new_leader(&mut self, out: &mut Effects<RaftMsg>) {
        self.transfer.finish(self.leader, out);
        self.reroute_reads(out);
    }

    fn send(&self, to: NodeId, channel: Channel, msg: RaftMsg, after: IoSeq, out: &mut Effects<RaftMsg>) {
        debug_assert_ne!(to, self.cfg.node, "a replica does not send to itself");
        out.push(Effect::Send { to, channel, msg, after });
    }

    const fn send_context(&self) -> SendContext<'_> {
        SendContext { cfg: &self.cfg, now: self.now, epoch: self.term, after: self.after_hard_state() }
    }

    /// The write after which the term, the vote and the configurations are durable.
    const fn after_hard_state(&self) -> IoSeq {
        self.io.after_hard_state(&self.batch)
    }

    /// Whether this replica leads and has committed an entry of its own term. Only then does it know the commit index
    /// (thesis 6.4).
    fn has_committed_in_term(&self) -> bool {
        self.lead.as_ref().is_some_and(|lead| self.commit >= lead.barrier)
    }

    /// The role to report. Internally a learner is a follower.
    fn visible_role(&self) -> Role {
        if self.role == Role::Follower && self.config().learners.contains(&self.cfg.node) {
            Role::Learner
        } else {
            self.role
        }
    }

    fn detail(&self) -> RaftDetail {
        let peers = self.lead.iter().flat_map(|lead| &lead.peers).map(|(&node, peer)| peer.detail(node));
        RaftDetail {
            vote: self.vote,
            durable: self.io.durable_last(),
            amnesia: self.amnesia,
            repairing: self.repair.as_ref().map(Repair::upto),
            config_index: self.configs.latest().0,
            receiving_snapshot: self.receiver.is_receiving(),
            peers: peers.collect(),
        }
    }
}
