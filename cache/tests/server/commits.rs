//! Transactions that go to the application, which the test simulates.

use bytes::Bytes;
use triune_cache::Mode;
use triune_cache::internal::txn::{Step, Txn};
use triune_cache::internal::{End, Replies};
use triune_cache::testing::server::{CommitRequest, DurableResult, Effect, Input};

use crate::access::user;
use crate::cluster::{Cluster, Conn, start};
use crate::tracking::tracker;

/// Answers each command with its name.
pub(crate) fn echo(request: &CommitRequest) -> DurableResult {
    let mut replies = Replies::default();
    for (_, args) in &request.commands {
        replies.bytes.extend([b"+", &*args[0], b"\r\n"].concat());
        replies.ends.push(replies.bytes.len());
    }
    DurableResult::Replies(replies)
}

fn failed_guard(_: &CommitRequest) -> DurableResult {
    DurableResult::Replies(Replies { end: End::WatchFailed, ..Replies::default() })
}

impl Cluster {
    /// Sends commands that end in a commit, and answers that. Returns the request.
    #[track_caller]
    fn commit(&mut self, conn: Conn, commands: &str, answer: fn(&CommitRequest) -> DurableResult) -> CommitRequest {
        self.send(conn, commands);
        self.deliver();
        self.output(conn);
        let Some((_, Effect::Commit(call, request))) = self.effects.pop() else { panic!("{commands} is no commit") };
        self.step(conn.0, Input::Durable(call, answer(&request)));
        request
    }

    /// Applies the cache's commands of a request, and returns their replies if its watches hold.
    fn apply_commit(&mut self, request: CommitRequest) -> Option<Vec<Bytes>> {
        let steps = request.commands.iter().filter_map(|(db, args)| Step::command(*db, args).ok()).collect();
        let txn = Txn { watches: request.watches, tracker: request.tracker, ..Txn::new(vec![], steps, vec![]) };
        let results = self.log.commit(&txn, self.now);
        self.replicate_log();
        results.map(|results| results.into_iter().map(|result| result.reply).collect())
    }
}

fn describe(request: &CommitRequest) -> String {
    let line = |(db, args): &(u8, Vec<Bytes>)| format!("{db} {}", args.join(&b' ').escape_ascii());
    request.commands.iter().map(line).collect::<Vec<_>>().join("; ")
}

#[test]
fn data_and_other_stores_are_committed_together_and_the_rest_follows_in_place() {
    let mut cluster = Cluster::new();
    let conn = cluster.connect(1);
    let subscriber = cluster.connect(2);
    cluster.check(subscriber, "SUBSCRIBE news", "*3 $9 subscribe $4 news :1");
    let body = "MULTI;TXN.ONCE id 9;PUBLISH news x;DEL a;SELECT 8;PING;INCR b;MQ.PRODUCE t k v;EXEC";
    let request = cluster.commit(conn, body, echo);
    assert_eq!(describe(&request), "0 TXN.ONCE id 9; 0 DEL a; 8 INCR b; 8 MQ.PRODUCE t k v");
    cluster.expect(conn, "*7 +TXN.ONCE :1 +DEL +OK +PONG +INCR +MQ.PRODUCE");
    cluster.expect(subscriber, "*3 $7 message $4 news $1 x");

    // If a guard fails, neither does `SELECT` take effect nor `PUBLISH`.
    cluster.commit(conn, &body.replace("SELECT 8", "SELECT 9"), failed_guard);
    cluster.expect(conn, "*-1");
    cluster.expect(subscriber, "");
}

#[test]
fn a_rejection_is_an_error_and_an_unknown_outcome_closes_the_connection() {
    let mut cluster = Cluster::new();
    let aborted = "-EXECABORT Transaction discarded because of: ERR no";
    for (commands, null, error) in [("KV.DEL k", "$-1", "-ERR no"), ("MULTI;KV.DEL k;EXEC", "*-1", aborted)] {
        let conn = cluster.connect(1);
        cluster.commit(conn, commands, failed_guard);
        cluster.expect(conn, null);
        cluster.commit(conn, commands, |_| DurableResult::Rejected("ERR no".into()));
        cluster.expect(conn, error);
        cluster.commit(conn, &format!("{commands};PING"), |_| DurableResult::Unknown);
        cluster.expect(conn, "CLOSED");
    }
}

