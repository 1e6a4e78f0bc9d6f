//! Phase 1, discovery (paper, section 4: steps f.1.1 to l.1.2): the prospective leader makes a quorum promise a new
//! epoch, learns their histories, and adopts the best.
//!
//! ```text
//!   prospective leader                         follower
//!                 ◀── CEPOCH(f.p) ──           agrees to follow
//!   makes f.p := e' durable
//!                 ── NEWEPOCH(e') ──▶          if e' > f.p and no other leader is active: makes f.p := e' durable
//!                 ◀── ACK-E(f.a, summary) ──
//!   waits for a quorum of every possibly active configuration
//!   if another history is better than its own:
//!                 ── Pull(after) ──▶
//!                 ◀── History(entries) ──      in batches
//!   begins synchronization
//! ```
//!
//! | function | state |
//! |--|--|
//! | `become_prospective` | Candidate, requests promises |
//! | `on_new_epoch` | Follower, promised |
//! | `break_tie` | Candidate, retries in the next epoch |
//! | `choose_history` | Candidate: asks more voters, pulls, or begins synchronization |
//! | `on_pull`, `on_history` | Follower sends its history, Candidate appends it |
//!
//! 1. A replica promises an epoch to one leader, durably before it replies. A leader's own promise counts once durable
//!    (Z1, Z2).
//! 2. The best history has the greatest (f.a, last zxid), in this order (l.1.2; Z3). f.a first: a history that ends
//!    with a later zxid may be the remains of an older leader.
//! 3. A crash while copying a better history is safe. f.a changes only when the copy is complete, so the replica never
//!    claims more than it has. It truncates only entries that the best history is seen to lack, and those are not
//!    committed. Invariant 5 depends on that: a replica must not forget a committed change that it has acknowledged.
//! 4. A corrupt history is never chosen, but its replica's promise counts: it blocks older leaders and rivals for this
//!    epoch. Two conditions must hold. The promises form an election quorum, and the replicas with unknown histories
//!    could not have committed anything alone. A replica whose history never reached a configuration lost nothing under
//!    it. Without corruption, the first condition implies the second.
//! 5. A leader knows every configuration that may be active. It needs promises from a quorum of the newest one known to
//!    be committed, and of each later one in the best history. A change that committed without its knowledge was
//!    acknowledged by a quorum of the previous configuration, so it is in the best history (reconfiguration paper,
//!    section 4).
//!
//! Deviations: ACK-E carries a [`HistorySummary`]; the follower remembers whom it promised.

use std::collections::{BTreeMap, BTreeSet};

use triune_storage::{Entry, Epoch, Index, IoSeq, Position};
use triune_transport::{Channel, Nanos, NodeId};

use super::wire::{HistorySummary, LeaderPhase, SUMMARY_RANGES_MAX, SyncId, ZabMsg};
use super::{Cepoch, EpochAck, Following, Leader, Phase, Pulling, Stage, Zab, zxid::last_common};
use crate::parts::{CampaignKind, Repair, explain, has_bug};
use crate::{Configuration, Effect, Effects, FetchId, PullKind, Role};

/// A batch of this follower's history that is being read for the prospective leader.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Serving {
    pub(super) req: FetchId,
    pub(super) after: Position,
}

// The prospective leader.
impl Zab {
    /// Step l.1.1: requests promises for `epoch`, which is above all known ones.
    pub(super) fn become_prospective(&mut self, epoch: Epoch, kind: CampaignKind, out: &mut Effects<ZabMsg>) {
        assert!(epoch > self.accepted, "Z2: an epoch is promised once");
        self.clear_leader_state(out);
        tracing::debug!(?epoch, last = ?self.log.last(), "campaigning: requesting promises");
        self.role = Role::Candidate;
        self.look = None;
        self.stop_following(out);
        self.accept_epoch(epoch, self.cfg.node);
        self.failover.clear_vote_delay();
        self.timer.restart(self.now, &self.cfg);
        let promise_write = if has_bug!(self.cfg, ZabEpochReused) { IoSeq::NONE } else { self.io.next() };
        let lead = Leader::new(epoch, promise_write, self.now, self.now.after(self.cfg.heartbeat));
        self.lead = Some(Box::new(Leader { lifted: kind == CampaignKind::Transfer, ..lead }));
        self.request_promises(out);
        self.choose_history(out);
    }

