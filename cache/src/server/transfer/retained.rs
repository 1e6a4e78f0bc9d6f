//! The values of an owner whose term has ended or is about to, and how the next owner inherits them.
//!
//! ```text
//! end of a term ─┐            ┌─ this member is the next owner: it inherits
//! handover ──────┼─▶ retained ┼─ another member is: they are offered to it
//! file ──────────┘            └─ this member stops: file
//! ```
//! 1. Every owner logs a claim before it serves, and the log numbers the claims.
//! 2. Owner *n* + 1 inherits only from owner *n*. Nobody has served in between, so the values are the newest.
//! 3. Classes change between the claim and the first command, when the owner knows which memory databases are empty.

use bytes::Bytes;
use prost::Message as _;
use triune_transport::{GroupId, Nanos, NodeId};

use super::parcel::{Address, ChunkMessage, Sender, State};
use super::{STALL_TIMEOUT, Succession};
use crate::partition::{Claim, Reclassify, Step, StepResult};
use crate::server::link::Frame;
use crate::server::owner::{Owner, Stage, Unanswered};
use crate::server::shard::{FIRST, Shard};
use crate::server::{DurableRequest, Effect, Server, TICK};
use crate::{Class, Classes, Keyspace};

#[derive(Debug)]
pub(in crate::server) struct RetainedValues {
    pub(in crate::server) keyspace: Keyspace,
    pub(in crate::server) unanswered: Unanswered,
    pub(in crate::server) owner_number: u64,
    /// The term in which this member got them. They are offered to the leaders of later terms.
    pub(in crate::server) epoch: u64,
}

/// Retained values on their way to this member.
#[derive(Debug)]
pub(super) struct Arrival {
    from: NodeId,
    stream: u64,
    /// `None` once it is complete.
    retained: Option<RetainedValues>,
    heard_at: Nanos,
    /// The read that shows that this member is up to date, and so can take the leadership without delay.
    check: Option<u64>,
}

/// An owner in [`Stage::Starting`].
#[derive(Debug)]
pub(super) struct Start {
    task: Task,
    /// The step that is on its way through the log.
    call: Option<u64>,
    /// Set if that step has failed.
    pub(super) retry_at: Option<Nanos>,
    /// The members that may have retained values. Each offers them before it opens its link.
    awaited: Vec<NodeId>,
    offer_by: Nanos,
    complete_by: Nanos,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Task {
    Inherit,
    /// No further offer is accepted.
    Reclassify,
    Serve,
}

impl Server {
    /// Starts no further scripts, and kills those that are slow and have not written. Returns whether
    /// [`Self::save`] would find all values. If not, go on with the events and call it again.
    pub fn prepare_save(&mut self) -> bool {
        self.for_each_owner(Owner::end_scripts);
        !self.shards.owners().any(Owner::has_lent_values)
    }

    /// Ends all terms and passes the values to `write`, as records for [`Self::load`]. O(keys).
    ///
    /// The values that a script is using are left out: see [`Self::prepare_save`].
    ///
    /// # Errors
    /// The first error of `write`.
    pub fn save<E>(&mut self, mut write: impl FnMut(&[u8]) -> Result<(), E>) -> Result<(), E> {
        for group in self.groups() {
            self.set_leader(group, None, 0);
            let Some(mut retained) = self.shards[group].succession.retained.take() else { continue };
            let mut message = ChunkMessage::of_all(0, &mut retained.keyspace, retained.owner_number);
            // Even without keys, the file shows that none were lost.
            let mut next = Some(message.chunk.clone()).filter(|_| self.has_memory_class(group));
            while let Some(chunk) = next {
                message.unanswered = if chunk.is_last { retained.unanswered.encode() } else { Vec::new() };
                message.chunk = chunk;
                write(&Frame::with_chunk(group, 0, message.clone()))?;
                next = retained.keyspace.export(0, self.time.unix_ms, true);
            }
        }
        Ok(())
    }

