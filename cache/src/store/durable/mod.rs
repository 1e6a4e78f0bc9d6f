//! A keyspace as a replicated state machine.
//!
//! The log holds commands, not their effects. Effects would need a leader that runs commands ahead of the log and
//! undoes its work after a lost election. Commands need none: any member proposes them, the log's sessions make them
//! exactly-once, and an election only delays them. In return, a command must be deterministic, and have the same effect
//! on every replica:
//!
//! 1. Time and random numbers come from the log entry's [`Stamp`], and the memory limit from the [`Batch`].
//! 2. The hash seed is replicated, and order and sizes do not depend on history (see `table.rs` and `value/`).
//! 3. Only the log expires keys. A read that would be the first to see a key as expired goes through the log. Otherwise
//!    a member with a slower clock could show the key again.
//! 4. What a write command does is part of the log format. A change needs a new [`Batch::REVISION`].
//! 5. An entry takes little time. A write whose estimate (`cost.rs`) is above the limit is rejected, a deletion leaves
//!    its work to the background (`keyspace/garbage.rs`), and a long read runs on the saved rows (`excerpt.rs`).
//! 6. Only the log grants fill tokens. `FILL.GET` is a read, but goes through the log if it would get one.
//! 7. A forwarded write stores its replies (`receipts.rs`), so a change to any reply needs a new revision too.
//!
//! Scripts cannot follow these rules, so only the commands that they call are logged: see `loan.rs` and
//! `scripting/draft.rs`.
//!
//! [`Durable`] is one replica. `engine/` feeds it the entries of a member's log, and flushes its rows: the key-value
//! pairs from which a [`Loader`] rebuilds it after a restart.

mod batch;
mod cost;
mod excerpt;
mod execution;
mod loan;
mod locked_keys;
mod read_set;
mod receipts;
mod sections;
mod steps;
mod wire_replies;

pub use batch::{Batch, End, Eviction, ReadSet, Replies, RequestLimit};
use bytes::Bytes;
pub use cost::Budget;
use cost::{Forecast, LOOKUP};
pub(crate) use cost::{KEY, copy_cost, cost_of, removal_cost};
pub use excerpt::Checkpoint;
#[cfg(feature = "testing")]
pub use excerpt::Scan;
pub use execution::{BatchExecution, BatchOutcome, ReplyPolicy};
pub(crate) use execution::{OVERSHOOT_BYTES_MAX, SHORT_PIPELINE_COMMANDS, can_grow, command_seeds};
use loan::Lent;
pub use loan::Loan;
pub(crate) use locked_keys::LockedKeys;
pub(crate) use receipts::RECEIPT_LIFETIME_MS;
pub use receipts::Receipt;
pub use sections::Section;
use steps::SlotRows;
pub(crate) use wire_replies::WireReplies;

use crate::model::command::{Call, Command, Flags};
use crate::model::databases::{CATALOG_DB, CATALOG_KEY, RECEIPTS_DB};
use crate::model::error::FormatError;
use crate::model::keyspace::{ChangedKeys, DeadRows, Garbage, KeyUses, Keyspace, MarkLimits, Policy, RowLoader, Stats};
use crate::model::number::parse_int;
use crate::model::partition::Ownership;
use crate::model::resp::Parser;

/// One replica of a group's databases.
#[derive(Debug)]
pub struct Durable {
    keyspace: Keyspace,
    /// The time of the last applied entry, or `None` before the first.
    clock_ms: Option<u64>,
    /// Whether an entry was applied since the last [`Self::take_rows`].
    has_new_rows: bool,
    /// Which hash slots this log serves, as the log itself has recorded it.
    ownership: Ownership,
    /// The saved form of `ownership` and of an import in progress.
    slot_rows: SlotRows,
    /// The memory of the keys that were imported in the move of `ownership`.
    imported_bytes: u64,
    /// The keys of transactions across groups, between their vote and their outcome. No batch may use them.
    locked_keys: LockedKeys,
    /// Set while scripts have the keyspace. `keyspace` is an empty placeholder meanwhile.
    lent: Option<Box<Lent>>,
    /// The placeholder, kept for reuse while the keyspace is not lent.
    placeholder: Option<Box<Keyspace>>,
}

