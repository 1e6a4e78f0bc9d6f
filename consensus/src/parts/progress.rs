//! What a leader knows of one peer's log, and how much it may have in flight to that peer (Raft thesis 3.5, 10.2.1).
//!
//! A leader has one [`Progress`] per peer, as in etcd's Raft library. [`Progress::send_appends`] sends the entries, and
//! `append_outcome` handles the responses.
//!
//! ```text
//!                rejected, or a new link
//!        ┌────────────────────────────────┐
//!        ▼                                │
//!      Probe ───── acknowledged ─────► Replicate
//!        │                              │   ▲
//!        │ entries compacted            │   │ snapshot acknowledged
//!        └────────► Snapshot ◄──────────┘   │
//!                      └────────────────────┘
//! ```
//! 1. `matched < next`.
//! 2. `matched` never decreases within an epoch, and is at most what the peer has stored durably.
//! 3. No timer retransmits entries, because a late acknowledgement may only mean a busy link. The leader sends an empty
//!    append behind them, as TCP sends a tail loss probe (RFC 8985). The peer rejects it if they were lost.

use std::collections::VecDeque;

use triune_storage::{Entry, Index, IoSeq, Position};
use triune_transport::{Channel, Nanos, NodeId};

#[cfg(feature = "check")]
use super::StateHash;
use super::batching::{Batching, Unsent};
use super::{Fetches, Log, LogEnds, RoundId, Rounds, SendContext, cost};
use crate::{Config, Effect, Effects, FetchId, SnapshotMeta};

/// How the leader sends to a peer.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) enum State {
    /// One append at a time, until the logs are known to agree.
    Probe,
    /// Appends are pipelined within a window, without waiting for responses.
    Replicate,
    /// The peer needs compacted entries, so it gets a snapshot and no appends.
    Snapshot,
}

/// A snapshot transfer to a peer.
#[derive(Clone, Debug)]
pub(crate) struct Sending {
    pub(crate) meta: SnapshotMeta,
    /// The bytes that the peer has stored. `None` until it responds to the offer.
    pub(crate) kept: Option<u64>,
    /// The offset of the next chunk to send.
    pub(crate) sent: u64,
    /// Whether the last chunk was below the size limit. Such a chunk ends a part of the snapshot, and the peer may
    /// already have the next part. So the next chunk waits for the reply, which says where to continue.
    pub(crate) sent_short_chunk: bool,
    /// Whether the offer was resent as a loss probe, and the peer has not replied since.
    pub(crate) is_probing: bool,
    /// The pending disk read of the next chunk.
    pub(crate) reading: Option<FetchId>,
    /// When the peer last made progress. The offer is resent after a timeout.
    pub(crate) progressed_at: Nanos,
}

/// The request of a peer that has its log, but has lost its state.
#[derive(Clone, Copy, Debug)]
pub(crate) struct SnapshotRequest {
    /// The peer's log starts after this index.
    pub(crate) at_least: Index,
    /// When the peer last repeated the request.
    heard_at: Nanos,
}

/// The replication state of one peer.
#[derive(Clone, Debug)]
pub(crate) struct Progress {
    /// The peer's log durably equals the leader's up to this index (`matchIndex`).
    pub(crate) matched: Index,
    /// The next index to send (`nextIndex`).
    pub(crate) next: Index,
    pub(crate) state: State,
    /// The last index and the size of each unacknowledged append.
    inflight: VecDeque<(Index, usize)>,
    /// Invariant: the sum of the sizes in `inflight`.
    inflight_bytes: usize,
    /// When the outstanding probe was sent.
    pub(crate) probed_at: Option<Nanos>,
    /// When `matched` last rose, the window was last empty, or a loss probe was sent.
    pub(crate) progressed_at: Nanos,
    /// When the peer's last message in this epoch arrived.
    pub(crate) heard_at: Nanos,
    /// The newest heartbeat round that the peer has responded to.
    pub(crate) round: u64,
    /// How long the peer took to respond to `round`.
    pub(crate) round_trip: Nanos,
    /// The peer votes for no other leader before this time, by the leader's clock.
    pub(crate) no_vote_until: Nanos,
    /// The pending disk read of entries for this peer.
    pub(crate) fetch: Option<FetchId>,
    /// The last commit index sent to the peer.
    pub(crate) commit_sent: Index,
    pub(crate) batching: Batching,
    /// The snapshot transfer in progress.
    pub(crate) sending: Option<Sending>,
    /// While this is set, a snapshot is sent in any state, concurrently with the entries.
    pub(crate) snapshot_request: Option<SnapshotRequest>,
    /// `Some` from when the peer needs a snapshot until it has been sent the end of the log. Counts the snapshot
    /// transfers that have ended in that time.
    catch_up_snapshots: Option<u32>,
}

