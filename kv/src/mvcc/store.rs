//! The store: current state, history and flushing.
//!
//! Every change of a key is in a row of the `history`. The `index` finds a key's rows, the `tail` has the newest rows
//! in memory, and the disk has those that were flushed. After a compaction, garbage collection (GC) removes the
//! unreachable rows, some with each flush. Other files of this module add the reads and writes to [`Store`].
//!
//! To flush, the caller takes a batch with `take_flush`, commits it, and reports that with `flushed`. Each batch
//! includes the metadata row, which records the applied index.
//!
//! Invariants:
//! 1. The state depends only on the applied entries, not on the timing of flushes.
//! 2. The disk holds the state after exactly one index, which is recorded in the metadata row.
//! 3. A read at a revision ≥ the compaction returns the same result before, during and after GC.
//! 4. `approx_bytes` counts the rows that are still readable, not those that GC has not reached yet.
//! 5. GC for a compaction does not begin while a [`HistoryPin`] from before that compaction exists.

use std::cmp::Reverse;
use std::collections::{BinaryHeap, VecDeque};
use std::ops::Bound;
use std::sync::{Arc, Weak};

use bytes::{Bytes, BytesMut};
use prost::Message;
use triune_storage::{Index, OrderedStore, StoreBatch, StoreView};

use super::digest::Digest;
use super::error::OpenError;
use super::history::{Change, Row, deleted_key_bytes};
use super::index::{GC_VERSIONS_PER_KEY, KeyIndex, Point, Versions};
use super::lease::{Lease, LeaseTable};
use super::op::{KeyValue, LeaseId, Revision};
use super::outcome::{EventKind, Events};
use super::revision::Rev;
use super::rows::{LeaseRow, MetaRow, Tables};
use super::tail::Tail;

/// Limits on a store's memory and on its work per flush.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct StoreLimits {
    /// Bytes of changes kept in memory after their flush. Default 32 MiB.
    pub cache_bytes_max: usize,
    /// Keys that garbage collection visits per flush. Default 16,384: about a millisecond.
    pub gc_keys_max: usize,
}

impl Default for StoreLimits {
    fn default() -> Self {
        Self { cache_bytes_max: 32 << 20, gc_keys_max: 16_384 }
    }
}

/// A batch that another thread can commit while applies continue. Rows added to it are committed atomically with it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FlushBatch {
    /// The rows.
    pub batch: StoreBatch,
    /// Pass this to [`Store::flushed`] when the commit has completed.
    pub token: FlushToken,
}

/// What a flush makes durable.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct FlushToken {
    /// The last entry included.
    pub applied: Index,
    /// The revision after that entry.
    pub revision: Revision,
    /// The sequence number of the batch.
    seq: u64,
    /// The newest compaction whose rows are all removed once this flush is durable.
    gc_revision: Revision,
}

/// Keeps the history that was readable at [`Store::pin`] from being removed, until the pin and its clones are dropped.
///
/// Later compactions still take effect for new reads. Only the removal of their rows waits.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct HistoryPin(Arc<Revision>);

/// The multi-version store. It has one owner. `mvcc/mod.rs` gives the order of calls.
#[derive(Debug)]
pub struct Store {
    pub(super) disk: Arc<dyn OrderedStore>,
    pub(super) tables: Tables,
    limits: StoreLimits,
    pub(super) index: KeyIndex,
    pub(super) tail: Tail,
    pub(super) leases: LeaseTable,
    pub(super) revision: Revision,
    pub(super) compacted: Revision,
    pub(super) applied: Index,
    pub(super) digest: Digest,
    /// The number of changes that the last write made.
    last_changes: usize,
    /// The number of rows that these changes are in.
    last_rows: usize,
    /// The size of the rows that can still be read.
    bytes: u64,
    /// (revision, bytes): what a compaction at or above `revision` frees. Ascending, all above `compacted`.
    freeable: VecDeque<(Revision, u64)>,
    /// The sum of `freeable`.
    history_bytes: u64,
    gc: GarbageCollector,
    /// The sequence number of the latest batch.
    flush_seq: u64,
    /// The batch that was taken, and is not yet reported as flushed or rejected.
    in_flight: Option<FlushToken>,
    /// Whether the last batch was rejected, and nothing was flushed since.
    was_flush_rejected: bool,
    /// The contents of the metadata row on disk.
    durable: Durable,
}

