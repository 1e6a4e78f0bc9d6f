//! Copies the keys of migrating slots to another keyspace while commands continue.
//!
//! The first pass scans the tables. Each further pass sends the keys that changed during the one before. When little is
//! left, the caller stops the commands and requests the rest. This is the pre-copy of Clark et al., "Live Migration of
//! Virtual Machines" (2005). A key travels with its deadline: all groups and members share one clock. A large key
//! travels in row batches, and after those only its changed rows do (`large_keys/`).
//!
//! The keys travel as a stream of numbered [`Chunk`]s. The sender calls [`Keyspace::begin_export`] and then
//! [`Keyspace::export`], and keeps its state in an [`ExportStream`]. The receiver calls [`Keyspace::import`].

use std::collections::BTreeSet;
use std::mem;

use prost::Message;

use super::export_stream::ExportStream;
use super::large_keys::{LargeKey, ROW_BATCH_BYTES};
use super::marks::Mark;
use super::record::Record;
use super::saved::{load_element, validate};
use super::share::{ImportStream, Page};
use super::{Entry, Keyspace, field_names};
use crate::model::databases::DATABASES;
use crate::model::error::FormatError;
use crate::model::partition::{Chunk, SlotSet, StepResult};
use crate::model::table::Item;
use crate::model::value::{Field, Row, Value};

/// One key in a stream, one row batch of it, or its mark. A stream is a sequence of these, each with its length.
#[derive(Clone, PartialEq, Message)]
struct Transferred {
    #[prost(uint32, tag = "1")]
    db: u32,
    #[prost(bytes = "vec", tag = "2")]
    key: Vec<u8>,
    /// `None` deletes the key.
    #[prost(message, optional, tag = "3")]
    record: Option<Record>,
    /// The name and the value of each row, in the order of the names.
    #[prost(bytes = "vec", repeated, tag = "4")]
    elements: Vec<Vec<u8>>,
    /// Whether this changes the key instead of replacing it. The rows are then in any order.
    #[prost(bool, tag = "5")]
    is_row_batch: bool,
    /// In a row batch, the names of the rows to remove.
    #[prost(bytes = "vec", repeated, tag = "6")]
    removed: Vec<Vec<u8>>,
    /// If set, this only marks the key as invalidated, and leaves its value alone.
    #[prost(message, optional, tag = "7")]
    mark: Option<Mark>,
}

/// The keys that the next chunk encodes.
#[derive(Clone, Copy, Default)]
pub(crate) struct ExportPlan {
    keys: usize,
    /// Their size in memory.
    pub(crate) bytes: u64,
}

/// Whether commands still use the keys that are being exported.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ExportPhase {
    /// The keys can still change, and are then resent.
    Live,
    /// No command uses the keys any more, so the stream can end.
    Final,
}

impl Keyspace {
    /// Begins a stream of the keys in these slots, in place of any earlier one. Returns chunk 0.
    pub(crate) fn begin_export(&mut self, stream: u64, slots: SlotSet) -> Chunk {
        // The first pass begins at position 0. Without slots there is nothing to scan.
        let scan_from = (slots.count() > 0).then_some(0);
        // The scan of the tables would miss the marks of missing keys.
        let marked = self.accounting.marks.keys().filter(|(db, key)| slots.contains_key(*db, key));
        let changed: BTreeSet<_> = marked.map(|(db, key)| (db, key.to_vec())).collect();
        let changed_max =
            (0..DATABASES).map(|db| self.databases[db].len()).sum::<usize>() + changed.len() + NEW_KEYS_MAX;
        self.accounting.export_stream =
            Some(Box::new(ExportStream { stream, slots, scan_from, changed, changed_max, ..ExportStream::default() }));
        Chunk { stream, ..Chunk::default() }
    }

    pub(crate) fn end_export(&mut self) {
        self.accounting.export_stream = None;
    }

