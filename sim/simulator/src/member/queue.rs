//! Producers and consumers of one topic at random members, and the checker of what they saw.
//!
//! 1. An offset has one value: in every acknowledgement, in every fetch and finally in every member's store.
//! 2. No value is stored twice, although idempotent producers resend their batches.
//! 3. An append or a linearizable fetch comes after every record that was seen before it began.
//! 4. A fetch starts at its offset, has no gap, and is empty only at the end of the partition.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use bytes::Bytes;
use triune_member::api::{Call, Consistency, RequestError, RequestId};
use triune_mq::internal::store::{Op, Query, QueueReply};
use triune_mq::internal::{
    Append, BrokerChange, Entity, Fetch, FetchPartition, Fetched, NewTopic, Placement, Plan, Publish, QueueError,
    QuotaChange, QuotaKey, Setting, Txn,
};
use triune_mq::testing::Queue;
use triune_mq::{Batch, Compression, RawRecord, Sequence};
use triune_sim::{Counters, Rng};
use triune_storage::OrderedStore;
use triune_transport::{GroupId, Nanos};

use crate::member::transactions::TransactionalClient;
use crate::member::typed::{Reply, read_call};

/// Events that must occur over many seeds.
pub const SOMETIMES: [&str; 5] =
    ["batch acknowledged", "batch repeated", "fetch from memory", "fetch from the store", "fetch without records"];

pub const TOPIC: &str = "events";
const PARTITIONS: i32 = 2;

/// Values by partition and offset.
type Records = BTreeMap<(i32, i64), Bytes>;

pub struct QueueClients {
    /// Whether a fetch may fail because of a flipped bit.
    pub expects_corruption: bool,
    rng: Rng,
    idle: Vec<Client>,
    /// Each call's member and client.
    open: BTreeMap<RequestId, (usize, Client)>,
    is_ready: bool,
    /// The topics are created only once the queue has data groups.
    awaits_data: bool,
    has_topic: bool,
    placement: Option<Placement>,
    next_value: u64,
    seen: Records,
    pub transactional: TransactionalClient,
}

#[derive(Debug)]
struct Client {
    role: Role,
    partition: i32,
    /// What it is appending.
    values: Vec<Bytes>,
    /// An idempotent producer's next batch, which it sends without knowing the outcome of `values`.
    successor: Vec<Bytes>,
    /// Whether its last Produce carried `successor`.
    has_sent_successor: bool,
    /// The end of the partition as far as any client had seen it when the append or the linearizable fetch began.
    end_min: Option<i64>,
}

#[derive(Debug)]
enum Role {
    /// Sends each batch until it is acknowledged, and sometimes once more. Up to two batches are unacknowledged. Like
    /// librdkafka, it resends both in a new epoch if one is out of order.
    Idempotent(Option<Sequence>),
    /// Sends each batch once, as a produce operation or a transaction.
    Plain,
    Consumer {
        offset: i64,
    },
}

impl Client {
    /// The values of its last append.
    fn sent(&self) -> &[Bytes] {
        if self.has_sent_successor { &self.successor } else { &self.values }
    }
}

impl QueueClients {
    pub fn new(rng: &Rng, awaits_data: bool) -> Self {
        let clients = (0..PARTITIONS).flat_map(|partition| {
            let roles = [Role::Idempotent(None), Role::Plain, Role::Consumer { offset: 0 }];
            roles.map(|role| Client {
                role,
                partition,
                values: Vec::new(),
                successor: Vec::new(),
                has_sent_successor: false,
                end_min: None,
            })
        });
        let (rng, idle) = (rng.fork("queue"), clients.collect());
        Self {
            expects_corruption: false,
            rng,
            idle,
            open: BTreeMap::new(),
            is_ready: false,
            awaits_data,
            has_topic: false,
            placement: None,
            next_value: 0,
            seen: Records::new(),
            transactional: TransactionalClient::default(),
        }
    }

