//! Transactions over keys of both classes.

use triune_cache::txn::{Compare, Step, Test, Txn, TxnError};

use crate::Client;
use crate::durable::{Replica, STAMP};

fn both_classes() -> (Client, Replica) {
    let (mut memory, mut durable) = (Client::new(1), Replica::default());
    memory.run("SET k m; RPUSH list x");
    durable.run("SET k m; RPUSH list x");
    (memory, durable)
}

fn evaluated(memory: &Client, txn: Txn) -> Txn {
    Txn { memory: Some(memory.keyspace.evaluate(&txn, memory.now_ms)), ..txn }
}

#[test]
fn compares_mean_the_same_in_both_classes() {
    use Test::{Equal, Exists, Greater, Less, Missing, NotEqual};
    let (memory, durable) = both_classes();
    let cases: [(_, _, &[Test]); 5] = [
        ("k", "m", &[Exists, Equal]),
        ("k", "a", &[Exists, NotEqual, Greater]),
        ("k", "z", &[Exists, NotEqual, Less]),
        ("list", "x", &[Exists]),
        ("none", "", &[Missing]),
    ];
    for (db, (key, value, holding)) in cases.into_iter().flat_map(|case| [(0, case), (8, case)]) {
        for test in [Exists, Missing, Equal, NotEqual, Less, Greater] {
            let txn =
                evaluated(&memory, Txn::new(vec![Compare::new(db, key.into(), test, value.into())], vec![], vec![]));
            assert_eq!(durable.state.compares_hold(&txn, 0), holding.contains(&test), "{txn:?}");
        }
    }
}

#[test]
fn steps_see_earlier_steps_and_each_class_stores_its_own_keys() {
    let (mut memory, mut durable) = both_classes();
    let steps = vec![
        Step::set(0, "k".into(), "new".into(), Some(50)).with_previous(true),
        Step::delete(8, "k".into()),
        Step::get(0, "k".into()),
        Step::get(8, "k".into()),
    ];
    let txn = evaluated(&memory, Txn::new(vec![], vec![Step::get(0, "list".into())], steps));
    let results = durable.state.commit(&txn, false, STAMP).unwrap().into_iter();
    let results: Vec<_> = results.map(|result| (result.existed, result.value)).collect();
    assert_eq!(results, [(true, Some("m".into())), (true, None), (true, Some("new".into())), (false, None)]);
    memory.keyspace.commit(&txn, false, memory.now_ms);
    assert_eq!((memory.run("GET k; PTTL k").as_str(), durable.run("GET k").as_str()), ("$3 new :50", "$-1"));
    assert_eq!(durable.state.keyspace().stats().databases[0].keys, 0);
}

#[test]
fn a_branch_that_cannot_run_changes_nothing() {
    let (mut memory, mut durable) = both_classes();
    memory.run("SETRANGE large 1048576 x");
    memory.keyspace.set_limit(1, Default::default());
    let txn = |step| Txn { bytes_max: 1, ..Txn::new(vec![], vec![Step::delete(8, "k".into()), step], vec![]) };
    for (step, error) in [
        (Step::get(0, "list".into()), TxnError::WrongType),
        (Step::get(8, "list".into()), TxnError::WrongType),
        (Step::get(0, "large".into()), TxnError::TooLarge),
        (Step::get(16, "k".into()), TxnError::NoSuchDatabase),
        (Step::set(0, "a".into(), "1".into(), None), TxnError::OutOfMemory),
        (Step::set(8, "a".into(), "1".into(), None), TxnError::OutOfMemory),
    ] {
        assert_eq!(durable.state.commit(&evaluated(&memory, txn(step)), true, STAMP), Err(error));
    }
    assert_eq!(durable.state.commit(&txn(Step::get(0, "k".into())), true, STAMP), Err(TxnError::NotEvaluated));
    durable.run("SETRANGE large 1048576 x");
    let many_reads = Txn::new(vec![], vec![Step::get(8, "large".into()); 32], vec![]);
    assert_eq!(durable.state.check(&many_reads, true, 0).err(), Some(TxnError::TooLarge));
    assert_eq!(durable.run("GET k"), "$1 m");
}
