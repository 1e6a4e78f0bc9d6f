//! Phase 2 at the proposer (Sequence Paxos, Accept).
//!
//! ```text
//!        decided            synced               last
//!  ────────│──────────────────│────────────────────│
//!          │ from phase 1     │ proposed since     │
//!            `AcceptSync`       `Accept`
//! ```
//! 1. The leader only appends; its own accept runs in parallel with the sends and counts when durable.
//! 2. (P5) Acknowledgements below `synced` decide nothing. Entries of older ballots are decided only when a quorum has
//!    the whole adopted log and has thereby accepted this ballot.
//! 3. (P6) Nothing is proposed after an undecided stop-sign. Proposals wait in a bounded queue.

use std::collections::{BTreeMap, VecDeque};

use bytes::Bytes;
use triune_storage::{Entry, Epoch, Index, IoSeq, Position};
use triune_transport::{Channel, Nanos, NodeId};

use super::{AcceptOutcome, Paxos, prepare::Campaign, wire::Accept, wire::PaxosMsg};
#[cfg(feature = "check")]
use crate::parts::StateHash;
use crate::parts::{
    Audience, LeaseDemand, LogEnds, LogParts, Progress, Replicates, RoundId, Rounds, ServesReads, Snapshots, State,
    Uncommitted, has_bug, reject,
};
use crate::{AdminError, Effect, Effects, Proposal, ProposeError, Role};

/// The state that only a leader has. It is dropped when its ballot ends.
#[derive(Clone, Debug)]
pub(super) struct Leader {
    /// All other replicas.
    pub(super) peers: BTreeMap<NodeId, Progress>,
    /// The end of the adopted log: the best one in the phase-1 quorum.
    pub(super) synced: Index,
    /// When the next heartbeat is due.
    pub(super) heartbeat_at: Nanos,
    pub(super) rounds: Rounds,
    pub(super) uncommitted: Uncommitted,
    /// Whether this leader has asked a successor to campaign (`Lead`). Acceptors then promise without waiting, so the
    /// lease no longer holds.
    pub(super) lease_void: bool,
    pub(super) lease_demand: LeaseDemand,
    pub(super) snapshots: Snapshots,
}

#[cfg(feature = "check")]
impl Leader {
    pub(super) fn hash_into(&self, hash: &mut StateHash<'_>) {
        // No search sends `Input::Lease`.
        let Self { peers, synced, heartbeat_at: _, rounds, uncommitted, lease_void, lease_demand: _, snapshots } = self;
        hash.by_node(peers, |hash, peer| peer.hash_into(hash));
        hash.index(*synced);
        rounds.hash_into(hash);
        uncommitted.hash_into(hash);
        hash.flag(*lease_void);
        snapshots.hash_into(hash);
    }
}

/// Proposals that wait for phase 1 or a stop-sign.
#[derive(Clone, Debug, Default)]
pub(super) struct PendingProposals {
    proposals: VecDeque<Proposal>,
    /// Invariant: the sum of the proposals' payloads.
    bytes: usize,
}

impl PendingProposals {
    pub(super) fn is_empty(&self) -> bool {
        self.proposals.is_empty()
    }

    /// Queues the proposals that fit, and rejects the rest as busy.
    fn push(&mut self, proposals: &mut Vec<Proposal>, bytes_max: usize, out: &mut Effects<PaxosMsg>) {
        let mut kept = 0;
        for proposal in proposals.iter() {
            let more = payload(proposal);
            // A single proposal may exceed the limit, or it could never be made.
            if self.bytes > 0 && self.bytes + more > bytes_max {
                break;
            }
            self.bytes += more;
            kept += 1;
        }
        self.proposals.extend(proposals.drain(..kept));
        reject(proposals, &ProposeError::Busy, out);
    }

    fn take(&mut self, into: &mut Vec<Proposal>) {
        into.extend(self.proposals.drain(..));
        self.bytes = 0;
    }

    /// Rejects the pending proposals when the leadership ends. They are not in any log, so a retry is safe.
    pub(super) fn reject(&mut self, leader: Option<NodeId>, out: &mut Effects<PaxosMsg>) {
        if !self.is_empty() {
            let mut proposals = out.spare_proposals();
            self.take(&mut proposals);
            reject(&mut proposals, &ProposeError::NotLeader { leader }, out);
            out.recycle_proposals(proposals);
        }
    }

