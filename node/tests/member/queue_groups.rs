//! The queue over several groups: what the member adds to the tests in `mq/src/queue/groups`.

use triune_member::api::Consistency;
use triune_member::api::*;
use triune_mq::internal::store::{Op, Query, QueueReply};
use triune_mq::internal::transaction::{self, Action, Producer, Sender};
use triune_mq::internal::{Append, NewTopic, OffsetQuery, OffsetTarget, Plan, Publish, Txn};
use triune_mq::wire::TopicPartitions;
use triune_mq::{Batch, RawRecord, Sequence};
use triune_transport::{GroupId, Nanos};

use super::kit::*;
use crate::typed::{Reply, read_call};

const ID: &str = "a";

/// Partition n of the topic `t` is in the nth data group.
fn spread() -> Cluster {
    let mut limits = Limits::default();
    limits.stores.mq.quota_bytes = 1000;
    let mut c = Cluster::with(3, limits, 20_000).with_data_groups(3);
    c.run_for(Nanos::from_secs(10));
    write(&mut c, FIRST_GROUP, Op::CreateTopics(vec![NewTopic::new("t", 3)])).unwrap();
    c
}

fn write(c: &mut Cluster, group: GroupId, op: Op) -> Result<Reply, RequestError> {
    c.call(0, Call::write(op).in_group(group))
}

fn change(producer: Producer, action: Action) -> Op {
    Op::Transaction(transaction::Op { transactional_id: ID.into(), producer, v2: false, action }.into())
}

/// Writes one record to each partition.
fn begin(c: &mut Cluster, timeout_ms: i32) -> Producer {
    let answer = write(c, FIRST_GROUP, change(Producer::default(), Action::Init { timeout_ms }));
    let Ok(Reply::Mq(QueueReply::Transaction(transaction::TransactionReply::Producer(producer)))) = answer else {
        panic!("{answer:?}")
    };
    let all = vec![TopicPartitions { name: "t".into(), partitions: vec![0, 1, 2] }];
    write(c, FIRST_GROUP, change(producer, Action::AddPartitions(all))).unwrap();
    for partition in 0..3 {
        let batch = Batch::build_transactional(
            &[RawRecord::default()],
            Sequence { producer_id: producer.id, epoch: 0, first: 0 },
        );
        let sender = Sender { transactional_id: ID.into(), v2: false };
        write(
            c,
            data_group(partition as u32),
            Op::ProduceAs(sender.into(), vec![Append { topic: "t".into(), partition, batch }]),
        )
        .unwrap();
    }
    producer
}

/// Wakes no group.
fn stable_offsets(c: &mut Cluster) -> [i64; 3] {
    [0, 1, 2].map(|partition| {
        let query =
            Query::Offsets(vec![OffsetQuery { topic: "t".into(), partition, target: OffsetTarget::LastStable }]);
        let answer = c.call(0, read_call(query, Consistency::Local).in_group(data_group(partition as u32)));
        let Ok(Reply::Mq(QueueReply::Offsets(plan))) = answer else { panic!("{answer:?}") };
        plan.finish()[0].unwrap().offset
    })
}

#[test]
fn a_transaction_that_times_out_is_aborted_in_quiescent_groups() {
    let c = &mut spread();
    begin(c, 10_000);
    c.run_for(Nanos::from_secs(9));
    assert_eq!((c.member(0).quiescent_groups(), stable_offsets(c)), (3, [0; 3]));
    c.run_for(Nanos::from_secs(5));
    assert_eq!((c.member(0).quiescent_groups(), stable_offsets(c)), (3, [2; 3]));
}

#[test]
fn a_commit_waits_for_all_markers_and_is_completed_after_a_crash_of_all_members() {
    let c = &mut spread();
    let commit = change(begin(c, 600_000), Action::End { commit: true });
    write(c, data_group(2), Op::Freeze { id: 1, ms: 60_000 }).unwrap();
    assert_eq!([(); 2].map(|()| write(c, FIRST_GROUP, commit.clone())), [const { Err(RequestError::TimedOut) }; 2]);
    (0..3).for_each(|n| c.stop(n));
    (0..3).for_each(|n| c.start(n));
    c.settle();
    assert_eq!(stable_offsets(c), [2, 2, 0]);
    assert_eq!(write(c, data_group(2), Op::Freeze { id: 1, ms: 0 }), Ok(Reply::Mq(QueueReply::Frozen(true))));
    c.run_for(Nanos::from_secs(1));
    assert_eq!(stable_offsets(c), [2; 3]);
    c.check_digests();
}

