//! The Paxos side of log repair. `parts::repair` determines which part of a corrupt log is intact.
//!
//! ```text
//!   replica with a corrupt log                     leader of the promised ballot
//!   Pull (ballot, last intact position) ──►
//!                                       ◄──        Accept, or a snapshot if the entries are compacted
//!   appends without acknowledging, and requests more
//! ```
//! The repair ends when the log has its former length, or a higher ballot is accepted.
//!
//! **Why it is safe.** Let the shadow be this replica with an intact disk, receiving the same messages and sending
//! nothing. A replica may always stay silent, so it is enough that both are in the same state when the repair ends.
//!
//! 1. The intact log stays a prefix of the shadow's log. Entries after a common position have the same effect on both,
//!    and if they truncate or extend the shadow's log, both logs become equal. (The replica may have forgotten
//!    decisions and accept entries from an old leader that the shadow would drop. It then equals a shadow that never
//!    learned them, since migrated entries count towards no quorum. If they ended a configuration, the promised ballot
//!    rejects that leader.)
//! 2. So the logs are equal once this one reaches `upto`, the end of the shadow's log. The entries may come from
//!    accepts, a log migration or a snapshot.
//! 3. The repair also ends when a higher ballot is accepted. `AcceptSync` truncates later entries, and no entry follows
//!    a stop-sign whose ground ballot was not accepted (P6). The shadow may hold decided entries beyond the sync, but
//!    it has not acknowledged them: it would have accepted the ballot first (`follower`, invariant 2).
//! 4. Until then the replica does not promise, acknowledge or campaign. A leader can update it; a candidate proceeds
//!    without it. Its earlier promises and acknowledgements remain valid.
//!
//! Late messages need no special handling, because the shadow would process them too. The promised and accepted ballots
//! are in the hard state. A replica with a corrupt hard state does not start.

use triune_storage::{Entry, Index, IoSeq, Position};
use triune_transport::{Channel, Nanos, NodeId};

use super::{
    Paxos,
    prepare::SuffixFetch,
    wire::{Accept, PaxosMsg},
};
use crate::{Effect, Effects, PullKind};

// The replica under repair.
impl Paxos {
    /// Requests the entries after the intact part, unless a request is pending.
    pub(super) fn drive_repair(&mut self, out: &mut Effects<PaxosMsg>) {
        let timeout = Nanos(self.cfg.heartbeat.0 * 2);
        if self.leader.is_none() || self.receiver.is_installing() {
            return;
        }
        let Some(repair) = &mut self.repair else {
            return;
        };
        if let Some(kind) = repair.try_begin_request(self.now, timeout) {
            self.request_repair_after(self.log.last(), kind, out);
        }
    }

    fn request_repair_after(&self, after: Position, kind: PullKind, out: &mut Effects<PaxosMsg>) {
        if let Some(leader) = self.leader {
            self.send(
                leader,
                Channel::Log,
                PaxosMsg::Pull { ballot: self.promised, after, kind },
                self.after_hard_state(),
                out,
            );
        }
    }

    /// Handles an accept that does not continue this log. One beyond the end is normal replication. A conflicting one
    /// triggers a request from where the logs may agree.
    pub(super) fn repair_after_mismatch(&mut self, prev: Position, out: &mut Effects<PaxosMsg>) {
        if prev.index > self.log.last().index {
            self.drive_repair(out);
        } else {
            self.request_repair_after(self.log.last_at_most(prev.index, prev.epoch), PullKind::Entries, out);
        }
    }

    /// Requests the next batch if an accept brought new entries.
    pub(super) fn continue_repair(&mut self, out: &mut Effects<PaxosMsg>) {
        if let Some(repair) = &mut self.repair {
            repair.on_response(&self.batch);
        }
        self.drive_repair(out);
    }

    /// Ends the repair if the log has reached its former length.
    pub(super) fn check_repaired(&mut self) {
        if self.repair.as_ref().is_some_and(|repair| self.log.last().index >= repair.upto()) {
            self.finish_repair();
        }
    }

    /// Ends the repair, if there is one, and clears its target in this step's write.
    pub(super) fn finish_repair(&mut self) {
        self.truncate_corrupt_suffix();
        if self.repair.take().is_some() {
            tracing::info!(node = %self.cfg.node, group = %self.cfg.group, last = ?self.log.last(), "log repair complete");
            self.batch.hard_state_changed = true;
        }
    }

    /// Truncates the corrupt part in this step's write.
    pub(super) fn truncate_corrupt_suffix(&mut self) {
        if let Some(repair) = self.repair.as_mut() {
            repair.truncate_corrupt_suffix(&mut self.batch);
        }
    }
}

// The leader.
impl Paxos {
    /// Sends a follower under repair the entries after the last position where its log may agree, in addition to normal
    /// replication.
    pub(super) fn serve_repair(&mut self, to: NodeId, after: Position, kind: PullKind, out: &mut Effects<PaxosMsg>) {
        let base = self.log.base().index;
        let now = self.now;
        let Some(peer) = self.lead.as_mut().and_then(|lead| lead.peers.get_mut(&to)) else {
            return;
        };

        peer.heard_at = now;
        if after.index < base {
            peer.need_snapshot(after.index);
            return;
        }

        let prev = self.log.last_at_most(after.index, after.epoch);
        let first = prev.index.next();
        let last = self.log.last().index;
        let mut entries = out.spare_entries();
        let is_empty = kind == PullKind::Probe || first > last;
        if is_empty || self.log.cached(first, last, self.cfg.append_bytes_max, &mut entries).is_some() {
            self.send_accept(to, prev, entries, out);
            return;
        }

        out.recycle(entries);
        let req = self.fetches.next();
        self.suffix_fetch = Some(SuffixFetch { node: to, after: prev, req, is_migration: false });
        let last = last.min(self.log.cache_first().prev());
        out.push(Effect::Fetch { req, first, last, bytes_max: self.cfg.append_bytes_max });
    }

    /// Sends the entries after `prev` and requests a reply, without changing the peer's progress.
    pub(super) fn send_accept(&self, to: NodeId, prev: Position, entries: Vec<Entry>, out: &mut Effects<PaxosMsg>) {
        let Some(lead) = self.lead.as_ref() else {
            return;
        };
        let matched = lead.peers.get(&to).map_or(Index::ZERO, |peer| peer.matched);
        let accept = Accept {
            ballot: self.promised,
            synced: lead.synced,
            prev,
            decided: self.decided,
            matched,
            probe: true,
            entries,
        };
        self.send(to, Channel::Log, PaxosMsg::Accept(accept), IoSeq::NONE, out);
    }
}
