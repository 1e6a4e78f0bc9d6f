//! The values of an owner whose term has ended or is about to, and how the next owner inherits them.
//!
//! A member retains memory-class values after its own term, after a handover from a leader that is about to step down,
//! or from the file of its last shutdown. It offers them by streaming them to a later leader. `Transfers::advance`
//! calls `advance_start` for a new owner, and `advance_offer` for a member with retained values.
//!
//! ```text
//! end of a term ─┐            ┌─ this member is the next owner: it inherits
//! handover ──────┼─▶ retained ┼─ another member is: they are offered to it
//! file ──────────┘            └─ this member stops: file
//! ```
//! 1. Every owner logs a registration before it serves, and the log numbers the registrations.
//! 2. An owner inherits only from the last owner that has served, so the values are the newest. That is the owner just
//!    before it, unless the values themselves list the terms of all owners in between as unserved. Only the member that
//!    led a term lists it, because only it knows that it has not served.
//! 3. Classes change between the registration and the first command, when the owner knows which memory databases are empty.

use bytes::Bytes;
use prost::Message as _;
use tracing::debug;
use triune_transport::{GroupId, Nanos, NodeId};

use super::stream::{Address, Sender, State, leader_address, new_stream};
use super::{STALL_TIMEOUT, Succession, Transfers};
use crate::leader::owner::{Effect, Owner, RetainedValues, Stage, Unanswered};
use crate::leader::router::{Frame, GroupState, Router};
use crate::messages::{ChunkMessage, DurableRequest, FIRST_GROUP, TICK};
use crate::model::keyspace::ExportPhase;
use crate::model::partition::{GROUP_LIMIT, OwnerRegistration, Phase, Reclassify, Step, StepResult};
use crate::{Class, Classes, Keyspace};

/// Retained values in transit to this member.
#[derive(Debug)]
pub(super) struct Arrival {
    from: NodeId,
    stream: u64,
    /// The values so far. `None` once they are complete, and have moved to [`Succession`].
    retained: Option<RetainedValues>,
    last_received_at: Nanos,
    /// The read that shows that this member is up to date, and so can take the leadership without delay.
    catch_up_call: Option<u64>,
}

/// An owner in [`Stage::Starting`].
#[derive(Debug)]
pub(super) struct Start {
    task: Task,
    /// The step in flight in the log.
    call: Option<u64>,
    /// Set if that step has failed.
    pub(super) retry_at: Option<Nanos>,
    /// The members that may have retained values. Each begins its offer before the first frame of its link.
    awaited: Vec<NodeId>,
    /// Until when the owner waits for an offer to begin.
    offer_by: Nanos,
    /// Until when it waits for an offer that has begun.
    complete_by: Nanos,
}

/// What a starting owner does next, after its registration.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Task {
    /// Wait for the values of the previous owner.
    Inherit,
    /// Change the classes of empty databases, if the settings request that. No further offer is accepted.
    Reclassify,
    /// Begin to serve.
    Serve,
}

impl Transfers {
    /// Passes the group's retained values to `write`, as records for [`Self::load`].
    pub(crate) fn save<E>(
        &mut self,
        router: &Router,
        group: GroupId,
        write: &mut impl FnMut(&[u8]) -> Result<(), E>,
    ) -> Result<(), E> {
        let Some(mut retained) = self.successions[group].retained.take() else { return Ok(()) };
        // The file has the same chunks as a stream to another member.
        let mut message = ChunkMessage::of_retained(FILE_STREAM, &mut retained);
        // The file is written even if there are no keys, so that the next owner does not report a loss.
        let mut next = Some(message.chunk.clone()).filter(|_| has_memory_class(router, group));
        while let Some(chunk) = next {
            message.unanswered = if chunk.is_last { retained.unanswered.encode() } else { Vec::new() };
            message.chunk = chunk;
            write(&Frame::with_chunk(group, FILE_EPOCH, message.clone()))?;
            next = retained.keyspace.export(FILE_STREAM, router.time.unix_ms, ExportPhase::Final);
        }
        Ok(())
    }