    /// Takes the next record of [`Self::save`], before any other input. Returns false if it is invalid. A group's
    /// values are used only if all its records arrive.
    pub fn load(&mut self, record: Bytes) -> bool {
        let Ok(Frame { group, chunk: Some(message), .. }) = Frame::decode(record) else { return false };
        self.shards.has(GroupId(group))
            && self.store_chunk(GroupId(group), self.settings.node, &message) == StepResult::Done
    }

    /// `lost` is the previous leader if its connection broke. `is_cold` is true in the first term since the start.
    pub(in crate::server) fn begin_succession(&mut self, group: GroupId, lost: Option<NodeId>, is_cold: bool) {
        let Shard { owner: Some(owner), succession, .. } = &mut self.shards[group] else { return };
        if self.settings.keeps_values {
            let others = self.members.iter().map(|member| member.node).filter(|node| *node != self.settings.node);
            let awaited = others.filter(|node| Some(*node) != lost).collect();
            let [offer_by, complete_by] =
                if is_cold { COLD_WAITS } else { WARM_WAITS }.map(|wait| self.time.now.after(wait));
            succession.start =
                Some(Start { task: Task::Inherit, call: None, retry_at: None, awaited, offer_by, complete_by });
            owner.transfer.stage = Stage::Starting;
        }
        succession.handed_over = None;
    }

    pub(in crate::server) fn end_succession(&mut self, group: GroupId) {
        self.note_unanswered(group);
        let Shard { owner, succession, .. } = &mut self.shards[group];
        if let Some(retained) = owner.as_mut().and_then(Owner::retain_values) {
            succession.retained = Some(retained);
        }
        self.effects.extend(succession.start.take().and_then(|start| start.call).map(Effect::Cancel));
        (succession.handover, succession.offer, succession.arrival, succession.imported_at) = (None, None, None, None);
    }

    pub(super) fn advance_start(&mut self, group: GroupId) -> Option<()> {
        let Shard { owner, succession, downlinks, epoch, .. } = &mut self.shards[group];
        let (start, owner, now) = (succession.start.as_mut()?, owner.as_mut()?, self.time.now);
        owner.values()?;
        if start.call.is_some() || start.retry_at.is_some_and(|at| now < at) {
            return None;
        }
        let Some(owner_number) = owner.transfer.owner_number else {
            let classes = self.settings.classes.unwrap_or(Classes::ALL_DURABLE);
            let memory_databases = classes.to_field().filter(|_| group == FIRST);
            let claim = Claim { epoch: *epoch, memory_databases, ..Claim::default() };
            return self.take_start_step(group, Step::Claim(claim));
        };
        let is_newest = |retained: &RetainedValues| retained.owner_number.checked_add(1) == Some(owner_number);
        let is_arriving = succession.arrival.iter().flat_map(|arrival| &arrival.retained).any(is_newest);
        let may_be_offered = owner_number > 1 && start.awaited.iter().any(|node| !downlinks.contains_key(node));
        succession.retained.take_if(|retained| !is_newest(retained));
        if start.task == Task::Inherit {
            let may_come = is_arriving && now < start.complete_by || may_be_offered && now < start.offer_by;
            if succession.retained.is_none() && may_come {
                return None;
            }
            (start.task, succession.arrival) = (Task::Reclassify, None);
            if succession.retained.is_none() && owner_number > 1 {
                self.report_loss(group);
            }
        }
        if let Some(change) = self.wanted_change(group, owner_number) {
            return self.take_start_step(group, Step::Reclassify(change));
        }
        self.report_kept_classes(group);
        let Shard { owner, succession, .. } = &mut self.shards[group];
        succession.start = None;
        owner.as_mut()?.inherit(&self.settings, succession.retained.take());
        self.share_memory();
        Some(())
    }

    fn take_start_step(&mut self, group: GroupId, step: Step) -> Option<()> {
        let call = self.request(group, DurableRequest::Step(step));
        let start = self.shards[group].succession.start.as_mut()?;
        (start.call, start.retry_at) = (Some(call), None);
        None
    }

