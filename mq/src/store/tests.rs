//! The queue as a store: conformance, and the responses that it defers.

use triune_member::api::{CommandId, RequestId};
use triune_member::store::{Effect, conformance};
use triune_storage::MemStore;

use super::*;
use crate::{
    Append, Batch, CommitOffset, DeleteRecords, Fetch, FetchPartition, NewTopic, OffsetQuery, OffsetTarget, Plan,
    Publish, RawRecord, Sequence, Setting, Settings, TopicChange, Txn, consumer_group, share, transaction, wire,
};

fn below(rng: &mut Rng, bound: u64) -> i32 {
    (rng.draw() % bound) as i32
}

fn draw_topic(rng: &mut Rng) -> String {
    ["a", "a", "a", "b", "?"][below(rng, 5) as usize].into()
}

fn draw_append(rng: &mut Rng) -> Append {
    let bytes = if below(rng, 30) == 0 { 17_000 } else { 3 };
    let record = RawRecord {
        timestamp_ms: below(rng, 99).into(),
        value: Some(vec![b'v'; bytes].into()),
        ..RawRecord::default()
    };
    let sequence = Sequence { producer_id: below(rng, 3).into(), epoch: below(rng, 2) as i16, first: below(rng, 3) };
    let batch = Batch::build(&[record], (below(rng, 2) == 0).then_some(sequence));
    Append { topic: draw_topic(rng), partition: below(rng, 2), batch }
}

fn draw_branch(rng: &mut Rng) -> Vec<crate::Step> {
    let steps = (0..below(rng, 4)).map(|_| {
        let topic = draw_topic(rng);
        if below(rng, 4) == 0 {
            let consumer_group = ["offsets", "members", "consumers"][below(rng, 3) as usize].into();
            return CommitOffset { consumer_group, topic, partition: below(rng, 2), offset: below(rng, 9).into() }
                .into();
        }
        let mut bytes = || [None, Some("".into()), Some(rng.draw().to_string().into())][below(rng, 3) as usize].clone();
        let (key, value, header) = (bytes(), bytes(), bytes());
        let headers = vec![("name".into(), header); below(rng, 3) as usize];
        Publish {
            topic,
            partition: (below(rng, 3) == 0).then(|| below(rng, 3)),
            key,
            value,
            headers,
            timestamp_ms: None,
        }
        .into()
    });
    steps.collect()
}

/// Members join a group for each protocol, and offsets are committed for a third.
fn draw_consumer_group_op(rng: &mut Rng) -> consumer_group::Op {
    if below(rng, 3) == 0 {
        let request = wire::ConsumerGroupHeartbeatRequest {
            group_id: "consumers".into(),
            member_id: below(rng, 3).to_string(),
            member_epoch: below(rng, 3) - 1,
            rebalance_timeout_ms: 1,
            subscribed_topic_names: Some(vec![draw_topic(rng)]),
            topic_partitions: Some(vec![]),
            ..Default::default()
        };
        return consumer_group::Op::Heartbeat(consumer_group::Heartbeat { request, ..Default::default() });
    }
    if below(rng, 3) == 0 {
        let request = wire::JoinGroupRequest {
            group_id: "members".into(),
            session_timeout_ms: 10_000,
            protocol_type: "consumer".into(),
            protocols: vec![Default::default()],
            ..Default::default()
        };
        return consumer_group::Op::Join(consumer_group::Join { request, ..Default::default() });
    }
    let (partition_index, committed_offset) = (below(rng, 3), below(rng, 99).into());
    let partition = wire::OffsetCommitRequestPartition { partition_index, committed_offset, ..Default::default() };
    let topics =
        vec![wire::OffsetCommitRequestTopic { topic_id: 0, name: draw_topic(rng), partitions: vec![partition] }];
    consumer_group::Op::Commit(wire::OffsetCommitRequest { group_id: "offsets".into(), topics, ..Default::default() })
}

fn draw_transaction_op(rng: &mut Rng) -> Op {
    let (transactional_id, producer) = ("id".into(), transaction::Producer { id: below(rng, 2).into(), epoch: 0 });
    let action = match below(rng, 6) {
        0 => transaction::Action::Init { timeout_ms: 1 },
        1 => transaction::Action::End { commit: below(rng, 2) == 0 },
        _ => {
            let sequence = Sequence { producer_id: producer.id, epoch: 0, first: below(rng, 2) };
            let append =
                Append { batch: Batch::build_transactional(&[RawRecord::default()], sequence), ..draw_append(rng) };
            return Op::ProduceAs(transaction::Sender { transactional_id, v2: true }.into(), vec![append]);
        }
    };
    Op::Transaction(transaction::Op { transactional_id, producer, v2: false, action }.into())
}

