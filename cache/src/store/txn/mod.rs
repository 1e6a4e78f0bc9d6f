//! The cache's part of a transaction over several stores.
//!
//! As in etcd, a transaction's compares select its success or its failure branch. Each branch is a list of steps.
//!
//! Every member evaluates the transaction when it applies the entry, with `Durable::compares_hold`, `check` and
//! `resume_commit`.
//!
//! Wherever a function takes `succeeded`, true selects the success branch and false the failure branch.
//!
//! A step can be a Redis command. Those of a branch run like the body of a `MULTI`, after a rehearsal has
//! shown that none of them fails.
//! `scripts.rs` has Lua and `PUBLISH`.

mod commands;
mod commit;
mod preview;
mod rehearsal;
mod scripts;

use bytes::Bytes;
use triune_transport::GroupId;

pub use self::commit::Commit;
pub use self::rehearsal::FailedStep;
pub(crate) use self::rehearsal::Rehearsal;
pub use self::scripts::Scripts;
pub(crate) use self::scripts::SpeculativeResult;
use crate::model::acl::{Denial, Rules};
use crate::model::command::Flags;
use crate::model::databases::DATABASES;
use crate::model::error::Error;
use crate::model::keyspace::{Entry, Freshness};
use crate::model::partition::SlotMap;

/// Identifies a transaction. IDs are never reused.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct TxnId(pub u64);

impl TxnId {
    /// Creates an ID from the number that a group has given its transaction. `number` must be below 2^48.
    pub const fn new(group: GroupId, number: u64) -> Self {
        Self((group.0 as u64) << 48 | number)
    }

    /// The group whose leader runs the scripts.
    pub(crate) const fn group(self) -> GroupId {
        GroupId((self.0 >> 48) as u32)
    }
}

/// Compares, and the steps to take if they hold or fail. Compares of other stores also decide the branch.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct Txn {
    /// The conditions. All must hold for the success branch.
    #[prost(message, repeated, tag = "1")]
    pub compares: Vec<Compare>,
    /// The steps to take if all conditions hold. They run in order and see the effects of earlier steps.
    #[prost(message, repeated, tag = "2")]
    pub success: Vec<Step>,
    /// The steps to take otherwise.
    #[prost(message, repeated, tag = "3")]
    pub failure: Vec<Step>,
    /// The sender's `maxmemory`, or 0 for no limit.
    #[prost(uint64, tag = "4")]
    pub bytes_max: u64,
    /// See [`Batch::group_bytes_max`](crate::Batch::group_bytes_max).
    #[prost(uint64, optional, tag = "50")]
    pub group_bytes_max: Option<u64>,
    /// Whether the replies to [commands](Step::command) use RESP3.
    #[prost(bool, tag = "6")]
    pub resp3: bool,
    /// The keys of `WATCH`. One that has changed counts as a failed compare.
    #[prost(message, repeated, tag = "7")]
    pub watches: Vec<Watched>,
    /// Identifies a client that has `CLIENT TRACKING` on, so that its member recognizes the changes as its own.
    #[prost(fixed64, optional, tag = "8")]
    pub tracker: Option<u64>,
    /// Set if other groups have keys of the transaction too. The entry then only locks these keys and votes.
    #[prost(message, optional, tag = "15")]
    pub prepare: Option<Prepare>,
    /// The [revision](crate::Batch::REVISION) of the commands.
    #[prost(uint32, tag = "17")]
    pub revision: u32,
    /// Set by [`Self::allow_scripts`] if the success branch has a script.
    #[prost(message, optional, boxed, tag = "18")]
    pub scripts: Option<Box<Scripts>>,
    /// Whether a SQL source has sent the steps. Its values arrive in order with its invalidations, so they keep their
    /// TTL even under a key that was just invalidated.
    #[prost(bool, tag = "19")]
    pub is_from_source: bool,
    /// Whether the error of a command rejects the whole transaction. If not, it is only that command's reply, as in a
    /// plain `MULTI`. A commit turns `None` into true. In the log, `None` counts as false.
    #[prost(bool, optional, tag = "20")]
    pub is_atomic: Option<bool>,
}

