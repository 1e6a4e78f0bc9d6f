//! Log transfer outside normal replication, for pulls and repairs. This is not in the thesis.
//!
//! **Pull.** A voter that rejects a candidate because of its older log sends it the missing entries, with their
//! original terms. Without this, a group is stuck if the only replica that reaches a quorum has an older log than its
//! peers (the constrained election of Omni-Paxos, EuroSys 2023, section 2).
//!
//! ```text
//!   candidate                                      voter with the newer log
//!   PreVote or Vote (its last) ───────────────►    rejects, because the candidate's log is older
//!                              ◄───────────────    Suffix: the entries after the last possible match
//!   stops campaigning, appends them
//!   SuffixRequest (its last)       ───────────────►    one message at a time, while the voter's log is newer
//!                              ◄───────────────    Suffix
//!   has all entries: campaigns in a new term
//! ```
//! **Repair.** A replica with a corrupt log asks its leader for entries with the same two messages (see `repair`).
//!
//! 1. Only a replica without a known leader pulls. A follower that hears from its leader does not serve pulls.
//! 2. Only a more up-to-date log (3.6.1) is pulled. It is a prefix of the log of its last term's leader, which by
//!    leader completeness has every entry that was committed up to that term. So even a late batch truncates none of
//!    those.
//! 3. Pulled entries are not acknowledged. A later leader counts them once it has replicated past them.
//! 4. Entries to be truncated may have been acknowledged in the current term. The replica therefore moves to a new term
//!    first, which invalidates that leader's match index (R9).

use triune_storage::{Entry, Epoch, Position};
use triune_transport::{Channel, NodeId};

use super::{Raft, wire::RaftMsg};
#[cfg(feature = "check")]
use crate::parts::StateHash;
use crate::parts::has_bug;
use crate::{Effect, Effects, FetchId, PullKind, Role};

/// The fields of a received [`RaftMsg::Suffix`].
pub(super) struct Suffix {
    pub(super) term: Epoch,
    pub(super) last: Position,
    pub(super) ctx: u64,
    pub(super) prev: Position,
    pub(super) entries: Vec<Entry>,
}

/// A pending disk read for a peer that requested entries.
#[derive(Clone, Copy, Debug)]
pub(super) struct SuffixFetch {
    req: FetchId,
    to: NodeId,
    ctx: u64,
    /// The position before the first entry.
    prev: Position,
}

#[cfg(feature = "check")]
impl SuffixFetch {
    pub(super) fn hash_into(&self, hash: &mut StateHash<'_>) {
        // The recipient identifies it, because only one read is pending.
        let Self { req: _, to, ctx, prev } = self;
        hash.node(*to);
        hash.number(*ctx);
        hash.position(*prev);
    }
}

/// The `ctx` of a pull. A repair uses the boot of the requesting replica instead.
const PULL_CTX: u64 = 0;

// The sender.
impl Raft {
    /// Sends missing entries to a rejected candidate whose log, ending at `last`, is older than ours.
    pub(super) fn send_suffix_to_candidate(&mut self, to: NodeId, last: Position, out: &mut Effects<RaftMsg>) {
        if self.is_newer_than(last) && self.may_serve_pull(to) {
            self.serve_suffix(to, last, PULL_CTX, out);
        }
    }

    fn is_newer_than(&self, last: Position) -> bool {
        last < self.log.last()
    }

    /// Whether to help a candidate: there is no active leader, and both replicas are voters.
    fn may_serve_pull(&self, to: NodeId) -> bool {
        let me = self.cfg.node;
        let config = self.config();
        !self.is_sticky()
            && self.is_log_intact()
            && config.is_voter(to)
            && !config.is_witness(me)
            && config.is_voter(me)
    }

    /// Responds to a request for the entries after `at`: as a leader for a repair, otherwise for a pull.
    pub(super) fn on_suffix_request(
        &mut self,
        from: NodeId,
        at: Position,
        ctx: u64,
        kind: PullKind,
        out: &mut Effects<RaftMsg>,
    ) {
        let base = self.log.base().index;
        let Some(lead) = self.lead.as_mut() else {
            if ctx == PULL_CTX && self.is_newer_than(at) && self.may_serve_pull(from) {
                self.serve_suffix(from, at, ctx, out);
            }
            return;
        };
        let Some(peer) = lead.peers.get_mut(&from) else {
            return;
        };
        peer.heard_at = self.now;
        if at.index < base {
            peer.need_snapshot(at.index);
        } else if kind == PullKind::Probe {
            if self.suffix_fetch.is_none_or(|fetch| fetch.to != from) {
                self.send_suffix(from, ctx, self.log.last_at_most(at.index, at.epoch), Vec::new(), out);
            }
        } else {
            self.serve_suffix(from, at, ctx, out);
        }
    }