/// Garbage collection of compacted rows. A compaction is identified by its revision, and -1 means none.
#[derive(Debug)]
struct GarbageCollector {
    /// The compaction whose removal is complete in memory.
    done: Revision,
    /// The compaction being collected, and its progress. `None` if GC is idle.
    at: Option<(Revision, GcStage)>,
    /// The versions that have left the index, and whose rows are still to be removed.
    obsolete: BinaryHeap<Reverse<Point>>,
    /// The newest compaction whose removal may have begun.
    begun: Revision,
    /// The pin for the current compaction revision.
    pin: HistoryPin,
    /// The pins for earlier compactions that may still be held, each with its compaction.
    old_pins: Vec<(Revision, Weak<Revision>)>,
}

/// The index is in key order, and the disk in revision order, so GC gathers the versions first. If it removed their
/// rows as it found them, each time slice would rewrite most pages of the file.
#[derive(Debug)]
enum GcStage {
    /// Scanning the index from this key. `None` is the first key.
    Index(Option<Box<[u8]>>),
    /// Removing the gathered rows, oldest first.
    Rows,
}

#[derive(Clone, Copy, Debug)]
struct Durable {
    applied: Index,
    gc_revision: Revision,
}

/// The writes of one transaction, all under one revision.
#[derive(Debug)]
pub(super) struct Write {
    pub(super) index: Index,
    /// The revision that the changes get.
    main: Revision,
    /// The number of changes so far.
    pub(super) changes: u32,
    /// The number of rows so far. They are the newest in the tail.
    rows: usize,
}

/// The sizes of the rows that some deletions add and make obsolete.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct DeletedBytes {
    pub(super) tombstones: u64,
    /// The deleted versions that earlier revisions have written.
    pub(super) earlier_puts: u64,
    /// The deleted versions that the deleting revision has written itself.
    pub(super) own_puts: u64,
}

impl Write {
    /// The revision a read inside the transaction sees as current.
    pub(super) fn current(&self) -> Revision {
        if self.changes == 0 { self.main - 1 } else { self.main }
    }

    /// The revision a put of the transaction returns.
    pub(super) const fn main(&self) -> Revision {
        self.main
    }

    /// The position of the next change.
    pub(super) const fn next(&self) -> Rev {
        Rev::new(self.main, self.changes)
    }
}

impl Store {
    /// Opens the store over `disk`; an empty one starts at revision 1. Reads every row once.
    ///
    /// # Errors
    /// When a row cannot be read or does not decode.
    pub fn open(disk: Arc<dyn OrderedStore>, tables: Tables, limits: StoreLimits) -> Result<Self, OpenError> {
        let view = disk.view()?;
        let meta = MetaRow::read(&*view, tables)?;
        let applied = Index(meta.applied);
        let pending = (meta.gc_revision < meta.compacted).then_some((meta.compacted, GcStage::Index(None)));
        let mut store = Self {
            disk: Arc::clone(&disk),
            tables,
            limits,
            index: KeyIndex::default(),
            tail: Tail::default(),
            leases: LeaseTable::default(),
            revision: meta.revision,
            compacted: meta.compacted,
            applied,
            digest: Digest::new(meta.digest),
            last_changes: 0,
            last_rows: 0,
            bytes: 0,
            freeable: VecDeque::new(),
            history_bytes: 0,
            gc: GarbageCollector {
                done: meta.gc_revision,
                at: pending,
                obsolete: BinaryHeap::new(),
                // The progress of an unfinished GC is not persisted, so assume that it has begun.
                begun: meta.compacted,
                pin: HistoryPin(Arc::new(meta.compacted)),
                old_pins: Vec::new(),
            },
            flush_seq: 0,
            in_flight: None,
            was_flush_rejected: false,
            durable: Durable { applied, gc_revision: meta.gc_revision },
        };
        store.restore_leases(&*view)?;
        store.restore_revisions(&*view)?;
        Ok(store)
    }

