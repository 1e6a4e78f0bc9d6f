//! The operations, queries and replies of the transaction coordinator, and the encoding of the operations.
//!
//! The Kafka API creates them, and the queue's store passes them to the `Coordinator`.

use bytes::Bytes;

use crate::branch::Producer;
use crate::wire::{
    DecodeError, DescribedTransaction, ErrorCode, ListedTransaction, OffsetCommitRequest, OffsetCommitResponseTopic,
    Reader, TopicPartitions, Wire, Writer, from_stored, messages, to_stored,
};

messages! {
    /// A change of one transactional id. It goes through the log.
    pub struct Op {
        transactional_id: String,
        producer: Producer,
        /// Version 2 of the protocol (KIP-890): participants are added when they are used, and the end bumps the epoch.
        v2: bool,
        action: Action = Action::End { commit: false },
    }
}

/// What an [`Op`] does. The response is [`TransactionReply::Producer`] unless the variant names another.
#[derive(Clone, Debug, PartialEq)]
pub enum Action {
    /// Fences earlier producers and aborts their transaction.
    Init {
        /// The timeout of each transaction of the new producer.
        timeout_ms: i32,
    },
    /// Adds all partitions or none. Returns [`TransactionReply::Partitions`].
    AddPartitions(Vec<TopicPartitions>),
    /// Allows [`Action::CommitOffsets`] for this consumer group.
    AddConsumerGroup(String),
    /// Stores offsets that take effect if the transaction commits. Returns [`TransactionReply::Partitions`].
    CommitOffsets(OffsetCommitRequest),
    /// Decides the transaction. It is safe to retry.
    End {
        /// True to commit, false to abort.
        commit: bool,
    },
    /// Aborts in version 1 of the protocol, and also succeeds if the transaction never began here or has timed out. It
    /// is only for a producer that does not abort after a commit with an unknown outcome.
    Cancel,
    /// Aborts a transaction that has timed out. The leader's timers propose it.
    Expire {
        /// The transaction's number, which distinguishes it from later ones in the same epoch.
        number: u64,
    },
}

/// What a Produce request says about the transaction of its batches.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct Sender {
    /// The id whose current producer must have sent the batches.
    #[prost(string, tag = "1")]
    pub transactional_id: String,
    /// Version 2 of the protocol (KIP-890): partitions are added when they are used.
    #[prost(bool, tag = "2")]
    pub v2: bool,
}

/// A read that any replica serves from its own state.
#[derive(Clone, Debug, PartialEq)]
pub enum Query {
    /// The current or last transaction of each of these ids.
    Describe(Vec<String>),
    /// All ids whose current or last transaction began before this log time.
    List(i64),
    /// Asks the coordinator whether this is the id's current producer.
    Check(String, Producer),
    /// Asks a data group whether all partitions that this operation adds have joined there.
    Joined(Box<Op>),
}

/// The result of an [`Op`] or a [`Query`].
#[derive(Clone, Debug, PartialEq)]
pub enum TransactionReply {
    /// The request changed nothing.
    Failed(ErrorCode),
    /// The identity for the sender's next request.
    Producer(Producer),
    /// One result for each partition in the request.
    Partitions(Vec<OffsetCommitResponseTopic>),
    /// The transactions of [`Query::Describe`], in the order of the request.
    Described(Vec<DescribedTransaction>),
    /// The transactions of [`Query::List`], sorted by id.
    Listed(Vec<ListedTransaction>),
}

impl Op {
    /// Whether the producer asks to abort its transaction.
    pub(crate) const fn aborts(&self) -> bool {
        matches!(self.action, Action::End { commit: false } | Action::Cancel)
    }

    /// Encodes the operation for the log.
    pub fn to_bytes(&self) -> Bytes {
        to_stored(self)
    }

    /// The inverse of [`Op::to_bytes`].
    ///
    /// # Errors
    /// If the bytes are corrupt or were written by a newer version.
    pub fn from_bytes(bytes: Bytes) -> Result<Self, DecodeError> {
        from_stored(bytes)
    }
}

impl Wire for Action {
    fn decode(reader: &mut Reader) -> Result<Self, DecodeError> {
        Ok(match reader.read::<i8>()? {
            1 => Self::Init { timeout_ms: reader.read()? },
            2 => Self::AddPartitions(reader.read()?),
            3 => Self::AddConsumerGroup(reader.read()?),
            4 => Self::CommitOffsets(reader.read()?),
            5 => Self::End { commit: reader.read()? },
            6 => Self::Expire { number: reader.read()? },
            7 => Self::Cancel,
            _ => return Err(DecodeError::Malformed("unknown transaction operation")),
        })
    }

    fn encode(&self, writer: &mut Writer) {
        match self {
            Self::Init { timeout_ms } => writer.variant(1, timeout_ms),
            Self::AddPartitions(topics) => writer.variant(2, topics),
            Self::AddConsumerGroup(id) => writer.variant(3, id),
            Self::CommitOffsets(request) => writer.variant(4, request),
            Self::End { commit } => writer.variant(5, commit),
            Self::Expire { number } => writer.variant(6, number),
            Self::Cancel => 7_i8.encode(writer),
        }
    }
}
