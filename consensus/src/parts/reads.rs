//! Linearizable reads (Raft thesis 6.4). A heartbeat round proves that no other leader exists. The commit index at the
//! start of the round then covers every acknowledged write.
//!
//! - All reads that arrive while a round is out share the next one.
//! - A follower asks its leader for the index, one request at a time, and serves the read itself.
//! - Lease reads (6.4.1): a follower's reply carries its *silence*, which is its minimum election timeout. If the round
//!   was *sent* at t, the follower votes for no other candidate until t + silence, less the clock drift. This promise
//!   survives a restart, so members can use different timeouts and change them.
//!
//! 1. A round's id (boot, count) is never reused. 2. A round confirms only reads that arrived before it was sent.
//! 3. Reads are confirmed only after the leader knows the commit index. The protocol decides when that is.

use std::collections::VecDeque;

use triune_storage::{Index, IoSeq};
use triune_transport::{Channel, Nanos, NodeId};

use super::{RoundId, SendContext, StateHash};
use crate::{Config, Configuration, Effect, Effects, Protocol, ReadError, ReadId};

/// Reads that may wait in one replica.
const READS_MAX: usize = 65_536;
/// Heartbeat rounds whose send time is remembered, for the lease.
const ROUNDS_MAX: usize = 64;

/// Builds a protocol's read messages.
pub(crate) trait ReadMsg: Sized {
    /// A follower's request for a read index.
    fn question(ctx: RoundId) -> Self;

    /// The response to a read-index request: reads are linearizable from `index` on.
    fn answer(ctx: RoundId, index: Index) -> Self;
}

/// A replica's role in serving reads.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ReadRole {
    /// It leads and knows what is committed. `at_once`: no round is needed (the only voter, or a lease).
    Leader { commit: Index, at_once: bool },
    /// It follows.
    Follower(NodeId),
    /// No leader is known.
    Nobody,
}

/// A replica that serves reads. The protocol says who leads and which replicas count; the provided methods do the rest.
pub(crate) trait ServesReads: Protocol<Msg: ReadMsg> {
    /// The waiting reads, and the context in which a follower sends its request.
    fn reads_mut(&mut self) -> (&mut Reads, SendContext<'_>);

    fn read_role(&self) -> ReadRole;

    /// Sends this round of heartbeats.
    fn send_round(&mut self, round: u64, out: &mut Effects<Self::Msg>);

    /// Whether this replica leads, and a quorum has answered this round or a later one.
    fn quorum_answered(&self, round: u64) -> bool;

    /// Whether the known bug that breaks invariant 1 is enabled.
    fn reuses_rounds(&self) -> bool;

    /// Starts a heartbeat round (leader) or a read-index request (follower) for waiting reads.
    fn drive_reads(&mut self, out: &mut Effects<Self::Msg>) {
        // Every commit calls this, and a leader's role takes a quorum calculation.
        if self.reads_mut().0.is_empty() {
            return;
        }
        let (role, reused) = (self.read_role(), self.reuses_rounds());
        let (reads, send_context) = self.reads_mut();
        if let Some(round) = reads.drive(role, &send_context, reused, out) {
            self.send_round(round, out);
        }
    }

    /// Confirms the waiting reads if a quorum has answered their round.
    fn confirm_reads(&mut self, out: &mut Effects<Self::Msg>) {
        if self.reads_mut().0.round().is_some_and(|round| self.quorum_answered(round)) {
            self.reads_mut().0.confirm(out);
            self.drive_reads(out);
        }
    }

    /// Handles the response to a follower's request. Only the current leader's counts.
    fn on_read_index_reply(&mut self, from: NodeId, ctx: RoundId, index: Index, out: &mut Effects<Self::Msg>) {
        if self.read_role() == ReadRole::Follower(from) && self.reads_mut().0.on_answer(ctx, index, out) {
            self.drive_reads(out);
        }
    }

    /// Fails reads after an election timeout, and retransmits a follower's request.
    fn expire_reads(&mut self, out: &mut Effects<Self::Msg>) {
        let (role, reused) = (self.read_role(), self.reuses_rounds());
        let (reads, send_context) = self.reads_mut();
        reads.expire(send_context.now, send_context.cfg.election_max, out);
        if let ReadRole::Follower(leader) = role {
            reads.repeat(leader, &send_context, reused, out);
        }
        self.drive_reads(out);
    }
}

/// Waiting reads. Remote ones are followers' requests, at most one per follower.
#[derive(Clone, Debug, Default)]
struct Batch {
    local: Vec<ReadId>,
    remote: Vec<(NodeId, RoundId)>,
    /// When the first read arrived.
    since: Nanos,
}

impl Batch {
    const fn is_empty(&self) -> bool {
        self.local.is_empty() && self.remote.is_empty()
    }

    fn let_through<M: ReadMsg>(self, index: Index, out: &mut Effects<M>) {
        for id in self.local {
            out.push(Effect::Read { id, outcome: Ok(index) });
        }
        for (to, ctx) in self.remote {
            let msg = M::answer(ctx, index);
            out.push(Effect::Send { to, channel: Channel::Heartbeat, msg, after: IoSeq::NONE });
        }
    }

