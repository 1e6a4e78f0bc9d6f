//! Log transfer outside normal leader replication. Not in the thesis.
//!
//! **The pull rule.** A voter that refuses a candidate for its older log hands it the entries it lacks, terms unchanged.
//! Without it a group is stuck where the one replica that is connected to a quorum holds an older log than those around
//! it (the constrained topology of Omni-Paxos, EuroSys 2023, 2).
//!
//! ```text
//!   candidate                                      voter with the newer log
//!   PreVote or Vote (its last) ───────────────►    last is older: no
//!                              ◄───────────────    Suffix: entries behind where both can agree, and its own last
//!   stands no more; takes them as a follower would
//!   SuffixAsk (its last)       ───────────────►    while the voter's last is newer still, one message at a time
//!                              ◄───────────────    Suffix
//!   holds all of it: stands in a new term
//! ```
//! **Repair.** A replica whose disk lost entries asks its leader for them by the same two messages (`repair`).
//!
//! 1. Only a replica without a known leader pulls. A follower that hears its leader does not serve pulls.
//! 2. Only a more up-to-date log (3.6.1) is pulled. It is a prefix of the log of its last term's leader, which by
//!    leader completeness has every committed entry of the older log. So even a late piece never truncates a committed
//!    entry.
//! 3. Pulled entries are not acknowledged. A later leader counts them once it has replicated past them.
//! 4. Entries to be truncated may have been acknowledged in the current term. The replica therefore moves to a new term
//!    first, which invalidates that leader's match index (R9).

use triune_storage::{Entry, Epoch, Position};
use triune_transport::{Channel, NodeId};

use super::{Raft, wire::RaftMsg};
use crate::parts::{StateHash, has_bug};
use crate::{Effect, Effects, FetchId, Role};

/// A pending disk read for a peer that requested entries.
#[derive(Clone, Copy, Debug)]
pub(super) struct SuffixFetch {
    req: FetchId,
    to: NodeId,
    ctx: u64,
    /// The position before the first entry.
    prev: Position,
}

impl SuffixFetch {
    pub(super) fn hash_into(&self, hash: &mut StateHash<'_>) {
        // The recipient identifies it, because only one read is pending.
        let Self { req: _, to, ctx, prev } = self;
        hash.node(*to);
        hash.number(*ctx);
        hash.position(*prev);
    }
}

/// The context of unsolicited entries, and of those that a candidate requests.
const PULLED: u64 = 0;

// The sender.
impl Raft {
    /// Sends missing entries to a refused candidate whose log, ending at `last`, is older than ours.
    pub(super) fn hand_to_candidate(&mut self, to: NodeId, last: Position, out: &mut Effects<RaftMsg>) {
        if self.is_newer_than(last) && self.may_hand_over(to) {
            self.hand_over(to, last, PULLED, out);
        }
    }

    fn is_newer_than(&self, last: Position) -> bool {
        last < self.log.last()
    }

    /// Whether to help a candidate: there is no active leader, and both replicas are voters.
    fn may_hand_over(&self, to: NodeId) -> bool {
        let (me, config) = (self.cfg.node, self.config());
        !self.is_sticky()
            && self.holds_its_log()
            && config.is_voter(to)
            && !config.is_witness(me)
            && config.is_voter(me)
    }

    pub(super) fn on_suffix_ask(&mut self, from: NodeId, at: Position, ctx: u64, out: &mut Effects<RaftMsg>) {
        let base = self.log.base().index;
        let Some(lead) = self.lead.as_mut() else {
            if ctx == PULLED && self.is_newer_than(at) && self.may_hand_over(from) {
                self.hand_over(from, at, ctx, out);
            }
            return;
        };
        let Some(peer) = lead.peers.get_mut(&from) else {
            return;
        };
        peer.heard_at = self.now;
        if at.index < base {
            peer.need_snapshot(at.index);
        } else {
            self.hand_over(from, at, ctx, out);
        }
    }

