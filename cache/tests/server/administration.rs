//! `CONFIG`, keyspace notifications, statistics, and the commands that control other clients.

use triune_cache::Mode;
use triune_cache::internal::Command;
use triune_cache::testing::server::{Effect, Input, Member, Server, Settings};
use triune_transport::NodeId;

use crate::cluster::{Cluster, Conn, FIRST_GROUP, Node, TestClock, id};

fn call(cluster: &mut Cluster, conn: Conn, commands: &str) -> String {
    cluster.send(conn, commands);
    cluster.deliver();
    cluster.output(conn)
}

/// The IDs in a reply to `CLIENT LIST`.
fn listed(reply: &str) -> Vec<u64> {
    let mut ids: Vec<_> = reply.split_whitespace().filter_map(|word| word.strip_prefix("id=")?.parse().ok()).collect();
    ids.sort_unstable();
    ids
}

#[test]
fn config_rewrite_is_unsupported() {
    let mut cluster = Cluster::new();
    let conn = cluster.connect(0);
    assert!(call(&mut cluster, conn, "CONFIG REWRITE").starts_with("-UNSUPPORTED"));
}

#[test]
fn config_set_reaches_every_member_and_outlives_the_leader() {
    let mut cluster = Cluster::new();
    let conn = cluster.connect(1);
    cluster.check(conn, "CONFIG SET slowlog-max-len 7 stream-node-max-entries 1", "+OK");
    assert!(call(&mut cluster, conn, "CONFIG SET slowlog-max-len 8 databases 1").contains("immutable"));
    cluster.nodes[0] = Node::start(0, cluster.now);
    cluster.elect(0);
    for member in 0..3 {
        let conn = cluster.connect(member);
        cluster.check(conn, "CONFIG GET slowlog-max-*", "*2 $15 slowlog-max-len $1 7");
    }
    cluster.check(conn, "XADD s 1 f v;XADD s 2 f v;XTRIM s MAXLEN ~ 1", "$3 1-0 $3 2-0 :1");
}

#[test]
fn concurrent_assignments_end_with_one_value() {
    let mut cluster = Cluster::new();
    let conns = [0, 1, 2].map(|member| cluster.connect(member));
    conns.iter().for_each(|conn| cluster.send(*conn, &format!("CONFIG SET slowlog-max-len {}", conn.0)));
    cluster.deliver();
    conns.iter().for_each(|conn| cluster.check(*conn, "CONFIG GET slowlog-max-*", "+OK *2 $15 slowlog-max-len $1 2"));
}

#[test]
fn key_events_reach_a_subscriber_on_another_member() {
    let mut cluster = Cluster::new();
    let writer = cluster.connect(0);
    let subscriber = cluster.connect(2);
    call(&mut cluster, subscriber, "CONFIG SET notify-keyspace-events Klx;SUBSCRIBE __keyspace@0__:k");
    let messages =
        ["$5 rpush", "$7 expired"].map(|event| format!("*3 $7 message $16 __keyspace@0__:k {event}")).join(" ");
    cluster.check(writer, "RPUSH k a;PEXPIRE k 50", ":1 :1");
    cluster.advance(300);
    cluster.expect(subscriber, &messages);
}

#[test]
fn each_command_is_counted_once_wherever_it_runs() {
    for member in [0, 1] {
        let mut cluster = Cluster::new();
        let conn = cluster.connect(member);
        call(&mut cluster, conn, "SET k v;INCR n;INCR k;INCR;MULTI;INCR n;EXEC");
        let info = call(&mut cluster, conn, "INFO commandstats errorstats");
        assert!(
            info.contains("cmdstat_incr:calls=3,usec=0,usec_per_call=0.00,rejected_calls=1,failed_calls=1"),
            "{info}"
        );
        assert!(info.contains("errorstat_ERR:count=2"), "{info}");
    }
}

#[test]
fn the_slow_log_and_the_latency_history_keep_only_the_newest() {
    let mut cluster = Cluster::new();
    let conn = cluster.connect(1);
    cluster.check(conn, "CONFIG SET latency-monitor-threshold 10", "+OK");
    for _ in 0..170 {
        cluster.send(conn, "SET k v;KEYS none");
        cluster.advance(1000);
        cluster.expect(conn, "+OK *0");
    }
    assert!(call(&mut cluster, conn, "SLOWLOG GET 1").contains(":10000 *2 $4 KEYS $4 none"));
    assert!(call(&mut cluster, conn, "SLOWLOG LEN;LATENCY HISTORY command").starts_with(":128 *160 "));
}