impl Progress {
    /// Starts to probe a peer with the entry after `last`.
    pub(crate) fn new(last: Index, now: Nanos) -> Self {
        Self {
            matched: Index::ZERO,
            next: last.next(),
            state: State::Probe,
            inflight: VecDeque::new(),
            inflight_bytes: 0,
            probed_at: None,
            progressed_at: now,
            heard_at: now,
            round: 0,
            round_trip: Nanos::ZERO,
            no_vote_until: Nanos::ZERO,
            fetch: None,
            commit_sent: Index::ZERO,
            batching: Batching::default(),
            sending: None,
            snapshot_request: None,
            catch_up_snapshots: None,
        }
    }

    /// Records the peer's reply to a heartbeat round. The peer promises not to vote for `vote_delay`.
    pub(crate) fn on_round_reply(
        &mut self,
        round: RoundId,
        vote_delay: Nanos,
        rounds: &Rounds,
        now: Nanos,
        cfg: &Config,
    ) {
        self.heard_at = now;
        if round.boot == cfg.boot && round.count >= self.round {
            self.round = round.count;
            self.round_trip = rounds.sent_at(round.count).map_or(self.round_trip, |at| now.since(at));
            // The promise began after the round was sent. An earlier, longer promise still holds.
            self.no_vote_until = self.no_vote_until.max(rounds.no_vote_until(round.count, vote_delay, cfg));
        }
    }

    /// Whether another append may be sent now.
    pub(crate) fn may_send(&self, cfg: &Config) -> bool {
        match self.state {
            State::Probe => self.probed_at.is_none() && self.fetch.is_none(),
            State::Replicate => {
                let has_message_capacity = self.inflight.len() < cfg.inflight_msgs_max;
                let has_byte_capacity = self.inflight_bytes < cfg.inflight_bytes_max || self.inflight.is_empty();
                self.fetch.is_none() && has_message_capacity && has_byte_capacity
            }
            State::Snapshot => false,
        }
    }

    /// Returns whether the peer's next entries and commit index wait for a later step. A leader calls it in each step.
    pub(crate) fn hold_back(&mut self, ends: LogEnds, now: Nanos, cfg: &Config) -> bool {
        if cfg.batch_after == 0 {
            return false;
        }
        self.batching.observe(ends, self.matched, now, cfg);
        // The commit of a configuration can end the leadership or remove the peer, so no later step may follow.
        let knows_config = self.commit_sent >= ends.config;
        let unsent = if self.state != State::Replicate || !knows_config {
            None
        } else if self.next <= ends.last && self.may_send(cfg) {
            Some(Unsent::Entries)
        } else {
            (self.commit_sent < ends.commit).then_some(Unsent::Commit)
        };
        self.batching.hold(unsent, now, cfg)
    }

    /// Records that entries up to `last` were sent.
    pub(crate) fn sent(&mut self, last: Index, bytes: usize, now: Nanos) {
        debug_assert!(last >= self.next, "an append without entries is not counted");
        self.batching.on_append(last, bytes);
        match self.state {
            State::Probe => self.probed_at = Some(now),
            State::Replicate => {
                if self.inflight.is_empty() {
                    self.progressed_at = now;
                }
                self.inflight.push_back((last, bytes));
                self.inflight_bytes += bytes;
                self.next = last.next();
            }
            State::Snapshot => unreachable!("no append is sent during a snapshot transfer"),
        }
    }