    /// Sets [`StoreLimits::cache_bytes_max`], from the next flush on.
    pub(crate) const fn set_cache_bytes_max(&mut self, bytes_max: usize) {
        self.limits.cache_bytes_max = bytes_max;
    }

    /// Frees all per-key memory. The store must not be read, written or flushed afterwards.
    pub(crate) fn unload(&mut self) {
        self.index = KeyIndex::default();
        self.tail = Tail::default();
        self.leases = LeaseTable::default();
        self.freeable = VecDeque::new();
        self.gc.obsolete = BinaryHeap::new();
    }

    /// How many versions garbage collection has gathered and not yet removed.
    #[cfg(test)]
    pub(crate) fn gathered_versions(&self) -> usize {
        self.gc.obsolete.len()
    }

    /// The last entry applied, or skipped.
    #[must_use]
    pub(crate) const fn applied(&self) -> Index {
        self.applied
    }

    /// The current revision.
    #[must_use]
    pub const fn revision(&self) -> Revision {
        self.revision
    }

    /// The compaction revision, which is the oldest readable one, or -1 before the first compaction.
    #[must_use]
    pub(crate) const fn compacted(&self) -> Revision {
        self.compacted
    }

    /// A hash chain over the index and effects of all applied entries. It is equal on all members at the same index.
    #[must_use]
    pub(crate) const fn digest(&self) -> u64 {
        self.digest.value()
    }

    /// Bytes of all rows that can still be read, for the quota. Equal at equal index on every member.
    #[must_use]
    pub(crate) fn approx_bytes(&self) -> u64 {
        self.bytes + LEASE_BYTES * self.leases.len() as u64
    }

    /// The part of [`Self::approx_bytes`] that is only history, and that compactions will free.
    #[must_use]
    pub(crate) const fn history_bytes(&self) -> u64 {
        self.history_bytes
    }

    /// Whether a compaction would free anything now. A deletion's own rows stay until a later revision exists.
    #[must_use]
    pub(crate) fn can_free_history(&self) -> bool {
        self.freeable.front().is_some_and(|(revision, _)| *revision <= self.revision)
    }

    /// Returns the lowest revision at which a compaction frees `bytes`, or the current one if none frees as much.
    #[must_use]
    pub(crate) fn revision_that_frees(&self, bytes: u64) -> Revision {
        let mut freed = 0;
        for (revision, more) in &self.freeable {
            freed += more;
            if freed >= bytes {
                return self.revision.min(*revision);
            }
        }
        self.revision
    }

    /// How many keys have an entry in memory, recently deleted ones included.
    #[must_use]
    pub(crate) fn keys_len(&self) -> usize {
        self.index.len()
    }

    /// The leases.
    #[must_use]
    pub const fn leases(&self) -> &LeaseTable {
        &self.leases
    }

    /// Protects a read that runs in slices from later compactions. Take the pin before the next entry is applied.
    #[must_use]
    pub(crate) fn pin(&self) -> HistoryPin {
        self.gc.pin.clone()
    }

    /// Whether the history that `pin` protects is available. Always true for this store's own pins; a store opened from
    /// a snapshot may lack it.
    #[must_use]
    pub(crate) fn retains(&self, pin: &HistoryPin) -> bool {
        *pin.0 >= self.intact_from()
    }

    /// Skips an entry that does not concern this store.
    pub(crate) fn skip(&mut self, index: Index) {
        assert!(index >= self.applied, "entries are applied in order");
        self.applied = index;
    }

    /// Whether all compacted rows are removed from disk. A physical compaction waits for this.
    #[must_use]
    pub(crate) const fn compaction_done(&self) -> bool {
        self.durable.gc_revision >= self.compacted
    }

    /// Whether [`Store::take_flush`] has changes to write or garbage to collect. False while a batch is outstanding.
    /// Keep flushing while it is true, even if the store is idle, because flushes drive garbage collection.
    #[must_use]
    pub(crate) fn wants_flush(&self) -> bool {
        let changed = self.tail.has_pending() || self.leases.is_dirty() || self.applied != self.durable.applied;
        let is_collecting = self.gc.at.is_some() || self.gc.done != self.durable.gc_revision;
        self.in_flight.is_none() && (changed || is_collecting)
    }

