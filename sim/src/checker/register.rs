//! The model of one key of an etcd-like store, for the search in [`wgl`](super::wgl): put, compare-and-set, delete and
//! get, with versions and revisions where the responses include them.
//!
//! The revision of a write without a response is unknown until a read shows it. An unknown revision never causes a
//! violation. It may hide one, which the [`order`](super::order) check then finds.

use std::collections::HashMap;
use std::fmt;
use std::hash::{BuildHasherDefault, Hash};
use std::marker::PhantomData;

use super::wgl::{Hindsight, Model};
use crate::trace::TraceHasher;

/// The model of one key. `V` is the value. The search is faster if each write has a unique one.
#[derive(Clone, Copy, Debug)]
pub struct Register<V>(PhantomData<V>);

/// A client's operation.
#[derive(Clone, Debug, PartialEq, Eq)]
#[expect(missing_docs, reason = "the field names are self-explanatory")]
pub enum RegisterOp<V> {
    /// Sets the key.
    Put(V),
    /// Sets the key if the comparison is true.
    Cas { expect: Expect<V>, value: V },
    /// Removes the key.
    Delete,
    /// Reads the key.
    Get,
}

/// What a compare-and-set compares.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Expect<V> {
    /// There is no value. The same as `ModRevision(0)` and `Version(0)`.
    Absent,
    /// The value.
    Value(V),
    /// The revision of the last write.
    ModRevision(i64),
    /// The number of writes since the key was created.
    Version(i64),
}

/// A response. A revision is `None` if the protocol does not report it.
#[derive(Clone, Debug, PartialEq, Eq)]
#[expect(missing_docs, reason = "the field names are self-explanatory")]
pub enum RegisterRet<V> {
    /// The key was set at this revision.
    Put { revision: Option<i64> },
    /// Whether the comparison was true, so that the key was set.
    Cas {
        succeeded: bool,
        /// The write's revision. Ignored unless it succeeded.
        revision: Option<i64>,
    },
    /// The key no longer exists.
    Delete {
        /// Whether there was something to remove.
        existed: bool,
        /// The removal's revision. Ignored unless something was removed.
        revision: Option<i64>,
    },
    /// The value that was read, or `None` if the key does not exist.
    Get(Option<Seen<V>>),
}

/// A value as read, with any metadata that the protocol reports.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Seen<V> {
    /// The value.
    pub value: V,
    /// The revision of the key's last write.
    pub mod_revision: Option<i64>,
    /// The number of writes since the key was created.
    pub version: Option<i64>,
}

/// The state of one key.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct RegisterState<V> {
    cell: Option<Cell<V>>,
    /// The highest revision that the key is known to have reached. The next write must have a higher one.
    floor: i64,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct Cell<V> {
    value: V,
    version: i64,
    /// `None` until a response reports it. Equal to the floor if known, and above it otherwise.
    mod_revision: Option<i64>,
}

impl<V> Default for Register<V> {
    fn default() -> Self {
        Self::new()
    }
}

impl<V> Register<V> {
    /// The model of a key that does not exist yet.
    pub const fn new() -> Self {
        Self(PhantomData)
    }
}

/// The result of a comparison, if the state determines it.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Comparison {
    True,
    False,
    Unknown,
}

impl<V: Clone + Eq> RegisterState<V> {
    fn compare(&self, expect: &Expect<V>) -> Comparison {
        let known = |holds| if holds { Comparison::True } else { Comparison::False };
        match (expect, &self.cell) {
            (Expect::Absent | Expect::ModRevision(0) | Expect::Version(0), cell) => known(cell.is_none()),
            (_, None) => Comparison::False,
            (Expect::Value(value), Some(cell)) => known(cell.value == *value),
            (Expect::Version(version), Some(cell)) => known(cell.version == *version),
            (Expect::ModRevision(revision), Some(cell)) => match cell.mod_revision {
                Some(known_revision) => known(known_revision == *revision),
                // The last write's revision is not known, but it is above the floor.
                None if *revision > self.floor => Comparison::Unknown,
                None => Comparison::False,
            },
        }
    }

    /// The state after a write of `value`, if `revision` can be its revision.
    fn written(&self, value: &V, revision: Option<i64>) -> Option<Self> {
        let floor = self.floor_after(revision)?;
        let version = self.cell.as_ref().map_or(1, |cell| cell.version + 1);
        Some(Self { cell: Some(Cell { value: value.clone(), version, mod_revision: revision }), floor })
    }

