//! The cache's part of a transaction over several stores.
//!
//! Every member evaluates durable keys when it applies the entry. Only the leader has the memory class, so it
//! evaluates both branches beforehand and logs the results:
//!
//! ```text
//! leader:        fence the keys ─ Keyspace::evaluate ─▶ log                      ┌▶ Keyspace::commit ─ lift the fence
//! every member:                  Durable::compares_hold ─ check ─ commit ────────┘
//! ```

use std::collections::BTreeMap;

use bytes::Bytes;

use crate::acl::Rules;
use crate::classes::{Class, Classes, DATABASES};
use crate::command::Command;
use crate::durable::{Durable, KEY, Stamp, removal_cost};
use crate::error::Error;
use crate::keyspace::{Access, Entry, Keyspace};

/// Compares, and the steps to take if they hold or fail. Compares of other stores also decide the branch.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct Txn {
    /// All must hold for the success branch.
    #[prost(message, repeated, tag = "1")]
    pub compares: Vec<Compare>,
    /// Steps run in order and see the effects of earlier steps.
    #[prost(message, repeated, tag = "2")]
    pub success: Vec<Step>,
    /// Runs if a compare fails.
    #[prost(message, repeated, tag = "3")]
    pub failure: Vec<Step>,
    /// The limit of the durable class, or 0.
    #[prost(uint64, tag = "4")]
    pub bytes_max: u64,
    /// The leader's results. Required if a key is in the memory class.
    #[prost(message, optional, tag = "5")]
    pub memory: Option<Evaluation>,
    /// Whether the replies to [commands](Step::command) use RESP3.
    #[prost(bool, tag = "6")]
    pub resp3: bool,
    /// A key that has changed counts as a failed compare.
    #[prost(message, repeated, tag = "7")]
    pub watches: Vec<Watched>,
    /// See [`Batch::tracker`](crate::Batch::tracker).
    #[prost(fixed64, optional, tag = "8")]
    pub tracker: Option<u64>,
    /// See [`Self::with_classes`].
    #[prost(uint32, optional, tag = "14")]
    pub memory_databases: Option<u32>,
}

/// A condition on one key.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct Compare {
    #[prost(uint32, tag = "1")]
    db: u32,
    #[prost(bytes = "bytes", tag = "2")]
    key: Bytes,
    #[prost(enumeration = "Test", tag = "3")]
    test: i32,
    #[prost(bytes = "bytes", tag = "4")]
    value: Bytes,
}

/// What a [`Compare`] requires. A test of the value fails if the key is missing or not a string.
#[derive(Clone, Copy, Debug, PartialEq, Eq, prost::Enumeration)]
pub enum Test {
    /// The key holds a value of any type.
    Exists = 0,
    /// The key does not exist or has expired.
    Missing = 1,
    /// The stored string equals the given one.
    Equal = 2,
    /// The stored string differs from the given one.
    NotEqual = 3,
    /// The stored string sorts before the given one, byte by byte.
    Less = 4,
    /// The stored string sorts after the given one.
    Greater = 5,
}

/// A key as `WATCH` saw it, and where. Versions from different places are not comparable.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct Watched {
    /// The database that was selected at the time.
    #[prost(uint32, tag = "1")]
    pub db: u32,
    /// It need not exist.
    #[prost(bytes = "bytes", tag = "2")]
    pub key: Bytes,
    /// See [`Keyspace::version`].
    #[prost(uint64, tag = "3")]
    pub version: u64,
    /// The group that gave the version.
    #[prost(uint32, tag = "4")]
    pub group: u32,
    /// The term of the owner that gave it. `None` in the durable class.
    #[prost(uint64, optional, tag = "5")]
    pub epoch: Option<u64>,
}

/// A `GET`, `SET` or `DEL` of one key, or a Redis command.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct Step {
    #[prost(uint32, tag = "1")]
    db: u32,
    #[prost(bytes = "bytes", tag = "2")]
    key: Bytes,
    #[prost(bool, tag = "3")]
    reads: bool,
    #[prost(bool, tag = "4")]
    writes: bool,
    /// A write without a value deletes.
    #[prost(bytes = "bytes", optional, tag = "5")]
    value: Option<Bytes>,
    #[prost(uint64, optional, tag = "6")]
    ttl_ms: Option<u64>,
    /// A Redis command with its name. Of the other fields, only `db` is set then.
    #[prost(bytes = "bytes", repeated, tag = "7")]
    args: Vec<Bytes>,
}

