//! Four targets for the queue: Kafka requests, Kafka responses, logged operations on transactions, and deliveries
//! between groups.

use std::sync::Arc;

use bytes::Bytes;
use triune_mq::internal::consumer_group::{Heartbeat, Join, Matches, Op};
use triune_mq::internal::share::Ack;
use triune_mq::internal::transaction::{self, Action, Producer};
use triune_mq::internal::{Delivery, NewTopic};
use triune_mq::testing::Pattern;
use triune_mq::testing::Queue;
use triune_mq::testing::consumer_group::{Coordinator, Entry, Topic};
use triune_mq::testing::transaction::{Coordinator as Transactions, LocalState, deliver};
use triune_mq::testing::wire::Request;
use triune_mq::wire::{
    self, Api, ApiKey, ConsumerGroupHeartbeatRequest, JoinGroupRequest, JoinGroupRequestProtocol, SyncGroupRequest,
    TopicPartitions, Writer,
};
use triune_mq::{Batch, RawRecord};
use triune_storage::MemStore;

use super::cap::Cap;
use super::{join, select, split, with_selector};

/// The input is a list of frames.
/// Requests of consumer groups also run through the log's encoding and the coordinator, whose rows must load again.
pub(super) fn requests(input: &[u8]) -> bool {
    let mut coordinator = Coordinator::default();
    for (frame, unique) in split(input).into_iter().zip(0..) {
        let len = frame.len();
        let Ok((header, request)) = Cap::BINARY.check(len, || Request::decode(frame)) else { return false };
        // The decoder's own allocation limit grows with the frame. Encoding drops tags and trailing bytes, so the
        // shorter frame may be rejected.
        if let Ok((_, again)) = Request::decode(encode(&request, header.version)) {
            assert_eq!(again, request);
        }
        let op = match request {
            Request::JoinGroup(request) => Op::Join(Join {
                request,
                two_steps: header.version >= 4,
                // A setting of the broker. The correlation id serves as a number that the fuzzer controls.
                initial_delay_ms: header.correlation_id,
                ..Join::default()
            }),
            Request::ConsumerGroupHeartbeat(request) => {
                let pattern = request.subscribed_topic_regex.clone().unwrap_or_default();
                // A short pattern can compile to a large program, so it needs the large constant.
                let is_match =
                    Cap::INFLATED.check(pattern.len(), || Pattern::new(&pattern).is_ok_and(|it| it.matches("t")));
                let matches = Matches { pattern, topics: is_match.then(|| "t".into()).into_iter().collect() };
                Op::Heartbeat(Heartbeat { request, matches, ..Heartbeat::default() })
            }
            Request::OffsetDelete(request) => Op::DeleteOffsets(request),
            Request::SyncGroup(request) => Op::Sync(request),
            Request::LeaveGroup(request) => Op::Leave(request),
            Request::OffsetCommit(request) => Op::Commit(request),
            Request::ShareAcknowledge(request) => {
                let partitions = request.topics.iter().flat_map(|topic| &topic.partitions);
                // Parsing expands a byte on the wire into a range of offsets with a verdict, hence the higher factor.
                partitions.for_each(|it| drop(Cap::RECOVERY.check(len, || Ack::parse(&it.acknowledgement_batches))));
                continue;
            }
            _ => continue,
        };
        let bytes = op.to_bytes();
        let logged = Cap::BINARY.check(bytes.len(), || Op::from_bytes(bytes));
        let logged = logged.expect("every replica can decode what an API accepts");
        let topic = &|name: &str| Some(Topic { id: crc32c::crc32c(name.as_bytes()).into(), partitions: 3 });
        coordinator.apply(Entry { stamp_ms: 1, unique, topic }, &logged);
    }
    let mut loaded = Coordinator::default();
    for (key, value) in coordinator.take_rows() {
        value.inspect(|value| loaded.load_row(&key, value).unwrap());
    }
    assert_eq!(loaded, coordinator);
    true
}

