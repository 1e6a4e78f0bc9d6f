//! An explicit-state model checker: explores every interleaving of a small model, breadth first, on the production
//! code.
//!
//! Random seeds find likely bugs; exhaustive search finds every violation within a small scope. A [`World`] is a
//! cloneable state that lists its enabled actions, applies one, and checks its invariants. [`Explorer::run`] visits
//! each reachable state once, beginning with the initial states (the roots). A state without an enabled action is
//! terminal ("at rest").
//!
//! 1. States are distinguished by [`World::fingerprint`] alone. Whatever can influence what happens later, or whether a
//!    check holds, must be in it. [`Explorer::twins_every`] checks that on samples: two states with one fingerprint
//!    (twins) must have the same successors.
//! 2. The order of states, and so the first violation and its trace, depend on the roots alone: no clock, no
//!    randomness, no `HashMap` whose iteration order is observable.
//! 3. A violation comes with a shortest trace to it. A panic inside an action or a check is a violation.
//! 4. A run that reaches a limit is [`Ended::Limit`], never [`Ended::Exhausted`].
//!
//! **Termination.** A model must limit its crashes, elections and commands. Model the network as a growing set of sent
//! messages that always remain deliverable. This covers loss, duplication and reordering with a finite state space.
//!
//! **Symmetry.** A model may return one fingerprint for all states that differ only in the names of its nodes (the
//! least over all renamings, say); the search then visits one of each class. Traces stay real: each stored state was
//! reached by the actions it names.
//!
//! **Liveness.** With [`Explorer::graph`] the search records transitions. [`Explored::trapped`] then counts the states
//! that cannot reach a goal ([`World::is_goal`]) without a fault ([`World::is_fault`]). A non-blocking protocol has
//! none; a blocking one yields a trace to such a state.
//!
//! # Example
//! Two processes acquire a lock in two steps: check whether it is free, then take it. Both may check before either
//! takes.
//! ```
//! use triune_sim::explore::{Ended, Explorer, World, fingerprint_of};
//! use triune_sim::Counters;
//!
//! #[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
//! enum At { Idle, SawFree, Inside }
//!
//! #[derive(Clone, Hash)]
//! struct Lock { at: [At; 2], taken: bool }
//!
//! impl World for Lock {
//!     type Action = usize; // the process that moves
//!
//!     fn actions(&self, out: &mut Vec<usize>) {
//!         out.extend((0..2).filter(|p| self.at[*p] != At::Idle || !self.taken));
//!     }
//!     fn apply(&mut self, p: &usize, seen: &mut Counters) {
//!         self.at[*p] = match self.at[*p] {
//!             At::Idle => At::SawFree,
//!             At::SawFree => { self.taken = true; seen.hit("locked"); At::Inside }
//!             At::Inside => { self.taken = false; At::Idle }
//!         };
//!     }
//!     fn fingerprint(&self) -> u128 { fingerprint_of(self) }
//!     fn check(&self) -> Result<(), String> {
//!         if self.at == [At::Inside; 2] { Err("both are inside".into()) } else { Ok(()) }
//!     }
//! }
//!
//! let explored = Explorer::default().run([Lock { at: [At::Idle; 2], taken: false }]);
//! let Ended::Violated(found) = &explored.ended else { panic!("{explored}") };
//! assert_eq!((found.message.as_str(), found.trace.len()), ("both are inside", 4)); // check, check, take, take
//! ```

mod graph;
mod visited;

#[cfg(test)]
mod tests;

use std::collections::VecDeque;
use std::fmt;
use std::hash::{Hash, Hasher};
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::time::Duration;

use self::graph::Graph;
use self::visited::{Id, Visited};
use crate::Counters;
use crate::runner::describe_panic;
use crate::trace::TraceHasher;

/// A finite model for exhaustive search.
pub trait World: Clone {
    /// A possible step. Keep it small, because one is created per transition.
    type Action: fmt::Debug;

    /// Appends what may happen next, always in the same order for the same state.
    fn actions(&self, out: &mut Vec<Self::Action>);

    /// Applies one of [`World::actions`]. `seen` counts coverage events, once per transition.
    fn apply(&mut self, action: &Self::Action, seen: &mut Counters);

    /// Hashes the state. States with different future behaviour must hash differently, except by collision.
    fn fingerprint(&self) -> u128;

    /// Checks what must hold in every state.
    ///
    /// # Errors
    /// Describes the violation. A panic also counts as one.
    fn check(&self) -> Result<(), String>;

