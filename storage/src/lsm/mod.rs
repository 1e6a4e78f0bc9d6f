//! A log-structured merge tree inside another [`OrderedStore`], for tables whose writes are scattered over their keys.
//!
//! A B-tree rewrites a page for each such write. Here a commit sorts its rows and adds them as one sorted run, so it
//! costs in proportion to their size. Merges later combine the runs, and drop the rows that were overwritten or
//! deleted.
//!
//! ```text
//! table 0 of the inner store     table                    ─▶ the manifest: its runs, oldest first
//!                                table │ run │ last key   ─▶ a block: │ row │ row │ … in the order of their keys
//!                                table │ id │ number      ─▶ a blob: a part of a large value
//! ```
//! The cost is read amplification, because a read checks every run. So this suits state that is served from memory.
//!
//! 1. A key's row is that of the newest run that contains it. That row may be a tombstone.
//! 2. The inner store is the only commit point, and nothing is kept in memory. Its views, its checksums and its
//!    recovery therefore cover the runs too.
//! 3. A merge works in steps. Each moves the lowest keys of its inputs to a run just before them, in one commit, so
//!    rule 1 holds after every step. A merge needs little spare space, unless an open view keeps its inputs.
//! 4. A commit does merge work in proportion to its size. Writes therefore cannot outrun the merges.
//! 5. A large value is written once. Merges move a reference to it, and remove it when they drop its row.
//! 6. Runs are merged when there are many, or when much of their data is dead. A sample of the keys distinguishes
//!    inserts from overwrites, so a table that only grows is seldom rewritten.
//!
//! Sources: O'Neil et al., "The Log-Structured Merge-Tree" (1996). The choice of runs follows RocksDB's universal
//! compaction. Rule 5 is from Lu et al., "WiscKey: Separating Keys from Values in SSD-conscious Storage" (2016).

mod blob;
mod block;
mod manifest;
mod reader;
mod sample;
#[cfg(test)]
mod tests;

use std::collections::BTreeSet;
use std::ops::Bound::Unbounded;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use bytes::Bytes;

use self::blob::Blobs;
use self::block::{Cursor, Value, Writer};
use self::manifest::Manifest;
use self::reader::{LsmView, Reader};
use crate::{OrderedStore, StoreBatch, StoreError, StoreView, Table};

/// The write settings of an [`LsmStore`]. They can change across restarts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LsmConfig {
    /// The size of a block with its key, unless one row is larger. A step of a merge reads at least 64 blocks.
    ///
    /// The default is a little under 64 KiB, because redb rounds a page up to a power of two.
    pub block_bytes: usize,
    /// The size from which a value is kept outside the blocks, in blobs of 1 to 16 times this size. At least 1.
    ///
    /// The default is a little under 4 KiB, the smallest page of redb.
    pub blob_bytes: usize,
    /// How many runs of equal size are merged into one. At least 2. Default 32.
    ///
    /// A higher number rewrites rows less often, and leaves more runs for a read to check. On a full disk, a step of a
    /// merge needs space for one block for each of its runs.
    pub fan_in: u64,
    /// A random number that decides which keys are sampled. Set it if untrusted clients choose the keys. Default 0.
    pub salt: u64,
}

impl Default for LsmConfig {
    fn default() -> Self {
        Self { block_bytes: (64 << 10) - 128, blob_bytes: (4 << 10) - 64, fan_in: 32, salt: 0 }
    }
}

/// Wraps an ordered store, and keeps some of its tables as sorted runs. Other tables pass through.
///
/// A reverse scan of such a table holds its whole range in memory.
#[derive(Debug)]
pub struct LsmStore<S> {
    inner: S,
    tables: Arc<BTreeSet<Table>>,
    config: LsmConfig,
    /// Each commit and each step of a merge holds the lock throughout.
    merges: Mutex<Merges>,
}

#[derive(Debug, Default)]
struct Merges {
    /// The tables whose runs are all to be merged.
    wanted: BTreeSet<Table>,
    /// Why the last step failed. No step follows while this is set.
    failure: Option<StoreError>,
    /// Whether [`LsmStore::retry_merge`] failed too.
    retry_has_failed: bool,
}

