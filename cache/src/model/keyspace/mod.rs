//! The databases of one group, with expiry, eviction and versions. Commands reach them through a [`View`].
//!
//! An [`Entry`] is a key with its value, and each database is one [`Table`] of entries. Each replica has a [`Keyspace`].
//! Its journal records the rows to save: the form of keys and elements on disk.
//!
//! A keyspace serves the hash slots of one group. While slots move it also holds orphans, the keys of slots that it
//! does not serve. The other files of this directory add methods for one subject each.
//!
//! 1. Every change to an entry is reported to the [`Accounting`].
//! 2. No collection is empty.
//! 3. A key or a field past its deadline is invisible, whether or not it has been removed yet. As in Redis, such a
//!    field still counts in the length of its hash, and keeps the key in existence.
//! 4. A read changes nothing that a later write can observe.

mod accounting;
mod changes;
mod entry;
mod entry_meta;
mod eviction;
mod export_stream;
mod fills;
mod fragments;
mod garbage;
mod journal;
mod label;
mod large_keys;
mod marks;
mod notifications;
mod ready;
mod record;
mod rollback;
mod saved;
mod share;
mod side_table;
mod speculation;
mod time;
mod transfer;
mod undo;
mod usage;
mod victims;
mod view;

use std::cell::Cell;
use std::collections::BTreeSet;
use std::hint::black_box;
use std::mem;
use std::ops::{Index, IndexMut, Range};

use bytes::Bytes;

use accounting::{Accounting, BUCKETS, Footprint};
pub use changes::ChangedKeys;
pub(crate) use entry::Entry;
use entry::Key;
pub use eviction::{Policy, UnknownPolicy};
pub(crate) use fills::FillMode;
pub(crate) use fragments::FRAGMENT_BYTES_MIN;
pub use garbage::{DeadRows, Garbage};
pub(crate) use journal::key_row;
pub(crate) use marks::Freshness;
use marks::Mark;
pub use marks::MarkLimits;
pub use notifications::EventClasses;
use notifications::Notifications;
pub(crate) use notifications::{Event, Notification};
pub(crate) use record::is_long;
pub(crate) use saved::{RowLoader, Totals};
pub(crate) use share::ImportStream;
use share::Share;
pub(crate) use speculation::Speculation;
pub(crate) use transfer::ExportPhase;
pub use usage::KeyUses;
use usage::UseTracker;
pub(crate) use view::{LiveHash, View};

use crate::model::databases::{DATABASES, TABLES};
use crate::model::deadlines::IndexEntry;
use crate::model::hash::{Hasher, Rng};
use crate::model::table::{Item, Place, Table};
use crate::model::value::{Element, Hash};

/// Redis' default `stream-node-max-entries`.
pub(crate) const STREAM_NODE_ENTRIES: u32 = 100;
/// The size to which a string can grow. It may be saved in one row with its key, and that row must fit into one
/// message when a snapshot is sent.
pub(crate) const STRING_BYTES_MAX: usize = 64 << 20;

/// Keys and their values.
///
/// Times are milliseconds on a clock that never steps: see [`Keyspace::set_wall_offset`].
/// Methods panic if a database number is not below [`DATABASES`].
#[derive(Debug)]
pub struct Keyspace {
    databases: Databases,
    accounting: Accounting,
    /// The slots that this keyspace serves.
    pub(crate) share: Share,
    hasher: Hasher,
    notifications: Notifications,
    use_tracker: UseTracker,
    /// The unit in which `~` trims a stream, as Redis' `stream-node-max-entries`.
    pub(crate) stream_node_entries: u32,
    /// Whether the running command has waited before. A value of another type at its key is then no error.
    pub(crate) has_blocked: bool,
    /// The version of the semantics that the running command was logged with.
    pub(crate) revision: u32,
    /// Whether the running command's client has `CLIENT NO-TOUCH` on.
    pub(crate) no_touch: bool,
    /// A replica sets it for the time of one command.
    pub(crate) fill_mode: FillMode,
    /// Of the values that the running command stores. A replica sets it for the time of one command.
    pub(crate) freshness: Freshness,
    /// The time of the first command after keys last came from disk or from another keyspace. Such keys have no access
    /// time, and count as idle since then. `None` until that command runs.
    pub(crate) loaded_at_ms: Option<u64>,
    /// The source of the random choices of commands such as `SPOP`.
    pub(crate) rng: Rng,
    /// Whether a script has called the running command.
    pub(crate) in_script: bool,
    /// `maxmemory`, or 0 for no limit.
    bytes_max: u64,
    /// The maximum work that a write may take, in the unit of [`Budget`](crate::Budget). Work is an estimate of
    /// the time for which a command delays the log.
    pub(crate) work_max: u64,
    /// What is left for work that no estimate can foresee, such as the lookups of `SORT`. Commands take from it with
    /// [`View::spend`]. `u64::MAX` means no limit.
    pub(crate) work_reserve: Cell<u64>,
    /// Only the event counters are kept here. `stats` adds the rest.
    counters: Stats,
    /// The latest deadline of a key or a field that was hidden because it had expired. A read checks it to find
    /// out whether its reply depends on an expiry that the log has not reached yet.
    pub(crate) hidden_deadline: Cell<Option<u64>>,
}

