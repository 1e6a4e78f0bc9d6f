//! Linearizable reads (Raft thesis 6.4), shared by all protocols through the trait [`ServesReads`].
//!
//! A leader records its commit index and sends a round of heartbeats. If a quorum responds, no other leader existed
//! when the round was sent. The recorded index, the read index, then covers every acknowledged write.
//!
//! - All reads that arrive during a round share the next one. That starts when the round ends, or after 2 ms. So rounds
//!   overlap between distant members, where a read would otherwise wait for two, and a busy member sends few.
//! - A busy leader sends its rounds only to a quorum: see `thrift`.
//! - A follower asks its leader for the read index on the same schedule, and serves the read itself. Its request counts
//!   as its response to a round (see below).
//! - The response to a round or a request also confirms the reads of all earlier ones.
//! - Lease reads (6.4.1) need no round. A follower's reply carries its vote delay: the time that the heartbeat has
//!   requested (see `lease`), up to its minimum election timeout. If the round was sent at t, the follower votes for no
//!   other candidate until t + delay, less the clock drift. This promise survives a restart, so members can use
//!   different timeouts and change them.
//!
//! 1. A round's id (boot, count) is never reused for other reads.
//! 2. A round confirms only reads that arrived before it was sent.
//! 3. Reads are confirmed only after the leader knows the commit index. The protocol decides when that is.
//!
//! # A follower's read takes one round trip
//!
//! ```text
//!              read   request: "my epoch is e"                  served once the index is applied
//! follower ────●──────●─────────────────────────────────────●───●─────▶
//!                      ╲                                   ╱
//! leader of e ──────────────────────▶●─── commit index ───●───────────▶
//! ```
//! A round only has to show that each member of a quorum had promised no later epoch at some moment after the read
//! arrived. Every election needs one of them, so no later leader existed when the read arrived. All writes that had been
//! acknowledged by then are therefore within this leader's commit index.
//!
//! A request carries the highest epoch that the follower has promised. If that is the leader's, it shows just this for
//! the follower, because it was sent after its reads arrived. The leader knows the same of itself. If the two are a
//! quorum, as among three voters, the leader responds immediately. Otherwise the request waits for a round, and needs one
//! response less. No clock is involved, and a delayed or duplicated request is harmless: it vouches only for its own
//! reads. The argument is that of raft-rs' issue 427.

use std::collections::VecDeque;

use triune_storage::{Epoch, Index, IoSeq};
use triune_transport::{Channel, Nanos, NodeId};

#[cfg(feature = "check")]
use super::StateHash;
use super::thrift::Thrift;
use super::{Audience, Replicates, RoundId, SendContext, has_bug};
use crate::{Config, Configuration, Effect, Effects, Protocol, ReadError, ReadId, ReadMode, Role};

/// The limit on reads that wait in one replica.
const READS_MAX: usize = 65_536;
/// The number of heartbeat rounds whose send time is remembered, for the lease.
const ROUNDS_MAX: usize = 64;
/// The limit on rounds or requests in flight.
const IN_FLIGHT_MAX: usize = 16;
/// The time after which a round that is still in flight no longer delays the next one.
const OVERLAP_AFTER: Nanos = Nanos::from_millis(2);
/// A round that no peer has responded to.
const UNSENT_ROUND: u64 = u64::MAX;

/// Builds a protocol's read messages.
pub(crate) trait ReadMsg: Sized {
    /// The request for a read index of a follower that has promised no epoch after `epoch`.
    fn request(epoch: Epoch, ctx: RoundId) -> Self;

    /// The response to a read-index request: reads are linearizable from `index` on.
    fn response(ctx: RoundId, index: Index) -> Self;
}

/// A replica's role in serving reads.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ReadRole {
    /// The replica leads and knows what is committed. `is_immediate` is set if no round is needed, because it is the
    /// only voter or has a lease.
    Leader { commit: Index, is_immediate: bool },
    /// The replica follows this leader, and its disk has kept all its promises.
    Follower(NodeId),
    /// No leader is known, or it does not know the commit index yet.
    NoLeader,
}

