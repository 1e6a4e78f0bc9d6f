//! A data group that has lost its majority, while group 0 continues.

use triune_member::ProtocolKind;
use triune_member::api::{Call, Consistency, RequestError};
use triune_member::placement::{FIRST_DATA_GROUP, Throttle};
use triune_mq::internal::store::{Op, Query, QueueReply};
use triune_mq::internal::transaction::{self, Action, Producer, Sender, TransactionReply};
use triune_mq::internal::{Append, Fetch, FetchPartition, NewTopic, Plan as _};
use triune_mq::wire::TopicPartitions;
use triune_mq::{Batch, RawRecord, Sequence};
use triune_transport::Nanos;

use super::kit::Cluster;
use super::placement::{Shape, append, balance, begin_removal, end_offset, holders, placed, produce};
use crate::typed::{Reply, read_call};

/// Members 4, 5 and 6 have the only data group, with three records. Only the first of them votes in group 0.
fn cluster(protocol: ProtocolKind) -> Cluster {
    let mut c = placed(protocol, Shape { members: 7, zones: 0, data: 1 });
    c.call(0, Call::SetThrottle(Throttle { is_paused: true, ..Throttle::default() })).unwrap();
    let target = [6, 5, 4].map(|n| c.nodes[n].id).to_vec();
    c.call(0, Call::MoveGroup { group: FIRST_DATA_GROUP, target }).unwrap();
    balance(&mut c);
    (0..3).for_each(|_| produce(&mut c, 0, 10));
    assert_eq!(holders(&c, FIRST_DATA_GROUP), [4, 5, 6]);
    c
}

fn lose(c: &mut Cluster, members: &[usize]) {
    members.iter().for_each(|n| c.stop(*n));
    c.run_for(Nanos::from_secs(10));
}

fn recover(c: &mut Cluster, allow_empty: bool) -> Result<(), String> {
    match c.call(0, Call::RecoverGroup { group: FIRST_DATA_GROUP, from: None, allow_empty }) {
        Err(RequestError::Invalid(text)) => Err(text.into()),
        Err(error) => panic!("{error}"),
        Ok(_) => Ok(()),
    }
}

/// Counts the records and the markers of aborts in a member's replica. It must be stable up to its end.
fn count_batches(c: &mut Cluster, n: usize) -> i64 {
    let (mut offset, mut count, end) = (0, 0, end_offset(c, n, 0));
    while offset < end {
        let partitions = vec![FetchPartition { topic: "t".into(), partition: 0, offset, bytes_max: 1 << 20 }];
        let query = Query::Fetch(Fetch { partitions, bytes_max: 1 << 20, ..Fetch::default() });
        let answer = c.call(n, read_call(query, Consistency::Linearizable).in_group(FIRST_DATA_GROUP));
        let Ok(Reply::Mq(QueueReply::Fetch(plan))) = answer else { panic!("{answer:?}") };
        for batch in plan.finish().remove(0).unwrap().batches() {
            assert_eq!(batch.gap().map_or(batch.base_offset(), |gap| gap.start), offset);
            count += i64::from(batch.gap().is_none());
            offset = batch.end_offset();
        }
    }
    assert!(offset == end && end > 1 << 32, "the offsets have jumped: {offset}, {end}");
    count
}

/// Expects three voters with this many records, a current topic table, and that the group accepts writes.
fn assert_serves(c: &mut Cluster, records: i64) {
    balance(c);
    let voters = holders(c, FIRST_DATA_GROUP);
    assert_eq!(voters.len(), 3);
    // The response waits until every group has the topic.
    c.call(0, Call::write(Op::CreateTopics(vec![NewTopic::new(&format!("t{}", c.now.0), 1)]))).unwrap();
    produce(c, 0, 10);
    voters.into_iter().for_each(|n| assert_eq!(count_batches(c, n), records + 1));
    c.check_digests();
}

#[test]
fn a_group_continues_from_its_survivor_with_entries_that_it_did_not_know_to_be_committed() {
    for protocol in ProtocolKind::ALL {
        let c = &mut cluster(protocol);
        assert!(recover(c, true).unwrap_err().contains("needs no recovery"));
        // The leader responds and dies, before its followers learn of the commit.
        c.call(6, append(0, 10)).unwrap();
        [5, 6].into_iter().for_each(|n| c.stop(n));
        assert!(recover(c, true).unwrap_err().contains("only just stopped"));
        c.run_for(Nanos::from_secs(10));
        recover(c, false).unwrap();
        assert_serves(c, 4);
        // The log is forced only once.
        c.stop(4);
        c.start(4);
        assert_serves(c, 5);
        [5, 6].into_iter().for_each(|n| begin_removal(c, n));
        c.run_until(|c| c.member(0).members().count() == 5);
    }
}