/// What the leader adds to a log entry.
#[derive(Clone, Copy, Debug)]
pub struct Stamp {
    /// Milliseconds on a clock that never steps. It differs from the wall-clock time by the offset of
    /// [`Durable::set_wall_offset`], and must not decrease from one entry to the next.
    pub now_ms: u64,
    /// A random number. The first entry's number also seeds the hash function.
    pub seed: u64,
}

/// A key on which a blocked command may continue.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ReadyKey {
    /// The database of the key.
    pub db: u8,
    /// The name of the key. It may be missing again, which readers of a stream must learn too.
    pub key: Bytes,
    /// The length of the key's collection after the entry, or 0 if it has none.
    pub elements: usize,
}

/// Rebuilds a [`Durable`] from its rows.
#[derive(Debug, Default)]
pub struct Loader {
    keys: RowLoader,
    slots: SlotRows,
}

impl Durable {
    /// Frees the keys, and keeps the record of slots. The replica must not be read, written or flushed afterwards.
    pub(crate) fn unload(&mut self) {
        self.reclaim();
        self.keyspace = Self::default().keyspace;
    }

    /// Applies a logged batch.
    #[cfg(feature = "testing")]
    pub fn apply(&mut self, batch: &Batch, stamp: Stamp, reply_policy: ReplyPolicy) -> Replies {
        let mut execution = BatchExecution::new(batch.clone(), stamp, reply_policy);
        self.resume(&mut execution, &mut { Budget::UNLIMITED });
        execution.into_replies()
    }

    /// Like [`Self::apply`], but returns false at the first command that the budget does not cover. Nothing else may
    /// use the replica until a later call has returned true.
    pub fn resume(&mut self, execution: &mut BatchExecution, budget: &mut Budget) -> bool {
        self.reclaim();
        if !execution.has_begun {
            let expiry_ms = self.locked_keys.expiry_limit(execution.stamp.now_ms);
            if !budget.spend(|| self.expiry_cost(expiry_ms, EXPIRED_PER_BATCH) + execution.batch.cost()) {
                return false;
            }

            let before_ms = self.clock_ms();
            // Scripts run a little before the entry's time, and may need a key that has expired since.
            let repeats_speculation = execution.batch.read_set.is_some() || execution.is_rehearsed;
            let keys_max = if repeats_speculation { 0 } else { EXPIRED_PER_BATCH };
            self.advance(execution.stamp).expire(expiry_ms, keys_max);
            execution.begin(&mut self.keyspace, &self.locked_keys, before_ms);
        }
        execution.proceed(&mut self.keyspace, budget)
    }

    /// Runs a `MULTI` that has passed [`Self::check`] as an entry with this stamp would, and undoes it.
    pub(crate) fn speculate(&mut self, batch: Batch, stamp: Stamp) -> Replies {
        let before_ms = self.clock_ms();
        let speculation = self.advance(stamp).begin_speculation();
        let mut execution = BatchExecution::checked(batch, stamp, ReplyPolicy::Keep);
        execution.is_rehearsed = true;
        execution.begin(&mut self.keyspace, &self.locked_keys, before_ms);
        execution.proceed(&mut self.keyspace, &mut { Budget::UNLIMITED });
        self.keyspace.end_speculation(speculation);
        execution.into_replies()
    }

