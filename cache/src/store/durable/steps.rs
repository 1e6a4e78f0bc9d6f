//! Applies the logged [`Step`]s that move slots and number the leaders.
//!
//! In a move, the source group exports its keys as a stream of chunks, and the target imports them. The source then
//! releases the slots, the last chunk lets the target acquire them, and the source garbage-collects its copies.
//! [`partition`](crate::model::partition) has the phases.
//!
//! The state of the steps is saved in two kinds of rows: one [`State`], and one row for each part of a large element
//! that is being imported. Orphans are keys in slots that the group does not serve: they have arrived early, or are not
//! deleted yet.
//!
//! The keyspace keeps the progress of a move in its `share`: the position of garbage collection, and the
//! `import_stream`, which is the stream being imported. A new leader logs a registration, which gives it the next
//! number. A layout's `home` is the group whose log has it.

use bytes::Bytes;
use prost::Message;

use super::cost::removal_cost;
use super::{Durable, ReplyPolicy, Stamp};
use crate::model::error::FormatError;
use crate::model::keyspace::{ExportPhase, ImportStream, Keyspace};
use crate::model::partition::{Export, Import, Layout, Ownership, Phase, SlotSet, Step, StepResult};

/// The contents of the rows, as they were last taken or loaded. Only what differs from them is written.
#[derive(Debug, Default)]
pub(super) struct SlotRows {
    state: State,
    /// The parts of an element that has not arrived completely.
    parts: Vec<Bytes>,
}

/// The saved slots and leaders, with the position of garbage collection and that of the stream being imported.
#[derive(Clone, PartialEq, Message)]
struct State {
    #[prost(message, required, tag = "1")]
    ownership: Ownership,
    #[prost(uint64, optional, tag = "2")]
    orphans_from: Option<u64>,
    #[prost(fixed64, optional, tag = "3")]
    stream: Option<u64>,
    #[prost(uint64, optional, tag = "4")]
    chunk_number: Option<u64>,
    #[prost(uint64, tag = "10")]
    imported_bytes: u64,
}

impl Durable {
    /// Returns what this group's log says about slots and leaders.
    pub fn ownership(&self) -> &Ownership {
        &self.ownership
    }

    /// Returns the memory of the keys that this group has imported in its last move.
    pub(crate) const fn imported_bytes(&self) -> u64 {
        self.imported_bytes
    }

    /// Returns a number that rises with each change of a key. It is equal on all replicas after the same entry.
    pub fn change_count(&self) -> u64 {
        self.lent.as_ref().map_or_else(|| self.keyspace.change_count(), |lent| lent.change_count)
    }

    /// Applies a logged step.
    pub fn step(&mut self, step: Step, stamp: Stamp, reply_policy: ReplyPolicy) -> StepResult {
        self.advance(stamp);
        // A slot cannot leave while a transaction across groups has one of its keys locked.
        if matches!(&step, Step::Advance(layout) if self.must_postpone(layout)) {
            return StepResult::Again;
        }
        let goal = &mut self.ownership.goal;
        match step {
            Step::Assign(span) if span.is_valid() => *goal = goal.with(span),
            Step::Advance(layout) if layout.is_valid() => self.adopt(layout),
            Step::SetGoal(map) if map.is_valid() => *goal = map,
            Step::Assign(_) | Step::SetGoal(_) | Step::Advance(_) => return StepResult::Rejected,
            Step::Export(export) if reply_policy == ReplyPolicy::Collect => return self.export(&export),
            // Another member reads the chunks now, so a stream that this one has begun is obsolete.
            Step::Export(_) => self.keyspace.end_export(),
            Step::Import(import) => return self.import(&import),
            Step::DeleteOrphans(move_number) => return self.delete_orphans(move_number),
            Step::RegisterLeader(epoch) => {
                return StepResult::LeaderNumber(self.ownership.register_leader(epoch));
            }
        }
        StepResult::Done
    }

    /// Estimates [`Self::step`] in the unit of [`Budget`](super::Budget). It changes nothing that is replicated.
    pub(crate) fn step_cost(&mut self, step: &Step, stamp: Stamp) -> u64 {
        match step {
            Step::Export(_) => 16 * self.keyspace.plan_export(stamp.now_ms, ExportPhase::Live).bytes,
            // A part of a large element is only kept. The chunk that completes it pays for decoding all parts.
            Step::Import(Import { chunk, .. }) if chunk.is_partial => 0,
            Step::Import(Import { chunk, .. }) if chunk.number > 0 => {
                64 * self.parts().iter().chain([&chunk.bytes]).map(|part| part.len() as u64).sum::<u64>()
            }
            // Opening a stream also deletes orphan keys.
            Step::Import(_) | Step::DeleteOrphans(_) => {
                self.keyspace.next_orphans().map_or(0, |page| page.entries.into_iter().map(removal_cost).sum())
            }
            _ => 0,
        }
    }