    /// Returns the next batch to commit, or `None` if there is no work or a batch is outstanding. Call it only between
    /// entries, at most about every 100 ms. Each batch also removes some compacted rows.
    ///
    /// # Panics
    /// If an entry is half applied.
    pub fn take_flush(&mut self) -> Option<FlushBatch> {
        assert!(self.tail.last().is_none_or(|last| last.main <= self.revision), "a flush holds whole entries");
        if !self.wants_flush() {
            return None;
        }

        let mut obsolete = Vec::new();
        let gc_revision = self.gc_step(&mut obsolete);

        // The rows share one buffer, because another thread frees them, which is slow for many small allocations.
        let rows = self.tail.begin_flush();
        let mut buffer = BytesMut::with_capacity(rows.clone().map(Row::buffer_bytes).sum());
        let mut ops = Vec::with_capacity(rows.len() + obsolete.len() + 1);
        let table = self.tables.revisions;
        for row in rows {
            let (key, value) = row.encode(&mut buffer);
            ops.push((table, key, Some(value)));
        }
        for point in obsolete {
            ops.push((table, point.row_key().into(), None));
        }
        for id in self.leases.take_dirty() {
            let row = |lease: &Lease| {
                let Lease { ttl_s, remaining_s, granted, .. } = *lease;
                LeaseRow { ttl_s, remaining_s, granted }
            };
            let row = self.leases.get(id).map(row);
            ops.push((self.tables.leases, lease_key(id), row.map(|row| row.encode_to_vec().into())));
        }

        let row = MetaRow {
            applied: self.applied.0,
            revision: self.revision,
            compacted: self.compacted,
            digest: self.digest(),
            gc_revision,
            ..MetaRow::BLANK
        };
        ops.push(row.row(self.tables));

        self.flush_seq += 1;
        let token = FlushToken { applied: self.applied, revision: self.revision, seq: self.flush_seq, gc_revision };
        self.in_flight = Some(token);
        Some(FlushBatch { batch: StoreBatch { ops }, token })
    }

    /// Reports that the batch of `token` is durable. Until then its changes stay in memory, and no other batch is
    /// issued.
    ///
    /// # Panics
    /// If `token` does not belong to the outstanding batch.
    pub fn flushed(&mut self, token: FlushToken) {
        assert_eq!(self.in_flight, Some(token), "a batch is flushed once, in order");
        self.in_flight = None;
        self.was_flush_rejected = false;
        self.durable = Durable { applied: token.applied, gc_revision: token.gc_revision };
        self.tail.finish_flush(self.limits.cache_bytes_max);
    }

    /// Reports that the batch of `token` was not written because the disk is full. Its rows must be committed with the
    /// next batch, ahead of it ([`StoreBatch::followed_by`]).
    ///
    /// # Panics
    /// If `token` does not belong to the outstanding batch.
    pub(crate) fn flush_rejected(&mut self, token: FlushToken) {
        assert_eq!(self.in_flight, Some(token), "a batch is rejected once, and only while it is in flight");
        self.in_flight = None;
        self.was_flush_rejected = true;
    }

    /// The last entry known to be on disk: the log may be compacted up to here.
    #[must_use]
    #[cfg(test)]
    pub(crate) const fn durable(&self) -> Index {
        self.durable.applied
    }

    /// The oldest revision that GC has left intact. At most the compaction revision.
    pub(super) const fn intact_from(&self) -> Revision {
        self.gc.begun
    }

    /// Starts the writes of the entry at `index`.
    pub(super) const fn begin(&self, index: Index) -> Write {
        Write { index, main: self.revision + 1, changes: 0, rows: 0 }
    }

    /// Ends the writes of an entry. The revision advances if something changed.
    pub(super) fn end(&mut self, write: &Write) {
        assert!(write.index >= self.applied, "entries are applied in order");
        assert_eq!(write.main, self.revision + 1, "one entry is applied at a time");
        self.applied = write.index;
        self.last_changes = write.changes as usize;
        self.last_rows = write.rows;
        self.digest.effect(write.index, &[0, write.changes.into()]);
        self.revision = write.current();
    }