    /// Runs a batch without the log. Returns `None` if it must be logged: it writes, it has watches or sections, it
    /// exceeds the budget, it would get a fill token, or it depends on a key that has expired by the local clock
    /// `now_ms` but not yet by the log's.
    pub fn read(&mut self, batch: &Batch, now_ms: u64, budget: &mut Budget) -> Option<Replies> {
        self.reclaim();
        if !budget.spend(|| batch.cost()) {
            return None;
        }
        if batch.has(Flags::WRITE) || !batch.watches.is_empty() || !batch.sections.is_empty() {
            return None;
        }
        // A command on all keys needs a moment without locks, which might never come. If it goes through the log, the
        // leader sees it and delays new locks.
        if !self.locked_keys.is_empty() && batch.reaches_any_key() {
            return None;
        }
        if !batch.belongs_to(self.keyspace.share.slots.as_ref()) || self.locked_keys.blocks(batch) {
            return Some(Replies { end: End::TryAgain, ..Replies::default() });
        }
        if let Some(read_set) = &batch.read_set {
            // A commit that fails here may still succeed in the log, whose clock then catches up with the scripts'.
            return read_set.is_valid(&self.keyspace, self.clock_ms(), self.clock_ms()).then(Replies::default);
        }
        let stamp = Stamp { now_ms: now_ms.max(self.clock_ms()), seed: self.keyspace.rng.next() };
        // While the commands run, the keyspace records here the deadline of keys that they treat as expired.
        self.keyspace.hidden_deadline.set(None);
        let mut execution =
            BatchExecution::new(batch.clone(), stamp, ReplyPolicy::Collect).on_this_replica(&self.keyspace);
        let is_complete = execution.proceed(&mut self.keyspace, budget);
        // The budget has run out. A pipeline may return the replies so far, and its sender then resends the rest.
        if !is_complete && !execution.may_end_early() {
            return None;
        }

        // Rule 3: the replies must not hide a key that is still alive by the log's clock.
        let is_ahead_of_log = self.keyspace.hidden_deadline.get().is_some_and(|deadline| deadline >= self.clock_ms());
        if is_ahead_of_log || execution.needs_log { None } else { Some(execution.into_replies()) }
    }

    /// Applies a logged request to remove up to `keys_max` expired keys.
    pub fn expire(&mut self, stamp: Stamp, keys_max: usize) {
        let now_ms = self.locked_keys.expiry_limit(stamp.now_ms);
        self.advance(stamp).expire(now_ms, keys_max);
    }

    /// Sets the wall-clock time minus the stamps, from the entry with the time `now_ms` on. The offset is not in the
    /// rows, so call it after loading too.
    pub fn set_wall_offset(&mut self, now_ms: u64, offset_ms: i64) {
        self.reclaim();
        // The wall-clock time goes back. Move the log's clock up to this entry, so that the keys that have expired by
        // now stay expired for a reader whose clock is behind.
        if self.clock_ms.is_some() && self.keyspace.wall_offset_ms().is_some_and(|before| offset_ms < before) {
            self.advance(Stamp { now_ms, seed: 0 });
        }
        self.keyspace.set_wall_offset(now_ms, offset_ms);
    }

    /// Estimates [`Self::expire`] in the unit of [`Budget`].
    pub fn expiry_cost(&self, now_ms: u64, keys_max: usize) -> u64 {
        let fields = if self.keyspace.has_expired_fields(now_ms) { keys_max as u64 } else { 0 };
        let keys = self.keyspace.expired(now_ms).take(keys_max).map(removal_cost);
        keys.sum::<u64>().saturating_add(fields.saturating_mul(KEY))
    }

    /// Sets the maximum work that a write may take, in the unit of [`Budget`]. All replicas must set the same limit at
    /// the same entry. By default there is none.
    pub fn set_work_max(&mut self, work_max: u64) {
        self.reclaim();
        self.keyspace.work_max = work_max;
    }

    /// Sets the maximum memory of the fill tokens. All replicas must set the same limit at the same entry.
    pub fn set_fill_bytes_max(&mut self, bytes_max: usize) {
        self.reclaim();
        self.keyspace.set_fill_bytes_max(bytes_max);
    }

    /// Sets the window and the maximum memory of the marks of invalidated keys.
    pub fn set_mark_limits(&mut self, limits: MarkLimits) {
        self.reclaim();
        self.keyspace.set_mark_limits(limits);
    }

    /// Revokes all fill tokens. Call it when the log has lost entries, because those may have revoked any of them.
    pub fn revoke_all_fills(&mut self) {
        self.reclaim();
        self.has_new_rows |= self.keyspace.fill_bytes() > 0;
        self.keyspace.revoke_all_fills();
    }

    /// Whether a leader with this policy and this memory limit (0: none) should log [`Self::plan_eviction`].
    pub fn needs_eviction(&self, policy: Policy, bytes_max: u64) -> bool {
        let has_other_policy = self.clock_ms.is_some() && self.keyspace.policy() != policy;
        has_other_policy || self.keyspace.exceeds(bytes_max) && self.keyspace.has_victims()
    }

    /// The policy of the last [`Self::evict`].
    pub fn policy(&self) -> Policy {
        self.keyspace.policy()
    }