    /// Sends the entries after the last position where a log ending at `at` may agree with ours, unless they are
    /// released.
    fn hand_over(&mut self, to: NodeId, at: Position, ctx: u64, out: &mut Effects<RaftMsg>) {
        if at.index < self.log.base().index {
            return;
        }
        let prev = self.log.last_at_most(at.index, at.epoch);
        let (first, last) = (prev.index.next(), self.log.last().index);
        let mut entries = out.spare_entries();
        if first > last || self.log.cached(first, last, self.cfg.append_bytes_max, &mut entries).is_some() {
            self.send_suffix(to, ctx, prev, entries, out);
            return;
        }
        out.recycle(entries);
        let req = self.fetches.next();
        self.handing = Some(SuffixFetch { req, to, ctx, prev });
        let last = self.log.cache_first().prev();
        out.push(Effect::Fetch { req, first, last, bytes_max: self.cfg.append_bytes_max });
    }

    fn send_suffix(&self, to: NodeId, ctx: u64, prev: Position, mut entries: Vec<Entry>, out: &mut Effects<RaftMsg>) {
        self.withhold(to, &mut entries);
        let msg = RaftMsg::Suffix { term: self.term, last: self.log.last(), ctx, prev, entries };
        self.send(to, Channel::Log, msg, self.after_hard(), out);
    }

    /// Returns whether the fetched entries were for a handover. The peer requests stale ones again.
    pub(super) fn on_handed(
        &mut self,
        req: FetchId,
        entries: &mut Option<Vec<Entry>>,
        out: &mut Effects<RaftMsg>,
    ) -> bool {
        let Some(SuffixFetch { to, ctx, prev, .. }) = self.handing.take_if(|handing| handing.req == req) else {
            return false;
        };
        let held = |entries: &Vec<Entry>| self.log.matches(prev) && self.log.confirms(prev.index.next(), entries);
        if let Some(entries) = entries.take().filter(held) {
            self.send_suffix(to, ctx, prev, entries, out);
        }
        true
    }
}

// The receiver.
impl Raft {
    /// Whether the log still holds every acknowledged entry.
    pub(super) const fn holds_its_log(&self) -> bool {
        self.repair.is_none() && !self.amnesia
    }

    pub(super) fn on_suffix(
        &mut self,
        from: NodeId,
        (term, last): (Epoch, Position),
        ctx: u64,
        prev: Position,
        entries: Vec<Entry>,
        out: &mut Effects<RaftMsg>,
    ) {
        if self.repair.is_some() {
            self.on_repair_suffix(from, (term, last), ctx, prev, entries, out);
        } else if self.may_pull(from, last) {
            self.pull(from, last, prev, entries, out);
        }
    }

    fn may_pull(&self, from: NodeId, last: Position) -> bool {
        let newer = last > self.log.last();
        let alone = self.leader.is_none() && self.role != Role::Leader;
        (alone && newer || has_bug!(self.cfg, LeaderPulls)) && self.may_campaign() && self.config().is_voter(from)
    }

    fn pull(&mut self, from: NodeId, last: Position, prev: Position, entries: Vec<Entry>, out: &mut Effects<RaftMsg>) {
        if !self.log.matches(prev) {
            self.ask_for_suffix(from, self.log.last_at_most(prev.index, prev.epoch), PULLED, out);
            return;
        }
        let new = self.log.known(&entries);
        let cuts = entries.get(new).is_some_and(|entry| entry.position.index <= self.log.last().index);
        let term = if cuts { self.term.next() } else { self.term };
        tracing::debug!(peer = %from, ?last, "copying a newer log from a peer before campaigning");
        self.become_follower(term, None, out);
        if !self.take_entries(entries) {
            return;
        }
        if self.log.last() < last {
            self.restart_election_timer();
            self.ask_for_suffix(from, self.log.last(), PULLED, out);
        } else {
            self.election.set(self.now);
        }
    }

    pub(super) fn ask_for_suffix(&self, of: NodeId, at: Position, ctx: u64, out: &mut Effects<RaftMsg>) {
        let msg = RaftMsg::SuffixAsk { term: self.term, at, ctx };
        self.send(of, Channel::Log, msg, self.after_hard(), out);
    }
}
