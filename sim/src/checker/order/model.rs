//! The operations of an etcd-like store, and the reference store against which `order.rs` checks their responses.
//!
//! A [`Timeline`] is built from the revisions that a watch reported, and has every past value of every key. From it
//! follows the [`Effect`] that an operation must have at any revision: its events and its results.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;

use super::Violation;

/// A key.
pub type Key = Bytes;

/// One key, or all in `start .. end`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct KeyRange {
    /// The key, or the first of the range.
    pub start: Key,
    /// The end, exclusive; `None` is the one key `start`.
    pub end: Option<Key>,
}

/// A key-value pair as the store returns it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Kv {
    /// The key.
    pub key: Key,
    /// The value.
    pub value: Bytes,
    /// The revision at which the key was created.
    pub create_revision: i64,
    /// The revision of the key's last write.
    pub mod_revision: i64,
    /// The number of writes since the key was created.
    pub version: i64,
    /// The key's lease, or 0 if it has none.
    pub lease: i64,
}

/// One change, as a watch shows it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Event {
    /// A key was set.
    Put(Kv),
    /// A key was removed.
    Delete(Key),
}

/// All changes of one revision, by key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Revision {
    /// The revision's number. The store's first write has 2.
    pub revision: i64,
    /// The changes, at least one, in any order.
    pub events: Vec<Event>,
}

/// A client's operation.
#[derive(Clone, Debug, PartialEq, Eq)]
#[expect(missing_docs, reason = "the field names are self-explanatory")]
pub enum Op {
    /// Compares, then executes one branch at a single revision. A plain put, delete or range is a branch with one step.
    Txn {
        /// The conditions. `success` runs if all are true, or if there are none.
        compares: Vec<Compare>,
        success: Vec<Act>,
        /// The branch that runs if a condition is false.
        failure: Vec<Act>,
    },
    /// A range read that any member may serve from stale state.
    Serializable(KeyRange),
    /// Revokes a lease and removes its keys.
    LeaseRevoke(i64),
}

/// A step of a transaction.
#[derive(Clone, Debug, PartialEq, Eq)]
#[expect(missing_docs, reason = "the field names are self-explanatory")]
pub enum Act {
    /// Sets a key.
    Put {
        key: Key,
        value: Bytes,
        /// The lease; 0 is none.
        lease: i64,
    },
    /// Removes keys.
    Delete(KeyRange),
    /// Reads keys, at the operation's own revision or an older one.
    Range {
        range: KeyRange,
        /// The maximum number of keys; 0 is unlimited.
        limit: usize,
        /// The revision to read at; `None` is the current one.
        revision: Option<i64>,
    },
}

/// A condition on one key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Compare {
    /// The key.
    pub key: Key,
    /// The field to compare, with its operand.
    pub target: Target,
    /// How the key's field must relate to the operand.
    pub relation: Relation,
}

/// The field that a condition compares. An absent key has revision, version and lease 0; no condition on its value
/// holds.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Target {
    /// The key's value.
    Value(Bytes),
    /// The key's version.
    Version(i64),
    /// The revision at which the key was created.
    Create(i64),
    /// The revision of the key's last write.
    Mod(i64),
    /// The key's lease.
    Lease(i64),
}

/// A comparison operator.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Relation {
    /// The key's field equals the operand.
    Equal,
    /// The key's field differs from the operand.
    NotEqual,
    /// The key's field is less than the operand.
    Less,
    /// The key's field is greater than the operand.
    Greater,
}

/// The response to an operation.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Reply {
    /// The revision in the response header.
    pub revision: i64,
    /// Whether the comparisons held; `None` if the response omits it.
    pub succeeded: Option<bool>,
    /// One result per act of the chosen branch. Only puts and revokes may leave it empty. An operation that can have no
    /// effect must report its result, or it counts as a write.
    pub results: Vec<ActResult>,
}

/// The result of one act. Puts and deletes may include the previous KVs.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ActResult {
    /// A key was set.
    Put,
    /// A key was set, replacing this pair.
    Replaced(Option<Kv>),
    /// The number of keys removed.
    Deleted(i64),
    /// The pairs that were removed, sorted by key.
    Removed(Vec<Kv>),
    /// The pairs that were read, sorted by key.
    Range {
        /// The pairs, at most as many as the limit.
        kvs: Vec<Kv>,
        /// The number of keys in the range, ignoring the limit.
        count: usize,
    },
}

