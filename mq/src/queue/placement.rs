//! Which group holds which partition of a topic.

/// The groups of a topic's partitions, including those that are added later. The default is group 0 for all.
#[derive(Clone, Copy, PartialEq, Eq, prost::Message)]
pub struct Placement {
    #[prost(uint32, tag = "1")]
    pub(super) first: u32,
    /// The partitions go round this many groups. With 0, all are in `first`.
    #[prost(uint32, tag = "2")]
    pub(super) cycle: u32,
    /// Added to each number of the cycle.
    #[prost(uint32, tag = "3")]
    pub(super) base: u32,
}

impl Placement {
    /// Names an existing group even for a partition that does not exist.
    pub fn group_of(self, partition: i32) -> u32 {
        self.base + self.first.wrapping_add(partition.cast_unsigned()).checked_rem(self.cycle).unwrap_or(self.first)
    }
}
