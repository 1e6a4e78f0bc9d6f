//! On the cluster port, a member answers for itself. `tests/clients/redis/test_cluster_port.py` compares it with Redis.

use triune_cache::Mode;
use triune_cache::testing::server::{Input, Settings};

use super::simulation::Simulation;
use super::start;
use crate::cluster::{Conn, id};

fn subscribe_to_events(sim: &mut Simulation, member: usize, mode: Mode) -> Conn {
    let conn = sim.connect(member, mode);
    sim.call(conn, "CONFIG SET notify-keyspace-events E$;SUBSCRIBE __keyevent@0__:set");
    conn
}

/// Returns the keys of each subscriber's events so far, which have one letter each.
fn events<const N: usize>(sim: &mut Simulation, subscribers: [Conn; N]) -> [String; N] {
    (0..500).for_each(|_| sim.step());
    subscribers.map(|subscriber| {
        let output = sim.output(subscriber);
        assert!(!output.contains("CLOSED"), "{output}");
        let mut keys = Vec::from_iter(output.split(":set $1 ").skip(1).map(|rest| &rest[..1]));
        keys.sort_unstable();
        keys.concat()
    })
}

#[test]
fn each_member_counts_its_own_subscribers() {
    let (mut sim, standalone) = start();
    for (member, mode) in [(1, Mode::Cluster), (1, Mode::Standalone), (2, Mode::Cluster)] {
        let subscriber = sim.connect(member, mode);
        sim.call(subscriber, "SUBSCRIBE ch");
    }
    for (member, count) in [0, 2, 1].into_iter().enumerate() {
        let conn = sim.connect(member, Mode::Cluster);
        assert_eq!(sim.call(conn, "PUBSUB NUMSUB ch"), format!("*2 $2 ch :{count}"));
        assert_eq!(sim.call(conn, "MULTI;PUBSUB NUMSUB ch;EXEC"), format!("*1 *2 $2 ch :{count}"));
    }
    assert_eq!(sim.call(standalone, "PUBSUB NUMSUB ch"), "*2 $2 ch :3");
}

#[test]
fn a_master_reports_the_events_of_its_keys_and_a_replica_those_of_its_master() {
    let (mut sim, conn) = start();
    let ports = [(0, Mode::Cluster), (1, Mode::Cluster), (2, Mode::Cluster), (1, Mode::Standalone)];
    let subscribers = ports.map(|(member, mode)| subscribe_to_events(&mut sim, member, mode));
    sim.call(conn, "SET a 1;SET b 2;SET c 3");
    assert_eq!(events(&mut sim, subscribers), ["b", "c", "a", "abc"]);

    sim.assign(5461..=10921, 2);
    sim.until(|sim| sim.is_settled());
    sim.call(conn, "SET a 1;SET b 2;SET c 3");
    assert_eq!(events(&mut sim, subscribers), ["b", "b", "ac", "abc"]);
}

#[test]
fn every_member_reports_all_events_while_one_leads_all_slots() {
    let mut sim = Simulation::start(1, Settings::default());
    let conn = sim.connect(0, Mode::Standalone);
    let subscribers = [0, 1, 2].map(|member| subscribe_to_events(&mut sim, member, Mode::Cluster));
    sim.call(conn, "SET a 1;SET b 2");
    assert_eq!(events(&mut sim, subscribers), ["ab"; 3]);
}

#[test]
fn the_cluster_port_reports_only_the_events_of_its_database_and_as_those_of_database_0() {
    let mut sim = Simulation::new(1, Settings { cluster_database: 8, ..Settings::default() });
    let conn = sim.connect(0, Mode::Standalone);
    let ports = [(0, Mode::Cluster), (2, Mode::Cluster), (2, Mode::Standalone)];
    let of_0 = ports.map(|(member, mode)| subscribe_to_events(&mut sim, member, mode));
    let of_8 = ports.map(|(member, mode)| {
        let conn = sim.connect(member, mode);
        sim.call(conn, "SUBSCRIBE __keyevent@8__:set");
        conn
    });
    sim.call(conn, "SET x 1;SELECT 8;SET a 1;SET b 2");
    assert_eq!(events(&mut sim, of_0), ["b", "a", "x"]);
    assert_eq!(events(&mut sim, of_8), ["", "", "ab"]);
}

#[test]
fn any_member_accepts_a_subscription_to_a_shard_channel() {
    let (mut sim, publisher) = start();
    let conn = sim.connect(0, Mode::Cluster);
    assert_eq!(sim.call(conn, "SPUBLISH a x"), "-MOVED 15495 host:7002");
    assert!(sim.call(conn, "SSUBSCRIBE a b").starts_with("-CROSSSLOT"));
    assert_eq!(sim.call(conn, "SSUBSCRIBE a"), "*3 $10 ssubscribe $1 a :1");
    assert_eq!(sim.call(publisher, "SPUBLISH a x"), ":1");
    assert_eq!(sim.reply(conn), "*3 $8 smessage $1 a $1 x");
    assert_eq!(sim.call(conn, "SUNSUBSCRIBE a"), "*3 $12 sunsubscribe $1 a :0");
    assert_eq!(sim.call(conn, "MULTI;SSUBSCRIBE a;EXEC"), "*1 *3 $10 ssubscribe $1 a :1");
}

#[test]
fn a_member_that_does_not_respond_is_a_failed_replica() {
    let mut sim = Simulation::start(1, Settings::default());
    let conn = sim.connect(1, Mode::Cluster);
    sim.call(conn, "GET a");
    assert!(sim.call(conn, "CLUSTER SLOTS").contains(":7002"));
    assert!(!sim.call(conn, "CLUSTER NODES").contains("fail"));

    sim.input(1, Input::Responsive(vec![id(0)]));
    let slots = sim.call(conn, "CLUSTER SLOTS");
    assert!(slots.starts_with("*1 *4 :0 :16383") && !slots.contains(":7002"), "{slots}");
    let nodes = sim.call(conn, "CLUSTER NODES");
    assert!(nodes.contains("host:7002@0 slave,fail") && nodes.matches("disconnected").count() == 1, "{nodes}");
    assert_eq!(sim.call(conn, "CLUSTER SHARDS").matches("health $4 fail").count(), 1);
}