/// One member joins a share group, and two take turns with the first records of a partition.
fn draw_share_op(rng: &mut Rng, topic_id: u128) -> share::Op {
    let (group_id, partition, first) = ("shared".to_owned(), (topic_id, 0), i64::from(below(rng, 4)));
    let holder = share::LockHolder::new(&below(rng, 2).to_string(), 0);
    let rules = share::Rules { dead_letter_topic: "b".into(), ..share::GroupSettings::default().rules() };
    match below(rng, 8) {
        0 => {
            let request = wire::ShareGroupHeartbeatRequest {
                group_id,
                member_id: "m".into(),
                member_epoch: below(rng, 3) - 1,
                rack_id: None,
                subscribed_topic_names: Some(vec![draw_topic(rng)]),
            };
            share::Op::Heartbeat(share::Heartbeat { request, ..Default::default() })
        }
        1 => share::Op::Start(share::Start { group_id, starts: [(partition, 0)].into() }),
        2..5 => {
            let ranges = vec![share::OffsetRange { offsets: first..first + 2, has_records: true }];
            share::Op::Acquire(share::Acquire {
                group_id,
                holder,
                rules,
                acquisitions: vec![share::Acquisition { partition, ranges }],
            })
        }
        kind => {
            let ack_type =
                [share::AcknowledgeType::Accept, share::AcknowledgeType::Release, share::AcknowledgeType::Reject]
                    [kind as usize - 5];
            let acks = vec![share::Ack { offsets: first..first + 1, ack_type }];
            let acknowledgements = vec![share::PartitionAcks { partition, acks, ..Default::default() }];
            share::Op::Acknowledge(share::Acknowledge {
                group_id,
                holder,
                rules,
                ends_session: false,
                acknowledgements,
            })
        }
    }
}

fn draw(rng: &mut Rng) -> Op {
    if below(rng, 4) == 0 {
        return draw_transaction_op(rng);
    }
    match below(rng, 20) {
        0 => Op::DeleteTopics(vec![draw_topic(rng)]),
        1 => Op::InitProducer,
        2..6 => Op::CreateTopics(vec![NewTopic::new(&draw_topic(rng), below(rng, 5) - 1)]),
        6..10 => Op::Txn(Txn { success: draw_branch(rng), failure: draw_branch(rng), ..Txn::default() }),
        10..13 => draw_consumer_group_op(rng).into(),
        19 if below(rng, 2) == 0 => {
            let edits = vec![Setting::MaxMessageBytes.set(&below(rng, 30_000).to_string()).unwrap()];
            Op::AlterTopics(vec![TopicChange {
                name: draw_topic(rng),
                partitions: Some(below(rng, 5)),
                edits,
                assignments: Vec::new(),
            }])
        }
        19 => Op::DeleteRecords(vec![DeleteRecords {
            topic: draw_topic(rng),
            partition: 0,
            below: Some(below(rng, 6).into()),
        }]),
        _ => Op::Produce((0..below(rng, 4)).map(|_| draw_append(rng)).collect()),
    }
}

/// Reads one batch. How many more a fetch returns depends on what is in memory.
fn fetch(topic: &str, partition: i32, offset: i64, wait: Nanos) -> Query {
    let partitions = vec![FetchPartition { topic: topic.into(), partition, offset, bytes_max: 0 }];
    Query::Fetch(Fetch { partitions, bytes_min: 1, bytes_max: 0, wait, read_committed: true })
}

#[test]
fn the_queue_conforms() {
    let newest = OffsetQuery { topic: "a".into(), partition: 0, target: OffsetTarget::MaxTimestamp };
    let mut queries = vec![
        Query::Topics(None),
        Query::Transaction(transaction::Query::Describe(vec!["id".into()])),
        Query::RangesFrom(String::new()),
        Query::CommittedOffsets(String::new()),
        Query::Offsets(vec![newest]),
    ];
    for (topic, partition, offset) in [("a", 0, 0), ("a", 0, 5), ("a", 1, 0), ("b", 0, 0)] {
        queries.push(fetch(topic, partition, offset, Nanos::ZERO));
    }
    let offsets =
        consumer_group::Query::Offsets(wire::OffsetFetchRequest { group_id: "offsets".into(), ..Default::default() });
    queries.extend(
        [
            offsets,
            consumer_group::Query::DescribeConsumers("consumers".into()),
            consumer_group::Query::Describe("members".into()),
        ]
        .map(|query| Query::ConsumerGroup(query.into())),
    );
    conformance::run_with::<MqStore, _>(draw, &queries, |reply| match reply {
        QueueReply::Fetch(plan) => (plan.finish(), vec![], None),
        QueueReply::Offsets(plan) => (vec![], plan.finish(), None),
        other => (vec![], vec![], Some(other)),
    });
}

