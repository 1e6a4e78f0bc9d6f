//! Named counters that make a transaction safe to retry.
//!
//! The counters are a store of the member, in group 0. To apply a transaction, the member calls `compares_hold`, then
//! `check` for the selected branch, and then `execute`, which cannot fail.
//!
//! A reader of an outside system keeps its position in a cursor, and guards each commit with "the cursor is at most
//! where I began". An idempotency key is a cursor that goes from 0 to 1 and expires, and `once.rs` adds the reply to it.
//! Unlike a key of the key-value store, a cursor has no history and needs no lease.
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
    Body, CommandError, Context, Deferrable, Engine, Failure, KeptReplies, Op, Operation, Origin, Outcome, Payload,
    Properties, Rng, Setup, StateError, Step, Ticket, Weight,
};
use triune_member::users::{Access, Account, Resource};
use triune_storage::{Index, OrderedStore, StoreBatch, Table};

use super::once::{KeptReply, Once, ReplyKey, ReplyTable, UsedId};
use super::{Branch, Order, Participant, limits};

/// A read of the cursors. `now_ms` is the log time against which their expiry is checked.
#[derive(Clone, Debug, PartialEq, Eq)]
#[expect(missing_docs, reason = "the variants explain their fields")]
pub enum CursorQuery {
    /// Returns the value of one cursor.
    Value { name: String, now_ms: u64 },
    /// Fails with [`UsedId`] as a transaction with this request would. It needs all permissions.
    Unused { request: Once, now_ms: u64 },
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
    /// Set if a repeat must get the first reply. The success branch must set its ids.
    #[prost(message, optional, boxed, tag = "4")]
    pub once: Option<Box<Once>>,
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
    replies: ReplyTable,
    /// The sum of [`cost`] over all cursors.
    bytes: u64,
    bytes_max: u64,
    /// The XOR of the hashes of all cursors. Replicas compare it to detect divergence.
    digest: u64,
    /// The names of the rows that the next flush writes or deletes.
    changed: BTreeSet<Arc<str>>,
}

type Deadlines = BTreeSet<(u64, Arc<str>)>;

/// A row of [`TABLE`], under the cursor's name. The fields of a [`KeptReply`] may follow.
#[derive(Clone, Copy, PartialEq, Eq, Message)]
struct Cursor {
    #[prost(uint64, tag = "1")]
    value: u64,
    #[prost(uint64, optional, tag = "2")]
    deadline_ms: Option<u64>,
    #[prost(bool, tag = "3")]
    is_evictable: bool,
    /// The [`Once::fingerprint`] of the request whose id this is.
    #[prost(fixed64, optional, tag = "4")]
    fingerprint: Option<u64>,
    /// The log time at which that request has committed, or 0.
    #[prost(uint64, tag = "8")]
    committed_at_ms: u64,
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

