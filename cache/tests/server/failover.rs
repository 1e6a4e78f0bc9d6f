//! Leases, elections and broken links, one rule in each test.

use triune_cache::Mode;
use triune_cache::internal::partition::StepResult;
use triune_cache::internal::{End, Replies};
use triune_cache::testing::server::{DurableRequest, DurableResult, Effect, Input};
use triune_transport::Nanos;

use crate::cluster::{Cluster, FIRST_GROUP, id};

const LOADING: &str = "-LOADING Redis is loading the dataset in memory";

fn kill_leader(cluster: &mut Cluster) {
    cluster.nodes[0].isolated = true;
    cluster.frames.clear();
    (1..3).for_each(|member| cluster.step(member, Input::PeerDown(id(0))));
}

#[test]
fn a_message_and_its_reply_wait_if_the_lease_ends_while_the_command_runs() {
    // The leader reads its clock when the request arrives, before it runs, and afterwards.
    for reads in [1, 2] {
        let mut cluster = Cluster::new();
        let [publisher, subscriber] = [0, 1].map(|member| cluster.connect(member));
        cluster.check(subscriber, "SUBSCRIBE ch", "*3 $9 subscribe $2 ch :1");
        cluster.nodes[0].clock.reads_left.set(reads);
        cluster.check(publisher, "PUBLISH ch x;PING", "");
        cluster.expect(subscriber, "");
        cluster.grant_lease(0, Nanos::MAX);
        cluster.expect(publisher, ":1 +PONG");
        cluster.expect(subscriber, "*3 $7 message $2 ch $1 x");
    }
}

#[test]
fn a_lease_alone_does_not_let_a_leader_publish() {
    let mut cluster = Cluster::new();
    let [first, second, subscriber] = [0, 0, 1].map(|member| cluster.connect(member));
    cluster.check(subscriber, "SUBSCRIBE ch", "*3 $9 subscribe $2 ch :1");
    (cluster.holds_log, cluster.holds_confirmations) = (true, true);
    cluster.check(first, "PUBLISH ch x", "");
    cluster.check(second, "PUBLISH ch y", "");
    cluster.expect(subscriber, "");

    // A read confirms only what was published before it began.
    for (publisher, message) in [(first, "x"), (second, "y")] {
        let Some((0, Effect::Durable(call, _, DurableRequest::Confirm))) = cluster.effects.pop() else { panic!() };
        assert!(cluster.effects.is_empty(), "one read runs at a time");
        cluster.step(0, Input::Durable(call, DurableResult::Step(StepResult::Done)));
        cluster.expect(publisher, ":1");
        cluster.expect(subscriber, &format!("*3 $7 message $2 ch $1 {message}"));
    }
}

#[test]
fn a_leader_publishes_only_after_its_term_has_begun() {
    let mut cluster = Cluster::new();
    let conn = cluster.connect(0);
    cluster.epoch = 2;
    (0..3).for_each(|member| cluster.step(member, Input::Leader(FIRST_GROUP, Some(id(0)), 2)));
    cluster.grant_lease(0, Nanos::MAX);
    // The state machine lags behind the election.
    cluster.step(0, Input::Begin(FIRST_GROUP, 1));
    cluster.check(conn, "PUBLISH ch x", "");
    cluster.step(0, Input::Begin(FIRST_GROUP, 2));
    cluster.expect(conn, ":0");
}

#[test]
fn commands_are_held_through_an_election_unless_their_client_hangs_up() {
    let mut cluster = Cluster::new();
    let [sent, held, gone, watcher, blocked] = [1; 5].map(|member| cluster.connect(member));
    let redirected = cluster.connect_as(1, Mode::Cluster);
    cluster.check(watcher, "WATCH w", "+OK");
    cluster.check(blocked, "BLPOP q 0", "");
    cluster.advance(20_000);
    cluster.send(sent, "RPUSH q x");
    kill_leader(&mut cluster);
    cluster.check(gone, "INCR foo", "");
    cluster.check(held, "PING;INCR foo", "+PONG");
    cluster.check(redirected, "INCR foo", "");
    cluster.send(watcher, "INFO");
    assert!(cluster.output(watcher).contains("loading:0"));
    cluster.advance(2000);
    cluster.step(1, Input::HalfClosed(gone.1));
    cluster.elect(2);
    cluster.expect(sent, ":1");
    cluster.expect(blocked, "*2 $1 q $1 x");
    cluster.expect(held, ":1");
    cluster.expect(redirected, "-MOVED 12182 host:7002");
    cluster.check(watcher, "MULTI;EXEC", "+OK *0");
}