    /// Records an acknowledgement. Returns whether `matched` advanced.
    pub(crate) fn confirm(&mut self, matched: Index, now: Nanos) -> bool {
        while let Some((_, bytes)) = self.inflight.pop_front_if(|(last, _)| *last <= matched) {
            self.inflight_bytes -= bytes;
        }

        let has_advanced = matched > self.matched;
        if has_advanced {
            self.matched = matched;
            self.progressed_at = now;
        }
        self.next = self.next.max(matched.next());

        // A late acknowledgement from before the snapshot must not end its transfer.
        let needs_snapshot = self.sending_position().is_some_and(|position| matched < position.index);
        match self.state {
            State::Probe => self.replicate(),
            State::Snapshot if !needs_snapshot => self.replicate(),
            State::Replicate | State::Snapshot => {}
        }
        has_advanced
    }

    fn replicate(&mut self) {
        self.clear_flight();
        self.state = State::Replicate;
        self.next = self.matched.next();
    }

    /// Enters [`State::Probe`], and continues from `next`.
    pub(crate) fn probe(&mut self, next: Index) {
        self.clear_flight();
        self.state = State::Probe;
        self.next = next.max(self.matched.next());
    }

    /// Enters [`State::Snapshot`].
    pub(crate) fn snapshot(&mut self) {
        self.state = State::Snapshot;
        self.clear_flight();
        self.catch_up_snapshots.get_or_insert(0);
    }

    /// Handles a request for the entries after `after`, which are compacted. Starts a snapshot unless a useful one is
    /// in flight.
    ///
    /// A peer that repairs a corrupt log never acknowledges a snapshot, and neither does a Paxos peer that gets one
    /// from a non-leader. If the log was compacted beyond that snapshot in the meantime, this request is the only
    /// indication that the peer needs a newer one.
    pub(crate) fn need_snapshot(&mut self, after: Index) {
        let outdated = self.sending_position().is_some_and(|position| position.index <= after);
        if self.state != State::Snapshot || outdated {
            self.snapshot();
        }
    }

    /// Handles a request for a snapshot at or above `at_least`. The leader has applied its log up to `applied`.
    pub(crate) fn on_snapshot_request(&mut self, at_least: Index, applied: Index, now: Nanos) {
        // A new leader may not have that state yet. Waiting for it would block the snapshots of other peers, whose
        // acknowledgements it may need first.
        if at_least <= applied {
            self.snapshot_request = Some(SnapshotRequest { at_least, heard_at: now });
            self.sending.take_if(|sending| sending.meta.descriptor.position.index < at_least);
        }
    }

    /// Expires a request that the peer no longer resends, because it is repaired or down.
    pub(crate) fn expire_snapshot_request(&mut self, now: Nanos, cfg: &Config) {
        let expired = self.snapshot_request.take_if(|request| now.since(request.heard_at) >= cfg.election_min);
        if expired.is_some() && self.state != State::Snapshot {
            self.sending = None;
        }
    }

    /// Whether the peer waits for a snapshot to repair its state. It cannot lead until then.
    pub(crate) const fn has_lost_state(&self) -> bool {
        self.snapshot_request.is_some()
    }

    pub(crate) fn wants_snapshot(&self) -> bool {
        self.state == State::Snapshot || self.has_lost_state()
    }

    /// Forgets all appends, disk reads and snapshot chunks in flight.
    fn clear_flight(&mut self) {
        self.inflight.clear();
        self.inflight_bytes = 0;
        self.probed_at = None;
        self.fetch = None;
        // In another state, only a requested snapshot can be in flight. It does not depend on the appends.
        let ended = self.sending.take_if(|_| self.state == State::Snapshot);
        if ended.is_some()
            && let Some(count) = &mut self.catch_up_snapshots
        {
            *count = count.saturating_add(1);
        }
    }

