//! Rolling upgrades, from the newest cluster version to one that only tests have.

use std::collections::BTreeSet;
use std::ops::RangeInclusive;

use bytes::Bytes;
use triune_member::ClusterVersion;
use triune_member::api::{Call, Fatal, RequestError};
use triune_member::placement::FIRST_DATA_GROUP;
use triune_member::store::{CommandError, Engine, Operation};
use triune_member::system::{self, SystemStore};
use triune_member::testing::{MemberError, MemberLimits};
use triune_transport::{Channel, NodeId};

use super::kit::{Cluster, LONG_LOG, get, put, value_of};
use super::serving::secs;
use crate::counter;
use crate::typed::Reply;

const OLD: ClusterVersion = ClusterVersion::NEWEST;
const NEW: ClusterVersion = ClusterVersion::TEST;
const TOO_OLD: Fatal = Fatal::TooOld { mine: OLD, cluster: NEW };

#[test]
fn a_new_cluster_starts_with_the_newest_version_of_its_members() {
    for version_max in [OLD, NEW] {
        let mut c = new_cluster("raft", LONG_LOG, version_max);
        (0..3).for_each(|n| assert_eq!(version(&mut c, n), version_max));
    }
}

#[test]
fn members_go_forward_and_back_until_the_version_is_raised() {
    for protocol in ["raft", "paxos", "zab"] {
        let mut c = new_cluster(protocol, LONG_LOG, OLD);
        for version_max in [NEW, OLD, NEW] {
            for n in 0..3 {
                restart(&mut c, n, version_max);
                c.call(n, put("k", &format!("{version_max} {n}"))).unwrap();
                c.call(n, Call::Probe { group: FIRST_DATA_GROUP.0 }).unwrap();
                assert_eq!(version(&mut c, n), OLD);
                c.check_digests();
            }
        }
        c.call(0, Call::RaiseVersion).unwrap();
        (0..3).for_each(|n| assert_eq!(version(&mut c, n), NEW));
        assert_eq!(value_of(c.call(0, get("k"))), Some(format!("{NEW} 2")));
        c.check_digests();
    }
}

#[test]
fn a_member_that_is_old_or_unreachable_prevents_raising() {
    let mut c = new_cluster("raft", LONG_LOG, OLD);
    (0..2).for_each(|n| restart(&mut c, n, NEW));
    for asked in [0, 2] {
        assert!(
            rejection(c.call(asked, Call::RaiseVersion)).contains(&format!(": m3 understands only version {OLD};"))
        );
    }
    restart(&mut c, 2, NEW);
    restart(&mut c, 1, OLD);
    assert!(rejection(c.call(0, Call::RaiseVersion)).contains(&format!(": m2 understands only version {OLD};")));
    restart(&mut c, 1, NEW);
    c.stop(1);
    assert!(rejection(c.call(0, Call::RaiseVersion)).contains(": m2 is unreachable"));
    assert_eq!(version(&mut c, 0), OLD);
}

#[test]
fn a_new_operation_stays_out_of_the_log_until_the_version_is_raised() {
    let add = || Call::write(counter::Op { amount: 1, is_of_next_version: true, ..counter::Op::default() });
    let mut c = new_cluster("raft", LONG_LOG, OLD);
    (0..3).for_each(|n| restart(&mut c, n, NEW));
    c.run_for(secs(5));
    let entries = c.log_len();
    assert!(rejection(c.call(0, add())).contains(&format!("version {NEW}, but the cluster has {OLD};")));
    c.run_for(secs(1));
    assert_eq!(c.log_len(), entries);

    c.call(0, Call::RaiseVersion).unwrap();
    c.call(0, add()).unwrap();
    c.run_for(secs(2));
    restart(&mut c, 1, NEW);
    let Ok(Reply::Other(total)) = c.call(1, Call::read::<counter::Counter>(counter::Query)) else { panic!("no total") };
    assert_eq!(total.downcast::<counter::Total>().unwrap().0, 1);
    assert_eq!(version(&mut c, 1), NEW);
}

#[test]
fn the_name_of_the_cluster_survives_an_upgrade() {
    let set_name = |name: &str| Call::write(system::Op::SetName(name.into()));
    let mut c = new_cluster("raft", LONG_LOG, OLD);
    assert!(rejection(c.call(0, set_name("a\"b"))).contains("letters"));
    c.call(0, set_name("shop")).unwrap();
    c.run_for(secs(2));
    (0..3).for_each(|n| restart(&mut c, n, NEW));
    c.call(0, Call::RaiseVersion).unwrap();
    let Ok(Reply::Status(status)) = c.call(1, Call::Status) else { panic!("no status") };
    assert_eq!(status.cluster_name, "shop");
}

#[test]
fn an_old_binary_rejects_the_data_and_leaves_it_to_a_new_one() {
    let mut c = new_cluster("raft", LONG_LOG, NEW);
    c.call(0, put("k", "v")).unwrap();
    c.run_for(secs(2));
    c.stop(0);
    c.version_max = OLD;
    assert_eq!(c.try_start(0), Err(MemberError::Settings(TOO_OLD)));
    restart(&mut c, 0, NEW);
    assert_eq!(value_of(c.call(0, get("k"))).unwrap(), "v");
}

