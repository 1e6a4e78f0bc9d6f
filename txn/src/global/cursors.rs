//! Named counters that make a transaction safe to retry.
//!
//! The counters are a store of the member, in group 0. To apply a transaction, the member calls `compares_hold`, then
//! `check` for the selected branch, and then `execute`, which cannot fail.
//!
//! A consumer keeps its position in a cursor, and guards each commit with "the cursor is at most where I began". An
//! idempotency key is a cursor that goes from 0 to 1 and expires. Unlike a key of the key-value store, a cursor has no
//! history and needs no lease.
//!
//! 1. A cursor that is missing or has expired is 0.
//! 2. Expiry depends only on log time, so all members agree on it. Each operation removes some expired cursors.
//! 3. [Evictable keys](CursorStep::evictable_key) expire early while the store is more than half full. So a key for each
//!    request neither fills the store nor takes the space of other cursors.

use std::collections::{BTreeMap, BTreeSet};
use std::convert::Infallible;
use std::mem;
use std::ops::Bound::Unbounded;
use std::ops::RangeInclusive;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use prost::Message;
use triune_member::api::{Reply, RequestError, Status};
use triune_member::limits::LimitValues;
use triune_member::store::{
    Admission, Body, Capabilities, CommandError, Context, Deferrable, Diagnostics, Engine, Failure, Op, Operation,
    Origin, Outcome, Payload, Permissions, Preconditions, Properties, Resources, Rng, Setup, StateError, Step, Ticket,
    Weight,
};
use triune_member::users::{Access, Account, Resource};
use triune_storage::{Index, OrderedStore, StoreBatch, Table};

use super::{Branch, Participant, limits};

/// Reads the value of one cursor.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CursorQuery {
    /// The name that transactions use for the cursor.
    pub name: String,
    /// The log time against which its expiry is checked.
    pub now_ms: u64,
}

/// The cursors' part of a transaction. Its result is the value of each step's cursor just before the step.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct CursorTxn {
    /// The conditions of the success branch. They see the cursors as they were before the transaction.
    #[prost(message, repeated, tag = "1")]
    pub guards: Vec<CursorGuard>,
    #[prost(message, repeated, tag = "2")]
    success: Vec<CursorStep>,
    #[prost(message, repeated, tag = "3")]
    failure: Vec<CursorStep>,
}

/// A compare that is true if a cursor has not passed a value.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct CursorGuard {
    /// The cursor's name, of 1 to 512 bytes.
    #[prost(string, tag = "1")]
    pub name: String,
    /// The highest value that passes.
    #[prost(uint64, tag = "2")]
    pub at_most: u64,
}

/// Reads a cursor, and may replace it.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct CursorStep {
    /// The cursor's name, of 1 to 512 bytes.
    #[prost(string, tag = "1")]
    pub name: String,
    /// The new value. 0 deletes the cursor, and `None` leaves it.
    #[prost(uint64, optional, tag = "2")]
    pub value: Option<u64>,
    /// The TTL of the new value. With `None` it never expires.
    #[prost(uint64, optional, tag = "3")]
    pub ttl_ms: Option<u64>,
    #[prost(bool, tag = "4")]
    is_evictable: bool,
}

/// The store of cursors, in group 0.
///
/// Permissions are granted as `.triune/cursor/<name>`. A guard needs write permission, because it only serves a write.
#[derive(Debug, Default)]
pub struct Cursors {
    cursors: BTreeMap<Arc<str>, Cursor>,
    /// The cursors that expire and are not evictable, earliest first.
    deadlines: Deadlines,
    /// The evictable cursors. All have the same TTL, so the oldest is first.
    evictable: Deadlines,
    /// The sum of [`cost`] over all cursors.
    bytes: u64,
    bytes_max: u64,
    /// The XOR of the hashes of all cursors. Replicas compare it to detect divergence.
    digest: u64,
    /// The names of the rows that the next flush writes or deletes.
    changed: BTreeSet<Arc<str>>,
}

type Deadlines = BTreeSet<(u64, Arc<str>)>;

/// A row of [`TABLE`], under the cursor's name.
#[derive(Clone, Copy, PartialEq, Eq, Message)]
struct Cursor {
    #[prost(uint64, tag = "1")]
    value: u64,
    #[prost(uint64, optional, tag = "2")]
    deadline_ms: Option<u64>,
    #[prost(bool, tag = "3")]
    is_evictable: bool,
}