impl Merges {
    fn is_paused(&self) -> bool {
        self.failure.as_ref().is_some_and(StoreError::is_full)
    }

    fn end_pause(&mut self) {
        self.failure.take_if(|error| error.is_full());
        self.retry_has_failed = false;
    }
}

impl<S: OrderedStore> LsmStore<S> {
    /// Moves the rows that `inner` has in `tables` into runs. Every later opening must name these tables too.
    ///
    /// # Errors
    /// If `inner` fails. The next opening continues.
    pub fn open(inner: S, tables: BTreeSet<Table>, config: LsmConfig) -> Result<Self, StoreError> {
        let store = Self { inner, tables: Arc::new(tables), config, merges: Mutex::default() };
        for table in store.tables.iter() {
            while store.adopt_rows(*table)? {}
        }
        Ok(store)
    }

    /// Returns the wrapped store, for maintenance that keeps its rows as they are.
    pub const fn inner(&self) -> &S {
        &self.inner
    }

    /// Does one step of a merge, and returns whether there was one. Call it when there is nothing to commit.
    ///
    /// If a step finds the disk full, merges pause until the next commit or request for a full merge. The next commit
    /// returns any other error.
    pub fn merge_step(&self) -> bool {
        self.step(&mut self.lock_merges()) > 0
    }

    /// Lets the next steps merge all runs, so that no space is taken by old rows.
    pub fn request_full_merge(&self) {
        let mut merges = self.lock_merges();
        merges.wanted.extend(self.tables.iter());
        // The disk may have space by now, and an idle store has no commit that would end the pause.
        merges.end_pause();
    }

    /// Whether merges have paused because the disk was full. Old rows then keep their space.
    pub fn is_merge_paused(&self) -> bool {
        self.lock_merges().is_paused()
    }

    /// Whether merges have paused, and [`Self::retry_merge`] has not failed since.
    pub fn can_retry_merge(&self) -> bool {
        let merges = self.lock_merges();
        merges.is_paused() && !merges.retry_has_failed
    }

    /// Ends a pause with the smallest step, for a caller that has freed space for it. Returns whether it succeeded.
    ///
    /// The step rewrites one block of each run that it merges, and a few more. It then frees about as much.
    pub fn retry_merge(&self) -> bool {
        let mut merges = self.lock_merges();
        merges.end_pause();
        for &table in self.tables.iter() {
            if merges.failure.is_none() {
                merges.failure = self.small_step(table, &mut merges.wanted).err();
            }
        }
        merges.retry_has_failed = merges.failure.is_some();
        !merges.retry_has_failed
    }

    fn lock_merges(&self) -> MutexGuard<'_, Merges> {
        self.merges.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Moves one slice of a table's plain rows. Returns whether there was one.
    fn adopt_rows(&self, table: Table) -> Result<bool, StoreError> {
        let (mut batch, mut removals, mut bytes) = (StoreBatch::default(), Vec::new(), 0);
        self.inner.view()?.scan(table, (Unbounded, Unbounded), &mut |key, value| {
            let key = Bytes::copy_from_slice(key);
            bytes += key.len() + value.len();
            removals.push((table, key.clone(), None));
            batch.ops.push((table, key, Some(Bytes::copy_from_slice(value))));
            bytes < self.step_bytes()
        })?;
        if removals.is_empty() {
            return Ok(false);
        }
        self.add_run(table, &mut batch)?;
        batch.ops.extend(removals);
        self.inner.commit(batch).map(|()| true)
    }

