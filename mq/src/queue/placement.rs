//! Maps the partitions of a topic to groups. Data groups are numbered from 2000.
//!
//! A topic gets its [`Placement`] when it is created, and keeps it. With `first` 1, `cycle` 3 and `base` 2000, the
//! partitions 0, 1, 2 and 3 are in the groups 2001, 2002, 2000 and 2001.

/// The groups of a topic's partitions, including those that are added later. The default is group 0 for all.
#[derive(Clone, Copy, PartialEq, Eq, prost::Message)]
pub struct Placement {
    /// The group of partition 0, counted from `base`.
    #[prost(uint32, tag = "1")]
    pub(super) first: u32,
    /// The partitions are assigned round-robin to this many groups. With 0, all are in `first`.
    #[prost(uint32, tag = "2")]
    pub(super) cycle: u32,
    /// The lowest group of the cycle.
    #[prost(uint32, tag = "3")]
    pub(super) base: u32,
}

impl Placement {
    /// Returns the group of a partition. The result is an existing group even if the partition does not exist.
    pub fn group_of(self, partition: i32) -> u32 {
        let turn = self.first.wrapping_add(partition.cast_unsigned());
        self.base + turn.checked_rem(self.cycle).unwrap_or(self.first)
    }
}
