//! The cache's part of a transaction across stores or groups.

use bytes::Bytes;
use triune_cache::internal::partition::SlotMap;
use triune_cache::internal::txn::{Compare, FailedStep, Step, StepResult, Test, Txn, TxnError, Watched};
use triune_cache::internal::{Batch, Budget, End};
use triune_cache::testing::{Commit, ReplyPolicy};
use triune_cache::testing::{Durable, Stamp};
use triune_sim::Rng;
use triune_transport::GroupId;

use crate::durable::{Replica, STAMP, batch};
use crate::grammar::Grammar;
use crate::{readable, request, seeds};

fn filled() -> Replica {
    let mut replica = Replica::default();
    replica.run("SET k m; RPUSH list x");
    replica
}

#[test]
fn a_compare_of_the_value_holds_only_for_a_string() {
    use Test::{Equal, Exists, Greater, Less, Missing, NotEqual};
    let replica = filled();
    let cases: [(_, _, &[Test]); 5] = [
        ("k", "m", &[Exists, Equal]),
        ("k", "a", &[Exists, NotEqual, Greater]),
        ("k", "z", &[Exists, NotEqual, Less]),
        ("list", "x", &[Exists]),
        ("none", "", &[Missing]),
    ];
    for (key, value, holding) in cases {
        for test in [Exists, Missing, Equal, NotEqual, Less, Greater] {
            let txn = Txn::new(vec![Compare::new(8, key.into(), test, value.into())], vec![], vec![]);
            assert_eq!(replica.state.compares_hold(&txn, 0), holding.contains(&test), "{txn:?}");
        }
    }
}

#[test]
fn steps_see_earlier_steps_of_their_database() {
    let mut replica = filled();
    replica.run("SELECT 0; SET k m");
    let steps = vec![
        Step::set(0, "k".into(), "new".into(), Some(50)).with_previous(true),
        Step::delete(8, "k".into()),
        Step::get(0, "k".into()),
        Step::get(8, "k".into()),
    ];
    let txn = Txn::new(vec![], vec![Step::get(8, "list".into())], steps);
    let results = replica.state.commit(&txn, false, STAMP).unwrap().into_iter();
    let results: Vec<_> = results.map(|result| (result.existed, result.value)).collect();
    assert_eq!(results, [(true, Some("m".into())), (true, None), (true, Some("new".into())), (false, None)]);
    assert_eq!(replica.run("GET k; SELECT 0; GET k; PTTL k"), "$-1 +OK $3 new :50");
}

#[test]
fn a_branch_that_cannot_run_changes_nothing() {
    let mut replica = filled();
    let txn = |step| Txn { bytes_max: 1, ..Txn::new(vec![], vec![Step::delete(8, "k".into()), step], vec![]) };
    for (step, error) in [
        (Step::get(8, "list".into()), TxnError::WrongType),
        (Step::get(16, "k".into()), TxnError::NoSuchDatabase),
        (Step::set(8, "a".into(), "1".into(), None), TxnError::OutOfMemory),
    ] {
        assert_eq!(replica.state.commit(&txn(step), true, STAMP), Err(FailedStep::Rejected(error)));
    }
    replica.run("SETRANGE large 1048576 x");
    let many_reads = Txn::new(vec![], vec![Step::get(8, "large".into()); 32], vec![]);
    assert_eq!(replica.state.check(&many_reads, true, 0).err(), Some(TxnError::TooLarge));
    assert_eq!(replica.run("GET k"), "$1 m");
}

fn command(db: u8, words: &[impl AsRef<str>]) -> Option<Step> {
    Step::command(db, &words.iter().map(|word| Bytes::from(word.as_ref().to_owned())).collect::<Vec<_>>()).ok()
}

/// Each command begins with its database.
fn commands(text: &str) -> Txn {
    let step = |text: &str| command(text[..1].parse().unwrap(), &text.split(' ').skip(1).collect::<Vec<_>>()).unwrap();
    Txn::new(vec![], text.split("; ").map(step).collect(), vec![])
}

fn replies(results: &[StepResult]) -> Vec<u8> {
    results.iter().flat_map(|result| result.reply.to_vec()).collect()
}