    /// Sends NEWEPOCH to all voters that did not respond yet.
    pub(super) fn request_promises(&mut self, out: &mut Effects<ZabMsg>) {
        let mut voters = self.possible_voters();
        let Some(lead) = self.lead.as_ref() else {
            return;
        };
        voters.extend(lead.asked.iter().copied());
        voters.retain(|node| !lead.epoch_acks.contains_key(node));
        for node in voters {
            self.request_promise(node, out);
        }
    }

    pub(super) fn request_promise(&self, node: NodeId, out: &mut Effects<ZabMsg>) {
        if let Some(lead) = self.lead.as_ref() {
            // Once a quorum has promised, this is the only leader of the epoch, so a late follower need not wait
            // either.
            let msg = ZabMsg::NewEpoch { epoch: lead.epoch, lifted: lead.lifted || self.is_elected() };
            self.send(node, Channel::Vote, msg, lead.own_write, out);
        }
    }

    /// Handles f.1.1 at the leader (l.3.3): a replica asks to follow.
    pub(super) fn on_cepoch(&mut self, from: NodeId, cepoch: Cepoch, out: &mut Effects<ZabMsg>) {
        if self.look.is_some() {
            // CEPOCH is also the response to this replica's pre-vote (`Look`).
            self.on_look_response(from, cepoch, out);
            return;
        }
        let Some(lead) = self.lead.as_ref() else {
            return;
        };
        if !self.is_possible_member(from) {
            return;
        }

        let accepted = cepoch.accepted;
        if accepted <= lead.epoch {
            // In discovery all voters were asked, and are asked again with each ping.
            if self.is_elected() {
                self.request_promise(from, out);
            }
        } else {
            // The peer promised a failed leader and cannot follow in this epoch, so start a new one. This includes an
            // observer that promised as a voter, which would otherwise never learn of its demotion.
            tracing::debug!(peer = %from, epoch = ?accepted, "stepping down: a peer promised a newer epoch");
            self.become_prospective(accepted.next(), CampaignKind::Election, out);
        }
    }

    /// Steps down if a peer has promised an epoch above this leader's.
    pub(super) fn on_outdated(&mut self, accepted: Epoch, out: &mut Effects<ZabMsg>) {
        if self.lead.as_ref().is_some_and(|lead| accepted > lead.epoch) {
            tracing::debug!(epoch = ?accepted, "stepping down: a peer promised a newer epoch");
            self.become_leaderless(out);
        }
    }

    /// Handles ACK-E (step f.1.2) at the leader.
    pub(super) fn on_ack_epoch(&mut self, from: NodeId, epoch: Epoch, ack: EpochAck, out: &mut Effects<ZabMsg>) {
        let Some(lead) = self.lead.as_mut().filter(|lead| lead.epoch == epoch) else {
            return;
        };

        if let Some(peer) = lead.peers.get_mut(&from) {
            peer.progress.heard_at = self.now;
        }

        let repairing = ack.repairing > Index::ZERO;
        lead.epoch_acks.insert(from, ack);
        match lead.phase {
            Phase::Discovery => self.choose_history(out),
            // The best history is corrupt. The next candidate proceeds without it.
            Phase::Pulling(Pulling { source, .. }) if source == from && repairing => {
                tracing::debug!(peer = %from, "campaign abandoned: the newest history is corrupt");
                self.become_leaderless(out);
            }
            Phase::Pulling(_) => {}
            Phase::Synchronization | Phase::Broadcast => self.synchronize_with(from, out),
        }
    }