#[test]
fn a_transaction_with_a_command_that_does_not_fit_is_not_sent() {
    let mut cluster = Cluster::new();
    let conn = cluster.connect(0);
    let of_cluster = cluster.connect_as(0, Mode::Cluster);
    for (conn, command, error) in [
        (conn, "SCRIPT LOAD return", "cannot contain 'script|load'"),
        (conn, "SOURCE.WAIT shop 10", "-ERR Command not allowed inside a transaction -EXECABORT"),
        (conn, "MQ.COMMIT group topic 0", "-ERR wrong number of arguments for 'mq.commit' command -EXECABORT"),
        (of_cluster, "DEL a;DEL b", "-CROSSSLOT"),
    ] {
        cluster.send(conn, &format!("MULTI;KV.DEL k;{command};EXEC"));
        let output = cluster.output(conn);
        assert!(output.contains(error), "{output}");
    }
    assert!(cluster.effects.is_empty());
}

#[test]
fn watches_go_with_the_transaction_but_not_with_a_command_before_it() {
    for (meanwhile, holds) in [("GET k", true), ("SET k 2", false), ("election", true)] {
        let mut cluster = Cluster::new();
        let conn = cluster.connect(1);
        let other = cluster.connect(0);
        assert!(cluster.commit(conn, "WATCH k;KV.GET row", echo).watches.is_empty());
        if meanwhile == "election" {
            cluster.elect(0)
        } else {
            cluster.send(other, meanwhile)
        }
        cluster.deliver();
        let request = cluster.commit(conn, "MULTI;SET k 1;KV.DEL row;INCR n;EXEC", echo);
        assert_eq!(
            cluster.apply_commit(request),
            holds.then(|| vec!["+OK\r\n".into(), ":1\r\n".into()]),
            "{meanwhile}"
        );
        assert!(cluster.commit(conn, "MULTI;KV.DEL row;EXEC", echo).watches.is_empty());
    }
}

#[test]
fn the_user_goes_along_and_a_guard_that_has_lost_its_right_fails_the_transaction() {
    let mut cluster = Cluster::new();
    cluster.set_users(true, &[user("a", "~* +@all")]);
    let conn = cluster.log_in(1, "a");
    assert_eq!(cluster.commit(conn, "KV.GET k", echo).by.unwrap().name, "a");
    cluster.check(conn, "MULTI;TXN.ONCE id 9;SET k 1", "+KV.GET +OK +QUEUED +QUEUED");
    cluster.set_users(true, &[user("a", "~* +@all -txn.once")]);
    cluster.send(conn, "EXEC");
    assert!(cluster.output(conn).starts_with("-EXECABORT Transaction discarded because of: NOPERM"));
    cluster.check(conn, "GET k", "$-1");
}

#[test]
fn a_commit_is_tracked_like_any_read_and_write() {
    let (mut cluster, [writer, ..]) = start();
    let conn = tracker(&mut cluster, 1, "NOLOOP");
    let dropped = ">2 $10 invalidate *1 $1 k";
    let other = tracker(&mut cluster, 2, "");
    cluster.check(other, "GET k", "_");
    let request = cluster.commit(conn, "MULTI;SET k 1;GET k;KV.DEL row;EXEC", echo);
    cluster.apply_commit(request);
    cluster.expect(conn, "*3 +SET +GET +KV.DEL");
    cluster.expect(other, dropped);
    cluster.check(writer, "DEL k", ":1");
    cluster.expect(conn, dropped);
}

const ABORTED: &str = "-EXECABORT Transaction discarded because of: ";