/// A replica that serves reads. The protocol decides which replica leads and which replicas count; the provided methods
/// do the rest.
pub(crate) trait ServesReads: Protocol<Msg: ReadMsg> + Replicates {
    /// The waiting reads, and the context in which a follower sends its request.
    fn reads_mut(&mut self) -> (&mut Reads, SendContext<'_>);

    fn read_role(&self) -> ReadRole;

    /// Sends this round of heartbeats.
    fn send_round(&mut self, round: u64, audience: Audience, out: &mut Effects<Self::Msg>);

    /// Whether this replica leads, and is a quorum together with `requester` and the peers that have responded to this
    /// round or a later one.
    fn quorum_responded(&self, round: u64, requester: Option<NodeId>) -> bool;

    /// Handles [`Input::Read`](crate::Input::Read).
    fn on_read(&mut self, ids: Vec<ReadId>, out: &mut Effects<Self::Msg>);

    /// Handles [`Input::Lease`](crate::Input::Lease).
    fn on_lease_request(&mut self, out: &mut Effects<Self::Msg>);

    /// Handles [`Input::LeaseRead`](crate::Input::LeaseRead).
    fn on_lease_read(&mut self, id: ReadId, out: &mut Effects<Self::Msg>) {
        let SendContext { cfg, now, .. } = self.reads_mut().1;
        if cfg.read == ReadMode::ReadIndex {
            return self.on_read(vec![id], out);
        }

        self.on_lease_request(out);
        let has_lease = self.lease().is_some_and(|until| now < until);
        match self.read_role() {
            ReadRole::Leader { commit, .. } if has_lease => out.push(Effect::Read { id, outcome: Ok(commit) }),
            _ => self.on_read(vec![id], out),
        }
    }

    /// Confirms local reads immediately if this leader needs no round for them, and queues them otherwise.
    #[cfg(any(feature = "raft", feature = "paxos"))]
    fn confirm_or_queue_reads(&mut self, ids: Vec<ReadId>, out: &mut Effects<Self::Msg>) {
        if let ReadRole::Leader { commit, is_immediate: true } = self.read_role() {
            for id in ids {
                out.push(Effect::Read { id, outcome: Ok(commit) });
            }
        } else {
            self.queue_reads(ids, out);
        }
    }

    /// Queues local reads for the next round.
    fn queue_reads(&mut self, ids: Vec<ReadId>, out: &mut Effects<Self::Msg>) {
        let (reads, send_context) = self.reads_mut();
        reads.push_local(ids, send_context.now, out);
        self.drive_reads(out);
    }

    /// Responds to a follower's request for a read index, or queues it for a round. Only a leader calls it.
    fn on_read_index(&mut self, from: NodeId, epoch: Epoch, ctx: RoundId, out: &mut Effects<Self::Msg>) {
        self.on_waiting(from);
        let send_context = self.reads_mut().1;
        let now = send_context.now;
        let is_in_epoch = epoch == send_context.epoch || has_bug!(send_context.cfg, ReadIgnoresEpoch);
        let request = Request { from, ctx, is_in_epoch };
        if let ReadRole::Leader { commit, .. } = self.read_role()
            && is_in_epoch
            && self.quorum_responded(UNSENT_ROUND, Some(from))
        {
            return request.confirm(commit, out);
        }
        self.reads_mut().0.push_remote(request, now);
        self.drive_reads(out);
    }

    /// Redirects local reads to a new leader. Followers retry their own requests.
    #[cfg(any(feature = "raft", feature = "paxos"))]
    fn reroute_reads(&mut self, out: &mut Effects<Self::Msg>) {
        self.reads_mut().0.reroute();
        self.drive_reads(out);
    }

    /// Starts a heartbeat round (leader) or a read-index request (follower) for waiting reads.
    fn drive_reads(&mut self, out: &mut Effects<Self::Msg>) {
        // Every commit calls this, and a leader's role takes a quorum calculation.
        if self.reads_mut().0.is_empty() {
            return;
        }
        let role = self.read_role();
        let (reads, send_context) = self.reads_mut();
        if let Some((round, audience)) = reads.drive(role, &send_context, out) {
            self.send_round(round, audience, out);
        }
    }

    /// Confirms the waiting reads if a quorum has responded to their round.
    fn confirm_reads(&mut self, out: &mut Effects<Self::Msg>) {
        let mut has_confirmed = false;
        while let Some(round) = self.reads_mut().0.oldest_round()
            && self.quorum_responded(round, None)
        {
            let (reads, send_context) = self.reads_mut();
            reads.confirm_oldest(&send_context, out);
            has_confirmed = true;
        }
        // A follower's request may need one response less than the rest of its round.
        for (round, from) in self.reads_mut().0.requests_in_epoch() {
            if self.quorum_responded(round, Some(from)) {
                self.reads_mut().0.confirm_request(round, from, out);
                has_confirmed = true;
            }
        }
        if has_confirmed {
            self.drive_reads(out);
        }
    }

    /// Handles the response to a follower's request. Only the current leader's counts.
    fn on_read_index_reply(&mut self, from: NodeId, ctx: RoundId, index: Index, out: &mut Effects<Self::Msg>) {
        let ReadRole::Follower(leader) = self.read_role() else { return };
        let (reads, send_context) = self.reads_mut();
        if has_bug!(send_context.cfg, ReadIgnoresEpoch) {
            reads.remembered_leader = Some(from);
        } else if from != leader {
            return;
        }
        let is_confirmed = reads.on_response(ctx, index, out);
        if is_confirmed {
            self.drive_reads(out);
        }
    }

    /// Fails reads after an election timeout, retransmits a follower's request, and sends a late thrifty round to all.
    fn expire_reads(&mut self, out: &mut Effects<Self::Msg>) {
        let role = self.read_role();
        let (reads, send_context) = self.reads_mut();
        reads.expire(send_context.now, send_context.cfg.election_max, out);
        if let ReadRole::Follower(leader) = role {
            reads.retransmit(leader, &send_context, out);
        }
        // This may begin a round that overlaps the late one, and so replaces it.
        self.drive_reads(out);

        let (reads, send_context) = self.reads_mut();
        if let Some(round) = reads.widen(send_context.now, send_context.cfg) {
            self.send_round(round, Audience::All, out);
        }
    }
}

/// A follower's request for a read index, at the leader.
#[derive(Clone, Copy, Debug)]
struct Request {
    from: NodeId,
    ctx: RoundId,
    /// Whether it has named the leader's epoch, and so counts as the follower's response to a round.
    is_in_epoch: bool,
}

impl Request {
    fn confirm<M: ReadMsg>(self, index: Index, out: &mut Effects<M>) {
        let msg = M::response(self.ctx, index);
        out.push(Effect::Send { to: self.from, channel: Channel::Heartbeat, msg, after: IoSeq::NONE });
    }
}

/// Reads that wait together for one read index.
#[derive(Clone, Debug, Default)]
struct ReadBatch {
    /// The reads of this replica's application.
    local: Vec<ReadId>,
    /// The read-index requests of followers, at most one from each.
    remote: Vec<Request>,
    /// When the first read arrived.
    since: Nanos,
}

impl ReadBatch {
    const fn is_empty(&self) -> bool {
        self.local.is_empty() && self.remote.is_empty()
    }