    /// Checks the invariants of a terminal state. Passes by default.
    ///
    /// # Errors
    /// As [`World::check`].
    fn check_at_rest(&self) -> Result<(), String> {
        Ok(())
    }

    /// Whether this is a state that every run should be able to reach, such as decided, committed or healed.
    fn is_goal(&self) -> bool {
        false
    }

    /// Whether progress must not depend on this action, such as a crash or a message loss. It is explored normally but
    /// ignored for [`Explored::trapped`].
    fn is_fault(&self, _action: &Self::Action) -> bool {
        false
    }

    /// The memory size of this state, for [`Explorer::bytes_max`]. Override it if the state owns heap memory.
    fn bytes(&self) -> usize {
        size_of::<Self>()
    }

    /// One line about the state, for traces. Empty: the trace shows actions only.
    fn show(&self) -> String {
        String::new()
    }
}

/// The 128-bit hash of a value, the same on every machine and in every build.
pub fn fingerprint_of(value: &(impl Hash + ?Sized)) -> u128 {
    let mut hasher = TraceHasher::new();
    value.hash(&mut hasher);
    hasher.finish128(0).0
}

/// Combines fingerprints whose order does not matter, such as those of the messages in a network.
pub fn fingerprint_of_bag(parts: impl IntoIterator<Item = u128>) -> u128 {
    // The hashes are well mixed, so their sum distinguishes multisets.
    let mut sum = 0_u128;
    let mut count = 0_u64;
    for part in parts {
        sum = sum.wrapping_add(part);
        count += 1;
    }
    let mut hasher = TraceHasher::new();
    hasher.write_u128(sum);
    hasher.finish128(count).0
}

/// The limits and options of a search.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Explorer {
    /// Stop after this many states. Default 20 million; at most 4 billion.
    pub states_max: u64,
    /// The memory limit for visited states, the graph and the queue ([`World::bytes`]). Default 2 GiB.
    pub bytes_max: u64,
    /// Record transitions for [`Explored::trapped`]. Costs 4 bytes per transition, and twice that at the end.
    pub graph: bool,
    /// At every n-th revisit of a fingerprint, check that both states have the same successors. Each check replays a
    /// trace. 0 disables it. Default 1,000.
    pub twins_every: u64,
}

impl Default for Explorer {
    fn default() -> Self {
        Self { states_max: 20_000_000, bytes_max: 2 << 30, graph: false, twins_every: 1_000 }
    }
}

/// The result and statistics of a search.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Explored {
    /// Why the search ended.
    pub ended: Ended,
    /// Distinct states found.
    pub states: u64,
    /// Actions applied, including those that led to a known state.
    pub transitions: u64,
    /// The greatest distance from a root to any state, in actions.
    pub depth: u64,
    /// Terminal states, in which no action is enabled.
    pub at_rest: u64,
    /// States that are goals.
    pub goals: u64,
    /// Pairs of states with one fingerprint whose successors were compared.
    pub twins: u64,
    /// The peak length of the queue.
    pub queue_max: u64,
    /// The peak memory use, as counted for the limit.
    pub bytes_max: u64,
    /// Coverage events, counted per transition.
    pub counters: Counters,
    /// With [`Explorer::graph`], after an exhausted search: which states cannot reach a goal.
    pub trapped: Option<Trapped>,
}

/// How a search ended.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Ended {
    /// Every reachable state was visited and passed its checks.
    Exhausted,
    /// A state or transition violated an invariant.
    Violated(Counterexample),
    /// A limit was reached with states still waiting. Nothing is proved: bound the model more tightly.
    Limit {
        /// The number of states still queued.
        waiting: u64,
    },
}

/// A violation and a shortest trace to it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Counterexample {
    /// The failed check.
    pub message: String,
    /// The position of the trace's first state among the roots.
    pub root: usize,
    /// Each action, followed by [`World::show`] of the resulting state.
    pub trace: Vec<String>,
    /// Each action as an index into [`World::actions`], for [`replay`].
    pub choices: Vec<usize>,
}

/// States from which no goal can be reached.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Trapped {
    /// The number of such states.
    pub states: u64,
    /// A shortest trace to one of them.
    pub first: Option<Counterexample>,
}

/// Replays [`Counterexample::choices`] from a root and returns the final state. Stops early if a choice is not enabled.
pub fn replay<W: World>(root: &W, choices: &[usize]) -> W {
    let mut world = root.clone();
    let mut seen = Counters::new();
    for choice in choices {
        let actions = actions_of(&world);
        let Some(action) = actions.get(*choice) else {
            return world;
        };
        world.apply(action, &mut seen);
    }
    world
}