#[test]
fn an_old_binary_that_joins_stops_at_a_peer_an_entry_or_a_snapshot() {
    for (muted, keep_bytes) in [(Channel::Log, LONG_LOG), (Channel::Service, LONG_LOG), (Channel::Service, 0)] {
        let mut c = new_cluster("raft", keep_bytes, OLD);
        (0..3).for_each(|n| restart(&mut c, n, NEW));
        let (leader, name, peer_addr) = (c.leader().unwrap(), "m4".to_owned(), "m4:2380".to_owned());
        c.call(leader, Call::MemberAdd { peer_addr: peer_addr.clone(), name: name.clone(), learner: false }).unwrap();
        c.call(leader, Call::RaiseVersion).expect("a member that has not started is no obstacle");
        (0..20).for_each(|_| assert!(c.call(leader, put("k", "v")).is_ok()));
        c.run_for(secs(3));
        c.call(leader, Call::Join { name, disk: NodeId(40), peer_addr }).unwrap();
        (c.mute, c.version_max) = (Some(muted), OLD);
        let late = c.add_blank("m4", 40);
        c.run_until(|c| c.nodes[late].fatal.is_some());
        assert_eq!(c.nodes[late].fatal, Some(TOO_OLD));
        assert_eq!(c.nodes[late].installs > 0, keep_bytes == 0);
    }
}

/// If this fails, follow `member/docs/changing-a-format.md`. Never extend the lists of the oldest version.
#[test]
fn every_new_operation_and_table_has_a_cluster_version() {
    const OLDEST_OPERATIONS: [RangeInclusive<u32>; 8] =
        [17..=29, 31..=38, 48..=49, 64..=73, 96..=119, 126..=126, 130..=130, 134..=136];
    const OLDEST_TABLES: [RangeInclusive<u8>; 3] = [1..=5, 8..=32, 38..=44];
    const LATER_OPERATIONS: &[(u32, ClusterVersion)] = &[];
    const LATER_TABLES: &[(u8, ClusterVersion)] = &[];

    let stores = [
        operations::<SystemStore>,
        operations::<triune_kv::internal::store::KvStore>,
        operations::<triune_cache::internal::store::CacheStore>,
        operations::<triune_mq::internal::store::MqStore>,
        operations::<triune_txn::global::Cursors>,
        operations::<triune_cache::internal::store::CacheDecisions>,
    ];
    for (number, since) in stores.into_iter().flat_map(|list| list()) {
        let oldest = OLDEST_OPERATIONS.iter().any(|range| range.contains(&number)).then_some(ClusterVersion::OLDEST);
        let listed = LATER_OPERATIONS.iter().find(|(later, _)| *later == number).map(|(_, since)| *since).or(oldest);
        assert!(listed.is_some(), "operation {number} has no cluster version");
        assert!(since.is_none() || since == listed, "`since` of operation {number} returns {since:?}");
    }
    let listed: BTreeSet<_> = OLDEST_TABLES.into_iter().flatten().chain(LATER_TABLES.iter().map(|it| it.0)).collect();
    for table in triune_node::testing::stores().state_tables() {
        assert!(listed.contains(&table.0), "table {} has no cluster version", table.0);
    }
}

#[test]
fn the_formats_with_numbers_of_their_own_are_those_of_the_oldest_version() {
    assert_eq!(triune_transport::tcp::codec::PROTOCOL_VERSION, 19, "members of two releases could not connect");
    // 0.5.0 has 10, and cannot connect to a member that logs 11.
    assert_eq!(triune_cache::internal::Batch::REVISION, 11, "log a new revision only from a new cluster version on");
}

/// The numbers that a store knows, each with its version if an operation without fields is valid.
fn operations<E: Engine>() -> Vec<(u32, Option<ClusterVersion>)> {
    let decode = |number| match E::Op::decode(number, Bytes::new(), &mut vec![Bytes::new()].into_iter()) {
        Err(CommandError::Unknown { .. }) => None,
        result => Some((number, result.ok().map(|op| op.since()))),
    };
    E::Op::NUMBERS.filter_map(decode).collect()
}

fn new_cluster(protocol: &str, keep_bytes: u64, version_max: ClusterVersion) -> Cluster {
    let mut c = Cluster::with_protocols(3, MemberLimits::default(), keep_bytes, protocol.parse().unwrap());
    c.version_max = version_max;
    (0..3).for_each(|n| c.stop(n));
    (0..3).for_each(|n| c.start(n));
    c.add_data_groups(1);
    c
}

/// Returns when all members know of the new binary.
fn restart(c: &mut Cluster, n: usize, version_max: ClusterVersion) {
    c.stop(n);
    c.version_max = version_max;
    c.start(n);
    let disk = c.nodes[n].id.0;
    let knows = |c: &Cluster, at| c.member(at).members().any(|it| (it.disk, it.version_max()) == (disk, version_max));
    c.run_until(|c| c.leader().is_some() && (0..3).all(|at| knows(c, at)));
}

fn version(c: &mut Cluster, n: usize) -> ClusterVersion {
    c.call(n, Call::Health).unwrap();
    let Ok(Reply::Status(status)) = c.call(n, Call::Status) else { panic!("no status") };
    status.cluster_version
}

fn rejection(result: Result<Reply, RequestError>) -> String {
    let Err(RequestError::Invalid(text)) = result else { panic!("not rejected: {result:?}") };
    text.into()
}
