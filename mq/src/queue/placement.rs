//! Maps the partitions of a topic to groups. Data groups are numbered from 2000.
//!
//! A topic gets its [`Placement`] when it is created, and keeps it. With `first` 1 and `cycle` 3, the partitions
//! 0, 1, 2 and 3 are in the groups 2001, 2002, 2000 and 2001.

use crate::sizes::FIRST_DATA_GROUP;

/// The groups of a topic's partitions, including those that are added later. The default is group 0 for all.
#[derive(Clone, Copy, PartialEq, Eq, prost::Message)]
pub struct Placement {
    /// The group of partition 0. With a cycle, it is counted from the first data group.
    #[prost(uint32, tag = "1")]
    pub(super) first: u32,
    /// The partitions are assigned round-robin to this many data groups. With 0, all are in `first`.
    #[prost(uint32, tag = "2")]
    pub(super) cycle: u32,
}

impl Placement {
    /// Returns the group of a partition. The result is an existing group even if the partition does not exist.
    pub fn group_of(self, partition: i32) -> u32 {
        let turn = self.first.wrapping_add(partition.cast_unsigned());
        turn.checked_rem(self.cycle).map_or(self.first, |position| FIRST_DATA_GROUP + position)
    }
}