impl Explorer {
    /// Searches everything reachable from `roots`.
    ///
    /// # Panics
    /// If there are more than 65,535 roots, or actions in one state.
    pub fn run<W: World>(&self, roots: impl IntoIterator<Item = W>) -> Explored {
        self.run_watched(roots, |_| ())
    }

    /// As [`Explorer::run`]; `watch` receives the statistics after every level, for long searches.
    ///
    /// # Panics
    /// As [`Explorer::run`].
    pub fn run_watched<W: World>(
        &self,
        roots: impl IntoIterator<Item = W>,
        mut watch: impl FnMut(&Explored),
    ) -> Explored {
        let roots: Vec<W> = roots.into_iter().collect();
        let mut search = Search::new(self, &roots);
        search.begin();
        while search.explored.ended == Ended::Exhausted
            && let Some((id, world)) = search.queue.pop_front()
        {
            search.queue_bytes = search.queue_bytes.saturating_sub(world.bytes() as u64);
            let depth = search.visited.depth(id);
            if depth > search.explored.depth {
                search.explored.depth = depth;
                watch(&search.explored);
            }
            search.expand(id, world);
        }
        search.end()
    }
}

impl Explored {
    /// Whether every reachable state was visited and passed its checks.
    pub fn is_exhausted(&self) -> bool {
        self.ended == Ended::Exhausted
    }

    /// The statistics on one line, with the states per second for a search that `took` this long.
    pub fn line(&self, took: Duration) -> String {
        let ms = u64::try_from(took.as_millis()).unwrap_or(u64::MAX).max(1);
        let ended = match &self.ended {
            Ended::Exhausted => "queue exhausted".to_owned(),
            Ended::Violated(found) => format!("VIOLATED after {} actions", found.trace.len()),
            Ended::Limit { waiting } => format!("NOT EXHAUSTED, {waiting} states waiting"),
        };
        format!(
            "{} states, {} transitions, depth {}, {} at rest, {} twins compared, queue ≤ {}, {} MiB, {}.{:01} s, {} \
             states/s, {ended}",
            self.states,
            self.transitions,
            self.depth,
            self.at_rest,
            self.twins,
            self.queue_max,
            self.bytes_max >> 20,
            ms / 1_000,
            ms % 1_000 / 100,
            self.states.saturating_mul(1_000) / ms,
        )
    }
}

impl fmt::Display for Explored {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(
            f,
            "{} states, {} transitions, depth {}, {} at rest, {} goals, {} twins compared",
            self.states, self.transitions, self.depth, self.at_rest, self.goals, self.twins
        )?;
        write!(f, "{}", self.counters)?;
        match &self.ended {
            Ended::Exhausted => write!(f, "\nqueue exhausted")?,
            Ended::Violated(found) => write!(f, "\nVIOLATED {found}")?,
            Ended::Limit { waiting } => write!(f, "\nNOT EXHAUSTED: {waiting} states were still queued at the limit")?,
        }
        match &self.trapped {
            Some(Trapped { states, first: Some(first) }) => write!(f, "\n{states} states are trapped: {first}"),
            _ => Ok(()),
        }
    }
}

impl fmt::Display for Counterexample {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}\nafter {} actions from root {}:", self.message, self.trace.len(), self.root)?;
        for (n, line) in (1..).zip(&self.trace) {
            write!(f, "\n{n:>4}. {line}")?;
        }
        write!(f, "\nchoices: {:?}", self.choices)
    }
}

/// A search in progress.
struct Search<'a, W: World> {
    explorer: &'a Explorer,
    roots: &'a [W],
    visited: Visited,
    /// The states that are not expanded yet, in the order of their ids.
    queue: VecDeque<(Id, W)>,
    queue_bytes: u64,
    graph: Option<Graph>,
    /// The result so far. Its `ended` stays `Exhausted` for as long as the search continues.
    explored: Explored,
    /// The number of transitions that led to a known state.
    revisits: u64,
    /// Scratch space for the actions of one state.
    actions: Vec<W::Action>,
}

impl<'a, W: World> Search<'a, W> {
    fn new(explorer: &'a Explorer, roots: &'a [W]) -> Self {
        Self {
            explorer,
            roots,
            visited: Visited::default(),
            queue: VecDeque::new(),
            queue_bytes: 0,
            graph: explorer.graph.then(Graph::default),
            explored: Explored {
                ended: Ended::Exhausted,
                states: 0,
                transitions: 0,
                depth: 0,
                at_rest: 0,
                goals: 0,
                twins: 0,
                queue_max: 0,
                bytes_max: 0,
                counters: Counters::new(),
                trapped: None,
            },
            revisits: 0,
            actions: Vec::new(),
        }
    }

