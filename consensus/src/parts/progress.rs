//! What a leader knows of one peer's log (thesis 3.5, 10.2.1), and how much it may have in flight to it.
//!
//! ```text
//!             rejected, silent, new link
//!        ┌────────────────────────────────┐
//!        ▼                                │
//!      Probe ──── matched ──────────► Replicate
//!        │  ▲                             │
//!   entries │ installed, or gone     entries released
//!   released│                             │
//!        └► Snapshot ◄────────────────────┘
//! ```
//! Probe: one message at a time, until the logs are known to agree. Replicate: a window, optimistic. Snapshot: chunks.
//!
//! 1. `matched < next`. 2. `matched` never decreases within a term and is at most what the peer holds durably.

use std::collections::VecDeque;

use triune_storage::{Entry, Index, IoSeq, Position};
use triune_transport::{Channel, Nanos, NodeId};

use super::{Fetches, Log, RoundId, Rounds, SendContext, StateHash, cost};
use crate::{Config, Effect, Effects, FetchId, SnapshotMeta};

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) enum State {
    Probe,
    Replicate,
    Snapshot,
}

/// A snapshot on its way to a peer.
#[derive(Clone, Debug)]
pub(crate) struct Sending {
    pub(crate) meta: SnapshotMeta,
    /// The bytes that the peer has stored. `None` until it answers the offer.
    pub(crate) kept: Option<u64>,
    /// Sent up to here.
    pub(crate) sent: u64,
    /// The last chunk was short, so the next one waits for its reply.
    pub(crate) ends_section: bool,
    /// The chunk being read from our disk.
    pub(crate) reading: Option<FetchId>,
    /// When the peer last made progress. The offer is repeated after a timeout.
    pub(crate) moved_at: Nanos,
}

#[derive(Clone, Debug)]
pub(crate) struct Progress {
    pub(crate) matched: Index,
    pub(crate) next: Index,
    pub(crate) state: State,
    inflight: VecDeque<(Index, usize)>,
    inflight_bytes: usize,
    /// When the outstanding probe was sent.
    pub(crate) probed_at: Option<Nanos>,
    /// When `matched` last rose, or the window was last empty.
    pub(crate) moved_at: Nanos,
    /// When its last message in this term arrived.
    pub(crate) heard_at: Nanos,
    /// The newest heartbeat round it answered.
    pub(crate) round: u64,
    /// The peer votes for no other leader before this time, by the leader's clock.
    pub(crate) silent_until: Nanos,
    /// Entries for it being read from our disk.
    pub(crate) fetch: Option<FetchId>,
    /// The last commit index sent to it.
    pub(crate) commit_sent: Index,
    pub(crate) sending: Option<Sending>,
    /// It needed a snapshot, and has not been sent the end of the log since.
    is_catching_up: bool,
    /// The snapshots that it has received since it began to catch up.
    snapshots_received: u32,
}

impl Progress {
    pub(crate) fn new(last: Index, now: Nanos) -> Self {
        Self {
            matched: Index::ZERO,
            next: last.next(),
            state: State::Probe,
            inflight: VecDeque::new(),
            inflight_bytes: 0,
            probed_at: None,
            moved_at: now,
            heard_at: now,
            round: 0,
            silent_until: Nanos::ZERO,
            fetch: None,
            commit_sent: Index::ZERO,
            sending: None,
            is_catching_up: false,
            snapshots_received: 0,
        }
    }

    /// The peer answered this round, and will not vote for another leader for `silence`.
    pub(crate) fn heard_round(&mut self, round: RoundId, silence: Nanos, rounds: &Rounds, now: Nanos, cfg: &Config) {
        self.heard_at = now;
        if round.boot == cfg.boot && round.count >= self.round {
            self.round = round.count;
            // The promise began after the round was sent. An earlier, longer promise still holds.
            self.silent_until = self.silent_until.max(rounds.silent_until(round.count, silence, cfg));
        }
    }

    /// Whether another append may be sent now.
    pub(crate) fn may_send(&self, cfg: &Config) -> bool {
        match self.state {
            State::Probe => self.probed_at.is_none() && self.fetch.is_none(),
            State::Replicate => {
                self.fetch.is_none()
                    && self.inflight.len() < cfg.inflight_msgs_max
                    && (self.inflight_bytes < cfg.inflight_bytes_max || self.inflight.is_empty())
            }
            State::Snapshot => false,
        }
    }