    /// The number of changes of the write that has just advanced the revision.
    pub(crate) const fn last_change_count(&self) -> usize {
        self.last_changes
    }

    /// The events of that write. Call it before the next write or flush.
    pub(crate) fn last_events(&self) -> Events {
        // The common case allocates once.
        if let (1, Some(Row::Put(change))) = (self.last_rows, self.last_rows().next()) {
            return [change.event()].into();
        }
        let mut events = Vec::with_capacity(self.last_changes);
        for row in self.last_rows() {
            row.visit(Rev::default(), &mut |change| {
                events.push(change.event());
                true
            });
        }
        events.into()
    }

    /// The rows of that write. Call it before the next write or flush.
    pub(super) fn last_rows(&self) -> impl Iterator<Item = &Row> {
        self.tail.newest(self.last_rows)
    }

    /// Adds a rejection to the digest, because all members must reject the same entries.
    pub(super) fn reject(&mut self, index: Index) {
        assert!(index >= self.applied, "entries are applied in order");
        self.applied = index;
        self.digest.rejection(index);
    }

    /// Records an entry that changed something other than keys.
    pub(super) fn seal(&mut self, index: Index, effect: &[i64]) {
        assert!(index >= self.applied, "entries are applied in order");
        self.applied = index;
        self.digest.effect(index, effect);
    }

    /// Records a put. A key that does not exist begins again at version 1.
    pub(super) fn write_put(&mut self, write: &mut Write, key: Bytes, value: Bytes, lease: LeaseId) {
        let slot = self.index.slot(&key);
        let (create_revision, version) = match slot.versions().and_then(Versions::numbers) {
            Some([create_revision, version]) => (create_revision, version + 1),
            None => (write.main, 1),
        };
        let (key, value) = copy_if_small(key, value);
        let kv = KeyValue { key, create_revision, mod_revision: write.main, version, value, lease };
        let change = Change { rev: write.next(), kind: EventKind::Put, kv };
        let point = point_of(&change);
        let lease = self.leases.get(lease).map_or(0, |lease| lease.id);
        let previous = slot.push(point, [create_revision, version], lease);
        self.account_change(&change.kv.key, point, lease, previous);
        write.changes += 1;
        self.write_row(write, Row::Put(change));
    }

    /// Adds a row to the history. Its changes are in the index already.
    pub(super) fn write_row(&mut self, write: &mut Write, row: Row) {
        self.digest.row(&row);
        self.tail.push(row);
        write.rows += 1;
    }

    /// Does the size accounting of [`Self::account_change`] for many deletions of one revision.
    pub(super) fn account_deletions(&mut self, write: &Write, bytes: DeletedBytes) {
        self.bytes += bytes.tombstones;
        self.freeable_at(write.main, bytes.earlier_puts);
        self.freeable_at(write.main + 1, bytes.own_puts + bytes.tombstones);
    }

    /// Adds a version of `key` to the lease table and the size accounting. `previous` is the version before it, with its
    /// lease.
    fn account_change(&mut self, key: &[u8], point: Point, lease: LeaseId, previous: Option<(Point, LeaseId)>) {
        let revision = point.rev().main;
        if let Some((old, _)) = previous
            && !old.is_tombstone()
        {
            // The old row is freed by a compaction at this revision. If this same revision wrote it, a watch from here
            // still needs it, so it is freed one revision later.
            self.freeable_at(revision.max(old.rev().main + 1), old.bytes());
        }
        self.bytes += point.bytes();
        if point.is_tombstone() {
            self.freeable_at(revision + 1, point.bytes());
        }
        self.leases.attach(key, previous.map_or(0, |(_, lease)| lease), lease);
    }

    /// Records that a compaction at or above `at` frees `bytes`.
    fn freeable_at(&mut self, at: Revision, bytes: u64) {
        if at <= self.compacted {
            self.bytes -= bytes;
            return;
        }
        self.history_bytes += bytes;
        // Nearly always at the back: only a deletion's row is free one revision later than what it deleted.
        let place = self.freeable.partition_point(|(revision, _)| *revision < at);
        match self.freeable.get_mut(place) {
            Some((revision, sum)) if *revision == at => *sum += bytes,
            _ => self.freeable.insert(place, (at, bytes)),
        }
    }