#[test]
fn the_hold_limit_depends_on_the_library_and_a_rejected_command_never_runs() {
    for (library, limit_ms) in [("redis-py", 4000), ("''", 2500), ("redis-rs", 200), ("GlidePy", 200)] {
        let mut cluster = Cluster::new();
        let conn = cluster.connect(1);
        cluster.step(1, Input::Leader(FIRST_GROUP, None, cluster.epoch));
        cluster.check(conn, &format!("CLIENT SETINFO LIB-NAME {library};INCR a;INCR a"), "+OK");
        cluster.advance(limit_ms - 100);
        cluster.expect(conn, "");
        cluster.advance(100);
        cluster.expect(conn, &format!("{LOADING} {LOADING}"));
        cluster.elect(0);
        cluster.check(conn, "INCR a", ":1");
    }
}

#[test]
fn a_publication_with_an_unknown_outcome_closes_its_connection_instead_of_failing() {
    let mut cluster = Cluster::new();
    let [writer, reader] = [1; 2].map(|member| cluster.connect(member));
    cluster.send(writer, "PUBLISH ch x");
    cluster.send(reader, "PUBSUB NUMPAT");
    kill_leader(&mut cluster);
    cluster.advance(11_000);
    cluster.expect(writer, "CLOSED");
    cluster.expect(reader, LOADING);
}

#[test]
fn a_leader_that_gave_up_its_lease_resigns_when_commands_wait() {
    let mut cluster = Cluster::new();
    let conn = cluster.connect(0);
    cluster.nodes[0].clock.lease.set(None);
    cluster.advance(5000);
    assert!(cluster.effects.is_empty());
    cluster.check(conn, "PUBLISH ch x", "");
    assert!(matches!(cluster.effects[..], [(0, Effect::Resign(FIRST_GROUP))]));
}

#[test]
fn a_leader_requests_a_lease_only_to_publish() {
    let mut cluster = Cluster::new();
    cluster.elect(1);
    let conn = cluster.connect(2);
    cluster.check(conn, "SET k v;GET k", "+OK $1 v");
    cluster.advance(1000);
    assert_eq!(cluster.nodes[1].lease_requests, 0);
    cluster.check(conn, "PUBLISH channel message", ":0");
    assert_eq!(cluster.nodes[1].lease_requests, 1);
}

#[test]
fn a_crash_of_the_leader_disconnects_the_subscribers_before_the_next_message() {
    let mut cluster = Cluster::new();
    let [first, subscriber, second] = [0, 1, 2].map(|member| cluster.connect(member));
    cluster.check(subscriber, "SUBSCRIBE ch", "*3 $9 subscribe $2 ch :1");
    cluster.send(first, "PUBLISH ch lost");
    kill_leader(&mut cluster);
    cluster.expect(first, ":1");
    cluster.check(second, "PUBLISH ch next", "");
    cluster.elect(2);
    cluster.advance(400);
    cluster.expect(subscriber, "CLOSED");
    cluster.expect(second, ":0");
}

#[test]
fn a_subscription_that_no_leader_knows_is_not_confirmed() {
    let mut cluster = Cluster::new();
    let subscriber = cluster.connect(1);
    kill_leader(&mut cluster);
    cluster.send(subscriber, "SUBSCRIBE ch");
    cluster.advance(2600);
    cluster.expect(subscriber, "CLOSED");
}

#[test]
fn a_snapshot_disconnects_the_subscribers() {
    let mut cluster = Cluster::new();
    let subscriber = cluster.connect(1);
    cluster.check(subscriber, "SUBSCRIBE ch", "*3 $9 subscribe $2 ch :1");
    cluster.step(1, Input::DurableInstalled);
    cluster.expect(subscriber, "CLOSED");
}