    /// Loads a record of [`Self::save`]. Returns false if it is invalid.
    pub(crate) fn load(&mut self, router: &mut Router, record: Bytes) -> bool {
        let Ok(Frame { group, chunk: Some(message), .. }) = Frame::decode(record) else { return false };
        if group >= GROUP_LIMIT {
            return false;
        }
        let group = GroupId(group);
        router.by_group.add(group);
        self.add_group(group);
        self.store_chunk(router, group, router.settings.node, &message) == StepResult::Done
    }

    /// Makes a new owner wait for the values of the previous one. `lost` is the previous leader if its connection
    /// broke. It may still be alive, so it is awaited if the group has a memory class. `is_cold` is true in the first
    /// term since this member's start. The other members may then still be loading their files, so the owner waits
    /// longer.
    pub(crate) fn begin_succession(
        &mut self,
        router: &mut Router,
        group: GroupId,
        lost: Option<NodeId>,
        is_cold: bool,
    ) {
        let skipped = lost.filter(|_| !has_memory_class(router, group));
        let Some(owner) = &mut router.by_group[group].owner else { return };
        let succession = &mut self.successions[group];

        let others = router.members.iter().map(|member| member.node).filter(|node| *node != router.settings.node);
        let awaited = others.filter(|node| Some(*node) != skipped).collect();
        let [offer_by, complete_by] =
            if is_cold { COLD_WAITS } else { WARM_WAITS }.map(|wait| router.time.now.after(wait));
        succession.start =
            Some(Start { task: Task::Inherit, call: None, retry_at: None, awaited, offer_by, complete_by });
        owner.transfer.stage = Stage::Starting;
        succession.handed_over = None;
    }

    /// Retains the values of an owner whose term ends, and drops all transfers of that term.
    pub(crate) fn end_succession(&mut self, router: &mut Router, group: GroupId) {
        router.record_unanswered(group);
        let owner = &mut router.by_group[group].owner;
        let succession = &mut self.successions[group];
        // The registration of a starting owner may be in the log. Its number must not keep the next owner from these
        // values.
        if let (Some(owner), Some(retained)) = (&owner, &mut succession.retained)
            && owner.transfer.stage == Stage::Starting
        {
            retained.unserved_epochs.push(owner.epoch);
        }
        if let Some(retained) = owner.as_mut().and_then(Owner::retain_values) {
            succession.retained = Some(retained);
        }
        if let Some(Start { call: Some(call), .. }) = succession.start.take() {
            router.cancel(call);
        }
        succession.handover = None;
        succession.offer = None;
        succession.arrival = None;
        succession.imported_at = None;
    }

    /// Takes the next step of a starting owner: its registration, the wait for values, the classes, and the start of
    /// service.
    pub(super) fn advance_start(&mut self, router: &mut Router, group: GroupId) {
        let GroupState { owner: Some(owner), downlinks, epoch, ownership, .. } = &mut router.by_group[group] else {
            return;
        };
        let succession = &mut self.successions[group];
        let Some(start) = &mut succession.start else { return };
        let now = router.time.now;
        let awaits_log = start.call.is_some() || start.retry_at.is_some_and(|at| now < at);
        // The owner has no keyspace until it has applied the entries of earlier terms.
        if owner.values().is_none() || awaits_log {
            return;
        }

        let Some(owner_number) = owner.transfer.owner_number else {
            let classes = router.settings.classes.unwrap_or(Classes::ALL_DURABLE);
            // The first registration in group 0 decides which databases of a new cluster are in the memory class.
            let memory_databases = classes.to_field().filter(|_| group == FIRST_GROUP);
            let registration = OwnerRegistration { epoch: *epoch, memory_databases };
            debug!(node = router.settings.node.0, group = group.0, epoch, "registering a new cache owner");
            return self.take_start_step(router, group, Step::RegisterOwner(registration));
        };

        // The result of the registration can arrive before the list of owners that includes it. Owner 1 needs no such
        // list.
        if owner_number > 1 && ownership.owner_number < owner_number {
            return;
        }

        let is_newest = |retained: &RetainedValues| retained.are_newest_for(owner_number, ownership);
        let is_arriving = succession.arrival.iter().flat_map(|arrival| &arrival.retained).any(is_newest);
        // Owner 1 has no predecessor. A member that has opened its link has already begun its offer, if it has one.
        let may_be_offered = owner_number > 1 && start.awaited.iter().any(|node| !downlinks.contains_key(node));
        if succession.retained.as_ref().is_some_and(|retained| !is_newest(retained)) {
            succession.retained = None;
        }
        if start.task == Task::Inherit {
            let may_come = (is_arriving && now < start.complete_by) || (may_be_offered && now < start.offer_by);
            if succession.retained.is_none() && may_come {
                return;
            }
            start.task = Task::Reclassify;
            succession.arrival = None;
            if succession.retained.is_none() && owner_number > 1 {
                let reason = if is_arriving { "they did not arrive in time" } else { "no member offered them" };
                debug!(
                    node = router.settings.node.0,
                    group = group.0,
                    owner_number,
                    reason,
                    "cache owner starting without the previous values"
                );
                self.report_loss(router, group);
            }
        }

        if let Some(change) = self.wanted_change(router, group, owner_number) {
            return self.take_start_step(router, group, Step::Reclassify(change));
        }
        report_kept_classes(router, group);
        let succession = &mut self.successions[group];
        succession.start = None;
        if let Some(owner) = &mut router.by_group[group].owner {
            owner.inherit(&router.settings, succession.retained.take());
        }
        router.share_memory();
    }

