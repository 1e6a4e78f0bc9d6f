//! A new cluster that begins with the rows of another one.

use triune_consensus::Configuration;
use triune_kv::internal::mvcc;
use triune_kv::internal::store::{self as kv, KvReply, StreamId};
use triune_member::ClusterVersion;
use triune_member::api::{AlarmAction, AlarmKind, Call, Consistency, Fatal};
use triune_member::format::restore::{Rewind, detach};
use triune_member::format::snapshot;
use triune_member::testing::{MemberError, MemberLimits, attach};
use triune_mq::internal::store::{Op, QueueReply};
use triune_mq::internal::{Append, NewTopic};
use triune_mq::{Batch, RawRecord};
use triune_storage::StoreBatch;
use triune_transport::{Nanos, NodeId};

use super::fills;
use super::kit::{Cluster, Disk, LONG_LOG, get, put, value_of};
use super::serving::{events, watch_all};
use crate::typed::{Reply, read_call};

const SHORT_REVISION_END: i64 = 10_i64.pow(14);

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
fn initial_members_may_crash_at_any_moment_of_the_first_election() {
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

#[test]
fn one_file_that_is_restored_repeatedly_gives_no_number_twice() {
    let (rows, mut seen) = (backup(), [1_000_000; 3]);
    for (minutes, protocol) in (1..).zip(["raft", "paxos", "zab"]) {
        let mut c = restored_as(&rows, protocol, 3, Rewind::default(), minutes);
        c.settle();
        let first = issue_numbers(&mut c);
        assert!(first.iter().zip(seen).all(|(new, old)| *new > old + 1_000_000), "{first:?} after {seen:?}");
        assert!(first[0] < SHORT_REVISION_END, "{first:?}");
        // A restart is not a rewind, whether the jump is in the rows or only in the log.
        for (restarts, wait_s) in [(1, 0), (2, 10)] {
            c.run_for(Nanos::from_secs(wait_s));
            (0..3).for_each(|n| c.stop(n));
            (0..3).for_each(|n| c.start(n));
            c.settle();
            seen = issue_numbers(&mut c);
            assert_eq!(seen, first.map(|number| number + restarts));
        }
        c.run_for(Nanos::from_secs(1));
        c.check_digests();
    }
}

#[test]
fn the_backup_of_a_restored_cluster_has_short_revisions_too() {
    let mut rows = backup();
    let mut seen = 0;
    for minutes in 1..=2 {
        let mut c = restored_as(&rows, "raft", 1, Rewind::default(), minutes);
        c.settle();
        let revision = issue_revision(&mut c);
        assert!((seen + 1_000_000..SHORT_REVISION_END).contains(&revision), "{revision} after {seen}");
        seen = revision;
        c.run_for(Nanos::from_secs(10));
        rows = saved_rows(&c);
    }
}

#[test]
fn a_clock_that_is_behind_the_backup_still_makes_the_numbers_jump() {
    let mut c = restored_as(&backup(), "raft", 1, Rewind::default(), -1_000_000);
    c.settle();
    assert!(issue_numbers(&mut c).iter().all(|number| *number > 1 << 32));
}

#[test]
fn reads_and_watches_wait_for_the_jump() {
    let mut c = restored(&backup(), "raft", 3);
    (1..3).for_each(|n| c.stop(n));
    let range = kv::Query::Range(mvcc::RangeOp { key: "old".into(), ..Default::default() });
    let read = c.ask(0, read_call(range, Consistency::Local));
    watch_all(&mut c, 0, 1, 100);
    c.run_for(Nanos::from_secs(1));
    assert!(!c.nodes[0].answers.contains_key(&read) && c.nodes[0].watched.is_empty());

    (1..3).for_each(|n| c.start(n));
    let Ok(Reply::Kv(KvReply::Range(range))) = c.answer(0, read).1 else { panic!("the read has failed") };
    assert!(range.revision > 1 << 32 && range.kvs.len() == 1);
    c.run_for(Nanos::from_secs(1));
    assert_eq!(c.nodes[0].watched[&StreamId(1)].last().unwrap().compact_revision, range.revision);
}

#[test]
fn an_exact_restore_is_like_a_restart() {
    let mut c = restored_as(&backup(), "raft", 3, Rewind { is_exact: true, is_promotion: true }, 1);
    watch_all(&mut c, 0, 1, 1);
    c.settle();
    assert_eq!(issue_numbers(&mut c)[..2], [4, 1]);
    c.run_for(Nanos::from_secs(1));
    assert_eq!(events(&c, 0, 1).len(), 3);
}

/// The key may have been deleted after the backup.
#[test]
fn a_restore_revokes_the_fill_tokens_of_the_backup() {
    let mut old = Cluster::ready(3);
    let token = fills::miss(&mut old, 0, "loading");
    old.run_for(Nanos::from_secs(10));
    let rows = saved_rows(&old);
    assert!(rows.ops.iter().any(|(_, key, _)| key.ends_with(b"loading")), "the backup has no token");

    for rewind in [Rewind::default(), Rewind { is_exact: true, is_promotion: true }] {
        let mut c = restored_as(&rows, "raft", 3, rewind, 1);
        c.settle();
        // The revocation must reach the rows, although no command of the cache follows it.
        c.run_for(Nanos::from_secs(10));
        c.stop(0);
        c.start(0);
        c.settle();
        assert_eq!(fills::run(&mut c, 0, &format!("FILL.SET loading {token} stale")), ":0");
        assert_ne!(fills::miss(&mut c, 1, "loading"), token);
        c.check_digests();
    }
}

fn issue_revision(c: &mut Cluster) -> i64 {
    c.call(0, put("counted", "")).unwrap();
    let Ok(Reply::Kv(KvReply::Range(range))) = c.call(0, get("counted")) else { panic!("the read has failed") };
    range.revision
}

/// Returns a new revision, offset and producer id.
fn issue_numbers(c: &mut Cluster) -> [i64; 3] {
    c.call(0, put("counted", "")).unwrap();
    let append = Append { topic: "t".into(), partition: 0, batch: Batch::build(&[RawRecord::default()], None) };
    let calls = [get("counted"), Call::write(Op::Produce(vec![append])), Call::write(Op::InitProducer)];
    calls.map(|call| match c.call(0, call).unwrap() {
        Reply::Kv(KvReply::Range(range)) => range.kvs[0].mod_revision,
        Reply::Mq(QueueReply::Produce(appended)) => appended[0].as_ref().unwrap().base_offset,
        Reply::Mq(QueueReply::Producer(id)) => id,
        other => panic!("{other:?}"),
    })
}

fn backup() -> StoreBatch {
    let mut c = Cluster::with_protocols(3, MemberLimits::default(), LONG_LOG, "paxos".parse().unwrap());
    c.settle();
    c.call(0, put("old", "1")).unwrap();
    c.call(0, Call::write(Op::CreateTopics(vec![NewTopic::new("t", 1)]))).unwrap();
    assert_eq!(issue_numbers(&mut c), [3, 0, 0]);
    c.call(0, Call::Alarm { action: AlarmAction::Activate, member: 1, alarm: Some(AlarmKind::NoSpace) }).unwrap();
    c.run_for(Nanos::from_secs(1));
    saved_rows(&c)
}

fn saved_rows(c: &Cluster) -> StoreBatch {
    let tables = triune_node::testing::stores().state_tables();
    let (mut reader, mut rows) = (snapshot::Reader::new(tables.clone()), StoreBatch::default());
    snapshot::write(&*c.nodes[0].disk.files.first.view().unwrap(), &tables, |piece| reader.push(&piece, &mut rows))
        .unwrap();
    rows
}

#[test]
fn restored_rows_keep_their_cluster_version() {
    let mut upgraded = Cluster::ready(1);
    upgraded.stop(0);
    upgraded.version_max = ClusterVersion::TEST;
    upgraded.start(0);
    upgraded.run_for(Nanos::from_secs(5));
    upgraded.call(0, Call::RaiseVersion).unwrap();
    upgraded.call(0, put("k", "v")).unwrap();
    upgraded.run_for(Nanos::from_secs(10));

    let mut c = Cluster::new(1);
    c.stop(0);
    restore_disks(&mut c, &saved_rows(&upgraded), Rewind::default());
    let too_old = Fatal::TooOld { mine: ClusterVersion::NEWEST, cluster: ClusterVersion::TEST };
    assert_eq!(c.try_start(0), Err(MemberError::Settings(too_old)));
}

fn restored(rows: &StoreBatch, protocol: &str, size: usize) -> Cluster {
    restored_as(rows, protocol, size, Rewind::default(), 0)
}

/// The members' clocks are `minutes` ahead of the old cluster's start.
fn restored_as(rows: &StoreBatch, protocol: &str, size: usize, rewind: Rewind, minutes: i64) -> Cluster {
    let mut c = Cluster::with_protocols(size as u64, MemberLimits::default(), LONG_LOG, protocol.parse().unwrap());
    (0..size).for_each(|n| c.stop(n));
    c.wall_ms = c.wall_ms.saturating_add_signed(minutes * 60_000);
    restore_disks(&mut c, rows, rewind);
    (0..size).for_each(|n| c.start(n));
    c
}

/// Replaces the disks of the stopped members.
fn restore_disks(c: &mut Cluster, rows: &StoreBatch, rewind: Rewind) {
    for n in 0..c.nodes.len() {
        c.nodes[n].disk = Disk::default();
        let store = &*c.nodes[n].disk.files.first;
        store.commit(rows.clone()).unwrap();
        let changes = detach(&*store.view().unwrap(), None, rewind).unwrap();
        store.commit(changes).unwrap();
        attach(store, Configuration::of(c.nodes.iter().map(|node| node.id))).unwrap();
    }
}
