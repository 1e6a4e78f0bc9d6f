//! Phase 2 at the proposer (Sequence Paxos, Accept).
//!
//! ```text
//!        decided            synced               last
//!  ────────│──────────────────│────────────────────│
//!          │ taken over in 1  │ proposed since     │
//!            `AcceptSync`       `Accept`
//! ```
//! 1. The leader only appends; its own accept runs in parallel with the sends and counts when durable.
//! 2. (P5) Acknowledgements below `synced` decide nothing. Entries of older ballots are decided only when a quorum has
//!    the whole adopted log and has thereby accepted this ballot.
//! 3. (P6) Nothing is proposed after an undecided stop-sign. Proposals wait in a bounded queue.

use std::collections::{BTreeMap, VecDeque};

use triune_storage::{Entry, Epoch, Index, IoSeq, Position};
use triune_transport::{Channel, Nanos, NodeId};

use super::{AcceptOutcome, Paxos, wire::Accept, wire::PaxosMsg};
use crate::parts::{Progress, RoundId, Rounds, ServesReads, Snapshots, State, StateHash, Uncommitted, has_bug, refuse};
use crate::{AdminError, Effect, Effects, EntryKind, Proposal, ProposeError, Role};

#[derive(Clone, Debug)]
pub(super) struct Leader {
    /// All other replicas.
    pub(super) peers: BTreeMap<NodeId, Progress>,
    /// The end of the adopted log.
    pub(super) synced: Index,
    pub(super) heartbeat_at: Nanos,
    pub(super) rounds: Rounds,
    pub(super) uncommitted: Uncommitted,
    /// `Lead` was sent in this ballot, which ends the lease.
    pub(super) lease_void: bool,
    pub(super) snapshots: Snapshots,
}