/// A blank request for each version of each API, and a group with two members for each protocol.
pub(super) fn seeds() -> Vec<Vec<u8>> {
    let mut seeds = Vec::new();
    for (key, version) in ApiKey::ALL.iter().flat_map(|key| key.versions().map(|version| (*key as i16, version))) {
        // The zeros are the correlation id and the length of an empty client id.
        let header = [&key.to_be_bytes()[..], &version.to_be_bytes(), &[0; 6]].concat();
        // An empty value is 0 in classic versions and 1 in flexible ones.
        let candidates = [0, 1].map(|filler| join(&[[&header[..], &[filler; 64]].concat()]));
        seeds.push(candidates.into_iter().find(|input| requests(input)).unwrap());
    }
    let join_as = |member_id| {
        let request = JoinGroupRequest {
            group_id: "g".into(),
            session_timeout_ms: 10_000,
            member_id,
            protocol_type: "consumer".into(),
            protocols: vec![JoinGroupRequestProtocol { name: "range".into(), metadata: SUBSCRIPTION.into() }],
            ..Default::default()
        };
        encode(&Request::JoinGroup(request), 3)
    };
    seeds.push(join(&[String::new(), String::new(), first_member_id()].map(join_as)));
    let heartbeat = |(id, member_epoch): (&str, i32)| {
        let request = ConsumerGroupHeartbeatRequest {
            group_id: "g".into(),
            member_id: id.into(),
            member_epoch,
            rebalance_timeout_ms: 1,
            subscribed_topic_names: Some(vec!["t".into()]),
            topic_partitions: Some(vec![]),
            subscribed_topic_regex: Some("(t|u).*".into()),
            ..Default::default()
        };
        encode(&Request::ConsumerGroupHeartbeat(request), 1)
    };
    // Epoch 0 joins, and -1 leaves.
    seeds.push(join(&[("a", 0), ("b", 0), ("a", 1), ("b", -1)].map(heartbeat)));
    let sync =
        SyncGroupRequest { group_id: "g".into(), generation_id: 1, member_id: first_member_id(), ..Default::default() };
    let classic = join_as(String::new());
    let sync = encode(&Request::SyncGroup(sync), 3);
    seeds.push(join(&[classic.clone(), sync, heartbeat(("a", 0)), classic, heartbeat(("a", -1))]));
    seeds
}

/// The responses that the command line reads. The first byte selects the API.
pub(super) fn response(input: &[u8]) -> bool {
    let (selector, frame) = select(input);
    RESPONSES.get(usize::from(selector)).is_some_and(|decodes| Cap::BINARY.check(input.len(), || decodes(frame)))
}

pub(super) fn response_seeds() -> Vec<Vec<u8>> {
    // The zeros are the header: a correlation id, and no tags. The filler makes empty values, as in `seeds`.
    let blank = |selector| [0, 1].map(|filler| with_selector(selector, [&[0; 5][..], &[filler; 64]].concat()));
    (0..RESPONSES.len() as u8).flat_map(blank).filter(|input| response(input)).collect()
}

fn decodes<A: Api>(frame: Bytes) -> bool {
    wire::decode_response::<A>(frame, A::KEY.version_by_name()).is_ok()
}

/// The input is a list of logged operations on Kafka transactions.
pub(super) fn transactions(input: &[u8]) -> bool {
    let queue = &mut Queue::load(Arc::new(MemStore::new())).unwrap();
    let groups = &mut Coordinator::default();
    queue.create_topic(&NewTopic::new("t", 2), 0).unwrap();
    let [mut coordinator, mut loaded] = <[Transactions; 2]>::default();
    for bytes in split(input) {
        let Ok(op) = Cap::BINARY.check(bytes.len(), || transaction::Op::from_bytes(bytes)) else { return false };
        coordinator.apply(&mut LocalState { queue, consumer_groups: groups, stamp_ms: 1 }, &op);
    }
    coordinator.take_rows().for_each(|(key, value)| loaded.load_row(&key, &value.unwrap()).unwrap());
    assert_eq!(loaded, coordinator);
    true
}