    /// Confirms all reads at `index`.
    fn confirm<M: ReadMsg>(self, index: Index, out: &mut Effects<M>) {
        for id in self.local {
            out.push(Effect::Read { id, outcome: Ok(index) });
        }
        for request in self.remote {
            request.confirm(index, out);
        }
    }

    /// Fails the local reads. Followers get no reply, and time out by themselves.
    fn fail<M>(self, out: &mut Effects<M>) {
        for id in self.local {
            out.push(Effect::Read { id, outcome: Err(ReadError::NoLeader) });
        }
    }

    #[cfg(feature = "check")]
    fn hash_into(&self, hash: &mut StateHash<'_>) {
        let Self { local, remote, since } = self;
        hash.each(local.iter(), |hash, id| hash.number(id.0));
        hash.each(remote.iter(), |hash, Request { from, ctx, is_in_epoch }| {
            hash.node(*from);
            hash.round(*ctx);
            hash.flag(*is_in_epoch);
        });
        hash.flag(self.is_empty());
        if !self.is_empty() {
            hash.age(*since);
        }
    }
}

/// A batch that waits for confirmation.
#[derive(Clone, Debug)]
struct PendingRound {
    batch: ReadBatch,
    /// The round (leader) or request (follower) that decides it.
    round: u64,
    /// The commit index at the start of the round. A follower learns it from the leader's reply instead.
    index: Index,
    /// When the request was sent.
    sent_at: Nanos,
    /// When the round is resent to all peers. `None` unless the round is thrifty.
    widen_at: Option<Nanos>,
}

/// A replica's waiting reads and its round counter.
#[derive(Clone, Debug)]
pub(crate) struct Reads {
    boot: u64,
    /// Counts the rounds and read-index requests of this boot. Invariant: never decreases.
    count: u64,
    /// The reads that wait for the next round.
    waiting: ReadBatch,
    /// The rounds in progress, oldest first.
    in_flight: VecDeque<PendingRound>,
    /// When the waiting reads get a round, even if those in flight have not ended.
    overlap_at: Option<Nanos>,
    thrift: Thrift,
    /// Only an injected bug sets this. The follower then asks that replica first, even in a later epoch.
    remembered_leader: Option<NodeId>,
}

impl Reads {
    /// Starts without reads. `boot` makes the round ids differ from those before a restart.
    pub(crate) fn new(boot: u64) -> Self {
        Self {
            boot,
            count: 0,
            waiting: ReadBatch::default(),
            in_flight: VecDeque::new(),
            overlap_at: None,
            thrift: Thrift::default(),
            remembered_leader: None,
        }
    }