    /// Returns the keys of the reads that only this replica has run since the last call, if the policy depends on them.
    pub fn take_uses(&mut self) -> Option<KeyUses> {
        self.keyspace.has_unreported_uses().then(|| self.keyspace.take_unreported_uses())
    }

    /// Counts what [`Self::take_uses`] has returned on another replica. It changes nothing that is replicated.
    pub fn record_uses(&mut self, uses: KeyUses) {
        self.keyspace.record_reported_uses(uses);
    }

    /// Picks keys to evict. It changes nothing that is replicated.
    pub fn plan_eviction(&mut self, policy: Policy, bytes_max: u64) -> Eviction {
        let is_due = self.keyspace.policy() == policy && self.keyspace.exceeds(bytes_max);
        // Going a little below the limit saves an entry for every write.
        let excess = self.keyspace.used_bytes().saturating_sub(bytes_max - bytes_max / 64);
        // A group may have to evict for the writes of others, long after its own last entry.
        let now_ms = self.clock_ms().max(self.keyspace.last_use_ms());
        let victims = if is_due { self.keyspace.pick_victims(excess, now_ms) } else { Vec::new() };
        Eviction { policy: policy.to_string(), victims }
    }

    /// Applies a logged eviction.
    pub fn evict(&mut self, eviction: &Eviction, stamp: Stamp) {
        self.advance(stamp).set_policy(eviction.policy.parse().unwrap_or_default());
        for victim in &eviction.victims {
            if !self.locked_keys.contains(&victim.key) {
                self.keyspace.evict(victim);
            }
        }
    }

    /// Returns deleted values if there are too many for [`Self::take_rows`] to free. Pass what [`Garbage::free`]
    /// returns to [`Self::take_dead_rows`].
    pub fn take_garbage(&mut self) -> Option<Garbage> {
        self.keyspace.take_garbage()
    }

    /// Returns the keys of some rows to delete. The deletions must be written after the rows of a [`Self::take_rows`]
    /// at the same entry.
    pub fn take_dead_rows(&self, rows: &mut DeadRows) -> impl Iterator<Item = Vec<u8>> {
        self.keyspace.take_dead_rows(rows)
    }

    /// Gives access to versions and stats. The keyspace is empty while it is [lent](Self::lend).
    pub fn keyspace(&self) -> &Keyspace {
        &self.keyspace
    }

    /// Returns the keyspace's stats, even while it is lent.
    pub fn stats(&self) -> Stats {
        self.lent.as_ref().map_or_else(|| self.keyspace.stats(), |lent| lent.stats)
    }

    /// Returns the version of the function libraries, and their encoding unless that version is `known`. Without any
    /// library, the version is 0 and the encoding is empty.
    pub fn catalog(&mut self, known: u64) -> (u64, Option<Bytes>) {
        self.reclaim();
        let version = self.keyspace.value_version(CATALOG_DB, CATALOG_KEY, self.clock_ms());
        let encoded = self.keyspace.stored(CATALOG_DB, CATALOG_KEY).and_then(|entry| entry.string().ok());
        let is_known = version == known && version != 0;
        (version, (!is_known).then(|| Bytes::copy_from_slice(encoded.unwrap_or_default())))
    }

    /// Returns the versions for `WATCH`, or `None` if a key is in another group or is locked.
    pub fn versions(&self, db: u8, keys: &[Bytes]) -> Option<Vec<u64>> {
        let is_free = |key: &[u8]| !self.keyspace.is_foreign(db, key) && !self.locked_keys.contains(key);
        keys.iter().map(|key| is_free(key).then(|| self.keyspace.version(db, key, self.clock_ms()))).collect()
    }

    /// The time of the last applied entry.
    pub fn clock_ms(&self) -> u64 {
        self.clock_ms.unwrap_or(0)
    }

    /// Returns the keys at which a blocked command may continue, or `None` if any key may be ready. Call it after every
    /// [`Self::apply`].
    pub fn take_ready(&mut self) -> Option<Vec<ReadyKey>> {
        let keys = self.keyspace.take_ready()?;
        let with_length = |(db, key): (u8, Bytes)| {
            let collection = self.keyspace.stored(db, &key).and_then(|entry| entry.collection());
            ReadyKey { db, elements: collection.map_or(0, |collection| collection.len()), key }
        };
        Some(keys.into_iter().map(with_length).collect())
    }