    /// The rate limit for this peer's snapshot, or 0 for no limit.
    ///
    /// It doubles with each snapshot after which the peer has not caught up. At a fixed rate, the log could outrun
    /// every transfer.
    pub(crate) fn snapshot_bytes_per_s(&self, cfg: &Config) -> u64 {
        let doublings = self.catch_up_snapshots.unwrap_or(0);
        cfg.snapshot_bytes_per_s.saturating_mul(2_u64.saturating_pow(doublings))
    }

    /// Whether appends may be lost: some are in flight, and none was acknowledged within `timeout`.
    pub(crate) fn is_stalled(&self, now: Nanos, timeout: Nanos) -> bool {
        match self.state {
            State::Probe => self.probed_at.is_some_and(|at| now.since(at) >= timeout),
            State::Replicate => !self.inflight.is_empty() && now.since(self.progressed_at) >= timeout,
            State::Snapshot => false,
        }
    }

    /// Sends missing entries within the peer's window, using `append` to build messages. Uncached entries are fetched,
    /// and compacted ones require a snapshot. Sends do not wait for the leader's own write.
    pub(crate) fn send_appends<M>(
        &mut self,
        node: NodeId,
        send_context: &SendContext<'_>,
        log: &Log,
        fetches: &mut Fetches,
        append: impl Fn(&mut Self, Position, Vec<Entry>) -> M,
        out: &mut Effects<M>,
    ) {
        self.send_appends_upto(log.last().index, node, send_context, log, fetches, append, out);
    }

    /// Like [`Progress::send_appends`], but sends no entry beyond `last`.
    #[expect(clippy::too_many_arguments, reason = "borrows separate fields of the replica")]
    pub(crate) fn send_appends_upto<M>(
        &mut self,
        last: Index,
        node: NodeId,
        send_context: &SendContext<'_>,
        log: &Log,
        fetches: &mut Fetches,
        append: impl Fn(&mut Self, Position, Vec<Entry>) -> M,
        out: &mut Effects<M>,
    ) {
        while self.next <= last && self.may_send(send_context.cfg) {
            // The position before the next entry is unknown if it was compacted.
            let Some(prev) = log.position_at(self.next.prev()) else {
                self.snapshot();
                return;
            };
            let mut entries = out.spare_entries();
            match log.cached(self.next, last, send_context.cfg.append_bytes_max, &mut entries) {
                Some(bytes) => {
                    self.record_append(prev, &entries, bytes, send_context.now);
                    let msg = append(self, prev, entries);
                    send_context.send_after(node, Channel::Log, msg, IoSeq::NONE, out);
                }
                None => {
                    out.recycle(entries);
                    let req = fetches.next();
                    self.fetch = Some(req);
                    let first = self.next;
                    let last = log.cache_first().prev().min(last);
                    out.push(Effect::Fetch { req, first, last, bytes_max: send_context.cfg.append_bytes_max });
                    return;
                }
            }
        }

        // The peer has been sent the whole log, so it has caught up after its snapshots.
        if self.state == State::Replicate && self.next > log.last().index {
            self.catch_up_snapshots = None;
        }
    }

    /// Sends entries fetched for this peer, unless they are stale.
    pub(crate) fn on_fetched<M>(
        &mut self,
        node: NodeId,
        send_context: &SendContext<'_>,
        log: &Log,
        entries: Option<Vec<Entry>>,
        append: impl Fn(&mut Self, Position, Vec<Entry>) -> M,
        out: &mut Effects<M>,
    ) {
        self.fetch = None;
        if let Some(entries) = entries
            && log.confirms(self.next, &entries)
            && self.may_send(send_context.cfg)
            && let Some(prev) = log.position_at(self.next.prev())
        {
            let bytes = entries.iter().map(cost).sum();
            self.record_append(prev, &entries, bytes, send_context.now);
            let msg = append(self, prev, entries);
            send_context.send_after(node, Channel::Log, msg, IoSeq::NONE, out);
        }
    }