impl Op {
    /// A put of `value` at `key`, without a lease.
    pub fn put(key: impl Into<Key>, value: impl Into<Bytes>) -> Self {
        Self::one(Act::Put { key: key.into(), value: value.into(), lease: 0 })
    }

    /// A delete of one key.
    pub fn delete(key: impl Into<Key>) -> Self {
        Self::one(Act::Delete(KeyRange::key(key)))
    }

    /// A linearizable read.
    pub fn range(range: KeyRange) -> Self {
        Self::one(Act::Range { range, limit: 0, revision: None })
    }

    /// An unconditional transaction of one act.
    pub fn one(act: Act) -> Self {
        Self::Txn { compares: Vec::new(), success: vec![act], failure: Vec::new() }
    }

    pub(super) fn may_write(&self) -> bool {
        match self {
            Self::Txn { success, failure, .. } => {
                success.iter().chain(failure).any(|act| !matches!(act, Act::Range { .. }))
            }
            Self::Serializable(_) => false,
            Self::LeaseRevoke(_) => true,
        }
    }

    /// A quick check of whether `events` can be this operation's effect. There must be an event, and a plain put must
    /// have its own key and value. `Timeline::effect` makes the exact check.
    pub(super) fn may_produce(&self, events: &[Event]) -> bool {
        let puts = |event: &Event| match (self, event) {
            (Self::Txn { compares, success, .. }, Event::Put(kv)) if compares.is_empty() => match success.as_slice() {
                [Act::Put { key, value, .. }] => kv.key == *key && kv.value == *value,
                _ => true,
            },
            _ => true,
        };
        events.iter().any(puts)
    }

    pub(super) const fn is_serializable(&self) -> bool {
        matches!(self, Self::Serializable(_))
    }
}

impl Reply {
    /// Whether the response itself reports a change.
    pub(super) fn claims_effect(&self) -> bool {
        self.results.iter().any(|result| match result {
            ActResult::Put | ActResult::Replaced(_) => true,
            ActResult::Deleted(count) => *count > 0,
            ActResult::Removed(kvs) => !kvs.is_empty(),
            ActResult::Range { .. } => false,
        })
    }
}

impl ActResult {
    /// Whether this possibly partial result is consistent with the full one.
    fn agrees(&self, whole: &Self) -> bool {
        match (self, whole) {
            (Self::Put, Self::Replaced(_)) => true,
            (Self::Deleted(count), Self::Removed(kvs)) => *count == kvs.len() as i64,
            _ => self == whole,
        }
    }
}

impl KeyRange {
    /// One key.
    pub fn key(key: impl Into<Key>) -> Self {
        Self { start: key.into(), end: None }
    }

    /// All keys from `start` to before `end`.
    pub fn of(start: impl Into<Key>, end: impl Into<Key>) -> Self {
        Self { start: start.into(), end: Some(end.into()) }
    }
}

/// The events and results of an operation.
#[derive(Debug)]
pub(super) struct Effect {
    pub(super) succeeded: bool,
    pub(super) events: Vec<Event>,
    /// The full result of each act, including the previous KVs.
    pub(super) results: Vec<ActResult>,
}

impl Effect {
    /// Whether the returned `results` are consistent with this effect's.
    fn gives(&self, results: &[ActResult]) -> bool {
        let agree = |(answered, whole): (&ActResult, &ActResult)| answered.agrees(whole);
        results.len() == self.results.len() && results.iter().zip(&self.results).all(agree)
    }

    /// Whether the response matches this effect.
    pub(super) fn agrees(&self, reply: &Reply) -> bool {
        reply.succeeded.is_none_or(|succeeded| succeeded == self.succeeded)
            && (reply.results.is_empty() || self.gives(&reply.results))
    }
}

/// The version history of every key.
pub(super) struct Timeline {
    /// For each key, the revisions that changed it, each with the new pair or `None` for a removal.
    keys: BTreeMap<Key, Vec<(i64, Option<Kv>)>>,
    revisions: BTreeMap<i64, Vec<Event>>,
}

