//! Phase 2 at the acceptor and learner (Sequence Paxos, Accept), and what follows from a decision: applying and
//! compaction.
//!
//! ```text
//!   Accept(b, synced, prev, entries, decided)
//!     b < promised ................ replies NotAccepted
//!     b > promised ................ promises b first, because phase 2 may reach acceptors that phase 1 did not
//!     prev is not in the log ...... replies Rejected, with the last position where the logs can agree
//!     otherwise ................... skips known entries, truncates a conflicting suffix, appends the rest
//!     ... and reaches `synced` .... completes AcceptSync: truncates later entries, and accepts b
//! ```
//! 1. (P1) Nothing is accepted below the ballot promised.
//! 2. Acknowledged entries are durable here. The ballot is durably accepted before an undecided entry at or after
//!    `synced` is acknowledged, and before any entry of that ballot is, unless a snapshot covers it.
//! 3. (P5) Only an undecided suffix is truncated.
//! 4. Late, duplicated and reordered messages are harmless. Links may lose messages, and sessions are only a hint.

use triune_storage::{Entry, Epoch, Index, Position};
use triune_transport::{Channel, Nanos, NodeId};

use super::{
    AcceptOutcome, Paxos,
    wire::{Accept, PaxosMsg},
};
use crate::parts::{Fetched, Progress, Repair, Replicates, RoundId, has_bug, release};
use crate::{ConfigEntry, Effect, Effects, EntryKind, FetchId, Role};

impl Paxos {
    /// Follows the sender of a leader message. `matched` is what that leader believes this replica has acknowledged.
    /// Returns false if the sender is deposed, or this replica has lost acknowledged entries.
    pub(super) fn accept_leader(
        &mut self,
        from: NodeId,
        ballot: Epoch,
        matched: Index,
        out: &mut Effects<PaxosMsg>,
    ) -> bool {
        let is_deposed = ballot < self.promised;
        if is_deposed && !has_bug!(self.cfg, AcceptBelowPromised) {
            self.reject_ballot(from, out);
            return false;
        }
        let has_other_proposer = self.role != Role::Follower || self.leader.is_some_and(|leader| leader != from);
        if ballot == self.promised && has_other_proposer {
            tracing::error!(peer = %from, ?ballot, "P2: two proposers use the same ballot");
            return false;
        }

        self.become_follower(ballot.max(self.promised), Some(from), out);
        self.failover.on_leader_contact(from, self.now);
        self.failover.persist_vote_delay(&self.cfg, &mut self.batch);
        // A log shorter than what was acknowledged means that the disk lost data. Votes based on it could elect a
        // leader without committed entries.
        let known_last = self.repair.as_ref().map_or(self.log.last().index, Repair::upto);
        if known_last < matched && !self.amnesia {
            tracing::error!(?matched, last = ?self.log.last(), "this disk lost entries that it had acknowledged");
            self.amnesia = true;
            out.push(Effect::LogLost);
        }
        !self.amnesia
    }

    #[expect(clippy::too_many_arguments, reason = "the fields of one message")]
    pub(super) fn on_heartbeat(
        &mut self,
        from: NodeId,
        ballot: Epoch,
        decided: Index,
        matched: Index,
        round: RoundId,
        lease: Nanos,
        out: &mut Effects<PaxosMsg>,
    ) {
        let is_following = self.accept_leader(from, ballot, matched, out);
        if !is_following {
            return;
        }
        // The logs are known to match only up to `matched`, and a corrupt log may be shorter.
        if decided <= matched && !self.receiver.is_installing() {
            self.decide_to(decided.min(self.log.last().index), out);
        }
        self.drive_repair(out);
        self.request_snapshot(from, out);
        let vote_delay = self.failover.promise(lease, self.now, &self.cfg);
        let msg = PaxosMsg::HeartbeatReply { ballot, round, vote_delay };
        self.send(from, Channel::Heartbeat, msg, self.after_hard_state(), out);
    }

