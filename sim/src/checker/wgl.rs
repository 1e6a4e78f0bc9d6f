//! Checks linearizability by search. A history is linearizable if its operations have one order that the sequential
//! [`Model`] accepts, and in which each takes effect between its call and its return.
//!
//! The search is depth first, and chooses which operation comes next. The window is the operations that may: those
//! called before the first return among the remaining ones. A configuration is a set of operations that are done, with
//! the model's state after them, and none is tried twice. Five techniques prune the search, the strongest first:
//!
//! 1. *By key* ([`check_by_key`]): a history is linearizable if each key's is (Herlihy and Wing's locality).
//! 2. *Absorption*: an observation ([`Model::observes`]) that may come next and is true of the state comes next. Any order
//!    with it later is still an order with it now, so there is no choice to make: reads cost nothing.
//! 3. *Known order* ([`Hindsight::order`]): where responses carry revisions, writes are tried in that order only.
//! 4. *Unknown outcomes* come after completed ones, unless they directly explain a pending read. Of those that are
//!    indistinguishable ([`Hindsight::op`]) only the one called first is tried.
//! 5. *Dominance*: a failed state is not retried with more of the unknown operations used up.
//!
//! The search is bounded; a search that reaches its bound returns [`Verdict::Inconclusive`], which is not a pass.
//!
//! Source: Wing and Gong, "Testing and verifying concurrent objects" (1993); Lowe, "Testing for linearizability" (2017);
//! Horn and Kroening, "Faster linearizability checking via P-compositionality" (2015); Athalye's Porcupine.

use std::collections::{BTreeMap, HashMap};
use std::fmt;
use std::hash::{BuildHasherDefault, Hash};

use triune_transport::Nanos;

use super::{Malformed, Operation, validate};
use crate::trace::TraceHasher;

/// The sequential specification.
pub trait Model {
    /// A client's operation.
    type Op: Clone + PartialEq + fmt::Debug;
    /// The response to an operation.
    type Ret: Clone + fmt::Debug;
    /// The object's state.
    type State: Clone + Eq + Hash + fmt::Debug;

    /// The state before the first operation.
    fn init(&self) -> Self::State;

    /// Returns the state after `op`, or `None` if `op` cannot return `ret` in `state`. If the outcome is unknown, `ret`
    /// is `None`, and the result is the state after `op` took effect, or `None` if it would have no effect.
    ///
    /// A model may learn from a response (an unknown revision seen by a read): the state returned may hold more than
    /// the operation alone would imply.
    fn step(&self, state: &Self::State, op: &Self::Op, ret: Option<&Self::Ret>) -> Option<Self::State>;

    /// A number by which operations that have one must be ordered, such as the revision a write was given. The state
    /// must reject any other order.
    fn order(&self, op: &Self::Op, ret: &Self::Ret) -> Option<i64> {
        let _ = (op, ret);
        None
    }

    /// Whether an operation with this response is a pure read in every state. `false` is always correct but slower. A
    /// wrong `true`, such as for a put that happens to write the current value, causes false violations.
    fn observes(&self, op: &Self::Op, ret: &Self::Ret) -> bool {
        let _ = (op, ret);
        false
    }

    /// Derives hints for each operation from the whole history. They may speed up the search but must not change its
    /// result. The default uses only each operation's own response.
    fn hindsight(&self, history: &[(&Self::Op, Option<&Self::Ret>)]) -> Vec<Hindsight<Self::Op>> {
        let own = |(op, ret): &(&Self::Op, Option<&Self::Ret>)| Hindsight {
            op: (*op).clone(),
            order: ret.and_then(|ret| self.order(op, ret)),
        };
        history.iter().map(own).collect()
    }
}

/// Search hints for one operation.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Hindsight<O> {
    /// The operation in canonical form. Equal operations with unknown outcomes are interchangeable.
    pub op: O,
    /// The operation's number, as in [`Model::order`]. An operation of unknown outcome has one only if it took effect.
    pub order: Option<i64>,
}