    /// Returns the next chunk, or `None` if the stream has failed or was replaced.
    pub(crate) fn export(&mut self, stream: u64, now_ms: u64, phase: ExportPhase) -> Option<Chunk> {
        let plan = self.plan_export(now_ms, phase);
        let mut export_stream =
            self.accounting.export_stream.take_if(|export_stream| export_stream.stream == stream)?;
        if export_stream.has_failed() {
            return None;
        }

        // With no keys planned, `unsent` may still have the rest of a large element, and must stay.
        if plan.keys > 0 {
            let mut bytes = Vec::new();
            for _ in 0..plan.keys {
                let Some((db, key)) = export_stream.queue.pop_first() else { break };
                self.pack_next(&mut export_stream, db, key, now_ms, &mut bytes);
            }
            export_stream.unsent = bytes.into();
        }

        export_stream.chunks += 1;
        let bytes = export_stream.unsent.split_to(export_stream.unsent.len().min(CHUNK_BYTES_MAX));
        let chunk = Chunk {
            stream,
            number: export_stream.chunks,
            bytes,
            is_partial: !export_stream.unsent.is_empty(),
            has_caught_up: export_stream.is_drained() || export_stream.passes > PASSES_MAX,
            is_last: phase == ExportPhase::Final && export_stream.is_drained(),
        };
        // The last chunk ends the stream.
        self.accounting.export_stream = (!chunk.is_last).then_some(export_stream);
        Some(chunk)
    }

    /// Chooses the keys that the next chunk encodes. There are none while the rest of a large element waits to be sent.
    pub(crate) fn plan_export(&mut self, now_ms: u64, phase: ExportPhase) -> ExportPlan {
        let mut plan = ExportPlan::default();
        let Some(mut export_stream) =
            self.accounting.export_stream.take_if(|export_stream| export_stream.unsent.is_empty())
        else {
            return plan;
        };
        if phase == ExportPhase::Final && !export_stream.is_ending {
            export_stream.is_ending = true;
            // A key that was copied may have expired since, and a client may have seen it as missing. If the target's
            // clock is a little behind, the key would come back there. So it is queued again, and is sent as a
            // deletion.
            let expired =
                self.accounting.deadlines.expired(now_ms).chain(self.accounting.field_deadlines.expired(now_ms));
            for (_, db, hash) in expired {
                for entry in self.databases[db].scan(hash, 1).0 {
                    export_stream.key_changed(db, entry);
                }
            }
            self.end_large_keys(&mut export_stream, now_ms);
        }
        if export_stream.queue.is_empty() && !export_stream.has_failed() {
            self.refill(&mut export_stream);
        }

        for (db, key) in &export_stream.queue {
            plan.keys += 1;
            // A missing key is sent as a deletion, which has little more than its name.
            let name_bytes = key.len() as u64 + 64;
            plan.bytes += match (self.stored(*db, key), export_stream.large[*db].get(key)) {
                (Some(entry), Some(large)) => name_bytes + large.unsent_bytes(entry).min(ROW_BATCH_BYTES),
                (Some(entry), None) => entry.expanded_bytes().min(ROW_BATCH_BYTES),
                (None, _) => name_bytes,
            };
            if plan.bytes >= ROW_BATCH_BYTES {
                break;
            }
        }
        self.accounting.export_stream = Some(export_stream);
        plan
    }

    /// Stores the keys of the next chunk. A duplicate chunk changes nothing, and one after a gap is rejected.
    ///
    /// Chunk 0 opens a stream. An earlier attempt may have left orphan keys, which could since have been deleted at the
    /// source. So each chunk 0 deletes some, and gets `Again` until none is left.
    pub(crate) fn import(&mut self, chunk: &Chunk) -> StepResult {
        match self.share.import_stream.as_mut().filter(|import_stream| import_stream.stream == chunk.stream) {
            Some(import_stream) if chunk.number <= import_stream.number => StepResult::Done,
            Some(import_stream) if chunk.number - 1 == import_stream.number => {
                import_stream.number = chunk.number;
                import_stream.parts.push(chunk.bytes.clone());
                // A partial chunk ends in the middle of a key or a row batch, so nothing is decoded until the rest has
                // arrived.
                let complete = if chunk.is_partial { Vec::new() } else { mem::take(&mut import_stream.parts).concat() };
                if self.unpack(&complete).is_err() {
                    self.share.import_stream = None;
                    return StepResult::Rejected;
                }
                StepResult::Done
            }
            None if chunk.number == 0 => {
                self.share.import_stream = None;
                self.delete_orphans();
                if self.needs_gc() {
                    return StepResult::Again;
                }
                self.share.import_stream = Some(ImportStream::new(chunk.stream, 0, Vec::new()));
                // The keys that arrive are orphan keys until this keyspace acquires their slots.
                self.share.orphans_from = Some(0);
                StepResult::Done
            }
            _ => StepResult::Rejected,
        }
    }