    /// Lets an idle client call one of the `members`.
    pub fn call(&mut self, id: RequestId, members: &[usize]) -> Option<(usize, Call)> {
        let member = *self.rng.pick(members)?;
        if self.is_ready && self.transactional.open.is_none() && self.rng.below(2) == 0 {
            return self.transactional.call(id, member, &mut self.rng);
        }
        let mut client = self.idle.swap_remove(self.rng.index(self.idle.len())?);
        let call = match self.placement.map(|placement| GroupId(placement.group_of(client.partition))) {
            None if !self.is_ready() => read_call(Query::Layout, Consistency::Local),
            None if !self.has_topic => Call::write(Op::CreateTopics(vec![NewTopic::new(TOPIC, PARTITIONS)])),
            None => read_call(Query::Topics(Some(vec![TOPIC.into()])), Consistency::Linearizable),
            Some(_) if matches!(client.role, Role::Idempotent(None)) => Call::write(Op::InitProducer),
            Some(_) if self.rng.below(50) == 0 => self.change_setting(),
            Some(group) => self.next_call(&mut client, group).in_group(group),
        };
        self.open.insert(id, (member, client));
        Some((member, call))
    }

    /// Whether the queue has the groups that its clients wait for.
    pub const fn is_ready(&self) -> bool {
        self.is_ready
    }

    pub fn waits_for(&self, id: RequestId) -> bool {
        self.open.contains_key(&id)
            || self.transactional.late.contains(&id)
            || self.transactional.open.is_some_and(|(open, _)| open == id)
    }

    pub fn is_idle(&self) -> bool {
        self.open.is_empty() && self.transactional.open.is_none()
    }

    pub fn member_stopped(&mut self, member: usize) {
        self.transactional.member_stopped(member);
        self.idle.extend(self.open.extract_if(.., |_, (at, _)| *at == member).map(|(_, (_, client))| client));
    }

    pub fn answered(
        &mut self,
        id: RequestId,
        result: Result<Reply, RequestError>,
        counters: &mut Counters,
    ) -> Result<(), String> {
        if self.transactional.late.remove(&id) {
            if result == Err(RequestError::Late) {
                counters.hit(crate::member::transactions::SOMETIMES[4]);
            }
            return Ok(());
        }
        if self.transactional.open.take_if(|(open, _)| *open == id).is_some() {
            return self.transactional.answered(result, &mut self.rng, counters);
        }
        let (_, mut client) = self.open.remove(&id).expect("the caller checked");
        let checked = match result {
            Ok(Reply::Mq(answer)) => self.check_answer(&mut client, answer, counters),
            Ok(_) | Err(RequestError::Invalid(_) | RequestError::Exhausted(_)) => Err(format!("unexpected {result:?}")),
            Err(_) => Ok(()),
        };
        checked.map_err(|what| format!("queue: {client:?}: {what}"))?;
        self.idle.push(client);
        Ok(())
    }

    /// Checks the members' stores after their last flush.
    pub fn judge(&self, stores: Vec<crate::member::pipeline::RowsByGroup>) -> Result<(), String> {
        stores.iter().try_for_each(|group_rows| self.transactional.judge(group_rows))?;
        let quotas: Vec<_> =
            stores.iter().map(|group_rows| Queue::load(group_rows[&0].clone()).unwrap().quotas()).collect();
        if quotas.iter().any(|own| *own != quotas[0]) {
            return Err("queue: the members' quotas differ".into());
        }
        let all: BTreeSet<Records> =
            stores.into_iter().map(|group_rows| group_rows.into_values().flat_map(read_all).collect()).collect();
        let (1, Some(stored)) = (all.len(), all.first()) else { return Err("queue: the members differ".into()) };
        if let Some(lost) = self.seen.iter().find(|(at, value)| stored.get(at) != Some(value)) {
            return Err(format!("queue: {lost:?} is lost"));
        }
        let mut values = BTreeSet::new();
        let twice = stored.values().find(|value| !values.insert(*value));
        twice.map_or(Ok(()), |value| Err(format!("queue: {value:?} is stored twice")))
    }