#[test]
fn a_deferred_response_times_out_once() {
    let c = &mut spread();
    let commit = change(begin(c, 600_000), Action::End { commit: true });
    write(c, data_group(2), Op::Freeze { id: 1, ms: 60_000 }).unwrap();
    let id = c.ask(0, Call::write(commit));
    assert_eq!(c.answer(0, id).1, Err(RequestError::TimedOut));
    c.nodes[0].answers.clear();
    write(c, data_group(2), Op::Freeze { id: 1, ms: 0 }).unwrap();
    c.run_for(Nanos::from_secs(1));
    assert_eq!(stable_offsets(c), [2; 3]);
    assert!(!c.nodes[0].answers.contains_key(&id));
}

#[test]
fn a_transaction_across_stores_reaches_the_other_groups_without_waiting_for_a_timer() {
    let c = &mut spread();
    let success = [2, 0, 1].map(|index| Publish { partition: Some(index), ..Publish::new("t", "") }.into());
    let (txn, start) = (Txn { success: success.into(), ..Txn::default() }, c.now);
    for member in 0..3 {
        let answer = c.call(member, Call::write(Op::Txn(txn.clone())));
        let Ok(Reply::Mq(QueueReply::Txn(mut decided))) = answer else { panic!("{answer:?}") };
        while let Some((group, position)) = decided.awaited() {
            let answer =
                c.call(member, read_call(Query::Arrival(position), Consistency::Local).in_group(GroupId(group)));
            let Ok(Reply::Mq(QueueReply::Arrival(offsets))) = answer else { panic!("{answer:?}") };
            decided.arrived(&offsets);
        }
        let places = Vec::from_iter(decided.records.iter().map(|record| (record.partition, record.offset)));
        assert_eq!(places, [2, 0, 1].map(|partition| (partition, Some(member as i64))));
    }
    assert!(c.now.since(start) < Nanos::from_millis(50), "three transactions took {:?}", c.now.since(start));
}

#[test]
fn a_large_delivery_crosses_a_slow_link_once() {
    const VALUE_BYTES: usize = 1_000_000;
    let c = &mut Cluster::new(3).with_data_groups(3);
    c.run_for(Nanos::from_secs(10));
    write(c, FIRST_GROUP, Op::CreateTopics(vec![NewTopic::new("t", 3)])).unwrap();
    c.bytes_per_s = Some(1_000_000);
    let success = vec![Publish { partition: Some(2), ..Publish::new("t", "v".repeat(VALUE_BYTES)) }.into()];
    c.call(c.leader().unwrap(), Call::write(Op::Txn(Txn { success, ..Txn::default() }))).unwrap();
    c.run_for(Nanos::from_secs(10));

    assert_eq!(stable_offsets(c), [0, 0, 1]);
    let copies: usize = c.nodes.iter().map(|node| node.sent_bytes / VALUE_BYTES).sum();
    let forwards = usize::from(c.leader() != c.leader_of(data_group(2)));
    assert_eq!(copies, 4 + forwards, "once to each follower in both groups, and from one leader to the other");
}

#[test]
fn a_flush_waits_for_the_transactions_of_other_members() {
    let c = &mut spread();
    write(c, data_group(2), Op::Freeze { id: 1, ms: 60_000 }).unwrap();
    let success = vec![Publish { partition: Some(2), ..Publish::new("t", "") }.into()];
    c.call(1, Call::write(Op::Txn(Txn { success, ..Txn::default() }))).unwrap();
    let flush = c.ask(0, read_call(Query::AwaitDeliveries, Consistency::Linearizable));
    c.run_for(Nanos::from_secs(2));
    assert!(!c.nodes[0].answers.contains_key(&flush));
    write(c, data_group(2), Op::Freeze { id: 1, ms: 0 }).unwrap();
    assert_eq!((c.answer(0, flush).1, stable_offsets(c)), (Ok(Reply::Mq(QueueReply::Delivered)), [0, 0, 1]));
}

#[test]
fn the_quota_and_a_deletion_cover_all_groups() {
    let c = &mut spread();
    let produce = |partition| {
        let batch = Batch::build(&[RawRecord { value: Some(vec![0; 500].into()), ..RawRecord::default() }], None);
        Op::Produce(vec![Append { topic: "t".into(), partition, batch }])
    };
    assert_eq!(
        [1, 2, 0].map(|group| write(c, data_group(group), produce(group as i32)).err()),
        [None, None, Some(RequestError::NoSpace)]
    );
    let Ok(Reply::Status(status)) = c.call(0, Call::Status) else { panic!("no status") };
    let queue: triune_mq::testing::QueueStats = status.reports.get();
    assert_eq!((queue.topics, queue.records_total), (1, 2));
    write(c, FIRST_GROUP, Op::DeleteTopics(vec!["t".into()])).unwrap();
    write(c, data_group(0), produce(0)).unwrap();
}