    fn give_up<M>(self, out: &mut Effects<M>) {
        for id in self.local {
            out.push(Effect::Read { id, outcome: Err(ReadError::NoLeader) });
        }
    }

    fn hash_into(&self, hash: &mut StateHash<'_>) {
        let Self { local, remote, since } = self;
        hash.each(local.iter(), |hash, id| hash.number(id.0));
        hash.each(remote.iter(), |hash, (node, ctx)| {
            hash.node(*node);
            hash.round(*ctx);
        });
        hash.flag(self.is_empty());
        if !self.is_empty() {
            hash.age(*since);
        }
    }
}

/// A batch that waits for confirmation.
#[derive(Clone, Debug)]
struct Asked {
    batch: Batch,
    /// The round (leader) or request (follower) that decides it.
    round: u64,
    /// The commit at the round's start; a follower learns it from the answer.
    index: Index,
    /// When the request was sent.
    sent_at: Nanos,
}

/// A replica's waiting reads and its round counter.
#[derive(Clone, Debug)]
pub(crate) struct Reads {
    boot: u64,
    /// Counts rounds and questions of this boot. Invariant: never decreases.
    count: u64,
    waiting: Batch,
    asked: Option<Asked>,
}

impl Reads {
    /// Round ids include `boot`.
    pub(crate) fn new(boot: u64) -> Self {
        Self { boot, count: 0, waiting: Batch::default(), asked: None }
    }