    /// Notes that entries up to `last` were sent.
    pub(crate) fn sent(&mut self, last: Index, bytes: usize, now: Nanos) {
        debug_assert!(last >= self.next, "an append without entries is not counted");
        match self.state {
            State::Probe => self.probed_at = Some(now),
            State::Replicate => {
                if self.inflight.is_empty() {
                    self.moved_at = now;
                }
                self.inflight.push_back((last, bytes));
                self.inflight_bytes += bytes;
                self.next = last.next();
            }
            State::Snapshot => unreachable!("no append leaves beside a snapshot"),
        }
    }

    /// Records an acknowledgement. Returns whether `matched` advanced.
    pub(crate) fn confirm(&mut self, matched: Index, now: Nanos) -> bool {
        while self.inflight.front().is_some_and(|(last, _)| *last <= matched) {
            self.inflight_bytes -= self.inflight.pop_front().map_or(0, |(_, bytes)| bytes);
        }
        let news = matched > self.matched;
        if news {
            self.matched = matched;
            self.moved_at = now;
        }
        self.next = self.next.max(matched.next());
        match self.state {
            State::Probe => self.replicate(),
            State::Snapshot if self.sending.as_ref().is_none_or(|s| matched >= s.meta.mark.position.index) => {
                self.replicate();
            }
            State::Replicate | State::Snapshot => {}
        }
        news
    }

    fn replicate(&mut self) {
        self.clear_flight();
        self.state = State::Replicate;
        self.next = self.matched.next();
    }

    /// Back to one message at a time, from `next` on.
    pub(crate) fn probe(&mut self, next: Index) {
        self.clear_flight();
        self.state = State::Probe;
        self.next = next.max(self.matched.next());
    }

    pub(crate) fn snapshot(&mut self) {
        self.clear_flight();
        self.state = State::Snapshot;
        self.is_catching_up = true;
    }

    /// The peer requests the entries after `after`, which are released. Starts a snapshot unless a useful one is in flight.
    ///
    /// A peer that repairs its log or receives a handover never acknowledges a snapshot. If the log was released beyond
    /// that snapshot in the meantime, this request is the only sign that the peer needs a newer one.
    pub(crate) fn need_snapshot(&mut self, after: Index) {
        let outdated = self.sending_position().is_some_and(|position| position.index <= after);
        if self.state != State::Snapshot || outdated {
            self.snapshot();
        }
    }

    fn clear_flight(&mut self) {
        self.inflight.clear();
        self.inflight_bytes = 0;
        self.probed_at = None;
        self.fetch = None;
        self.snapshots_received = self.snapshots_received.saturating_add(self.sending.take().is_some().into());
    }

    /// The rate of its snapshot, or 0 for no limit. It doubles with each one after which the peer has not caught up.
    pub(crate) const fn snapshot_bytes_per_s(&self, cfg: &Config) -> u64 {
        cfg.snapshot_bytes_per_s.saturating_mul(2_u64.saturating_pow(self.snapshots_received))
    }

    /// Whether what was sent seems lost: nothing confirmed for `timeout` though something is out.
    pub(crate) fn stalled(&self, now: Nanos, timeout: Nanos) -> bool {
        match self.state {
            State::Probe => self.probed_at.is_some_and(|at| now.since(at) >= timeout),
            State::Replicate => !self.inflight.is_empty() && now.since(self.moved_at) >= timeout,
            State::Snapshot => false,
        }
    }

    /// Sends missing entries within the peer's window, using `append` to build messages. Uncached entries are fetched,
    /// and released ones require a snapshot. Sends do not wait for the leader's own write.
    pub(crate) fn fill<M>(
        &mut self,
        node: NodeId,
        send_context: &SendContext<'_>,
        log: &Log,
        fetches: &mut Fetches,
        append: impl Fn(&mut Self, Position, Vec<Entry>) -> M,
        out: &mut Effects<M>,
    ) {
        self.fill_upto(log.last().index, node, send_context, log, fetches, append, out);
    }

