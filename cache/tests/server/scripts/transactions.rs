//! Scripts in transactions that go to the application. The test simulates it and the store.

use bytes::Bytes;
use triune_cache::internal::acl::Rules;
use triune_cache::internal::txn::{FailedStep, Prepare, Scripts, Step, Txn, TxnError, TxnId};
use triune_cache::testing::{Commit, ReplyPolicy, Stamp};

use super::*;
use crate::access::user;

const ID: TxnId = TxnId(1);

/// A replica gets its hash seed with the first entry. In a server, that is the registration of the first leader.
fn start() -> Simulation {
    let mut sim = Simulation::new();
    sim.log.write("SET n 1", sim.cluster.now);
    sim
}

/// The transaction of a SQL source, on database 9.
fn unattended(rules: Option<&Rules>, commands: &[&[&'static str]]) -> Txn {
    let step = |args: &&[&'static str]| Step::any_command(9, &Vec::from_iter(args.iter().copied().map(Bytes::from)));
    let mut txn = Txn::new(vec![], commands.iter().map(|args| step(args).unwrap()).collect(), vec![]);
    txn.allow_scripts(Some(Box::new(Scripts::unattended(rules))));
    Txn { is_atomic: Some(true), ..txn }
}

impl Simulation {
    /// Sends a `MULTI` with these commands and a guard, and returns the cache's part of the transaction.
    fn multi(&mut self, conn: Conn, commands: &[&[&str]]) -> Txn {
        self.cluster.send(conn, "MULTI;TXN.ONCE id 9");
        commands.iter().for_each(|args| self.send(conn, args));
        self.send(conn, &["EXEC"]);
        let Some((_, Effect::Commit(_, request))) = self.cluster.effects.pop() else {
            panic!("no commit: {}", self.cluster.output(conn))
        };
        let steps = request.commands[1..].iter().map(|(db, args)| Step::any_command(*db, args).unwrap());
        let mut txn = Txn::new(vec![], steps.collect(), vec![]);
        txn.allow_scripts(request.scripts);
        txn
    }

    /// Has the leader on `member` run the scripts, and returns what the leader would propose.
    fn evaluate(&mut self, member: usize, txn: Txn) -> Txn {
        self.cluster.step(member, Input::Prepare(ID, txn));
        self.carry_out(0, &mut |_| ());
        self.propose()
    }

    fn propose(&mut self) -> Txn {
        let Some((member, Effect::Prepared(id, txn))) = self.cluster.effects.pop() else {
            panic!("nothing is prepared")
        };
        self.log.replica.reclaim();
        self.cluster.step(member, Input::Proposed(id));
        txn
    }

    /// Applies the success branch, and has every member deliver its messages. Returns the replies.
    fn apply(&mut self, txn: &Txn) -> Result<String, TxnError> {
        let stamp = Stamp { now_ms: self.cluster.now.as_millis(), seed: 7 };
        let results = self.log.replica.commit(txn, true, stamp).map_err(|failed| match failed {
            FailedStep::Rejected(error) => error,
            FailedStep::Command(reason) => panic!("{reason}"),
        })?;
        for member in 0..3 {
            self.cluster.step(
                member,
                Input::Published(
                    GroupId(0),
                    Commit::new(txn.clone(), true, stamp, ReplyPolicy::Discard).publications(),
                ),
            );
        }
        let replies = Vec::from_iter(results.into_iter().flat_map(|result| result.reply));
        Ok(String::from_utf8_lossy(&replies).replace("\r\n", " ").trim_end().to_owned())
    }
}

#[test]
fn a_script_runs_between_the_other_commands_and_takes_effect_only_with_the_entry() {
    let mut sim = start();
    let [conn, reader] = [1, 2].map(|member| sim.connect(member, 9));
    let script = "redis.call('set', 'undeclared', ARGV[1]) return redis.call('incrby', KEYS[1], 10)";
    let commands: [&[&str]; 6] = [
        &["INCR", "n"],
        &["EVAL", script, "1", "n", "x"],
        &["EVAL", "redis.call('incr', 'n') return redis.error_reply('NO thanks')", "0"],
        &["GET", "n"],
        &["SELECT", "0"],
        &["SET", "page", "new"],
    ];
    let txn = sim.multi(conn, &commands);
    let txn = sim.evaluate(0, txn);
    assert!(!format!("{txn:?}").contains("redis.call"), "the log has no Lua");
    sim.check(reader, "MGET n undeclared", "*2 $1 1 $-1");

    assert_eq!(sim.apply(&txn).unwrap(), ":2 :12 -NO thanks $2 13 +OK");
    sim.check(reader, "MGET n undeclared", "*2 $2 13 $1 x");
    sim.check(reader, "SELECT 0;GET page", "+OK $3 new");
}

#[test]
fn a_replica_makes_the_random_choices_that_the_script_has_seen() {
    let mut sim = start();
    let reader = sim.connect(0, 9);
    let members = String::from_iter((0..1000).map(|n| format!(" m{n}")));
    sim.log.write(&format!("SADD set{members}"), sim.cluster.now);
    let script = "redis.call('set', 'taken', redis.call('spop', 'set'))";
    let txn = sim.evaluate(0, unattended(None, &[&["SPOP", "set"], &["EVAL", script, "0"]]));
    sim.apply(&txn).unwrap();
    let check = "return {redis.call('scard', 'set'), redis.call('sismember', 'set', redis.call('get', 'taken'))}";
    assert_eq!(sim.eval(reader, check), "*2 :998 :0");
}

#[test]
fn an_outcome_is_rejected_if_an_undeclared_key_has_changed_since_the_script_read_it() {
    for (meanwhile, expected) in [("SET other 5", Ok(String::new())), ("SET n 5", Err(TxnError::Stale))] {
        let mut sim = start();
        let txn = unattended(None, &[&["EVAL", "redis.call('set', 'copy', redis.call('get', 'n'))", "0"]]);
        let txn = sim.evaluate(0, txn);
        sim.log.write(meanwhile, sim.cluster.now);
        assert_eq!(sim.apply(&txn), expected, "{meanwhile}");
    }
}

#[test]
fn a_failure_does_not_count_if_a_key_has_changed_since_the_script_read_it() {
    for (meanwhile, expected) in [("SET other 5", TxnError::ScriptFailed), ("SET job 5", TxnError::Stale)] {
        let mut sim = start();
        let txn = sim.evaluate(0, unattended(None, &[&["EVAL", "assert(redis.call('get', 'job'))", "0"]]));
        sim.log.write(meanwhile, sim.cluster.now);
        assert_eq!(sim.apply(&txn), Err(expected), "{meanwhile}");
    }
}

#[test]
fn a_vote_is_rejected_if_a_key_of_the_script_has_expired_or_cannot_be_locked() {
    let vote = |txn: &Txn| Txn { prepare: Some(Prepare { id: 1, deadline_ms: 1, waits: false }), ..txn.clone() };
    let mut sim = start();
    let now_ms = sim.cluster.now.as_millis();
    sim.log.write("PEXPIRE n 50", sim.cluster.now);
    let txn = sim.evaluate(0, unattended(None, &[&["EVAL", "redis.call('incr', 'n')", "0"]]));
    assert!(vote(&txn).keys().any(|(db, key)| db == 9 && key == "n"));
    assert_eq!(sim.log.replica.check(&vote(&txn), true, now_ms + 10), Ok(()));
    assert_eq!(sim.log.replica.check(&vote(&txn), true, now_ms + 100), Err(TxnError::Stale));

    let txn = sim.evaluate(0, unattended(None, &[&["EVAL", "redis.call('dbsize')", "0"]]));
    assert_eq!(sim.log.replica.check(&txn, true, now_ms), Ok(()));
    assert_eq!(sim.log.replica.check(&vote(&txn), true, now_ms), Err(TxnError::SpansGroups));
}

#[test]
fn an_unattended_script_that_fails_takes_its_transaction_along() {
    let rules: Rules = "~n +@all".parse().unwrap();
    for (script, reason) in [
        (["EVAL", "redis.call('incr', 'n') error('broken')"], "broken"),
        (["EVAL", "not lua"], "Error compiling"),
        (["EVALSHA", "0000000000000000000000000000000000000000"], "NOSCRIPT"),
        (["FCALL", "missing"], "Function not found"),
        (["EVAL", "redis.call('set', 'secret', 1)"], "can't access at least one of the keys"),
        (["EVAL", "redis.call('set', 'n', string.rep('x', 5e6))"], "may have 4 MiB"),
    ] {
        let mut sim = start();
        let reader = sim.connect(0, 9);
        let txn = sim.evaluate(0, unattended(Some(&rules), &[&["INCR", "n"], &[script[0], script[1], "0"]]));
        assert_eq!(sim.apply(&txn), Err(TxnError::ScriptFailed), "{script:?}");
        assert_has(format!("{txn:?}"), reason);
        assert_eq!(sim.log.replica.check(&txn, false, 0), Ok(()), "a failed guard goes first");
        sim.check(reader, "GET n", "$1 1");
    }
}

#[test]
fn a_full_store_rejects_the_outcome_and_does_not_fail_the_script() {
    let mut sim = start();
    for (script, expected) in
        [("redis.call('set', 'k', 1)", Err(TxnError::OutOfMemory)), ("redis.call('del', 'n')", Ok(()))]
    {
        let txn = sim.evaluate(0, Txn { bytes_max: 1, ..unattended(None, &[&["EVAL", script, "0"]]) });
        assert_eq!(sim.apply(&txn).map(drop), expected, "{script}");
    }
}

#[test]
fn a_script_is_stopped_after_a_second_but_not_for_a_pause_of_the_process() {
    let script = "redis.call('incr', 'n') redis.log(redis.LOG_WARNING, 'waits') for i = 1, 1e5 do end";
    for (is_paused, expected) in [(true, Ok(String::new())), (false, Err(TxnError::ScriptFailed))] {
        let mut sim = start();
        sim.cluster.step(0, Input::Prepare(ID, unattended(None, &[&["EVAL", script, "0"]])));
        sim.while_running(|cluster| {
            if is_paused {
                cluster.now = cluster.now.after(Nanos::from_secs(3));
            }
            cluster.advance(if is_paused { 10 } else { 1200 });
        });
        let txn = sim.propose();
        assert_eq!(sim.apply(&txn), expected);
    }
}

#[test]
fn the_next_round_waits_until_the_store_has_the_transaction() {
    let mut sim = start();
    let conn = sim.connect(0, 9);
    sim.cluster.step(0, Input::Prepare(ID, unattended(None, &[&["EVAL", "redis.call('incr', 'n')", "0"]])));
    sim.send(conn, &["EVAL", "return redis.call('incr', 'n')", "0"]);
    sim.carry_out(0, &mut |_| ());
    sim.cluster.advance(200);
    assert!(matches!(sim.cluster.effects[..], [(0, Effect::Prepared(..))]));
    let txn = sim.propose();
    sim.apply(&txn).unwrap();
    assert_eq!(sim.output(conn), ":3");
}

#[test]
fn a_script_has_the_permissions_of_the_client_and_stays_known_to_it_under_a_new_leader() {
    let mut sim = start();
    sim.cluster.set_users(true, &[user("a", "~n +@all")]);
    let conn = sim.cluster.log_in(1, "a");
    sim.check(conn, "SELECT 9", "+OK");
    let loaded = sim.call(conn, &["SCRIPT", "LOAD", "return redis.call('incr', ARGV[1])"]);
    let sha = loaded.strip_prefix("$40 ").unwrap();
    sim.cluster.elect(2);
    let txn = sim.multi(conn, &[&["EVALSHA", sha, "0", "n"], &["EVALSHA", sha, "0", "secret"]]);
    let txn = sim.evaluate(2, txn);
    assert_has(sim.apply(&txn).unwrap(), ":2 -ERR The user executing the script can't access");
    assert_eq!(txn.denied_key(&"~n +@all".parse().unwrap()), None);
    assert_eq!(txn.denied_key(&"~n +@all -evalsha".parse().unwrap()).unwrap(), "EVALSHA");
}

#[test]
fn messages_leave_with_the_entry_and_in_the_order_of_the_steps() {
    let mut sim = start();
    let subscriber = sim.connect(2, 0);
    sim.check(subscriber, "SUBSCRIBE c", "*3 $9 subscribe $1 c :1");
    let messages =
        |texts: &[&str]| Vec::from_iter(texts.iter().map(|it| format!("*3 $7 message $1 c $1 {it}"))).join(" ");

    let script = ["EVAL", "redis.call('publish', 'c', 2)", "0"];
    let txn = sim.evaluate(0, unattended(None, &[&["PUBLISH", "c", "1"], &script, &["PUBLISH", "c", "3"]]));
    assert_eq!(sim.output(subscriber), "");
    sim.apply(&txn).unwrap();
    assert_eq!(sim.output(subscriber), messages(&["1", "2", "3"]));

    // Without a script there is no speculation, and the database does not matter.
    let mut txn = unattended(None, &[&["INCR", "n"]]);
    txn.success.insert(0, Step::any_command(0, &["PUBLISH", "c", "4"].map(Bytes::from)).unwrap());
    assert_eq!(sim.apply(&txn).unwrap(), ":2");
    assert_eq!(sim.output(subscriber), messages(&["4"]));
    assert_eq!(txn.denied_key(&"~* &other +@all".parse().unwrap()).unwrap(), "c");
}

#[test]
fn a_script_without_permission_or_without_speculation_is_rejected() {
    let mut sim = start();
    let txn = unattended(None, &[&["EVAL", "return 1", "0"]]);
    assert_eq!(sim.apply(&txn), Err(TxnError::Stale));
    assert_eq!(sim.apply(&Txn { scripts: None, ..txn.clone() }), Err(TxnError::ScriptNotAllowed));
    assert_eq!(sim.apply(&Txn { failure: txn.success.clone(), ..txn }), Err(TxnError::ScriptNotAllowed));
}