/// Makes a [`Txn`] the first phase of two-phase commit. See `Prepare` in `triune_txn::global`.
#[derive(Clone, Copy, PartialEq, Eq, prost::Message)]
pub struct Prepare {
    /// The transaction's ID, which is the same in all groups.
    #[prost(fixed64, tag = "1")]
    pub id: u64,
    /// The last log time at which the transaction can be decided.
    #[prost(uint64, tag = "2")]
    pub deadline_ms: u64,
    /// Whether the prepare may wait for locked keys. If several groups prepare concurrently, that could deadlock.
    #[prost(bool, tag = "3")]
    pub waits: bool,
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
    /// The key, which need not exist.
    #[prost(bytes = "bytes", tag = "2")]
    pub key: Bytes,
    /// A number that changes whenever the key is written, deleted or expires.
    #[prost(uint64, tag = "3")]
    pub version: u64,
    /// The group that gave the version.
    #[prost(uint32, tag = "4")]
    pub group: u32,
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
    /// Whether the key had a value of any type.
    #[prost(bool, tag = "1")]
    pub existed: bool,
    /// Set if the key existed and the step requested its value.
    #[prost(bytes = "bytes", optional, tag = "2")]
    pub value: Option<Bytes>,
    /// The RESP reply to a [command](Step::command). Empty for other steps.
    #[prost(bytes = "bytes", tag = "3")]
    pub reply: Bytes,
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
    #[error("a transaction can read at most 32 MiB from the cache")]
    TooLarge = 3,
    /// Retry.
    #[error("the leader could not run the scripts; try again")]
    NotEvaluated = 4,
    /// Find the key's group, then retry.
    #[error("the slot of a cache key is in another group")]
    OtherGroup = 8,
    /// Split the transaction, or raise the limit.
    #[error("the transaction would block the log for too long and was not run; split it, or raise --cache-work-max")]
    TooMuchWork = 21,
    /// Use commands that name their keys.
    #[error("a command on all keys, or a pattern of SORT, can reach cache keys in several groups; name the keys")]
    SpansGroups = 22,
    /// A key has changed since a script has used it, or the transaction has waited too long behind a script. Retry.
    #[error("the transaction waited too long behind a script, or a key of its own scripts has changed; try again")]
    Stale = 23,
    /// A script was stopped or has exceeded a limit, or a step of an [atomic](Txn::is_atomic) transaction with scripts
    /// has failed. Correct it.
    #[error("a transaction with a script has failed, and nothing was changed")]
    ScriptFailed = 26,
    /// Move the script to the success branch, and call [`Txn::allow_scripts`].
    #[error("this branch of the transaction cannot have scripts")]
    ScriptNotAllowed = 27,
    /// Give the keys of each command and script one hash tag.
    #[error("the keys of one command or script must be in one group; give them the same hash tag")]
    StepAcrossGroups = 28,
    /// Retry when the windows of earlier invalidations have ended.
    #[error("{}", Error::MARKS_FULL)]
    MarksFull = 29,
}

impl Txn {
    /// Creates a transaction without a limit that the leader has not evaluated yet.
    #[cfg(feature = "testing")]
    pub fn new(compares: Vec<Compare>, success: Vec<Step>, failure: Vec<Step>) -> Self {
        Self { compares, success, failure, revision: crate::Batch::REVISION, ..Self::default() }
    }

    /// Iterates over the keys in the compares, the watches and both branches, each with its database. A key may repeat.
    pub fn keys(&self) -> impl Iterator<Item = (u8, &Bytes)> {
        self.all_keys().filter_map(|(db, key)| Some((database(db)?, key)))
    }

    /// Returns the first key for which the rules forbid a watch, a command, or the `GET`, `SET` or `DEL` that a compare
    /// or another step represents. For a forbidden command without keys, it returns the command's name.
    pub fn denied_key(&self, rules: &Rules) -> Option<&Bytes> {
        let compared = self.compares.iter().map(|compare| &compare.key).find(|key| !rules.allows(&[b"get", key]));
        compared
            .or_else(|| self.watches.iter().map(|watch| &watch.key).find(|key| !rules.allows(&[b"watch", key])))
            .or_else(|| self.all_steps().find_map(|step| step.denied_key(rules)))
    }

    /// Iterates over the keys without their databases. A key may repeat.
    pub(crate) fn key_names(&self) -> impl Iterator<Item = &Bytes> {
        self.all_keys().map(|(_, key)| key)
    }

    /// Whether the transaction may wait for the locks of another. A prepare that runs in several groups concurrently
    /// may not, because that could deadlock.
    pub(crate) fn may_wait(&self) -> bool {
        self.prepare.is_none_or(|prepare| prepare.waits)
    }

    /// Whether a branch sets a key, or has another command that may add data.
    pub(crate) fn adds_data(&self) -> bool {
        self.all_steps().any(Step::adds_data) || self.scripts_add_data()
    }