    /// Returns the keys that have changed since the last call. `by` is the [`Batch::tracker`] of the entry, if any.
    pub fn take_changes(&mut self, by: Option<u64>) -> Option<ChangedKeys> {
        let mut changes = self.keyspace.take_changes(by);
        if self.keyspace.has_notifications() {
            changes.get_or_insert_default().notifications = self.keyspace.take_notifications();
        }
        changes
    }

    /// Passes each row that has changed since the last call to `put`. `None` deletes the row.
    ///
    /// The rows are not sorted. If a key repeats, its last row counts.
    pub fn take_rows(&mut self, mut put: impl FnMut(Bytes, Option<Bytes>)) {
        if std::mem::take(&mut self.has_new_rows) {
            self.reclaim();
            self.keyspace.take_rows(self.clock_ms(), &mut put);
            self.take_slot_rows(|key, value| put(key.into(), value.map(Bytes::from)));
        }
    }

    /// Whether so many rows wait that [`Self::take_rows`] should follow soon.
    pub fn has_many_rows(&self) -> bool {
        self.keyspace.has_many_rows()
    }

    /// Whether [`Self::take_rows`] may wait for more changes. It must not if it has long strings to copy, because that
    /// pause grows with the wait, or many rows of elements.
    pub fn can_defer_rows(&self) -> bool {
        self.keyspace.can_defer_rows()
    }

    /// Returns a hash of the state. It is equal on replicas that have applied the same entries, and 0 before the first
    /// change.
    pub fn digest(&self) -> u64 {
        let of_keys = self.lent.as_ref().map_or_else(|| self.keyspace.digest(), |lent| lent.loan.digest());
        of_keys ^ self.ownership.layout.version.rotate_left(32) ^ self.ownership.leader_number
    }

    /// Begins to apply an entry, and returns the keyspace for it to change.
    ///
    /// The clock never goes back, although the commit of a prepared transaction carries the earlier time of its vote.
    pub(crate) fn advance(&mut self, stamp: Stamp) -> &mut Keyspace {
        self.reclaim();
        let is_first_entry = self.clock_ms.is_none();
        self.clock_ms = Some(self.clock_ms().max(stamp.now_ms));

        // The first entry carries the hash seed that all replicas share. The keyspace is still empty then.
        if is_first_entry {
            let mut seeded = Keyspace::with_journal(stamp.seed, 0);
            seeded.work_max = self.keyspace.work_max;
            seeded.set_fill_bytes_max(self.keyspace.fill_bytes_max());
            seeded.set_mark_limits(self.keyspace.mark_limits());
            if let Some(offset_ms) = self.keyspace.wall_offset_ms() {
                seeded.set_wall_offset(0, offset_ms);
            }
            self.keyspace = seeded;
        }

        self.keyspace.report_changes();
        self.has_new_rows = true;
        &mut self.keyspace
    }
}

impl Default for Durable {
    fn default() -> Self {
        Self {
            keyspace: Keyspace::with_journal(0, 0),
            clock_ms: None,
            has_new_rows: false,
            ownership: Ownership::default(),
            slot_rows: SlotRows::default(),
            imported_bytes: 0,
            locked_keys: LockedKeys::default(),
            lent: None,
            placeholder: None,
        }
    }
}

impl Loader {
    /// Adds the next row. Rows must come in ascending order of their keys.
    ///
    /// # Errors
    /// If the row is malformed or out of place.
    pub fn add(&mut self, key: &[u8], value: &[u8]) -> Result<(), FormatError> {
        let is_slot_row = self.slots.add(key, value)?;
        if is_slot_row { Ok(()) } else { self.keys.add(key, value) }
    }

    /// Returns the replica, which is empty if there were no rows.
    ///
    /// # Errors
    /// If a collection has no elements, or a long string is missing a fragment.
    pub fn finish(self) -> Result<Durable, FormatError> {
        let Some((keyspace, clock_ms)) = self.keys.finish()? else { return Ok(Durable::default()) };
        Ok(Durable { keyspace, clock_ms: Some(clock_ms), ..Durable::default() }.with_slot_rows(self.slots))
    }
}

impl Batch {
    /// The version of the commands' semantics. A member must not apply a batch of a later revision.
    pub const REVISION: u32 = 11;