    fn change_setting(&mut self) -> Call {
        if self.rng.coin() {
            let topic_defaults = vec![Setting::SegmentJitterMs.set(&self.rng.below(3).to_string()).unwrap()];
            return Call::write(Op::AlterBrokers(BrokerChange { topic_defaults, ..BrokerChange::default() }));
        }
        let key = QuotaKey { entity: Entity { user: Some("u".into()), client_id: None }, consumes: self.rng.coin() };
        Call::write(Op::AlterQuotas(vec![QuotaChange { key, bytes_per_second: self.rng.below(3) }]))
    }

    fn next_call(&mut self, client: &mut Client, group: GroupId) -> Call {
        let partition = client.partition;
        let end = self.seen.range((partition, 0)..(partition + 1, 0)).next_back().map_or(0, |((_, last), _)| last + 1);
        let mut sequence = match &mut client.role {
            Role::Consumer { offset } => {
                *offset = [self.rng.below(end as u64 + 1) as i64, end, *offset][self.rng.below(3) as usize];
                client.end_min = self.rng.coin().then_some(end);
                let fetch = fetch(partition, *offset, self.rng.below(600) as usize);
                return read_call(Query::Fetch(fetch), Consistency::linearizable_if(client.end_min.is_some()));
            }
            Role::Idempotent(sequence) => *sequence,
            Role::Plain => None,
        };
        client.has_sent_successor = false;
        if sequence.is_none() || client.values.is_empty() {
            client.values = self.new_values();
            client.end_min = Some(end);
        } else if let Some(sequence) = &mut sequence
            // Before the first batch is stored, the queue may accept any sequence number.
            && sequence.first > 0
            && self.rng.coin()
        {
            if client.successor.is_empty() {
                client.successor = self.new_values();
            }
            sequence.first += client.values.len() as i32;
            client.has_sent_successor = true;
        }
        let values = client.sent().iter().cloned();
        if sequence.is_none() && group.0 == 0 && self.rng.coin() {
            let steps = values.map(|value| Publish { partition: Some(partition), ..Publish::new(TOPIC, value) }.into());
            return Call::write(Op::Txn(Txn { success: steps.collect(), ..Txn::default() }));
        }
        let records: Vec<_> = values.map(|value| RawRecord { value: Some(value), ..RawRecord::default() }).collect();
        Call::write(Op::Produce(vec![Append {
            topic: TOPIC.into(),
            partition,
            batch: Batch::build(&records, sequence)
                .compress([Compression::None, Compression::Snappy][partition as usize % 2])
                .unwrap(),
        }]))
    }

    fn new_values(&mut self) -> Vec<Bytes> {
        let first = self.next_value;
        self.next_value += self.rng.range(1, 3);
        (first..self.next_value).map(|value| value.to_string().into()).collect()
    }