    #[cfg(feature = "check")]
    pub(super) fn hash_into(&self, hash: &mut StateHash<'_>) {
        hash.each(self.proposals.iter(), |hash, Proposal { id, head, sections }| {
            hash.number(id.0);
            hash.bytes(head);
            hash.each(sections.iter(), |hash, section| hash.bytes(section));
        });
    }
}

fn payload(proposal: &Proposal) -> usize {
    proposal.head.len() + proposal.sections.iter().map(Bytes::len).sum::<usize>()
}

impl Replicates for Paxos {
    fn log_parts(&mut self) -> LogParts<'_> {
        let Self { cfg, log, configs, decided, apply, io, batch, fetches, receiver, .. } = self;
        LogParts { cfg, log, configs, commit: decided, apply, io, batch, fetches, receiver }
    }

    fn peers(&self) -> Option<impl Iterator<Item = &Progress>> {
        Some(self.lead.as_ref()?.peers.values())
    }

    fn peer(&self, node: NodeId) -> Option<&Progress> {
        self.lead.as_ref()?.peers.get(&node)
    }

    fn peer_mut(&mut self, node: NodeId) -> Option<&mut Progress> {
        self.lead.as_mut()?.peers.get_mut(&node)
    }

    fn on_config_appended(&mut self, index: Index, head: Bytes) {
        self.record_stop_sign(index, head);
    }

    fn has_early_apply_bug(&self) -> bool {
        has_bug!(self.cfg, PaxosApplyBeforeDurable)
    }
}

impl Paxos {
    /// Becomes leader after phase 1, and accepts the adopted log.
    pub(super) fn become_leader(&mut self, out: &mut Effects<PaxosMsg>) {
        assert_eq!(self.role, Role::Candidate, "only a candidate becomes leader");
        let Some(prepare) = self.prepare.take() else {
            unreachable!("a candidate prepares");
        };
        self.role = Role::Leader;
        self.leader = Some(self.cfg.node);
        self.receiver.drop_partial(out);
        self.accept_log(self.promised);
        let last = self.log.last().index;
        self.lead = Some(Box::new(Leader {
            peers: BTreeMap::new(),
            synced: last,
            heartbeat_at: self.now,
            rounds: Rounds::default(),
            uncommitted: Uncommitted::default(),
            lease_void: false,
            lease_demand: LeaseDemand::default(),
            snapshots: Snapshots::default(),
        }));
        self.track_members();

        // The promises say where each acceptor's log ends, so probing starts where the logs can agree.
        for (node, end) in prepare.ends() {
            let agreed = self.log.last_at_most(end.index, end.epoch).index;
            if let Some(peer) = self.lead.as_mut().and_then(|lead| lead.peers.get_mut(&node)) {
                peer.probe(agreed.next());
            }
        }

        // The adopted log may have replaced the stop-sign of a change that this replica proposed earlier.
        let is_replaced = |at: Index| self.configs.iter().all(|(index, _)| *index != at) && at > self.decided;
        if let Some((id, _)) = self.change.take_if(|(_, at)| is_replaced(*at)) {
            out.push(Effect::Admin { id, outcome: Err(AdminError::Unknown) });
        }
        self.transfer.finish(self.leader, out);
        // Reads that this replica had sent to the previous leader now wait for its own heartbeat round.
        self.reads.requeue();
        self.broadcast_heartbeat(out);
        self.advance_decided(out);
        self.propose_pending(out);
    }

    /// Whether the adopted log is decided, so that this leader knows all decisions.
    pub(super) fn knows_all_decisions(&self) -> bool {
        self.lead.as_ref().is_some_and(|lead| self.decided >= lead.synced)
    }

    /// Whether the log contains an undecided stop-sign.
    pub(super) fn has_undecided_stop_sign(&self) -> bool {
        self.configs.latest().0 > self.decided && !has_bug!(self.cfg, ProposeBehindStopSign)
    }

    pub(super) fn on_propose(&mut self, mut proposals: Vec<Proposal>, out: &mut Effects<PaxosMsg>) {
        let is_renewing = self.prepare.as_ref().is_some_and(|prepare| prepare.campaign == Campaign::Renewal);
        // New proposals also queue behind pending ones, to keep their order.
        let must_wait = self.role == Role::Leader && (self.has_undecided_stop_sign() || !self.pending.is_empty());
        let error = self.transfer.propose_error(self.role, self.leader).filter(|_| !is_renewing);
        if let Some(error) = error {
            reject(&mut proposals, &error, out);
        } else if is_renewing || must_wait {
            self.pending.push(&mut proposals, self.cfg.uncommitted_bytes_max, out);
        } else {
            self.propose(&mut proposals, out);
        }
        out.recycle_proposals(proposals);
        self.advance_decided(out);
    }