    /// Continues at a later revision, and compacts the history there. No revision in between has a change.
    pub(crate) fn jump_to(&mut self, revision: Revision) {
        if revision > self.revision {
            self.revision = revision;
            self.last_changes = 0;
            self.last_rows = 0;
            self.set_compacted(revision);
        }
    }

    /// Sets the compaction revision. Later flushes collect the garbage.
    pub(super) fn set_compacted(&mut self, at: Revision) {
        assert!(at > self.compacted, "compactions ascend");
        assert!(at <= self.revision, "a future revision cannot be compacted");
        let old_pin = std::mem::replace(&mut self.gc.pin, HistoryPin(Arc::new(at)));
        self.gc.old_pins.push((self.compacted, Arc::downgrade(&old_pin.0)));
        self.compacted = at;
        while let Some((revision, bytes)) = self.freeable.front().copied()
            && revision <= at
        {
            self.bytes -= bytes;
            self.history_bytes -= bytes;
            self.freeable.pop_front();
        }
        // Release the memory of a long history, or memory pressure would persist.
        if self.freeable.len() < self.freeable.capacity() / 4 {
            self.freeable.shrink_to_fit();
        }
        // A GC pass in progress finishes first.
        if self.gc.at.is_none() {
            self.gc.at = Some((at, GcStage::Index(None)));
        }
    }

    /// Runs a time slice of GC, and adds the versions to remove to `removed`. Returns the compaction whose removal is
    /// complete once those are gone.
    fn gc_step(&mut self, removed: &mut Vec<Point>) -> Revision {
        // Use small slices on a full disk, because removing a row may allocate a page before it frees one.
        let keys_max = if self.was_flush_rejected {
            GC_KEYS_DISK_FULL.min(self.limits.gc_keys_max)
        } else {
            self.limits.gc_keys_max
        };
        // A long read may still need what the compaction removes (invariant 5).
        self.gc.old_pins.retain(|(_, pin)| pin.strong_count() > 0);
        // The oldest pin allows GC up to the compaction at which it was taken. Without a pin, there is no limit.
        let pinned = self.gc.old_pins.first().map_or(Revision::MAX, |(compacted, _)| *compacted);
        let Some((at, mut stage)) = self.gc.at.take_if(|(at, _)| *at <= pinned) else { return self.gc.done };
        self.gc.begun = at;

        if let GcStage::Index(from) = stage {
            let mut found = Vec::new();
            let next = self.index.collect_garbage(from.as_deref(), at, keys_max, &mut found);
            self.gc.obsolete.extend(found.into_iter().map(Reverse));
            stage = next.map_or(GcStage::Rows, |key| GcStage::Index(Some(key)));
        }
        let is_walking = matches!(stage, GcStage::Index(_));
        // A full disk needs the space immediately.
        let gathered_max = if is_walking && !self.was_flush_rejected { GATHERED_VERSIONS_MAX } else { 0 };
        let excess = self.gc.obsolete.len().saturating_sub(gathered_max);
        for _ in 0..excess.min(keys_max.saturating_mul(GC_VERSIONS_PER_KEY)) {
            removed.extend(self.gc.obsolete.pop().map(|Reverse(point)| point));
        }

        if is_walking || !self.gc.obsolete.is_empty() {
            self.gc.at = Some((at, stage));
        } else {
            self.gc.done = at;
            self.gc.obsolete.shrink_to_fit();
            // A compaction that has arrived during this pass is collected next.
            self.gc.at = (at < self.compacted).then_some((self.compacted, GcStage::Index(None)));
        }
        self.gc.done
    }

