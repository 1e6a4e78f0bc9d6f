//! The messages between the queue's groups, and how the receiver applies them.
//!
//! The sender's outbox keeps each [`Message`] in encoded form. A [`Delivery`] carries some of them through the
//! receiver's log. The messages about topics and records are applied here. Those that need a coordinator go back to the
//! caller, which is `Delivery::apply` in `crate::transaction`.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;

use super::GroupLayout;
use super::subtransaction::Subtransaction;
use crate::branch::Branch;
use crate::queue::rows;
use crate::queue::topics::Topic;
use crate::sizes::DATA_GROUPS_MAX;
use crate::wire::{DecodeError, Reader, Wire, Writer, from_stored, messages};
use crate::{Append, Batch, Marker, Queue, TOPIC_PARTITIONS_MAX, TopicDescription};

/// One message from a group to another.
pub(crate) enum Message {
    /// The first message to every group. It lists the groups, and tells the receiver its own number. Producer ids below
    /// `next_producer_id` are taken.
    Open {
        layout: GroupLayout,
        next_producer_id: i64,
    },
    /// Creates or changes the receiver's copy of a topic.
    PutTopic(Topic),
    DeleteTopic(String),
    /// Deletes all topics whose numbers are not listed.
    KeepTopics(BTreeSet<u64>),
    /// Aborts all Kafka transactions.
    AbortAll,
    /// The data group with this number, or [`ALL_GROUPS`], went through a forced recovery and may have lost any of its
    /// entries. Group 0 resends the topic table before this message.
    Recovered(u32),
    /// Group 0 has been through a rewind, and its producer ids continue with this one.
    Rewound(i64),
    /// Adds partitions of the receiver to the Kafka transaction of this transactional id.
    Join(String, Branch),
    /// Ends the transaction of this transactional id with the marker.
    End(String, Marker),
    /// Makes the receiver reject a producer's requests that were sent before its abort and arrive late. Each number is
    /// the hash of something that the abort concerns, and gets a sequence number (see `request_stamp.rs`).
    Sequence(Vec<u64>),
    /// Appends a batch to the topic with this number, and not to a later one of the same name.
    Append(u64, Append),
    /// The steps of a cross-store transaction that concern the receiver.
    Subtransaction(Subtransaction),
    /// The coordinator of a share group has changed its start offsets.
    ResetShare(Reset),
    /// The share group with this id is deleted.
    DeleteShare(String),
}

/// Consecutive messages of one stream, to be logged by their receiver.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Delivery {
    /// The number of the sending group, or that of the topic stream.
    pub(super) stream: u32,
    /// The receiving group.
    pub(super) to: u32,
    /// The position of the first message in its stream.
    pub(super) first: u64,
    /// The encoded messages. Each is a valid [`Message`].
    pub(super) messages: Vec<Bytes>,
}

impl Delivery {
    /// Returns the size of the messages.
    pub(crate) fn bytes(&self) -> usize {
        self.messages.iter().map(Bytes::len).sum()
    }

    /// Lists the messages with their positions.
    pub(crate) fn messages(&self) -> impl Iterator<Item = (u64, &Bytes)> {
        (self.first..u64::MAX).zip(&self.messages)
    }