    /// The floor after a write at `revision`, or `None` if that revision is too low.
    fn floor_after(&self, revision: Option<i64>) -> Option<i64> {
        match revision {
            Some(revision) if revision <= self.floor => None,
            Some(revision) => Some(revision),
            None => Some(self.floor),
        }
    }

    /// The state after `expect` was found true. That reveals the revision of the last write, if it was unknown.
    fn learned(&self, expect: &Expect<V>) -> Self {
        let mut state = self.clone();
        if let (Expect::ModRevision(revision), Some(cell)) = (expect, &mut state.cell)
            && cell.mod_revision.is_none()
        {
            cell.mod_revision = Some(*revision);
            state.floor = *revision;
        }
        state
    }

    /// The state after a read of `seen`, if it can be read.
    fn read(&self, seen: Option<&Seen<V>>) -> Option<Self> {
        let (Some(cell), Some(seen)) = (&self.cell, seen) else {
            return (self.cell.is_none() && seen.is_none()).then(|| self.clone());
        };
        if cell.value != seen.value || seen.version.is_some_and(|version| version != cell.version) {
            return None;
        }
        match seen.mod_revision {
            Some(revision) if self.compare(&Expect::ModRevision(revision)) == Comparison::False => None,
            Some(revision) => Some(self.learned(&Expect::ModRevision(revision))),
            None => Some(self.clone()),
        }
    }
}

impl<V: Clone + Eq + Hash + fmt::Debug> Model for Register<V> {
    type Op = RegisterOp<V>;
    type Ret = RegisterRet<V>;
    type State = RegisterState<V>;

    fn init(&self) -> Self::State {
        RegisterState { cell: None, floor: 0 }
    }

    fn step(&self, state: &Self::State, op: &Self::Op, ret: Option<&Self::Ret>) -> Option<Self::State> {
        match (op, ret) {
            // Without `ret`, the outcome is unknown. The result is then the state if the operation took effect, or
            // `None` if it would change nothing, as for a get.
            (RegisterOp::Put(value), None) => state.written(value, None),
            (RegisterOp::Put(value), Some(RegisterRet::Put { revision })) => state.written(value, *revision),
            (RegisterOp::Cas { expect, value }, None) => match state.compare(expect) {
                Comparison::False => None,
                Comparison::True | Comparison::Unknown => state.learned(expect).written(value, None),
            },
            (RegisterOp::Cas { expect, value }, Some(RegisterRet::Cas { succeeded, revision })) => {
                match (state.compare(expect), succeeded) {
                    (Comparison::True, false) | (Comparison::False, true) => None,
                    (_, true) => state.learned(expect).written(value, *revision),
                    (_, false) => Some(state.clone()),
                }
            }
            (RegisterOp::Delete, None) => state.cell.as_ref().map(|_| RegisterState { cell: None, floor: state.floor }),
            (RegisterOp::Delete, Some(RegisterRet::Delete { existed, revision })) => match (&state.cell, existed) {
                (Some(_), true) => Some(RegisterState { cell: None, floor: state.floor_after(*revision)? }),
                (None, false) => Some(state.clone()),
                _ => None,
            },
            (RegisterOp::Get, None) => None,
            (RegisterOp::Get, Some(RegisterRet::Get(seen))) => state.read(seen.as_ref()),
            _ => None,
        }
    }

    fn order(&self, _: &Self::Op, ret: &Self::Ret) -> Option<i64> {
        match ret {
            RegisterRet::Put { revision }
            | RegisterRet::Cas { succeeded: true, revision }
            | RegisterRet::Delete { existed: true, revision } => *revision,
            RegisterRet::Cas { .. } | RegisterRet::Delete { .. } | RegisterRet::Get(_) => None,
        }
    }

    fn observes(&self, _: &Self::Op, ret: &Self::Ret) -> bool {
        match ret {
            RegisterRet::Get(_)
            | RegisterRet::Cas { succeeded: false, .. }
            | RegisterRet::Delete { existed: false, .. } => true,
            RegisterRet::Put { .. }
            | RegisterRet::Cas { succeeded: true, .. }
            | RegisterRet::Delete { existed: true, .. } => false,
        }
    }

    /// Values that were never observed are interchangeable. An unanswered write of a unique value has the revision at
    /// which that value was read.
    fn hindsight(&self, history: &[(&Self::Op, Option<&Self::Ret>)]) -> Vec<Hindsight<Self::Op>> {
        let observed = ObservedValues::of(history);
        let hints = |(op, ret): &(&Self::Op, Option<&Self::Ret>)| Hindsight {
            op: observed.canonical(op),
            order: match ret {
                Some(ret) => self.order(op, ret),
                None => observed.revision_of(op),
            },
        };
        history.iter().map(hints).collect()
    }
}

