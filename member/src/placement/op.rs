//! The logged changes of the placement table. `system/placement.rs` applies them.
//!
//! They carry the planner's result, not its input. So the planner can change without changing the log's format.

use prost::{Message, Oneof};

use super::Throttle;

/// One change of the placement table.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct PlacementOp {
    #[prost(oneof = "Change", tags = "1, 2, 3, 4, 9")]
    pub(crate) change: Option<Change>,
}

/// The kinds of change.
#[derive(Clone, PartialEq, Eq, Oneof)]
pub(crate) enum Change {
    /// Creates data groups. Those that exist stay as they are.
    #[prost(message, tag = "1")]
    Add(Targets),
    /// Begins moves. Each takes effect only if its row still has the version that the planner saw.
    #[prost(message, tag = "2")]
    Move(Targets),
    /// Completes a move, because the group has confirmed the target of this version.
    #[prost(message, tag = "3")]
    Placed(Target),
    /// Sets how fast groups move.
    #[prost(message, tag = "4")]
    Throttle(Throttle),
    /// Continues a data group that has lost its majority from the one disk named here, if the row still has this
    /// version.
    #[prost(message, tag = "9")]
    Recover(Target),
}

#[derive(Clone, PartialEq, Eq, Message)]
pub(crate) struct Targets(#[prost(message, repeated, tag = "1")] pub(crate) Vec<Target>);

/// The disks on which one group is to vote.
#[derive(Clone, PartialEq, Eq, Message)]
pub(crate) struct Target {
    #[prost(uint32, tag = "1")]
    pub(crate) group: u32,
    /// The version of the group's row on which the change was planned.
    #[prost(uint64, tag = "2")]
    pub(crate) version: u64,
    #[prost(fixed64, repeated, tag = "3")]
    pub(crate) disks: Vec<u64>,
}