    /// The log checks the durable databases, and this checks the others.
    fn wanted_change(&self, group: GroupId, owner_number: u64) -> Option<Reclassify> {
        let Succession { start, retained, ownership, .. } = &self.shards[group].succession;
        let (layout, is_due) = (&ownership.layout, start.as_ref()?.task == Task::Reclassify && group == FIRST);
        let has_keys = |db| retained.as_ref().is_some_and(|retained| retained.keyspace.has_keys(db));
        let classes = layout.classes().changed_to(self.settings.classes?, has_keys);
        (is_due && classes != layout.classes() && layout.is_all_in_first_group()).then(|| Reclassify {
            owner_number,
            version: layout.version,
            memory_databases: classes.to_field(),
        })
    }

    /// Whether the group can have keys in memory databases.
    fn has_memory_class(&self, group: GroupId) -> bool {
        // Only the log of group 0 says that a move has ended.
        let layout = &self.transfers.layout;
        let moving = layout.moving.filter(|_| !self.awaits_first_owner());
        let is_involved = moving.is_some_and(|span| [span.group(), layout.source()].contains(&group));
        layout.classes().has(Class::Memory) && (is_involved || layout.map.slots_of(group).count() > 0)
    }

    fn report_loss(&mut self, group: GroupId) {
        if self.has_memory_class(group) {
            let classes = self.transfers.layout.classes();
            self.counters.memory_losses += 1;
            self.effects.push(Effect::Warn(format!(
                "the keys of cache databases {classes} in group {} are lost, because the previous leader did not hand \
                 them over; only the databases that --cache-memory-databases does not name are durable",
                group.0
            )));
        }
    }

    fn report_kept_classes(&mut self, group: GroupId) {
        let layout = &self.shards[group].succession.ownership.layout;
        if let Some(wanted) = self.settings.classes.filter(|wanted| group == FIRST && *wanted != layout.classes()) {
            let remedy = if layout.is_all_in_first_group() {
                "only an empty database can change its class; empty the others"
            } else {
                "classes change only while group 0 has all slots; run `triune slots move 0-16383 --to 0`"
            };
            let is_unbound = self.settings.bindings.databases().any(|db| layout.classes().of(db) == Class::Durable);
            let bindings =
                if is_unbound { "; until then, --cache-bind has no effect in a durable database" } else { "" };
            self.effects.push(Effect::Warn(format!(
                "--cache-memory-databases is {wanted}, but the cluster's memory databases are {}: {remedy}, then \
                 restart the leader{bindings}",
                layout.classes()
            )));
        }
    }

    /// Offers the retained values to a later leader, and drops them once that one has them or has begun without them.
    pub(super) fn advance_offer(&mut self, group: GroupId) -> Option<()> {
        let (now, succession) = (self.time.now, &mut self.shards[group].succession);
        succession.arrival.take_if(|arrival| now.since(arrival.heard_at) >= STALL_TIMEOUT);
        let epoch = succession.retained.as_ref()?.epoch;
        let is_heir = |to: &Address| to.epoch > epoch && to.node != self.settings.node;
        let (to, stream) = (self.leader_address(group).filter(is_heir)?, self.new_stream());
        let succession = &mut self.shards[group].succession;
        let RetainedValues { keyspace, unanswered, owner_number, .. } = succession.retained.as_mut()?;
        let mut offer = succession
            .offer
            .take()
            .unwrap_or_else(|| Sender::new(now, to, ChunkMessage::of_all(stream, keyspace, *owner_number)));
        offer.fill(&self.time, keyspace, Some(unanswered));
        if matches!(offer.state, State::Complete | State::Failed) {
            succession.retained = None;
        } else {
            self.transmit(&mut offer);
            self.shards[group].succession.offer = Some(offer);
        }
        Some(())
    }