impl Engine for Cursors {
    type Op = CursorTxn;
    type Query = CursorQuery;
    type Reply = Vec<u64>;
    type Input = Infallible;
    type Event = Infallible;
    type Settings = ();
    type Stored = Self;

    const PROPERTIES: Properties =
        Properties { in_every_group: false, can_be_added: true, ..Properties::new(&[TABLE]) };
    const CAPABILITIES: Capabilities<Self> =
        Capabilities::NONE.with_admission().with_permissions().with_preconditions().with_resources().with_diagnostics();

    fn load(rows: &Arc<dyn OrderedStore>) -> Result<Self, StateError> {
        let mut cursors = Self { bytes_max: limits::CURSOR_BYTES.default, ..Self::default() };
        let mut corruption = None;
        rows.view()?.scan(TABLE, (Unbounded, Unbounded), &mut |key, row| {
            match (str::from_utf8(key), Cursor::decode(row)) {
                (Ok(name), Ok(cursor)) => cursors.insert(name.into(), cursor),
                _ => corruption = Some(StateError::Invalid(format!("cursor \"{}\" is corrupt", key.escape_ascii()))),
            }
            corruption.is_none()
        })?;
        corruption.map_or(Ok(cursors), Err)
    }

    fn new(stored: Self, (): &(), _: &Setup) -> Self {
        stored
    }

    fn install(&mut self, _: &mut Context<Self>, stored: Self) {
        *self = stored;
    }

    fn execute(&mut self, _: &mut Context<Self>, origin: &Origin, txn: CursorTxn, branch: Branch) -> Outcome<Vec<u64>> {
        let steps = txn.branch(branch);
        let now_ms = origin.stamp_ms;
        for name in self.removable(steps, now_ms) {
            self.remove(&name);
        }
        Ok(Step::Done(steps.iter().map(|step| self.run(step, now_ms)).collect()))
    }

    fn read(
        &mut self,
        _: &mut Context<Self>,
        _: Ticket,
        CursorQuery { name, now_ms }: CursorQuery,
    ) -> Deferrable<Vec<u64>> {
        Ok(Some(vec![self.value(&name, now_ms)]))
    }

    fn take_rows(&mut self, _: Index, batch: &mut StoreBatch) {
        for name in mem::take(&mut self.changed) {
            let row = self.cursors.get(&name).copied();
            batch.ops.push((TABLE, Bytes::copy_from_slice(name.as_bytes()), row.map(|row| row.encode_to_vec().into())));
        }
    }

    fn digest(&self) -> u64 {
        self.digest
    }
}

impl Admission for Cursors {
    fn admit(txn: &mut CursorTxn, (): &(), _: &mut Rng) -> Result<(), RequestError> {
        let is_valid = txn.uses().all(|(name, _)| (1..=NAME_BYTES_MAX).contains(&name.len()));
        if is_valid { Ok(()) } else { Err(RequestError::Invalid("cursor name must be 1 to 512 bytes long".into())) }
    }
}

impl Permissions for Cursors {
    fn may_apply(&self, account: &Account, txn: &CursorTxn) -> Result<(), RequestError> {
        txn.uses().try_for_each(|(name, access)| account.require(access, Resource::Named(NAMESPACE, name)))
    }

    fn may_read(&self, account: &Account, CursorQuery { name, .. }: &CursorQuery) -> bool {
        account.allows(Access::Read, Resource::Named(NAMESPACE, name))
    }
}

impl Preconditions for Cursors {
    fn compares_hold(&self, origin: &Origin, txn: &CursorTxn) -> Result<bool, Failure> {
        Ok(txn.guards.iter().all(|guard| self.value(&guard.name, origin.stamp_ms) <= guard.at_most))
    }

    fn check(&self, origin: &Origin, txn: &CursorTxn, branch: Branch) -> Result<(), Failure> {
        let steps = txn.branch(branch);
        let creates = |step: &&CursorStep| step.stores_cursor() && !self.cursors.contains_key(&*step.name);
        let added: u64 = steps.iter().filter(creates).map(|step| cost(&step.name)).sum();
        // Count the cursors that `execute` will remove as free. A rejected operation removes none, so a full
        // store would otherwise stay full forever.
        let freed: u64 = self.removable(steps, origin.stamp_ms).iter().map(|name| cost(name)).sum();
        if added > freed && self.bytes + added - freed > self.bytes_max {
            return Err(RequestError::Exhausted(FULL.into()).into());
        }
        Ok(())
    }
}