    /// Allocates a round number.
    pub(crate) const fn next_round(&mut self, cfg: &Config) -> u64 {
        self.count = if has_bug!(cfg, ReadIdReused | PaxosReadIdReused) { 1 } else { self.count + 1 };
        self.count
    }

    /// The last round allocated.
    #[cfg(feature = "zab")]
    pub(crate) const fn last_round(&self) -> u64 {
        self.count
    }

    /// The round's full id.
    pub(crate) const fn id(&self, count: u64) -> RoundId {
        RoundId { boot: self.boot, count }
    }

    /// Queues local reads. Those beyond [`READS_MAX`] are rejected.
    fn push_local<M>(&mut self, ids: Vec<ReadId>, now: Nanos, out: &mut Effects<M>) {
        let room = READS_MAX - self.len();
        self.start_timeout(now);
        for (n, id) in ids.into_iter().enumerate() {
            if n < room {
                self.waiting.local.push(id);
            } else {
                out.push(Effect::Read { id, outcome: Err(ReadError::Busy) });
            }
        }
    }

    /// Queues a follower's request, replacing its previous one.
    fn push_remote(&mut self, request: Request, now: Nanos) {
        self.start_timeout(now);
        self.waiting.remote.retain(|older| older.from != request.from);
        self.waiting.remote.push(request);
    }

    /// Starts the timeout of the waiting batch, if it is still empty.
    fn start_timeout(&mut self, now: Nanos) {
        if self.waiting.is_empty() {
            self.waiting.since = now;
        }
    }

