//! What groups send each other, and what the receiver does with it.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;

use super::GroupLayout;
use super::subtransaction::Subtransaction;
use crate::branch::Branch;
use crate::queue::rows;
use crate::queue::topics::Topic;
use crate::sizes::{DATA_GROUPS_MAX, GLOBAL_GROUPS_MAX};
use crate::wire::{DecodeError, Reader, Wire, Writer, from_stored, messages};
use crate::{Append, Batch, Marker, Queue, TOPIC_PARTITIONS_MAX, TopicDescription};

pub(crate) enum Message {
    /// The first message to every group. Lower producer ids are taken.
    Open {
        layout: GroupLayout,
        next_producer_id: i64,
    },
    PutTopic(Topic),
    DeleteTopic(String),
    /// Deletes the topics with other numbers.
    KeepTopics(BTreeSet<u64>),
    /// Aborts all transactions that the sender coordinates.
    AbortAll,
    /// This data group, or [`ALL_GROUPS`], may have lost any of its entries. It follows the topics, which are sent again.
    Recovered(u32),
    /// These participants have joined the transaction of this transactional id.
    Join(String, Branch),
    /// The transaction of this id is decided.
    End(String, Marker),
    /// Marks the subjects of a request that the sender has applied.
    Mark(Vec<u64>),
    /// For the topic with this number, and not for a later one of the same name.
    Append(u64, Append),
    /// The steps of a transaction across stores that concern the receiver.
    Subtransaction(Subtransaction),
    /// The coordinator of a share group has changed its start offsets.
    ResetShare(Reset),
    /// The share group with this id is deleted.
    DeleteShare(String),
}

/// Consecutive messages of one stream, to be logged by their receiver.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Delivery {
    pub(super) stream: u32,
    pub(super) to: u32,
    /// The position of the first message in its stream.
    pub(super) first: u64,
    /// Each is a valid [`Message`].
    pub(super) messages: Vec<Bytes>,
}

impl Delivery {
    /// The group that has sent it, unless it is about topics.
    pub(crate) const fn sender(&self) -> u32 {
        self.stream
    }

    /// Lists the messages with their positions.
    pub(crate) fn messages(&self) -> impl Iterator<Item = (u64, &Bytes)> {
        (self.first..u64::MAX).zip(&self.messages)
    }

    /// Takes one of them into `queue`, if it is new there. Returns it if it needs more than the queue's topics.
    pub(crate) fn receive(
        &self,
        queue: &mut Queue,
        (position, bytes): (u64, &Bytes),
        deleted: &mut Vec<TopicDescription>,
    ) -> Option<Message> {
        if !queue.outbox.receive(self.stream, position) {
            return None;
        }
        queue.chain([position, crc32c::crc32c(bytes).into()]);
        match from_stored(bytes.clone()).expect("messages are checked when they are read") {
            Message::Open { layout, next_producer_id } => {
                queue.totals.layout = Some(GroupLayout { index: self.to, ..layout });
                queue.totals.next_producer_id = queue.totals.next_producer_id.max(next_producer_id);
            }
            Message::PutTopic(topic) => queue.copy_topic(topic),
            Message::DeleteTopic(name) => deleted.extend(queue.delete_topic(&name)),
            Message::Append(number, Append { topic, partition, batch }) => {
                if let Ok(id) = queue.topics.partition(&topic, partition)
                    && id.topic == number
                {
                    queue.push(id, batch.view());
                }
            }
            Message::KeepTopics(numbers) => {
                let others = queue.topics.iter().filter(|topic| !numbers.contains(&topic.number));
                let names: Vec<_> = others.map(|topic| topic.name.clone()).collect();
                deleted.extend(names.iter().flat_map(|name| queue.delete_topic(name)));
            }
            Message::Mark(subjects) => queue.mark(&subjects, 0),
            other @ (Message::ResetShare(_)
            | Message::DeleteShare(_)
            | Message::Subtransaction(_)
            | Message::AbortAll
            | Message::Recovered(_)
            | Message::Join(..)
            | Message::End(..)) => return Some(other),
        }
        None
    }

    /// Encodes it for the log.
    pub fn to_bytes(&self) -> Bytes {
        crate::wire::to_stored(self)
    }

    /// Reverses [`Delivery::to_bytes`].
    ///
    /// # Errors
    /// If the bytes are damaged or were written by a newer version.
    pub fn from_bytes(bytes: Bytes) -> Result<Self, DecodeError> {
        from_stored(bytes)
    }
}

impl Wire for Delivery {
    fn decode(reader: &mut Reader) -> Result<Self, DecodeError> {
        let (stream, to) = (reader.read::<i32>()?.cast_unsigned(), reader.read::<i32>()?.cast_unsigned());
        let delivery = Self { stream, to, first: reader.read()?, messages: reader.read()? };
        delivery.messages.iter().try_for_each(|bytes| from_stored::<Message>(bytes.clone()).map(drop))?;
        Ok(delivery)
    }