    /// Checks the roots, and puts them into the queue.
    fn begin(&mut self) {
        assert!(self.roots.len() <= usize::from(u16::MAX), "too many roots");
        for (n, root) in self.roots.iter().enumerate() {
            if let Err(message) = catching_panics(|| root.check()) {
                self.violated(message, None, n);
                return;
            }
            if let (id, true) = self.visited.insert(root.fingerprint(), None, n) {
                self.enqueue(id, root.clone());
            }
        }
    }

    /// Follows every action of one state.
    fn expand(&mut self, id: Id, world: W) {
        let mut actions = std::mem::take(&mut self.actions);
        actions.clear();
        world.actions(&mut actions);
        assert!(actions.len() <= usize::from(u16::MAX), "a state has too many actions");
        if actions.is_empty() {
            self.explored.at_rest += 1;
            if let Err(message) = catching_panics(|| world.check_at_rest()) {
                let unused_root = 0;
                self.violated(message, Some(id), unused_root);
            }
        }
        let faults: Vec<bool> = match self.graph {
            Some(_) => actions.iter().map(|action| world.is_fault(action)).collect(),
            None => Vec::new(),
        };
        // Without actions this wraps, but the loop does not run.
        let last = actions.len().wrapping_sub(1);
        let mut world = Some(world);
        for (choice, action) in actions.iter().enumerate() {
            // The last action can consume the state without cloning it.
            let next = if choice == last { world.take() } else { world.clone() };
            let Some(next) = next else { break };
            let fault = faults.get(choice).copied().unwrap_or_default();
            if !self.follow(id, choice, action, next, fault) {
                break;
            }
        }
        if let Some(graph) = &mut self.graph {
            graph.end_state(id);
        }
        self.actions = actions;
    }

    /// Applies one action. Returns whether the search continues.
    fn follow(&mut self, from: Id, choice: usize, action: &W::Action, mut next: W, fault: bool) -> bool {
        self.explored.transitions += 1;
        let counters = &mut self.explored.counters;
        let done = catching_panics(|| {
            next.apply(action, counters);
            Ok(next.fingerprint())
        });
        let fingerprint = match done {
            Ok(fingerprint) => fingerprint,
            Err(message) => {
                self.violated_by(message, from, choice);
                return false;
            }
        };

        let (id, is_new) = self.visited.insert(fingerprint, Some(from), choice);
        // A known state has already passed, because the fingerprint covers everything that checks read.
        if is_new && let Err(message) = catching_panics(|| next.check()) {
            self.violated_by(message, from, choice);
            return false;
        }
        // A goal must be reachable without faults, so their transitions stay out of the graph.
        if !fault && let Some(graph) = &mut self.graph {
            graph.add_edge(id);
        }

        if is_new {
            self.enqueue(id, next);
            return !self.stop_at_limit();
        }
        self.revisits += 1;
        if self.explorer.twins_every > 0 && self.revisits.is_multiple_of(self.explorer.twins_every) {
            return self.compare_twins(id, &next, from, choice);
        }
        true
    }

    fn enqueue(&mut self, id: Id, world: W) {
        self.explored.states += 1;
        if world.is_goal() {
            self.explored.goals += 1;
            if let Some(graph) = &mut self.graph {
                graph.add_goal(id);
            }
        }
        self.queue_bytes += world.bytes() as u64;
        self.queue.push_back((id, world));
        self.explored.queue_max = self.explored.queue_max.max(self.queue.len() as u64);
        let bytes = self.queue_bytes + self.visited.bytes() + self.graph.as_ref().map_or(0, Graph::bytes);
        self.explored.bytes_max = self.explored.bytes_max.max(bytes);
    }

    /// Ends the search if it has reached its limit of states or memory. Returns whether it has.
    fn stop_at_limit(&mut self) -> bool {
        // `Id::MAX` is not an id: it marks an empty slot in `Visited`.
        let limit = self.explorer.states_max.min(u64::from(Id::MAX) - 1);
        let over = self.explored.states >= limit || self.explored.bytes_max > self.explorer.bytes_max;
        if over {
            self.explored.ended = Ended::Limit { waiting: self.queue.len() as u64 };
        }
        over
    }