    /// Whether no branch can change a key. Scripts count as writes, because they have not run yet.
    pub(crate) fn only_reads(&self) -> bool {
        self.scripts.is_none() && self.all_steps().all(Step::only_reads)
    }

    fn all_steps(&self) -> impl Iterator<Item = &Step> {
        self.success.iter().chain(&self.failure)
    }

    fn all_keys(&self) -> impl Iterator<Item = (u32, &Bytes)> {
        let steps = self.all_steps().flat_map(|step| step.keys().map(|key| (step.db, key)));
        let watched = self.watches.iter().map(|watch| (watch.db, &watch.key));
        let compared = self.compares.iter().map(|compare| (compare.db, &compare.key));
        compared.chain(watched).chain(steps).chain(self.keys_of_scripts())
    }

    /// Iterates over the databases of the compares, the watches and the steps. A database may repeat.
    pub(crate) fn databases(&self) -> impl Iterator<Item = u32> {
        let guards = self.compares.iter().map(|compare| compare.db).chain(self.watches.iter().map(|watch| watch.db));
        let steps = self.all_steps().filter(|step| !step.is_publish()).map(|step| step.db);
        guards.chain(steps)
    }

    /// Whether the error of a command rejects the whole transaction.
    pub(crate) fn aborts_on_error(&self) -> bool {
        self.is_atomic == Some(true)
    }

    const fn freshness(&self) -> Freshness {
        if self.is_from_source { Freshness::Current } else { Freshness::Unknown }
    }

    fn branch(&self, succeeded: bool) -> &[Step] {
        if succeeded { &self.success } else { &self.failure }
    }

    /// Iterates over the steps of a branch except `PUBLISH`, each with its database.
    fn steps(&self, succeeded: bool) -> impl Iterator<Item = (u8, &Step)> + Clone {
        let on_keys = self.branch(succeeded).iter().filter(|step| !step.is_publish());
        on_keys.filter_map(|step| Some((database(step.db)?, step)))
    }
}

/// Returns the database with this number, if there is one.
fn database(number: u32) -> Option<u8> {
    u8::try_from(number).ok().filter(|db| *db < DATABASES)
}

/// Returns the group that has a key. Group 0 rejects a database that does not exist.
pub(crate) fn group_of(map: &SlotMap, db: u32, key: &[u8]) -> GroupId {
    database(db).map_or(GroupId(0), |db| map.group_of_key(db, key))
}

impl Compare {
    /// Creates a condition. The tests for existence ignore `value`.
    pub fn new(db: u8, key: Bytes, test: Test, value: Bytes) -> Self {
        Self { db: db.into(), key, test: test.into(), value }
    }

    /// Returns the group that evaluates the condition.
    pub(crate) fn group(&self, map: &SlotMap) -> GroupId {
        group_of(map, self.db, &self.key)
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

    /// Returns the step's database and its first key, if it has one.
    pub fn first_key(&self) -> Option<(u8, &Bytes)> {
        Some((u8::try_from(self.db).ok()?, self.keys().next()?))
    }

    /// Makes a write return the string that it replaces.
    #[must_use]
    pub fn with_previous(self, wanted: bool) -> Self {
        Self { reads: self.reads || wanted, ..self }
    }

    /// Returns the key or channel, or else the command's name, for which the rules forbid this step.
    fn denied_key(&self, rules: &Rules) -> Option<&Bytes> {
        if let Some((command, args)) = self.request() {
            let index = match rules.check(command, &args).err()? {
                Denial::Key(index, _) => index,
                Denial::Channel(..) => return self.args.get(1),
                Denial::Command | Denial::SortOption(_) => 0,
            };
            return self.keys().nth(index).or(self.args.first());
        }
        let may_write = || match &self.value {
            Some(value) => rules.allows(&[b"set", &self.key, value]),
            None => rules.allows(&[b"del", &self.key]),
        };
        let is_denied = (self.reads && !rules.allows(&[b"get", &self.key])) || (self.writes && !may_write());
        is_denied.then_some(&self.key)
    }

    fn only_reads(&self) -> bool {
        !self.writes && self.request().is_none_or(|(command, _)| !command.may_change_keyspace())
    }

    fn adds_data(&self) -> bool {
        self.value.is_some() || self.request().is_some_and(|(command, _)| command.flags.contains(Flags::DENYOOM))
    }

    fn deadline(&self, now_ms: u64) -> Option<u64> {
        self.ttl_ms.map(|ttl_ms| now_ms.saturating_add(ttl_ms).min(i64::MAX as u64))
    }
}