#[test]
fn txn_exec_commits_like_multi_and_exec() {
    let mut cluster = Cluster::new();
    let conn = cluster.connect(1);
    let body = "TXN.EXEC 3 TXN.ONCE id 9 2 DEL a 2 SELECT 8 1 PING 2 INCR b 4 MQ.PRODUCE t k v";
    cluster.commit(conn, body, failed_guard);
    cluster.expect(conn, "*-1");

    let request = cluster.commit(conn, body, echo);
    assert_eq!(describe(&request), "0 TXN.ONCE id 9; 0 DEL a; 8 INCR b; 8 MQ.PRODUCE t k v");
    cluster.expect(conn, "*6 +TXN.ONCE +DEL +OK +PONG +INCR +MQ.PRODUCE");
    assert_eq!(describe(&cluster.commit(conn, "TXN.EXEC 2 KV.GET k", echo)), "8 KV.GET k", "SELECT lasts");
    cluster.expect(conn, "*1 +KV.GET");
    cluster.check(conn, "EXEC", "-ERR EXEC without MULTI");
}

#[test]
fn txn_exec_takes_keys_of_any_slots_at_any_member_and_port() {
    let mut cluster = Cluster::new();
    for (member, mode) in [(0, Mode::Standalone), (1, Mode::Standalone), (0, Mode::Cluster), (1, Mode::Cluster)] {
        let conn = cluster.connect_as(member, mode);
        assert!(!cluster.commit(conn, "TXN.EXEC 3 SET a 1 2 INCR b 2 DEL a", echo).is_plain);
        cluster.expect(conn, "*3 +SET +INCR +DEL");
    }

    let conn = cluster.connect_as(1, Mode::Cluster);
    cluster.check(conn, "TXN.EXEC 3 MOVE a 1", &format!("{ABORTED}ERR MOVE is not allowed in cluster mode"));
    cluster.commit(conn, "TXN.EXEC 3 TXN.ONCE id 9 2 DEL a 2 DEL b", echo);
    cluster.expect(conn, "*3 +TXN.ONCE +DEL +DEL");
    cluster.send(conn, "COMMAND INFO txn.exec");
    assert!(cluster.output(conn).contains(" :1 :1 :1 "), "some cluster clients need a key to choose a member");
}

#[test]
fn a_malformed_txn_exec_gets_one_error_and_changes_nothing() {
    let mut cluster = Cluster::new();
    let conn = cluster.connect(0);
    for (rest, reason) in [
        ("GET k", "ERR expected the number of words of the next command, but found 'GET'"),
        ("0 PING", "ERR expected the number of words of the next command, but found '0'"),
        ("-1 PING", "ERR expected the number of words of the next command, but found '-1'"),
        ("3 GET k", "ERR the count 3 exceeds the number of words after it, 2"),
        ("1", "ERR the count 1 exceeds the number of words after it, 0"),
        ("1 GET", "ERR wrong number of arguments for 'get' command"),
        ("1 NOTHING", "ERR unknown command 'NOTHING'"),
        ("1 EXEC", "ERR 'exec' is not allowed inside TXN.EXEC"),
        ("2 WATCH k", "ERR 'watch' is not allowed inside TXN.EXEC"),
        ("3 TXN.EXEC 1 PING", "ERR 'txn.exec' is not allowed inside TXN.EXEC"),
        ("2 AUTH pw", "ERR Command not allowed inside a transaction"),
    ] {
        cluster.check(conn, &format!("TXN.EXEC 3 SET k 1 {rest};GET k"), &format!("{ABORTED}{reason} $-1"));
    }
    let rejected = "+OK -ERR Command not allowed inside a transaction \
                   -EXECABORT Transaction discarded because of previous errors. $-1";
    cluster.check(conn, "MULTI;TXN.EXEC 3 SET k 1;EXEC;GET k", rejected);
    assert!(cluster.effects.is_empty());
}

