//! Commands in a healthy cluster, at the leader and at the other members.

use triune_cache::Mode;
use triune_cache::internal::{Command, End, ReadyKey, Replies};
use triune_cache::testing::server::{DurableResult, Effect, Input, UserResult};
use triune_sim::Rng;

use crate::cluster::{Cluster, FIRST_GROUP};

#[test]
fn a_pipeline_gets_the_same_replies_on_every_member_wherever_it_is_cut() {
    let input = b"SET a 1\r\n*2\r\n$4\r\nINCR\r\n$1\r\na\r\nPING\r\n\r\nSELECT 1\r\nGET a\r\nGET\r\nQUIT\r\nPING\r\n";
    let mut cluster = Cluster::new();
    for (member, cut) in (0..input.len()).flat_map(|cut| [(0, cut), (1, cut)]) {
        let conn = cluster.connect(member);
        cluster.send_bytes(conn, &input[..cut]);
        cluster.send_bytes(conn, &input[cut..]);
        cluster.expect(conn, "+OK :2 +PONG +OK $-1 -ERR wrong number of arguments for 'get' command +OK CLOSED");
    }
}

#[test]
fn a_transaction_mixes_data_and_connection_commands_and_honours_watches() {
    let mut cluster = Cluster::new();
    let one = cluster.connect(1);
    let two = cluster.connect(2);
    cluster.check(one, "MULTI;INCR a;SELECT 1;INCR a;PING", "+OK +QUEUED +QUEUED +QUEUED +QUEUED");
    cluster.check(one, "EXEC;WATCH a", "*4 :1 +OK :1 +PONG +OK");
    cluster.check(two, "SELECT 1;INCR a", "+OK :2");
    cluster.check(one, "MULTI;INCR a;EXEC", "+OK +QUEUED *-1");
    cluster.check(one, "WATCH a;MULTI;INCR a;BLPOP none 0;EXEC", "+OK +OK +QUEUED +QUEUED *2 :3 *-1");
}

#[test]
fn the_blocked_pops_of_a_member_are_served_in_order_time_out_and_end_with_their_connection() {
    let mut cluster = Cluster::new();
    let [gone, first, second, third, pusher] = [1, 1, 1, 1, 0].map(|member| cluster.connect(member));
    [gone, first, second, third].into_iter().for_each(|conn| cluster.check(conn, "BLPOP q 20", ""));
    cluster.step(gone.0, Input::HalfClosed(gone.1));
    cluster.expect(gone, "CLOSED");
    cluster.advance(19_990);
    cluster.check(pusher, "RPUSH q a b", ":2");
    cluster.check(pusher, "LLEN q", ":0");
    cluster.expect(first, "*2 $1 q $1 a");
    cluster.expect(second, "*2 $1 q $1 b");
    cluster.expect(third, "");
    cluster.advance(10);
    cluster.expect(third, "*-1");
}

#[test]
fn a_pop_does_not_miss_a_push_that_overtakes_its_answer() {
    let mut cluster = Cluster::new().holding_log();
    let conn = cluster.connect(1);
    cluster.check(conn, "SELECT 8;BLPOP q 1", "+OK");
    cluster.step(1, Input::DurableReady(FIRST_GROUP, Some(vec![ReadyKey { db: 8, key: "q".into(), elements: 1 }])));
    for _ in 0..2 {
        let Some((_, Effect::Durable(call, ..))) = cluster.effects.pop() else { panic!("the pop was not proposed") };
        let blocked = Replies { end: End::Blocked { timeout_ms: 1000 }, ..Replies::default() };
        cluster.step(1, Input::Durable(call, DurableResult::Replies(blocked)));
    }
    cluster.advance(1000);
    assert!(cluster.effects.is_empty());
    cluster.expect(conn, "*-1");
}

#[test]
fn a_message_reaches_subscribers_on_every_member() {
    let mut cluster = Cluster::new();
    let [local, remote, publisher] = [0, 1, 2].map(|member| cluster.connect(member));
    cluster.check(local, "SUBSCRIBE ch", "*3 $9 subscribe $2 ch :1");
    cluster.send(remote, "PSUBSCRIBE c*");
    assert_eq!(cluster.output(remote), "", "confirmed before the leader knew");
    cluster.expect(remote, "*3 $10 psubscribe $2 c* :1");
    cluster.check(publisher, "PUBLISH ch x;SPUBLISH ch y;PUBSUB NUMSUB ch;PUBSUB NUMPAT", ":2 :0 *2 $2 ch :1 :1");
    cluster.expect(local, "*3 $7 message $2 ch $1 x");
    cluster.check(remote, "PUNSUBSCRIBE", "*4 $8 pmessage $2 c* $2 ch $1 x *3 $12 punsubscribe $2 c* :0");
    cluster.check(publisher, "PUBLISH ch x", ":1");
}

#[test]
fn a_client_that_does_not_read_gets_bounded_output() {
    let mut cluster = Cluster::new();
    let [subscriber, client] = [0, 1].map(|member| cluster.connect(member));
    cluster.check(client, "SETRANGE big 99999 x", ":100000");
    cluster.send(client, &["GET big"; 3 * 128].join(";"));
    for _ in 0..3 {
        cluster.deliver();
        assert_eq!(cluster.output(client).matches('$').count(), 128);
    }
    cluster.send(subscriber, "SUBSCRIBE ch");
    let mut publish = Vec::new();
    triune_cache::internal::encode_request(&[b"PUBLISH", b"ch", &vec![0; 1 << 20]], &mut publish);
    cluster.send_bytes(client, &publish.repeat(34));
    cluster.expect(subscriber, "CLOSED");
    assert!(cluster.output(client).ends_with(":1 :0"));
}

