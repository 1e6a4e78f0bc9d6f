//! [`Op`]: the queue's operations, and their encoding in the log.
//!
//! An API or a background task creates an operation, the member logs it in one group, and `MqStore` applies it.
//!
//! An entry has a head, which is one protobuf field with the number of the operation, and any number of payload
//! sections. The small messages in this file exist only to give a list or a pair its protobuf tags.
//!
//! A produce operation lists its destinations in the head. Its batches follow in the same order as payload sections.
//! A large batch is a section of its own and is not copied. Consecutive small ones are copied into one section, because
//! each section costs a checksum and a place in the log's index.

use std::ops::RangeInclusive;

use bytes::Bytes;
use prost::Message;
use triune_member::store::{Body, CommandError, Operation, Payload, Space, Weight, take_field};

use super::txn_format::LoggedTxn;
use crate::transaction::{self, Sender};
use crate::{
    Append, Batch, BrokerChange, Cleanup, DeleteRecords, Delivery, NewTopic, Positions, QuotaChange, Release,
    RequestStamp, Step, TopicChange, Txn, consumer_group, share, tier,
};

/// A change to the queue.
#[derive(Clone, Debug, PartialEq)]
pub enum Op {
    /// Raises the number of data groups that the queue uses. The leader of group 0 proposes it when the cluster has
    /// them.
    Grow(u32),
    /// Applies messages from another group.
    Deliver(Delivery),
    /// Drops the messages that other groups have applied.
    Trim(Positions),
    /// Pauses this group for a backup, so that views of the groups from different moments are consistent. Appends,
    /// cleaning and tiered storage continue.
    Freeze {
        /// A random number that identifies the backup.
        id: u64,
        /// The longest pause. 0 ends it.
        ms: u64,
    },
    /// Appends batches in this order. A partition may repeat.
    Produce(Vec<Append>),
    /// Creates topics. One with -1 partitions gets the default of the member that the client called.
    CreateTopics(Vec<NewTopic>),
    /// Deletes topics and their records. It is accepted on a full disk.
    DeleteTopics(Vec<String>),
    /// Changes settings or adds partitions. It is accepted on a full disk, so that retention can be shortened.
    AlterTopics(Vec<TopicChange>),
    /// Raises start offsets. It is accepted on a full disk.
    DeleteRecords(Vec<DeleteRecords>),
    /// Sets or removes client quotas.
    AlterQuotas(Vec<QuotaChange>),
    /// Changes the defaults for new topics, or other settings of brokers.
    AlterBrokers(BrokerChange),
    /// One step of a cleaner.
    Clean(Vec<Cleanup>),
    /// Moves due records out of delay topics.
    Release(Vec<Release>),
    /// One step of tiered storage. It is accepted on a full disk, which it helps to empty.
    Tier(tier::Op),
    /// Issues an id for an idempotent producer.
    InitProducer,
    /// The queue's part of a cross-store transaction. It is the only operation that may share an entry with other
    /// stores. The member fills in the defaults for new topics.
    Txn(Txn),
    /// Changes a consumer group. It is accepted on a full disk, so that consumers continue.
    ConsumerGroup(Box<consumer_group::Op>),
    /// Changes a share group. It is accepted on a full disk, unless it can append dead letters.
    Share(Box<share::Op>),
    /// Like `Produce`, from a producer with a transactional id.
    ProduceAs(Box<Sender>, Vec<Append>),
    /// Changes a Kafka transaction. It can end on a full disk, because an open transaction blocks consumers.
    Transaction(Box<transaction::Op>),
    /// A client's request with its stamp, which says how much the group had applied while the client still waited. It
    /// fails with `RequestError::Late` if a later request may have overtaken it.
    Stamped(Box<(RequestStamp, Self)>),
}

