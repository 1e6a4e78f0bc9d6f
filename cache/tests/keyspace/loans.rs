//! Commands on a lent keyspace: they leave no trace, and their commit does what they did.

use triune_cache::internal::{Batch, Budget, Command, End, Loan, Protocol, Writer};
use triune_cache::testing::{Call, CallOrigin, Draft, Interruption, ReplyPolicy, Stamp};
use triune_sim::Rng;

use crate::durable::{Replica, STAMP, batch};
use crate::grammar::Grammar;
use crate::{readable, request, seeds, slices};

pub(crate) fn draft(loan: &Loan) -> Draft {
    Draft::new(loan, STAMP.now_ms, 1, 0).unwrap()
}

pub(crate) fn run(draft: &mut Draft, command: &str) -> Result<String, Interruption> {
    call(draft, &command.split(' ').collect::<Vec<_>>())
}

fn call(draft: &mut Draft, words: &[impl AsRef<[u8]>]) -> Result<String, Interruption> {
    let args = &slices(words);
    let mut reply = Vec::new();
    if let Ok(command) = Command::resolve(args) {
        let call = Call { command, args, db: 8, now_ms: draft.now_ms(), in_multi: true };
        draft.execute(call, CallOrigin::Script, &mut Writer::new(&mut reply, Protocol::Resp2))?;
    }
    Ok(readable(&reply))
}

#[test]
fn a_replica_that_lends_its_keyspace_equals_one_that_does_not() {
    for seed in seeds(6) {
        let mut grammar = Grammar::new(seed);
        let mut rng = Rng::new(seed);
        let mut stamp = STAMP;
        let mut twin = Replica::default();
        let mut lender = Replica::default();
        for step in 0..500 {
            stamp = Stamp { now_ms: stamp.now_ms + (1 << rng.below(14)), seed: rng.next_u64() };
            let batch = Batch { commands: (0..6).flat_map(|_| request(&grammar.command())).collect(), ..batch("") };
            let expected = twin.state.apply(&batch, stamp, ReplyPolicy::Collect);
            assert!(
                lender.state.apply(&batch, stamp, ReplyPolicy::Collect) == expected,
                "seed {seed}, step {step}: {batch:?}"
            );

            let mut draft =
                Draft::new(&lender.state.lend(1, None), stamp.now_ms + (1 << rng.below(20)), step, 0).unwrap();
            for _ in 0..rng.below(60) {
                call(&mut draft, &grammar.command()).unwrap();
            }
            assert_eq!(lender.state.digest(), twin.state.digest());
            lender.state.reclaim();
            lender.state.keyspace().check_invariants();

            let traces = |replica: &mut Replica| {
                let changed_rows = replica.flush();
                let state = &mut replica.state;
                format!(
                    "{:?}",
                    (changed_rows, state.digest(), state.stats(), state.take_ready(), state.take_changes(None))
                )
            };
            assert_eq!(traces(&mut lender), traces(&mut twin), "seed {seed}, step {step}");
            assert!(lender.rows == twin.rows, "seed {seed}, step {step}: the rows differ");
            assert_eq!(contents(&mut lender), contents(&mut twin), "seed {seed}, step {step}");
        }
    }
}

/// The version and the serialized value of each key in database 8. Unlike the rows, they come from the keyspace itself.
fn contents(replica: &mut Replica) -> Vec<(u64, Vec<u8>)> {
    let mut read = |words: &[&[u8]]| {
        let batch = Batch { commands: request(words).into(), ..batch("") };
        replica.state.read(&batch, 0, &mut { Budget::UNLIMITED }).unwrap().bytes
    };
    let listing = String::from_utf8_lossy(&read(&[b"KEYS", b"*"])).into_owned();
    let keys: Vec<_> = listing.split("\r\n").skip(2).step_by(2).map(str::as_bytes).collect();
    let dumps: Vec<_> = keys.iter().map(|key| read(&[b"DUMP", key])).collect();
    keys.iter().map(|key| replica.state.keyspace().version(8, key, 0)).zip(dumps).collect()
}

#[test]
fn a_part_of_a_long_string_is_restored() {
    let mut replica = Replica::default();
    replica.run("SETRANGE s 9000 end");
    let before = contents(&mut replica);
    let mut draft = draft(&replica.state.lend(1, None));
    for command in ["SETRANGE s 9001 longer", "SETBIT s 7 1", "APPEND s x", "SETRANGE s 20000 far", "EXPIRE s 9"] {
        run(&mut draft, command).unwrap();
    }
    run(&mut draft, "RENAME s t").unwrap();
    assert_eq!(contents(&mut replica), before);
    assert_eq!(replica.run("TTL s; EXISTS t"), ":-1 :0");
}

#[test]
fn a_small_change_to_a_large_key_costs_little() {
    let mut replica = Replica::default();
    let members: String = (0..20_000).map(|n| format!(" {n} m{n}")).collect::<Vec<_>>().concat();
    let words: Vec<_> = format!("ZADD z{members}").split(' ').map(str::to_owned).collect();
    replica.state.apply(&Batch { commands: request(&words).into(), ..batch("") }, STAMP, ReplyPolicy::Discard);
    let mut writer = draft(&replica.state.lend(1, None));
    assert_eq!(run(&mut writer, "ZPOPMIN z").unwrap(), "*2 $2 m0 $1 0");
    assert_eq!(run(&mut writer, "DBSIZE").unwrap(), ":1");
    let commit = writer.finish(&Batch::default());
    assert!(commit.commands.len() < 64);
    assert_eq!(replica.run("ZCARD z"), ":20000");
}

#[test]
fn an_entry_recalls_the_loan_and_fails_the_commit_only_if_it_changes_what_was_read() {
    for (entry, end, value) in [("SET other 1", End::Complete, "$1 2"), ("SET k 7", End::WatchFailed, "$1 7")] {
        let mut replica = Replica::default();
        replica.run("SET k 1");
        let mut draft = draft(&replica.state.lend(1, None));
        assert_eq!(run(&mut draft, "INCR k").unwrap(), ":2");
        assert_eq!(replica.run(&format!("GET k; {entry}")), "$1 1 +OK");
        assert!(matches!(run(&mut draft, "GET k"), Err(Interruption::Recalled)));
        assert_eq!(replica.state.apply(&draft.finish(&Batch::default()), STAMP, ReplyPolicy::Collect).end, end);
        assert_eq!(replica.run("GET k"), value);
    }
}

#[test]
fn a_commit_with_too_many_keys_to_list_still_fails_if_one_has_changed() {
    for (entry, end) in
        [("GET first", End::Complete), ("SET first 1", End::WatchFailed), ("DEL last", End::WatchFailed)]
    {
        let mut replica = Replica::default();
        replica.run("SET last 1");
        let mut draft = draft(&replica.state.lend(1, None));
        run(&mut draft, "GET first").unwrap();
        for number in 0..200 {
            run(&mut draft, &format!("EXISTS {number:010000}")).unwrap();
        }
        run(&mut draft, "INCR last").unwrap();
        let commit = draft.finish(&Batch::default());
        assert!(commit.read_set.as_ref().unwrap().reads.is_empty());

        replica.run(entry);
        assert_eq!(replica.state.apply(&commit, STAMP, ReplyPolicy::Collect).end, end, "{entry}");
    }
}
