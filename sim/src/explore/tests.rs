//! Tests the search on models with known results.

use super::*;

/// Peterson's lock for two, one shared word per action; `order` says whether the flag is raised before the turn is
/// given.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct Peterson {
    pc: [u8; 2],
    flag: [bool; 2],
    turn: usize,
    flag_first: bool,
}

impl Peterson {
    fn new(flag_first: bool) -> Self {
        Self { pc: [0; 2], flag: [false; 2], turn: 0, flag_first }
    }
}

impl World for Peterson {
    type Action = usize;

    fn actions(&self, out: &mut Vec<usize>) {
        let waits = |p: usize| self.pc[p] == 2 && self.flag[1 - p] && self.turn == 1 - p;
        out.extend((0..2).filter(|p| !waits(*p)));
    }

    fn apply(&mut self, action: &usize, seen: &mut Counters) {
        let p = *action;
        match self.pc[p] {
            0 | 1 if (self.pc[p] == 0) == self.flag_first => self.flag[p] = true,
            0 | 1 => self.turn = 1 - p,
            2 => seen.hit("entered"),
            _ => self.flag[p] = false,
        }
        self.pc[p] = (self.pc[p] + 1) % 4;
    }

    fn fingerprint(&self) -> u128 {
        fingerprint_of(self)
    }

    fn check(&self) -> Result<(), String> {
        if self.pc == [3, 3] { Err("both are inside".into()) } else { Ok(()) }
    }

    fn is_goal(&self) -> bool {
        self.pc[0] == 3
    }

    fn show(&self) -> String {
        format!("{:?}", self.pc)
    }
}

#[test]
fn petersons_lock_is_exclusive_and_live() {
    let explored = Explorer { graph: true, twins_every: 1, ..Explorer::default() }.run([Peterson::new(true)]);
    assert!(explored.is_exhausted(), "{explored}");
    assert_eq!((explored.states, explored.transitions, explored.at_rest), (20, 34, 0), "{explored}");
    assert_eq!(explored.twins, explored.transitions - explored.states + 1);
    assert_eq!(explored.trapped, Some(Trapped { states: 0, first: None }));
    assert!(explored.goals > 0 && explored.counters.of("entered") > 0);
}

#[test]
fn the_turn_given_before_the_flag_is_raised_breaks_the_lock_in_the_fewest_steps() {
    let explored = Explorer::default().run([Peterson::new(false)]);
    let Ended::Violated(found) = explored.ended else { panic!("survives") };
    // Both give the turn; the later giver sees no flag and enters, the other is then let in by the turn: 6 moves.
    assert_eq!((found.message.as_str(), found.trace.len()), ("both are inside", 6));
    assert_eq!(replay(&Peterson::new(false), &found.choices).pc, [3, 3]);
    assert!(found.trace.last().is_some_and(|line| line.ends_with("→ [3, 3]")), "{found}");
    assert_eq!(Explorer::default().run([Peterson::new(false)]).ended, Ended::Violated(found), "not deterministic");
}

/// `N` interchangeable counters that each go up to 3.
#[derive(Clone, Hash)]
struct Counts<const N: usize> {
    at: [u8; N],
    symmetric: bool,
    /// Changes the future at `[3, …]` and is left out of the fingerprint.
    hidden: bool,
    hides: bool,
}

impl<const N: usize> Counts<N> {
    const fn new(symmetric: bool) -> Self {
        Self { at: [0; N], symmetric, hidden: false, hides: false }
    }
}

impl<const N: usize> World for Counts<N> {
    type Action = usize;

    fn actions(&self, out: &mut Vec<usize>) {
        let top = if self.hidden { 2 } else { 3 };
        out.extend((0..N).filter(|n| self.at[*n] < top));
    }

    fn apply(&mut self, n: &usize, _: &mut Counters) {
        self.at[*n] += 1;
        // The last step before the top decides whether there is a top.
        self.hidden = self.hides && self.at.iter().all(|at| *at == 2) && *n == 0;
    }

    fn fingerprint(&self) -> u128 {
        if self.symmetric { fingerprint_of_bag(self.at.iter().map(fingerprint_of)) } else { fingerprint_of(&self.at) }
    }

    fn check(&self) -> Result<(), String> {
        Ok(())
    }

    fn check_at_rest(&self) -> Result<(), String> {
        if self.at.iter().all(|at| *at == 3) { Ok(()) } else { Err("stuck below the top".into()) }
    }
}