    /// Takes a chunk of a handover at a follower, or of an offer at the leader.
    pub(super) fn import_retained(
        &mut self,
        group: GroupId,
        from: NodeId,
        message: &ChunkMessage,
    ) -> Option<StepResult> {
        let Shard { owner, succession: Succession { start, arrival, retained, .. }, leader, .. } = &self.shards[group];
        let (is_offer, is_new) =
            (owner.is_some(), arrival.as_ref().is_none_or(|arrival| arrival.stream != message.chunk.stream));
        if !is_offer && *leader != Some(from) {
            return None;
        }
        if if is_offer {
            start.as_ref().is_none_or(|start| start.task != Task::Inherit)
        } else {
            self.transfers.is_stopping
        } {
            return Some(StepResult::Refused);
        }
        let mut known = arrival.iter().flat_map(|arrival| &arrival.retained).chain(retained);
        if is_offer && is_new && known.any(|known| known.owner_number >= message.owner_number) {
            return None;
        }
        let result = self.store_chunk(group, from, message);
        if result != StepResult::Done {
            return Some(result);
        }
        if is_new && !is_offer {
            let call = self.request(group, DurableRequest::CatchUp);
            self.shards[group].succession.arrival.as_mut()?.check = Some(call);
        }
        self.shards[group].succession.arrival.as_ref()?.check.is_none().then_some(result)
    }

    pub(super) fn on_succession_result(&mut self, group: GroupId, call: u64, result: &StepResult) {
        let Shard { owner, succession, .. } = &mut self.shards[group];
        if let (Some(start), Some(owner)) = (&mut succession.start, owner)
            && start.call.take_if(|pending| *pending == call).is_some()
        {
            start.retry_at = None;
            match result {
                StepResult::OwnerNumber(owner_number) => owner.transfer.owner_number = Some(*owner_number),
                StepResult::Done if start.task == Task::Reclassify => start.task = Task::Serve,
                _ => start.retry_at = Some(self.time.now.after(TICK)),
            }
        }
        if let Some(&mut Arrival { from, stream, ref mut check, .. }) = succession.arrival.as_mut()
            && check.take_if(|check| *check == call).is_some()
        {
            self.send_receipt(from, stream, (*result == StepResult::Done).then_some(1));
        }
    }

    fn store_chunk(&mut self, group: GroupId, from: NodeId, message: &ChunkMessage) -> StepResult {
        let (Shard { succession, epoch, .. }, stream) = (&mut self.shards[group], message.chunk.stream);
        let arrival = match &mut succession.arrival {
            Some(arrival) if arrival.stream == stream => arrival,
            arrival if message.chunk.number == 0 => {
                let mut keyspace = Keyspace::new(message.seed);
                keyspace.set_limit(self.settings.maxmemory, self.settings.policy);
                let retained = RetainedValues {
                    keyspace,
                    unanswered: Unanswered::default(),
                    owner_number: message.owner_number,
                    epoch: *epoch,
                };
                arrival.insert(Arrival { from, stream, retained: Some(retained), heard_at: self.time.now, check: None })
            }
            _ => return StepResult::Refused,
        };
        arrival.heard_at = self.time.now;
        let Some(retained) = &mut arrival.retained else { return StepResult::Done };
        retained.keyspace.make_room();
        retained.unanswered.merge(&message.unanswered);
        let result = retained.keyspace.import(&message.chunk);
        if result == StepResult::Done && message.chunk.is_last {
            retained.keyspace.acquire(retained.keyspace.slots());
            (succession.retained, succession.offer) = (arrival.retained.take(), None);
        }
        result
    }
}

/// How long a new owner waits for an offer, and for its end. Clients are held meanwhile.
const WARM_WAITS: [Nanos; 2] = [Nanos::from_millis(100), Nanos::from_secs(1)];
/// The same after a start of the cluster, when clients expect `LOADING`.
const COLD_WAITS: [Nanos; 2] = [Nanos::from_secs(1), Nanos::from_secs(300)];