impl Timeline {
    /// Replays the order and checks that a store can have produced it.
    pub(super) fn build(revisions: &[Revision]) -> Result<Self, Violation> {
        let mut timeline = Self { keys: BTreeMap::new(), revisions: BTreeMap::new() };
        for (expected, Revision { revision, events }) in (FIRST_REVISION..).zip(revisions) {
            let impossible = |reason: String| Violation::Impossible { revision: *revision, reason };
            if *revision != expected {
                return Err(impossible(format!("follows {}", expected - 1)));
            }
            if events.is_empty() {
                return Err(impossible("changes nothing".into()));
            }
            for event in events {
                let before = timeline.at(event.key(), *revision - 1);
                let after = match event {
                    Event::Put(kv) => {
                        let must = written(before, kv.clone(), *revision);
                        if must != *kv {
                            return Err(impossible(format!("shows {kv:?}, must be {must:?}")));
                        }
                        Some(kv.clone())
                    }
                    Event::Delete(key) if before.is_none() => {
                        return Err(impossible(format!("removes {key:?}, which is not there")));
                    }
                    Event::Delete(_) => None,
                };
                let past = timeline.keys.entry(event.key().clone()).or_default();
                if past.last().is_some_and(|(at, _)| at == revision) {
                    return Err(impossible(format!("changes {:?} twice", event.key())));
                }
                past.push((*revision, after));
            }
            timeline.revisions.insert(*revision, sorted(events.clone()));
        }
        Ok(timeline)
    }

    pub(super) fn last(&self) -> i64 {
        self.revisions.keys().next_back().copied().unwrap_or(FIRST_REVISION - 1)
    }

    /// The changes of a revision, by key.
    pub(super) fn events(&self, revision: i64) -> Vec<Event> {
        self.revisions.get(&revision).cloned().unwrap_or_default()
    }

    /// What `op` does in the state at `base`, if its changes get `revision`.
    pub(super) fn effect(&self, op: &Op, base: i64, revision: i64) -> Effect {
        match op {
            Op::Serializable(range) => {
                let act = Act::Range { range: range.clone(), limit: 0, revision: None };
                self.branch(true, &[act], base, revision)
            }
            Op::LeaseRevoke(lease) => {
                let events = sorted(self.bound_to(*lease, base).into_iter().map(Event::Delete).collect());
                Effect { succeeded: true, events, results: Vec::new() }
            }
            Op::Txn { compares, success, failure } => {
                let succeeded = compares.iter().all(|compare| compare.holds(self.at(&compare.key, base)));
                self.branch(succeeded, if succeeded { success } else { failure }, base, revision)
            }
        }
    }

    /// The lease whose expiry explains `revision`: the revision removes exactly the keys of that lease.
    pub(super) fn ended_lease(&self, revision: i64) -> Option<i64> {
        let events = self.events(revision);
        let lease = self.at(events.first()?.key(), revision - 1)?.lease;
        let all = sorted(self.bound_to(lease, revision - 1).into_iter().map(Event::Delete).collect());
        (lease != 0 && events == all).then_some(lease)
    }

    /// The pairs that exist after the last revision.
    pub(super) fn contents(&self) -> Vec<Kv> {
        self.keys.values().filter_map(|past| past.last()?.1.clone()).collect()
    }