    /// Passes the rows that have changed to `put`. `None` deletes a row.
    pub(super) fn take_slot_rows(&mut self, mut put: impl FnMut(Vec<u8>, Option<Vec<u8>>)) {
        let share = &self.keyspace.share;
        let (stream, chunk_number) =
            share.import_stream.as_ref().map(|import_stream| (import_stream.stream, import_stream.number)).unzip();
        let state = State {
            ownership: self.ownership.clone(),
            orphans_from: share.orphans_from,
            stream,
            chunk_number,
            imported_bytes: self.imported_bytes,
        };
        if state == self.slot_rows.state {
            return;
        }
        put(vec![STATE], Some(state.encode_to_vec()));
        // A part that still has the same buffer is the same part, so its row is up to date.
        let old = &self.slot_rows.parts;
        let parts = self.parts().to_vec();
        let kept = old.iter().zip(&parts).take_while(|(old, new)| old.as_ptr_range() == new.as_ptr_range()).count();
        for index in kept..old.len().max(parts.len()) {
            let key = [[PART].as_slice(), &(index as u32).to_be_bytes()].concat();
            put(key, parts.get(index).map(|part| part.to_vec()));
        }
        self.slot_rows = SlotRows { state, parts };
    }

    /// Restores the state that was loaded from the rows.
    pub(super) fn with_slot_rows(mut self, rows: SlotRows) -> Self {
        let State { ownership, orphans_from, stream, chunk_number, imported_bytes } = rows.state.clone();
        self.adopt(ownership.layout.clone());
        self.keyspace.share.orphans_from = orphans_from;
        self.keyspace.share.import_stream =
            stream.zip(chunk_number).map(|(stream, number)| ImportStream::new(stream, number, rows.parts.clone()));
        Self { ownership, slot_rows: rows, imported_bytes, ..self }
    }

    /// Serves the slots of `layout` from now on, unless it is a late copy of an old one.
    fn adopt(&mut self, layout: Layout) {
        if layout.version > self.ownership.layout.version {
            self.keyspace.set_slots(layout.map.slots_of(layout.home()));
            // This replica will miss the writes to the keys that have left, and they may return.
            self.keyspace.revoke_fills_if(Keyspace::is_foreign);
            self.ownership.layout = layout;
            self.imported_bytes = 0;
        }
    }

    fn export(&mut self, &Export { stream, slots, move_number }: &Export) -> StepResult {
        let chunk = match slots {
            // Only the first export of a stream names the slots.
            Some(span) => {
                let slots = SlotSet::of_span(self.ownership.layout.map.database(), span);
                Some(self.keyspace.begin_export(stream, slots))
            }
            None => {
                let is_released = self.ownership.layout.is_at(move_number, Phase::Released);
                let phase = if is_released { ExportPhase::Final } else { ExportPhase::Live };
                self.keyspace.export(stream, self.clock_ms(), phase)
            }
        };
        chunk.map_or(StepResult::Rejected, StepResult::Chunk)
    }

    fn import(&mut self, Import { move_number, chunk, .. }: &Import) -> StepResult {
        let layout = &mut self.ownership.layout;
        if !layout.is_at(*move_number, Phase::Importing) {
            return StepResult::Rejected;
        }
        let bytes_before = self.keyspace.used_bytes();
        let result = self.keyspace.import(chunk);
        // A chunk can also delete keys: those that are gone at the source, or all of an earlier stream.
        self.imported_bytes = (self.imported_bytes + self.keyspace.used_bytes()).saturating_sub(bytes_before);
        if result == StepResult::Done && chunk.is_last {
            // The source sends the last chunk only after `Released`, so this group goes straight to `Acquired`.
            *layout = layout.next().next();
            self.keyspace.acquire(layout.map.slots_of(layout.home()));
        }
        result
    }

    fn delete_orphans(&mut self, move_number: u64) -> StepResult {
        // A late garbage collection step of an earlier move would delete keys that have not been copied yet.
        if !self.ownership.layout.is_at(move_number, Phase::Released) {
            return StepResult::Rejected;
        }
        self.keyspace.end_export();
        self.keyspace.delete_orphans();
        if self.keyspace.needs_gc() { StepResult::Again } else { StepResult::Done }
    }

    fn parts(&self) -> &[Bytes] {
        self.keyspace.share.import_stream.as_ref().map_or(&[], |import_stream| &import_stream.parts)
    }
}

impl SlotRows {
    /// Loads a row. Returns false if it is of another kind.
    pub(super) fn add(&mut self, key: &[u8], value: &[u8]) -> Result<bool, FormatError> {
        let is_valid = |State { ownership, .. }: &State| ownership.layout.is_valid() && ownership.goal.is_valid();
        match key {
            [STATE] => self.state = State::decode(value).ok().filter(is_valid).ok_or(FormatError("slot map"))?,
            [PART, ..] => self.parts.push(Bytes::copy_from_slice(value)),
            _ => return Ok(false),
        }
        Ok(true)
    }
}

// The first byte of a row's key.
pub(super) const STATE: u8 = 8;
const PART: u8 = 9;