    /// Moves the waiting reads into a new round. A follower sends its request; a leader gets the round to send.
    fn drive<M: ReadMsg>(
        &mut self,
        read_role: ReadRole,
        send_context: &SendContext<'_>,
        out: &mut Effects<M>,
    ) -> Option<(u64, Audience)> {
        let SendContext { cfg, now, .. } = *send_context;
        self.overlap_at = None;
        if self.waiting.is_empty() || self.in_flight.len() == IN_FLIGHT_MAX {
            return None;
        }
        let due = self.in_flight.back().map(|newest| newest.sent_at.after(OVERLAP_AFTER));
        if due.is_some_and(|due| now < due) {
            self.overlap_at = due;
            return None;
        }

        match read_role {
            ReadRole::NoLeader => None,
            ReadRole::Leader { commit, is_immediate: true } => {
                std::mem::take(&mut self.waiting).confirm(commit, out);
                None
            }
            ReadRole::Leader { commit, is_immediate: false } => {
                let audience = if self.in_flight.is_empty() { self.thrift.audience(cfg) } else { Audience::All };
                let widen_at = (audience != Audience::All).then(|| now.after(cfg.batch_delay));
                Some((self.begin_round(commit, now, widen_at, cfg), audience))
            }
            ReadRole::Follower(leader) => {
                debug_assert!(self.waiting.remote.is_empty(), "only a leader queues followers' requests");
                // The index is a placeholder. The leader's reply supplies the read index.
                let round = self.begin_round(Index::ZERO, now, None, cfg);
                self.send_request(self.remembered_leader.unwrap_or(leader), round, send_context, out);
                None
            }
        }
    }

    fn begin_round(&mut self, index: Index, now: Nanos, widen_at: Option<Nanos>, cfg: &Config) -> u64 {
        let round = self.next_round(cfg);
        let batch = std::mem::take(&mut self.waiting);
        self.in_flight.push_back(PendingRound { batch, round, index, sent_at: now, widen_at });
        round
    }

    /// Returns a round for all peers, if the newest one is thrifty and late. Its responses also confirm the late one.
    fn widen(&mut self, now: Nanos, cfg: &Config) -> Option<u64> {
        self.in_flight.back_mut()?.widen_at.take_if(|at| *at <= now)?;
        Some(self.next_round(cfg))
    }

    /// Handles the leader's response. Returns whether it matches a pending request.
    fn on_response<M: ReadMsg>(&mut self, ctx: RoundId, index: Index, out: &mut Effects<M>) -> bool {
        let Some(at) = self.in_flight.iter().position(|request| ctx == self.id(request.round)) else { return false };
        // The earlier requests may get no response of their own, because the leader keeps only a follower's latest.
        for request in self.in_flight.drain(..=at) {
            request.batch.confirm(index, out);
        }
        true
    }

    /// The number of the oldest round in progress.
    fn oldest_round(&self) -> Option<u64> {
        self.in_flight.front().map(|in_flight| in_flight.round)
    }

    /// Confirms the reads of the oldest round, after a quorum has responded to it.
    fn confirm_oldest<M: ReadMsg>(&mut self, send_context: &SendContext<'_>, out: &mut Effects<M>) {
        if let Some(in_flight) = self.in_flight.pop_front() {
            self.thrift.on_confirmed(in_flight.round, send_context.now.since(in_flight.sent_at), send_context.cfg);
            in_flight.batch.confirm(in_flight.index, out);
        }
    }

    /// The followers whose requests wait in a round and count as their responses to it, each with that round.
    fn requests_in_epoch(&self) -> Vec<(u64, NodeId)> {
        let mut found = Vec::new();
        for PendingRound { batch, round, .. } in &self.in_flight {
            let requests = batch.remote.iter().filter(|request| request.is_in_epoch);
            found.extend(requests.map(|request| (*round, request.from)));
        }
        found
    }

