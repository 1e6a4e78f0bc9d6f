//! The leader's side of a command: it is prepared if a store needs that, stamped, and proposed with the turn's batch.
//!
//! Preparing lets the stores add what only the leader knows. Stamping adds the time and a random seed, so that applying
//! is deterministic.
//!
//! 1. The commands and reads of one turn reach the replica together: one write and one round of messages.
//! 2. Stamps never decrease. A new leader starts at or above the highest stamp that it has applied. It rejects
//!    commands until it knows the cluster's time.
//! 3. A batch is proposed in the term in which it was gathered, or not at all.
//! 4. The sender of a command that is not logged gets a rejection. If that is lost, the sender retries the command.

use std::collections::VecDeque;

use bytes::BytesMut;
use triune_consensus::{Index, Input, Proposal, ProposalId, ProposeOutcome, ReadId};
use triune_storage::Epoch;
use triune_transport::{GroupId, NodeId};

use super::Replicator;
use crate::format::command::{Command, ControlOp, ENVELOPE_BYTES, Envelope};
use crate::ids::CommandId;
use crate::machine::forward::{Forward, Rejection};
use crate::machine::queues::{ToGroup, ToPipeline, Turn};

/// What one group has batched in this turn, and who sent the proposals that its replica has not resolved.
#[derive(Debug, Default)]
pub(super) struct Proposals {
    /// The highest log time that this member has stamped or applied in the group.
    pub(super) last_stamp_ms: u64,
    batch: Vec<Proposal>,
    batch_bytes: usize,
    /// The peers that have sent a command of `batch`.
    forwarders: Vec<NodeId>,
    pub(super) reads: Vec<ReadId>,
    /// The sender of each proposal from ID `resolved + 1` on. `None` for one that is resolved out of order.
    senders: VecDeque<Option<Sender>>,
    /// The proposals up to this ID are resolved: the replica has accepted or rejected them, or their senders were
    /// forgotten beyond `SENDERS_MAX`. IDs count from 1.
    resolved: u64,
}

#[derive(Clone, Copy, Debug)]
struct Sender {
    /// The peer, or `None` for this member's own frontend.
    from: Option<NodeId>,
    id: CommandId,
    /// The term in which the stores prepared the command, if they did.
    prepared_in: Option<Epoch>,
}

impl Proposals {
    fn add_sender(&mut self, sender: Sender) -> ProposalId {
        if self.senders.len() == SENDERS_MAX {
            self.take_sender(ProposalId(self.resolved + 1));
        }
        self.senders.push_back(Some(sender));
        ProposalId(self.resolved + self.senders.len() as u64)
    }

    fn take_sender(&mut self, id: ProposalId) -> Option<Sender> {
        let at = usize::try_from(id.0.checked_sub(self.resolved + 1)?).ok()?;
        let sender = self.senders.get_mut(at)?.take();
        while matches!(self.senders.front(), Some(None)) {
            self.senders.pop_front();
            self.resolved += 1;
        }
        sender
    }
}

impl Replicator {
    /// Handles a command that this member's replicator has made itself.
    pub(super) fn propose_local(&mut self, turn: &mut Turn<'_>, command: Command) {
        self.propose(turn, None, command, None);
    }

    /// Handles a command from a frontend, or from the state machine if it was prepared in the term `prepared_in`.
    pub(super) fn propose(
        &mut self,
        turn: &mut Turn<'_>,
        from: Option<NodeId>,
        command: Command,
        prepared_in: Option<Epoch>,
    ) {
        let Envelope { group, id, needs_prepare, .. } = command.envelope;
        // This member has no replica of the group. It sends no rejection, so the sender retries the command later.
        let Some(slot) = self.slots.get_mut(&group) else { return };
        // A prepared command is valid only in the term of its preparation. Any other needs only the current leadership.
        let leads = slot.role.leads_in(prepared_in.unwrap_or(slot.role.epoch));
        let Some(time) = self.clocks.time(turn.now).filter(|_| leads) else {
            // A store may hold locks for a prepared command. The end of a term releases them by itself.
            if leads && prepared_in.is_some() {
                turn.push_group(group, ToGroup::Dropped(id));
            }
            return self.reject(group, from, id, Rejection::NotLeader);
        };
        if needs_prepare && prepared_in.is_none() {
            return turn.push_group(group, ToGroup::Prepare { from, command });
        }
        // A probe can name an index of group 0, which has the member table. A leader must have applied that index
        // before it changes this group's voters, or an old table could revert a change. So a leader that moves its
        // group to other members proposes such a probe. A change of voters may be appended after the probe before that
        // commits, so the index counts from now on.
        if let Ok(Some(ControlOp::Probe(probe))) = ControlOp::decode(&command.head) {
            slot.table_index_min = slot.table_index_min.max(Index(probe.table_index_min));
        }

        let proposals = &mut slot.proposals;
        proposals.last_stamp_ms = time.log_ms.max(proposals.last_stamp_ms);
        let stamped = Envelope {
            needs_prepare: false,
            stamp_ms: proposals.last_stamp_ms,
            wall_offset_ms: time.wall_offset_ms,
            seed: self.rng.draw(),
            ..command.envelope
        };
        // An entry's head is the stamped envelope, a fixed header, followed by the encoded operations. Each has its own
        // allocation. In a shared one, the cached entries of a quiet group would keep those of busy groups alive.
        let mut head = BytesMut::with_capacity(ENVELOPE_BYTES + command.head.len());
        stamped.put(&mut head);
        head.extend_from_slice(&command.head);
        proposals.batch_bytes += command.bytes();
        let id = proposals.add_sender(Sender { from, id, prepared_in });
        proposals.batch.push(Proposal { id, head: head.freeze(), sections: command.sections });
        if let Some(peer) = from.filter(|peer| !proposals.forwarders.contains(peer)) {
            proposals.forwarders.push(peer);
        }
        self.gathered.insert(group);
        if proposals.batch.len() >= BATCH_MAX || proposals.batch_bytes >= BATCH_BYTES_MAX {
            self.submit(turn, group);
        }
    }