    /// Sends a step of the starting owner to the log, for this term only. A registration that followed the next owner's
    /// would count as a later owner, and keep all others from inheriting.
    fn take_start_step(&mut self, router: &mut Router, group: GroupId, step: Step) {
        let request = DurableRequest::InTerm(router.by_group[group].epoch, Box::new(DurableRequest::Step(step)));
        let call = router.request(group, request);
        if let Some(start) = &mut self.successions[group].start {
            start.call = Some(call);
            start.retry_at = None;
        }
    }

    /// The change of classes that the settings request, if one is possible now. Only empty databases can change: the
    /// log checks the durable ones, and this checks the others.
    fn wanted_change(&self, router: &Router, group: GroupId, owner_number: u64) -> Option<Reclassify> {
        let Succession { start, retained, .. } = &self.successions[group];
        let layout = &router.by_group[group].ownership.layout;
        let is_due = start.as_ref()?.task == Task::Reclassify && group == FIRST_GROUP;
        let has_keys = |db| retained.as_ref().is_some_and(|retained| retained.keyspace.has_keys(db));
        let classes = layout.classes().changed_to(router.settings.classes?, has_keys);
        (is_due && classes != layout.classes() && layout.is_all_in_first_group()).then(|| Reclassify {
            owner_number,
            version: layout.version,
            memory_databases: classes.to_field(),
        })
    }

    fn report_loss(&mut self, router: &mut Router, group: GroupId) {
        // A group that is only about to get its first slots has had no values.
        let is_chosen = router.layout.phase() == Phase::Planned && router.layout.map.slots_of(group).count() == 0;
        if has_memory_class(router, group) && !is_chosen {
            let classes = router.layout.classes();
            self.memory_losses += 1;
            router.effects.push(Effect::Warn(format!(
                "the keys of cache databases {classes} in group {} are lost, because the previous leader did not hand \
                 them over; only the databases that --cache-memory-databases does not name are durable",
                group.0
            )));
        }
    }

    /// Offers the retained values to a later leader, and drops them once that one has them or has begun without them.
    pub(super) fn advance_offer(&mut self, router: &mut Router, group: GroupId) {
        let now = router.time.now;
        let succession = &mut self.successions[group];
        if succession.arrival.as_ref().is_some_and(|arrival| now.since(arrival.last_received_at) >= STALL_TIMEOUT) {
            succession.arrival = None;
        }

        let Some(retained) = &mut succession.retained else { return };
        let is_successor = |to: &Address| to.epoch > retained.epoch && to.node != router.settings.node;
        let Some(to) = leader_address(router, group).filter(is_successor) else { return };
        let stream = new_stream(router);
        let mut offer = succession
            .offer
            .take()
            .unwrap_or_else(|| Sender::new(now, to, ChunkMessage::of_retained(stream, retained)));
        offer.fill(&router.time, &mut retained.keyspace, Some(&retained.unanswered));

        if matches!(offer.state, State::Complete | State::Failed) {
            let reason =
                if offer.state == State::Complete { "the new owner has them" } else { "the new owner rejected them" };
            debug!(
                node = router.settings.node.0,
                group = group.0,
                owner = to.node.0,
                reason,
                "dropping the retained values"
            );
            succession.retained = None;
        } else {
            self.transmit(router, &mut offer);
            self.successions[group].offer = Some(offer);
        }
    }