    /// Applies one of the [messages](Self::messages) to `queue`, unless it was received before. Deleted topics are
    /// added to `deleted`.
    ///
    /// Returns the message if the caller must apply it, because it concerns a coordinator or a share group.
    pub(crate) fn receive(
        &self,
        queue: &mut Queue,
        position: u64,
        bytes: &Bytes,
        deleted: &mut Vec<TopicDescription>,
    ) -> Option<Message> {
        if !queue.outbox.receive(self.stream, position) {
            return None;
        }
        queue.add_to_digest([position, crc32c::crc32c(bytes).into()]);
        match from_stored(bytes.clone()).expect("messages are checked when they are read") {
            Message::Open { layout, next_producer_id } => {
                queue.totals.layout = Some(GroupLayout { index: self.to, ..layout });
                queue.totals.next_producer_id = queue.totals.next_producer_id.max(next_producer_id);
            }
            Message::Rewound(next_producer_id) => queue.on_other_rewound(next_producer_id),
            Message::PutTopic(topic) => queue.copy_topic(topic),
            Message::DeleteTopic(name) => {
                if let Ok(topic) = queue.delete_topic(&name) {
                    deleted.push(topic);
                }
            }
            Message::Append(number, Append { topic, partition, batch }) => {
                // The batch is dropped if its topic was deleted while the message was in flight.
                if let Ok(id) = queue.topics.partition(&topic, partition)
                    && id.topic == number
                {
                    queue.push(id, batch.view());
                }
            }
            Message::KeepTopics(numbers) => {
                let others = queue.topics.iter().filter(|topic| !numbers.contains(&topic.number));
                let names: Vec<_> = others.map(|topic| topic.name.clone()).collect();
                for name in &names {
                    if let Ok(topic) = queue.delete_topic(name) {
                        deleted.push(topic);
                    }
                }
            }
            Message::Sequence(subjects) => {
                // The request came through no connection to this group, so its sequence numbers reject those of every
                // connection.
                queue.sequence_request(&subjects, NO_CONNECTION);
            }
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

    /// Encodes the delivery for the log.
    pub fn to_bytes(&self) -> Bytes {
        crate::wire::to_stored(self)
    }

    /// The inverse of [`Delivery::to_bytes`].
    ///
    /// # Errors
    /// If the bytes are corrupt or were written by a newer version.
    pub fn from_bytes(bytes: Bytes) -> Result<Self, DecodeError> {
        from_stored(bytes)
    }
}

impl Wire for Delivery {
    fn decode(reader: &mut Reader) -> Result<Self, DecodeError> {
        let delivery = Self {
            stream: reader.read::<i32>()?.cast_unsigned(),
            to: reader.read::<i32>()?.cast_unsigned(),
            first: reader.read()?,
            messages: reader.read()?,
        };
        // Applying a delivery cannot fail, so its messages are checked now.
        for bytes in &delivery.messages {
            from_stored::<Message>(bytes.clone())?;
        }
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
            OPEN => Self::Open {
                layout: read_row(reader, |layout: &GroupLayout| layout.data_count <= DATA_GROUPS_MAX)?,
                next_producer_id: reader.read()?,
            },
            PUT_TOPIC => {
                Self::PutTopic(read_row(reader, |it: &Topic| (1..=TOPIC_PARTITIONS_MAX).contains(&it.partitions))?)
            }
            DELETE_TOPIC => Self::DeleteTopic(reader.read()?),
            JOIN => Self::Join(reader.read()?, reader.read()?),
            END => Self::End(
                reader.read()?,
                Marker { producer_id: reader.read()?, epoch: reader.read()?, commit: reader.read()? },
            ),
            APPEND => {
                let number = reader.read()?;
                let topic = reader.read()?;
                let partition = reader.read()?;
                let batch = Batch::split(reader.read()?).next().ok_or(MALFORMED)?;
                Self::Append(number, Append { topic, partition, batch })
            }
            KEEP_TOPICS => Self::KeepTopics(reader.read()?),
            ABORT_ALL => Self::AbortAll,
            SEQUENCE => Self::Sequence(reader.read()?),
            SUBTRANSACTION => Self::Subtransaction(reader.read()?),
            RECOVERED => Self::Recovered(reader.read::<i32>()?.cast_unsigned()),
            REWOUND => Self::Rewound(reader.read()?),
            RESET_SHARE => Self::ResetShare(reader.read()?),
            DELETE_SHARE => Self::DeleteShare(reader.read()?),
            _ => return Err(MALFORMED),
        })
    }

    fn encode(&self, writer: &mut Writer) {
        match self {
            Self::Open { layout, next_producer_id } => {
                writer.variant(OPEN, &rows::encode(layout));
                next_producer_id.encode(writer);
            }
            Self::PutTopic(topic) => writer.variant(PUT_TOPIC, &rows::encode(topic)),
            Self::DeleteTopic(name) => writer.variant(DELETE_TOPIC, name),
            Self::KeepTopics(numbers) => writer.variant(KEEP_TOPICS, numbers),
            Self::ResetShare(reset) => writer.variant(RESET_SHARE, reset),
            Self::DeleteShare(id) => writer.variant(DELETE_SHARE, id),
            Self::Sequence(subjects) => writer.variant(SEQUENCE, subjects),
            Self::Subtransaction(subtransaction) => writer.variant(SUBTRANSACTION, subtransaction),
            Self::AbortAll => ABORT_ALL.encode(writer),
            Self::Recovered(group) => writer.variant(RECOVERED, &group.cast_signed()),
            Self::Rewound(next_producer_id) => writer.variant(REWOUND, next_producer_id),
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
                writer.variant(APPEND, number);
                topic.encode(writer);
                partition.encode(writer);
                batch.bytes().encode(writer);
            }
        }
    }
}