#[test]
fn symmetry_visits_one_state_of_each_class() {
    let all = Explorer::default().run([Counts::<4>::new(false)]);
    let classes = Explorer { twins_every: 1, ..Explorer::default() }.run([Counts::<4>::new(true)]);
    assert!(all.is_exhausted() && classes.is_exhausted(), "{all}\n{classes}");
    // 4⁴ states; multisets of 4 out of 4: 35.
    assert_eq!((all.states, classes.states), (256, 35));
    assert_eq!((all.depth, classes.depth, all.at_rest, classes.at_rest), (12, 12, 1, 1));
}

#[test]
fn a_fingerprint_that_hides_a_difference_is_found_out() {
    let world = Counts::<2> { hides: true, ..Counts::new(false) };
    let honest = Explorer { twins_every: 0, ..Explorer::default() }.run([world.clone()]);
    assert!(honest.is_exhausted(), "unchecked, it goes unnoticed: {honest}");
    let explored = Explorer { twins_every: 1, ..Explorer::default() }.run([world]);
    let Ended::Violated(found) = explored.ended else { panic!("{explored}") };
    assert!(found.message.contains("hides a difference"), "{found}");
}

#[test]
fn a_search_that_hits_a_limit_is_not_exhausted() {
    let few = Explorer { states_max: 100, ..Explorer::default() }.run([Counts::<4>::new(false)]);
    assert!(matches!(few.ended, Ended::Limit { waiting } if waiting > 0), "{few}");
    assert!(few.states <= 100 && !few.is_exhausted() && few.trapped.is_none());
    let small = Explorer { bytes_max: 6_000, ..Explorer::default() }.run([Counts::<4>::new(false)]);
    assert!(matches!(small.ended, Ended::Limit { .. }), "{small}");
    assert!(small.line(Duration::from_secs(1)).contains("NOT EXHAUSTED"));
}

#[test]
fn states_at_rest_are_checked_too() {
    let stuck = Counts::<2> { hidden: true, ..Counts::new(false) };
    let explored = Explorer { twins_every: 0, ..Explorer::default() }.run([Counts { at: [2, 2], ..stuck }]);
    let Ended::Violated(found) = explored.ended else { panic!("{explored}") };
    assert_eq!((found.message.as_str(), found.trace.len()), ("stuck below the top", 0));
}

/// Walks 0 → 1 → … → 5; may break at 2 permanently; `4 → 5` panics if `panics` is set.
#[derive(Clone, Hash)]
struct Road {
    at: u8,
    broken: bool,
    panics: bool,
    repair: bool,
}

#[derive(Clone, Copy, Debug)]
enum Walk {
    On,
    Break,
    Repair,
}

impl World for Road {
    type Action = Walk;

    fn actions(&self, out: &mut Vec<Walk>) {
        if self.broken {
            out.push(Walk::Repair);
        } else if self.at < 5 {
            out.push(Walk::On);
            if self.at == 2 {
                out.push(Walk::Break);
            }
        }
    }

    fn apply(&mut self, action: &Walk, _: &mut Counters) {
        match action {
            Walk::On => {
                assert!(!self.panics || self.at < 4, "the bridge at 4");
                self.at += 1;
            }
            Walk::Break => self.broken = true,
            Walk::Repair => self.broken = false,
        }
    }

    fn fingerprint(&self) -> u128 {
        fingerprint_of(self)
    }

    fn check(&self) -> Result<(), String> {
        Ok(())
    }

    fn is_goal(&self) -> bool {
        self.at == 5
    }

    fn is_fault(&self, action: &Walk) -> bool {
        matches!(action, Walk::Break) || (matches!(action, Walk::Repair) && !self.repair)
    }
}

#[test]
fn a_state_that_only_a_fault_can_leave_is_trapped() {
    let explorer = Explorer { graph: true, ..Explorer::default() };
    let road = Road { at: 0, broken: false, panics: false, repair: true };
    assert_eq!(explorer.run([road.clone()]).trapped, Some(Trapped { states: 0, first: None }));
    let trapped = explorer.run([Road { repair: false, ..road }]).trapped.expect("asked for");
    let first = trapped.first.expect("one is trapped");
    assert_eq!((trapped.states, first.trace), (1, vec!["On".to_owned(), "On".to_owned(), "Break".to_owned()]));
}

#[test]
fn a_panic_is_a_violation_with_its_trace_and_its_root() {
    let road = Road { at: 0, broken: false, panics: false, repair: true };
    let roots = [road.clone(), Road { at: 3, panics: true, ..road }];
    let Ended::Violated(found) = Explorer::default().run(roots).ended else { panic!("survives") };
    assert_eq!((found.message.as_str(), found.root, found.choices.len()), ("panicked: the bridge at 4", 1, 2));
}
