//! Runs a long read on the saved rows, so that the replica can continue applying the log.
//!
//! A long read is a batch of commands that would delay the log. `engine/long_read.rs` calls this file on another
//! thread. It loads only the keys that the batch needs into a temporary replica, and runs the batch there.
//!
//! ```text
//! logged read ─ too long ─▶ BatchExecution::finish ─ the next flush ─▶ Checkpoint::read: load the keys, run ─▶ replies
//! ```
//! The rows are the state after the read's own entry or a later one, and the read runs at that entry's time. It is
//! therefore linearizable, and sees only what the log has expired.

use std::collections::BTreeSet;
use std::ops::Range;

use super::steps::STATE;
use super::{Batch, BatchExecution, Budget, Durable, Loader, LockedKeys, Replies, ReplyPolicy, Stamp};
use crate::model::databases::TABLES;
use crate::model::error::FormatError;
use crate::model::keyspace::{Totals, Watch, key_row};

/// What a read must know about a replica besides its rows. It is valid for the rows taken at the same time.
#[derive(Clone, Debug)]
pub struct Checkpoint {
    digest: u64,
    totals: Box<Totals>,
    locked_keys: LockedKeys,
}

/// Calls its second argument with each row in the range of keys, until that returns false.
pub type Scan<'a> = dyn FnMut(Range<&[u8]>, &mut dyn FnMut(&[u8], &[u8]) -> bool) + 'a;

/// The rows that a batch needs. A stub is a key with its type, version and deadline, but without its value.
#[derive(Default)]
struct Needs {
    /// The row keys of the keys that are needed whole.
    values: BTreeSet<Vec<u8>>,
    /// The row keys of the keys that are needed as stubs.
    stubs: BTreeSet<Vec<u8>>,
    /// The databases whose keys are all needed whole, for the patterns of `SORT`.
    all_values: BTreeSet<u8>,
    /// The databases whose keys are all needed at least as stubs. It includes `all_values`.
    all_stubs: BTreeSet<u8>,
}

impl Durable {
    /// Describes the replica for long reads. Call it together with [`Self::take_rows`].
    pub fn checkpoint(&self) -> Checkpoint {
        Checkpoint {
            digest: self.digest(),
            totals: Box::new(self.keyspace.totals()),
            locked_keys: self.locked_keys.clone(),
        }
    }
}

impl Checkpoint {
    /// Runs a batch that [`BatchExecution::finish`] has returned. It takes time and memory in proportion to the keys
    /// that it uses.
    ///
    /// # Errors
    /// If the rows are malformed, or are not those of this checkpoint.
    pub fn read(&self, batch: Batch, seed: u64, mut scan: Box<Scan<'_>>) -> Result<Replies, FormatError> {
        let mut replica = Needs::of(&batch).load(&mut scan)?;
        // The view behind the scan may keep a file from reusing its space.
        drop(scan);
        // The digest comes from the header row, so it shows whether these rows are those of this checkpoint.
        if replica.digest() != self.digest {
            return Err(FormatError("digest"));
        }
        // The temporary replica has only some keys, so it takes the totals of the real one.
        replica.keyspace.adopt_totals(&self.totals);
        let now_ms = replica.clock_ms();
        let mut execution = BatchExecution::new(batch, Stamp { now_ms, seed }, ReplyPolicy::Collect);
        execution.begin(&mut replica.keyspace, &self.locked_keys, now_ms);
        execution.proceed(&mut replica.keyspace, &mut { Budget::UNLIMITED });
        Ok(execution.into_replies())
    }
}

impl Needs {
    fn of(batch: &Batch) -> Self {
        let mut needs = Self::default();
        let database = |db: u32| db as u8 % TABLES;
        batch.for_each_call(0, |call| {
            needs.values.extend(call.command.keys(call.args).map(|key| key_row(call.db, key)));
            if call.command.option_with_key_pattern(call.args).is_some() {
                needs.all_values.insert(call.db);
            }
            if call.command.spans_slots() || call.command.name.ends_with("keysinslot") {
                needs.all_stubs.insert(call.db);
            }
            true
        });
        let row = |watch: &Watch| key_row(database(watch.db), &watch.key);
        needs.stubs.extend(batch.watches.iter().map(row));
        needs.all_stubs.extend(&needs.all_values);
        needs
    }

    /// Builds a replica that has only the needed keys. It reads the rows in the order that [`Loader`] expects.
    fn load(&self, scan: &mut Scan<'_>) -> Result<Durable, FormatError> {
        let mut loader = Loader::default();
        let mut load = |from: &[u8], to: &[u8], loader: &mut Loader| {
            let mut result = Ok(());
            scan(from..to, &mut |key, value| {
                result = self.add(loader, key, value);
                result.is_ok()
            });
            result
        };

        // The header and the versions of removed keys precede the first key. Then come the slots.
        load(&[], &key_row(0, b""), &mut loader)?;
        load(&[STATE], &[STATE, 0], &mut loader)?;

        for &db in &self.all_stubs {
            load(&key_row(db, b""), &key_row(db + 1, b""), &mut loader)?;
        }
        for row in self.values.union(&self.stubs) {
            let is_loaded = row.get(1).is_some_and(|db| self.all_stubs.contains(db));
            if !is_loaded {
                load(row, &[row.as_slice(), &[0]].concat(), &mut loader)?;
            }
        }

        // The elements of a collection and the bytes of a long string have rows of their own.
        for rows in loader.keys.awaited_rows() {
            load(&rows.start, &rows.end, &mut loader)?;
        }
        loader.finish()
    }

    /// Adds a row. The second byte of a key's row is its database.
    fn add(&self, loader: &mut Loader, key: &[u8], value: &[u8]) -> Result<(), FormatError> {
        let needs_value = self.values.contains(key) || key.get(1).is_some_and(|db| self.all_values.contains(db));
        if !needs_value && loader.keys.add_stub(key, value)? {
            return Ok(());
        }
        loader.add(key, value)
    }
}