/// How far to search.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Limits {
    /// The maximum number of configurations per key before the search is abandoned. Default 4 million.
    pub states_max: usize,
}

impl Default for Limits {
    fn default() -> Self {
        Self { states_max: 4_000_000 }
    }
}

type HistoryOp<M> = Operation<<M as Model>::Op, <M as Model>::Ret>;

/// What the search found.
#[derive(Clone, Debug)]
#[expect(missing_docs, reason = "the field names are self-explanatory")]
pub enum Verdict<M: Model> {
    /// A valid order exists.
    Linearizable { states: usize },
    /// No valid order exists.
    Violation(Box<Counterexample<M>>),
    /// The bound was reached first. Not a pass.
    Inconclusive { states: usize },
}

impl<M: Model> Verdict<M> {
    /// Whether there is an order.
    pub const fn is_linearizable(&self) -> bool {
        matches!(self, Self::Linearizable { .. })
    }
}

/// The shortest prefix of a history that no order explains.
#[derive(Clone, Debug)]
pub struct Counterexample<M: Model> {
    /// The longest valid order that was found.
    pub explained: Vec<Operation<M::Op, M::Ret>>,
    /// The state after the operations in `explained`.
    pub state: M::State,
    /// The candidates for the next operation, none of which is valid. The last to return is the first that cannot be
    /// explained.
    pub stuck: Vec<Operation<M::Op, M::Ret>>,
    /// The operations of unknown outcome that could come next, and that the order has not used.
    pub unknown: Vec<Operation<M::Op, M::Ret>>,
}

/// What [`check_by_key`] found.
#[derive(Clone, Debug)]
pub struct Report<K, M: Model> {
    /// Keys checked.
    pub keys: usize,
    /// Operations checked.
    pub ops: usize,
    /// States tried, all keys together.
    pub states: usize,
    /// The keys that did not pass; at most four, after which the check stops.
    pub failures: Vec<(K, Verdict<M>)>,
}

/// Failing keys that a [`Report`] holds; the check stops there.
const FAILURES_MAX: usize = 4;

impl<K, M: Model> Report<K, M> {
    /// Whether every key passed.
    pub const fn passed(&self) -> bool {
        self.failures.is_empty()
    }
}

/// Checks each key's operations on their own.
///
/// # Errors
/// If the history is [`Malformed`].
pub fn check_by_key<M: Model, K: Ord>(
    model: &M,
    history: &[Operation<M::Op, M::Ret>],
    key_of: impl Fn(&M::Op) -> K,
    limits: Limits,
) -> Result<Report<K, M>, Malformed> {
    validate(history)?;
    let mut by_key: BTreeMap<K, Vec<&HistoryOp<M>>> = BTreeMap::new();
    for operation in history {
        by_key.entry(key_of(&operation.op)).or_default().push(operation);
    }
    let mut report = Report { keys: 0, ops: 0, states: 0, failures: Vec::new() };
    for (key, operations) in by_key {
        report.keys += 1;
        report.ops += operations.len();
        let verdict = check_refs(model, &operations, limits);
        match &verdict {
            Verdict::Linearizable { states } | Verdict::Inconclusive { states } => report.states += states,
            Verdict::Violation(_) => {}
        }
        if !verdict.is_linearizable() {
            report.failures.push((key, verdict));
            if report.failures.len() == FAILURES_MAX {
                break;
            }
        }
    }
    Ok(report)
}

/// Checks one object's history.
///
/// # Errors
/// If the history is [`Malformed`].
pub fn check<M: Model>(
    model: &M,
    history: &[Operation<M::Op, M::Ret>],
    limits: Limits,
) -> Result<Verdict<M>, Malformed> {
    validate(history)?;
    Ok(check_refs(model, &history.iter().collect::<Vec<_>>(), limits))
}