    /// Replaces the batch's rows of `table` by blocks and blobs. Returns the number of merge steps that they must pay for.
    fn add_run(&self, table: Table, batch: &mut StoreBatch) -> Result<usize, StoreError> {
        let mut rows = sorted_rows(batch, table).peekable();
        let Some((first_key, _)) = rows.peek() else { return Ok(0) };
        let view = self.inner.view()?;
        let mut manifest = Manifest::read(&*view, table)?;
        // An import arrives in the order of its keys. As one run, it needs no merge.
        let extends_newest = match manifest.newest_at_rest() {
            Some(run) => !Cursor::new(table, run).seek(&*view, first_key)?,
            None => false,
        };
        let at = if extends_newest { manifest.len() - 1 } else { manifest.add_run() };
        let mut run = manifest.run_mut(at).clone();
        let mut writer = Writer::new(table, &mut run, at == 0, self.config.block_bytes);
        let mut written = StoreBatch::default();
        for (key, value) in rows {
            let row_bytes = value.map_or(0, |value| key.len() + value.len());
            manifest.sample.record(key, row_bytes as u64, &self.config);
            match value {
                Some(value) if value.len() >= self.config.blob_bytes => {
                    let (blobs, rest) =
                        Blobs::write(table, manifest.next_id(), value, self.config.blob_bytes, &mut written);
                    writer.push(key, Some(Value { blobs: Some(blobs), rest: &rest }));
                }
                _ => writer.push(key, value.map(|rest| Value { blobs: None, rest })),
            }
        }
        written.ops.extend(writer.finish());
        *manifest.run_mut(at) = run;
        let bytes: usize = written.ops.iter().filter_map(|(_, _, value)| value.as_ref()).map(Bytes::len).sum();
        batch.ops.retain(|(of, ..)| *of != table);
        batch.ops.extend(written.ops);
        batch.ops.push(manifest.row(table));
        let steps = (bytes * MERGED_PER_BYTE + self.step_bytes() / 2) / self.step_bytes();
        // That rounds to zero for small commits, so they could pile up if `merge_step` is never called.
        Ok(steps + usize::from(manifest.len() > RUNS_MAX))
    }

    /// Returns how many ordinary steps this one was worth.
    fn step(&self, merges: &mut Merges) -> usize {
        if merges.failure.is_some() {
            return 0;
        }
        // Each step loads a block of every input, and writes back the part that it has not consumed. With many inputs
        // or large keys, a short step would do little else.
        let usual = |loaded_bytes: usize| (4 * loaded_bytes).max(self.step_bytes());
        let done = self.tables.iter().map(|&table| match self.merge(table, &mut merges.wanted, usual) {
            // A small step may fit, and free space for larger ones.
            Err(error) if error.is_full() => self.small_step(table, &mut merges.wanted),
            result => result,
        });
        done.sum::<Result<_, _>>().unwrap_or_else(|error| {
            merges.failure = Some(error);
            0
        })
    }

    /// Moves one block of rows on a full disk. That begins a merge of all runs, if none is running.
    fn small_step(&self, table: Table, wanted: &mut BTreeSet<Table>) -> Result<usize, StoreError> {
        wanted.insert(table);
        self.merge(table, wanted, |_| self.config.block_bytes)
    }

    /// Moves about `bytes` of rows, if a merge is running or due. Returns how many steps that was worth.
    fn merge(
        &self,
        table: Table,
        wanted: &mut BTreeSet<Table>,
        bytes: impl Fn(usize) -> usize,
    ) -> Result<usize, StoreError> {
        let view = self.inner.view()?;
        let mut manifest = Manifest::read(&*view, table)?;
        let merges_all = manifest.is_at_rest() && wanted.remove(&table);
        let Some(at) = manifest.next_merge(self.config.block_bytes as u64, self.config.fan_in, merges_all) else {
            return Ok(0);
        };
        let mut inputs = Reader::consuming(table, manifest.inputs(at));
        inputs.seek(&*view, &[])?;
        let bytes = bytes(inputs.loaded_bytes());
        // A merge that began before a large deletion must end before that deletion is merged. It would rewrite all the
        // deleted rows, and a full disk may have no space for that.
        let mut deletions: Vec<_> = manifest.later_deletions(at).map(|run| Cursor::new(table, run)).collect();
        let mut run = manifest.run_mut(at).clone();
        let (mut writer, mut read) = (Writer::new(table, &mut run, at == 0, self.config.block_bytes), 0);
        while let Some((key, value)) = inputs.row().filter(|_| read < bytes) {
            let is_kept = !is_deleted(&mut deletions, &*view, key)?;
            if is_kept {
                writer.push(key, value);
            }
            // A merge of all runs fills the new sample.
            if let Some(value) = value.filter(|_| is_kept && at == 0) {
                manifest.sample.record(key, key.len() as u64 + value.whole_bytes(), &self.config);
            }
            read += if is_kept { inputs.advance(&*view)? } else { inputs.discard(&*view)? };
        }
        let mut batch = StoreBatch { ops: writer.finish() };
        *manifest.run_mut(at) = run;
        if inputs.row().is_none() {
            manifest.end_merge(at);
        }
        inputs.remove_consumed(&mut batch);
        batch.ops.push(manifest.row(table));
        // An open view would keep the inner store from reusing the space of the inputs.
        drop(view);
        self.inner.commit(batch).map(|()| (read / self.step_bytes()).max(1))
    }

