//! When a member flushes, and what it does if its store file is slower than its log.

use triune_cache::internal::{Batch, store as cache};
use triune_kv::internal::mvcc::CompactOp;
use triune_kv::internal::store as kv;
use triune_member::api::{Call, Pacing, WaitPolicy};
use triune_member::store::Engine as _;
use triune_member::testing::MemberLimits;
use triune_mq::RawRecord;
use triune_mq::internal::{Append, NewTopic, store as mq};
use triune_transport::{Channel, Nanos};

use super::kit::{Cluster, LONG_LOG, put};
use crate::typed::Reply;

#[test]
fn applying_stops_behind_a_slow_flush_and_continues_after_it() {
    let mut c = Cluster::with(1, MemberLimits { flush_bytes: 1024, ..MemberLimits::default() }, 2_000);
    c.settle();
    c.hold_flushes = true;
    let value = "x".repeat(1 << 20);
    let wait = WaitPolicy { pacing: Pacing::Never, ..WaitPolicy::default() };
    let waiting = (0..80).find_map(|_| {
        let id = c.ask_with(0, put("k", &value), wait);
        c.run_for(Nanos::from_millis(10));
        (!c.nodes[0].answers.contains_key(&id)).then_some(id)
    });
    assert!(c.nodes[0].answers.len() > 60);
    c.release_flushes();
    assert!(c.answer(0, waiting.expect("80 MiB were applied without a flush")).1.is_ok());
}

#[test]
fn bulk_writes_wait_behind_a_slow_flush_while_small_ones_continue() {
    let mut c = behind_a_slow_flush(MemberLimits { flush_bytes: 16 << 10, ..MemberLimits::default() });
    let value = "x".repeat(10 << 10);
    let waiting = (0..20).find_map(|_| {
        let id = c.ask(0, put("bulk", &value));
        c.run_for(Nanos::from_millis(10));
        (!c.nodes[0].answers.contains_key(&id)).then_some(id)
    });
    let waiting = waiting.expect("twelve flushes' worth of bulk writes were applied");
    let [pipeline, merged] = [Pacing::IfCongested, Pacing::Never].map(|pacing| {
        c.ask_with(0, cache_write(format!("SET k {value}\n")), WaitPolicy { pacing, ..WaitPolicy::default() })
    });
    c.answer(0, merged).1.unwrap();
    for _ in 0..20 {
        c.call(0, put("small", "v")).unwrap();
        c.run_for(Nanos::from_millis(100));
    }
    assert!([waiting, pipeline].iter().all(|id| !c.nodes[0].answers.contains_key(id)));
    c.release_flushes();
    for id in [waiting, pipeline] {
        c.answer(0, id).1.unwrap();
    }
}

#[test]
fn rows_that_are_larger_than_their_entries_count_towards_the_backlog() {
    let mut c = behind_a_slow_flush(MemberLimits { flush_bytes: 16 << 10, ..MemberLimits::default() });
    c.call(0, cache_write((0..50).map(|n| format!("SETRANGE {n} 3000 x\n")).collect())).unwrap();
    let bulk = c.ask(0, put("bulk", &"x".repeat(10 << 10)));
    c.run_for(Nanos::from_millis(100));
    assert!(!c.nodes[0].answers.contains_key(&bulk));
    c.release_flushes();
    c.answer(0, bulk).1.unwrap();
}

#[test]
fn no_turn_encodes_the_backlog_of_the_cache_behind_a_slow_flush() {
    const BACKLOG_BYTES: usize = 96 << 20;
    for (command, value_bytes) in [("SET key", 3_000), ("SET long", 30_000)] {
        let mut c = behind_a_slow_flush(MemberLimits::default());
        let value = "v".repeat(value_bytes);
        let count = BACKLOG_BYTES / value_bytes;
        for first in (0..count).step_by(8) {
            c.call(0, cache_write((first..first + 8).map(|n| format!("{command}{n} {value}\n")).collect())).unwrap();
        }
        c.release_flushes();
        c.run_for(Nanos::from_secs(2));
        // To encode a row is to allocate it.
        let turn_bytes = c.nodes[0].work.turn_bytes_max;
        assert!(turn_bytes < 20 << 20, "{command}: one turn has allocated {turn_bytes} bytes");

        // The log is compacted, so these keys come from the rows.
        c.stop(0);
        c.start(0);
        c.settle();
        let size = c.member(0).store::<cache::CacheStore>().unwrap().memory_bytes();
        assert!(size >= BACKLOG_BYTES as u64, "{command}: a restart has found {size} bytes");
    }
}