/// Stats for `INFO`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, serde::Serialize)]
pub struct Stats {
    /// An estimate of the memory of keys and values. The limit applies to this value.
    pub used_bytes: u64,
    /// The part of it in keys that have a deadline.
    pub volatile_bytes: u64,
    /// Lookups by read commands that found their key.
    pub hits: u64,
    /// Lookups by read commands that did not.
    pub misses: u64,
    /// Keys removed after their deadline.
    pub expired: u64,
    /// Keys removed to make space.
    pub evicted: u64,
    /// The memory of the marks of invalidated keys.
    pub mark_bytes: u64,
    /// Indexed by database number.
    pub databases: [DatabaseStats; DATABASES as usize],
}

/// The size of one database.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, serde::Serialize)]
pub struct DatabaseStats {
    /// Includes expired keys that are not removed yet.
    pub keys: u64,
    /// Keys that have a deadline.
    pub expires: u64,
    /// The database's part of [`Stats::used_bytes`].
    #[serde(skip)]
    pub bytes: u64,
}

/// A key as `WATCH` saw it.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct Watch {
    /// The key's database, which may differ from that of the batch.
    #[prost(uint32, tag = "1")]
    pub db: u32,
    /// The key, which need not exist.
    #[prost(bytes = "bytes", tag = "2")]
    pub key: Bytes,
    /// A number that changes whenever the key is written, deleted or expires.
    #[prost(uint64, tag = "3")]
    pub version: u64,
}

/// Whether a command writes. Only reads count as hits and misses, and a read must change nothing.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Access {
    Read,
    Write,
}

#[derive(Clone, Debug, Default)]
struct PerDatabase<T>([T; TABLES as usize]);

type Databases = PerDatabase<Table<Entry>>;

impl Keyspace {
    /// How many keys are prefetched at a time: about as many reads as a core can have in flight.
    pub(crate) const PREFETCH_KEYS: usize = journal::PREFETCH_KEYS;

    /// Creates an empty keyspace without a limit. Clients must not be able to guess `seed`.
    pub fn new(seed: u64) -> Self {
        Self {
            databases: PerDatabase(std::array::from_fn(|_| Table::new())),
            accounting: Accounting::default(),
            share: Share::default(),
            hasher: Hasher(seed),
            notifications: Notifications::default(),
            use_tracker: UseTracker::default(),
            stream_node_entries: STREAM_NODE_ENTRIES,
            has_blocked: false,
            revision: 0,
            no_touch: false,
            fill_mode: FillMode::Grant,
            freshness: Freshness::Unknown,
            loaded_at_ms: None,
            rng: Rng(Hasher(seed).long(b"random")),
            in_script: false,
            bytes_max: 0,
            work_max: u64::MAX,
            work_reserve: Cell::new(u64::MAX),
            counters: Stats::default(),
            hidden_deadline: Cell::new(None),
        }
    }

    /// Sets the size above which commands that add data fail. 0 means no limit.
    pub fn set_limit(&mut self, bytes_max: u64) {
        self.bytes_max = bytes_max;
    }

    /// Removes up to `keys_max` expired keys, and as many expired fields, fill tokens and marks, earliest first.
    pub fn expire(&mut self, now_ms: u64, keys_max: usize) {
        self.expire_fills(now_ms, keys_max);
        self.expire_marks(now_ms, keys_max);
        for _ in 0..keys_max {
            let Some((db, place)) = self.accounting.deadlines.first_expired(&self.databases.0, now_ms) else { break };
            self.discard_expired(db, place);
        }

        let mut fields_left = keys_max;
        while fields_left > 0
            && self.has_expired_fields(now_ms)
            && let Some(earliest) = self.accounting.field_deadlines.earliest()
        {
            let removed = self.expire_fields_at(earliest, self.accounting.deadlines.ranges(0..now_ms), fields_left);
            // Count at least one, so that the loop ends in any case.
            fields_left -= removed.max(1);
        }
    }

