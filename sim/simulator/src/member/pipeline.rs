//! Two topics and a producer, for the features that move records from a source topic to a sink topic.
//!
//! The producer creates both, and then sends each batch once. Every record has a value of its own. With several groups,
//! the number of the sink's partitions decides which moves go through an outbox.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use triune_member::api::{Call, Consistency, RequestError, RequestId};
use triune_mq::internal::store::{Op, Query, QueueReply};
use triune_mq::internal::{Append, Fetch, FetchPartition, Fetched, NewTopic, Plan, TopicDescription};
use triune_mq::testing::Queue;
use triune_mq::{Batch, RawRecord};
use triune_sim::Rng;
use triune_storage::OrderedStore;
use triune_transport::GroupId;

use crate::member::typed::{Reply, read_call};

pub const SOURCE_PARTITIONS: i32 = 2;

/// A partition and an offset.
pub type Place = (i32, i64);

/// One store for each group.
pub type RowsByGroup = BTreeMap<u32, Arc<dyn OrderedStore>>;

pub struct Pipeline {
    /// The pending call and its member.
    pub open: Option<(RequestId, usize)>,
    /// The source's records that the producer knows to be stored.
    pub acknowledged: BTreeMap<Place, RawRecord>,
    /// The sink comes first, because a delay topic needs its target.
    wanted: [NewTopic; 2],
    is_created: bool,
    topics: Vec<TopicDescription>,
    sending: (i32, Vec<RawRecord>),
    next_value: u64,
}

impl Pipeline {
    pub fn new(source: NewTopic, sink: NewTopic) -> Self {
        Self {
            open: None,
            acknowledged: BTreeMap::new(),
            wanted: [sink, source],
            is_created: false,
            topics: Vec::new(),
            sending: (0, Vec::new()),
            next_value: 0,
        }
    }

    /// The other clients wait until all groups know the topics.
    pub const fn is_ready(&self) -> bool {
        !self.topics.is_empty()
    }

    pub fn source(&self) -> &TopicDescription {
        &self.topics[1]
    }

    pub fn sink(&self) -> &TopicDescription {
        &self.topics[0]
    }

    /// Returns the producer's next call, unless it waits for a response. `edit` completes each new record.
    pub fn call(
        &mut self,
        id: RequestId,
        member: usize,
        rng: &mut Rng,
        edit: impl Fn(&mut RawRecord, &mut Rng),
    ) -> Option<(usize, Call)> {
        if self.open.is_some() {
            return None;
        }
        self.open = Some((id, member));
        if !self.is_ready() {
            let names = self.wanted.iter().map(|topic| topic.name.clone()).collect();
            let (create, describe) = (Op::CreateTopics(self.wanted.to_vec()), Query::Topics(Some(names)));
            return Some((
                member,
                if self.is_created { read_call(describe, Consistency::Linearizable) } else { Call::write(create) },
            ));
        }
        let (partition, mut records) = (rng.below(SOURCE_PARTITIONS as u64) as i32, Vec::new());
        for _ in 0..rng.range(1, 3) {
            self.next_value += 1;
            let value = Bytes::from(self.next_value.to_string());
            let mut record =
                RawRecord { key: rng.coin().then(|| value.clone()), value: Some(value), ..RawRecord::default() };
            edit(&mut record, rng);
            records.push(record);
        }
        let append = Append { topic: self.source().name.clone(), partition, batch: Batch::build(&records, None) };
        self.sending = (partition, records);
        Some((member, Call::write(Op::Produce(vec![append])).in_group(group_of(self.source(), partition))))
    }

    pub fn waits_for(&self, id: RequestId) -> bool {
        self.open.is_some_and(|(open, _)| open == id)
    }

    pub fn member_stopped(&mut self, member: usize) {
        self.open.take_if(|(_, at)| *at == member);
    }

    pub fn answered(&mut self, result: Result<Reply, RequestError>) -> Result<(), String> {
        self.open = None;
        match answer_in(result)? {
            Some(QueueReply::Topics(topics)) => {
                // A repeated creation finds that they exist, and does not describe them.
                self.is_created = true;
                self.topics = topics.into_iter().collect::<Result<_, _>>().unwrap_or_default();
            }
            Some(QueueReply::Produce(results)) => {
                let (partition, records) = std::mem::take(&mut self.sending);
                for (offset, record) in (results[0].map_err(|error| error.to_string())?.base_offset..).zip(records) {
                    if self.acknowledged.insert((partition, offset), record).is_some() {
                        return Err(format!("offset {offset} of partition {partition} is acknowledged twice"));
                    }
                }
            }
            Some(other) => return Err(format!("unexpected {other:?}")),
            None => {}
        }
        Ok(())
    }

    /// Reads the sink from the members' stores, which must agree.
    pub fn read_sink(&self, members: &[RowsByGroup]) -> Result<BTreeMap<Place, RawRecord>, String> {
        let sink = self.sink();
        agreed(members, |group_rows| {
            let mut records = BTreeMap::new();
            for partition in 0..sink.partitions {
                let fetched = load(group_rows, sink, partition).fetch(&fetch(sink, (partition, 0))).finish().remove(0);
                records.extend(records_in(&fetched.unwrap()).map(|record| ((partition, record.offset), record)));
            }
            records
        })
    }
}

pub fn group_of(topic: &TopicDescription, partition: i32) -> GroupId {
    GroupId(topic.placement.group_of(partition))
}

/// Returns `None` after a rejection that faults can cause. The call may have taken effect then.
pub fn answer_in(result: Result<Reply, RequestError>) -> Result<Option<QueueReply>, String> {
    match result {
        Ok(Reply::Mq(answer)) => Ok(Some(answer)),
        Ok(_) | Err(RequestError::Invalid(_) | RequestError::Exhausted(_)) => Err(format!("unexpected {result:?}")),
        Err(_) => Ok(None),
    }
}

/// Returns what `read` finds on every member.
pub fn agreed<T: PartialEq>(members: &[RowsByGroup], read: impl FnMut(&RowsByGroup) -> T) -> Result<T, String> {
    let mut all: Vec<_> = members.iter().map(read).collect();
    all.dedup();
    all.pop().filter(|_| all.is_empty()).ok_or_else(|| "the members differ".into())
}

/// Loads the queue that holds this partition.
pub fn load(group_rows: &RowsByGroup, topic: &TopicDescription, partition: i32) -> Queue {
    Queue::load(group_rows[&group_of(topic, partition).0].clone()).unwrap()
}

/// Fetches all records from this position on, without waiting.
pub fn fetch(topic: &TopicDescription, (partition, offset): Place) -> Fetch {
    let partitions = vec![FetchPartition { topic: topic.name.clone(), partition, offset, bytes_max: usize::MAX }];
    Fetch { partitions, bytes_max: usize::MAX, ..Fetch::default() }
}

pub fn records_in(fetched: &Fetched) -> impl Iterator<Item = RawRecord> {
    fetched.batches().flat_map(|batch| batch.records().unwrap())
}

/// Parses the value of a header that the record must have.
pub fn number_in(record: &RawRecord, header: &str) -> i64 {
    let value = record.headers.iter().find(|(name, _)| name == header).and_then(|(_, value)| value.as_deref());
    std::str::from_utf8(value.expect("the record has the header")).unwrap().parse().unwrap()
}