#[test]
fn no_turn_copies_the_rows_that_a_full_disk_has_rejected() {
    const ROWS: u64 = 10_000;
    let mut c = Cluster::ready(1);
    c.hold_flushes = true;
    c.call(0, cache_write((0..ROWS).map(|n| format!("SET {n} v\n")).collect())).unwrap();
    c.run_until(|c| c.held_flushes() == 1);
    c.nodes[0].work.turn_bytes_max = 0;
    c.reject_flush(0);
    c.run_until(|c| c.held_flushes() == 1);
    assert!(c.flush_bytes(0) as u64 > ROWS);
    let turn_bytes = c.nodes[0].work.turn_bytes_max;
    assert!(turn_bytes < 8 * ROWS, "one turn has allocated {turn_bytes} bytes");
}

/// One member, whose flush does not end.
fn behind_a_slow_flush(limits: MemberLimits) -> Cluster {
    let mut c = Cluster::with(1, limits, 2_000);
    c.settle();
    c.hold_flushes = true;
    c.call(0, put("k", "v")).unwrap();
    c.run_until(|c| c.held_flushes() == 1);
    c
}

fn cache_write(commands: String) -> Call {
    let commands = commands.into();
    Call::write(cache::Op::Batch(Batch { db: 8, commands, revision: Batch::REVISION, ..Batch::default() }))
}

#[test]
fn the_cache_defers_a_flush_for_a_bounded_time_and_size_unless_another_store_changes() {
    let limits = MemberLimits { flush_bytes: 1_000, deferred_flush_bytes: 4_000, ..MemberLimits::default() };
    let mut c = Cluster::with(1, limits, 2_000);
    c.settle();
    let set = |len: usize| cache_write(format!("SET k {}\n", "x".repeat(len)));
    c.call(0, set(1)).unwrap();
    assert_eq!(seconds_to_flush(&mut c, vec![set(2_000)]), 5);
    assert_eq!(seconds_to_flush(&mut c, vec![set(2_000), set(2_000)]), 0);
    assert_eq!(seconds_to_flush(&mut c, vec![set(1), put("k", "v"), set(1)]), 1);
    assert_eq!(seconds_to_flush(&mut c, vec![put("k", "v"), set(2_000)]), 0);
    assert_eq!(seconds_to_flush(&mut c, vec![set(1)]), 5);
}

#[test]
fn a_flush_of_many_partitions_waits_for_a_bounded_time_and_size_unless_it_is_needed() {
    let mut c = Cluster::with(1, MemberLimits { flush_bytes: 1 << 20, ..MemberLimits::default() }, 2_000);
    c.settle();
    let topics = vec![NewTopic::new("wide", 3_000), NewTopic::new("other", 1)];
    c.call(0, Call::write(mq::Op::CreateTopics(topics))).unwrap();
    let produce = |partitions: i32| {
        let batch = triune_mq::Batch::build(&[RawRecord::default()], None);
        let append = |partition| Append { topic: "wide".into(), partition, batch: batch.clone() };
        Call::write(mq::Op::Produce((0..partitions).map(append).collect()))
    };
    assert_eq!(seconds_to_flush(&mut c, vec![produce(50)]), 1);
    assert_eq!(seconds_to_flush(&mut c, vec![produce(320)]), 10);
    assert_eq!(seconds_to_flush(&mut c, vec![produce(3_000)]), 60);
    assert_eq!(seconds_to_flush(&mut c, vec![put("k", "v"), produce(320), put("k", "v")]), 10);
    assert_eq!(seconds_to_flush(&mut c, vec![produce(320), put("k", &"v".repeat(1 << 20))]), 0);
    let delete = Call::write(mq::Op::DeleteTopics(vec!["other".into()]));
    assert_eq!(seconds_to_flush(&mut c, vec![produce(320), delete]), 1);
}

#[test]
fn two_mib_of_records_are_flushed_early_unless_each_partition_has_few() {
    for (partitions, records, is_early) in [(4, 100, false), (4, 130, true), (40, 130, true), (130, 130, false)] {
        let mut c = Cluster::ready(1);
        c.call(0, Call::write(mq::Op::CreateTopics(vec![NewTopic::new("t", partitions)]))).unwrap();
        c.run_for(Nanos::from_secs(10));
        c.hold_flushes = true;
        let batch = triune_mq::Batch::build(&[RawRecord::new(vec![0; 16 << 10])], None);
        let append = |number| Append { topic: "t".into(), partition: number % partitions, batch: batch.clone() };
        c.call(0, Call::write(mq::Op::Produce((0..records).map(append).collect()))).unwrap();
        c.run_for(Nanos::from_millis(200));
        assert_eq!(c.held_flushes() == 1, is_early, "{records} records in {partitions} partitions");
    }
}