    /// Queues the next page of the first pass, or else the keys of the next pass.
    fn refill(&self, export_stream: &mut ExportStream) {
        if let Some(position) = export_stream.scan_from {
            let Page { db, entries, next } = self.page_at(position, |db| export_stream.slots.has_part_of(db));
            let keys = entries.into_iter().map(Item::name).filter(|key| export_stream.slots.contains_key(db, key));
            export_stream.queue = keys.map(|key| (db, key.to_vec())).collect();
            export_stream.scan_from = next;
        } else {
            export_stream.queue = mem::take(&mut export_stream.changed);
            export_stream.passes = export_stream.passes.saturating_add(1);
        }
    }

    /// Queues the last row batch of each large key that has a deadline, and the removal of its expired fields.
    fn end_large_keys(&self, export_stream: &mut ExportStream, now_ms: u64) {
        for db in 0..DATABASES {
            for (key, large) in &mut export_stream.large[db] {
                let Some(entry) = self.stored(db, key) else { continue };
                self.remove_expired_rows(large, entry, now_ms);
                if entry.deadline().is_some() {
                    export_stream.changed.insert((db, key.clone()));
                }
            }
        }
    }

    fn remove_expired_rows(&self, large: &mut LargeKey, entry: &Entry, now_ms: u64) {
        for name in field_names(entry, self.accounting.deadlines.ranges(0..now_ms), usize::MAX) {
            large.row_changed(Row { name, value: None });
        }
    }

    /// Encodes a key that has left the queue, or its next row batch. It is queued again if more batches follow.
    fn pack_next(&self, export_stream: &mut ExportStream, db: u8, key: Vec<u8>, now_ms: u64, out: &mut Vec<u8>) {
        let mut put = |transferred: Transferred| transferred.encode_length_delimited(out).expect("the buffer grows");
        if let mark @ Some(_) = self.mark(db, &key) {
            put(Transferred { db: db.into(), key: key.clone(), mark, ..Transferred::default() });
        }
        let begun = export_stream.large[db].remove(&key);
        let is_large = |entry: &&Entry| begun.is_some() || entry.expanded_bytes() > ROW_BATCH_BYTES;
        let Some(entry) = self.stored(db, &key).filter(|entry| !self.is_expired(entry, now_ms)).filter(is_large) else {
            return put(self.pack(db, key, now_ms));
        };

        let deletion = Transferred { db: db.into(), key: key.clone(), ..Transferred::default() };
        let mut large = begun.unwrap_or_else(|| {
            // The receiver may have an earlier value.
            put(deletion.clone());
            let mut large = LargeKey::new(entry);
            if export_stream.is_ending {
                self.remove_expired_rows(&mut large, entry, now_ms);
            }
            large
        });
        let mut batch = Transferred { is_row_batch: true, ..deletion };
        for Row { name, value } in large.take_row_batch(entry) {
            match value {
                Some(value) => batch.elements.extend([name, value]),
                None => batch.removed.push(name),
            }
        }
        let deadline = entry.deadline().filter(|_| export_stream.is_ending && large.is_sent());
        put(Transferred { record: Some(Record { deadline, ..Record::stub(entry) }), ..batch });

        if large.has_allowance() {
            export_stream.queue.insert((db, key.clone()));
        } else if !large.is_sent() {
            export_stream.changed.insert((db, key.clone()));
        }
        export_stream.large[db].insert(key, large);
    }

    /// Encodes a key without its expired fields. A key that is missing or has expired becomes a deletion.
    fn pack(&self, db: u8, key: Vec<u8>, now_ms: u64) -> Transferred {
        let entry = self.stored(db, &key).filter(|entry| !self.is_expired(entry, now_ms));
        let mut rows = Vec::new();
        if let Some(collection) = entry.and_then(Entry::collection) {
            collection.rows(&mut |row| rows.push([row.name, row.value.unwrap_or_default()]));
        }
        if let Some(Value::Hash(hash)) = entry.and_then(Entry::value).filter(|_| self.has_expired_fields(now_ms)) {
            rows.retain(|[name, _]| self.is_live(hash.field(name).and_then(Field::deadline), now_ms));
        }
        // A hash whose fields have all expired becomes a deletion too.
        let entry = entry.filter(|entry| entry.collection().is_none() || !rows.is_empty());
        // A list or a stream can be loaded only in the order of its rows' names.
        rows.sort_unstable();
        let elements = rows.into_flattened();
        Transferred { db: db.into(), key, record: entry.map(Record::of), elements, ..Transferred::default() }
    }