/// Returns a predicate for the encoded messages about the transactions of this id.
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

/// Reads a field that is a protobuf message, and rejects it unless `is_valid`.
fn read_row<M: prost::Message + Default>(reader: &mut Reader, is_valid: fn(&M) -> bool) -> Result<M, DecodeError> {
    M::decode(reader.read::<Bytes>()?).ok().filter(is_valid).ok_or(MALFORMED)
}

const MALFORMED: DecodeError = DecodeError::Malformed("invalid message between groups");

messages! {
    /// Sets start offsets of a share group. It drops all locks and delivery counts of the partitions that it names.
    pub struct Reset {
        group_id: String,
        /// The new start offsets, by topic id and index.
        starts: BTreeMap<(u128, i32), i64>,
        /// The ids of the topics that the share group stops tracking.
        forgotten: Vec<u128>,
    }
}

/// Represents every group in [`Message::Recovered`].
pub(crate) const ALL_GROUPS: u32 = u32::MAX;

// The first byte of each kind of message.
const OPEN: i8 = 1;
const PUT_TOPIC: i8 = 2;
const DELETE_TOPIC: i8 = 3;
const JOIN: i8 = 4;
const END: i8 = 5;
const APPEND: i8 = 6;
const KEEP_TOPICS: i8 = 7;
const ABORT_ALL: i8 = 8;
const SEQUENCE: i8 = 9;
const SUBTRANSACTION: i8 = 10;
const RECOVERED: i8 = 11;
const REWOUND: i8 = 12;
const RESET_SHARE: i8 = 20;
const DELETE_SHARE: i8 = 21;

/// The size of the version that [`to_stored`](crate::wire::to_stored) puts before a message.
const VERSION_BYTES: usize = 2;

/// Represents the connection of a request that came from another group.
const NO_CONNECTION: u64 = 0;

#[cfg(test)]
mod tests {
    use super::*;
    use crate::RawRecord;
    use crate::branch::{Participant, Producer};
    use crate::wire::to_stored;

    /// Never change a line of the file. A new kind of message adds one, and so does a new sample.
    #[test]
    fn messages_have_the_released_bytes() {
        let participants =
            [Participant::Partition("t".into(), 3), Participant::ConsumerGroup("g".into()), Participant::Group(4)];
        let branch = Branch { producer: Producer { id: 1, epoch: 2 }, participants: participants.into() };
        let batch = Batch::build(&[RawRecord::default()], None);
        let reset = Reset { group_id: "g".into(), starts: [((1, 2), 3)].into(), forgotten: vec![4] };
        let messages = [
            Message::Open { layout: GroupLayout { index: 1, data_count: 3 }, next_producer_id: 4 },
            Message::PutTopic(Topic::default()),
            Message::DeleteTopic("t".into()),
            Message::KeepTopics([1].into()),
            Message::AbortAll,
            Message::Recovered(1),
            Message::Rewound(1),
            Message::Join("id".into(), branch),
            Message::End("id".into(), Marker { producer_id: 1, epoch: 2, commit: true }),
            Message::Sequence(vec![1]),
            Message::Append(1, Append { topic: "t".into(), partition: 2, batch }),
            Message::Subtransaction(Subtransaction::default()),
            Message::ResetShare(reset),
            Message::DeleteShare("g".into()),
        ];
        let deliver = |message| Delivery { stream: 1, to: 2, first: 3, messages: vec![to_stored(message)] }.to_bytes();
        let lines = String::from_iter(messages.iter().map(|message| format!("{:x}\n", deliver(message))));
        assert!(lines == include_str!("message.hex"), "the messages are now:\n{lines}");
    }
}