    /// Counts an append of `entries` after `prev` against the window.
    fn record_append(&mut self, prev: Position, entries: &[Entry], bytes: usize, now: Nanos) {
        debug_assert_eq!(prev.index.next(), self.next, "an append starts where the peer's log is thought to end");
        if let Some(last) = entries.last() {
            self.sent(last.position.index, bytes, now);
        }
    }

    /// The matched index, if the peer is keeping up.
    pub(crate) fn matched_if_replicating(&self) -> Option<Index> {
        (self.state == State::Replicate).then_some(self.matched)
    }

    /// The index above which entries should stay beyond the usual limits, so that the peer needs no further snapshot.
    ///
    /// There is one during a snapshot, and afterwards until the peer has caught up or has stopped responding.
    pub(crate) fn retained_index(&self, now: Nanos, cfg: &Config) -> Option<Index> {
        let is_heard = now.since(self.heard_at) < cfg.election_max;
        let after_snapshot = (self.catch_up_snapshots.is_some() && is_heard).then_some(self.matched);
        self.sending_position().map(|position| position.index).or(after_snapshot)
    }

    /// Where the snapshot being sent ends.
    pub(crate) fn sending_position(&self) -> Option<Position> {
        self.sending.as_ref().map(|sending| sending.meta.descriptor.position)
    }

    #[cfg(feature = "check")]
    pub(crate) fn hash_into(&self, hash: &mut StateHash<'_>) {
        let Self {
            matched,
            next,
            state,
            inflight,
            inflight_bytes: _, // follows from `inflight`
            probed_at,
            progressed_at,
            heard_at,
            round,
            round_trip,
            no_vote_until,
            fetch,
            commit_sent,
            batching: _, // affects only timing
            sending,
            snapshot_request,
            catch_up_snapshots,
        } = self;
        hash.index(*matched);
        hash.index(*next);
        hash.number(*state as u64);
        hash.each(inflight.iter(), |hash, (last, bytes)| {
            hash.index(*last);
            hash.number(*bytes as u64);
        });
        hash.option(*probed_at, StateHash::age);
        hash.age(*progressed_at);
        hash.age(*heard_at);
        hash.number(*round);
        hash.number(round_trip.0);
        hash.until(*no_vote_until);
        hash.option(*fetch, |hash, req| hash.number(req.0));
        hash.index(*commit_sent);
        hash.option(*snapshot_request, |hash, SnapshotRequest { at_least, heard_at }| {
            hash.index(at_least);
            hash.age(heard_at);
        });
        hash.flag(catch_up_snapshots.is_some()); // The count affects only timing.
        hash.option(sending.as_ref(), |hash, sending| {
            let Sending { meta, kept, sent, sent_short_chunk, is_probing, reading, progressed_at } = sending;
            hash.meta(meta);
            hash.option(*kept, StateHash::number);
            hash.number(*sent);
            hash.flag(*sent_short_chunk);
            hash.flag(*is_probing);
            hash.option(*reading, |hash, req| hash.number(req.0));
            hash.age(*progressed_at);
        });
    }

    #[cfg(feature = "check")]
    pub(crate) fn check_invariants(&self, cfg: &Config, last: Index) {
        assert!(self.matched < self.next, "R9: matched must stay below next");
        assert!(self.matched <= last, "R9: matched beyond the leader's own log");
        assert!(self.next <= last.next(), "next beyond the leader's own log");
        assert!(self.inflight.len() <= cfg.inflight_msgs_max, "G11: too many messages in flight");
        if self.inflight.len() > 1 {
            let (_, newest) = self.inflight.back().copied().unwrap_or_default();
            assert!(self.inflight_bytes - newest < cfg.inflight_bytes_max, "G11: too many bytes in flight");
        }
    }
}
