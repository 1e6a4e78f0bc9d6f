//! Transactions over keys of both classes.

use bytes::Bytes;
use triune_cache::partition::SlotMap;
use triune_cache::testing::{Commit, ReplyPolicy};
use triune_cache::testing::{Durable, Stamp};
use triune_cache::txn::{Compare, Step, StepResult, Test, Txn, TxnError, Watched};
use triune_cache::{Batch, Budget, End, Protocol};
use triune_sim::Rng;
use triune_transport::GroupId;

use crate::durable::{Replica, STAMP, batch};
use crate::grammar::Grammar;
use crate::{Client, readable, request, seeds};

fn both_classes() -> (Client, Replica) {
    let mut memory = Client::new(1);
    let mut durable = Replica::default();
    memory.run("SET k m; RPUSH list x");
    durable.run("SET k m; RPUSH list x");
    (memory, durable)
}

fn evaluated(memory: &Client, txn: Txn) -> Txn {
    Txn { memory: Some(memory.keyspace.evaluate(&txn, GroupId(0), 1, memory.now_ms)), ..txn }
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
fn durable_commands_do_what_they_do_in_multi_also_on_a_replica_that_pauses_and_skips_reads() {
    for seed in seeds(2) {
        let mut grammar = Grammar::new(seed);
        let mut rng = Rng::new(seed);
        let mut stamp = STAMP;
        let [mut expected, mut leader, mut follower] = [(); 3].map(|()| Durable::default());
        for _ in 0..400 {
            stamp = Stamp { now_ms: stamp.now_ms + (1 << rng.below(24)), seed: rng.next_u64() };
            let drawn = std::iter::repeat_with(|| grammar.command()).filter(|words| words[0] != "FLUSHALL");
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
fn memory_commands_do_what_they_do_in_multi() {
    for seed in seeds(2) {
        let mut grammar = Grammar::new(seed);
        let mut rng = Rng::new(seed);
        grammar
            .define("command", "GET <key> | SET <key> % <option>* | SET <key> 1 <option>* | DEL <key>+ | unlink <key>");
        grammar.define("key", "a | b | c | list");
        grammar.define(
            "option",
            "NX | XX | GET | IFEQ 1 | IFNE 1 | KEEPTTL | PX % | PX % | EX 2 | EX 0 | PXAT 1 | EXAT 999999",
        );
        let [mut expected, mut memory] = [Client::new(1), Client::new(1)];
        for _ in 0..500 {
            let resp3 = rng.coin();
            let elapsed_ms = rng.below(900);
            for client in [&mut expected, &mut memory] {
                client.now_ms += elapsed_ms;
                client.protocol = if resp3 { Protocol::Resp3 } else { Protocol::Resp2 };
                client.run("RPUSH list x");
            }
            let drawn = std::iter::repeat_with(|| grammar.command());
            let (reference, steps): (Vec<_>, _) =
                drawn.filter_map(|words| command(0, &words).map(|step| (expected.call(&words), step))).take(4).unzip();
            let txn = evaluated(&memory, Txn { resp3, ..Txn::new(vec![], steps, vec![]) });
            let results = Durable::default().commit(&txn, true, STAMP).unwrap();
            memory.keyspace.commit(&txn, true, memory.now_ms);
            assert_eq!(readable(&replies(&results)), readable(&reference.concat()), "seed {seed}, {txn:?}");
            let state = "MGET a b c list; PTTL a; PTTL b; PTTL c; PTTL list; TYPE list";
            assert_eq!(memory.run(state), expected.run(state), "seed {seed}, {txn:?}");
        }
    }
}

#[test]
fn a_set_does_what_its_reply_says_although_the_key_expires_before_the_commit() {
    let mut memory = Client::new(1);
    memory.run("SET a old PX 10; SET b old PX 10; SET c old PX 10");
    let txn = evaluated(&memory, commands("0 SET a new NX; 0 SET b new XX; 0 SET c new KEEPTTL"));
    assert_eq!(readable(&replies(&Durable::default().commit(&txn, true, STAMP).unwrap())), "$-1 +OK +OK");
    memory.now_ms += 20;
    memory.keyspace.commit(&txn, true, memory.now_ms);
    assert_eq!(memory.run("MGET a b c"), "*3 $-1 $3 new $-1");
}

#[test]
fn commands_keep_their_order_across_databases_and_an_error_undoes_nothing() {
    let (memory, mut durable) = both_classes();
    let txn = commands("8 INCR n; 0 GET list; 9 RPUSH jobs a; 8 INCR list; 0 DEL k x; 9 BLPOP none 0; 8 GET n");
    let results = durable.state.commit(&evaluated(&memory, txn), true, STAMP).unwrap();
    let kinds: Vec<_> = results.iter().map(|result| readable(&result.reply[..4])).collect();
    assert_eq!(kinds, [":1", "-WRO", ":1", "-WRO", ":1", "*-1", "$1"]);
    let ready = durable.state.take_ready().unwrap();
    assert!(ready.iter().any(|ready| ready.db == 9 && ready.key == "jobs"), "a blocked pop must wake");
}

#[test]
fn a_watch_holds_only_while_its_key_is_unchanged_in_the_place_that_gave_the_version() {
    for (db, epoch) in [(0, Some(1)), (8, None)] {
        let (mut memory, mut durable) = both_classes();
        let version = if db == 0 { &memory.keyspace } else { durable.state.keyspace() }.version(db, b"k", 0);
        let watch = Watched { db: db.into(), key: "k".into(), version, group: 0, epoch };
        let holds = |memory: &Client, durable: &Replica, watch: &Watched| {
            durable.state.compares_hold(&evaluated(memory, Txn { watches: vec![watch.clone()], ..Txn::default() }), 0)
        };
        assert!(holds(&memory, &durable, &watch));
        assert!(!holds(&memory, &durable, &Watched { group: 1, ..watch.clone() }));
        assert!(!holds(&memory, &durable, &Watched { epoch: Some(2), ..watch.clone() }));
        memory.run("SET k m");
        durable.run("SET k m");
        assert!(!holds(&memory, &durable, &watch));
    }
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
        let (memory, mut durable) = both_classes();
        let txn = Txn::new(Vec::new(), [&steps[..], &more].concat(), Vec::new());
        let mut results = durable.state.commit(&evaluated(&memory, txn), true, STAMP).unwrap();
        results.truncate(steps.len());
        (results, durable.run("PTTL k; EXISTS list"))
    });
    assert_eq!(alone, beside);
}

#[test]
fn commands_that_cannot_run_are_rejected_before_any_has_run() {
    let (memory, mut durable) = both_classes();
    durable.state.set_work_max(100_000);
    durable.run("SETRANGE large 150000 x");
    for (txn, error) in [
        (commands("8 DEL k; 0 INCR n"), TxnError::MemoryCommand),
        (commands("8 DEL k; 0 FLUSHDB"), TxnError::MemoryCommand),
        (commands("8 FLUSHALL"), TxnError::MemoryCommand),
        (commands("8 DEL k; 8 LCS large large"), TxnError::TooMuchWork),
        (Txn { bytes_max: 1, ..commands("8 DEL k; 8 SADD s x") }, TxnError::OutOfMemory),
    ] {
        assert_eq!(durable.state.commit(&evaluated(&memory, txn), true, STAMP), Err(error));
    }
    assert_eq!(durable.run("GET k"), "$1 m");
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
    let map = SlotMap::default().spread(&[0, 1, 2].map(GroupId));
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
        assert_eq!(step.split(&SlotMap::default()), Ok(vec![(GroupId(0), step)]));
    }
}
