//! The names under which calls and commands are tracked.

use triune_transport::{GroupId, NodeId};

/// The group that holds the system tables and the users.
pub const FIRST_GROUP: GroupId = GroupId(0);

/// Names a call at this member. The API chooses it and never reuses it while the member runs.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct RequestId(pub u64);

/// Names a command in its group. Every copy of the command has the same name.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct CommandId {
    /// The index of the entry that opened the sender's session. 0 for the command that opens one.
    pub session: u64,
    /// Counts the sender's commands, from 1.
    pub seq: u64,
}

/// Identifies the receiver of an answer within one group. Stores treat it as opaque.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[expect(missing_docs, reason = "each variant describes its fields")]
pub enum Ticket {
    /// A read.
    Call(RequestId),
    /// A command of this member's session, by its sequence number.
    Command(u64),
    /// Another member's question to the leader.
    Peer { node: NodeId, req: u64 },
}
