//! Pipelines of several connections in one request.

use triune_cache::internal::{Batch, Budget, End, Replies, Splices};
use triune_cache::testing::server::{DurableRequest, DurableResult, Effect, Input};
use triune_cache::testing::{Durable, ReplyPolicy, Stamp};

use crate::cluster::{Cluster, Conn};

/// A leader with one request in flight, behind which the next ones gather.
struct Busy {
    cluster: Cluster,
    state: Durable,
    ahead: (u64, Batch),
}

impl Busy {
    fn new(first: &str) -> Self {
        let mut busy =
            Self { cluster: Cluster::new().holding_log(), state: Durable::default(), ahead: Default::default() };
        busy.send(first);
        [busy.ahead] = busy.requests();
        busy
    }

    fn send(&mut self, commands: &str) -> Conn {
        let conn = self.cluster.connect(0);
        self.cluster.check(conn, "SELECT 8", "+OK");
        self.cluster.send(conn, commands);
        conn
    }

    #[track_caller]
    fn requests<const N: usize>(&mut self) -> [(u64, Batch); N] {
        use DurableRequest::{Read, TryRead, Write};
        let requests = self.cluster.effects.drain(..).filter_map(|(_, effect)| match effect {
            Effect::Durable(call, _, Write(batch) | Read(batch) | TryRead(batch)) => Some((call, batch)),
            _ => None,
        });
        requests.collect::<Vec<_>>().try_into().unwrap()
    }

    /// Ends the request ahead, and returns the one that has gathered.
    fn release(&mut self) -> (u64, Batch) {
        let [] = self.requests();
        self.run(self.ahead.clone());
        let [shared] = self.requests();
        shared
    }

    fn run(&mut self, (call, batch): (u64, Batch)) {
        let replies = self.state.apply(&batch, Stamp { now_ms: 1, seed: 1 }, ReplyPolicy::Collect);
        self.answer(call, DurableResult::Replies(replies));
    }

    fn answer(&mut self, call: u64, result: DurableResult) {
        self.cluster.step(0, Input::Durable(call, result));
    }

    fn outputs<const N: usize>(&mut self, conns: [Conn; N]) -> [String; N] {
        conns.map(|conn| self.cluster.output(conn))
    }
}

#[test]
fn waiting_pipelines_share_one_request_and_each_gets_its_own_replies() {
    let mut busy = Busy::new("SET n 10");
    let conns = ["INCR n;GET n", "LPUSH n x", "INCR n;INCR n;INCR n"].map(|commands| busy.send(commands));
    let shared = busy.release();
    busy.run(shared);
    let [first, second, third] = busy.outputs(conns);
    assert_eq!([first, third], [":11 $2 11", ":12 :13 :14"]);
    assert!(second.starts_with("-WRONGTYPE"));

    let mut busy = Busy::new("GET n");
    let conns = ["GET a;EXISTS a", "TTL a"].map(|commands| busy.send(commands));
    let shared = busy.release();
    busy.run(shared);
    assert_eq!(busy.outputs(conns), ["$-1 :0", ":-2"]);
}

#[test]
fn a_batch_that_ends_early_runs_each_remaining_command_once() {
    let mut busy = Busy::new(&format!("RPUSH long {}", "x".repeat(60_000)));
    let pops = "LMOVE long long LEFT LEFT;".repeat(20);
    let [early, cut, late] = ["INCR n", &format!("{pops}INCR n"), "INCR n"].map(|commands| busy.send(commands));
    let shared = busy.release();
    busy.run(shared);
    let [alone] = busy.requests();
    busy.run(alone);
    assert_eq!(busy.outputs([early, late]), [":1", ":2"]);
    assert_eq!(busy.cluster.output(cut).matches("$60000").count(), 18);
    let [rest] = busy.requests();
    busy.run(rest);
    let output = busy.cluster.output(cut);
    assert!(output.matches("$60000").count() == 2 && output.ends_with(":3"));
}