    fn propose(&mut self, proposals: &mut Vec<Proposal>, out: &mut Effects<PaxosMsg>) {
        if let Some(mut lead) = self.lead.take() {
            self.append_proposals(proposals, self.promised, &mut lead.uncommitted, out);
            self.lead = Some(lead);
        }
    }

    /// Proposes the pending proposals, unless a stop-sign is undecided.
    pub(super) fn propose_pending(&mut self, out: &mut Effects<PaxosMsg>) {
        if self.role == Role::Leader && !self.has_undecided_stop_sign() && !self.pending.is_empty() {
            let mut proposals = out.spare_proposals();
            self.pending.take(&mut proposals);
            self.propose(&mut proposals, out);
            out.recycle_proposals(proposals);
            self.advance_decided(out);
        }
    }

    /// Sends each peer missing entries within its window, and any new decided index.
    pub(super) fn replicate(&mut self, out: &mut Effects<PaxosMsg>) {
        // The leader state is taken out, so that the loop can borrow the rest of `self`.
        let Some(mut lead) = self.lead.take() else {
            return;
        };

        let Leader { peers, snapshots, synced, .. } = &mut *lead;
        let base = self.log.base().index;
        let last = self.log.last().index;
        let synced = *synced;
        let mut fetches = std::mem::take(&mut self.fetches);
        let send_context = self.send_context();
        let ends = LogEnds { last, commit: self.decided, config: self.configs.latest().0 };
        for (&node, peer) in peers.iter_mut() {
            if peer.hold_back(ends, self.now, &self.cfg) {
                continue;
            }
            if peer.next <= last {
                let append = |peer: &mut Progress, prev, entries| self.accept_msg(peer, synced, prev, entries);
                peer.send_appends(node, &send_context, &self.log, &mut fetches, append, out);
            } else {
                self.send_empty_sync(node, peer, synced, out);
            }
            self.send_decide(node, peer, synced, out);
            snapshots.drive(&send_context, node, peer, base, &mut fetches, out);
        }
        self.fetches = fetches;
        self.lead = Some(lead);
    }

    /// Sends an empty `AcceptSync`, because an up-to-date peer must still accept the ballot.
    fn send_empty_sync(&self, node: NodeId, peer: &mut Progress, synced: Index, out: &mut Effects<PaxosMsg>) {
        if peer.state == State::Probe
            && peer.may_send(&self.cfg)
            && let Some(prev) = self.log.position_at(peer.next.prev())
        {
            peer.probed_at = Some(self.now);
            let msg = PaxosMsg::Accept(Accept { probe: true, ..self.next_accept(peer, synced, prev) });
            self.send(node, Channel::Log, msg, IoSeq::NONE, out);
        }
    }

    /// Builds an `Accept` of the entries after `prev`.
    pub(super) fn accept_msg(
        &self,
        peer: &mut Progress,
        synced: Index,
        prev: Position,
        entries: Vec<Entry>,
    ) -> PaxosMsg {
        PaxosMsg::Accept(Accept { entries, ..self.next_accept(peer, synced, prev) })
    }

    /// Builds an empty `Accept` that needs no reply, and records that `peer` is sent the decided index.
    fn next_accept(&self, peer: &mut Progress, synced: Index, prev: Position) -> Accept {
        peer.commit_sent = self.decided;
        Accept {
            ballot: self.promised,
            synced,
            prev,
            decided: self.decided,
            matched: peer.matched,
            probe: false,
            entries: Vec::new(),
        }
    }

    /// Sends the paper's `Decide`, as an `Accept` without entries, if the peer has not been sent the decided index.
    pub(super) fn send_decide(&self, node: NodeId, peer: &mut Progress, synced: Index, out: &mut Effects<PaxosMsg>) {
        if peer.state == State::Replicate
            && peer.commit_sent < self.decided
            && let Some(prev) = self.log.position_at(peer.next.prev())
        {
            let msg = self.accept_msg(peer, synced, prev, Vec::new());
            self.send(node, Channel::Log, msg, IoSeq::NONE, out);
        }
    }

    pub(super) fn broadcast_heartbeat(&mut self, out: &mut Effects<PaxosMsg>) {
        let round = self.reads.next_round(&self.cfg);
        self.send_heartbeats(round, Audience::All, out);
    }