    fn check_answer(&mut self, client: &mut Client, answer: QueueReply, counters: &mut Counters) -> Result<(), String> {
        match answer {
            QueueReply::Quotas(_) | QueueReply::BrokerSettings(_) => {}
            QueueReply::Layout(layout) => self.is_ready |= layout.data_count > 0 || !self.awaits_data,
            QueueReply::Topics(topics) => {
                self.has_topic = true;
                self.placement = topics[0].as_ref().ok().map(|topic| topic.placement).or(self.placement);
            }
            QueueReply::Producer(producer_id) => {
                client.role = Role::Idempotent(Some(Sequence { producer_id, epoch: 0, first: 0 }))
            }
            QueueReply::Produce(results) => match (results[0], &mut client.role) {
                (Ok(appended), _) => self.acknowledged(client, appended.base_offset, counters)?,
                (Err(QueueError::SequenceGap), _) if client.has_sent_successor => {}
                (Err(QueueError::OutOfOrderSequence), Role::Idempotent(Some(sequence))) => {
                    *sequence = Sequence { epoch: sequence.epoch + 1, first: 0, ..*sequence };
                }
                (Err(error), _) => return Err(error.to_string()),
            },
            QueueReply::Txn(decided) => self.acknowledged(client, decided.records[0].offset.unwrap(), counters)?,
            QueueReply::Fetch(plan) => {
                let source = if plan.is_slow() { "fetch from the store" } else { "fetch from memory" };
                let fetched = match plan.finish().remove(0) {
                    // The member may lag.
                    Err(QueueError::OffsetOutOfRange | QueueError::UnknownTopicOrPartition)
                        if client.end_min.is_none() =>
                    {
                        return Ok(());
                    }
                    Err(QueueError::Storage) if self.expects_corruption => {
                        counters.hit("fetch of corrupt records");
                        return Ok(());
                    }
                    result => result.map_err(|error| error.to_string())?,
                };
                counters.hit(if fetched.records.is_empty() { "fetch without records" } else { source });
                self.fetched(client, &fetched)?;
            }
            other => return Err(format!("unexpected {other:?}")),
        }
        Ok(())
    }

    fn acknowledged(&mut self, client: &mut Client, base_offset: i64, counters: &mut Counters) -> Result<(), String> {
        counters.hit("batch acknowledged");
        if Some(base_offset) < client.end_min {
            return Err(format!("offset {base_offset} precedes an older record"));
        }
        for (offset, value) in (base_offset..).zip(client.sent()) {
            self.see(client.partition, offset, value)?;
        }
        if !client.has_sent_successor
            && let Role::Idempotent(Some(sequence)) = &mut client.role
        {
            if self.rng.below(4) == 0 {
                counters.hit("batch repeated");
            } else {
                sequence.first += client.values.len() as i32;
                client.values = std::mem::take(&mut client.successor);
            }
        }
        Ok(())
    }

    fn fetched(&mut self, client: &mut Client, fetched: &Fetched) -> Result<(), String> {
        let Role::Consumer { offset } = &mut client.role else { unreachable!("only consumers fetch") };
        let from = *offset;
        for (at, value) in values(fetched).skip_while(|(at, _)| *at < from) {
            if at != *offset {
                return Err(format!("the next record has offset {at}"));
            }
            self.see(client.partition, at, &value)?;
            *offset += 1;
        }
        let end = fetched.high_watermark;
        if Some(end) < client.end_min || *offset > end || (*offset == from && from < end) {
            return Err(format!("a fetch from {from} reports the high watermark {end}"));
        }
        Ok(())
    }

    fn see(&mut self, partition: i32, offset: i64, value: &Bytes) -> Result<(), String> {
        let at = (partition, offset);
        let first = self.seen.entry(at).or_insert_with(|| value.clone());
        if first == value { Ok(()) } else { Err(format!("{at:?} was {first:?} and is now {value:?}")) }
    }
}

fn fetch(partition: i32, offset: i64, bytes_max: usize) -> Fetch {
    let partitions = vec![FetchPartition { topic: TOPIC.into(), partition, offset, bytes_max }];
    Fetch { partitions, bytes_min: 1, bytes_max, wait: Nanos::from_millis(100), read_committed: false }
}

fn values(fetched: &Fetched) -> impl Iterator<Item = (i64, Bytes)> {
    fetched.batches().flat_map(|batch| batch.records().unwrap()).map(|record| (record.offset, record.value.unwrap()))
}

fn read_all(store: Arc<dyn OrderedStore>) -> Records {
    let (queue, mut records) = (Queue::load(store).unwrap(), Records::new());
    for partition in 0..PARTITIONS {
        let fetched = queue.fetch(&fetch(partition, 0, usize::MAX)).finish();
        records.extend(fetched.iter().flatten().flat_map(values).map(|(offset, value)| ((partition, offset), value)));
    }
    records
}