#[test]
fn txn_exec_needs_the_permissions_to_each_command_and_key() {
    let mut cluster = Cluster::new();
    cluster.set_users(true, &[user("a", "~a %W~w +@all -kv.put"), user("reader", "~* +@read +@transaction")]);
    let [conn, reader] = ["a", "reader"].map(|name| cluster.log_in(1, name));
    for (rest, reason) in [
        ("3 SET b 1", "No permissions to access a key"),
        ("2 GET w", "No permissions to access a key"),
        ("3 PUBLISH news x", "No permissions to access a channel"),
        ("3 KV.PUT k v", "User a has no permissions to run the 'kv.put' command"),
    ] {
        cluster.check(conn, &format!("TXN.EXEC 3 SET a 1 {rest}"), &format!("{ABORTED}NOPERM {reason}"));
    }
    cluster.commit(reader, "TXN.EXEC 2 GET a", echo);

    // Permissions that are lost while the commit is in flight do not turn its reply into an error.
    cluster.send(conn, "TXN.EXEC 2 KV.GET k");
    let Some((_, Effect::Commit(call, request))) = cluster.effects.pop() else { panic!("no commit") };
    assert_eq!(request.by.as_ref().unwrap().name, "a");
    cluster.set_users(true, &[user("a", "")]);
    cluster.step(1, Input::Durable(call, echo(&request)));
    cluster.expect(conn, "*1 +KV.GET");
}

#[test]
fn txn_exec_checks_and_ends_the_watches() {
    let mut cluster = Cluster::new();
    let conn = cluster.connect(1);
    cluster.check(conn, "WATCH k", "+OK");
    assert_eq!(cluster.commit(conn, "TXN.EXEC 2 INCR k", failed_guard).watches.len(), 1);
    cluster.expect(conn, "*-1");
    assert_eq!(cluster.commit(conn, "TXN.EXEC 2 INCR k", echo).watches, []);
}

#[test]
fn a_pause_of_writes_holds_a_txn_exec_only_if_it_writes() {
    let mut cluster = Cluster::new();
    let conn = cluster.connect(0);
    let operator = cluster.connect(0);
    cluster.check(operator, "CLIENT PAUSE 10000 WRITE", "+OK");
    cluster.commit(conn, "TXN.EXEC 2 GET k", echo);
    cluster.check(conn, "TXN.EXEC 2 INCR k", "*1 +GET");
    assert!(cluster.effects.is_empty());
    cluster.check(operator, "CLIENT UNPAUSE", "+OK");
    assert!(matches!(cluster.effects[..], [(_, Effect::Commit(..))]));
}

#[test]
fn monitor_shows_the_commands_of_a_txn_exec_but_not_its_arguments() {
    let mut cluster = Cluster::new();
    let conn = cluster.connect(0);
    let monitor = cluster.connect(0);
    cluster.check(monitor, "MONITOR", "+OK");
    cluster.commit(conn, "TXN.EXEC 2 GET k", echo);
    cluster.send(conn, "TXN.EXEC 2 AUTH secret");
    cluster.deliver();
    let shown = cluster.output(monitor);
    assert!(shown.contains(r#""GET" "k""#) && !shown.contains("secret"), "{shown}");
}

#[test]
fn a_repeat_does_not_publish_again() {
    let mut cluster = Cluster::new();
    let conn = cluster.connect(1);
    let subscriber = cluster.connect(2);
    cluster.check(subscriber, "SUBSCRIBE news", "*3 $9 subscribe $4 news :1");
    cluster.commit(conn, "MULTI;TXN.ONCE id 9;PUBLISH news x;EXEC", |request| match echo(request) {
        DurableResult::Replies(replies) => DurableResult::Repeated(replies),
        other => other,
    });
    cluster.deliver();
    cluster.expect(conn, "*2 +TXN.ONCE :0");
    assert_eq!(cluster.output(subscriber), "");
}

#[test]
fn an_invalid_select_aborts_a_transaction_across_stores() {
    let mut cluster = Cluster::new();
    let conn = cluster.connect(0);
    cluster.send(conn, "MULTI;KV.DEL k;SELECT 99;DEL k;EXEC");
    assert!(cluster.output(conn).contains(&format!("{ABORTED}REJECTED SELECT failed")));
    assert!(cluster.effects.is_empty());
}