    /// Phase 2b: handles an `Accept` as the top of this file shows.
    pub(super) fn on_accept(&mut self, from: NodeId, accept: Accept, out: &mut Effects<PaxosMsg>) {
        let Accept { ballot, synced, prev, decided, matched, probe, entries } = accept;
        let is_following = self.accept_leader(from, ballot, matched, out);
        if !is_following || self.receiver.is_installing() {
            return;
        }
        if prev.index < self.decided {
            // A late or duplicate message. The leader has every entry decided here.
            self.confirm_decided(from, ballot, out);
            return;
        }
        let unchecked = has_bug!(self.cfg, PaxosNoLogMatch) && prev.index <= self.log.last().index;
        if !unchecked && !self.log.matches(prev) {
            self.reject(from, ballot, prev, out);
            return;
        }

        let last_new = Index(prev.index.0 + entries.len() as u64);
        let needs_reply = probe || !entries.is_empty();
        if !self.append_received(entries) {
            return;
        }

        // Only a log with everything that the leader adopted may accept its ballot. A shorter one could win a later
        // phase 1 with that ballot, and lose chosen entries (P3).
        let is_synced = last_new >= synced || has_bug!(self.cfg, AcceptedBeforeSynced);
        if is_synced && self.accepted < ballot {
            self.truncate_after(last_new);
            self.accept_log(ballot);
        }
        self.decide_to(decided.min(last_new), out);
        if needs_reply {
            self.acknowledge_to(from, ballot, last_new, out);
        }
        self.continue_repair(out);
    }

    /// Rejects an append whose previous position is missing, with a hint where the logs may agree.
    fn reject(&mut self, from: NodeId, ballot: Epoch, prev: Position, out: &mut Effects<PaxosMsg>) {
        if self.repair.is_some() {
            self.repair_after_mismatch(prev, out);
            return;
        }
        let hint = self.log.last_at_most(prev.index, prev.epoch);
        let outcome = AcceptOutcome::Rejected { prev: prev.index, hint };
        self.send(from, Channel::Log, PaxosMsg::Accepted { ballot, outcome }, self.after_hard_state(), out);
    }

    /// Appends new entries, truncating any conflict. Returns whether they were valid.
    pub(super) fn append_received(&mut self, mut entries: Vec<Entry>) -> bool {
        let is_valid = |entry: &Entry| {
            entry.kind != EntryKind::Config as u8
                || ConfigEntry::decode(entry.head.clone()).is_ok_and(|e| !e.config.voters.is_empty())
        };
        let new = self.log.known_count(&entries);
        let Some(first) = entries.get(new).map(|entry| entry.position.index) else {
            return true;
        };
        if first <= self.decided || !entries.iter().skip(new).all(is_valid) {
            tracing::error!(?first, decided = ?self.decided, "rejected entries that conflict with the decided log or contain an invalid configuration");
            return false;
        }

        self.truncate_after(first.prev());
        entries.drain(..new);
        self.append_all(entries);
        self.check_repaired();
        true
    }

    /// Truncates the log after `upto`.
    pub(super) fn truncate_after(&mut self, upto: Index) {
        if upto >= self.log.last().index {
            return;
        }
        let index = upto.next();
        assert!(index > self.decided, "P5: a sync reaches into what is decided");
        self.truncate_log(index);
    }

    /// Acknowledges the decided prefix, which may have come from a log migration instead of this leader.
    ///
    /// The first `Accept` that completes the sync truncates the log after its last entry and ends a repair. Only
    /// `decided` protects migrated entries from that, and a restart or a corrupt log can lower `decided`. So the ballot
    /// is accepted before any of its entries is acknowledged (invariant 2). That is a valid `AcceptSync`: a log that
    /// ends in an entry of this ballot is a prefix of the leader's log and extends beyond `synced`.
    pub(super) fn confirm_decided(&mut self, leader: NodeId, ballot: Epoch, out: &mut Effects<PaxosMsg>) {
        // A snapshot covers the whole decided prefix, so no truncation can remove what is acknowledged here.
        let in_snapshot = self.decided == self.log.base().index;
        if self.repair.is_none() && !in_snapshot && self.log.last().epoch == ballot {
            self.accept_log(ballot);
        }
        self.acknowledge_to(leader, ballot, self.decided, out);
    }