/// The state of a key just before a [`Step`], or the reply to a command.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct StepResult {
    /// True for a value of any type.
    #[prost(bool, tag = "1")]
    pub existed: bool,
    /// Set if the key existed and the step asked for its value.
    #[prost(bytes = "bytes", optional, tag = "2")]
    pub value: Option<Bytes>,
    /// The RESP reply to a [command](Step::command), which may be an error. Empty for other steps.
    #[prost(bytes = "bytes", tag = "3")]
    pub reply: Bytes,
}

/// What the compares and both branches yield for the keys of the memory class.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct Evaluation {
    #[prost(bool, tag = "1")]
    held: bool,
    #[prost(message, required, tag = "2")]
    success: Preview,
    #[prost(message, required, tag = "3")]
    failure: Preview,
}

#[derive(Clone, PartialEq, Eq, prost::Message)]
struct Preview {
    #[prost(message, repeated, tag = "1")]
    results: Vec<StepResult>,
    #[prost(enumeration = "TxnError", optional, tag = "2")]
    error: Option<i32>,
}

/// Why a branch cannot run. Nothing has changed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error, prost::Enumeration)]
#[non_exhaustive]
pub enum TxnError {
    /// Correct the request.
    #[error("cache databases are numbered from 0 to 15")]
    NoSuchDatabase = 0,
    /// A step reads a key that is not a string. Use a Redis command instead.
    #[error("{}", Error::WRONG_TYPE)]
    WrongType = 1,
    /// Delete keys or raise the limit, then retry.
    #[error("{}", Error::OOM)]
    OutOfMemory = 2,
    /// Use Redis commands for values of this size.
    #[error("a transaction can read at most 1 MiB from the cache's memory databases and 32 MiB from durable ones")]
    TooLarge = 3,
    /// Retry.
    #[error("the leader could not evaluate the cache keys; try again")]
    NotEvaluated = 4,
    /// Move the key's slot to group 0, then retry.
    #[error("a transaction can only use cache keys whose slots are in group 0; move the slot with `triune slots move`")]
    OtherGroup = 8,
}

impl Txn {
    /// Creates a transaction without a limit that the leader has not evaluated yet.
    pub fn new(compares: Vec<Compare>, success: Vec<Step>, failure: Vec<Step>) -> Self {
        Self { compares, success, failure, ..Self::default() }
    }

    /// Records the classes that the leader knows. The transaction fails if one of its keys has another by then.
    #[must_use]
    pub fn with_classes(self, classes: Classes) -> Self {
        Self { memory_databases: classes.to_field(), ..self }
    }

    /// Iterates over the keys of one class in the compares and both branches. A key may repeat.
    pub fn keys(&self, class: Class) -> impl Iterator<Item = (u8, &Bytes)> {
        self.all_keys().filter_map(move |(db, key)| Some((self.in_class(db, class)?, key)))
    }

    /// Returns the first key for which the rules forbid the `GET`, `SET` or `DEL` that a compare or a step stands for.
    pub fn denied_key(&self, rules: &Rules) -> Option<&Bytes> {
        let may_read = |key: &[u8]| rules.allows(&[b"get", key]);
        let may_write = |step: &Step| match &step.value {
            Some(value) => rules.allows(&[b"set", &step.key, value]),
            None => rules.allows(&[b"del", &step.key]),
        };
        let mut steps = self.success.iter().chain(&self.failure);
        let is_denied = |step: &&Step| (step.reads && !may_read(&step.key)) || (step.writes && !may_write(step));
        let compared = self.compares.iter().map(|compare| &compare.key).find(|key| !may_read(key));
        compared.or_else(|| Some(&steps.find(is_denied)?.key))
    }

    /// Whether a branch sets a key.
    pub fn adds_data(&self) -> bool {
        self.success.iter().chain(&self.failure).any(|step| step.value.is_some())
    }

    fn all_keys(&self) -> impl Iterator<Item = (u32, &Bytes)> {
        let steps = self.success.iter().chain(&self.failure).map(|step| (step.db, &step.key));
        self.compares.iter().map(|compare| (compare.db, &compare.key)).chain(steps)
    }

    fn in_class(&self, db: u32, class: Class) -> Option<u8> {
        u8::try_from(db).ok().filter(|&db| db < DATABASES && Classes::from_field(self.memory_databases).of(db) == class)
    }

    fn branch(&self, held: bool) -> &[Step] {
        if held { &self.success } else { &self.failure }
    }

    fn steps(&self, held: bool, class: Class) -> impl Iterator<Item = (u8, &Step)> {
        self.branch(held).iter().filter_map(move |step| Some((self.in_class(step.db, class)?, step)))
    }