#[test]
fn what_one_part_may_have_caused_is_not_the_result_of_the_others() {
    let moved = DurableResult::Replies(Replies { end: End::TryAgain, ..Replies::default() });
    for result in [moved, DurableResult::Rejected("MISCONF full".into())] {
        let mut busy = Busy::new("SET a 1");
        let conns @ [_, _, gone] = ["SET b 1", "DEL a", "DEL a"].map(|commands| busy.send(commands));
        let (shared, _) = busy.release();
        busy.cluster.step(0, Input::Closed(gone.1));
        busy.answer(shared, result);
        let [(rejected, _), deletion] = busy.requests();
        busy.answer(rejected, DurableResult::Rejected("MISCONF full".into()));
        busy.run(deletion);
        assert_eq!(busy.outputs(conns), ["-MISCONF full", ":1", "CLOSED"]);
    }
}

#[test]
fn an_unknown_outcome_closes_every_connection_of_the_request() {
    let mut busy = Busy::new("SET a 1");
    let conns = ["INCR n", "INCR n"].map(|commands| busy.send(commands));
    let (shared, _) = busy.release();
    assert!(busy.cluster.nodes[0].server.callers_of(shared).eq(conns.map(|conn| conn.1)));
    busy.answer(shared, DurableResult::Unknown);
    assert_eq!(busy.outputs(conns), ["CLOSED", "CLOSED"]);
    let [] = busy.requests();
}

#[test]
fn the_write_of_a_client_that_has_left_is_not_sent() {
    let mut busy = Busy::new("SET a 1");
    let [gone, stays] = ["INCR n", "INCR n"].map(|commands| busy.send(commands));
    busy.cluster.step(0, Input::Closed(gone.1));
    let shared = busy.release();
    busy.run(shared);
    assert_eq!(busy.cluster.output(stays), ":1");
}

#[test]
fn a_write_waits_neither_for_a_slow_request_nor_behind_a_later_transaction() {
    let mut busy = Busy::new("SET a 1");
    busy.send("INCR n");
    busy.cluster.advance(10);
    let [_] = busy.requests();

    let conns = ["INCR n", "MULTI;INCR n;HGET h f;EXEC"].map(|commands| busy.send(commands));
    busy.requests::<2>().into_iter().for_each(|request| busy.run(request));
    assert_eq!(busy.outputs(conns), [":1", "+OK +QUEUED +QUEUED *2 :2 $-1"]);
}

#[test]
fn other_protocols_other_databases_long_reads_and_a_followers_writes_are_not_joined() {
    let mut busy = Busy::new("GET a");
    for commands in ["GET a", "SELECT 9;GET a", "HELLO 3;GET a", "KEYS *", "KEYS *"] {
        busy.send(commands);
    }
    busy.cluster.advance(10);
    busy.requests::<5>();
    for _ in 0..3 {
        let conn = busy.cluster.connect(1);
        busy.cluster.send(conn, "SELECT 8;INCR n");
    }
    busy.requests::<3>();
}

#[test]
fn a_pipeline_that_writes_and_reads_fields_has_its_own_entry() {
    let mut busy = Busy::new("SET a 1");
    for commands in ["SET a 2;HMGET h f", "HGET h f;SET a 3"] {
        busy.send(commands);
        let [_] = busy.requests();
    }
}

/// The reply to a `GET` of a string of 20,000 bytes that ends with `last`, as `Cluster::output` shows it.
fn large_reply(last: char) -> String {
    format!("$20000 {}{last}", "\0".repeat(19_999))
}

/// Takes the output, and returns it with the number of its bytes that are not copies.
fn spliced_output(cluster: &mut Cluster, conn: Conn) -> (String, usize) {
    let mut buffer = Vec::new();
    let mut splices = Splices::default();
    cluster.nodes[0].server.take_spliced_output(conn.1, &mut buffer, &mut splices);
    let text = String::from_utf8(splices.flatten(buffer)).unwrap();
    (text.replace("\r\n", " ").trim_end().to_owned(), splices.bytes())
}