    /// Step l.1.2: adopts the best history once all required quorums have promised.
    pub(super) fn choose_history(&mut self, out: &mut Effects<ZabMsg>) {
        let Some(lead) = self.lead.as_ref().filter(|lead| lead.phase == Phase::Discovery) else {
            return;
        };
        if self.io.durable() < lead.own_write {
            return;
        }

        let own = self.history_summary();
        let me = self.cfg.node;
        let promised: BTreeMap<NodeId, &HistorySummary> =
            lead.epoch_acks.iter().filter(|(_, ack)| ack.promised).map(|(node, ack)| (*node, &ack.summary)).collect();
        // The best intact history of a follower, if it is better than this replica's own (invariants 2 and 4).
        let intact = promised.iter().filter(|(node, _)| self.repair_target_of_peer(**node) == Index::ZERO);
        let best = intact.max_by_key(|(node, summary)| (rank(summary), **node));
        let best = best.filter(|(_, summary)| rank(summary) > rank(&own)).map(|(node, summary)| (*node, *summary));
        let history = best.map_or(&own, |(_, summary)| summary);
        let needed = configs_needed(promised.values().copied().chain([&own]), history);
        if !needed.iter().any(|(_, config)| config.is_voter(me)) {
            tracing::debug!("campaign abandoned: this replica is not a voter in a newer configuration");
            // A newly learned configuration removed its vote. It abandons the campaign, so that it can follow the new
            // voters' leader.
            self.become_leaderless(out);
            return;
        }

        let has_promised = |node: NodeId| node == me || promised.contains_key(&node);
        let suffices = |(index, config): &(Index, Configuration)| {
            // Histories that this replica has not seen must be unable to have committed anything alone (invariant 4). A
            // corrupt one is unknown if it reached this configuration's entry. The initial configuration has index 0,
            // which as a repair target means intact, so the bound is at least 1.
            let is_unknown = |node| !has_promised(node) || self.repair_target_of_peer(node) >= (*index).max(Index(1));
            config.is_election_quorum(has_promised) && !config.is_commit_quorum(is_unknown)
        };
        if !needed.iter().all(suffices) {
            let voters: BTreeSet<NodeId> =
                needed.iter().flat_map(|(_, config)| &config.voters).copied().filter(|node| *node != me).collect();
            self.request_promises_from_new_voters(&voters, out);
            return;
        }

        match best.map(|(node, summary)| (node, summary.clone())) {
            Some((node, summary)) if !has_bug!(self.cfg, ZabOwnHistory) => self.pull(node, &summary, out),
            _ => self.begin_synchronization(out),
        }
    }

    /// The follower's repair target, or zero if its history is intact.
    fn repair_target_of_peer(&self, node: NodeId) -> Index {
        let lead = self.lead.as_ref().filter(|_| !has_bug!(self.cfg, ZabHoleCounts));
        lead.and_then(|lead| lead.epoch_acks.get(&node)).map_or(Index::ZERO, |ack| ack.repairing)
    }

    /// Requests promises from the voters of configurations that were learned from the responses.
    fn request_promises_from_new_voters(&mut self, voters: &BTreeSet<NodeId>, out: &mut Effects<ZabMsg>) {
        let known = self.possible_voters();
        let Some(lead) = self.lead.as_mut() else {
            return;
        };
        let new: Vec<NodeId> =
            voters.iter().copied().filter(|node| !known.contains(node) && !lead.asked.contains(node)).collect();
        lead.asked.extend(&new);
        for node in new {
            self.request_promise(node, out);
        }
    }

    /// Begins to adopt the history of `source`.
    fn pull(&mut self, source: NodeId, summary: &HistorySummary, out: &mut Effects<ZabMsg>) {
        tracing::debug!(peer = %source, last = ?summary.last, "copying the newest history before leading");
        // The summary omits the epochs below its commit, so this is only a lower bound. Later entries stay.
        let common = last_common(&self.log, self.known_common(summary), &summary.runs);
        if let Some(lead) = self.lead.as_mut() {
            lead.phase = Phase::Pulling(Pulling {
                source,
                common,
                last: summary.last,
                progressed_at: self.now,
                request: PullKind::Entries,
            });
            lead.since = self.now;
        }
        self.track_members();
        self.pull_next(PullKind::Entries, out);
    }

    /// A committed position that both histories must contain.
    fn known_common(&self, summary: &HistorySummary) -> Position {
        let own = self.committed_position();
        if self.log.matches(summary.committed) { own.max(summary.committed) } else { own }
    }