    /// Whether any hash has a field that has expired and is not removed yet.
    #[inline]
    pub(crate) fn has_expired_fields(&self, now_ms: u64) -> bool {
        self.accounting.field_deadlines.next_expiry().is_some_and(|due_ms| due_ms <= now_ms)
    }

    /// Finds the hash value that an entry of the index of field deadlines represents. Removes up to `fields_max` of its
    /// fields whose deadlines are in `ranges`, and returns their number.
    fn expire_fields_at(
        &mut self,
        (deadline, db, hash): IndexEntry,
        ranges: impl IntoIterator<Item = Range<u64>>,
        fields_max: usize,
    ) -> usize {
        let table = &self.databases[db];
        let place = table.find(hash, |entry| entry.field_deadlines().contains(&Some(deadline)));
        let entry = &table[place.expect("every deadline belongs to a hash")];
        let key = entry.name().to_vec();
        let names = field_names(entry, ranges, fields_max);
        // The view has the time 0, so that it finds the hash even if the key itself has expired.
        self.view(db, 0, Access::Write).remove_expired_fields(&key, &names);
        names.len()
    }

    /// Removes the key if it has expired, and otherwise some of its fields that have. A transaction calls it for the
    /// keys that it locks, so that they cannot reappear before the commit if the wall-clock time is set back.
    pub(crate) fn expire_key(&mut self, db: u8, key: &[u8], now_ms: u64) {
        if let Ok(place) = self.databases[db].search(self.hasher.short(key), key)
            && self.is_expired(&self.databases[db][place], now_ms)
        {
            self.discard_expired(db, place);
        } else if let Some(entry) = self.stored(db, key) {
            let names = field_names(entry, self.accounting.deadlines.ranges(0..now_ms), EXPIRED_FIELDS_PER_KEY_MAX);
            self.view(db, now_ms, Access::Write).remove_expired_fields(key, &names);
        }
    }

    fn discard_evicted(&mut self, db: u8, place: Place) {
        self.discard_as(('e', "evicted"), db, place);
        self.counters.evicted += 1;
        self.accounting.record_no_writer();
    }

    fn discard_expired(&mut self, db: u8, place: Place) {
        self.discard_as(('x', "expired"), db, place);
        self.counters.expired += 1;
        self.accounting.record_no_writer();
    }

    /// The time from which [`Self::expire`] has work.
    pub fn next_expiry(&self) -> Option<u64> {
        let Accounting { deadlines, field_deadlines, fills, marks, .. } = &self.accounting;
        let of_fills = fills.grants.earliest().map(|(until_ms, ..)| until_ms);
        [deadlines.next_expiry(), field_deadlines.next_expiry(), of_fills, marks.next_expiry()]
            .into_iter()
            .flatten()
            .min()
    }

    /// Returns a number that changes whenever the key is written, deleted or expires. `WATCH` compares it.
    pub fn version(&self, db: u8, key: &[u8], now_ms: u64) -> u64 {
        let hash = self.hasher.short(key);
        // The lowest bit says whether the key exists. A missing key has no entry for a version. So keys are hashed into
        // buckets, and it gets its bucket's tombstone: the highest version that was removed from there.
        let tombstone = self.accounting.tombstone(accounting::bucket(db, hash));
        match self.databases[db].lookup(hash, key) {
            Some(entry) if !self.is_expired(entry, now_ms) => entry.version() << 1 | 1,
            // Removing an expired key must not count as another change.
            Some(entry) => tombstone.max(entry.version()) << 1,
            None => tombstone << 1,
        }
    }

    /// Returns the key's [version](Self::version), or 0 if it is missing. So the deletion of another key does not
    /// change it.
    pub(crate) fn value_version(&self, db: u8, key: &[u8], now_ms: u64) -> u64 {
        self.peek(db, key, now_ms).map_or(0, |entry| entry.version() << 1 | 1)
    }