    /// Allocates a round number. `reused` injects a bug.
    pub(crate) const fn next_round(&mut self, reused: bool) -> u64 {
        self.count = if reused { 1 } else { self.count + 1 };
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

    /// Queues reads; those beyond the bound are refused.
    pub(crate) fn take<M>(&mut self, ids: Vec<ReadId>, now: Nanos, out: &mut Effects<M>) {
        let room = READS_MAX - self.len();
        self.note_first(now);
        for (n, id) in ids.into_iter().enumerate() {
            if n < room {
                self.waiting.local.push(id);
            } else {
                out.push(Effect::Read { id, outcome: Err(ReadError::Busy) });
            }
        }
    }

    /// Queues a follower's request, replacing its previous one.
    pub(crate) fn take_question(&mut self, from: NodeId, ctx: RoundId, now: Nanos) {
        self.note_first(now);
        self.waiting.remote.retain(|(node, _)| *node != from);
        self.waiting.remote.push((from, ctx));
    }

    fn note_first(&mut self, now: Nanos) {
        if self.waiting.is_empty() {
            self.waiting.since = now;
        }
    }

    /// Moves the waiting reads into a new round. A follower sends its request; a leader gets the round to send.
    fn drive<M: ReadMsg>(
        &mut self,
        read_role: ReadRole,
        send_context: &SendContext<'_>,
        reused: bool,
        out: &mut Effects<M>,
    ) -> Option<u64> {
        if self.asked.is_some() || self.waiting.is_empty() {
            return None;
        }
        match read_role {
            ReadRole::Nobody => None,
            ReadRole::Leader { commit, at_once: true } => {
                std::mem::take(&mut self.waiting).let_through(commit, out);
                None
            }
            ReadRole::Leader { commit, at_once: false } => Some(self.begin_round(commit, send_context.now, reused)),
            ReadRole::Follower(leader) => {
                debug_assert!(self.waiting.remote.is_empty(), "only a leader holds others' questions");
                let round = self.begin_round(Index::ZERO, send_context.now, reused);
                send_context.send(leader, Channel::Heartbeat, M::question(self.id(round)), out);
                None
            }
        }
    }

    fn begin_round(&mut self, index: Index, now: Nanos, reused: bool) -> u64 {
        let round = self.next_round(reused);
        self.asked = Some(Asked { batch: std::mem::take(&mut self.waiting), round, index, sent_at: now });
        round
    }

    /// Handles the leader's response. Returns whether it matches the pending request.
    fn on_answer<M: ReadMsg>(&mut self, ctx: RoundId, index: Index, out: &mut Effects<M>) -> bool {
        let boot = self.boot;
        let asked = self.asked.take_if(|asked| ctx == RoundId { boot, count: asked.round });
        let ours = asked.is_some();
        asked.into_iter().for_each(|asked| asked.batch.let_through(index, out));
        ours
    }

    /// The round whose answers decide the reads that wait for it.
    fn round(&self) -> Option<u64> {
        self.asked.as_ref().map(|asked| asked.round)
    }

    /// A quorum answered the round.
    fn confirm<M: ReadMsg>(&mut self, out: &mut Effects<M>) {
        if let Some(asked) = self.asked.take() {
            asked.batch.let_through(asked.index, out);
        }
    }

    /// Moves a new leader's pending follower reads into its own rounds.
    pub(crate) fn adopt(&mut self) {
        if let Some(asked) = self.asked.take() {
            let newer = std::mem::replace(&mut self.waiting, asked.batch);
            self.waiting.local.extend(newer.local);
        }
    }

    /// Redirects local reads to a new leader. Followers repeat their own requests.
    pub(crate) fn reroute(&mut self) {
        self.adopt();
        self.waiting.remote.clear();
    }

    /// Gives up reads that waited for too long.
    fn expire<M>(&mut self, now: Nanos, timeout: Nanos, out: &mut Effects<M>) {
        let late = |batch: &Batch| !batch.is_empty() && now.since(batch.since) >= timeout;
        let asked = self.asked.take_if(|asked| late(&asked.batch)).map(|asked| asked.batch);
        let waiting = late(&self.waiting).then(|| std::mem::take(&mut self.waiting));
        asked.into_iter().chain(waiting).for_each(|batch| batch.give_up(out));
    }

    /// Fails all waiting reads, because the replica stops.
    pub(crate) fn abandon<M>(&mut self, out: &mut Effects<M>) {
        let waiting = std::mem::take(&mut self.waiting);
        let asked = self.asked.take().map(|asked| asked.batch);
        asked.into_iter().chain([waiting]).for_each(|batch| batch.give_up(out));
    }

    /// Sends the read-index request again if its response is overdue.
    fn repeat<M: ReadMsg>(
        &mut self,
        leader: NodeId,
        send_context: &SendContext<'_>,
        reused: bool,
        out: &mut Effects<M>,
    ) {
        let SendContext { cfg, now, .. } = *send_context;
        if self.asked.as_ref().is_none_or(|asked| now.since(asked.sent_at) < read_index_timeout(cfg)) {
            return;
        }
        let round = self.next_round(reused);
        if let Some(asked) = self.asked.as_mut() {
            (asked.round, asked.sent_at) = (round, now);
        }
        send_context.send(leader, Channel::Heartbeat, M::question(self.id(round)), out);
    }

    /// When a follower retransmits its read-index request.
    pub(crate) fn question_deadline(&self, cfg: &Config) -> Option<Nanos> {
        self.asked.as_ref().map(|asked| asked.sent_at.after(read_index_timeout(cfg)))
    }

    /// When the oldest read times out.
    pub(crate) fn deadline(&self, timeout: Nanos) -> Option<Nanos> {
        let asked = self.asked.as_ref().map(|asked| &asked.batch);
        let batches = asked.into_iter().chain(Some(&self.waiting));
        batches.filter(|batch| !batch.is_empty()).map(|batch| batch.since.after(timeout)).min()
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.waiting.is_empty() && self.asked.is_none()
    }

    fn len(&self) -> usize {
        self.waiting.local.len() + self.asked.as_ref().map_or(0, |asked| asked.batch.local.len())
    }

    pub(crate) fn hash_into(&self, hash: &mut StateHash<'_>) {
        let Self { boot: _, count, waiting, asked } = self;
        hash.number(*count);
        waiting.hash_into(hash);
        hash.option(asked.as_ref(), |hash, Asked { batch, round, index, sent_at }| {
            batch.hash_into(hash);
            hash.number(*round);
            hash.index(*index);
            hash.age(*sent_at);
        });
    }

    pub(crate) fn check_invariants(&self) {
        assert!(self.len() <= READS_MAX, "G11: reads that wait");
    }
}

const fn read_index_timeout(cfg: &Config) -> Nanos {
    Nanos(cfg.heartbeat.0 * 3)
}

/// The latest heartbeat rounds of a leader, and when they were sent.
#[derive(Clone, Debug, Default)]
pub(crate) struct Rounds(VecDeque<(u64, Nanos)>);

impl Rounds {
    pub(crate) fn sent(&mut self, count: u64, now: Nanos) {
        if self.0.len() == ROUNDS_MAX {
            self.0.pop_front();
        }
        self.0.push_back((count, now));
    }

    /// The local time until which a peer that answered the round with `silence` votes for no other leader.
    pub(crate) fn silent_until(&self, count: u64, silence: Nanos, cfg: &Config) -> Nanos {
        let sent_at = self.0.iter().find(|(round, _)| *round == count);
        sent_at.map_or(Nanos::ZERO, |(_, at)| at.after(by_own_clock(silence, cfg)))
    }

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

/// The time until which a quorum votes for no other leader. `silent_until` gives that time for each peer of the leader.
pub(crate) fn lease_until(
    config: &Configuration,
    cfg: &Config,
    now: Nanos,
    silent_until: impl Fn(NodeId) -> Option<Nanos>,
) -> Option<Nanos> {
    let own = now.after(by_own_clock(cfg.election_min, cfg));
    let until = |node: NodeId| if node == cfg.node { own } else { silent_until(node).unwrap_or(Nanos::ZERO) };
    let voters = config.voters.iter().chain(&config.outgoing);
    let silent = voters.map(|node| until(*node)).filter(|t| config.is_read_quorum(|n| until(n) >= *t)).max()?;
    (silent > Nanos::ZERO).then_some(silent)
}