    const fn step_bytes(&self) -> usize {
        self.config.block_bytes * STEP_BLOCKS
    }
}

impl<S: OrderedStore> OrderedStore for LsmStore<S> {
    fn view(&self) -> Result<Box<dyn StoreView>, StoreError> {
        Ok(Box::new(LsmView::new(self.inner.view()?, Arc::clone(&self.tables))))
    }

    fn commit(&self, mut batch: StoreBatch) -> Result<(), StoreError> {
        let mut merges = self.lock_merges();
        if let Some(error) = merges.failure.clone().filter(|error| !error.is_full()) {
            return Err(error);
        }
        merges.end_pause();
        let mut steps: usize =
            self.tables.iter().map(|table| self.add_run(*table, &mut batch)).sum::<Result<_, _>>()?;
        let result = self.inner.commit(batch);
        match &result {
            Ok(()) => {
                while steps > 0
                    && let done @ 1.. = self.step(&mut merges)
                {
                    steps = steps.saturating_sub(done);
                }
            }
            // Deleted rows still take their space, and the caller's retry may need it.
            Err(error) if error.is_full() => merges.wanted.extend(self.tables.iter()),
            Err(_) => {}
        }
        result
    }

    fn get(&self, table: Table, key: &[u8]) -> Result<Option<Bytes>, StoreError> {
        if self.tables.contains(&table) { self.view()?.get(table, key) } else { self.inner.get(table, key) }
    }
}

/// Whether one of the `runs` has a deletion of `key`. Keys must be queried in ascending order.
fn is_deleted(runs: &mut [Cursor], view: &dyn StoreView, key: &[u8]) -> Result<bool, StoreError> {
    for run in runs {
        run.seek(view, key)?;
        if matches!(run.row(), Some((found, None)) if found == key) {
            return Ok(true);
        }
    }
    Ok(false)
}

/// Yields the last row of each key in `table`, in the order of the keys.
fn sorted_rows(batch: &StoreBatch, table: Table) -> impl Iterator<Item = (&[u8], Option<&Bytes>)> {
    let row = |at: usize| batch.ops.get(at).map(|(_, key, value)| (&**key, value.as_ref())).unwrap_or_default();
    // Most comparisons end within these words, and so avoid a cache miss on the key.
    let head = |key: &[u8]| {
        let mut words = [[0; 8]; 3];
        words.as_flattened_mut().iter_mut().zip(key).for_each(|(byte, of_key)| *byte = *of_key);
        words.map(u64::from_be_bytes)
    };
    let own = batch.ops.iter().enumerate().filter(|(_, (of, ..))| *of == table);
    let mut order: Vec<_> = own.map(|(at, (_, key, _))| (head(key), at)).collect();
    order.sort_unstable_by(|a, b| a.0.cmp(&b.0).then_with(|| row(a.1).0.cmp(row(b.1).0).then(b.1.cmp(&a.1))));
    order.dedup_by(|a, b| a.0 == b.0 && row(a.1).0 == row(b.1).0);
    order.into_iter().map(move |(_, at)| row(at))
}

const STEP_BLOCKS: usize = 64;
/// Dropping a dead byte takes reading two, and a row is merged once for each 32-fold growth of its run. So with the
/// default fan-in, this covers tables of 30,000 times a commit's size.
const MERGED_PER_BYTE: usize = 5;
/// More runs than remain when merges keep up.
const RUNS_MAX: usize = 160;