    /// Like [`Self::value_version`], but a missing key with a fill token has an even number that identifies that.
    ///
    /// Scripts depend on this. Their `DEL` of a missing key without a token is not logged, so their commit must fail at
    /// a replica where the key has one. A mark changes the number too, because it decides the TTL of what they store.
    pub(crate) fn read_version(&self, db: u8, key: &[u8], now_ms: u64) -> u64 {
        let version =
            self.fill(db, key).map_or_else(|| self.value_version(db, key, now_ms), |grant| (grant.token.0 | 1) << 1);
        version ^ self.mark(db, key).map_or(0, Mark::fingerprint)
    }

    /// Rises by at least one for each key that is written.
    pub(crate) fn change_count(&self) -> u64 {
        self.accounting.counter
    }

    pub(crate) fn hash_seed(&self) -> u64 {
        self.hasher.0
    }

    /// Iterates over the keys of a database in the order of `SCAN`.
    pub(crate) fn keys(&self, db: u8, now_ms: u64) -> impl Iterator<Item = &[u8]> {
        self.databases[db]
            .iter()
            .filter(move |entry| !self.is_orphan(db, entry) && self.is_visible(entry, now_ms))
            .map(Item::name)
    }

    /// Returns current sizes, and event counts since the last reset.
    pub fn stats(&self) -> Stats {
        let of = |db| DatabaseStats {
            keys: self.databases[db].len() as u64,
            expires: self.accounting.volatile[db],
            bytes: self.database_bytes(db),
        };
        Stats {
            used_bytes: self.used_bytes(),
            volatile_bytes: (0..DATABASES).map(|db| self.accounting.volatile_bytes[db]).sum(),
            mark_bytes: self.accounting.marks.used_bytes() as u64,
            databases: std::array::from_fn(|db| of(db as u8)),
            ..self.counters
        }
    }

    /// Checks the counts of bytes and deadlines against the keys. It is meant for tests. O(keys).
    ///
    /// # Panics
    /// If an invariant is broken, which is a bug in this crate.
    pub fn check_invariants(&self) {
        for db in 0..TABLES {
            let mut bytes = 0;
            let mut volatile = 0;
            let mut firsts = BTreeSet::new();
            for entry in self.databases[db].iter() {
                assert!(entry.collection().is_none_or(|collection| collection.len() > 0), "a collection is empty");
                assert!(entry.version() <= self.accounting.counter, "a later change could repeat a key's version");
                bytes += entry.bytes();
                volatile += u64::from(entry.deadline().is_some());
                firsts.extend(entry.field_deadlines().into_iter().flatten().map(|at| (at, entry.hash())));
            }
            assert!(
                self.accounting.field_deadlines.of_table(db, usize::MAX).eq(firsts),
                "the index of fields is wrong"
            );
            assert_eq!(self.accounting.database_bytes[db], bytes, "the bytes of database {db} are miscounted");
            let name_bytes: u64 = self.databases[db].iter().map(|entry| entry.name().len() as u64).sum();
            assert_eq!(self.database_name_bytes(db), name_bytes, "the names of database {db} are miscounted");
            let long_string_bytes: u64 = self.databases[db].iter().map(fragments::long_len).sum();
            assert_eq!(self.long_string_bytes(db), long_string_bytes, "long strings of database {db} are miscounted");
            assert_eq!(self.accounting.volatile[db], volatile, "the deadlines of database {db} are miscounted");
            let volatile_bytes: u64 = self.databases[db].iter().map(|it| Footprint::of(it).volatile_bytes()).sum();
            assert_eq!(self.accounting.volatile_bytes[db], volatile_bytes, "database {db} miscounts expiring bytes");
        }
        assert_eq!(
            self.accounting.bytes,
            self.accounting.database_bytes.0.iter().sum::<u64>(),
            "the total is miscounted"
        );
    }

    pub(crate) fn used_bytes(&self) -> u64 {
        self.accounting.bytes
    }

    pub(crate) fn database_bytes(&self, db: u8) -> u64 {
        self.accounting.database_bytes[db]
    }

    /// The total length of the names of the database's keys.
    pub(crate) fn database_name_bytes(&self, db: u8) -> u64 {
        self.accounting.name_bytes[db]
    }

    /// The total length of the database's strings that are saved in fragments.
    pub(crate) fn long_string_bytes(&self, db: u8) -> u64 {
        self.accounting.long_string_bytes[db]
    }

    pub(crate) fn database_len(&self, db: u8) -> u64 {
        self.databases[db].len() as u64
    }

    /// The total length of the next `count` keys from this cursor of `SCAN`, for the estimate of its work.
    pub(crate) fn name_bytes(&self, db: u8, cursor: u32, count: usize) -> u64 {
        self.databases[db].iter_from(cursor).take(count).map(|entry| entry.name().len() as u64).sum()
    }