#[test]
fn a_monitor_sees_no_password_and_is_closed_if_it_does_not_read() {
    let mut cluster = Cluster::new();
    let conn = cluster.connect(0);
    let monitor = cluster.connect(0);
    cluster.check(monitor, "MONITOR", "+OK");
    call(&mut cluster, conn, "GET \"\\n\";AUTH secret");
    cluster.expect(monitor, r#"+1000.000000 [0 ] "GET" "\n" +1000.000000 [0 ] "AUTH" "(redacted)""#);
    let mut request = Vec::new();
    triune_cache::internal::encode_request(&[b"SET", b"k", &vec![0; 1 << 20]], &mut request);
    (0..8).for_each(|_| cluster.send_bytes(conn, &request));
    cluster.expect(monitor, "CLOSED");
}

#[test]
fn a_paused_write_waits_beyond_the_hold_limit_and_then_runs() {
    for member in [0, 1] {
        let mut cluster = Cluster::new();
        let conn = cluster.connect(member);
        cluster.check(conn, "CLIENT PAUSE 9000 WRITE;GET k;INCR k", "+OK $-1");
        cluster.advance(8900);
        cluster.expect(conn, "");
        cluster.advance(300);
        cluster.expect(conn, ":1");
    }
}

#[test]
fn unblocking_a_client_loses_no_element() {
    let mut cluster = Cluster::new();
    let blocked = cluster.connect(1);
    let admin = cluster.connect(1);
    let writer = cluster.connect(0);
    cluster.check(blocked, "BLPOP q 0;BLPOP q 0", "");
    let unblock = format!("CLIENT UNBLOCK {}", blocked.1.0);
    cluster.check(admin, &unblock, ":1");

    // The second pop has been woken, and is in the log when it is unblocked.
    cluster.send(writer, "RPUSH q a");
    assert!(cluster.serve_next(0) && cluster.apply(1) && cluster.serve_next(1));
    cluster.send(admin, &unblock);
    cluster.expect(blocked, "*-1 *2 $1 q $1 a");
}

#[test]
fn a_blocked_pop_ignores_a_value_of_another_type() {
    let mut cluster = Cluster::new();
    let [list, zset, writer] = [1, 2, 0].map(|member| cluster.connect(member));
    cluster.check(list, "BLPOP k 0", "");
    cluster.check(zset, "BZPOPMIN k 0", "");
    cluster.check(writer, "ZADD k 1 a", ":1");
    cluster.expect(zset, "*3 $1 k $1 a $1 1");
    cluster.check(writer, "RPUSH k b", ":1");
    cluster.expect(list, "*2 $1 k $1 b");
}

#[test]
fn commands_without_a_reply_still_run() {
    for member in [0, 1] {
        let mut cluster = Cluster::new();
        let conn = cluster.connect(member);
        cluster.check(
            conn,
            "CLIENT REPLY SKIP;INCR n;INCR n;CLIENT REPLY OFF;INCR n;CLIENT REPLY ON;INCR n",
            ":2 +OK :4",
        );
    }
}

#[test]
fn rules_may_name_commands_that_only_redis_has() {
    let mut cluster = Cluster::new();
    let conn = cluster.connect(0);
    assert!(call(&mut cluster, conn, "ACL SETUSER app +@all -debgu").contains("Unknown command"));
    cluster.check(conn, "ACL SETUSER app +@all -debug -SHUTDOWN", "");
    assert!(matches!(cluster.effects.pop(), Some((_, Effect::User(..)))));
}

#[test]
fn timeout_closes_only_the_connections_that_expect_nothing() {
    let mut cluster = Cluster::new();
    let [admin, _idle, blocked, subscriber] = [0; 4].map(|member| cluster.connect(member));
    call(&mut cluster, blocked, "BLPOP list 0");
    call(&mut cluster, subscriber, "SUBSCRIBE news");
    cluster.check(admin, "CONFIG SET timeout 2", "+OK");
    for clients in [4, 4, 3] {
        let info = call(&mut cluster, admin, "MULTI;INFO stats;EXEC");
        assert!(info.contains("pubsub_channels:1 "), "{info}");
        assert_eq!(call(&mut cluster, admin, "CLIENT LIST").matches("addr=").count(), 2 * clients);
        cluster.advance(1_700);
    }
    let young = cluster.connect(0);
    cluster.check(young, "CLIENT KILL MAXAGE 9;CLIENT KILL MAXAGE 3 SKIPME no", ":0 :3");
}

#[test]
fn client_list_and_kill_cover_all_members() {
    for member in 0..3 {
        let mut cluster = Cluster::new();
        let conns = [0, 1, 2].map(|member| cluster.connect(member));
        let [admin, second, third] = [0, 1, 2].map(|step| conns[(member + step) % 3]);
        assert_eq!(listed(&call(&mut cluster, admin, "CLIENT LIST")), conns.map(|conn| conn.1.0));
        call(&mut cluster, third, "SUBSCRIBE news");
        assert_eq!(listed(&call(&mut cluster, admin, "CLIENT LIST TYPE pubsub")), [third.1.0]);
        cluster.check(admin, &format!("CLIENT KILL ID {}", second.1.0), ":1");
        cluster.expect(second, "CLOSED");
        cluster.check(
            admin,
            "CLIENT KILL nowhere:1;CLIENT KILL USER default SKIPME no",
            "-ERR No such client :2 CLOSED",
        );
        cluster.expect(third, "CLOSED");
    }
}

#[test]
fn the_cluster_port_and_a_transaction_see_the_clients_of_one_member() {
    let mut cluster = Cluster::new();
    let conn = cluster.connect_as(1, Mode::Cluster);
    let _other = cluster.connect(2);
    assert_eq!(listed(&call(&mut cluster, conn, "CLIENT LIST")), [conn.1.0]);
    let standalone = cluster.connect(1);
    assert_eq!(listed(&call(&mut cluster, standalone, "MULTI;CLIENT LIST;EXEC")), [conn.1.0, standalone.1.0]);
}

#[test]
fn client_list_leaves_out_the_members_that_do_not_answer() {
    // Without the leader, no other member can be reached.
    for (isolated, wait_ms, expected) in [(2, 600, 0..2), (0, 1100, 1..2)] {
        let mut cluster = Cluster::new();
        let ids = [0, 1, 2].map(|member| cluster.connect(member).1);
        cluster.nodes[isolated].isolated = true;
        cluster.send((1, ids[1]), "CLIENT LIST;PING");
        cluster.advance(wait_ms);
        let reply = cluster.output((1, ids[1]));
        assert_eq!(listed(&reply), ids.map(|id| id.0)[expected]);
        assert!(reply.ends_with("+PONG"), "{reply}");
    }
}

#[test]
fn client_list_waits_for_a_member_that_learns_late_of_the_leader() {
    let mut cluster = Cluster::new();
    let conns = [0, 1, 2].map(|member| cluster.connect(member));
    cluster.begin_term(1);
    cluster.send(conns[1], "CLIENT LIST");
    for member in [0, 2] {
        cluster.step(member, Input::Leader(FIRST_GROUP, Some(id(1)), cluster.epoch));
    }
    cluster.deliver();
    assert_eq!(listed(&cluster.output(conns[1])).len(), 3);
}

#[test]
fn client_kill_counts_the_clients_of_a_member_that_has_long_been_idle() {
    let mut cluster = Cluster::new();
    let admin = cluster.connect(0);
    let _idle = cluster.connect(1);
    cluster.advance(20_000);
    cluster.send(admin, "CLIENT KILL TYPE normal");
    // The leader's tick comes before the response.
    cluster.now = cluster.nodes[0].server.next_deadline();
    cluster.wake_if_due(0);
    cluster.expect(admin, ":1");
}

#[test]
fn members_with_similar_disk_ids_give_out_different_client_ids() {
    let nodes = [89_999, 179_999, 180_000, u64::MAX].map(NodeId);
    let clock = TestClock::default();
    let ids = nodes.map(|node| {
        let mut server = Server::new(Settings { node, ..Settings::default() }, &clock);
        let members = nodes.map(|node| Member { node, cluster_addr: None, standalone_addr: None });
        server.step(&clock, Input::Members(members.into()));
        server.connect(Default::default()).0
    });
    assert!(ids.iter().all(|id| *id < 1 << 53 && ids.iter().filter(|other| *other == id).count() == 1), "{ids:?}");
}

#[test]
fn waitaof_reports_that_the_writes_are_on_disk() {
    let mut cluster = Cluster::new();
    let conn = cluster.connect(1);
    cluster.check(conn, "WAITAOF 1 0 0;MODULE LIST", "*2 :1 :0 *0");
}

#[test]
fn a_field_that_expires_is_notified() {
    let mut cluster = Cluster::new();
    let conn = cluster.connect(1);
    let subscriber = cluster.connect(2);
    call(&mut cluster, subscriber, "CONFIG SET notify-keyspace-events Khg;SUBSCRIBE __keyspace@0__:h");
    cluster.check(conn, "HSETEX h PX 150 FIELDS 1 f v", ":1");
    cluster.check(conn, "HGET h f", "$1 v");
    cluster.advance(160);
    cluster.check(conn, "HGET h f", "$-1");
    cluster.advance(200);
    let events = ["$4 hset", "$7 hexpire", "$8 hexpired", "$3 del"];
    cluster.expect(subscriber, &events.map(|event| format!("*3 $7 message $16 __keyspace@0__:h {event}")).join(" "));
}

#[test]
fn command_docs_describes_every_command() {
    let mut cluster = Cluster::new();
    let conn = cluster.connect(1);
    let all = call(&mut cluster, conn, "COMMAND DOCS");
    assert!(all.starts_with(&format!("*{} ", 2 * Command::all().count())));
    assert_eq!(all.matches(" $7 summary ").count(), Command::rows().count());
    let key = "$4 name $3 key $4 type $3 key $14 key_spec_index :0";
    let arguments = format!("*2 *8 {key} $5 flags *1 +multiple *4 $4 name $7 timeout $4 type $6 string");
    let summary = "$62 A command of the list group. It may change data. It may block.";
    let expected = format!("*2 $5 blpop *6 $7 summary {summary} $5 group $4 list $9 arguments {arguments}");
    cluster.check(conn, "COMMAND DOCS blpop nosuch", &expected);
}