#[test]
fn a_shared_read_copies_no_large_string_and_a_later_write_does_not_change_its_replies() {
    let mut busy = Busy::new("SETRANGE a 19999 a;SETRANGE b 19999 b");
    busy.run(busy.ahead.clone());
    busy.send("GET ahead");
    [busy.ahead] = busy.requests();
    let conns = ["GET a;EXISTS a;GET b", "GET c", "GET b", "CLIENT REPLY SKIP;GET a;PING"].map(|it| busy.send(it));
    let (call, batch) = busy.release();
    let replies = busy.state.read(&batch, 1, &mut { Budget::UNLIMITED }).unwrap();
    busy.answer(call, DurableResult::Replies(replies));
    busy.send("SETRANGE b 19999 x");
    let [write] = busy.requests();
    busy.run(write);

    let [a, b] = ['a', 'b'].map(large_reply);
    let expected = [(format!("{a} :1 {b}"), 40_000), ("$-1".into(), 0), (b, 20_000), ("+PONG".into(), 0)];
    assert!(conns.map(|conn| spliced_output(&mut busy.cluster, conn)) == expected);
}

#[test]
fn a_large_string_is_not_copied_but_counts_for_its_connection() {
    let mut cluster = Cluster::new();
    let conn = cluster.connect(0);
    cluster.check(conn, "SETRANGE a 19999 a", ":20000");
    cluster.send(conn, "GET a;GET a;GET a;GET a");
    cluster.deliver();
    assert!(cluster.usage(0).clients >= 80_000);
    assert!(spliced_output(&mut cluster, conn) == (['a'; 4].map(large_reply).join(" "), 80_000));
}

#[test]
fn the_pipelined_transactions_of_several_connections_share_one_entry() {
    let mut busy = Busy::new("SET n 10");
    let two = "MULTI;INCR n;LPUSH n x;EXEC;GET n;MULTI;INCR n;EXEC";
    let conns = [two, "INCR n", "MULTI;DEL n;EXEC;MULTI;GET n;EXEC"].map(|commands| busy.send(commands));
    let shared = busy.release();
    busy.run(shared);
    let [first, second, third] = busy.outputs(conns);
    assert!(first.starts_with("+OK +QUEUED +QUEUED *2 :11 -WRONGTYPE"), "{first}");
    assert!(first.ends_with(" $2 11 +OK +QUEUED *1 :12"), "{first}");
    assert_eq!([second, third], [":13", "+OK +QUEUED *1 :1 +OK +QUEUED *1 $-1"]);
}

#[test]
fn a_transaction_that_is_not_plain_ends_the_entry() {
    let plain = "MULTI;INCR n;EXEC";
    for odd in ["INCR n;INCR", "INCR n;SELECT 9", "INCR n;PUBLISH c m", "INCR n;MULTI", "INCR n;DISCARD", "BLPOP q 0"] {
        let (_, batch) = Busy::new(&format!("{plain};{plain};MULTI;{odd};EXEC;{plain}")).ahead;
        assert_eq!(batch.sections.len(), 2, "{odd}");
    }
}

#[test]
fn pipelined_transactions_that_only_read_need_no_entry() {
    let mut busy = Busy::new("SET n 10");
    busy.run(busy.ahead.clone());
    let conn = busy.send("MULTI;GET n;EXISTS a;EXEC;STRLEN n;MULTI;GET a;EXEC;MULTI;INCR n;EXEC");
    assert!(matches!(busy.cluster.effects[..], [(_, Effect::Durable(_, _, DurableRequest::TryRead(_)))]));
    for _ in ["the reads", "the write"] {
        let [request] = busy.requests();
        busy.run(request);
    }
    let replies = "+OK +QUEUED +QUEUED *2 $2 10 :0 :2 +OK +QUEUED *1 $-1 +OK +QUEUED *1 :11";
    assert_eq!(busy.cluster.output(conn), replies);
}

#[test]
fn pipelined_transactions_that_are_a_long_read_together_run_one_by_one() {
    let mut busy = Busy::new("SET n 10");
    busy.run(busy.ahead.clone());
    let conn = busy.send("MULTI;GET n;EXEC;MULTI;STRLEN n;EXEC");
    let [(call, _)] = busy.requests();
    busy.answer(call, DurableResult::Replies(Replies::default()));
    for _ in ["GET", "STRLEN"] {
        let [request] = busy.requests();
        busy.run(request);
    }
    assert_eq!(busy.cluster.output(conn), "+OK +QUEUED *1 $2 10 +OK +QUEUED *1 :2");
}