    fn committed_position(&self) -> Position {
        self.log.position_at(self.commit).expect("the log reaches down to the commit")
    }

    /// Requests the next batch, or proceeds once the history is complete.
    pub(super) fn pull_next(&mut self, kind: PullKind, out: &mut Effects<ZabMsg>) {
        let now = self.now;
        let committed = self.committed_position();
        let Some(lead) = self.lead.as_mut() else {
            return;
        };
        let Phase::Pulling(pulling) = &mut lead.phase else {
            return;
        };
        // A snapshot raises the commit, whether it was installed or declined.
        pulling.common = pulling.common.max(committed);
        let after = pulling.common;
        if after == pulling.last {
            self.truncate_after(after.index);
            self.begin_synchronization(out);
            return;
        }
        pulling.progressed_at = now;
        pulling.request = kind;
        let source = pulling.source;
        let epoch = lead.epoch;
        self.send(source, Channel::Vote, ZabMsg::Pull { epoch, after, kind }, self.after_hard_state(), out);
    }

    /// Appends a batch of the best history, and requests the next.
    pub(super) fn on_history(
        &mut self,
        from: NodeId,
        epoch: Epoch,
        prev: Position,
        entries: Vec<Entry>,
        out: &mut Effects<ZabMsg>,
    ) {
        let Some(pulling) = self.pulling().filter(|_| epoch == self.accepted) else {
            return;
        };
        let batch_end = entries.last().map_or(prev, |entry| entry.position);
        let is_next_batch = pulling.source == from && prev >= pulling.common && batch_end <= pulling.last;
        // Of several probes that have found one loss, only the first resends the request.
        let is_late_probe = entries.is_empty() && pulling.request != PullKind::Probe;
        if !is_next_batch || is_late_probe || self.receiver.is_installing() {
            return;
        }
        // A source without a snapshot starts at its base, which this history may not reach.
        if !self.log.matches(prev) {
            self.abandon_pull(out);
            return;
        }
        if !self.append_received(entries) {
            return;
        }
        if let Some(Leader { phase: Phase::Pulling(pulling), .. }) = self.lead.as_deref_mut() {
            pulling.common = batch_end;
        }
        self.pull_next(PullKind::Entries, out);
    }

    /// The progress of this prospective leader, if it is copying a better history.
    pub(super) fn pulling(&self) -> Option<Pulling> {
        match self.lead.as_ref()?.phase {
            Phase::Pulling(pulling) => Some(pulling),
            _ => None,
        }
    }
}

/// The sort key of histories (l.1.2).
const fn rank(summary: &HistorySummary) -> (Epoch, Position) {
    (summary.current, summary.last)
}

/// The configurations of which a quorum must promise: the newest known to be committed, and all above it in the history
/// chosen.
fn configs_needed<'a>(
    summaries: impl Iterator<Item = &'a HistorySummary>,
    history: &HistorySummary,
) -> Vec<(Index, Configuration)> {
    let newest = summaries.filter_map(|summary| summary.configs.first()).max_by_key(|(index, _)| *index);
    let mut needed: Vec<(Index, Configuration)> = newest.cloned().into_iter().collect();
    let committed = newest.map_or(Index::ZERO, |(index, _)| *index);
    needed.extend(history.configs.iter().filter(|(index, _)| *index > committed).cloned());
    needed
}

