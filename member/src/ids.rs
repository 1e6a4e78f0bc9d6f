//! The IDs of groups, calls and commands.

use triune_transport::{GroupId, NodeId};

/// The group that every member has. It holds the system tables and the users.
pub const FIRST_GROUP: GroupId = GroupId(0);

/// Data groups are numbered from here on, without gaps.
pub const FIRST_DATA_GROUP: GroupId = GroupId(2_000);

/// The maximum number of data groups that a cluster can have.
pub const DATA_GROUPS_MAX: u32 = 256;

/// Whether a data group can have this number. Only some members host such a group, as [`crate::placement`] decides.
pub const fn is_data_group(group: GroupId) -> bool {
    group.0 >= FIRST_DATA_GROUP.0 && group.0 < FIRST_DATA_GROUP.0 + DATA_GROUPS_MAX
}

/// Identifies a call, which is one request of an API to its own member. The API chooses it and never reuses it while
/// the member runs.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct RequestId(pub u64);

/// Identifies a command in its group. Retransmissions have the same ID.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct CommandId {
    /// The index of the entry that opened the sender's session, its identity for one run. 0 for a command without a
    /// session, such as the one that opens it.
    pub session: u64,
    /// Counts the sender's commands, from 1.
    pub seq: u64,
}

/// Identifies the receiver of a response within one group. Stores treat it as opaque.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[expect(missing_docs, reason = "each variant describes its fields")]
pub enum Ticket {
    /// A read.
    Call(RequestId),
    /// A command of this member's session, by its sequence number.
    Command(u64),
    /// Another member's request to the leader.
    Peer { node: NodeId, req: u64 },
}