    fn restore_leases(&mut self, view: &dyn StoreView) -> Result<(), OpenError> {
        let mut bad = false;
        view.scan(self.tables.leases, (Bound::Unbounded, Bound::Unbounded), &mut |key, row| {
            let id = <[u8; 8]>::try_from(key).map(LeaseId::from_be_bytes);
            match (id, LeaseRow::decode(row)) {
                (Ok(id), Ok(row)) => self.leases.restore(id, row.ttl_s, row.remaining_s, row.granted),
                _ => bad = true,
            }
            !bad
        })?;
        if bad { Err(OpenError::Corrupt { table: self.tables.leases.0 }) } else { Ok(()) }
    }

    /// Adds a change from the disk to the index, the lease table and the size accounting.
    fn restore_change(&mut self, change: &Change) {
        let Change { rev, kv, .. } = change;
        let point = point_of(change);
        // A restart also reads old puts, whose lease may have been revoked since.
        let lease = self.leases.get(kv.lease).map_or(0, |lease| lease.id);
        let slot = self.index.slot(&kv.key);
        // GC has dropped this key's entry. A restart must not need that memory again.
        let previous = if point.is_tombstone() && rev.main <= self.compacted && slot.versions().is_none() {
            self.index.push_unlisted(point);
            None
        } else {
            slot.push(point, [kv.create_revision, kv.version], lease)
        };
        self.account_change(&kv.key, point, lease, previous);
    }

    fn restore_revisions(&mut self, view: &dyn StoreView) -> Result<(), OpenError> {
        let mut bad = false;
        // Row order alone does not make revisions ascend: a row can be negative, or both a put and a deletion.
        let mut previous = Rev::new(0, 0);
        view.scan(self.tables.revisions, (Bound::Unbounded, Bound::Unbounded), &mut |key, row| {
            match Row::decode(key, Bytes::copy_from_slice(row)) {
                Some(row) if row.first() > previous && row.first().main <= self.revision => {
                    previous = row.last();
                    row.visit(Rev::default(), &mut |change| {
                        self.restore_change(change);
                        true
                    });
                }
                _ => bad = true,
            }
            !bad
        })?;
        if bad { Err(OpenError::Corrupt { table: self.tables.revisions.0 }) } else { Ok(()) }
    }
}

fn point_of(change: &Change) -> Point {
    match change.kind {
        EventKind::Put => Point::put(change.rev, row_bytes(change)),
        EventKind::Delete => Point::tombstone(change.rev, row_bytes(change)),
    }
}

/// What the row of a change counts for the quota. The key of a put's row has 17 bytes, that of a deletion's 18.
fn row_bytes(change: &Change) -> u64 {
    match change.kind {
        EventKind::Put => row_bytes_of(17, change.kv.encoded_len()),
        EventKind::Delete => tombstone_bytes(&change.kv.key),
    }
}

/// What the deletion of a key counts for the quota: as much as a separate row.
pub(super) fn tombstone_bytes(key: &[u8]) -> u64 {
    row_bytes_of(18, deleted_key_bytes(key))
}

const fn row_bytes_of(key_len: usize, row_len: usize) -> u64 {
    (key_len + row_len) as u64 + ROW_OVERHEAD
}

/// Moves a small pair to an allocation of its own.
///
/// The tail keeps a put for long, and counts only its size. Slices would keep all that arrived with it alive.
fn copy_if_small(key: Bytes, value: Bytes) -> (Bytes, Bytes) {
    if key.len() + value.len() >= SHARED_BYTES_MIN {
        return (key, value);
    }
    let pair = Bytes::from([&key[..], &value[..]].concat());
    (pair.slice(..key.len()), pair.slice(key.len()..))
}

fn lease_key(id: LeaseId) -> Bytes {
    Bytes::copy_from_slice(&id.to_be_bytes())
}

/// Keys that GC visits per flush while the disk is full.
const GC_KEYS_DISK_FULL: usize = 256;
/// A GC pass that has gathered this many versions begins to remove their rows. They take 16 MB.
const GATHERED_VERSIONS_MAX: usize = 1_000_000;
/// A pair of at least this size shares the memory of its log entry.
const SHARED_BYTES_MIN: usize = 32 << 10;
/// The overhead per row: checksum, lengths and tree nodes.
const ROW_OVERHEAD: u64 = 32;
/// The size of a lease for the quota.
const LEASE_BYTES: u64 = 64;