    /// The eviction policy, as the log has last set it.
    pub(crate) fn policy(&self) -> Policy {
        self.accounting.policy
    }

    pub(crate) fn set_policy(&mut self, policy: Policy) {
        self.accounting.policy = policy;
    }

    /// Whether the keys take more memory than `bytes_max`. 0 means no limit.
    pub(crate) fn exceeds(&self, bytes_max: u64) -> bool {
        bytes_max != 0 && self.used_bytes() > bytes_max
    }

    pub(crate) fn is_full(&self) -> bool {
        self.exceeds(self.bytes_max)
    }

    /// Looks a key up without counting an access.
    pub(crate) fn peek(&self, db: u8, key: &[u8], now_ms: u64) -> Option<&Entry> {
        self.stored(db, key).filter(|entry| self.is_visible(entry, now_ms))
    }

    /// Like [`Self::peek`], but also finds a key that has expired.
    pub(crate) fn stored(&self, db: u8, key: &[u8]) -> Option<&Entry> {
        self.databases[db].lookup(self.hasher.short(key), key)
    }

    /// Whether a database is unlikely to fit into the processor's own caches.
    pub(crate) fn is_large(&self, db: u8) -> bool {
        self.databases[db].len() > 8192
    }

    pub(crate) fn hash(&self, key: &[u8]) -> u32 {
        self.hasher.short(key)
    }

    /// Brings the entries with these hashes, and then their strings, into the CPU caches. The reads of each loop are
    /// independent, so they overlap. `black_box` keeps the compiler from removing them.
    pub(crate) fn prefetch(&self, db: u8, hashes: &[u32]) {
        let table = &self.databases[db];
        black_box(hashes.iter().fold(false, |sum, hash| sum ^ table.prefetch(*hash)));
        let mut blocks: [&[u8]; Self::PREFETCH_KEYS] = Default::default();
        for (block, hash) in blocks.iter_mut().zip(hashes) {
            *block = table.find(*hash, |_| true).and_then(|place| table[place].block()).unwrap_or_default();
        }
        // A string can span two cache lines, so read both of its ends.
        let ends = |block: &[u8]| block.first().unwrap_or(&0) ^ block.last().unwrap_or(&0);
        black_box(blocks.into_iter().fold(0, |sum, block| sum ^ ends(block)));
    }

    /// Like [`Self::prefetch`], for what a write to these keys changes besides their entries.
    pub(crate) fn prefetch_for_writes(&self, db: u8, hashes: &[u32]) {
        if let Some(journal) = &self.accounting.journal {
            journal.prefetch(db, hashes);
        }
    }

    /// Iterates over what [`Self::expire`] would remove.
    pub(crate) fn expired(&self, now_ms: u64) -> impl Iterator<Item = &Entry> {
        self.accounting.deadlines.expired(now_ms).filter_map(|(deadline, db, hash)| {
            let table = &self.databases[db];
            Some(&table[table.find(hash, |entry| entry.deadline() == Some(deadline))?])
        })
    }

    /// Iterates over the keys from which [`Self::expire`] would remove fields, and any others with the same hash code.
    pub(crate) fn with_expired_fields(&self, now_ms: u64) -> impl Iterator<Item = &Entry> {
        self.accounting.field_deadlines.expired(now_ms).flat_map(|(_, db, hash)| self.databases[db].scan(hash, 1).0)
    }

