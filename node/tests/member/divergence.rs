//! Members compare their digests. One that differs from a majority stops serving the group, and is repaired.

use std::sync::Arc;

use prost::Message as _;
use triune_member::api::*;
use triune_member::store::Ops;
use triune_member::testing::MemberLimits;
use triune_member::{ProtocolKind, Topology};
use triune_storage::{OrderedStore as _, StoreBatch};
use triune_transport::{GroupId, Nanos};

use super::files::Files;
use super::kit::*;
use crate::counter::{self, Counter};
use crate::typed::Reply;

const PROTOCOLS: [ProtocolKind; 3] = [ProtocolKind::Raft, ProtocolKind::Paxos, ProtocolKind::Zab];

fn increment(group: GroupId) -> Call {
    Call::Write { group, ops: Ops::One(counter::Op { amount: 1, ..Default::default() }.into()) }
}

fn read(c: &mut Cluster, n: usize, group: GroupId) -> Result<u64, RequestError> {
    let Reply::Other(reply) = c.call(n, Call::read::<Counter>(counter::Query).in_group(group))? else { panic!() };
    Ok(reply.downcast::<counter::Total>().unwrap().0)
}

/// A cluster with one data group. The counter is 20 in both groups, and the logs are compacted.
fn cluster(protocol: ProtocolKind) -> Cluster {
    let mut c = Cluster::with_protocols(3, MemberLimits::default(), 400, protocol.into()).with_data_groups(1);
    c.expects_divergence = true;
    for _ in 0..20 {
        c.call(0, increment(FIRST_GROUP)).unwrap();
        c.call(0, increment(data_group(0))).unwrap();
    }
    c.run_for(Nanos::from_secs(10));
    c
}

/// Restarts a member with another value in the row of its counter.
fn restart_with(c: &mut Cluster, n: usize, group: GroupId, value: u64) {
    c.stop(n);
    let row = (counter::TABLE, counter::KEY.into(), Some(value.encode_to_vec().into()));
    c.nodes[n].disk.files.store(group).0.commit(StoreBatch { ops: vec![row] }).unwrap();
    c.start(n);
}

/// Does what the host does for [`Output::Diverged`].
fn repair(c: &mut Cluster, n: usize, group: GroupId) {
    c.stop(n);
    let file = if group == FIRST_GROUP { StoreFile::First } else { StoreFile::Shared };
    c.nodes[n].disk.files.replace(file, Files::default());
    c.nodes[n].diverged.clear();
    c.start(n);
    c.run_for(Nanos::from_secs(8));
}

fn diverged(c: &Cluster) -> Vec<usize> {
    (0..c.nodes.len()).filter(|n| !c.nodes[*n].diverged.is_empty()).collect()
}

#[test]
fn an_idle_replica_with_another_state_stops_serving_and_gets_a_snapshot() {
    for protocol in PROTOCOLS {
        for group in [FIRST_GROUP, data_group(0)] {
            let mut c = cluster(protocol);
            let odd = (c.leader_of(group).unwrap() + 1) % 3;
            restart_with(&mut c, odd, group, 7);
            c.run_for(Nanos::from_secs(3));
            assert_eq!(diverged(&c), [odd], "{protocol:?}, group {group}");
            assert_eq!(c.nodes[odd].diverged, [group]);
            assert_eq!(read(&mut c, odd, group), Err(RequestError::NoLeader));
            assert_eq!(c.nodes[odd].following.last(), Some(&(group, false)));
            assert_eq!(read(&mut c, odd, FIRST_GROUP).is_ok(), group != FIRST_GROUP, "group 0 has its own state");

            let installs = c.nodes[odd].installs;
            repair(&mut c, odd, group);
            assert!(c.nodes[odd].installs > installs);
            assert_eq!(read(&mut c, odd, group), Ok(20));
            assert_eq!(diverged(&c), [0; 0]);
        }
    }
}

#[test]
fn a_busy_leader_that_diverges_gives_up_its_leadership_and_still_votes() {
    for protocol in PROTOCOLS {
        for group in [FIRST_GROUP, data_group(0)] {
            let mut c = cluster(protocol);
            let leader = c.leader_of(group).unwrap();
            let other = (leader + 1) % 3;
            c.nodes[leader].member.as_mut().unwrap().plant_divergence(group);
            // The group is never idle, and its replicas are seldom at the same index.
            for _ in 0..50 {
                c.call(other, increment(group)).unwrap();
                c.run_for(Nanos::from_millis(50));
            }
            assert_eq!(diverged(&c), [leader], "{protocol:?}, group {group}");
            c.run_for(Nanos::from_secs(10));
            assert_ne!(c.leader_of(group), Some(leader));

            c.stop((leader + 2) % 3);
            c.run_for(Nanos::from_secs(10));
            assert_eq!(c.leader_of(group), Some(other), "{protocol:?}, group {group}");
            assert_eq!(read(&mut c, other, group), Ok(70));
        }
    }
}