/// Searches one object's history, and narrows a violation down to its shortest prefix.
fn check_refs<M: Model>(model: &M, history: &[&Operation<M::Op, M::Ret>], limits: Limits) -> Verdict<M> {
    let mut search = Search::new(model, history, None);
    match search.run(limits) {
        Outcome::Found => Verdict::Linearizable { states: search.states },
        Outcome::Inconclusive => Verdict::Inconclusive { states: search.states },
        Outcome::Exhausted => {
            drop(search);
            Verdict::Violation(Box::new(shortest(model, history, limits)))
        }
    }
}

/// Finds the shortest non-linearizable prefix by bisection. Every prefix of a linearizable history is linearizable.
fn shortest<M: Model>(model: &M, history: &[&Operation<M::Op, M::Ret>], limits: Limits) -> Counterexample<M> {
    let mut returns: Vec<_> = history.iter().filter_map(|o| o.ret.as_ref().map(|(at, _)| *at)).collect();
    returns.sort_unstable();
    // A search that is cut short counts as a pass here, so that the prefix found is a certain violation.
    let holds_until = returns
        .partition_point(|until| !matches!(Search::new(model, history, Some(*until)).run(limits), Outcome::Exhausted));
    let mut search = Search::new(model, history, returns.get(holds_until).copied());
    search.run(limits);
    search.counterexample()
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Outcome {
    Found,
    Exhausted,
    Inconclusive,
}

/// A completed operation or one of unknown outcome, prepared for the search.
struct Item<'a, M: Model> {
    operation: &'a Operation<M::Op, M::Ret>,
    /// The canonical form from [`Model::hindsight`].
    op: M::Op,
    ret: Option<&'a M::Ret>,
    call: Nanos,
    /// When the response arrived, or [`Nanos::MAX`] if the outcome is unknown.
    returned: Nanos,
    /// The operation's position among those with a known order.
    rank: Option<usize>,
}

/// The visited configurations. For each state and set of answered operations, only the minimal sets of all operations
/// are kept.
type Tried<S> = HashMap<(Box<[u64]>, S), Vec<Box<[u64]>>, BuildHasherDefault<TraceHasher>>;

/// A search in progress. `next` and `prev` form a linked list of the items that are not done, by call time. An item
/// keeps its own links when it is taken out, so undoing in reverse order restores the list.
struct Search<'a, M: Model> {
    model: &'a M,
    items: Vec<Item<'a, M>>,
    /// `next[i]` follows item `i`; the last element is the head. [`END`] ends the list.
    next: Vec<usize>,
    prev: Vec<usize>,
    /// One bit for each item: whether it is in the current order.
    done: Box<[u64]>,
    /// The number of answered items that are not done. The search has succeeded at 0.
    answered_left: usize,
    /// The number of done items with a known order. The next such item must have this rank.
    ranked_done: usize,
    /// One bit for each item: whether it has a response.
    answered: Box<[u64]>,
    tried: Tried<M::State>,
    /// The number of sets added to `tried`.
    states: usize,
    /// The current order.
    trail: Vec<usize>,
    deepest: Deepest<M::State>,
}

/// The order that has explained the most responses so far, for the counterexample.
struct Deepest<S> {
    answered: usize,
    trail: Vec<usize>,
    state: S,
}

/// Which candidates are tried first.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Priority {
    /// The next operation of the known order, or an unknown one that explains a waiting read.
    Likely,
    Answered,
    Unknown,
}

/// One level of the depth-first search.
struct Frame<S> {
    /// The state before the choices of this frame.
    state: S,
    candidates: Vec<usize>,
    /// The number of candidates that were tried.
    tried: usize,
    /// How long the trail was before the current candidate.
    trail: usize,
}

const END: usize = usize::MAX;