pub(super) fn transaction_seeds() -> Vec<Vec<u8>> {
    let actions = [
        Action::Init { timeout_ms: 1 },
        Action::AddPartitions(vec![TopicPartitions { name: "t".into(), partitions: vec![0] }]),
        Action::AddConsumerGroup("g".into()),
        Action::CommitOffsets(Default::default()),
        Action::Expire { number: 0 },
        Action::End { commit: true },
    ];
    let op = |action| transaction::Op {
        transactional_id: "id".into(),
        producer: Producer { id: 0, epoch: 0 },
        v2: true,
        action,
    };
    vec![join(&actions.map(|action| op(action).to_bytes()))]
}

/// The input is a logged delivery from another Raft group.
pub(super) fn delivery(input: &[u8]) -> bool {
    let bytes = Bytes::copy_from_slice(input);
    let Ok(delivery) = Cap::BINARY.check(input.len(), || Delivery::from_bytes(bytes)) else { return false };
    assert_eq!(Delivery::from_bytes(delivery.to_bytes()), Ok(delivery));
    true
}

/// Everything that Raft group 0 delivers to the first data group after a forwarded record and a transaction.
pub(super) fn delivery_seeds() -> Vec<Vec<u8>> {
    let [mut sender, mut target] = [(); 2].map(|()| Queue::load(Arc::new(MemStore::new())).unwrap());
    let groups = &mut Coordinator::default();
    let transactions = &mut Transactions::default();
    let data_groups = 1;
    let seed = 0;
    sender.grow_to(data_groups, seed);
    sender.create_topic(&NewTopic::new("t", 1), seed).unwrap();
    sender.forward("t", 0, Batch::build(&[RawRecord::default()], None)).unwrap();
    for op in split(&transaction_seeds().concat()).into_iter().flat_map(transaction::Op::from_bytes) {
        transactions.apply(&mut LocalState { queue: &mut sender, consumer_groups: groups, stamp_ms: 1 }, &op);
    }
    let target_group = 2000;
    let next = || {
        let delivery = sender.delivery_for(target_group, |stream| target.received(stream))?;
        deliver(&delivery, &mut LocalState { queue: &mut target, consumer_groups: groups, stamp_ms: 1 }, transactions);
        Some(delivery.to_bytes().into())
    };
    std::iter::from_fn(next).collect()
}

/// The id that the coordinator generates in the first frame: the empty client id, and `unique` 0.
fn first_member_id() -> String {
    format!("-{:032x}", 0)
}

/// Returns the frame without its four bytes of length.
fn encode(request: &Request, version: i16) -> Bytes {
    let mut writer = Writer::default();
    request.encode(version, 0, "", &mut writer);
    writer.to_bytes().slice(4..)
}

const RESPONSES: &[fn(Bytes) -> bool] = &[
    decodes::<wire::ProduceRequest>,
    decodes::<wire::FetchRequest>,
    decodes::<wire::ListOffsetsRequest>,
    decodes::<wire::MetadataRequest>,
    decodes::<wire::InitProducerIdRequest>,
    decodes::<wire::CreateTopicsRequest>,
    decodes::<wire::CreatePartitionsRequest>,
    decodes::<wire::DeleteTopicsRequest>,
    decodes::<wire::DescribeConfigsRequest>,
    decodes::<wire::IncrementalAlterConfigsRequest>,
    decodes::<wire::ListGroupsRequest>,
    decodes::<wire::DescribeGroupsRequest>,
    decodes::<wire::ShareGroupDescribeRequest>,
    decodes::<wire::OffsetCommitRequest>,
    decodes::<wire::OffsetFetchRequest>,
    decodes::<wire::SaslHandshakeRequest>,
    decodes::<wire::SaslAuthenticateRequest>,
];

/// A classic consumer of the topic `t`.
const SUBSCRIPTION: &str = "\0\x01\0\0\0\x01\0\x01t\0\0\0\0\0\0\0\0";