    /// Confirms one follower's request ahead of the rest of its round.
    fn confirm_request<M: ReadMsg>(&mut self, round: u64, from: NodeId, out: &mut Effects<M>) {
        let Some(pending) = self.in_flight.iter_mut().find(|pending| pending.round == round) else { return };
        for request in pending.batch.remote.extract_if(.., |request| request.from == from) {
            request.confirm(pending.index, out);
        }
        // An empty round has no timeout, and would keep the rounds behind it from expiring.
        self.in_flight.retain(|pending| !pending.batch.is_empty());
    }

    /// Moves the reads of the rounds in progress back into the waiting batch. A new leader calls it for the reads that
    /// it had sent to its predecessor.
    pub(crate) fn requeue(&mut self) {
        self.thrift = Thrift::default();
        self.overlap_at = None;
        while let Some(in_flight) = self.in_flight.pop_back() {
            // The older batch keeps its timeout. Newer requests of followers are dropped, and they resend them.
            let newer = std::mem::replace(&mut self.waiting, in_flight.batch);
            self.waiting.local.extend(newer.local);
        }
    }

    /// Redirects local reads to a new leader. Followers resend their own requests.
    pub(crate) fn reroute(&mut self) {
        self.requeue();
        self.waiting.remote.clear();
    }

    /// Fails the reads that have waited for `timeout`.
    fn expire<M>(&mut self, now: Nanos, timeout: Nanos, out: &mut Effects<M>) {
        let late = |batch: &ReadBatch| !batch.is_empty() && now.since(batch.since) >= timeout;
        while let Some(in_flight) = self.in_flight.pop_front_if(|in_flight| late(&in_flight.batch)) {
            in_flight.batch.fail(out);
        }
        if late(&self.waiting) {
            std::mem::take(&mut self.waiting).fail(out);
        }
    }

    /// Fails all waiting reads, because the replica stops.
    pub(crate) fn abandon<M>(&mut self, out: &mut Effects<M>) {
        for in_flight in self.in_flight.drain(..) {
            in_flight.batch.fail(out);
        }
        std::mem::take(&mut self.waiting).fail(out);
    }

    /// Retransmits the newest read-index request if its response is overdue.
    ///
    /// The copy keeps the request's id, so the response to any copy counts. With a new id, a follower whose round trip
    /// takes longer than the timeout would discard every response.
    fn retransmit<M: ReadMsg>(&mut self, leader: NodeId, send_context: &SendContext<'_>, out: &mut Effects<M>) {
        let SendContext { cfg, now, .. } = *send_context;
        let Some(newest) = self.in_flight.back_mut() else { return };
        if now.since(newest.sent_at) < read_index_timeout(cfg) {
            return;
        }
        newest.sent_at = now;
        let round = newest.round;
        self.send_request(leader, round, send_context, out);
    }

    fn send_request<M: ReadMsg>(&self, to: NodeId, round: u64, send_context: &SendContext<'_>, out: &mut Effects<M>) {
        send_context.send(to, Channel::Heartbeat, M::request(send_context.epoch, self.id(round)), out);
    }

    /// When the oldest read times out, the next round is due, or a follower of `leader` retransmits its request.
    pub(crate) fn deadline(&self, role: Role, leader: Option<NodeId>, cfg: &Config) -> Option<Nanos> {
        let in_flight = self.in_flight.front().map(|in_flight| &in_flight.batch);
        let batches = in_flight.into_iter().chain(Some(&self.waiting));
        let timeouts = batches.filter(|batch| !batch.is_empty()).map(|batch| batch.since.after(cfg.election_max));
        let overlap_at = self.overlap_at.filter(|_| !self.waiting.is_empty());
        let widen_at = self.in_flight.back().and_then(|newest| newest.widen_at);
        let request = self.in_flight.back().filter(|_| role == Role::Follower && leader.is_some());
        let retransmit_at = request.map(|request| request.sent_at.after(read_index_timeout(cfg)));
        timeouts.chain(overlap_at).chain(widen_at).chain(retransmit_at).min()
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.waiting.is_empty() && self.in_flight.is_empty()
    }