#[test]
fn a_key_with_a_waiter_ends_the_entry_of_pipelined_transactions() {
    let mut busy = Busy::new("BLPOP q 0");
    busy.run(busy.ahead.clone());
    busy.send("MULTI;INCR n;EXEC;MULTI;INCR n;EXEC;MULTI;LPUSH q x;EXEC;RPOP q");
    let [(_, batch)] = busy.requests();
    assert_eq!(batch.sections.len(), 2);
}

#[test]
fn each_pipelined_transaction_gets_its_own_rejection() {
    let mut busy = Busy::new("GET n");
    let conn = busy.send("MULTI;INCR n;EXEC;MULTI;DEL n;EXEC");
    for _ in ["both", "the first"] {
        let [(call, _)] = busy.requests();
        busy.answer(call, DurableResult::Rejected("MISCONF full".into()));
    }
    let [deletion] = busy.requests();
    busy.run(deletion);
    let aborted = "+OK +QUEUED -EXECABORT Transaction discarded because of:";
    assert_eq!(busy.cluster.output(conn), format!("{aborted} MISCONF full +OK +QUEUED *1 :0"));

    let conn = busy.send("MULTI;INCR n;EXEC;MULTI;DEL big;EXEC;MULTI;INCR n;EXEC");
    let [(call, batch)] = busy.requests();
    let set = format!("SET big {}\r\n", "x".repeat(50_000));
    busy.state.apply(
        &Batch { db: 8, commands: set.into(), ..Batch::default() },
        Stamp { now_ms: 1, seed: 1 },
        ReplyPolicy::Discard,
    );
    busy.run((call, Batch { bytes_max: 20_000, ..batch }));
    let output = busy.cluster.output(conn);
    assert!(output.starts_with(&format!("{aborted} OOM")), "{output}");
    assert!(output.ends_with("+OK +QUEUED *1 :1 +OK +QUEUED *1 :1"), "{output}");
}

#[test]
fn transactions_behind_an_early_end_run_once_and_in_order() {
    let mut busy = Busy::new("GET n");
    busy.state.set_work_max(16 * 5_000);
    let conn = busy.send(&"MULTI;INCR n;EXEC;".repeat(7));
    let mut entries = 0;
    while !busy.cluster.effects.is_empty() {
        let [request] = busy.requests();
        busy.run(request);
        entries += 1;
    }
    let replies: Vec<_> = (1..=7).map(|n| format!("+OK +QUEUED *1 :{n}")).collect();
    assert_eq!(busy.cluster.output(conn), replies.join(" "));
    assert!((2..7).contains(&entries), "{entries} entries");
}

#[test]
fn a_long_batch_that_is_rejected_or_ends_early_is_followed_by_short_ones() {
    let commands = |batch: &Batch| batch.commands.iter().filter(|byte| **byte == b'*').count();
    let ends_early = DurableResult::Replies(Replies { bytes: b"+OK\r\n".into(), ends: vec![5], ..Replies::default() });
    for (result, output) in [(DurableResult::Rejected("TRYAGAIN".into()), ""), (ends_early, "+OK")] {
        let mut busy = Busy::new("GET n");
        let conn = busy.send(&format!("SET k {};", "v".repeat(100)).repeat(1_000));
        let [(call, batch)] = busy.requests();
        assert_eq!(commands(&batch), 1_000);
        busy.answer(call, result);
        assert_eq!(busy.cluster.output(conn), output);
        for count in [128, 256, 512] {
            let [request] = busy.requests();
            assert_eq!(commands(&request.1), count);
            busy.run(request);
        }
    }
}

#[test]
fn the_replies_to_the_reads_of_a_long_pipeline_are_bounded() {
    let mut busy = Busy::new(&format!("SET k {}", "v".repeat(10_000)));
    busy.run(busy.ahead.clone());
    for (first, replies_max) in [("SET a 1", 128), ("GET a", 420)] {
        let conn = busy.send(&format!("{first};{}", "GET k;".repeat(2_000)));
        let [request] = busy.requests();
        busy.run(request);
        let replies = busy.cluster.output(conn).matches("$10000").count();
        assert!((128..=replies_max).contains(&replies), "{replies} replies behind {first}");
        busy.cluster.step(0, Input::Closed(conn.1));
        busy.cluster.effects.clear();
    }
}