/// Used only for lookups, so that its order cannot affect results.
type ByValue<'a, V, T> = HashMap<&'a V, T, BuildHasherDefault<TraceHasher>>;

/// How the history uses each value.
struct ObservedValues<'a, V> {
    /// The number of operations that write each value.
    writers: ByValue<'a, V, usize>,
    /// The values that were read or compared, with their revisions if known.
    seen: ByValue<'a, V, Option<i64>>,
    /// One value that was never observed. It represents all such values.
    unseen: Option<&'a V>,
}

impl<'a, V: Clone + Eq + Hash> ObservedValues<'a, V> {
    fn of(history: &[(&'a RegisterOp<V>, Option<&'a RegisterRet<V>>)]) -> Self {
        let mut observed = Self { writers: HashMap::default(), seen: HashMap::default(), unseen: None };
        for (op, ret) in history {
            if let Some(value) = op.value() {
                *observed.writers.entry(value).or_default() += 1;
            }
            if let RegisterOp::Cas { expect: Expect::Value(value), .. } = op {
                observed.seen.entry(value).or_default();
            }
            if let Some(RegisterRet::Get(Some(Seen { value, mod_revision, .. }))) = ret {
                let revision = observed.seen.entry(value).or_default();
                *revision = revision.or(*mod_revision);
            }
        }
        let written = history.iter().filter_map(|(op, _)| op.value());
        observed.unseen = written.into_iter().find(|value| !observed.seen.contains_key(value));
        observed
    }

    /// Replaces a value that was never observed with the one that represents all of them.
    fn canonical(&self, op: &RegisterOp<V>) -> RegisterOp<V> {
        let canonical_value =
            |value: &V| self.unseen.filter(|_| !self.seen.contains_key(value)).unwrap_or(value).clone();
        match op {
            RegisterOp::Put(value) => RegisterOp::Put(canonical_value(value)),
            RegisterOp::Cas { expect, value } => {
                RegisterOp::Cas { expect: expect.clone(), value: canonical_value(value) }
            }
            RegisterOp::Delete | RegisterOp::Get => op.clone(),
        }
    }

    /// The revision at which the value of `op` was read, if only `op` writes that value.
    fn revision_of(&self, op: &RegisterOp<V>) -> Option<i64> {
        let value = op.value().filter(|value| self.writers.get(value) == Some(&1))?;
        self.seen.get(value).copied().flatten()
    }
}

impl<V> RegisterOp<V> {
    /// The value that the operation would write.
    const fn value(&self) -> Option<&V> {
        match self {
            Self::Put(value) | Self::Cas { value, .. } => Some(value),
            Self::Delete | Self::Get => None,
        }
    }
}

/// A model whose operations are paired with their key, for [`check_by_key`](super::wgl::check_by_key).
#[derive(Clone, Copy, Debug, Default)]
pub struct Keyed<K, M> {
    model: M,
    key: PhantomData<K>,
}

impl<K, M> Keyed<K, M> {
    /// Wraps the model that each key follows.
    pub const fn new(model: M) -> Self {
        Self { model, key: PhantomData }
    }
}

impl<K: Clone + PartialEq + fmt::Debug, M: Model> Model for Keyed<K, M> {
    type Op = (K, M::Op);
    type Ret = M::Ret;
    type State = M::State;

    fn init(&self) -> Self::State {
        self.model.init()
    }

    fn step(&self, state: &Self::State, op: &Self::Op, ret: Option<&Self::Ret>) -> Option<Self::State> {
        self.model.step(state, &op.1, ret)
    }

    fn order(&self, op: &Self::Op, ret: &Self::Ret) -> Option<i64> {
        self.model.order(&op.1, ret)
    }

    fn observes(&self, op: &Self::Op, ret: &Self::Ret) -> bool {
        self.model.observes(&op.1, ret)
    }

    fn hindsight(&self, history: &[(&Self::Op, Option<&Self::Ret>)]) -> Vec<Hindsight<Self::Op>> {
        let inner: Vec<_> = history.iter().map(|(op, ret)| (&op.1, *ret)).collect();
        let keyed = |((op, _), hints): (&(&Self::Op, _), Hindsight<M::Op>)| Hindsight {
            op: (op.0.clone(), hints.op),
            order: hints.order,
        };
        history.iter().zip(self.model.hindsight(&inner)).map(keyed).collect()
    }
}

#[cfg(test)]
mod tests;