    /// Acknowledges everything ≤ `index` once it is durable. Does nothing during a repair.
    fn acknowledge_to(&self, leader: NodeId, ballot: Epoch, index: Index, out: &mut Effects<PaxosMsg>) {
        if self.repair.is_some() {
            return;
        }
        let msg = PaxosMsg::Accepted { ballot, outcome: AcceptOutcome::Matched(index) };
        self.send(leader, Channel::Log, msg, self.after_hard_state().max(self.io.covers(index)), out);
    }

    /// Raises the decided index, and begins the next configuration if that decides a stop-sign.
    pub(super) fn decide_to(&mut self, index: Index, out: &mut Effects<PaxosMsg>) {
        if index <= self.decided {
            return;
        }
        assert!(index <= self.log.last().index, "G7: a decision beyond the log");
        let in_force = self.configuration().0;
        self.decided = index;
        if let Some(lead) = self.lead.as_mut() {
            lead.uncommitted.commit(index);
        }
        if self.configuration().0 > in_force {
            self.on_stop_sign_decided(out);
        }
    }

    /// Routes fetched entries to the state machine, a follower or a candidate.
    pub(super) fn on_entries(&mut self, req: FetchId, entries: Option<Vec<Entry>>, out: &mut Effects<PaxosMsg>) {
        let entries = match self.apply_fetched(req, entries, out) {
            Fetched::Taken => return,
            // Decided entries are missing from the disk, so this replica cannot continue.
            Fetched::Gone => return self.on_io_failed(out),
            Fetched::NotRequested(entries) => entries,
        };
        if self.suffix_fetch.is_some_and(|fetch| fetch.req == req) {
            self.on_suffix_fetched(req, entries.unwrap_or_default(), out);
            return;
        }
        let Some(mut lead) = self.lead.take() else {
            return;
        };

        if let Some((&node, peer)) = lead.peers.iter_mut().find(|(_, peer)| peer.fetch == Some(req)) {
            let synced = lead.synced;
            let append = |peer: &mut Progress, prev, entries| self.accept_msg(peer, synced, prev, entries);
            peer.on_fetched(node, &self.send_context(), &self.log, entries, append, out);
        }
        self.lead = Some(lead);
    }

    /// Compacts the log after the state machine has durably applied everything ≤ `upto`. Keeps the entries that lagging
    /// followers are likely to need.
    pub(super) fn on_compact(&mut self, upto: Index, out: &mut Effects<PaxosMsg>) {
        let upto = upto.min(self.apply.applied()).min(self.io.durable_last());
        let peers = self.lead.iter().flat_map(|lead| lead.peers.values());
        let recipients = self.snapshot_migration.iter().flat_map(|migration| migration.recipients.values());
        let retained = peers.chain(recipients).filter_map(|peer| peer.retained_index(self.now, &self.cfg));
        let target = self.log.release_target(&self.cfg, upto, retained);
        release(&mut self.log, &mut self.configs, target, out);
    }

    /// Compacts more of the log, because the disk is full.
    pub(super) fn on_force_compact(&mut self, upto: Index, out: &mut Effects<PaxosMsg>) {
        let upto = upto.min(self.apply.applied()).min(self.io.durable_last());
        let peers = self.lead.iter().flat_map(|lead| lead.peers.values());
        let heard = peers.filter(|peer| self.now.since(peer.heard_at) < self.cfg.election_max);
        let target =
            self.log.forced_release_target(&self.cfg, upto, heard.filter_map(Progress::matched_if_replicating));
        release(&mut self.log, &mut self.configs, target, out);
    }

    /// Whether `node` responded to a recent election round.
    pub(super) fn is_reachable(&self, node: NodeId) -> bool {
        self.connectivity.is_reachable(node, self.now, self.cfg.election_min)
    }
}
