//! The logged changes of the placement table. A leader plans them, so the planner is no part of the log's format.

use prost::{Message, Oneof};

use super::Pace;

/// One change of the placement table.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct PlacementOp {
    #[prost(oneof = "Change", tags = "1, 2, 3, 4, 9")]
    pub(crate) change: Option<Change>,
}

#[derive(Clone, PartialEq, Eq, Oneof)]
pub(crate) enum Change {
    /// Creates data groups. Those that exist stay as they are.
    #[prost(message, tag = "1")]
    Add(Targets),
    /// Each takes effect only if its row still has the version that the planner saw.
    #[prost(message, tag = "2")]
    Move(Targets),
    /// The group has confirmed the target of this version.
    #[prost(message, tag = "3")]
    Placed(Target),
    #[prost(message, tag = "4")]
    Pace(Pace),
    /// Leaves a data group to its one disk, if the row still has this version.
    #[prost(message, tag = "9")]
    Recover(Target),
}

#[derive(Clone, PartialEq, Eq, Message)]
pub(crate) struct Targets(#[prost(message, repeated, tag = "1")] pub(crate) Vec<Target>);

#[derive(Clone, PartialEq, Eq, Message)]
pub(crate) struct Target {
    #[prost(uint32, tag = "1")]
    pub(crate) group: u32,
    #[prost(uint64, tag = "2")]
    pub(crate) version: u64,
    #[prost(fixed64, repeated, tag = "3")]
    pub(crate) disks: Vec<u64>,
}