// The follower.
impl Zab {
    /// Step f.1.2: promises the epoch, if it is above all promised ones and no other leader is heard from.
    pub(super) fn on_new_epoch(&mut self, from: NodeId, epoch: Epoch, lifted: bool, out: &mut Effects<ZabMsg>) {
        let accepted = self.accepted;
        let log_rejection =
            |reason: &str| tracing::debug!(candidate = %from, ?epoch, ?accepted, reason, "vote rejected");
        if self.amnesia || self.receiver.is_installing() {
            tracing::debug!(candidate = %from, ?epoch, reason = self.log_problem(), "vote rejected");
            return;
        }
        if epoch < self.accepted {
            log_rejection("this replica already promised a newer epoch");
            self.send(from, Channel::Vote, ZabMsg::Outdated { accepted: self.accepted }, self.after_hard_state(), out);
            return;
        }
        if epoch > self.accepted {
            if lifted || !self.has_other_active_leader(from) {
                tracing::debug!(candidate = %from, ?epoch, "vote granted");
                self.accept_epoch(epoch, from);
                self.become_follower(from, epoch, out);
            } else {
                log_rejection(explain::LEADER_ACTIVE);
            }
            return;
        }

        // This epoch was already promised, to the sender or to a rival.
        match self.follow.as_ref().filter(|follow| follow.is(from, epoch)) {
            // The response was lost or is late. A retransmission that waited for a write could name entries that TRUNC
            // removes meanwhile.
            Some(follow) if follow.stage == Stage::Promised && self.io.durable() == self.after_all_writes() => {
                self.ack_epoch(out);
            }
            Some(follow) if follow.stage == Stage::Asked => self.become_follower(from, epoch, out),
            Some(_) => {}
            None if self.is_elected() => log_rejection("this replica has won this epoch"),
            // Either the sender has won against the rival that got this promise, or it got the promise itself and this
            // replica stopped following it.
            None if lifted || self.promised == Some(from) || has_bug!(self.cfg, ZabPromiseTwice) => {
                // The message may be a late one of the loser, so the winner's lease must outlast the change of sides.
                self.failover.keep_promise(from, &self.cfg);
                self.become_follower(from, epoch, out);
            }
            None => {
                log_rejection("this replica already promised this epoch to another candidate");
                self.break_tie(from, out);
            }
        }
    }

    /// Ends a split vote with `rival`, which requests promises in this candidate's epoch. The one with the lower ID
    /// begins the next epoch, which the other then promises. Histories do not matter, because the winner pulls the
    /// best.
    ///
    /// Both first get a quarter of the minimum election timeout, because a third replica may still decide the vote. A
    /// candidate that left the epoch could not follow its winner.
    fn break_tie(&mut self, rival: NodeId, out: &mut Effects<ZabMsg>) {
        let Some(lead) = self.lead.as_ref().filter(|lead| lead.phase == Phase::Discovery) else {
            return;
        };
        let has_asked = self.io.durable() >= lead.own_write;
        let is_overdue = has_asked && self.now.since(lead.since) >= Nanos(self.cfg.election_min.0 / 4);
        if is_overdue && self.cfg.node < rival {
            tracing::debug!(%rival, epoch = ?lead.epoch, "the vote is split");
            self.become_prospective(lead.epoch.next(), CampaignKind::Election, out);
        }
    }

    /// Promises `epoch` to `leader` (f.p := epoch). The promise becomes durable with this step's write.
    pub(super) fn accept_epoch(&mut self, epoch: Epoch, leader: NodeId) {
        assert!(epoch > self.accepted, "Z2: epochs never decrease");
        self.accepted = epoch;
        self.promised = Some(leader);
        if !has_bug!(self.cfg, ZabEpochReused) || leader != self.cfg.node {
            self.batch.hard_state_changed = true;
        }
        if has_bug!(self.cfg, ZabEpochBeforeHistory) && leader != self.cfg.node {
            self.current = epoch;
        }
    }

    /// Follows the leader of the promised epoch, and sends it ACK-E with a new synchronization id.
    pub(super) fn become_follower(&mut self, leader: NodeId, epoch: Epoch, out: &mut Effects<ZabMsg>) {
        assert_eq!(epoch, self.accepted, "only the epoch promised is followed");
        assert_ne!(leader, self.cfg.node, "a replica does not follow itself");
        if self.lead.is_some() {
            tracing::debug!(%leader, ?epoch, "stepping down: following another candidate");
        }
        self.clear_leader_state(out);
        self.role = Role::Follower;
        self.look = None;
        let sync = SyncId(self.next_round());
        self.record_leader_contact(leader);
        let leader_phase =
            self.follow.as_ref().filter(|f| f.leader == leader && f.epoch == epoch).map(|f| f.leader_phase);
        let leader_phase = leader_phase.unwrap_or(LeaderPhase::Prospective);
        self.stop_following(out);
        self.follow =
            Some(Following { stage: Stage::Promised, sync, leader_phase, ..Following::new(leader, epoch, self.now) });
        self.ack_epoch(out);
    }