#[test]
fn commands_do_what_they_do_in_multi_also_on_a_replica_that_pauses_and_skips_reads() {
    for seed in seeds(2) {
        let mut grammar = Grammar::new(seed);
        let mut rng = Rng::new(seed);
        let mut stamp = STAMP;
        let [mut expected, mut leader, mut follower] = [(); 3].map(|()| Durable::default());
        for _ in 0..400 {
            stamp = Stamp { now_ms: stamp.now_ms + (1 << rng.below(24)), seed: rng.next_u64() };
            let drawn = std::iter::repeat_with(|| grammar.command());
            let (requests, steps): (Vec<_>, _) =
                drawn.filter_map(|words| Some((request(&words), command(8, &words)?))).take(4).unzip();
            let resp3 = rng.coin();
            let bytes_max = rng.below(4) * 30_000;
            let txn = Txn { resp3, bytes_max, ..Txn::new(vec![], steps, vec![]) };
            let multi = Batch { multi: true, resp3, bytes_max, stream_node_entries: 100, ..batch("") };
            let multi = Batch { commands: requests.concat().into(), ..multi };
            let Ok(results) = leader.commit(&txn, true, stamp) else {
                assert_eq!(leader.check(&txn, true, stamp.now_ms), Err(TxnError::OutOfMemory), "seed {seed}, {txn:?}");
                continue;
            };
            let reference = expected.apply(&multi, stamp, ReplyPolicy::Collect);
            assert_eq!((replies(&results), End::Complete), (reference.bytes, reference.end), "seed {seed}, {txn:?}");
            let mut commit = Commit::new(txn, true, stamp, ReplyPolicy::Discard);
            while !follower.resume_commit(&mut commit, &mut Budget(u64::MAX >> rng.below(64) >> rng.below(64))) {}
            assert_eq!([leader.digest(), follower.digest()], [expected.digest(); 2], "seed {seed}");
        }
    }
}

#[test]
fn commands_keep_their_order_across_databases_and_an_error_undoes_nothing() {
    let mut replica = filled();
    replica.run("SELECT 0; SET k m; RPUSH list x");
    let txn = commands("8 INCR n; 0 GET list; 9 RPUSH jobs a; 8 INCR list; 0 DEL k x; 9 BLPOP none 0; 8 GET n");
    let results = replica.state.commit(&txn, true, STAMP).unwrap();
    let kinds: Vec<_> = results.iter().map(|result| readable(&result.reply[..4])).collect();
    assert_eq!(kinds, [":1", "-WRO", ":1", "-WRO", ":1", "*-1", "$1"]);
    let ready = replica.state.take_ready().unwrap();
    assert!(ready.iter().any(|ready| ready.db == 9 && ready.key == "jobs"), "a blocked pop must wake");
}

#[test]
fn a_watch_holds_only_while_its_key_is_unchanged_in_the_group_that_gave_the_version() {
    let mut replica = filled();
    let watch = Watched { db: 8, key: "k".into(), version: replica.state.keyspace().version(8, b"k", 0), group: 0 };
    let holds = |replica: &Replica, watch: &Watched| {
        replica.state.compares_hold(&Txn { watches: vec![watch.clone()], ..Txn::default() }, 0)
    };
    assert!(holds(&replica, &watch));
    assert!(!holds(&replica, &Watched { group: 1, ..watch.clone() }));
    replica.run("SET k m");
    assert!(!holds(&replica, &watch));
}

#[test]
fn plain_steps_give_the_same_results_beside_a_command() {
    let steps = [
        Step::get(8, "missing".into()),
        Step::set(8, "k".into(), "a\r\nb".into(), Some(5_000)).with_previous(true),
        Step::get(8, "k".into()),
        Step::delete(8, "list".into()),
        Step::set(9, "new".into(), Bytes::new(), None),
        Step::get(9, "new".into()),
    ];
    let [alone, beside] = [Vec::new(), commands("8 INCR n").success].map(|more| {
        let mut replica = filled();
        let txn = Txn::new(Vec::new(), [&steps[..], &more].concat(), Vec::new());
        let mut results = replica.state.commit(&txn, true, STAMP).unwrap();
        results.truncate(steps.len());
        (results, replica.run("PTTL k; EXISTS list"))
    });
    assert_eq!(alone, beside);
}