impl Leader {
    pub(super) fn hash_into(&self, hash: &mut StateHash<'_>) {
        let Self { peers, synced, heartbeat_at: _, rounds, uncommitted, lease_void, snapshots } = self;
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
pub(super) struct Held {
    proposals: VecDeque<Proposal>,
    /// Invariant: the sum of their payloads.
    bytes: usize,
}

impl Held {
    pub(super) fn is_empty(&self) -> bool {
        self.proposals.is_empty()
    }

    /// Queues the proposals that fit, and rejects the rest as busy.
    fn hold(&mut self, proposals: &mut Vec<Proposal>, bytes_max: usize, out: &mut Effects<PaxosMsg>) {
        let fits = |held: usize, more: usize| held == 0 || held + more <= bytes_max;
        let mut kept = 0;
        for proposal in proposals.iter() {
            let more = payload(proposal);
            if !fits(self.bytes, more) {
                break;
            }
            self.bytes += more;
            kept += 1;
        }
        self.proposals.extend(proposals.drain(..kept));
        refuse(proposals, &ProposeError::Busy, out);
    }

    fn take(&mut self, into: &mut Vec<Proposal>) {
        into.extend(self.proposals.drain(..));
        self.bytes = 0;
    }

    /// Rejects the held proposals when the leadership ends. They are in no log.
    pub(super) fn refuse(&mut self, leader: Option<NodeId>, out: &mut Effects<PaxosMsg>) {
        if !self.is_empty() {
            let mut proposals = out.spare_proposals();
            self.take(&mut proposals);
            refuse(&mut proposals, &ProposeError::NotLeader { leader }, out);
            out.recycle_proposals(proposals);
        }
    }

    pub(super) fn hash_into(&self, hash: &mut StateHash<'_>) {
        hash.each(self.proposals.iter(), |hash, Proposal { id, head, sections }| {
            hash.number(id.0);
            hash.bytes(head);
            hash.each(sections.iter(), |hash, section| hash.bytes(section));
        });
    }
}

fn payload(proposal: &Proposal) -> usize {
    proposal.head.len() + proposal.sections.iter().map(bytes::Bytes::len).sum::<usize>()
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
            snapshots: Snapshots::default(),
        }));
        self.follow_configuration();
        for (node, end) in prepare.ends() {
            let agreed = self.log.last_at_most(end.index, end.epoch).index;
            if let Some(peer) = self.lead.as_mut().and_then(|lead| lead.peers.get_mut(&node)) {
                peer.probe(agreed.next());
            }
        }
        // The adopted log may have replaced its own stop-sign.
        let lost = |at: Index| self.configs.iter().all(|(index, _)| *index != at) && at > self.decided;
        if let Some((id, _)) = self.change.take_if(|(_, at)| lost(*at)) {
            out.push(Effect::Admin { id, outcome: Err(AdminError::Unknown) });
        }
        self.transfer.settle(self.leader, out);
        self.reads.adopt();
        self.broadcast_heartbeat(out);
        self.advance_decided(out);
        self.release_held(out);
    }

    /// Whether the adopted log is decided, so that this leader knows all decisions.
    pub(super) fn is_ready(&self) -> bool {
        self.lead.as_ref().is_some_and(|lead| self.decided >= lead.synced)
    }

    /// Whether the log contains an undecided stop-sign.
    pub(super) fn is_stopping(&self) -> bool {
        self.configs.latest().0 > self.decided && !has_bug!(self.cfg, ProposeBehindStopSign)
    }

    pub(super) fn on_propose(&mut self, mut proposals: Vec<Proposal>, out: &mut Effects<PaxosMsg>) {
        let renewing = self.prepare.as_ref().is_some_and(|prepare| prepare.renewing);
        if self.role == Role::Leader && self.transfer.is_under_way() {
            refuse(&mut proposals, &ProposeError::Transferring, out);
        } else if renewing || self.role == Role::Leader && (self.is_stopping() || !self.held.is_empty()) {
            self.held.hold(&mut proposals, self.cfg.uncommitted_bytes_max, out);
        } else if self.role == Role::Leader {
            self.propose(&mut proposals, out);
        } else {
            refuse(&mut proposals, &ProposeError::NotLeader { leader: self.leader }, out);
        }
        out.recycle_proposals(proposals);
        self.advance_decided(out);
    }

    fn propose(&mut self, proposals: &mut Vec<Proposal>, out: &mut Effects<PaxosMsg>) {
        if self.batch.entries.capacity() == 0 {
            self.batch.entries = out.spare_entries();
        }
        self.batch.entries.reserve(proposals.len());
        if let Some(mut lead) = self.lead.take() {
            let next = Position { epoch: self.promised, index: self.log.last().index.next() };
            let bytes_max = self.cfg.uncommitted_bytes_max;
            lead.uncommitted.admit(proposals, next, bytes_max, |entry| self.append(entry), out);
            self.lead = Some(lead);
        }
    }

    /// Proposes the held proposals.
    pub(super) fn release_held(&mut self, out: &mut Effects<PaxosMsg>) {
        if self.role == Role::Leader && !self.is_stopping() && !self.held.is_empty() {
            let mut proposals = out.spare_proposals();
            self.held.take(&mut proposals);
            self.propose(&mut proposals, out);
            out.recycle_proposals(proposals);
            self.advance_decided(out);
        }
    }

    /// Puts an entry at the end of the log and into this step's write.
    pub(super) fn append(&mut self, entry: Entry) {
        self.batch.entries.push(entry.clone());
        self.append_to_log(entry);
    }

    pub(super) fn append_to_log(&mut self, entry: Entry) {
        let index = entry.position.index;
        let config = (entry.kind == EntryKind::Config as u8).then(|| entry.head.clone());
        self.log.append(entry);
        if let Some(head) = config {
            self.note_stop_sign(index, head);
        }
    }

    /// Sends each peer missing entries within its window, and any new decided index.
    pub(super) fn replicate(&mut self, out: &mut Effects<PaxosMsg>) {
        let Some(mut lead) = self.lead.take() else {
            return;
        };
        let Leader { peers, snapshots, synced, .. } = &mut *lead;
        let (base, last, synced) = (self.log.base().index, self.log.last().index, *synced);
        let mut fetches = std::mem::take(&mut self.fetches);
        let send_context = self.send_context();
        for (&node, peer) in peers.iter_mut() {
            if peer.next <= last {
                let append = |peer: &mut Progress, prev, entries| self.accept_msg(peer, synced, prev, entries, false);
                peer.fill(node, &send_context, &self.log, &mut fetches, append, out);
            } else {
                self.sync_empty(node, peer, synced, out);
            }
            self.send_decide(node, peer, synced, out);
            snapshots.drive(&send_context, node, peer, base, &mut fetches, out);
        }
        self.fetches = fetches;
        self.lead = Some(lead);
    }

    /// Sends an empty `AcceptSync`, because an up-to-date peer must still accept the ballot.
    fn sync_empty(&self, node: NodeId, peer: &mut Progress, synced: Index, out: &mut Effects<PaxosMsg>) {
        if peer.state == State::Probe
            && peer.may_send(&self.cfg)
            && let Some(prev) = self.log.position_at(peer.next.prev())
        {
            peer.probed_at = Some(self.now);
            let msg = self.accept_msg(peer, synced, prev, Vec::new(), true);
            self.send(node, Channel::Log, msg, IoSeq::NONE, out);
        }
    }

    pub(super) fn accept_msg(
        &self,
        peer: &mut Progress,
        synced: Index,
        prev: Position,
        entries: Vec<Entry>,
        probe: bool,
    ) -> PaxosMsg {
        peer.commit_sent = self.decided;
        let (ballot, decided, matched) = (self.promised, self.decided, peer.matched);
        PaxosMsg::Accept(Accept { ballot, synced, prev, decided, matched, probe, entries })
    }

    /// `Decide`, as an `Accept` without entries.
    pub(super) fn send_decide(&self, node: NodeId, peer: &mut Progress, synced: Index, out: &mut Effects<PaxosMsg>) {
        if peer.state == State::Replicate
            && peer.commit_sent < self.decided
            && let Some(prev) = self.log.position_at(peer.next.prev())
        {
            let msg = self.accept_msg(peer, synced, prev, Vec::new(), false);
            self.send(node, Channel::Log, msg, IoSeq::NONE, out);
        }
    }

    pub(super) fn broadcast_heartbeat(&mut self, out: &mut Effects<PaxosMsg>) {
        let round = self.reads.next_round(has_bug!(self.cfg, PaxosReadIdReused));
        self.send_heartbeats(round, out);
    }

    pub(super) fn send_heartbeats(&mut self, count: u64, out: &mut Effects<PaxosMsg>) {
        let (ballot, now, decided) = (self.promised, self.now, self.decided);
        let round = self.reads.id(count);
        let next = now.after(self.cfg.heartbeat);
        let Some(lead) = self.lead.as_mut() else {
            return;
        };
        lead.heartbeat_at = next;
        lead.rounds.sent(count, now);
        for (&to, peer) in &lead.peers {
            let decided = decided.min(peer.matched);
            let msg = PaxosMsg::Heartbeat { ballot, decided, matched: peer.matched, round };
            // This replica's promise was durable before any other.
            out.push(Effect::Send { to, channel: Channel::Heartbeat, msg, after: IoSeq::NONE });
        }
    }

    pub(super) fn on_heartbeat_reply(
        &mut self,
        from: NodeId,
        ballot: Epoch,
        round: RoundId,
        silence: Nanos,
        out: &mut Effects<PaxosMsg>,
    ) {
        let current = ballot == self.promised;
        let Some(Leader { peers, rounds, .. }) = self.lead.as_deref_mut().filter(|_| current) else {
            return;
        };
        let Some(peer) = peers.get_mut(&from) else {
            return;
        };
        peer.heard_round(round, silence, rounds, self.now, &self.cfg);
        peer.probe_if_stalled(self.now, &self.cfg);
        self.confirm_reads(out);
    }

    /// Returns a peer's progress if this replica leads in `ballot`.
    fn peer_of_ballot(&mut self, from: NodeId, ballot: Epoch) -> Option<&mut Progress> {
        let current = ballot == self.promised || has_bug!(self.cfg, StaleAccepted);
        self.lead.as_mut().filter(|_| current).and_then(|lead| lead.peers.get_mut(&from))
    }

    pub(super) fn on_accepted(
        &mut self,
        from: NodeId,
        ballot: Epoch,
        outcome: AcceptOutcome,
        out: &mut Effects<PaxosMsg>,
    ) {
        let (now, ends) = (self.now, (outcome.agreed(&self.log), self.log.last().index));
        let Some(peer) = self.peer_of_ballot(from, ballot) else {
            return;
        };
        if peer.answered(from, outcome, ends, now) {
            self.advance_decided(out);
            self.drive_transfer(out);
        }
    }

    /// Decides the entries that a quorum has accepted in this ballot.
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
            let counts = index >= lead.synced || has_bug!(self.cfg, DecideBeforeSynced);
            if index <= self.decided || !counts {
                return;
            }
            self.decide_to(index, out);
            self.drive_reads(out);
        }
    }

    /// What this leader has itself accepted durably.
    fn own_accepted(&self) -> Index {
        if has_bug!(self.cfg, PaxosApplyBeforeDurable) && self.config().is_commit_quorum(|node| node == self.cfg.node) {
            return self.log.last().index;
        }
        if self.io.durable() >= self.accepted_write { self.io.durable_last() } else { Index::ZERO }
    }

    /// A link has reconnected, so frames in flight may be lost (the paper's `PrepareReq`).
    pub(super) fn on_link(&mut self, peer: NodeId, up: bool) {
        let progress = self.lead.as_mut().and_then(|lead| lead.peers.get_mut(&peer));
        if let Some(progress) = progress.filter(|progress| up && progress.state != State::Snapshot) {
            progress.probe(progress.matched.next());
        }
    }
}
