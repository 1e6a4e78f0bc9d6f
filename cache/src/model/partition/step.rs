//! The log entries that concern slots and leaders.
//!
//! The servers propose the steps (`leader/transfer/`), and every replica of the group applies them
//! (`store/durable/steps.rs`). A move copies its keys as a stream of [`Chunk`]s. All steps are idempotent.

use bytes::Bytes;
use prost::{Message, Oneof};

use super::{Layout, SlotMap, Span};

/// One logged change to a group's slots or leader.
#[derive(Clone, PartialEq, Eq, Oneof)]
pub enum Step {
    /// In group 0: makes it the goal that these slots belong to this group.
    #[prost(message, tag = "1")]
    Assign(Span),
    /// In group 0: replaces the goal.
    #[prost(message, tag = "9")]
    SetGoal(SlotMap),
    /// Adopts the layout, unless the group has a later one.
    #[prost(message, tag = "3")]
    Advance(Layout),
    /// In the source group: encodes the next chunk, on the member that proposed the step. It changes nothing
    /// replicated. It is logged because a large element takes long to encode, and only the work of a log entry can go to
    /// another thread.
    #[prost(message, tag = "4")]
    Export(Export),
    /// In the target group: stores a chunk. With the last one, the group acquires the slots.
    #[prost(message, tag = "5")]
    Import(Import),
    /// Deletes some keys of slots that the group has released in the move with this number.
    #[prost(uint64, tag = "6")]
    DeleteOrphans(u64),
    /// Announces the leader of this term, before it serves. The log gives each leader the next number.
    #[prost(uint64, tag = "7")]
    RegisterLeader(u64),
}

/// The argument of [`Step::Export`].
#[derive(Clone, PartialEq, Eq, Message)]
pub struct Export {
    /// The random number that identifies the stream.
    #[prost(fixed64, tag = "1")]
    pub(crate) stream: u64,
    /// The slots to copy, in the step that begins the stream. `None` requests the next chunk.
    #[prost(message, optional, tag = "2")]
    pub(crate) slots: Option<Span>,
    /// The move that the stream belongs to.
    #[prost(uint64, tag = "3")]
    pub(crate) move_number: u64,
}

/// The argument of [`Step::Import`].
#[derive(Clone, PartialEq, Eq, Message)]
pub struct Import {
    /// The move that the chunk belongs to. A chunk of any other is rejected.
    #[prost(uint64, tag = "1")]
    pub(crate) move_number: u64,
    #[prost(message, required, tag = "2")]
    pub(crate) chunk: Chunk,
    /// Whether the source has stopped serving the slots. Clients then wait for the move to end, so the storage quota
    /// must not reject the chunk.
    #[prost(bool, tag = "3")]
    pub is_urgent: bool,
}

/// A chunk of a stream of keys.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct Chunk {
    /// A random number for each attempt.
    #[prost(fixed64, tag = "1")]
    pub(crate) stream: u64,
    /// Chunk 0 is empty and opens the stream.
    #[prost(uint64, tag = "2")]
    pub(crate) number: u64,
    #[prost(bytes = "bytes", tag = "3")]
    pub(crate) bytes: Bytes,
    /// Whether the bytes continue in the next chunk.
    #[prost(bool, tag = "4")]
    pub(crate) is_partial: bool,
    /// Whether the source should now stop serving the slots. Clients wait from then until the last chunk is stored, and
    /// copying more beforehand would not shorten that wait.
    #[prost(bool, tag = "5")]
    pub(crate) has_caught_up: bool,
    /// Whether the source has stopped serving the slots, and has sent all their keys.
    #[prost(bool, tag = "6")]
    pub(crate) is_last: bool,
}

/// The result of a [`Step`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum StepResult {
    /// The step has taken effect, now or earlier.
    Done,
    /// A part of the work is done, or a transaction has locked a key of the moving slots. Retry the step.
    Again,
    /// The step is invalid, or its stream has ended.
    Rejected,
    /// The response to [`Step::Export`].
    Chunk(Chunk),
    /// The response to [`Step::RegisterLeader`] with the number of this leader.
    LeaderNumber(u64),
}

#[derive(Clone, PartialEq, Message)]
struct Encoded {
    #[prost(oneof = "Step", tags = "1, 3, 4, 5, 6, 7, 9")]
    step: Option<Step>,
}

impl Step {
    /// Encodes the step for the log.
    pub fn into_bytes(self) -> Bytes {
        Encoded { step: Some(self) }.encode_to_vec().into()
    }

    /// Returns `None` if the step is malformed or of an unknown kind.
    pub fn from_bytes(bytes: Bytes) -> Option<Self> {
        Encoded::decode(bytes).ok()?.step
    }
}