    fn encode(&self, writer: &mut Writer) {
        self.stream.cast_signed().encode(writer);
        self.to.cast_signed().encode(writer);
        self.first.encode(writer);
        self.messages.encode(writer);
    }
}

impl Wire for Message {
    fn decode(reader: &mut Reader) -> Result<Self, DecodeError> {
        Ok(match reader.read::<i8>()? {
            1 => Self::Open {
                layout: read_row(reader, |layout: &GroupLayout| {
                    (1..=GLOBAL_GROUPS_MAX).contains(&layout.count) && layout.data_count <= DATA_GROUPS_MAX
                })?,
                next_producer_id: reader.read()?,
            },
            2 => Self::PutTopic(read_row(reader, |it: &Topic| (1..=TOPIC_PARTITIONS_MAX).contains(&it.partitions))?),
            3 => Self::DeleteTopic(reader.read()?),
            JOIN => Self::Join(reader.read()?, reader.read()?),
            END => Self::End(
                reader.read()?,
                Marker { producer_id: reader.read()?, epoch: reader.read()?, commit: reader.read()? },
            ),
            6 => {
                let (number, topic, partition) = (reader.read()?, reader.read()?, reader.read()?);
                Self::Append(
                    number,
                    Append { topic, partition, batch: Batch::split(reader.read()?).next().ok_or(MALFORMED)? },
                )
            }
            7 => Self::KeepTopics(reader.read()?),
            8 => Self::AbortAll,
            9 => Self::Mark(reader.read()?),
            SUBTRANSACTION => Self::Subtransaction(reader.read()?),
            11 => Self::Recovered(reader.read::<i32>()?.cast_unsigned()),
            20 => Self::ResetShare(reader.read()?),
            21 => Self::DeleteShare(reader.read()?),
            _ => return Err(MALFORMED),
        })
    }

    fn encode(&self, writer: &mut Writer) {
        match self {
            Self::Open { layout, next_producer_id } => {
                writer.variant(1, &rows::encode(layout));
                next_producer_id.encode(writer);
            }
            Self::PutTopic(topic) => writer.variant(2, &rows::encode(topic)),
            Self::DeleteTopic(name) => writer.variant(3, name),
            Self::KeepTopics(numbers) => writer.variant(7, numbers),
            Self::ResetShare(reset) => writer.variant(20, reset),
            Self::DeleteShare(id) => writer.variant(21, id),
            Self::Mark(subjects) => writer.variant(9, subjects),
            Self::Subtransaction(subtransaction) => writer.variant(SUBTRANSACTION, subtransaction),
            Self::AbortAll => 8_i8.encode(writer),
            Self::Recovered(group) => writer.variant(11, &group.cast_signed()),
            Self::Join(id, branch) => {
                writer.variant(JOIN, id);
                branch.encode(writer);
            }
            Self::End(id, Marker { producer_id, epoch, commit }) => {
                writer.variant(END, id);
                producer_id.encode(writer);
                epoch.encode(writer);
                commit.encode(writer);
            }
            Self::Append(number, Append { topic, partition, batch }) => {
                writer.variant(6, number);
                topic.encode(writer);
                partition.encode(writer);
                batch.bytes().encode(writer);
            }
        }
    }
}

/// Returns a test for the encoded messages about the transactions of this id.
pub(super) fn is_about_transaction(id: &str) -> impl Fn(&[u8]) -> bool {
    let id = crate::wire::to_stored(&id.to_owned()).split_off(VERSION_BYTES);
    move |message| matches!(kind_of(message), (JOIN | END, fields) if fields.starts_with(&id))
}

/// Splits an encoded message into its kind and its fields.
fn kind_of(message: &[u8]) -> (i8, &[u8]) {
    match message.get(VERSION_BYTES..) {
        Some([kind, fields @ ..]) => (kind.cast_signed(), fields),
        _ => (0, &[]),
    }
}

fn read_row<M: prost::Message + Default>(reader: &mut Reader, is_valid: fn(&M) -> bool) -> Result<M, DecodeError> {
    M::decode(reader.read::<Bytes>()?).ok().filter(is_valid).ok_or(MALFORMED)
}

const MALFORMED: DecodeError = DecodeError::Malformed("invalid message between groups");

messages! {
    /// Forgets all locks and delivery counts of the partitions that it names.
    pub struct Reset {
        group_id: String,
        starts: BTreeMap<(u128, i32), i64>,
        /// The ids of the topics that the group stops tracking.
        forgotten: Vec<u128>,
    }
}

pub(crate) const ALL_GROUPS: u32 = u32::MAX;
const JOIN: i8 = 4;
const END: i8 = 5;
const SUBTRANSACTION: i8 = 10;
/// What [`to_stored`](crate::wire::to_stored) puts first.
const VERSION_BYTES: usize = 2;