impl Resources for Cursors {
    fn set_limits(&mut self, limits: &LimitValues) {
        self.bytes_max = limits.get(limits::CURSOR_BYTES);
    }
}

impl Diagnostics for Cursors {
    fn check_invariants(&self) {
        let deadlines = self.cursors.iter().filter_map(|(name, it)| Some((it.deadline_ms?, Arc::clone(name))));
        assert_eq!(
            deadlines.collect::<Deadlines>(),
            &self.deadlines | &self.evictable,
            "the deadlines differ from the cursors"
        );
        assert_eq!(self.cursors.keys().map(|name| cost(name)).sum::<u64>(), self.bytes, "the cursors are miscounted");
    }

    fn report(&self, status: &mut Status) {
        status.usage.record(limits::CURSOR_BYTES.name, self.bytes, self.bytes_max);
    }
}

impl Cursors {
    fn value(&self, name: &str, now_ms: u64) -> u64 {
        let is_live = |cursor: &&Cursor| cursor.deadline_ms.is_none_or(|at_ms| at_ms > now_ms);
        self.cursors.get(name).filter(is_live).map_or(0, |cursor| cursor.value)
    }

    /// Applies one step, and returns the value that the cursor had before.
    fn run(&mut self, step: &CursorStep, now_ms: u64) -> u64 {
        let before = self.value(&step.name, now_ms);
        if let Some(value) = step.value {
            self.remove(&step.name);
            if value > 0 {
                let name: Arc<str> = step.name.as_str().into();
                let deadline_ms = step.ttl_ms.map(|ttl_ms| now_ms.saturating_add(ttl_ms));
                self.changed.insert(Arc::clone(&name));
                self.insert(name, Cursor { value, deadline_ms, is_evictable: step.is_evictable });
            }
        }
        before
    }

    fn insert(&mut self, name: Arc<str>, cursor: Cursor) {
        self.bytes += cost(&name);
        self.digest ^= cursor.hash(&name);
        if let Some(at_ms) = cursor.deadline_ms {
            self.deadlines_of(cursor).insert((at_ms, Arc::clone(&name)));
        }
        self.cursors.insert(name, cursor);
    }

    fn remove(&mut self, name: &str) {
        let Some((name, cursor)) = self.cursors.remove_entry(name) else { return };
        self.bytes -= cost(&name);
        self.digest ^= cursor.hash(&name);
        if let Some(at_ms) = cursor.deadline_ms {
            self.deadlines_of(cursor).remove(&(at_ms, Arc::clone(&name)));
        }
        self.changed.insert(name);
    }

    const fn deadlines_of(&mut self, cursor: Cursor) -> &mut Deadlines {
        if cursor.is_evictable { &mut self.evictable } else { &mut self.deadlines }
    }

    /// The expired and evicted cursors that an operation removes: more than it can add, so that they do not accumulate.
    fn removable(&self, steps: &[CursorStep], now_ms: u64) -> Vec<Arc<str>> {
        let count_max = 2 * steps.len() + 16;
        let expired = self.deadlines.iter().take_while(|(at_ms, _)| *at_ms <= now_ms);
        let mut names = Vec::from_iter(expired.map(|(_, name)| Arc::clone(name)).take(count_max));

        // A branch that only reads evicts nothing, because it must see the key that has made its guard fail.
        let may_evict = steps.iter().any(CursorStep::stores_cursor);
        let mut bytes = self.bytes;
        for (at_ms, name) in self.evictable.iter().take(count_max) {
            let is_old = at_ms.saturating_sub(now_ms) <= KEY_TTL_MS - KEY_AGE_MS_MIN;
            let is_evicted = may_evict && is_old && bytes > self.bytes_max / 2;
            if *at_ms > now_ms && !is_evicted {
                break;
            }
            bytes -= cost(name);
            names.push(Arc::clone(name));
        }
        names
    }
}

impl Cursor {
    fn hash(self, name: &str) -> u64 {
        let seed = u64::from(crc32c::crc32c(name.as_bytes()));
        [self.value, self.deadline_ms.unwrap_or(0)].into_iter().fold(seed, |hash, word| Rng::new(hash ^ word).draw())
    }
}