    fn ack_epoch(&self, out: &mut Effects<ZabMsg>) {
        let Some(Following { leader, epoch, sync, .. }) = self.follow else {
            return;
        };
        let promised = self.promised == Some(leader) || has_bug!(self.cfg, ZabPromiseTwice);
        let repairing = self.repair.as_ref().map_or(Index::ZERO, Repair::upto);
        let msg = ZabMsg::AckEpoch { epoch, sync, promised, repairing, summary: Box::new(self.history_summary()) };
        self.send(leader, Channel::Vote, msg, self.after_all_writes(), out);
    }

    /// Summarizes this replica's history for ACK-E.
    pub(super) fn history_summary(&self) -> HistorySummary {
        let committed = self.committed_position();
        HistorySummary {
            current: self.current,
            last: self.log.last(),
            committed,
            runs: self.log.runs_above(committed.index, SUMMARY_RANGES_MAX),
            configs: self.possible_configs().cloned().collect(),
        }
    }

    /// Sends the prospective leader the entries after `after`.
    pub(super) fn on_pull(
        &mut self,
        from: NodeId,
        epoch: Epoch,
        after: Position,
        kind: PullKind,
        out: &mut Effects<ZabMsg>,
    ) {
        let has_promised =
            self.follow.as_ref().is_some_and(|follow| follow.is(from, epoch) && follow.stage == Stage::Promised);
        if !has_promised {
            return;
        }
        self.serve_pull(from, after, kind, out);
        // `check_sync` would repeat the promise, and discard the read or the upload. Without either it must still do so,
        // because the prospective leader may have missed the latest ACK-E.
        if self.serving.is_some() || self.upload.is_some() {
            self.record_sync_progress();
        }
    }

    /// Responds from the cache, or starts a read or an upload.
    fn serve_pull(&mut self, to: NodeId, after: Position, kind: PullKind, out: &mut Effects<ZabMsg>) {
        if kind == PullKind::Probe && self.serving.is_some() {
            return;
        }
        if after.index < self.log.base().index && !self.apply.has_lost_state() {
            // The entries were compacted away, so the prospective leader gets a snapshot first.
            self.start_upload(to, after.index, out);
            return;
        }

        // Without a state there is no snapshot. The whole log is enough for a candidate that has the entries before it.
        let after = after.max(self.log.base());
        self.drop_upload(out);
        if !self.log.matches(after) {
            return;
        }

        let first = after.index.next();
        let last = self.log.last().index;
        let mut entries = out.spare_entries();
        if kind == PullKind::Probe || self.log.cached(first, last, self.cfg.append_bytes_max, &mut entries).is_some() {
            self.send_history(to, after, entries, out);
            return;
        }

        out.recycle(entries);
        if first <= last {
            let req = self.fetches.next();
            self.serving = Some(Serving { req, after });
            let last = last.min(self.log.cache_first().prev());
            out.push(Effect::Fetch { req, first, last, bytes_max: self.cfg.append_bytes_max });
        }
    }

    /// Sends fetched entries to the prospective leader. Returns false, and leaves `entries` alone, if they were fetched
    /// for another purpose.
    pub(super) fn on_history_read(
        &mut self,
        req: FetchId,
        entries: &mut Option<Vec<Entry>>,
        out: &mut Effects<ZabMsg>,
    ) -> bool {
        let Some(Serving { after, .. }) = self.serving.take_if(|serving| serving.req == req) else {
            return false;
        };
        if let Some(entries) = entries.take()
            && self.log.matches(after)
            && self.log.confirms(after.index.next(), &entries)
            && let Some(Following { leader, stage: Stage::Promised, .. }) = self.follow
        {
            self.send_history(leader, after, entries, out);
        }
        true
    }

    pub(super) fn send_history(&self, to: NodeId, prev: Position, entries: Vec<Entry>, out: &mut Effects<ZabMsg>) {
        self.send(to, Channel::Log, ZabMsg::History { epoch: self.accepted, prev, entries }, IoSeq::NONE, out);
    }
}