#[test]
fn commands_that_cannot_run_are_rejected_before_any_has_run() {
    let mut replica = filled();
    replica.state.set_work_max(100_000);
    replica.run("SETRANGE large 150000 x");
    for (txn, error) in [
        (commands("8 DEL k; 8 LCS large large"), TxnError::TooMuchWork),
        (Txn { bytes_max: 1, ..commands("8 DEL k; 8 SADD s x") }, TxnError::OutOfMemory),
    ] {
        assert_eq!(replica.state.commit(&txn, true, STAMP), Err(FailedStep::Rejected(error)));
    }
    assert_eq!(replica.run("GET k"), "$1 m");
    assert!(
        ["EVAL x 0", "SELECT 1", "PUBLISH c m", "GET", "MSET a 1 b"]
            .iter()
            .all(|text| { command(8, &text.split(' ').collect::<Vec<_>>()).is_none() })
    );
}

#[test]
fn a_rejection_of_permissions_names_the_key_of_a_command() {
    let rules = "~job:* +@write".parse().unwrap();
    let denied = |text| commands(text).denied_key(&rules).map(|key| readable(key));
    assert_eq!(denied("8 RPUSH job:1 x; 0 DEL job:1 job:2"), None);
    assert_eq!(denied("8 RPUSH job:1 x; 8 MSET job:1 other other job:1").as_deref(), Some("other"));
    assert_eq!(denied("8 LLEN job:1").as_deref(), Some("job:1"));
    assert_eq!(denied("8 DBSIZE").as_deref(), Some("DBSIZE"));
}

#[test]
fn a_command_that_is_split_among_groups_gives_the_reply_of_the_whole() {
    let map = SlotMap::default().with_database(8).spread(&[0, 1, 2].map(GroupId));
    let mut whole = Durable::default();
    let mut groups = [(); 3].map(|()| Durable::default());
    let all = commands("8 MSET a 1 b 2 c 3 a 4; 8 MGET c x a b; 8 EXISTS a a b x; 8 DEL a b a; 8 MGET a c; 8 GET c");
    for step in all.success {
        let run = |state: &mut Durable, step| state.commit(&Txn::new(vec![], vec![step], vec![]), true, STAMP).unwrap();
        let parts = step.split(&map).unwrap().into_iter();
        let results = parts.flat_map(|(group, part)| run(&mut groups[group.0 as usize], part)).collect();
        assert_eq!(vec![step.merge(results)], run(&mut whole, step));
    }
    assert!(groups.iter().all(|group| group.digest() != 0), "the keys must be in different groups");
    for (at, step) in
        commands("8 RENAME a b; 8 MSETNX a 1 b 2; 8 KEYS *; 8 SORT a BY w*").success.into_iter().enumerate()
    {
        assert_eq!(step.split(&map), Err(if at < 2 { TxnError::StepAcrossGroups } else { TxnError::SpansGroups }));
        assert_eq!(step.split(&map.with_database(7)), Ok(vec![(GroupId(0), step)]));
    }
}

#[test]
fn an_atomic_transaction_does_what_a_plain_one_does_or_nothing() {
    let body = "8 SADD s a b c d; 8 SPOP s 2; 8 RENAME k j; 8 INVALIDATE x; 8 FILL.GET f 1000 0; 8 SMEMBERS s";
    let [mut atomic, mut plain] = [(); 2].map(|()| Replica::default());
    for replica in [&mut atomic, &mut plain] {
        replica.state.commit(&commands("8 SET k text"), true, STAMP).unwrap();
    }

    let before = atomic.state.digest();
    for (step, reason) in [
        ("8 LPUSH j 1", "LPUSH \"j\" failed: WRONGTYPE"),
        ("8 INCR j", "INCR \"j\" failed: ERR value is not an integer"),
        ("8 GET s", "GET \"s\" failed: WRONGTYPE"),
        ("8 RENAME k j", "RENAME \"k\" failed: ERR no such key"),
    ] {
        let mut txn = Txn { is_atomic: Some(true), ..commands(body) };
        txn.success.extend(commands(step).success);
        let result = atomic.state.commit(&txn, true, STAMP);
        assert!(matches!(&result, Err(FailedStep::Command(text)) if text.starts_with(reason)), "{result:?}");
        assert_eq!(atomic.state.digest(), before, "{step}");
    }

    let results = atomic.state.commit(&Txn { is_atomic: Some(true), ..commands(body) }, true, STAMP).unwrap();
    assert_eq!(results, plain.state.commit(&commands(body), true, STAMP).unwrap());
    assert_eq!(atomic.state.digest(), plain.state.digest());
}