/// A stamp, and the head of the operation behind it.
#[derive(Message)]
struct Stamped(#[prost(message, required, tag = "1")] RequestStamp, #[prost(bytes = "bytes", tag = "2")] Bytes);

/// The head of a produce operation.
#[derive(Message)]
struct Destinations(#[prost(message, repeated, tag = "1")] Vec<Destination>);

/// A topic, and the partition of each of the next batches.
#[derive(Message)]
struct Destination {
    #[prost(string, tag = "1")]
    topic: String,
    #[prost(int32, repeated, tag = "2")]
    partitions: Vec<i32>,
}

#[derive(Message)]
struct NewTopics(#[prost(message, repeated, tag = "1")] Vec<NewTopic>);

#[derive(Message)]
struct Names(#[prost(string, repeated, tag = "1")] Vec<String>);

#[derive(Message)]
struct Changes(#[prost(message, repeated, tag = "1")] Vec<TopicChange>);

#[derive(Message)]
struct Deletions(#[prost(message, repeated, tag = "1")] Vec<DeleteRecords>);

#[derive(Message)]
struct QuotaChanges(#[prost(message, repeated, tag = "1")] Vec<QuotaChange>);

#[derive(Message)]
struct Cleanups(#[prost(message, repeated, tag = "1")] Vec<Cleanup>);

#[derive(Message)]
struct Releases(#[prost(message, repeated, tag = "1")] Vec<Release>);

/// The `id` and the `ms` of [`Op::Freeze`].
#[derive(Message)]
struct Freeze(#[prost(uint64, tag = "1")] u64, #[prost(uint64, tag = "2")] u64);

impl Op {
    /// Returns the operation itself, without its stamp.
    pub(crate) fn unstamped(&self) -> &Self {
        if let Self::Stamped(stamped) = self { &stamped.1 } else { self }
    }

    /// Whether the operation changes a Kafka transaction, and its client expects to find the effect in other groups. A
    /// commit of offsets does not: the consumer groups are in group 0.
    pub(super) const fn awaits_delivery(&self) -> bool {
        matches!(self, Self::Transaction(op) if !matches!(op.action, transaction::Action::CommitOffsets(_)))
    }

    /// Returns the names, if it is a change of the topic table.
    pub(super) fn changed_topics(&self) -> Option<Vec<String>> {
        match self {
            Self::CreateTopics(topics) => Some(topics.iter().map(|topic| topic.name.clone()).collect()),
            Self::AlterTopics(changes) => Some(changes.iter().map(|change| change.name.clone()).collect()),
            Self::DeleteTopics(names) => Some(names.clone()),
            _ => None,
        }
    }

    /// Whether the operation can append records, so that the queue's quota applies to it.
    pub(crate) fn appends_records(&self) -> bool {
        match self.unstamped() {
            Self::Share(op) => op.may_append(),
            // Each added partition gets a marker when the transaction ends. That cannot be rejected, so the quota
            // applies now.
            Self::Transaction(op) => matches!(op.action, transaction::Action::AddPartitions(_)),
            Self::Txn(txn) => txn.all_steps().any(|step| matches!(step, Step::Publish(_))),
            op => matches!(op, Self::Produce(_) | Self::ProduceAs(..)),
        }
    }
}

impl Operation for Op {
    const NUMBERS: RangeInclusive<u32> = 96..=127;

    fn encode(self, body: &mut Body) {
        match self {
            Self::Stamped(stamped) => {
                let (stamp, op) = *stamped;
                let head = body.nested(|body| op.encode(body));
                body.put_field(STAMPED, &Stamped(stamp, head));
            }
            Self::Grow(count) => body.put_field(GROW, &count),
            Self::Deliver(delivery) => {
                body.put_field(DELIVER, &());
                body.sections.push(delivery.to_bytes());
            }
            Self::Trim(receipts) => body.put_field(TRIM, &receipts),
            Self::Freeze { id, ms } => body.put_field(FREEZE, &Freeze(id, ms)),
            Self::Produce(appends) => encode_produce(PRODUCE, &appends, body),
            Self::ProduceAs(sender, appends) => {
                body.sections.push(sender.encode_to_vec().into());
                encode_produce(PRODUCE_AS, &appends, body);
            }
            Self::Transaction(op) => {
                body.put_field(TRANSACTION, &());
                body.sections.push(op.to_bytes());
            }
            Self::CreateTopics(topics) => body.put_field(CREATE_TOPICS, &NewTopics(topics)),
            Self::DeleteTopics(names) => body.put_field(DELETE_TOPICS, &Names(names)),
            Self::AlterTopics(changes) => body.put_field(ALTER_TOPICS, &Changes(changes)),
            Self::DeleteRecords(deletions) => body.put_field(DELETE_RECORDS, &Deletions(deletions)),
            Self::Clean(cleanups) => {
                body.put_field(CLEAN, &());
                body.sections.push(Cleanups(cleanups).encode_to_vec().into());
            }
            Self::Release(releases) => {
                body.put_field(RELEASE, &());
                body.sections.push(Releases(releases).encode_to_vec().into());
            }
            Self::Tier(op) => {
                body.put_field(TIER, &());
                body.sections.push(op.to_bytes());
            }
            Self::AlterQuotas(changes) => body.put_field(ALTER_QUOTAS, &QuotaChanges(changes)),
            Self::AlterBrokers(change) => body.put_field(ALTER_BROKERS, &change),
            Self::InitProducer => body.put_field(INIT_PRODUCER, &()),
            Self::Txn(txn) => {
                let identity_bytes = txn.all_steps().filter_map(Step::as_publish).map(|it| it.identity_bytes()).sum();
                body.put_field(TXN, &LoggedTxn::new(txn));
                body.exempt(identity_bytes);
            }
            Self::Share(op) => {
                body.put_field(SHARE, &());
                body.sections.push(op.to_bytes());
            }
            Self::ConsumerGroup(op) => {
                body.put_field(CONSUMER_GROUP, &());
                body.sections.push(op.to_bytes());
            }
        }
    }

    fn decode(number: u32, field: Bytes, payload: &mut Payload) -> Result<Self, CommandError> {
        Ok(match number {
            STAMPED => {
                let Stamped(stamp, mut head) = Stamped::decode(field)?;
                match take_field(&mut head)? {
                    // Nested stamps would allow a recursion of any depth.
                    (STAMPED, _) => return Err(CommandError::Malformed),
                    (number, field) => Self::Stamped((stamp, Self::decode(number, field, payload)?).into()),
                }
            }
            GROW => Self::Grow(u32::decode(field)?),
            DELIVER => Self::Deliver(Delivery::from_bytes(next_section(payload)?).or(Err(CommandError::Malformed))?),
            TRIM => Self::Trim(Positions::decode(field)?),
            FREEZE => Freeze::decode(field).map(|Freeze(id, ms)| Self::Freeze { id, ms })?,
            PRODUCE => Self::Produce(decode_produce(field, payload)?),
            PRODUCE_AS => {
                let sender = Sender::decode(next_section(payload)?)?;
                Self::ProduceAs(sender.into(), decode_produce(field, payload)?)
            }
            TRANSACTION => {
                let op = transaction::Op::from_bytes(next_section(payload)?).or(Err(CommandError::Malformed))?;
                Self::Transaction(op.into())
            }
            CREATE_TOPICS => Self::CreateTopics(NewTopics::decode(field)?.0),
            DELETE_TOPICS => Self::DeleteTopics(Names::decode(field)?.0),
            ALTER_TOPICS => Self::AlterTopics(Changes::decode(field)?.0),
            DELETE_RECORDS => Self::DeleteRecords(Deletions::decode(field)?.0),
            CLEAN => Self::Clean(Cleanups::decode(next_section(payload)?)?.0),
            RELEASE => Self::Release(Releases::decode(next_section(payload)?)?.0),
            TIER => Self::Tier(tier::Op::from_bytes(next_section(payload)?).ok_or(CommandError::Malformed)?),
            ALTER_QUOTAS => Self::AlterQuotas(QuotaChanges::decode(field)?.0),
            ALTER_BROKERS => Self::AlterBrokers(BrokerChange::decode(field)?),
            INIT_PRODUCER => Self::InitProducer,
            TXN => Self::Txn(LoggedTxn::decode(field)?.into_txn()),
            CONSUMER_GROUP => {
                consumer_group::Op::from_bytes(next_section(payload)?).or(Err(CommandError::Malformed))?.into()
            }
            SHARE => share::Op::from_bytes(next_section(payload)?).or(Err(CommandError::Malformed))?.into(),
            op => return Err(CommandError::Unknown { op }),
        })
    }

    /// Consumers can join a group and commit, because many cannot read otherwise.
    fn passes_read_only(&self) -> bool {
        match self.unstamped() {
            // The groups catch up with each other, and a backup can be taken.
            Self::Grow(_) | Self::Deliver(_) | Self::Trim(_) | Self::Freeze { .. } => true,
            // A producer would silently retry a rejection of this, but reports the rejection of its first batch.
            Self::InitProducer => true,
            Self::ConsumerGroup(op) => {
                !matches!(**op, consumer_group::Op::Delete(_) | consumer_group::Op::DeleteOffsets(_))
            }
            _ => false,
        }
    }

    /// Tells the member which alarms reject the operation. A full disk rejects only the growing ones.
    fn weight(&self) -> Weight {
        match self {
            Self::Stamped(stamped) => stamped.1.weight(),
            Self::Grow(_) | Self::Deliver(_) | Self::Trim(_) | Self::Freeze { .. } => Weight::Essential,
            Self::Clean(cleanups) if cleanups.iter().any(Cleanup::writes_records) => Weight::Growing,
            Self::AlterTopics(changes) if changes.iter().any(|change| change.partitions.is_some()) => Weight::Growing,
            Self::Release(_) => Weight::Growing,
            Self::Transaction(_) | Self::Share(_) | Self::Txn(_) if self.appends_records() => Weight::Growing,
            Self::Share(_) | Self::Txn(_) | Self::AlterBrokers(_) | Self::Tier(_) => Weight::Neutral,
            Self::Clean(_) | Self::AlterTopics(_) | Self::DeleteRecords(_) | Self::AlterQuotas(_) => Weight::Neutral,
            Self::Produce(_) | Self::ProduceAs(..) | Self::CreateTopics(_) => Weight::Growing,
            Self::DeleteTopics(_) | Self::InitProducer | Self::ConsumerGroup(_) | Self::Transaction(_) => {
                Weight::Neutral
            }
        }
    }

    /// An operation that appends records must leave disk space for the other stores, and is rejected at the quota.
    fn space(&self) -> Space {
        if self.appends_records() { Space::Spare } else { Space::Any }
    }
}

fn next_section(payload: &mut Payload) -> Result<Bytes, CommandError> {
    payload.next().ok_or(CommandError::Malformed)
}

fn encode_produce(number: u32, appends: &[Append], body: &mut Body) {
    let destinations = appends.chunk_by(|a, b| a.topic == b.topic).filter_map(|run| {
        let partitions = run.iter().map(|append| append.partition).collect();
        Some(Destination { topic: run.first()?.topic.clone(), partitions })
    });
    body.put_field(number, &Destinations(destinations.collect()));
    let is_small = |append: &Append| append.batch.bytes().len() < SHARED_BYTES_MIN;
    for run in appends.chunk_by(|a, b| is_small(a) && is_small(b)) {
        body.sections.push(match run {
            [append] if !is_small(append) => append.batch.bytes().clone(),
            _ => run.iter().map(|append| append.batch.bytes().as_ref()).collect::<Vec<_>>().concat().into(),
        });
    }
}

fn decode_produce(field: Bytes, payload: &mut Payload) -> Result<Vec<Append>, CommandError> {
    let mut batches = payload.flat_map(Batch::split);
    let mut appends = Vec::new();
    for Destination { topic, partitions } in Destinations::decode(field)?.0 {
        for partition in partitions {
            let batch = batches.next().ok_or(CommandError::Malformed)?;
            appends.push(Append { topic: topic.clone(), partition, batch });
        }
    }
    Ok(appends)
}

/// The size from which a batch is a section of its own. A smaller one is copied even if it is alone, because in the
/// log's cache it would keep its whole read buffer alive.
const SHARED_BYTES_MIN: usize = 16 << 10;

// The numbers of the operations in the log.
const PRODUCE: u32 = 96;
const CREATE_TOPICS: u32 = 97;
const DELETE_TOPICS: u32 = 98;
const INIT_PRODUCER: u32 = 99;
const ALTER_TOPICS: u32 = 101;
const DELETE_RECORDS: u32 = 102;
const CLEAN: u32 = 103;
const ALTER_QUOTAS: u32 = 104;
const RELEASE: u32 = 105;
const TXN: u32 = 106;
const DELIVER: u32 = 109;
const TRIM: u32 = 110;
const FREEZE: u32 = 111;
const CONSUMER_GROUP: u32 = 112;
const TRANSACTION: u32 = 113;
const PRODUCE_AS: u32 = 114;
const SHARE: u32 = 115;
const STAMPED: u32 = 116;
const ALTER_BROKERS: u32 = 118;
const GROW: u32 = 119;
const TIER: u32 = 126;