    fn memory_results(&self, held: bool) -> Result<&[StepResult], TxnError> {
        match self.memory.as_ref().map(|memory| if held { &memory.success } else { &memory.failure }) {
            Some(preview) if preview.error.is_some() => Err(preview.error()),
            Some(preview) => Ok(&preview.results),
            None if self.keys(Class::Memory).next().is_some() => Err(TxnError::NotEvaluated),
            None => Ok(&[]),
        }
    }
}

impl Compare {
    /// The tests for existence ignore `value`.
    pub fn new(db: u8, key: Bytes, test: Test, value: Bytes) -> Self {
        Self { db: db.into(), key, test: test.into(), value }
    }

    fn holds(&self, entry: Option<&Entry>) -> bool {
        match (self.test(), entry.and_then(|entry| entry.string().ok())) {
            (Test::Exists, _) => entry.is_some(),
            (Test::Missing, _) => entry.is_none(),
            (_, None) => false,
            (Test::Equal, Some(stored)) => stored == self.value,
            (Test::NotEqual, Some(stored)) => stored != self.value,
            (Test::Less, Some(stored)) => stored < self.value,
            (Test::Greater, Some(stored)) => stored > self.value,
        }
    }
}

impl Step {
    /// Reads a string.
    pub fn get(db: u8, key: Bytes) -> Self {
        Self { db: db.into(), key, reads: true, ..Self::default() }
    }

    /// Stores a string in place of any value. Without `ttl_ms` it does not expire.
    pub fn set(db: u8, key: Bytes, value: Bytes, ttl_ms: Option<u64>) -> Self {
        Self { value: Some(value), ttl_ms, ..Self::delete(db, key) }
    }

    /// Removes a value of any type.
    pub fn delete(db: u8, key: Bytes) -> Self {
        Self { db: db.into(), key, writes: true, ..Self::default() }
    }

    /// Runs a Redis command, given with its name. As inside `MULTI`, it does not block, and an error is only its reply.
    ///
    /// A durable database allows every data command. A memory database allows `GET`, `SET`, `DEL` and `UNLINK`.
    ///
    /// # Errors
    /// The reply for a Redis client, if there is no such database or data command, or the number of arguments is wrong.
    pub fn command(db: u8, args: &[Bytes]) -> Result<Self, Error> {
        let command = Command::resolve(&args.iter().map(|arg| &**arg).collect::<Vec<_>>())?;
        if !command.is_data() {
            return Err(
                format!("ERR '{}' cannot be part of a transaction across stores or groups", command.name).into()
            );
        }
        if db >= DATABASES {
            return Err(Error::NO_SUCH_DB);
        }
        Ok(Self { db: db.into(), args: args.to_vec(), ..Self::default() })
    }

    /// Makes a write return the string that it replaces.
    #[must_use]
    pub fn with_previous(self, wanted: bool) -> Self {
        Self { reads: self.reads || wanted, ..self }
    }
}

impl Keyspace {
    /// Evaluates the memory-class keys of `txn`. No command may use them until the transaction is decided.
    pub fn evaluate(&self, txn: &Txn, now_ms: u64) -> Evaluation {
        let part = Part { txn, class: Class::Memory, now_ms };
        let preview = |held| match part.preview(self, held, self.is_full()) {
            Ok(results) => Preview { results, error: None },
            Err(error) => Preview { results: Vec::new(), error: Some(error.into()) },
        };
        Evaluation { held: part.compares_hold(self), success: preview(true), failure: preview(false) }
    }

    /// Writes the memory-class keys of the branch that was taken.
    pub fn commit(&mut self, txn: &Txn, held: bool, now_ms: u64) {
        Part { txn, class: Class::Memory, now_ms }.write(self, held);
    }
}

impl Durable {
    /// Evaluates the compares of both classes.
    pub fn compares_hold(&self, txn: &Txn, now_ms: u64) -> bool {
        txn.memory.as_ref().is_none_or(|memory| memory.held)
            && Part { txn, class: Class::Durable, now_ms }.compares_hold(self.keyspace())
    }

