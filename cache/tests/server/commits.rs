//! Transactions that go to the embedder. The test plays it.

use bytes::Bytes;
use triune_cache::testing::server::{CommitRequest, DurableResult, Effect, Input, Settings};
use triune_cache::testing::{Durable, Stamp};
use triune_cache::txn::{Step, Txn, TxnId};
use triune_cache::{End, Mode, Replies};

use crate::access::user;
use crate::cluster::{Cluster, Conn, Node};
use crate::near::{settings, start};
use crate::read_through::load;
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

    /// Has the owner evaluate the commands of a request.
    fn prepare(&mut self, request: CommitRequest) {
        let steps = request.commands.iter().map(|(db, args)| Step::command(*db, args).unwrap()).collect();
        let txn = Txn { watches: request.watches, tracker: request.tracker, ..Txn::new(vec![], steps, vec![]) };
        self.step(0, Input::Prepare(TxnId(1), txn));
    }

    /// Applies the transaction that the owner has prepared, and returns its replies if its watches held.
    #[track_caller]
    fn conclude(&mut self) -> Option<Vec<Bytes>> {
        let Some((0, Effect::Prepared(id, txn))) = self.effects.pop() else { panic!("nothing is prepared") };
        let (mut durable, stamp) = (Durable::default(), Stamp { now_ms: 0, seed: 0 });
        let held = durable.compares_hold(&txn, stamp.now_ms);
        let results = durable.commit(&txn, held, stamp).unwrap();
        self.step(0, Input::Conclude(id, Some(held)));
        held.then(|| results.into_iter().map(|result| result.reply).collect())
    }
}

fn describe(request: &CommitRequest) -> String {
    let line = |(db, args): &(u8, Vec<Bytes>)| format!("{db} {}", args.join(&b' ').escape_ascii());
    request.commands.iter().map(line).collect::<Vec<_>>().join("; ")
}

#[test]
fn data_and_other_stores_are_committed_together_and_the_rest_follows_in_place() {
    let mut cluster = Cluster::new();
    let (conn, subscriber) = (cluster.connect(1), cluster.connect(2));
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
    let request = cluster.commit(conn, "MULTI;DEL a;SELECT 0;DEL a;EXEC", echo);
    assert_eq!(describe(&request), "8 DEL a; 0 DEL a", "both classes");
}

#[test]
fn a_refusal_is_an_error_and_an_unknown_outcome_closes_the_connection() {
    let mut cluster = Cluster::new();
    let aborted = "-EXECABORT Transaction discarded because of: ERR no";
    for (commands, null, error) in [("KV.DEL k", "$-1", "-ERR no"), ("MULTI;KV.DEL k;EXEC", "*-1", aborted)] {
        let conn = cluster.connect(1);
        cluster.commit(conn, commands, failed_guard);
        cluster.expect(conn, null);
        cluster.commit(conn, commands, |_| DurableResult::Refused("ERR no".into()));
        cluster.expect(conn, error);
        cluster.commit(conn, &format!("{commands};PING"), |_| DurableResult::Unknown);
        cluster.expect(conn, "CLOSED");
    }
}

#[test]
fn a_transaction_with_a_command_that_does_not_fit_is_not_sent() {
    let mut cluster = Cluster::new();
    let (conn, of_cluster) = (cluster.connect(0), cluster.connect_as(0, Mode::Cluster));
    for (conn, command, error) in [
        (
            conn,
            "INCR n",
            "only GET, SET, DEL and UNLINK in the databases that --cache-memory-databases names, not 'incr'",
        ),
        (conn, "SELECT 8;FLUSHALL", "not 'flushall'"),
        (conn, "EVAL return 0", "cannot contain 'eval'"),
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
    for (meanwhile, holds) in [("GET k", true), ("SET k 2", false), ("election", false)] {
        let mut cluster = Cluster::new();
        let (conn, other) = (cluster.connect(1), cluster.connect(0));
        assert!(cluster.commit(conn, "WATCH k;KV.GET row", echo).watches.is_empty());
        if meanwhile == "election" {
            cluster.elect(0)
        } else {
            cluster.send(other, meanwhile)
        }
        let request = cluster.commit(conn, "MULTI;SET k 1;SELECT 8;INCR n;EXEC", echo);
        cluster.prepare(request);
        assert_eq!(cluster.conclude(), holds.then(|| vec!["+OK\r\n".into(), ":1\r\n".into()]), "{meanwhile}");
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
    let (mut cluster, [writer, ..]) = start(&settings());
    let (conn, dropped) = (tracker(&mut cluster, 1, "NOLOOP"), ">2 $10 invalidate *1 $1 k");
    let other = tracker(&mut cluster, 2, "");
    cluster.check(other, "GET k", "_");
    let request = cluster.commit(conn, "MULTI;SET k 1;GET k;SELECT 8;DEL k;EXEC", echo);
    cluster.prepare(request);
    cluster.conclude();
    cluster.expect(conn, "*4 +SET +GET +OK +DEL");
    cluster.expect(other, dropped);
    cluster.check(writer, "DEL k", ":1");
    cluster.expect(conn, dropped);
}

#[test]
fn a_commit_loads_the_bound_keys_that_it_reads_and_does_not_write_them() {
    let (mut cluster, [conn, ..]) = start(&settings());
    let request = cluster.commit(conn, "MULTI;SET u:1 b;GET u:1;SELECT 8;DEL k;EXEC", echo);
    cluster.prepare(request);
    load(&mut cluster, 1, Some("a"));
    let replies = cluster.conclude().unwrap();
    assert!(replies[0].starts_with(b"-ERR this key is bound") && replies[1] == "$1\r\na\r\n", "{replies:?}");
}

#[test]
fn a_member_that_does_not_know_the_classes_yet_holds_a_commit_instead_of_refusing_it() {
    let mut cluster = Cluster::new();
    cluster.nodes[1] = Node::start_without_log(1, cluster.now, Settings::default());
    let conn = cluster.connect(1);
    cluster.check(conn, "MULTI;TXN.ONCE id 9;APPEND k v;EXEC", "+OK +QUEUED +QUEUED");
}