    /// As [`Progress::fill`], and nothing beyond `last`.
    #[expect(clippy::too_many_arguments, reason = "everything is somebody else's")]
    pub(crate) fn fill_upto<M>(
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
            let Some(prev) = log.position_at(self.next.prev()) else {
                self.snapshot();
                return;
            };
            let mut entries = out.spare_entries();
            match log.cached(self.next, last, send_context.cfg.append_bytes_max, &mut entries) {
                Some(bytes) => self.append(node, send_context, (prev, entries, bytes), &append, out),
                None => {
                    out.recycle(entries);
                    let req = fetches.next();
                    self.fetch = Some(req);
                    let (first, last) = (self.next, log.cache_first().prev().min(last));
                    out.push(Effect::Fetch { req, first, last, bytes_max: send_context.cfg.append_bytes_max });
                    return;
                }
            }
        }
        if self.state == State::Replicate && self.next > log.last().index {
            (self.is_catching_up, self.snapshots_received) = (false, 0);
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
            self.append(node, send_context, (prev, entries, bytes), &append, out);
        }
    }

    fn append<M>(
        &mut self,
        node: NodeId,
        send_context: &SendContext<'_>,
        (prev, entries, bytes): (Position, Vec<Entry>, usize),
        append: &impl Fn(&mut Self, Position, Vec<Entry>) -> M,
        out: &mut Effects<M>,
    ) {
        debug_assert_eq!(prev.index.next(), self.next, "an append starts where the peer's log is thought to end");
        if let Some(last) = entries.last() {
            self.sent(last.position.index, bytes, send_context.now);
        }
        let msg = append(self, prev, entries);
        send_context.send_after(node, Channel::Log, msg, IoSeq::NONE, out);
    }

    /// The matched index, if the peer is keeping up.
    pub(crate) fn in_step(&self) -> Option<Index> {
        (self.state == State::Replicate).then_some(self.matched)
    }

    /// The entries above this index should stay beyond the usual limits, or the peer would need another snapshot.
    ///
    /// That holds during a snapshot, and afterwards until the peer has caught up or has fallen silent.
    pub(crate) fn held_index(&self, now: Nanos, cfg: &Config) -> Option<Index> {
        let is_heard = now.since(self.heard_at) < cfg.election_max;
        let after_snapshot = (self.is_catching_up && is_heard).then_some(self.matched);
        self.sending_position().map(|position| position.index).or(after_snapshot)
    }

    /// Where the snapshot being sent ends.
    pub(crate) fn sending_position(&self) -> Option<Position> {
        self.sending.as_ref().map(|sending| sending.meta.mark.position)
    }

    pub(crate) fn hash_into(&self, hash: &mut StateHash<'_>) {
        let Self {
            matched,
            next,
            state,
            inflight,
            inflight_bytes: _, // the sum of those before
            probed_at,
            moved_at,
            heard_at,
            round,
            silent_until,
            fetch,
            commit_sent,
            sending,
            is_catching_up,
            snapshots_received: _, // it affects only timing
        } = self;
        hash.index(*matched);
        hash.index(*next);
        hash.number(*state as u64);
        hash.each(inflight.iter(), |hash, (last, bytes)| {
            hash.index(*last);
            hash.number(*bytes as u64);
        });
        hash.option(*probed_at, StateHash::age);
        hash.age(*moved_at);
        hash.age(*heard_at);
        hash.number(*round);
        hash.until(*silent_until);
        hash.option(*fetch, |hash, req| hash.number(req.0));
        hash.index(*commit_sent);
        hash.flag(*is_catching_up);
        hash.option(sending.as_ref(), |hash, Sending { meta, kept, sent, ends_section, reading, moved_at }| {
            hash.meta(meta);
            hash.option(*kept, StateHash::number);
            hash.number(*sent);
            hash.flag(*ends_section);
            hash.option(*reading, |hash, req| hash.number(req.0));
            hash.age(*moved_at);
        });
    }

    pub(crate) fn check_invariants(&self, cfg: &Config, last: Index) {
        assert!(self.matched < self.next, "R9: matched must stay below next");
        assert!(self.matched <= last, "R9: matched beyond the leader's own log");
        assert!(self.next <= last.next(), "next beyond the leader's own log");
        assert!(self.inflight.len() <= cfg.inflight_msgs_max, "G11: the window in messages");
        if self.inflight.len() > 1 {
            let (_, newest) = self.inflight.back().copied().unwrap_or_default();
            assert!(self.inflight_bytes - newest < cfg.inflight_bytes_max, "G11: the window in bytes");
        }
    }
}