#[test]
fn a_diverged_leader_sends_no_snapshot() {
    for protocol in PROTOCOLS {
        let mut c = cluster(protocol);
        let odd = c.a_follower();
        let [good, behind] = [(odd + 1) % 3, (odd + 2) % 3];
        restart_with(&mut c, odd, FIRST_GROUP, 7);
        c.run_for(Nanos::from_secs(3));
        assert_eq!(diverged(&c), [odd]);
        c.stop(behind);
        c.run_for(Nanos::from_secs(10));
        for _ in 0..20 {
            c.call(good, increment(FIRST_GROUP)).unwrap();
        }
        c.run_for(Nanos::from_secs(10));

        // Only the diverged replica has the whole log now, and the other one needs a snapshot.
        c.stop(good);
        c.nodes[behind].disk.files.replace(StoreFile::First, Files::default());
        let installs = c.nodes[behind].installs;
        c.start(behind);
        c.run_for(Nanos::from_secs(20));
        assert_eq!(c.nodes[behind].installs, installs, "{protocol:?}");

        c.start(good);
        c.run_for(Nanos::from_secs(30));
        assert_eq!(read(&mut c, behind, FIRST_GROUP), Ok(40), "{protocol:?}");
    }
}

#[test]
fn a_replica_that_always_lags_is_compared_too() {
    let mut c = cluster(ProtocolKind::Raft);
    let leader = c.leader().unwrap();
    let slow = c.a_follower();
    c.sync_times.insert(slow, Nanos::from_millis(2_500));
    c.nodes[slow].member.as_mut().unwrap().plant_divergence(FIRST_GROUP);
    for _ in 0..80 {
        c.call(leader, increment(FIRST_GROUP)).unwrap();
        c.run_for(Nanos::from_millis(100));
    }
    assert_eq!(diverged(&c), [slow]);
}

#[test]
fn a_state_file_is_not_given_up_for_the_copy_of_a_diverged_peer() {
    let mut c = cluster(ProtocolKind::Raft);
    let group = data_group(0);
    let [own, odd, good] = [0, 1, 2].map(|n| c.nodes[n].id);
    let topology = |c: &Cluster, leader| Topology {
        node: own,
        leader: Some(leader),
        placement: Arc::new(c.member(0).placement().clone()),
        diverged: c.nodes[0].diverged_peers.clone(),
        ..Topology::default()
    };
    restart_with(&mut c, 1, group, 7);
    c.run_for(Nanos::from_secs(5));
    assert!(!topology(&c, odd).can_replace_state(group, |peer| peer == odd));
    assert!(!topology(&c, odd).can_replace_state(FIRST_GROUP, |_| true));
    assert!(topology(&c, good).can_replace_state(group, |_| true), "diverged members must not wait for each other");

    repair(&mut c, 1, group);
    assert!(topology(&c, odd).can_replace_state(group, |peer| peer == odd));
}

#[test]
fn without_a_majority_that_agrees_all_serve_and_report_it() {
    let mut c = cluster(ProtocolKind::Raft);
    let disputed = |c: &Cluster, n| c.member(n).digest_status().groups_disputed;
    c.stop(2);
    c.call(0, increment(FIRST_GROUP)).unwrap();
    c.run_for(Nanos::from_secs(10));
    restart_with(&mut c, 1, FIRST_GROUP, 7);
    c.run_for(Nanos::from_secs(10));
    assert_eq!([0, 1].map(|n| disputed(&c, n)), [1, 1]);

    restart_with(&mut c, 2, FIRST_GROUP, 100);
    c.run_for(Nanos::from_secs(10));
    assert_eq!([0, 1, 2].map(|n| disputed(&c, n)), [1, 1, 1]);
    assert_eq!([0, 1, 2].map(|n| read(&mut c, n, FIRST_GROUP)), [Ok(21), Ok(7), Ok(101)]);
    assert_eq!(diverged(&c), [0; 0]);

    // The operator decides for the first member.
    restart_with(&mut c, 2, FIRST_GROUP, 21);
    c.run_for(Nanos::from_secs(10));
    assert_eq!(diverged(&c), [1]);
    assert_eq!([0, 1, 2].map(|n| disputed(&c, n)), [0, 0, 0]);
}

/// A move has the same effect if it promotes a learner that got its snapshot from the diverged replica.
#[test]
fn a_replica_that_was_outvoted_does_not_help_to_outvote_another() {
    let mut c = cluster(ProtocolKind::Raft);
    let good = c.leader().unwrap();
    let [first, second] = [(good + 1) % 3, (good + 2) % 3];
    restart_with(&mut c, first, FIRST_GROUP, 7);
    c.run_for(Nanos::from_secs(3));
    assert_eq!(diverged(&c), [first]);

    restart_with(&mut c, second, FIRST_GROUP, 7);
    c.run_for(Nanos::from_secs(10));
    assert_eq!(diverged(&c), [first]);
    assert_eq!(read(&mut c, good, FIRST_GROUP), Ok(20));
}

#[test]
fn the_comparisons_do_not_grow_with_the_writes() {
    for writes_per_s in [1, 10, 500] {
        let mut c = cluster(ProtocolKind::Raft);
        let leader = c.leader().unwrap();
        let before = c.member(leader).digest_status().confirmations;
        for _ in 0..4 * writes_per_s {
            c.ask(leader, increment(FIRST_GROUP));
            c.run_for(Nanos(1_000_000_000 / writes_per_s));
        }
        let status = c.member(leader).digest_status();
        assert_eq!(status.mismatches, 0);
        let confirmations = status.confirmations - before;
        println!("{writes_per_s} writes/s: {confirmations} confirmations in 4 s");
        assert!((3..=8).contains(&confirmations), "{confirmations} at {writes_per_s} writes/s");
    }
}
