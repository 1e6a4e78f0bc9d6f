//! Compares the search with a brute-force one, on small histories of correct and faulty stores.

use triune_transport::Nanos;

use super::*;
use crate::Rng;
use crate::checker::register::{Expect, Register, RegisterOp, RegisterRet, Seen};

/// A register without revisions, so two puts of one value are indistinguishable.
struct Cell;

#[derive(Clone, PartialEq, Debug)]
enum CellOp {
    Put(u64),
    Get,
}

impl Model for Cell {
    type Op = CellOp;
    /// The value read, or `None` for a put.
    type Ret = Option<u64>;
    type State = u64;

    fn init(&self) -> u64 {
        0
    }

    fn step(&self, state: &u64, op: &CellOp, ret: Option<&Option<u64>>) -> Option<u64> {
        match (op, ret) {
            (CellOp::Put(value), _) => Some(*value),
            (CellOp::Get, Some(Some(read))) => (read == state).then_some(*state),
            (CellOp::Get, _) => None,
        }
    }

    fn observes(&self, op: &CellOp, _: &Option<u64>) -> bool {
        *op == CellOp::Get
    }
}

type History<M> = Vec<Operation<<M as Model>::Op, <M as Model>::Ret>>;

/// Whether some order explains what is left, by trying all.
fn explained<M: Model>(model: &M, state: &M::State, left: &History<M>) -> bool {
    let first_return = left.iter().filter_map(|o| o.ret.as_ref().map(|(at, _)| *at)).min();
    let Some(first_return) = first_return else { return true };
    (0..left.len()).filter(|i| left[*i].call <= first_return).any(|i| {
        let ret = left[i].ret.as_ref().map(|(_, ret)| ret);
        let Some(after) = model.step(state, &left[i].op, ret) else { return false };
        let mut rest = left.clone();
        rest.remove(i);
        explained(model, &after, &rest)
    })
}

/// Compares both searches. Returns the numbers of linearizable and non-linearizable histories.
fn compare<M: Model>(model: &M, histories: impl Iterator<Item = History<M>>) -> (u32, u32) {
    let (mut good, mut bad) = (0, 0);
    for (seed, history) in histories.enumerate() {
        let found = check(model, &history, Limits::default()).unwrap();
        let there_is = explained(model, &model.init(), &history);
        let agree = match found {
            Verdict::Linearizable { .. } => there_is,
            Verdict::Violation(_) => !there_is,
            Verdict::Inconclusive { .. } => false,
        };
        assert!(agree, "seed {seed}: there is an order: {there_is}, but {found}\n{history:#?}");
        if there_is { good += 1 } else { bad += 1 }
    }
    (good, bad)
}

/// Generates the call, effect and return times of `ops` heavily overlapping calls, sorted by effect time.
fn times(rng: &mut Rng, ops: usize) -> Vec<(u64, u64, u64, u64)> {
    let mut call = |client: usize| {
        let call = rng.below(40);
        let effect = call + rng.below(40);
        (effect, call, effect + rng.below(40), client as u64)
    };
    let mut times: Vec<_> = (0..ops).map(&mut call).collect();
    times.sort_unstable();
    times
}

/// One in six responses is lost, and half of those calls never happened; one in eight reads returns some other value.
fn cell_history(seed: u64) -> History<Cell> {
    let mut rng = Rng::new(seed);
    let (mut state, mut history) = (0, Vec::new());
    for (_, call, returned, client) in times(&mut rng, 6) {
        let op = if rng.coin() { CellOp::Put(rng.below(3)) } else { CellOp::Get };
        let lost = rng.below(6) == 0;
        let ret = match op {
            CellOp::Put(value) => {
                state = if lost && rng.coin() { state } else { value };
                None
            }
            CellOp::Get => Some(if rng.below(8) == 0 { rng.below(3) } else { state }),
        };
        history.push(Operation { client, call: Nanos(call), op, ret: (!lost).then_some((Nanos(returned), ret)) });
    }
    history
}

/// The same for a key with optional versions and revisions. Values repeat, so that writes look alike.
fn register_history(seed: u64) -> History<Register<u64>> {
    let mut rng = Rng::new(seed);
    let tells = rng.coin();
    let told = |number: i64| tells.then_some(number);
    let (mut cell, mut revision, mut history): (Option<(u64, i64, i64)>, i64, Vec<_>) = (None, 1, Vec::new());
    for (_, call, returned, client) in times(&mut rng, 6) {
        let value = rng.below(3);
        let op = match rng.below(8) {
            0..3 => RegisterOp::Put(value),
            3 => RegisterOp::Cas { expect: Expect::ModRevision(rng.below(4) as i64), value },
            4 => RegisterOp::Delete,
            _ => RegisterOp::Get,
        };
        let (lost, lies) = (rng.below(4) == 0, rng.below(8) == 0);
        let happens = !lost || rng.coin();
        let after = |cell: Option<(u64, i64, i64)>| Some((value, revision + 1, cell.map_or(1, |cell| cell.2 + 1)));
        let held = match &op {
            RegisterOp::Cas { expect: Expect::ModRevision(expected), .. } => cell.map_or(0, |c| c.1) == *expected,
            _ => cell.is_some(),
        };
        let wrote = happens && !lies && (held || matches!(op, RegisterOp::Put(_))) && op != RegisterOp::Get;
        let before = cell;
        if wrote {
            cell = if op == RegisterOp::Delete { None } else { after(cell) };
            revision += 1;
        }
        let ret = match &op {
            RegisterOp::Put(_) => RegisterRet::Put { revision: told(revision) },
            RegisterOp::Cas { .. } => RegisterRet::Cas { succeeded: held, revision: told(revision) },
            RegisterOp::Delete => RegisterRet::Delete { existed: held, revision: told(revision) },
            RegisterOp::Get => RegisterRet::Get(before.map(|(value, mod_revision, version)| Seen {
                value: if lies { rng.below(3) } else { value },
                mod_revision: told(mod_revision),
                version: told(version),
            })),
        };
        history.push(Operation { client, call: Nanos(call), op, ret: (!lost).then_some((Nanos(returned), ret)) });
    }
    history
}

#[test]
fn the_search_finds_what_trying_every_order_finds() {
    let (good, bad) = compare(&Cell, (0..4_000).map(cell_history));
    println!("a cell: {good} with an order, {bad} without");
    assert!(good > 1_000 && bad > 200, "{good} with an order, {bad} without");
    let (good, bad) = compare(&Register::new(), (0..4_000).map(register_history));
    println!("a key: {good} with an order, {bad} without");
    assert!(good > 1_000 && bad > 200, "{good} with an order, {bad} without");
}

#[test]
fn a_write_that_changes_nothing_here_may_be_what_undoes_another_there() {
    let op = |client, (call, ret), op, read| Operation { client, call: Nanos(call), op, ret: Some((Nanos(ret), read)) };
    let history = vec![
        op(1, (0, 1), CellOp::Put(1), None),
        // Applied immediately, the second of these would change nothing; it must come after the first.
        op(1, (2, 9), CellOp::Put(2), None),
        op(2, (2, 9), CellOp::Put(1), None),
        op(1, (10, 11), CellOp::Get, Some(1)),
    ];
    assert!(check(&Cell, &history, Limits::default()).unwrap().is_linearizable());
}