    fn len(&self) -> usize {
        self.waiting.local.len() + self.in_flight.iter().map(|in_flight| in_flight.batch.local.len()).sum::<usize>()
    }

    #[cfg(feature = "check")]
    pub(crate) fn hash_into(&self, hash: &mut StateHash<'_>) {
        // The exhaustive search runs without batching, and so without thrifty rounds.
        let Self { boot: _, count, waiting, in_flight, overlap_at, thrift: _, remembered_leader: _ } = self;
        hash.number(*count);
        waiting.hash_into(hash);
        hash.option(*overlap_at, StateHash::until);
        hash.each(in_flight.iter(), |hash, PendingRound { batch, round, index, sent_at, widen_at: _ }| {
            batch.hash_into(hash);
            hash.number(*round);
            hash.index(*index);
            hash.age(*sent_at);
        });
    }

    #[cfg(feature = "check")]
    pub(crate) fn check_invariants(&self) {
        assert!(self.len() <= READS_MAX, "G11: too many pending reads");
    }
}

const fn read_index_timeout(cfg: &Config) -> Nanos {
    Nanos(cfg.heartbeat.0 * 3)
}

/// The latest heartbeat rounds of a leader, and when they were sent.
#[derive(Clone, Debug, Default)]
pub(crate) struct Rounds(VecDeque<(u64, Nanos)>);

impl Rounds {
    /// Records when a round was sent.
    pub(crate) fn sent(&mut self, count: u64, now: Nanos) {
        if self.0.len() == ROUNDS_MAX {
            self.0.pop_front();
        }
        self.0.push_back((count, now));
    }

    /// The local time until which a peer that responded to round `count` with `vote_delay` votes for no other leader.
    /// Zero if the round is too old to be remembered.
    pub(crate) fn no_vote_until(&self, count: u64, vote_delay: Nanos, cfg: &Config) -> Nanos {
        let vote_delay = if has_bug!(cfg, LeaseOutlastsPromise) { cfg.election_min } else { vote_delay };
        self.sent_at(count).map_or(Nanos::ZERO, |at| at.after(by_own_clock(vote_delay, cfg)))
    }

    /// When round `count` was sent, unless it is too old to be remembered.
    pub(crate) fn sent_at(&self, count: u64) -> Option<Nanos> {
        self.0.iter().rev().find(|(round, _)| *round == count).map(|(_, at)| *at)
    }

    #[cfg(feature = "check")]
    pub(crate) fn hash_into(&self, hash: &mut StateHash<'_>) {
        hash.each(self.0.iter(), |hash, (count, at)| {
            hash.number(*count);
            hash.age(*at);
        });
    }
}

/// Converts a peer's duration to a safe local one, assuming the worst drift of both clocks.
fn by_own_clock(other: Nanos, cfg: &Config) -> Nanos {
    let drift = u128::from(other.0) * u128::from(cfg.drift_ppm) * 2;
    other.since(Nanos(u64::try_from(drift.div_ceil(1_000_000)).unwrap_or(u64::MAX)))
}

/// The end of the leader's lease: the time until which a quorum votes for no other leader. `no_vote_until` gives that
/// time for each peer.
pub(crate) fn lease_until(
    config: &Configuration,
    cfg: &Config,
    now: Nanos,
    no_vote_until: impl Fn(NodeId) -> Option<Nanos>,
) -> Option<Nanos> {
    // The leader counts as if it had just responded to a round. A peer without a promise gets time zero.
    let own = now.after(by_own_clock(cfg.election_min, cfg));
    let until = |node: NodeId| if node == cfg.node { own } else { no_vote_until(node).unwrap_or(Nanos::ZERO) };
    let voters = config.voters.iter().chain(&config.outgoing);
    let promised_by_quorum = |end: &Nanos| config.is_read_quorum(|node| until(node) >= *end);
    let end = voters.map(|node| until(*node)).filter(promised_by_quorum).max()?;
    (end > Nanos::ZERO).then_some(end)
}