    /// Returns what one command contributes to [`Self::flags`].
    pub(crate) const fn flags_of(command: &Command) -> u32 {
        command.flags.0 & (Flags::WRITE.0 | Flags::DENYOOM.0)
    }

    /// Whether one of the commands has these flags. O(commands), unless [`Self::flags`] is set.
    pub(crate) fn has(&self, flags: Flags) -> bool {
        match (self.flags, flags) {
            (Some(stated), Flags::WRITE | Flags::DENYOOM) => Flags(stated).contains(flags),
            _ => self.any(|command, _| command.flags.contains(flags)),
        }
    }

    /// Whether one of the commands writes, or may get a fill token. O(commands) for a read.
    pub(crate) fn may_change_keyspace(&self) -> bool {
        self.has(Flags::WRITE) || self.any(|command, _| command.acquires_fill())
    }

    /// Whether a full disk is a reason to reject the batch. Receipts are bounded and do not count. O(commands), unless
    /// [`Self::flags`] is set.
    pub fn adds_data(&self) -> bool {
        if self.read_set.is_none() || self.flags.is_some() {
            return self.has(Flags::DENYOOM);
        }
        let mut is_receipt = false;
        self.any(|command, args| {
            if let ("select", [_, db]) = (command.name, args) {
                is_receipt = parse_int(db).and_then(|db| self.database(db)) == Some(RECEIPTS_DB);
            }
            command.flags.contains(Flags::DENYOOM) && !is_receipt
        })
    }

    /// Returns the sender's memory limit, which is 0 if it has none. Returns `None` for a read, which does not state
    /// it.
    pub(crate) fn memory_limit(&self) -> Option<u64> {
        let bytes_max = self.read_set.as_ref().map_or(self.bytes_max, |read_set| read_set.bytes_max);
        (bytes_max > 0 || self.has(Flags::WRITE)).then_some(bytes_max)
    }

    /// Whether `test` is true for one of the valid commands. It stops at the first.
    fn any(&self, mut test: impl FnMut(&Command, &[&[u8]]) -> bool) -> bool {
        let mut parser = Parser::default();
        let mut rest = &*self.commands;
        while let Ok(Some(request)) = parser.parse(rest) {
            if Command::resolve(&request).is_ok_and(|command| test(command, &request)) {
                return true;
            }
            rest = rest.split_at(request.consumed).1;
        }
        false
    }

    /// Estimates the work before the first command: parsing, and checking the watches and what scripts have read.
    fn cost(&self) -> u64 {
        let scripts = self.read_set.as_ref().map_or(0, |read_set| read_set.cost());
        scripts + self.parsing_cost()
    }

    fn parsing_cost(&self) -> u64 {
        let watches = self.watches.len() + self.sections.iter().map(|section| section.watches.len()).sum::<usize>();
        8 * self.commands.len() as u64 + LOOKUP * watches as u64
    }

    /// Estimates all commands before the first has run. It stops once the work is above `work_max`.
    pub(crate) fn estimate(&self, keyspace: &Keyspace, now_ms: u64, work_max: u64) -> u64 {
        let mut forecast = Forecast::default();
        let mut work = 0u64;
        self.for_each_call(now_ms, |call| {
            work = work.saturating_add(forecast.advance(keyspace, call).work);
            work <= work_max
        });
        work
    }

    /// Visits the commands other than `SELECT`, until `visit` returns false.
    pub(crate) fn for_each_call(&self, now_ms: u64, mut visit: impl FnMut(Call<'_>) -> bool) {
        let mut parser = Parser::default();
        let mut rest = &*self.commands;
        let mut db = self.database(self.db.into()).unwrap_or(0);
        while let Ok(Some(args)) = parser.parse(rest) {
            if let Ok(command) = Command::resolve(&args) {
                if command.name == "select" {
                    db = execution::selected_db(&args, self).unwrap_or(db);
                } else if !visit(Call { command, args: &args, db, now_ms, in_multi: self.multi }) {
                    break;
                }
            }
            rest = rest.split_at(args.consumed).1;
        }
    }
}

/// The maximum number of expired keys that a batch removes before it runs. Under steady writes, expiry then needs no
/// log entries of its own.
const EXPIRED_PER_BATCH: usize = 32;