#[test]
fn the_heir_may_crash_at_any_moment_of_the_recovery() {
    let c = &mut cluster(ProtocolKind::Raft);
    for (records, ms) in (3..).zip([0, 5, 10, 11, 12, 15, 20, 50, 300, 1_500]) {
        // Group 0 must keep its quorum.
        let target = [6, 5, 4].map(|n| c.nodes[n].id).to_vec();
        c.call(0, Call::MoveGroup { group: FIRST_DATA_GROUP, target }).unwrap();
        balance(c);
        lose(c, &[5, 6]);
        recover(c, false).unwrap();
        c.run_for(Nanos::from_millis(ms));
        c.stop(4);
        c.start(4);
        assert_serves(c, records);
        [5, 6].into_iter().for_each(|n| c.start(n));
        c.run_for(Nanos::from_secs(3));
    }
}

#[test]
fn a_group_without_a_survivor_continues_empty_only_on_request() {
    for protocol in ProtocolKind::ALL {
        let c = &mut cluster(protocol);
        lose(c, &[4, 5, 6]);
        // This change of topics is still in transit when the whole table follows.
        c.ask(0, Call::write(Op::CreateTopics(vec![NewTopic::new("meanwhile", 1)])));
        assert!(recover(c, false).unwrap_err().contains("--allow-empty"));
        recover(c, true).unwrap();
        assert_serves(c, 0);
    }
}

#[test]
fn the_operator_chooses_the_heir_of_a_group_that_was_moving() {
    let c = &mut cluster(ProtocolKind::Raft);
    let [new, old, lost, other] = [3, 4, 5, 6].map(|n| c.nodes[n].id);
    c.call(0, Call::MoveGroup { group: FIRST_DATA_GROUP, target: vec![other, lost, new] }).unwrap();
    lose(c, &[5, 6]);
    assert!(recover(c, false).unwrap_err().contains("Choose one with --from"));
    let from = |disk| Call::RecoverGroup { group: FIRST_DATA_GROUP, from: Some(disk), allow_empty: false };
    assert!(c.call(0, from(lost)).unwrap_err().to_string().contains("no running replica"));
    c.call(0, from(old)).unwrap();
    assert_serves(c, 3);
}

#[test]
fn the_recovery_aborts_the_transactions_that_may_have_lost_records() {
    let c = &mut cluster(ProtocolKind::Raft);
    let change = |c: &mut Cluster, id: &str, producer, action| {
        let op = transaction::Op { transactional_id: id.into(), producer, v2: false, action };
        c.call(0, Call::write(Op::Transaction(op.into()))).unwrap()
    };
    for id in ["a", "b"].map(String::from) {
        let answer = change(c, &id, Producer::default(), Action::Init { timeout_ms: 600_000 });
        let Reply::Mq(QueueReply::Transaction(TransactionReply::Producer(producer))) = answer else {
            panic!("{answer:?}")
        };
        change(
            c,
            &id,
            producer,
            Action::AddPartitions(vec![TopicPartitions { name: "t".into(), partitions: vec![0] }]),
        );
        let sequence = Sequence { producer_id: producer.id, epoch: producer.epoch, first: 0 };
        let batch = Batch::build_transactional(&[RawRecord::default()], sequence);
        let (sender, append) =
            (Sender { transactional_id: id, v2: false }, Append { topic: "t".into(), partition: 0, batch });
        c.call(6, Call::write(Op::ProduceAs(sender.into(), vec![append])).in_group(FIRST_DATA_GROUP)).unwrap();
    }
    assert_eq!(end_offset(c, 4, 0), 3);
    lose(c, &[5, 6]);
    recover(c, false).unwrap();
    // Each has a record and a marker.
    assert_serves(c, 7);
}

#[test]
fn replicas_that_return_are_not_trusted_and_lose_their_records() {
    let c = &mut cluster(ProtocolKind::Raft);
    c.stop(4);
    produce(c, 0, 10);
    lose(c, &[5, 6]);
    c.start(4);
    c.run_for(Nanos::from_secs(5));
    recover(c, false).unwrap();
    assert_serves(c, 3);
    // The two reach each other and member 0, but not the leader of group 0. So they elect a leader of their own.
    let first = c.leader().unwrap();
    let (witness, ids) = (usize::from(first == 0), [first, 5, 6].map(|n| c.nodes[n].id));
    c.cut.extend([(ids[0], ids[1]), (ids[0], ids[2])]);
    [5, 6].into_iter().for_each(|n| c.start(n));
    c.run_for(Nanos::from_secs(10));
    c.call(6, append(0, 10)).unwrap();
    let Ok(Reply::Other(triune_member::api::Reply::Placement(status))) = c.call(witness, Call::Placement) else {
        panic!()
    };
    assert_eq!(status.groups[1].leader, Some(c.nodes[4].id));
    c.cut.clear();
    c.run_until(|c| holders(c, FIRST_DATA_GROUP).len() == 3);
    assert_serves(c, 4);
}