#[test]
fn a_bulk_load_is_read_no_faster_than_the_log_takes_it() {
    let mut cluster = Cluster::new();
    let conn = cluster.connect(1);
    let mut set = Vec::new();
    triune_cache::internal::encode_request(&[b"SET", b"k", &vec![0; 600_000]], &mut set);
    cluster.send_bytes(conn, &set.repeat(3));
    assert_eq!(cluster.output(conn), "PAUSED");
    cluster.expect(conn, "+OK +OK +OK");
}

#[test]
fn the_cluster_port_redirects_and_rejects_several_slots() {
    let mut cluster = Cluster::new();
    let [leader, other] = [0, 1].map(|member| cluster.connect_as(member, Mode::Cluster));
    let cross_slot = "-CROSSSLOT Keys in request don't hash to the same slot";
    cluster.check(leader, "MSET foo 1 {foo}b 2;MGET a b", &format!("+OK {cross_slot}"));
    cluster.check(leader, "MULTI;GET a;GET b;EXEC", &format!("+OK +QUEUED +QUEUED {cross_slot}"));
    cluster.check(leader, "CLUSTER COUNTKEYSINSLOT 12182;SELECT 1", ":2 -ERR SELECT is not allowed in cluster mode");
    cluster.check(other, "GET foo;READONLY;GET foo;DEL foo", "-MOVED 12182 host:7000 +OK $1 1 -MOVED 12182 host:7000");
    cluster.check(leader, "MULTI;DEL foo", "+OK +QUEUED");
    cluster.elect(2);
    cluster.check(leader, "EXEC;EXEC", "-MOVED 12182 host:7002 -ERR EXEC without MULTI");
}

#[test]
#[ignore = "slow: .ci/run has it"]
fn no_sequence_of_server_commands_leaves_a_connection_waiting() {
    let mut names: Vec<_> = Command::rows()
        .filter(|command| !command.is_data() && command.group() != "scripting")
        .map(|command| command.name)
        .collect();
    names.extend(["multi", "exec", "incr"].repeat(8));
    let words = ["0", "3", "-1", "a", "*", "id", "type", "auth", "get", "99999999999999999999", "''"];
    let mut cluster = Cluster::new();
    let mut rng = Rng::new(1);
    for round in 0..2000 {
        let conn = cluster.connect_as(round % 3, if rng.coin() { Mode::Cluster } else { Mode::Standalone });
        let mut script = String::new();
        for _ in 0..8 {
            script += &rng.pick(&names).unwrap().replace('|', " ");
            (0..rng.below(5).saturating_sub(1)).for_each(|_| script += &format!(" {}", rng.pick(&words).unwrap()));
            script += ";";
        }
        cluster.send(conn, &format!("{script}QUIT"));
        let closed = (0..50).any(|_| {
            cluster.advance(100);
            let is_for_shell = |(_, effect): &mut (usize, Effect)| !matches!(effect, Effect::Durable(..));
            for (member, effect) in Vec::from_iter(cluster.effects.extract_if(.., is_for_shell)) {
                let input = match effect {
                    Effect::User(call, _) => Input::User(call, UserResult::Rejected("ERR no table".into())),
                    Effect::Commit(call, _) => Input::Durable(call, DurableResult::Rejected("ERR no stores".into())),
                    _ => continue,
                };
                cluster.step(member, input);
            }
            cluster.output(conn).ends_with("CLOSED")
        });
        assert!(closed, "{script}");
        cluster.step(conn.0, Input::Closed(conn.1));
    }
}

#[test]
fn a_half_closed_bulk_load_runs_to_its_end_although_the_log_is_slow() {
    let mut cluster = Cluster::new().holding_log();
    let conn = cluster.connect(1);
    cluster.send(conn, "SELECT 8;INCR a;PING;INCR a");
    for _ in 0..2 {
        cluster.advance(500);
        let Some((_, Effect::Durable(call, ..))) = cluster.effects.pop() else { panic!("a command was dropped") };
        let replies = Replies { bytes: b":1\r\n".to_vec(), ends: vec![4], ..Replies::default() };
        cluster.step(1, Input::Durable(call, DurableResult::Replies(replies)));
        cluster.step(1, Input::HalfClosed(conn.1));
    }
    cluster.expect(conn, "+OK :1 +PONG :1 CLOSED");
}

#[test]
fn a_publisher_waits_for_a_slow_link() {
    let mut cluster = Cluster::new();
    let [publisher, subscriber] = [0, 1].map(|member| cluster.connect(member));
    cluster.check(subscriber, "SUBSCRIBE ch", "*3 $9 subscribe $2 ch :1");
    let mut publish = Vec::new();
    triune_cache::internal::encode_request(&[b"PUBLISH", b"ch", &vec![0; 5 << 20]], &mut publish);
    cluster.send_bytes(publisher, &publish.repeat(3));
    assert_eq!(cluster.output(publisher), ":1 :1");
    cluster.expect(publisher, ":1");
}