    /// Stores or deletes the encoded keys. At malformed bytes it stops, and the keys before them stay stored.
    pub(crate) fn unpack(&mut self, mut bytes: &[u8]) -> Result<(), FormatError> {
        while !bytes.is_empty() {
            let Transferred { db, key, record, elements, is_row_batch, removed, mark } =
                Transferred::decode_length_delimited(&mut bytes).map_err(|_| FormatError("record"))?;
            let db = u8::try_from(db).ok().filter(|db| *db < DATABASES).ok_or(FormatError("database number"))?;
            if let Some(mark) = mark {
                self.merge_mark(db, &key, mark);
                continue;
            }
            // The key has no access time. Its idle time counts from the next command.
            if record.is_some() {
                self.loaded_at_ms = None;
            }
            let mut record = match record {
                Some(record) if is_row_batch => {
                    let removed = removed.into_iter().map(|name| Row { name, value: None });
                    let stored =
                        elements.as_chunks().0.iter().cloned().map(|[name, value]| Row { name, value: Some(value) });
                    self.merge_row_batch(db, &key, record, removed.chain(stored).collect())?;
                    continue;
                }
                Some(record) => record,
                None => {
                    self.remove_stored(db, &key);
                    continue;
                }
            };

            // The sender's collection ID may be in use here.
            record.id = self.accounting.next_number();
            let mut entry = record.to_entry(self.hasher, &key)?;
            for [name, value] in elements.as_chunks().0 {
                load_element(&mut entry, name, value, self.hasher)?;
            }
            validate(db, &entry)?;

            if let Some(journal) = &mut self.accounting.journal {
                journal.all_elements_added(&entry);
            }
            self.replace(db, entry);
        }
        Ok(())
    }
}

const CHUNK_BYTES_MAX: usize = 256 << 10;
/// After this many passes the copy counts as caught up. If commands change keys faster than they are copied, further
/// passes gain nothing.
const PASSES_MAX: u32 = 8;
/// A stream fails if more keys wait than it began with, plus this many.
const NEW_KEYS_MAX: usize = 1 << 20;

#[cfg(test)]
mod tests {
    use triune_transport::GroupId;

    use super::*;
    use crate::model::keyspace::Access;
    use crate::model::partition::Span;

    #[test]
    fn a_stream_that_falls_behind_fails_instead_of_growing() {
        let mut keyspace = Keyspace::new(1);
        keyspace.begin_export(7, SlotSet::all());
        assert!(keyspace.export(7, 0, ExportPhase::Live).unwrap().has_caught_up);
        keyspace.accounting.export_stream.as_mut().unwrap().changed_max = 3;
        (0..9).for_each(|key| keyspace.view(0, 0, Access::Write).set(&[key], b"", None));
        assert_eq!(keyspace.accounting.export_stream.as_ref().unwrap().changed.len(), 4);
        assert_eq!(keyspace.export(7, 0, ExportPhase::Final), None);
    }

    #[test]
    fn a_flush_of_another_large_database_does_not_end_the_stream() {
        let mut keyspace = Keyspace::new(1);
        (0..5_000_u16).for_each(|key| keyspace.view(1, 0, Access::Write).set(&key.to_be_bytes(), b"", None));
        keyspace.begin_export(7, SlotSet::of_span(0, Span::new(0..=99, GroupId(0))));
        assert!(keyspace.clears_lazily(1));
        keyspace.view(1, 0, Access::Write).clear();
        assert!(keyspace.export(7, 0, ExportPhase::Final).is_some());
    }

    #[test]
    fn an_imported_key_is_not_idle_since_the_start_of_its_new_group() {
        let (mut source, mut target) = (Keyspace::new(1), Keyspace::new(2));
        source.view(0, 0, Access::Write).set(b"k", b"", None);
        target.loaded_at_ms = Some(0);
        target.import(&source.begin_export(7, SlotSet::all()));
        target.import(&source.export(7, 0, ExportPhase::Final).unwrap());
        let db = target.view(0, 60_000, Access::Read);
        assert_eq!(db.idle_ms(db.peek(b"k").unwrap()), 0);
    }

    #[test]
    fn a_key_that_expires_after_it_was_copied_is_deleted_at_the_target() {
        let (mut source, mut target) = (Keyspace::new(1), Keyspace::new(2));
        source.view(0, 0, Access::Write).set(b"k", b"", Some(10));
        target.import(&source.begin_export(7, SlotSet::all()));
        for (now_ms, phase) in [(5, ExportPhase::Live), (11, ExportPhase::Final)] {
            target.import(&source.export(7, now_ms, phase).unwrap());
            assert_eq!(target.stored(0, b"k").is_none(), phase == ExportPhase::Final);
        }
    }
}