    /// Returns a result for each step of a branch, without running it.
    ///
    /// # Errors
    /// If the branch cannot run.
    pub fn check(&self, txn: &Txn, held: bool, now_ms: u64) -> Result<Vec<StepResult>, TxnError> {
        if txn.all_keys().any(|(db, _)| db >= DATABASES.into()) {
            return Err(TxnError::NoSuchDatabase);
        }
        let is_outdated = |now: Classes| txn.all_keys().any(|(db, _)| txn.in_class(db, now.of(db as u8)).is_none());
        if self.classes().is_some_and(is_outdated) {
            return Err(TxnError::NotEvaluated);
        }
        if !txn.all_keys().all(|(_, key)| self.keyspace().holds_key(key)) {
            return Err(TxnError::OtherGroup);
        }
        let (keyspace, part) = (self.keyspace(), Part { txn, class: Class::Durable, now_ms });
        let is_full = txn.bytes_max > 0 && keyspace.exceeds(txn.bytes_max.saturating_add(keyspace.headroom()));
        let mut durable = part.preview(keyspace, held, is_full)?.into_iter();
        let mut memory = txn.memory_results(held)?.iter().cloned();
        let next =
            |step: &Step| if txn.in_class(step.db, Class::Memory).is_some() { memory.next() } else { durable.next() };
        txn.branch(held).iter().map(next).collect::<Option<_>>().ok_or(TxnError::NotEvaluated)
    }

    /// Writes the durable keys of a branch and returns a result for each of its steps.
    ///
    /// # Errors
    /// Exactly when [`Self::check`] fails.
    pub fn commit(&mut self, txn: &Txn, held: bool, stamp: Stamp) -> Result<Vec<StepResult>, TxnError> {
        let results = self.check(txn, held, stamp.now_ms)?;
        self.advance(stamp);
        self.choose_classes(txn.memory_databases);
        Part { txn, class: Class::Durable, now_ms: stamp.now_ms }.write(self.advance(stamp), held);
        Ok(results)
    }

    /// Estimates [`Self::commit`], which may replace large collections.
    pub fn commit_cost(&self, txn: &Txn) -> u64 {
        let stored = txn.keys(Class::Durable).map(|(db, key)| self.keyspace().stored(db, key));
        stored.map(|entry| entry.map_or(KEY, |entry| removal_cost(self.keyspace(), entry))).sum()
    }
}

/// The compares and steps that concern one class.
struct Part<'a> {
    txn: &'a Txn,
    class: Class,
    now_ms: u64,
}

impl Part<'_> {
    fn compares_hold(&self, keyspace: &Keyspace) -> bool {
        self.txn.compares.iter().all(|compare| {
            self.txn
                .in_class(compare.db, self.class)
                .is_none_or(|db| compare.holds(keyspace.peek(db, &compare.key, self.now_ms)))
        })
    }

    fn preview(&self, keyspace: &Keyspace, held: bool, is_full: bool) -> Result<Vec<StepResult>, TxnError> {
        let mut written: BTreeMap<_, Option<&[u8]>> = BTreeMap::new();
        let bytes_max = if self.class == Class::Memory { MEMORY_READ_BYTES_MAX } else { DURABLE_READ_BYTES_MAX };
        let (mut results, mut bytes_read) = (Vec::new(), 0);
        for (db, step) in self.txn.steps(held, self.class) {
            if is_full && step.value.is_some() {
                return Err(TxnError::OutOfMemory);
            }
            let current = match written.get(&(db, &step.key)) {
                Some(value) => value.map(Ok),
                None => keyspace.peek(db, &step.key, self.now_ms).map(Entry::string),
            };
            let existed = current.is_some();
            let value = current.filter(|_| step.reads).transpose().map_err(|_| TxnError::WrongType)?;
            bytes_read += value.map_or(0, <[u8]>::len);
            if bytes_read > bytes_max {
                return Err(TxnError::TooLarge);
            }
            results.push(StepResult { existed, value: value.map(Bytes::copy_from_slice), reply: Bytes::new() });
            if step.writes {
                written.insert((db, &step.key), step.value.as_deref());
            }
        }
        Ok(results)
    }

    fn write(&self, keyspace: &mut Keyspace, held: bool) {
        for (db, step) in self.txn.steps(held, self.class).filter(|(_, step)| step.writes) {
            let mut db = keyspace.view(db, self.now_ms, Access::Write);
            if let Some(value) = &step.value {
                let deadline = step.ttl_ms.map(|ttl_ms| self.now_ms.saturating_add(ttl_ms).min(i64::MAX as u64));
                db.report_as(('$', "set"));
                db.set(&step.key, value, deadline);
            } else {
                db.delete(&step.key);
            }
        }
    }
}

/// Values read from the memory class travel in the log entry.
const MEMORY_READ_BYTES_MAX: usize = 1 << 20;
/// Every member copies the values read from the durable class.
const DURABLE_READ_BYTES_MAX: usize = 32 << 20;