#[test]
fn share_groups_conform() {
    let (mut entries, mut topic_id) = (0, 0);
    let draw = |rng: &mut Rng| {
        entries += 1;
        if entries % conformance::ENTRIES == 1 {
            let settings = Settings::default().with(&[Setting::TakesDeadLetters.set("true").unwrap()]);
            let topics = vec![NewTopic::new("a", 1), NewTopic { settings, ..NewTopic::new("b", 1) }];
            // The next random number is the seed of this entry, which decides the topic's id.
            topic_id = u128::from_be_bytes(blank_rows().0.create_topic(&topics[0], rng.clone().draw()).unwrap().id);
            return Op::CreateTopics(topics);
        }
        match below(rng, 20) {
            0 => consumer_group::Op::Delete("shared".into()).into(),
            1..4 => Op::Produce(vec![Append { topic: "a".into(), partition: 0, ..draw_append(rng) }]),
            _ => draw_share_op(rng, topic_id).into(),
        }
    };
    let state = [
        share::Query::Offsets("shared".into()),
        share::Query::Describe("shared".into(), 0),
        share::Query::Backlogs(String::new(), 0),
    ];
    let mut queries = Vec::from(state.map(|query| Query::Share(ShareQuery::State(query).into())));
    queries.push(fetch("b", 0, 0, Nanos::ZERO));
    conformance::run_with::<MqStore, _>(draw, &queries, |reply| match reply {
        QueueReply::Fetch(plan) => (plan.finish(), None),
        other => (vec![], Some(other)),
    });
}

fn blank_rows() -> <MqStore as Engine>::Stored {
    MqStore::load(&(Arc::new(MemStore::new()) as _)).unwrap()
}

fn store_with_topic() -> (MqStore, Context<MqStore>) {
    let setup = Setup { group: triune_member::api::FIRST_GROUP, now: Nanos::ZERO, election_min: Nanos(1) };
    let mut store = MqStore::new(blank_rows(), &Limits { unwritten_bytes_max: 100, ..Limits::default() }, &setup);
    store.queue.create_topic(&NewTopic::new("a", 1), 0).unwrap();
    (store, Context::new(Nanos::ZERO))
}

/// Appends 68 bytes, and returns whether the response is deferred.
fn produce(store: &mut MqStore, cx: &mut Context<MqStore>, seq: u64) -> bool {
    let (command, ticket) = (CommandId { session: 1, seq }, Some(Ticket::Command(seq)));
    let origin = Origin { index: Index(seq), stamp_ms: 0, seed: 0, command, ticket };
    let append = Append { topic: "a".into(), partition: 0, batch: Batch::build(&[RawRecord::default()], None) };
    store.apply(cx, &origin, Op::Produce(vec![append])).unwrap() == Step::Deferred
}

fn answered(cx: &mut Context<MqStore>) -> Vec<Ticket> {
    let ticket = |effect| if let Effect::Reply(ticket, Ok(_)) = effect { Some(ticket) } else { None };
    cx.effects.drain(..).filter_map(ticket).collect()
}

#[test]
fn producers_wait_until_the_backlog_is_flushed() {
    let (mut store, mut cx) = store_with_topic();
    assert!(!produce(&mut store, &mut cx, 1));
    store.take_rows(Index(1), &mut StoreBatch::default());
    assert!(produce(&mut store, &mut cx, 2) && produce(&mut store, &mut cx, 3));
    store.rows_done(&mut cx, FlushOutcome::Durable);
    assert_eq!(answered(&mut cx), []);
    store.take_rows(Index(3), &mut StoreBatch::default());
    store.rows_done(&mut cx, FlushOutcome::Durable);
    assert_eq!(answered(&mut cx), [2, 3].map(Ticket::Command));
}

#[test]
fn by_default_producers_wait_above_64_mib_of_backlog() {
    let (mut store, mut cx) = store_with_topic();
    store.limits = Limits::default();
    // These leave 128 bytes, which is enough for one small batch.
    let batch = Batch::build(&[RawRecord::new(vec![0; (1 << 20) - 74])], None);
    assert_eq!(batch.bytes().len(), (1 << 20) - 2);
    let append = Append { topic: "a".into(), partition: 0, batch };
    for _ in 0..64 {
        store.queue.append(&append, 0).unwrap();
    }
    assert!(!produce(&mut store, &mut cx, 1));
    assert!(produce(&mut store, &mut cx, 2));
}

#[test]
fn a_request_records_up_to_2_048_sequence_numbers() {
    for (partitions, recorded) in [(2_047, 2_047), (2_049, 2_048)] {
        let deletions = (0..partitions).map(|partition| DeleteRecords { topic: "a".into(), partition, below: None });
        assert_eq!(Op::DeleteRecords(deletions.collect()).stamp().unwrap().sequenced.len(), recorded);
    }
}

#[test]
fn a_producer_is_answered_before_its_timeout_even_if_no_flush_ends() {
    let (mut store, mut cx) = store_with_topic();
    assert!(!produce(&mut store, &mut cx, 1) && produce(&mut store, &mut cx, 2));
    cx.now = store.next_turn().filter(|at| at.since(cx.now) < MqStore::PROPERTIES.wait_max).unwrap();
    store.turn(&mut cx).unwrap();
    assert_eq!(answered(&mut cx), [Ticket::Command(2)]);
}

#[test]
fn a_snapshot_answers_waiting_consumers_and_producers() {
    let ((mut store, mut cx), poll) = (store_with_topic(), Ticket::Call(RequestId(1)));
    assert!(!produce(&mut store, &mut cx, 1) && produce(&mut store, &mut cx, 2));
    assert_eq!(store.read(&mut cx, poll, fetch("a", 0, 2, Nanos(5))), Ok(None));
    store.install(&mut cx, blank_rows());
    assert_eq!(answered(&mut cx), [poll, Ticket::Command(2)]);
}