    /// Checks that `revisit` has the same successors as the state `id`, which has its fingerprint. Returns `false`
    /// after it has recorded a violation.
    fn compare_twins(&mut self, id: Id, revisit: &W, from: Id, choice: usize) -> bool {
        let (root, choices) = self.visited.path_to(id);
        let known = self.roots.get(root).map(|root| replay(root, &choices));
        self.explored.twins += 1;
        // A panic does not count as a difference. It is found when its state is expanded.
        let alike = known.as_ref().is_some_and(|known| {
            known.is_goal() == revisit.is_goal()
                && catching_panics(|| Ok(successors(known) == successors(revisit))) != Ok(false)
        });
        if !alike {
            let message = format!(
                "the fingerprint hides a difference: the state reached by {choices:?} has different successors{}",
                known.map_or_else(String::new, |known| catching_panics(|| Ok(difference(&known, revisit)))
                    .unwrap_or_default())
            );
            self.violated_by(message, from, choice);
        }
        alike
    }

    /// Ends the search with a violation that the action `choice` causes in the state `from`.
    fn violated_by(&mut self, message: String, from: Id, choice: usize) {
        let (root, mut choices) = self.visited.path_to(from);
        choices.push(choice);
        self.explored.ended = Ended::Violated(self.counterexample(message, root, choices));
    }

    /// Ends the search with a violation in the state `at`, or in the root `root` if that has no id yet.
    fn violated(&mut self, message: String, at: Option<Id>, root: usize) {
        let (root, choices) = at.map_or((root, Vec::new()), |id| self.visited.path_to(id));
        self.explored.ended = Ended::Violated(self.counterexample(message, root, choices));
    }

    fn counterexample(&self, message: String, root: usize, choices: Vec<usize>) -> Counterexample {
        let trace = self.roots.get(root).map_or_else(Vec::new, |root| narrate(root.clone(), &choices));
        Counterexample { message, root, trace, choices }
    }

    /// Looks for trapped states if the graph is complete, and returns the result.
    fn end(mut self) -> Explored {
        if self.explored.ended == Ended::Exhausted
            && let Some(graph) = self.graph.take()
        {
            // `trapped` makes a reversed copy of the graph.
            let bytes = self.visited.bytes() + 2 * graph.bytes();
            self.explored.bytes_max = self.explored.bytes_max.max(bytes);
            let (states, first) = graph.trapped();
            let first = first.map(|id| {
                let (root, choices) = self.visited.path_to(id);
                self.counterexample("no goal can be reached from here".to_owned(), root, choices)
            });
            self.explored.trapped = Some(Trapped { states, first });
        }
        self.explored
    }
}

/// Describes an action of each state that leads to a state which the other cannot reach.
fn difference<W: World>(known: &W, revisit: &W) -> String {
    let mut text = String::new();
    for (one, other) in [(known, revisit), (revisit, known)] {
        let reachable = successors(other);
        let actions = actions_of(one);
        if let Some(action) = actions.iter().find(|action| !reachable.contains(&fingerprint_after(one, action))) {
            text.push_str(&format!("; {action:?} from {} reaches a state that the other cannot reach", one.show()));
        }
    }
    text
}

/// The sorted fingerprints of the states that one action can reach.
fn successors<W: World>(world: &W) -> Vec<u128> {
    let mut next: Vec<u128> = actions_of(world).iter().map(|action| fingerprint_after(world, action)).collect();
    next.sort_unstable();
    next.dedup();
    next
}

fn actions_of<W: World>(world: &W) -> Vec<W::Action> {
    let mut actions = Vec::new();
    world.actions(&mut actions);
    actions
}

/// The fingerprint of a copy of `world` after `action`.
fn fingerprint_after<W: World>(world: &W, action: &W::Action) -> u128 {
    let mut next = world.clone();
    next.apply(action, &mut Counters::new());
    next.fingerprint()
}

/// Replays a trace and describes each step.
fn narrate<W: World>(mut world: W, choices: &[usize]) -> Vec<String> {
    let mut seen = Counters::new();
    let mut lines = Vec::with_capacity(choices.len());
    for choice in choices {
        let actions = actions_of(&world);
        let Some(action) = actions.get(*choice) else { break };
        let mut line = format!("{action:?}");
        // The last one may be the one that panics.
        let applied = catching_panics(|| {
            world.apply(action, &mut seen);
            Ok(world.show())
        });
        if let Ok(shown) = applied
            && !shown.is_empty()
        {
            line.push_str("  → ");
            line.push_str(&shown);
        }
        lines.push(line);
    }
    lines
}

/// Converts a panic into a violation.
fn catching_panics<T>(what: impl FnOnce() -> Result<T, String>) -> Result<T, String> {
    // State that a panic left inconsistent is dropped with the search.
    catch_unwind(AssertUnwindSafe(what)).unwrap_or_else(|payload| Err(describe_panic(&*payload)))
}