impl<'a, M: Model> Search<'a, M> {
    /// A search over what was called by `until`; responses after it count as unknown.
    fn new(model: &'a M, history: &[&'a Operation<M::Op, M::Ret>], until: Option<Nanos>) -> Self {
        let until = until.unwrap_or(Nanos::MAX);
        let mut called: Vec<_> = history.iter().copied().filter(|o| o.call <= until).collect();
        called.sort_by_key(|o| o.call);
        let answer = |o: &'a Operation<M::Op, M::Ret>| o.ret.as_ref().filter(|(at, _)| *at <= until);
        let visible: Vec<_> = called.iter().map(|o| (&o.op, answer(o).map(|(_, ret)| ret))).collect();
        // The order number and the index of each item that has one. Sorted, they give the ranks.
        let mut ranked = Vec::new();
        let mut items = Vec::with_capacity(called.len());
        for (operation, Hindsight { op, order }) in called.into_iter().zip(model.hindsight(&visible)) {
            if let Some(order) = order {
                ranked.push((order, items.len()));
            }
            let (returned, ret) = answer(operation).map_or((Nanos::MAX, None), |(at, ret)| (*at, Some(ret)));
            items.push(Item { operation, op, ret, call: operation.call, returned, rank: None });
        }
        ranked.sort_unstable();
        for (rank, (_, i)) in ranked.into_iter().enumerate() {
            if let Some(item) = items.get_mut(i) {
                item.rank = Some(rank);
            }
        }

        // Link all items in order. The list's head has the index `n`.
        let n = items.len();
        let link = |i: usize| if i < n { i } else { END };
        Self {
            model,
            next: (1..=n).chain([0]).map(link).collect(),
            prev: (0..=n).map(|i| if i == 0 { n } else { i - 1 }).collect(),
            done: vec![0; n.div_ceil(64)].into_boxed_slice(),
            answered_left: items.iter().filter(|item| item.ret.is_some()).count(),
            ranked_done: 0,
            answered: bits(&items, |item| item.ret.is_some()),
            tried: HashMap::default(),
            states: 0,
            trail: Vec::new(),
            deepest: Deepest { answered: 0, trail: Vec::new(), state: model.init() },
            items,
        }
    }

    fn run(&mut self, limits: Limits) -> Outcome {
        let state = self.model.init();
        self.absorb(&state);
        self.record_depth(&state);
        let candidates = self.candidates(&state);
        let mut frames = vec![Frame { state, candidates, tried: 0, trail: self.trail.len() }];
        while self.answered_left > 0 {
            let Some(frame) = frames.last_mut() else { return Outcome::Exhausted };
            // Undo the frame's previous candidate, with all that followed it.
            while self.trail.len() > frame.trail {
                self.undo();
            }
            let Some(&chosen) = frame.candidates.get(frame.tried) else {
                frames.pop();
                continue;
            };
            frame.tried += 1;
            let Some(state) = self.step(&frame.state, chosen) else { continue };

            self.take(chosen);
            self.absorb(&state);
            if self.states >= limits.states_max {
                return Outcome::Inconclusive;
            }
            if self.visit(&state) {
                self.record_depth(&state);
                let candidates = self.candidates(&state);
                frames.push(Frame { state, candidates, tried: 0, trail: self.trail.len() });
            }
        }
        Outcome::Found
    }

    fn step(&self, state: &M::State, i: usize) -> Option<M::State> {
        let item = self.items.get(i)?;
        let after = self.model.step(state, &item.op, item.ret)?;
        // An operation of unknown outcome that changes nothing is the same as one that never happened.
        (item.ret.is_some() || after != *state).then_some(after)
    }

    /// Records this configuration. Returns false if a visited one has the same state and answered operations, and used
    /// a subset of the unknown ones.
    fn visit(&mut self, state: &M::State) -> bool {
        let answered = self.done.iter().zip(&self.answered).map(|(done, answered)| done & answered).collect();
        let tried = self.tried.entry((answered, state.clone())).or_default();
        if tried.iter().any(|earlier| is_subset(earlier, &self.done)) {
            return false;
        }
        tried.retain(|earlier| !is_subset(&self.done, earlier));
        tried.push(self.done.clone());
        self.states += 1;
        true
    }

    /// Applies every observation that may come next and leaves the state unchanged, until none remains.
    fn absorb(&mut self, state: &M::State) {
        loop {
            let observations: Vec<_> = self.window().filter(|i| self.is_observation_of(state, *i)).collect();
            if observations.is_empty() {
                return;
            }
            for i in observations {
                self.take(i);
            }
        }
    }

    /// The operations that may come next: called before the first return among those not done, and not out of the known
    /// order.
    fn window(&self) -> impl Iterator<Item = usize> + '_ {
        let mut first_return = Nanos::MAX;
        let mut at = self.next_of(self.items.len());
        let scanned = std::iter::from_fn(move || {
            let i = at;
            let item = self.items.get(i)?;
            if item.call > first_return {
                return None;
            }
            first_return = first_return.min(item.returned);
            at = self.next_of(i);
            Some(i)
        });
        scanned.filter(|i| self.item(*i).rank.is_none_or(|rank| rank == self.ranked_done))
    }

    /// The operations of the window in the order in which to try them.
    fn candidates(&self, state: &M::State) -> Vec<usize> {
        let window: Vec<_> = self.window().collect();
        let mut candidates = Vec::with_capacity(window.len());
        for &i in &window {
            let item = self.item(i);
            // Equal operations of unknown outcome are interchangeable, so only the one called first is tried.
            let is_earlier_twin = |&j: &usize| j < i && self.item(j).ret.is_none() && self.same_op(i, j);
            let priority = match item.ret {
                Some(_) if item.rank.is_some() => Priority::Likely,
                Some(_) => Priority::Answered,
                None if window.iter().any(is_earlier_twin) => continue,
                None if self.explains_a_read(state, i, &window) => Priority::Likely,
                None => Priority::Unknown,
            };
            candidates.push(((priority, item.returned), i));
        }
        candidates.sort_unstable();
        candidates.into_iter().map(|(_, i)| i).collect()
    }

    /// Whether the unknown operation `i` would explain a read that may come next.
    fn explains_a_read(&self, state: &M::State, i: usize, window: &[usize]) -> bool {
        let Some(after) = self.step(state, i) else { return false };
        window.iter().any(|j| self.is_observation_of(&after, *j))
    }

    /// Whether `i` is an observation of `state` that adds nothing to it.
    fn is_observation_of(&self, state: &M::State, i: usize) -> bool {
        let Item { op, ret: Some(ret), .. } = self.item(i) else { return false };
        self.model.observes(op, ret) && self.step(state, i).as_ref() == Some(state)
    }

    fn same_op(&self, i: usize, j: usize) -> bool {
        self.item(i).op == self.item(j).op
    }

    fn item(&self, i: usize) -> &Item<'a, M> {
        self.items.get(i).expect("an index from the list")
    }

    fn next_of(&self, i: usize) -> usize {
        self.next.get(i).copied().unwrap_or(END)
    }

    /// Appends item `i` to the current order.
    fn take(&mut self, i: usize) {
        let before = self.prev.get(i).copied().unwrap_or(END);
        let after = self.next_of(i);
        set(&mut self.next, before, after);
        set(&mut self.prev, after, before);
        self.toggle_done(i);
        self.answered_left -= usize::from(self.item(i).ret.is_some());
        self.ranked_done += usize::from(self.item(i).rank.is_some());
        self.trail.push(i);
    }

    /// Removes the last item from the current order.
    fn undo(&mut self) {
        let Some(i) = self.trail.pop() else { return };
        let before = self.prev.get(i).copied().unwrap_or(END);
        let after = self.next_of(i);
        set(&mut self.next, before, i);
        set(&mut self.prev, after, i);
        self.toggle_done(i);
        self.answered_left += usize::from(self.item(i).ret.is_some());
        self.ranked_done -= usize::from(self.item(i).rank.is_some());
    }

    fn toggle_done(&mut self, i: usize) {
        if let Some(word) = self.done.get_mut(i / 64) {
            *word ^= 1 << (i % 64);
        }
    }

    /// Remembers the current order if it explains more responses than any before.
    fn record_depth(&mut self, state: &M::State) {
        let answered = self.trail.iter().filter(|i| self.item(**i).ret.is_some()).count();
        if answered > self.deepest.answered {
            self.deepest = Deepest { answered, trail: self.trail.clone(), state: state.clone() };
        }
    }

    /// Goes back to the deepest order, and lists what could not follow it.
    fn counterexample(mut self) -> Counterexample<M> {
        while !self.trail.is_empty() {
            self.undo();
        }
        let order = std::mem::take(&mut self.deepest.trail);
        let state = self.deepest.state.clone();
        for i in &order {
            self.take(*i);
        }
        let copy = |i: &usize| {
            let Item { operation, ret, returned, .. } = self.item(*i);
            Operation { ret: ret.map(|ret| (*returned, ret.clone())), ..(*operation).clone() }
        };
        let mut first_return = Nanos::MAX;
        let mut stuck = Vec::new();
        let mut at = self.next_of(self.items.len());
        while let Some(item) = self.items.get(at).filter(|item| item.call <= first_return) {
            first_return = first_return.min(item.returned);
            stuck.push(at);
            at = self.next_of(at);
        }
        let (stuck, unknown): (Vec<_>, Vec<_>) = stuck.iter().map(copy).partition(|o| o.ret.is_some());
        Counterexample { explained: order.iter().map(copy).collect(), state, stuck, unknown }
    }
}