    /// Runs the acts of one branch on the state at `base`. Each act sees the changes of the earlier ones.
    fn branch(&self, succeeded: bool, acts: &[Act], base: i64, revision: i64) -> Effect {
        let mut changed: BTreeMap<Key, Option<Kv>> = BTreeMap::new();
        let mut results = Vec::new();
        for act in acts {
            let result = match act {
                Act::Put { key, value, lease } => {
                    let before = changed.get(key).map_or_else(|| self.at(key, base), Option::as_ref);
                    let kv = Kv {
                        key: key.clone(),
                        value: value.clone(),
                        create_revision: 0,
                        mod_revision: 0,
                        version: 0,
                        lease: *lease,
                    };
                    let kv = written(before, kv, revision);
                    let before = before.cloned();
                    changed.insert(key.clone(), Some(kv));
                    ActResult::Replaced(before)
                }
                Act::Delete(range) => {
                    let found = self.in_range(range, base, &changed);
                    changed.extend(found.iter().map(|kv| (kv.key.clone(), None)));
                    ActResult::Removed(found)
                }
                Act::Range { range, limit, revision: past } => {
                    let mut kvs = match past {
                        Some(past) => self.in_range(range, *past, &BTreeMap::new()),
                        None => self.in_range(range, base, &changed),
                    };
                    let count = kvs.len();
                    if *limit > 0 {
                        kvs.truncate(*limit);
                    }
                    ActResult::Range { kvs, count }
                }
            };
            results.push(result);
        }

        // A key that the branch has created and removed again has no event.
        let is_change = |(key, kv): &(Key, Option<Kv>)| kv.is_some() || self.at(key, base).is_some();
        let events = changed.into_iter().filter(is_change);
        let events = events.map(|(key, kv)| kv.map_or(Event::Delete(key), Event::Put)).collect();
        Effect { succeeded, events, results }
    }

    /// The pair of `key` as of `revision`, if the key existed then.
    fn at(&self, key: &Key, revision: i64) -> Option<&Kv> {
        let past = self.keys.get(key)?;
        let before = past.partition_point(|(at, _)| *at <= revision);
        past.get(before.checked_sub(1)?)?.1.as_ref()
    }

    /// The pairs in `range` as of `revision`, with the uncommitted `changed` ones on top.
    fn in_range(&self, range: &KeyRange, revision: i64, changed: &BTreeMap<Key, Option<Kv>>) -> Vec<Kv> {
        let current = |key: &Key| changed.get(key).cloned().unwrap_or_else(|| self.at(key, revision).cloned());
        let Some(end) = &range.end else { return current(&range.start).into_iter().collect() };
        if *end <= range.start {
            return Vec::new();
        }
        let bounds = range.start.clone()..end.clone();
        let old = self.keys.range(bounds.clone()).map(|(key, _)| key);
        let keys: BTreeSet<_> = old.chain(changed.range(bounds).map(|(key, _)| key)).collect();
        keys.into_iter().filter_map(current).collect()
    }

    /// The keys that had `lease` as of `revision`.
    fn bound_to(&self, lease: i64, revision: i64) -> Vec<Key> {
        let bound = |key: &&Key| self.at(key, revision).is_some_and(|kv| kv.lease == lease);
        self.keys.keys().filter(bound).cloned().collect()
    }
}

impl Event {
    const fn key(&self) -> &Key {
        match self {
            Self::Put(kv) => &kv.key,
            Self::Delete(key) => key,
        }
    }
}

impl Compare {
    fn holds(&self, kv: Option<&Kv>) -> bool {
        let number = |of: fn(&Kv) -> i64, target: &i64| Some(kv.map_or(0, of).cmp(target));
        let ordering = match &self.target {
            Target::Value(value) => kv.map(|kv| kv.value.cmp(value)),
            Target::Version(n) => number(|kv| kv.version, n),
            Target::Create(n) => number(|kv| kv.create_revision, n),
            Target::Mod(n) => number(|kv| kv.mod_revision, n),
            Target::Lease(n) => number(|kv| kv.lease, n),
        };
        ordering.is_some_and(|ordering| match self.relation {
            Relation::Equal => ordering.is_eq(),
            Relation::NotEqual => ordering.is_ne(),
            Relation::Less => ordering.is_lt(),
            Relation::Greater => ordering.is_gt(),
        })
    }
}

/// Returns `kv` with the revisions and the version that a write at `revision` gives it.
fn written(before: Option<&Kv>, kv: Kv, revision: i64) -> Kv {
    let (create_revision, version) = before.map_or((revision, 1), |old| (old.create_revision, old.version + 1));
    Kv { create_revision, mod_revision: revision, version, ..kv }
}

fn sorted(mut events: Vec<Event>) -> Vec<Event> {
    events.sort_by(|a, b| a.key().cmp(b.key()));
    events
}

/// An empty store is at revision 1.
const FIRST_REVISION: i64 = 2;