    /// Sends heartbeat round `count`.
    pub(super) fn send_heartbeats(&mut self, count: u64, audience: Audience, out: &mut Effects<PaxosMsg>) {
        let ballot = self.promised;
        let now = self.now;
        let decided = self.decided;
        let round = self.reads.id(count);
        let Some(lead) = self.lead.as_mut() else {
            return;
        };
        if audience == Audience::All {
            lead.heartbeat_at = lead.lease_demand.next_heartbeat(now, &self.cfg);
        }
        lead.rounds.sent(count, now);
        for (&to, peer) in lead.peers.iter().filter(|(_, peer)| audience.includes(peer)) {
            // Beyond `matched`, the acceptor may have other entries, which it must not treat as decided.
            let decided = decided.min(peer.matched);
            let lease = lead.lease_demand.length(peer, now, &self.cfg);
            let msg = PaxosMsg::Heartbeat { ballot, decided, matched: peer.matched, round, lease };
            // No write is pending: this replica's promise was durable before it sent `Prepare`.
            out.push(Effect::Send { to, channel: Channel::Heartbeat, msg, after: IoSeq::NONE });
        }
    }

    pub(super) fn on_heartbeat_reply(
        &mut self,
        from: NodeId,
        ballot: Epoch,
        round: RoundId,
        vote_delay: Nanos,
        out: &mut Effects<PaxosMsg>,
    ) {
        if ballot != self.promised {
            return;
        }
        let Some(Leader { peers, rounds, .. }) = self.lead.as_deref_mut() else {
            return;
        };
        let Some(peer) = peers.get_mut(&from) else {
            return;
        };
        peer.on_round_reply(round, vote_delay, rounds, self.now, &self.cfg);
        if let Some(prev) = peer.begin_loss_probe(&self.log, self.now, &self.cfg) {
            self.send_accept(from, prev, Vec::new(), out);
        }
        self.confirm_reads(out);
        let must_repeat = self.transfer.should_resend_to(from, &self.cfg, self.now);
        if must_repeat {
            self.drive_transfer(out);
        }
    }

    pub(super) fn on_accepted(
        &mut self,
        from: NodeId,
        ballot: Epoch,
        outcome: AcceptOutcome,
        out: &mut Effects<PaxosMsg>,
    ) {
        // A response to an earlier ballot of this replica says nothing about the current log.
        if ballot != self.promised && !has_bug!(self.cfg, StaleAccepted) {
            return;
        }
        let Some(peer) = self.lead.as_mut().and_then(|lead| lead.peers.get_mut(&from)) else {
            return;
        };
        let has_advanced = peer.on_append_outcome(from, outcome, &self.log, self.now);
        if has_advanced {
            self.advance_decided(out);
            self.drive_transfer(out);
        }
    }

    /// Decides the entries that a quorum has accepted in this ballot. A decided stop-sign ends the leadership or begins
    /// a renewal, which ends the loop.
    pub(super) fn advance_decided(&mut self, out: &mut Effects<PaxosMsg>) {
        while self.role == Role::Leader && self.decided < self.log.last().index {
            let Some(lead) = self.lead.as_ref() else {
                return;
            };
            let index = self.config().commit_index(|node| {
                if node == self.cfg.node {
                    self.own_accepted()
                } else {
                    lead.peers.get(&node).map_or(Index::ZERO, |p| p.matched)
                }
            });
            // Below `synced`, an acknowledgement does not show that this ballot was accepted (invariant 2).
            let is_synced = index >= lead.synced || has_bug!(self.cfg, DecideBeforeSynced);
            if index <= self.decided || !is_synced {
                return;
            }
            self.decide_to(index, out);
            self.drive_reads(out);
        }
    }

    /// The last index that this leader has itself accepted durably in its ballot.
    fn own_accepted(&self) -> Index {
        if has_bug!(self.cfg, PaxosApplyBeforeDurable) && self.config().is_commit_quorum(|node| node == self.cfg.node) {
            return self.log.last().index;
        }
        // Until the accepted ballot is durable, a crash would leave these entries under the older one.
        if self.io.durable() >= self.accepted_write { self.io.durable_last() } else { Index::ZERO }
    }

    /// Probes a peer again after its link has reconnected, because frames in flight may be lost (the paper's
    /// `PrepareReq`).
    pub(super) fn on_link(&mut self, peer: NodeId, up: bool) {
        if up
            && let Some(lead) = &mut self.lead
            && let Some(progress) = lead.peers.get_mut(&peer)
        {
            progress.probe_again();
        }
    }
}
