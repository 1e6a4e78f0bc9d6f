//! A new cluster that begins with the rows of another one.

use triune_consensus::Configuration;
use triune_member::ClusterVersion;
use triune_member::api::{AlarmAction, AlarmKind, Call, Fatal};
use triune_member::format::snapshot;
use triune_member::testing::{MemberError, MemberLimits, attach};
use triune_storage::StoreBatch;
use triune_transport::{Nanos, NodeId};

use super::kit::{Cluster, Disk, get, put, value_of};

#[test]
fn restored_rows_survive_restarts_and_reach_a_new_member_with_every_protocol() {
    let rows = backup();
    for (protocol, size) in ["raft", "paxos", "zab"].into_iter().flat_map(|name| [(name, 1), (name, 2), (name, 5)]) {
        println!("{protocol}, {size} members");
        let mut c = restored(&rows, protocol, size);
        c.settle();
        assert_eq!(c.member(0).members().count(), size);
        c.call(0, put("new", "2")).expect("the old cluster's alarm is gone");
        (0..size).for_each(|n| c.stop(n));
        (0..size).for_each(|n| c.start(n));
        c.settle();

        let (name, peer_addr) = ("late".to_owned(), "late:2380".to_owned());
        c.call(0, Call::MemberAdd { peer_addr: peer_addr.clone(), name: name.clone(), learner: true }).unwrap();
        c.call(0, Call::Join { name, disk: NodeId(99), peer_addr }).unwrap();
        let late = c.add_blank("late", 99);
        c.settle();
        for n in 0..=late {
            assert_eq!(["old", "new"].map(|key| value_of(c.call(n, get(key))).unwrap()), ["1", "2"]);
        }
        c.check_digests();
    }
}

#[test]
fn founders_may_crash_at_any_moment_of_the_first_election() {
    let rows = backup();
    for (protocol, ms) in ["raft", "paxos", "zab"].into_iter().flat_map(|name| (0..12).map(move |ms| (name, ms))) {
        println!("{protocol}, after {ms} ms");
        let mut c = restored(&rows, protocol, 3);
        c.stop(2);
        c.run_until(|c| (0..2).any(|n| c.member(n).view().unwrap().epoch.0 > 0));
        c.run_for(Nanos::from_millis(ms));
        (0..2).for_each(|n| c.stop(n));
        (1..3).for_each(|n| c.start(n));
        c.run_until(|c| c.leader().is_some());
        c.start(0);
        c.settle();
        (0..3).for_each(|n| assert_eq!(value_of(c.call(n, get("old"))).unwrap(), "1"));
        c.check_digests();
    }
}

fn backup() -> StoreBatch {
    let mut c = Cluster::with_protocols(3, 1, MemberLimits::default(), 10_000, "paxos".parse().unwrap());
    c.settle();
    c.call(0, put("old", "1")).unwrap();
    c.call(0, Call::Alarm { action: AlarmAction::Activate, member: 1, alarm: Some(AlarmKind::NoSpace) }).unwrap();
    c.run_for(Nanos::from_secs(1));
    let tables = triune_node::testing::stores().state_tables();
    let (mut reader, mut rows) = (snapshot::Reader::new(tables.clone()), StoreBatch::default());
    snapshot::write(&*c.nodes[0].disk.files.first.view().unwrap(), &tables, |piece| reader.push(&piece, &mut rows))
        .unwrap();
    rows
}

#[test]
fn restored_rows_keep_their_cluster_version() {
    let mut c = restored(&backup(), "raft", 1);
    c.stop(0);
    c.version_max = ClusterVersion::OLDEST;
    let too_old = Fatal::TooOld { mine: ClusterVersion::OLDEST, cluster: ClusterVersion::NEWEST };
    assert_eq!(c.try_start(0), Err(MemberError::Settings(too_old)));
}

fn restored(rows: &StoreBatch, protocol: &str, size: usize) -> Cluster {
    let mut c = Cluster::with_protocols(size as u64, 2, MemberLimits::default(), 10_000, protocol.parse().unwrap());
    (0..size).for_each(|n| c.stop(n));
    for n in 0..size {
        c.nodes[n].disk = Disk::default();
        let store = &*c.nodes[n].disk.files.first;
        store.commit(rows.clone()).unwrap();
        triune_node::testing::backup::detach(store).unwrap();
        attach(store, Configuration::of(c.nodes.iter().map(|node| node.id))).unwrap();
        c.start(n);
    }
    c
}