/// Returns the whole seconds from these calls to the next flush.
fn seconds_to_flush(c: &mut Cluster, calls: Vec<Call>) -> u64 {
    c.release_flushes();
    c.run_for(Nanos::from_secs(10));
    c.hold_flushes = true;
    for call in calls {
        c.call(0, call).unwrap();
    }
    c.run_for(Nanos::from_millis(500));
    let mut seconds = 0;
    while c.held_flushes() == 0 && seconds < 100 {
        c.run_for(Nanos::from_secs(1));
        seconds += 1;
    }
    seconds
}

#[test]
fn an_installed_snapshot_is_followed_by_a_flush() {
    let mut c = Cluster::with(3, MemberLimits::default(), 400);
    c.settle();
    let (leader, follower) = (c.leader().unwrap(), c.a_follower());
    c.stop(follower);
    (0..20).for_each(|_| drop(c.call(leader, put("k", "v")).unwrap()));
    c.run_for(Nanos::from_secs(5));
    // Without a later entry, only the install itself can request the flush that shows that the disk has space.
    c.mute = Some(Channel::Forward);
    c.hold_flushes = true;
    c.start(follower);
    c.run_until(|c| c.nodes[follower].installs == 1);
    let installed = c.member(follower).position();
    c.run_until(|c| c.held_flushes() == 1);
    assert!(c.flush_bytes(follower) > 0 && c.member(follower).position() == installed);
}

#[test]
fn the_turn_that_installs_a_snapshot_does_not_free_the_old_keys() {
    const KEYS: u64 = 2_000;
    let mut c = Cluster::with(3, MemberLimits::default(), 400);
    c.settle();
    let (leader, follower) = (c.leader().unwrap(), c.a_follower());
    c.call(leader, cache_write((0..KEYS).map(|n| format!("SET {n} v\n")).collect())).unwrap();
    for n in 0..KEYS {
        c.call(leader, put(&n.to_string(), "v")).unwrap();
    }
    c.run_for(Nanos::from_secs(10));
    c.stop(follower);
    for _ in 0..20 {
        c.call(leader, put("k", "v")).unwrap();
    }
    c.run_for(Nanos::from_secs(5));
    c.start(follower);
    c.nodes[follower].work.turn_frees_max = 0;
    c.run_until(|c| c.nodes[follower].installs == 1);
    c.settle();
    let frees = c.nodes[follower].work.turn_frees_max;
    assert!(frees < KEYS / 2, "one turn has freed {frees} allocations");
}

/// A physical compaction is answered only after a flush.
fn compact(revision: i64) -> Call {
    Call::write(kv::Op::Compact(CompactOp { revision, physical: true }))
}

#[test]
fn commands_with_deferred_responses_leave_the_window_and_are_not_resent() {
    // Space for any one of the commands below, but not for all the compactions.
    let mut c = Cluster::with(3, MemberLimits { waiting_bytes_max: 128, ..MemberLimits::default() }, LONG_LOG);
    c.settle();
    let n = c.a_follower();
    c.hold_flushes = true;
    let mut deferred = Vec::new();
    for revision in 2..42 {
        c.call(n, put("k", "v")).unwrap();
        deferred.push(c.ask(n, compact(revision)));
        c.run_for(Nanos::from_millis(10));
    }
    let logged = c.log_len();
    c.run_for(Nanos::from_secs(2));
    assert_eq!(c.log_len(), logged);
    assert!(deferred.iter().skip(1).all(|id| !c.nodes[n].answers.contains_key(id)));
    c.release_flushes();
    for id in deferred {
        assert_eq!(c.answer(n, id).1, Ok(Reply::Kv(kv::KvReply::Compact)));
    }
}

#[test]
fn a_physical_compaction_waits_for_as_long_as_its_client() {
    let mut c = Cluster::ready(1);
    c.hold_flushes = true;
    for value in ["old", "new"] {
        c.call(0, put("k", value)).unwrap();
    }
    let id = c.ask(0, compact(3));
    c.run_for(Nanos::from_secs(20));
    assert!(!c.nodes[0].answers.contains_key(&id));
    c.release_flushes();
    assert_eq!(c.answer(0, id).1, Ok(Reply::Kv(kv::KvReply::Compact)));
}