#[test]
fn an_unreachable_member_takes_no_element_and_its_subscribers_learn_of_the_gap() {
    let mut cluster = Cluster::new();
    let [client, blocked, subscriber] = [0, 1, 1].map(|member| cluster.connect(member));
    cluster.check(blocked, "BLPOP q 0", "");
    cluster.check(subscriber, "SUBSCRIBE ch", "*3 $9 subscribe $2 ch :1");
    cluster.nodes[1].isolated = true;
    cluster.advance(2000);
    cluster.check(client, "RPUSH q x;LLEN q;PUBLISH ch a", ":1 :1 :1");
    cluster.nodes[1].isolated = false;
    cluster.advance(500);
    cluster.expect(blocked, "*2 $1 q $1 x");
    cluster.expect(subscriber, "*3 $7 message $2 ch $1 a");

    cluster.nodes[1].isolated = true;
    cluster.advance(16_000);
    cluster.check(client, "PUBLISH ch b", ":0");
    cluster.nodes[1].isolated = false;
    cluster.advance(500);
    cluster.expect(subscriber, "CLOSED");
    cluster.check(blocked, "LLEN q", ":0");
}

#[test]
fn a_command_that_waits_too_long_for_a_locked_key_is_told_to_try_again() {
    let mut cluster = Cluster::new().holding_log();
    let conn = cluster.connect(0);
    cluster.check(conn, "INCR held", "");
    let Some((0, Effect::Durable(call, ..))) = cluster.effects.pop() else { panic!("nothing was logged") };
    cluster.step(0, Input::Durable(call, DurableResult::Replies(Replies { end: End::TryAgain, ..Replies::default() })));
    cluster.advance(2_600);
    cluster.expect(conn, "-TRYAGAIN A transaction across groups holds a key of this command");
}

#[test]
fn a_member_that_does_not_follow_the_log_ends_subscriptions_and_blocking_commands() {
    for is_isolated in [false, true] {
        let mut cluster = Cluster::new();
        let [subscriber, popper, reader, elsewhere] = [1, 1, 1, 2].map(|member| cluster.connect(member));
        for conn in [subscriber, elsewhere] {
            cluster.check(conn, "SUBSCRIBE ch", "*3 $9 subscribe $2 ch :1");
        }
        cluster.check(popper, "BLPOP q 0", "");
        cluster.check(reader, "XREAD BLOCK 0 STREAMS s 0", "");
        cluster.nodes[1].isolated = is_isolated;
        cluster.advance(3000);
        cluster.step(1, Input::Following(false));
        cluster.advance(200);
        cluster.expect(subscriber, "CLOSED");
        cluster.expect(popper, LOADING);
        cluster.expect(reader, LOADING);
        cluster.expect(elsewhere, "");
    }
}

#[test]
fn a_sentinel_always_names_a_living_member_and_announces_the_new_leader() {
    let mut cluster = Cluster::new();
    let [client, subscriber] = [1; 2].map(|member| cluster.connect(member));
    cluster.check(subscriber, "SUBSCRIBE +switch-master", "*3 $9 subscribe $14 +switch-master :1");
    cluster.check(client, "SENTINEL get-master-addr-by-name other;ROLE", "*-1 *3 $6 master :0 *0");
    let expect_master = |cluster: &mut Cluster, port: u16| {
        cluster.advance(200);
        cluster.check(client, "SENTINEL get-master-addr-by-name triune", &format!("*2 $4 host $4 {port}"));
    };
    expect_master(&mut cluster, 6379);
    kill_leader(&mut cluster);
    expect_master(&mut cluster, 6380);
    cluster.elect(2);
    expect_master(&mut cluster, 6381);
    cluster.expect(subscriber, "*3 $7 message $14 +switch-master $26 triune host 6379 host 6381");
    for (subcommand, listed) in
        [("masters", "6381"), ("replicas triune", "6379 6380"), ("sentinels triune", "6379 6381")]
    {
        cluster.send(client, &format!("SENTINEL {subcommand}"));
        let reply = cluster.output(client);
        assert!(reply.split(" port $4 ").skip(1).map(|rest| &rest[..4]).eq(listed.split(' ')), "{reply}");
    }
}