    /// Submits the group's batch to its replica.
    pub(super) fn submit(&mut self, turn: &mut Turn<'_>, group: GroupId) {
        let Some(proposals) = self.slots.get_mut(&group).map(|slot| &mut slot.proposals) else { return };
        proposals.batch_bytes = 0;
        let batch = std::mem::take(&mut proposals.batch);
        let reads = std::mem::take(&mut proposals.reads);
        let forwarders = std::mem::take(&mut proposals.forwarders);
        if !batch.is_empty() {
            self.input(turn, group, Input::Propose(batch));
        }
        for disk in forwarders {
            self.input_about(turn, group, disk, |peer| Input::Waiting { peer });
        }
        if !reads.is_empty() {
            self.input(turn, group, Input::Read(reads));
        }
    }

    /// Rejects the gathered commands, because their term is over.
    /// The reads stay for `submit`, because they belong to no term. `batch_bytes` stays too, which at worst submits the
    /// next batch early.
    pub(super) fn reject_batch(&mut self, group: GroupId) {
        let Some(proposals) = self.slots.get_mut(&group).map(|slot| &mut slot.proposals) else { return };
        let batch = std::mem::take(&mut proposals.batch);
        let mut senders = Vec::new();
        for proposal in &batch {
            if let Some(sender) = proposals.take_sender(proposal.id) {
                senders.push(sender);
            }
        }
        for sender in senders {
            self.reject(group, sender.from, sender.id, Rejection::NotLeader);
        }
    }

    /// Handles the replica's verdict on a proposal. Only a rejection is passed on: the sender learns of success by
    /// applying.
    pub(super) fn on_resolved(
        &mut self,
        turn: &mut Turn<'_>,
        group: GroupId,
        id: ProposalId,
        outcome: &ProposeOutcome,
    ) {
        let Some(slot) = self.slots.get_mut(&group) else { return };
        let Some(sender) = slot.proposals.take_sender(id) else { return };
        let ProposeOutcome::Rejected(error) = outcome else { return };
        // A store may hold locks for a prepared command, so it must learn of the rejection. If the term is over, it has
        // already dropped its preparations.
        if sender.prepared_in.is_some_and(|epoch| slot.role.leads_in(epoch)) {
            turn.push_group(group, ToGroup::Dropped(sender.id));
        }
        self.reject(group, sender.from, sender.id, Rejection::of(error));
    }

    /// Records a rejection. Those of one turn are sent as a batch.
    pub(super) fn reject(&mut self, group: GroupId, from: Option<NodeId>, id: CommandId, why: Rejection) {
        self.rejected.entry((from, group)).or_default().push((id, why));
    }

    pub(super) fn send_rejections(&mut self, turn: &mut Turn<'_>) {
        while let Some(((from, group), commands)) = self.rejected.pop_first() {
            match from {
                None => turn.push_pipeline(group, ToPipeline::Rejected(commands)),
                Some(peer) => turn.send(peer, group, &Forward::Rejected(commands)),
            }
        }
    }
}

/// A batch that reaches either limit is submitted before the turn ends.
const BATCH_MAX: usize = 1_024;
const BATCH_BYTES_MAX: usize = 1 << 20;
/// Beyond this the oldest sender is forgotten. It retries its command by itself.
const SENDERS_MAX: usize = 1 << 17;