    /// Gives a command access to one database at one instant.
    pub(crate) fn view(&mut self, db: u8, now_ms: u64, access: Access) -> View<'_> {
        View { counts_uses: !self.no_touch, freshness: self.freshness, keyspace: self, number: db, now_ms, access }
    }

    /// Starts collecting keys for [`Self::take_changes`].
    pub(crate) fn report_changes(&mut self) {
        self.accounting.changes.get_or_insert_default();
    }

    /// Returns the keys that have changed since the last call, if any. `by` identifies the client that wrote them, if
    /// it has `CLIENT TRACKING` on.
    #[inline]
    pub(crate) fn take_changes(&mut self, by: Option<u64>) -> Option<ChangedKeys> {
        let changes = self.accounting.changes.as_mut().filter(|changes| changes.all || !changes.keys.is_empty())?;
        Some(ChangedKeys { by, ..mem::take(changes) })
    }

    /// Reports that any key may have changed, and revokes all fill tokens.
    fn invalidate_all(&mut self) {
        if let Some(changes) = &mut self.accounting.changes {
            *changes = ChangedKeys::everything();
        }
        self.revoke_all_fills();
    }

    /// Starts collecting keys for [`Self::take_ready`].
    pub fn track_ready(&mut self) {
        self.accounting.ready.get_or_insert_default();
    }

    /// Returns the keys at which a blocked command may continue: new lists and sorted sets, changed streams, and keys
    /// that have lost their fill token. `None` means that there are too many to list, so any key may be ready.
    pub fn take_ready(&mut self) -> Option<Vec<(u8, Bytes)>> {
        self.accounting.ready.as_mut().map(mem::take).unwrap_or_default().into_keys()
    }

    /// Adds a key to the result of the next [`Self::take_ready`].
    pub(crate) fn mark_ready(&mut self, db: u8, key: &[u8]) {
        self.accounting.mark_key_ready(db, key);
    }

    /// Whether `FLUSHDB` takes the whole table out, to be freed later.
    ///
    /// While slots move, the table stays, because it has keys of other groups. A small database is emptied key by key,
    /// so that `WATCH` can tell exactly which keys have changed.
    pub(crate) fn clears_lazily(&self, db: u8) -> bool {
        let is_large = self.databases[db].len() > usize::from(BUCKETS);
        is_large && !self.may_have_orphans(db)
    }

    /// Returns the deleted values if there are so many that another thread must free them. `take_rows` frees a small
    /// amount itself.
    pub(crate) fn take_garbage(&mut self) -> Option<Garbage> {
        (!self.accounting.garbage.is_small()).then(|| mem::take(&mut self.accounting.garbage))
    }

    fn is_visible(&self, entry: &Entry, now_ms: u64) -> bool {
        self.is_live(entry.deadline(), now_ms)
    }

    fn key<'a>(&self, name: &'a [u8]) -> Key<'a> {
        Key { name, hash: self.hasher.short(name) }
    }

    fn insert(&mut self, db: u8, place: Place, mut entry: Entry) {
        self.accounting.added(db, &mut entry);
        if let Some(undo) = &mut self.accounting.undo {
            undo.inserted(db, &entry);
        }
        self.databases[db].insert(place, entry);
    }

    /// Inserts an entry in place of any other with its key.
    fn replace(&mut self, db: u8, entry: Entry) {
        loop {
            match self.databases[db].search(entry.hash(), entry.name()) {
                Ok(place) => self.discard(db, place),
                Err(place) => return self.insert(db, place, entry),
            }
        }
    }

    /// Removes an entry whose value lives on, as under another key.
    fn take(&mut self, db: u8, place: Place) -> Entry {
        let mut entry = self.databases[db].remove(place);
        self.accounting.removed(db, &mut entry);
        entry
    }

    /// Deletes an entry, and reports that as `event`.
    fn discard_as(&mut self, event: Event, db: u8, place: Place) {
        let entry = self.take(db, place);
        // The group that serves the key sends its notifications.
        if !self.is_orphan(db, &entry) {
            self.notify(event, db, entry.name());
        }
        self.accounting.dispose(db, entry);
    }

    /// Deletes an entry without a notification.
    fn discard(&mut self, db: u8, place: Place) {
        let entry = self.take(db, place);
        self.accounting.dispose(db, entry);
    }
}

impl<T> Index<u8> for PerDatabase<T> {
    type Output = T;

    fn index(&self, db: u8) -> &T {
        self.0.get(usize::from(db)).expect("the caller has checked the database number")
    }
}

impl<T> IndexMut<u8> for PerDatabase<T> {
    fn index_mut(&mut self, db: u8) -> &mut T {
        self.0.get_mut(usize::from(db)).expect("the caller has checked the database number")
    }
}

/// Returns up to `count` fields whose deadlines are in these ranges.
fn field_names(entry: &Entry, ranges: impl IntoIterator<Item = Range<u64>>, count: usize) -> Vec<Vec<u8>> {
    let Ok(hash) = entry.downcast::<Hash>() else { return Vec::new() };
    ranges.into_iter().flat_map(|range| hash.expiring(range)).take(count).map(|field| field.name().to_vec()).collect()
}

/// The maximum number of expired fields that [`Keyspace::expire_key`] removes. Any further ones stay hidden until
/// `expire` runs.
const EXPIRED_FIELDS_PER_KEY_MAX: usize = 1024;