impl CursorStep {
    /// The time for which an [evictable key](Self::evictable_key) is kept in any case.
    pub const RETENTION_MIN: Duration = Duration::from_millis(KEY_AGE_MS_MIN);

    /// Creates a step whose cursor is kept for its whole TTL.
    pub const fn new(name: String, value: Option<u64>, ttl_ms: Option<u64>) -> Self {
        Self { name, value, ttl_ms, is_evictable: false }
    }

    /// Sets an idempotency key to 1 for a day. While the store is more than half full, the oldest such keys are evicted,
    /// but none before [`Self::RETENTION_MIN`].
    pub const fn evictable_key(name: String) -> Self {
        Self { name, value: Some(1), ttl_ms: Some(KEY_TTL_MS), is_evictable: true }
    }

    /// Whether the step leaves a cursor behind, as opposed to reading or deleting it.
    fn stores_cursor(&self) -> bool {
        self.value.is_some_and(|value| value > 0)
    }
}

impl CursorTxn {
    /// Returns the steps of one branch, in their order.
    pub fn branch(&self, branch: Branch) -> &[CursorStep] {
        match branch {
            Branch::Success => &self.success,
            Branch::Failure => &self.failure,
        }
    }

    /// Lists the cursors of the guards and both branches, each with the permission that it needs.
    fn uses(&self) -> impl Iterator<Item = (&str, Access)> {
        let access = |step: &CursorStep| if step.value.is_some() { Access::Write } else { Access::Read };
        let steps = self.success.iter().map(move |step| (step.name.as_str(), access(step)));
        // A read in the failure branch tells which guard has failed, so it needs the same permission as the guard.
        let guarded = self.guards.iter().map(|guard| &guard.name).chain(self.failure.iter().map(|step| &step.name));
        guarded.map(|name| (name.as_str(), Access::Write)).chain(steps)
    }
}

impl Operation for CursorTxn {
    const NUMBERS: RangeInclusive<u32> = TXN..=133;

    fn encode(self, body: &mut Body) {
        body.put_field(TXN, &self);
    }

    fn decode(number: u32, field: Bytes, _: &mut Payload) -> Result<Self, CommandError> {
        if number == TXN { Ok(Message::decode(field)?) } else { Err(CommandError::Unknown { op: number }) }
    }

    fn weight(&self) -> Weight {
        let adds = self.success.iter().chain(&self.failure).any(CursorStep::stores_cursor);
        if adds { Weight::Growing } else { Weight::Neutral }
    }
}

impl Participant for CursorTxn {
    type Step = CursorStep;
    type Results = Vec<u64>;

    fn steps(&mut self, branch: Branch) -> &mut Vec<CursorStep> {
        match branch {
            Branch::Success => &mut self.success,
            Branch::Failure => &mut self.failure,
        }
    }

    fn into_op(self) -> Op {
        self.into()
    }

    fn results(reply: Reply) -> Option<Vec<u64>> {
        reply.downcast()
    }
}

/// The memory of one cursor, with its share of both trees.
const fn cost(name: &str) -> u64 {
    name.len() as u64 + 128
}

/// The operation's number in a log entry. The numbers up to 133 are reserved for this store.
const TXN: u32 = 130;
const TABLE: Table = Table(40);
const NAMESPACE: &str = "cursor";
const NAME_BYTES_MAX: usize = 512;
// These two decide the result of an entry, so they are part of the log's format.
const KEY_TTL_MS: u64 = 86_400_000;
const KEY_AGE_MS_MIN: u64 = 60_000;
const FULL: &str =
    "the cursors are at their limit; use shorter expiries, delete some, or raise the limit txn.cursors_bytes_max";

#[cfg(test)]
mod tests {
    use triune_member::api::CommandId;
    use triune_member::store::conformance;
    use triune_storage::MemStore;
    use triune_transport::Nanos;

    use super::*;

    fn once(name: &str, ttl_ms: u64) -> CursorTxn {
        CursorTxn {
            guards: vec![CursorGuard { name: name.into(), at_most: 0 }],
            success: vec![CursorStep::new(name.into(), Some(1), Some(ttl_ms))],
            failure: Vec::new(),
        }
    }