    /// Imports a chunk of a handover at a follower, or of an offer at the leader. Returns `None` if it gets no ack now.
    pub(super) fn import_retained(
        &mut self,
        router: &mut Router,
        group: GroupId,
        from: NodeId,
        message: &ChunkMessage,
    ) -> Option<StepResult> {
        let GroupState { owner, leader, .. } = &router.by_group[group];
        let Succession { start, arrival, retained, .. } = &self.successions[group];
        let is_offer = owner.is_some();
        let is_new = arrival.as_ref().is_none_or(|arrival| arrival.stream != message.chunk.stream);
        // Only the current leader may hand over. If this member does not know that leader yet, the chunk is
        // retransmitted.
        if !is_offer && *leader != Some(from) {
            return None;
        }
        // A leader that has stopped waiting has begun without the values. A follower that is stopping cannot lead.
        let is_too_late =
            if is_offer { start.as_ref().is_none_or(|start| start.task != Task::Inherit) } else { self.is_stopping };
        if is_too_late {
            return Some(StepResult::Rejected);
        }
        // Of several offers, only the one from the latest owner matters. Of its copies, the one that has been through
        // the most terms is needed.
        let offered = (message.owner_number, message.unserved_epochs.len());
        let mut known = arrival.iter().flat_map(|arrival| &arrival.retained).chain(retained);
        if is_offer && is_new && known.any(|known| (known.owner_number, known.unserved_epochs.len()) >= offered) {
            return None;
        }

        // A member under memory pressure has no space for another member's values. A few are still accepted, so that an
        // empty cache does not delay a leadership transfer.
        let mut arrived = arrival.iter().flat_map(|arrival| &arrival.retained);
        if router.is_short_of_memory
            && !is_new
            && arrived.any(|arrived| arrived.keyspace.exceeds(PRESSURE_ARRIVAL_BYTES_MAX))
        {
            self.successions[group].arrival = None;
            return Some(StepResult::Rejected);
        }

        let result = self.store_chunk(router, group, from, message);
        if result != StepResult::Done {
            return Some(result);
        }
        // The first chunk of a handover gets its ack only when this member has applied all that is committed, and
        // so can lead without delay. `on_succession_result` sends that ack.
        if is_new && !is_offer {
            let call = router.request(group, DurableRequest::CatchUp);
            self.successions[group].arrival.as_mut()?.catch_up_call = Some(call);
        }
        self.successions[group].arrival.as_ref()?.catch_up_call.is_none().then_some(result)
    }

    /// Handles the result of a starting owner's step, or of a successor's catch-up read.
    pub(super) fn on_succession_result(&mut self, router: &mut Router, group: GroupId, call: u64, result: &StepResult) {
        let owner = &mut router.by_group[group].owner;
        let succession = &mut self.successions[group];
        if let (Some(start), Some(owner)) = (&mut succession.start, owner)
            && start.call == Some(call)
        {
            start.call = None;
            start.retry_at = None;
            match result {
                StepResult::OwnerNumber(owner_number) => owner.transfer.owner_number = Some(*owner_number),
                StepResult::Done if start.task == Task::Reclassify => start.task = Task::Serve,
                _ => start.retry_at = Some(router.time.now.after(TICK)),
            }
        }
        if let Some(&mut Arrival { from, stream, ref mut catch_up_call, .. }) = succession.arrival.as_mut()
            && *catch_up_call == Some(call)
        {
            *catch_up_call = None;
            // This is the delayed ack for chunk 0. It requests chunk 1, or rejects the stream with `None`.
            self.send_ack(router, from, stream, (*result == StepResult::Done).then_some(1));
        }
    }