    fn load(rows: &Arc<dyn OrderedStore>) -> Result<Self, StateError> {
        let mut cursors = Self { bytes_max: limits::CURSOR_BYTES.default, ..Self::default() };
        let mut corruption = None;
        rows.view()?.scan(TABLE, (Unbounded, Unbounded), &mut |key, row| {
            match (str::from_utf8(key), Cursor::decode(row), KeptReply::decode(row)) {
                (Ok(name), Ok(cursor), Ok(reply)) => {
                    let name: Arc<str> = name.into();
                    if reply.replies.is_some() {
                        cursors.replies.insert(cursor.reply_key(&name), &reply);
                    }
                    cursors.insert(name, cursor);
                }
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

    fn execute(
        &mut self,
        _: &mut Context<Self>,
        origin: &Origin,
        mut txn: CursorTxn,
        branch: Branch,
    ) -> Outcome<Vec<u64>> {
        let once = txn.once.take().filter(|_| branch.is_success());
        let steps = txn.branch(branch);
        let now_ms = origin.stamp_ms;
        for name in self.removable(steps, now_ms) {
            self.remove(&name);
        }
        let fingerprint = once.as_ref().map(|once| once.fingerprint);
        let values = steps.iter().map(|step| self.run(step, step.ttl_ms.and(fingerprint), now_ms)).collect();
        if let Some(once) = once {
            self.keep_reply(*once, &values);
        }
        self.drop_excess_replies();
        Ok(Step::Done(values))
    }

    fn encode_reply(values: &Vec<u64>, bytes_max: usize) -> Option<Bytes> {
        KeptReplies::encode_within(&KeptValues(values.clone()), bytes_max)
    }

    fn read(&mut self, _: &mut Context<Self>, _: Ticket, query: CursorQuery) -> Deferrable<Vec<u64>> {
        Ok(Some(match query {
            CursorQuery::Value { name, now_ms } => vec![self.value(&name, now_ms)],
            CursorQuery::Unused { request, now_ms } => self.check_ids(&request, now_ms).map(|()| Vec::new())?,
        }))
    }

    fn take_rows(&mut self, _: Index, batch: &mut StoreBatch) {
        for name in mem::take(&mut self.changed) {
            let reply = |cursor: &Cursor| self.replies.get(&cursor.reply_key(&name)).unwrap_or_default();
            let row = self.cursors.get(&name).map(|cursor| [&cursor.encode_to_vec(), reply(cursor)].concat().into());
            batch.ops.push((TABLE, Bytes::copy_from_slice(name.as_bytes()), row));
        }
    }

    fn digest(&self) -> u64 {
        self.digest
    }

    fn admit(txn: &mut CursorTxn, (): &(), _: &mut Rng) -> Result<(), RequestError> {
        let is_valid = txn.uses().all(|(name, _)| (1..=NAME_BYTES_MAX).contains(&name.len()));
        if is_valid { Ok(()) } else { Err(RequestError::Invalid("cursor name must be 1 to 512 bytes long".into())) }
    }

    fn may_apply(&self, account: &Account, txn: &CursorTxn) -> Result<(), RequestError> {
        txn.uses().try_for_each(|(name, access)| account.require(access, Resource::Named(NAMESPACE, name)))
    }

    fn may_read(&self, account: &Account, query: &CursorQuery) -> bool {
        matches!(query, CursorQuery::Value { name, .. } if account.allows(Access::Read, Resource::Named(NAMESPACE, name)))
    }

    fn compares_hold(&self, origin: &Origin, txn: &CursorTxn) -> Result<bool, Failure> {
        if let Some(once) = &txn.once {
            self.check_ids(once, origin.stamp_ms)?;
        }
        Ok(txn.guards.iter().all(|guard| self.value(&guard.name, origin.stamp_ms) <= guard.at_most))
    }

    fn check(&self, origin: &Origin, txn: &CursorTxn, branch: Branch) -> Result<(), Failure> {
        let steps = txn.branch(branch);
        // Usually the store is far from full, and no cursor needs to be looked up.
        if self.bytes + steps.iter().map(|step| cost(&step.name)).sum::<u64>() <= self.bytes_max {
            return Ok(());
        }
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

    fn set_limits(&mut self, limits: &LimitValues) {
        self.bytes_max = limits.get(limits::CURSOR_BYTES);
    }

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
    fn live(&self, name: &str, now_ms: u64) -> Option<&Cursor> {
        self.cursors.get(name).filter(|cursor| cursor.deadline_ms.is_none_or(|at_ms| at_ms > now_ms))
    }

    fn value(&self, name: &str, now_ms: u64) -> u64 {
        self.live(name, now_ms).map_or(0, |cursor| cursor.value)
    }

    /// Rejects a request if one of its ids is in use.
    fn check_ids(&self, once: &Once, now_ms: u64) -> Result<(), RequestError> {
        let Some((id, cursor)) = once.ids.iter().find_map(|id| Some((id, self.live(id, now_ms)?))) else {
            return Ok(());
        };
        // An id of cluster version 34 has no fingerprint. Unlike other cursors, it expires and is not evictable.
        let may_be_id = cursor.deadline_ms.is_some() && !cursor.is_evictable;
        if !cursor.fingerprint.map_or(may_be_id, |fingerprint| fingerprint == once.fingerprint) {
            return Err(RequestError::own(UsedId::OtherRequest));
        }
        let reply = self
            .replies
            .get(&cursor.reply_key(&id.as_str().into()))
            .and_then(|encoded| KeptReply::decode(encoded).ok());
        let reply = reply.filter(|reply| reply.format == once.reply_format);
        Err(RequestError::own(reply.map_or(UsedId::ReplyDropped, UsedId::Repeat)))
    }

    /// Stores the replies of all parts with the request's first id. `values` is the reply of this store.
    fn keep_reply(&mut self, once: Once, values: &Vec<u64>) {
        // A later step may have deleted the id.
        if let Some((id, cursor)) = once.ids.first().and_then(|id| self.cursors.get_key_value(id.as_str()))
            && let Some(elsewhere) = once.elsewhere
            && let Some(replies) = once.replies.and_then(|others| others.with::<Self>(values))
        {
            let reply = KeptReply { replies: Some(replies), elsewhere, format: once.reply_format };
            self.replies.insert(cursor.reply_key(id), &reply);
        }
    }

    /// Drops the oldest replies until they fit into the memory that the cursors leave free.
    fn drop_excess_replies(&mut self) {
        for _ in 0..DROPPED_REPLIES_MAX {
            let is_over = self.bytes + self.replies.bytes() > self.bytes_max;
            let Some(id) = is_over.then(|| self.replies.drop_oldest()).flatten() else { return };
            self.changed.insert(id);
        }
    }

    /// Applies one step, and returns the value that the cursor had before.
    fn run(&mut self, step: &CursorStep, fingerprint: Option<u64>, now_ms: u64) -> u64 {
        let before = self.value(&step.name, now_ms);
        if let Some(value) = step.value {
            self.remove(&step.name);
            if value > 0 {
                let name: Arc<str> = step.name.as_str().into();
                let deadline_ms = step.ttl_ms.map(|ttl_ms| now_ms.saturating_add(ttl_ms));
                self.changed.insert(Arc::clone(&name));
                let committed_at_ms = fingerprint.map_or(0, |_| now_ms);
                self.insert(
                    name,
                    Cursor { value, deadline_ms, is_evictable: step.is_evictable, fingerprint, committed_at_ms },
                );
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
        self.replies.remove(&cursor.reply_key(&name));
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
    fn reply_key(self, name: &Arc<str>) -> ReplyKey {
        (self.committed_at_ms, Arc::clone(name))
    }

    fn hash(self, name: &str) -> u64 {
        let seed = u64::from(crc32c::crc32c(name.as_bytes()));
        let words = [self.value, self.deadline_ms.unwrap_or(0)].into_iter().chain(self.fingerprint);
        words.fold(seed, |hash, word| Rng::new(hash ^ word).draw())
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

    fn keeps_replies(&mut self) -> Option<&mut Option<KeptReplies>> {
        self.once.as_mut().map(|once| &mut once.replies)
    }
}

impl Participant for CursorTxn {
    type Step = CursorStep;
    type Results = Vec<u64>;

    const ORDER: Order = Order::Last;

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

    fn recall(kept: &KeptReplies, _: &Bytes) -> Option<Reply> {
        kept.get::<Cursors, _>().map(|KeptValues(values)| Reply::of(values))
    }
}

/// The reply to a [`CursorTxn`], as it is kept.
#[derive(Message)]
struct KeptValues(#[prost(uint64, repeated, tag = "1")] Vec<u64>);

/// The memory of one cursor, with its share of both trees.
const fn cost(name: &str) -> u64 {
    name.len() as u64 + 128
}

/// The operation's number in a log entry. The numbers up to 133 are reserved for this store.
const TXN: u32 = 130;
const TABLE: Table = Table(40);
const NAMESPACE: &str = "cursor";
const NAME_BYTES_MAX: usize = 512;
/// One operation drops at most this many replies, which is more than it needs for its own.
const DROPPED_REPLIES_MAX: usize = 2_048;
// These two decide the result of an entry, so they are part of the log's format.
const KEY_TTL_MS: u64 = 86_400_000;
const KEY_AGE_MS_MIN: u64 = 60_000;
const FULL: &str =
    "the cursors are at their limit; use shorter expiries, delete some, or raise the limit txn.cursors_bytes_max";

#[cfg(test)]
mod tests;