    /// Returns whether the guard held, or `None` if the operation was rejected.
    fn apply(cursors: &mut Cursors, stamp_ms: u64, txn: CursorTxn) -> Option<bool> {
        let command = CommandId { session: 1, seq: 1 };
        let origin = Origin { index: Index(1), stamp_ms, seed: 0, command, ticket: None };
        let outcome = cursors.apply(&mut Context::new(Nanos::ZERO), &origin, txn).ok();
        cursors.check_invariants();
        outcome.map(|step| step == Step::Done(vec![0]))
    }

    #[test]
    fn an_idempotency_key_passes_once_until_it_expires() {
        let cursors = &mut Cursors { bytes_max: u64::MAX, ..Cursors::default() };
        assert_eq!([0, 99, 100].map(|at_ms| apply(cursors, at_ms, once("a", 100))), [true, false, true].map(Some));
    }

    #[test]
    fn a_full_store_rejects_new_cursors_only_until_one_expires() {
        let cursors = &mut Cursors { bytes_max: cost("a"), ..Cursors::default() };
        let outcomes = [(0, "a"), (1, "b"), (2, "a"), (10, "b")].map(|(ms, name)| apply(cursors, ms, once(name, 10)));
        assert_eq!(outcomes, [Some(true), None, Some(false), Some(true)]);
        let two = CursorTxn { success: [once("c", 1).success, once("d", 1).success].concat(), ..once("c", 1) };
        assert_eq!((apply(cursors, 20, two), cursors.cursors.len()), (None, 1));
    }

    fn evictable(number: u64) -> CursorTxn {
        let name = format!("{number:04}");
        CursorTxn { success: vec![CursorStep::evictable_key(name.clone())], ..once(&name, 1) }
    }

    #[test]
    fn a_steady_stream_of_evictable_keys_leaves_half_of_the_store_to_others() {
        let cursors = &mut Cursors { bytes_max: 20 * cost("0000"), ..Cursors::default() };
        assert_eq!(apply(cursors, 0, once("kept", KEY_TTL_MS)), Some(true));
        for number in 0..100 {
            assert_eq!(apply(cursors, number * 10_000, evictable(number)), Some(true));
        }
        assert_eq!(cursors.cursors.len(), 11);
        for repeat in [evictable(90), evictable(90), once("kept", 1)] {
            assert_eq!(apply(cursors, 1_000_000, repeat), Some(false));
        }
        assert_eq!(apply(cursors, 2 * KEY_TTL_MS, evictable(99)), Some(true));
        assert_eq!(cursors.cursors.len(), 1);
    }

    #[test]
    fn a_full_store_evicts_no_key_before_its_minimum_retention() {
        let cursors = &mut Cursors { bytes_max: cost("0000"), ..Cursors::default() };
        assert_eq!(apply(cursors, 0, evictable(0)), Some(true));
        assert_eq!(apply(cursors, KEY_AGE_MS_MIN - 1, evictable(1)), None);
        assert_eq!(apply(cursors, KEY_AGE_MS_MIN, evictable(1)), Some(true));
    }

    /// The conformance suite never fills the store, and its time stays below the minimum retention.
    #[test]
    fn a_replica_that_is_loaded_from_its_rows_evicts_the_same_keys() {
        let bytes_max = 20 * cost("0000");
        let rows: Arc<dyn OrderedStore> = Arc::new(MemStore::new());
        let mut running = Cursors { bytes_max, ..Cursors::default() };
        for number in 0..40 {
            let mut loaded = Cursors { bytes_max, ..Cursors::load(&rows).unwrap() };
            for replica in [&mut running, &mut loaded] {
                assert_eq!(apply(replica, number * 10_000, evictable(number)), Some(true));
            }
            assert_eq!(loaded.cursors, running.cursors);
            let mut batch = StoreBatch::default();
            loaded.take_rows(Index(number), &mut batch);
            rows.commit(batch).unwrap();
        }
    }

    #[test]
    fn the_cursors_conform() {
        let draw = |rng: &mut Rng| {
            let mut below = |bound| rng.draw() % bound;
            let mut step = || CursorStep {
                name: below(3).to_string(),
                value: below(5).checked_sub(1),
                ttl_ms: below(20).checked_sub(5),
                is_evictable: below(2) == 0,
            };
            let success = vec![step(), step()];
            let failure = vec![step()];
            CursorTxn { guards: vec![CursorGuard { name: below(3).to_string(), at_most: below(3) }], success, failure }
        };
        conformance::run::<Cursors>(draw, &[0, 1, 2].map(|name| CursorQuery { name: name.to_string(), now_ms: 0 }));
    }
}