/// The set of those items for which `of` holds.
fn bits<'a, M: Model>(items: &[Item<'a, M>], of: impl Fn(&Item<'a, M>) -> bool) -> Box<[u64]> {
    let word = |items: &[Item<'a, M>]| items.iter().rev().fold(0, |word, item| word << 1 | u64::from(of(item)));
    items.chunks(64).map(word).collect()
}

fn is_subset(one: &[u64], other: &[u64]) -> bool {
    one.iter().zip(other).all(|(one, other)| one & !other == 0)
}

fn set(list: &mut [usize], i: usize, value: usize) {
    if let Some(slot) = list.get_mut(i) {
        *slot = value;
    }
}

/// How many of the last explained operations a counterexample prints.
const EXPLAINED_SHOWN: usize = 8;

impl<M: Model> fmt::Display for Counterexample<M> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let hidden = self.explained.len().saturating_sub(EXPLAINED_SHOWN);
        writeln!(f, "longest valid order ({hidden} earlier operations omitted):")?;
        for operation in self.explained.iter().skip(hidden) {
            writeln!(f, "  {}", Line(operation))?;
        }
        writeln!(f, "resulting state: {:?}", self.state)?;
        writeln!(f, "and none of these can come next:")?;
        for operation in &self.stuck {
            writeln!(f, "  {}", Line(operation))?;
        }
        writeln!(f, "even with these operations of unknown outcome:")?;
        for operation in &self.unknown {
            writeln!(f, "  {}", Line(operation))?;
        }
        Ok(())
    }
}

impl<M: Model> fmt::Display for Verdict<M> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Linearizable { states } => write!(f, "linearizable ({states} states)"),
            Self::Inconclusive { states } => write!(f, "inconclusive: search limit reached after {states} states"),
            Self::Violation(example) => write!(f, "NOT linearizable\n{example}"),
        }
    }
}

/// Prints one operation.
struct Line<'a, O, R>(&'a Operation<O, R>);

impl<O: fmt::Debug, R: fmt::Debug> fmt::Display for Line<'_, O, R> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Operation { client, call, op, ret } = self.0;
        match ret {
            Some((at, ret)) => write!(f, "client {client} [{call:?} .. {at:?}] {op:?} -> {ret:?}"),
            None => write!(f, "client {client} [{call:?} ..        ] {op:?} -> unknown"),
        }
    }
}

#[cfg(test)]
mod tests;