    /// Sends the entries after the last position where a log ending at `at` may agree with ours, unless they are
    /// compacted.
    fn serve_suffix(&mut self, to: NodeId, at: Position, ctx: u64, out: &mut Effects<RaftMsg>) {
        if at.index < self.log.base().index {
            return;
        }
        let prev = self.log.last_at_most(at.index, at.epoch);
        let first = prev.index.next();
        let last = self.log.last().index;
        let mut entries = out.spare_entries();
        if first > last || self.log.cached(first, last, self.cfg.append_bytes_max, &mut entries).is_some() {
            self.send_suffix(to, ctx, prev, entries, out);
            return;
        }
        out.recycle(entries);
        let req = self.fetches.next();
        self.suffix_fetch = Some(SuffixFetch { req, to, ctx, prev });
        let last = self.log.cache_first().prev();
        out.push(Effect::Fetch { req, first, last, bytes_max: self.cfg.append_bytes_max });
    }

    fn send_suffix(&self, to: NodeId, ctx: u64, prev: Position, mut entries: Vec<Entry>, out: &mut Effects<RaftMsg>) {
        self.withhold(to, &mut entries);
        let msg = RaftMsg::Suffix { term: self.term, last: self.log.last(), ctx, prev, entries };
        self.send(to, Channel::Log, msg, self.after_hard_state(), out);
    }

    /// Sends fetched entries to the peer that requested a suffix. Returns false, and leaves `entries` alone, if they
    /// were fetched for another purpose. Stale entries are dropped, and the peer retries.
    pub(super) fn on_suffix_fetched(
        &mut self,
        req: FetchId,
        entries: &mut Option<Vec<Entry>>,
        out: &mut Effects<RaftMsg>,
    ) -> bool {
        let Some(SuffixFetch { to, ctx, prev, .. }) = self.suffix_fetch.take_if(|suffix_fetch| suffix_fetch.req == req)
        else {
            return false;
        };
        if let Some(entries) = entries.take()
            && self.log.matches(prev)
            && self.log.confirms(prev.index.next(), &entries)
        {
            self.send_suffix(to, ctx, prev, entries, out);
        }
        true
    }
}

// The receiver.
impl Raft {
    /// Whether the log still contains every entry that this replica has acknowledged.
    pub(super) const fn is_log_intact(&self) -> bool {
        self.repair.is_none() && !self.amnesia
    }

    pub(super) fn on_suffix(&mut self, from: NodeId, suffix: Suffix, out: &mut Effects<RaftMsg>) {
        if self.repair.is_some() {
            self.on_repair_suffix(from, suffix, out);
        } else if self.may_pull(from, suffix.last) {
            self.pull(from, suffix.last, suffix.prev, suffix.entries, out);
        }
    }

    /// Whether to copy from a peer whose log ends at `last` (invariants 1 and 2).
    fn may_pull(&self, from: NodeId, last: Position) -> bool {
        let is_newer = last > self.log.last();
        let is_leaderless = self.leader.is_none() && self.role != Role::Leader;
        let is_useful = (is_leaderless && is_newer) || has_bug!(self.cfg, LeaderPulls);
        is_useful && self.may_campaign() && self.config().is_voter(from)
    }

    /// Appends one batch of a peer's newer log, then requests the next batch or campaigns.
    fn pull(&mut self, from: NodeId, last: Position, prev: Position, entries: Vec<Entry>, out: &mut Effects<RaftMsg>) {
        if !self.log.matches(prev) {
            // The batch does not continue this log. Ask again from the last position where both logs may agree.
            self.request_suffix(from, self.log.last_at_most(prev.index, prev.epoch), PULL_CTX, PullKind::Entries, out);
            return;
        }

        let new = self.log.known_count(&entries);
        let truncates = entries.get(new).is_some_and(|entry| entry.position.index <= self.log.last().index);
        // A truncation needs a new term (invariant 4).
        let term = if truncates { self.term.next() } else { self.term };
        tracing::debug!(peer = %from, ?last, "copying a newer log from a peer before campaigning");
        self.become_follower(term, None, out);
        if !self.append_received(entries) {
            return;
        }

        if self.log.last() < last {
            self.restart_election_timer();
            self.request_suffix(from, self.log.last(), PULL_CTX, PullKind::Entries, out);
        } else if !self.awaits_other_candidate() {
            // The copy is complete, so campaign immediately.
            self.election.set(self.now);
        }
    }

    /// Whether this replica has voted for another, and its log shows no winner of that term. A campaign could depose
    /// that candidate just as it wins.
    fn awaits_other_candidate(&self) -> bool {
        self.vote.is_some_and(|node| node != self.cfg.node) && self.log.last().epoch < self.term
    }

    pub(super) fn request_suffix(
        &self,
        of: NodeId,
        at: Position,
        ctx: u64,
        kind: PullKind,
        out: &mut Effects<RaftMsg>,
    ) {
        let msg = RaftMsg::SuffixRequest { term: self.term, at, ctx, kind };
        self.send(of, Channel::Log, msg, self.after_hard_state(), out);
    }
}