    /// Adds a chunk to the arriving values. The first chunk of a stream replaces any other arrival.
    fn store_chunk(&mut self, router: &Router, group: GroupId, from: NodeId, message: &ChunkMessage) -> StepResult {
        let succession = &mut self.successions[group];
        let epoch = &router.by_group[group].epoch;
        let stream = message.chunk.stream;
        let arrival = match &mut succession.arrival {
            Some(arrival) if arrival.stream == stream => arrival,
            arrival if message.chunk.number == 0 => {
                let mut keyspace = Keyspace::new(message.seed);
                keyspace.set_limit(router.settings.maxmemory, router.settings.policy);
                let retained = RetainedValues {
                    keyspace,
                    unanswered: Unanswered::default(),
                    owner_number: message.owner_number,
                    epoch: *epoch,
                    unserved_epochs: message.unserved_epochs.clone(),
                };
                arrival.insert(Arrival {
                    from,
                    stream,
                    retained: Some(retained),
                    last_received_at: router.time.now,
                    catch_up_call: None,
                })
            }
            _ => return StepResult::Rejected,
        };

        arrival.last_received_at = router.time.now;
        // The stream is complete, and the sender retransmits its last chunk because the ack was lost.
        let Some(retained) = &mut arrival.retained else { return StepResult::Done };
        retained.keyspace.perform_evictions();
        retained.unanswered.merge(&message.unanswered);
        let result = retained.keyspace.import(&message.chunk);
        if result == StepResult::Done && message.chunk.is_last {
            // Until now the imported keys have counted as orphans, and garbage collection would delete them.
            retained.keyspace.acquire(retained.keyspace.slots());
            succession.retained = arrival.retained.take();
            succession.offer = None;
        }
        result
    }
}

/// Whether the group can have keys in memory databases.
fn has_memory_class(router: &Router, group: GroupId) -> bool {
    // Only the log of group 0 says that a move has ended. Until this member has that state, a move in another group's
    // layout may be long over, and is ignored.
    let layout = &router.layout;
    let moving = layout.moving.filter(|_| !router.awaits_first_owner());
    let is_involved = moving.is_some_and(|span| [span.group(), layout.source()].contains(&group));
    layout.classes().has(Class::Memory) && (is_involved || layout.map.slots_of(group).count() > 0)
}

/// Warns if the classes still differ from the settings, and says what to do.
fn report_kept_classes(router: &mut Router, group: GroupId) {
    let layout = &router.by_group[group].ownership.layout;
    if let Some(wanted) = router.settings.classes.filter(|wanted| group == FIRST_GROUP && *wanted != layout.classes()) {
        let remedy = if layout.is_all_in_first_group() {
            "only an empty database can change its class; empty the others"
        } else {
            "classes change only while group 0 has all slots; run `triune slots gather`"
        };
        let is_unbound = router.settings.bindings.databases().any(|db| layout.classes().of(db) == Class::Durable);
        let bindings = if is_unbound { "; until then, --cache-bind has no effect in a durable database" } else { "" };
        router.effects.push(Effect::Warn(format!(
            "--cache-memory-databases is {wanted}, but the cluster's memory databases are {}: {remedy}, then \
                 restart the leader{bindings}",
            layout.classes()
        )));
    }
}

/// A member under memory pressure rejects a handover or an offer once more than this has arrived.
const PRESSURE_ARRIVAL_BYTES_MAX: u64 = 1 << 20;
/// How long a new owner waits for an offer, and for its end. Clients wait meanwhile.
const WARM_WAITS: [Nanos; 2] = [Nanos::from_millis(100), Nanos::from_secs(1)];
/// How long the first owner after a start waits for an offer, and for its end. Clients expect `LOADING` then.
const COLD_WAITS: [Nanos; 2] = [Nanos::from_secs(1), Nanos::from_secs(300)];
/// The stream ID and the term in the frames of a saved file, which needs neither.
const FILE_STREAM: u64 = 0;
const FILE_EPOCH: u64 = 0;
