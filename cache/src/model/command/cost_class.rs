//! The column of the command table that says how a command's work grows with its keys and arguments.
//!
//! `store/durable/cost.rs` has the estimate of each class. Estimates are part of the log format, so the class of a
//! command is too.

/// The commands that share one estimate. Where a class has reads and writes, the writes store what the reads return.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum CostClass {
    /// Follows from the command's family and from the flag `FAST`. A row without a class has this one.
    Ordinary,
    /// Examines no stored value.
    Constant,
    /// Touches one element of a collection.
    OneElement,
    /// Touches one element for each argument.
    NamedElements,
    /// Returns random elements, which may repeat.
    Sample,
    /// Returns one page of a collection.
    ScanElements,

    // Whole keys.
    Delete,
    /// Changes only when a key expires.
    Deadline,
    Rename,
    Copy,
    Dump,
    Restore,
    Sort,

    // Whole databases.
    CountKeys,
    RandomKey,
    MatchKeys,
    ScanKeys,
    KeysInSlot,
    SlotStats,
    SwapDatabases,
    FlushDatabase,
    FlushAll,

    // Strings.
    /// Replaces a string, and may return the old one.
    SetString,
    /// Returns a string, and may change when it expires.
    GetWithDeadline,
    Append,
    GetRange,
    SetRange,
    CommonSubsequence,
    SetBit,
    BitField,
    BitCount,
    BitPosition,
    BitOperation,
    HyperLogLogAdd,
    HyperLogLogCount,
    HyperLogLogMerge,

    // Removals from a collection.
    /// Removes the elements that its arguments select.
    Remove,
    /// Removes a range of a sorted set.
    RemoveRange,
    /// Removes one element of the first key that has any.
    PopOne,
    /// Removes as many elements as the argument after its key says.
    PopCount,
    /// Removes as many elements as its option `COUNT` says, from the first key that has any.
    PopMany,

    // Lists.
    ListRange,
    ListTrim,
    ListSearch,
    /// Searches a list, and removes the matches.
    ListRemove,
    /// Moves one element to another list.
    ListMove,

    // Sets and sorted sets.
    SetUnion,
    SetIntersection,
    SetDifference,
    SortedUnion,
    SortedIntersection,
    SortedDifference,
    IntersectionSize,
    /// Copies a range of a sorted set to another key.
    StoreRange,
    /// Searches an area. The destination of a write is its first key.
    GeoSearch,
    /// Searches an area. The destination is optional, and the last key.
    GeoRadius,

    // Streams.
    StreamAdd,
    StreamRead,
    GroupRead,
    /// Sets the position of a consumer group.
    GroupPosition,
    Pending,
    Claim,
    AutoClaim,
}

impl CostClass {
    /// Whether the command deletes keys or elements, and adds nothing.
    pub(crate) const fn only_removes(self) -> bool {
        self.pops()
            || matches!(
                self,
                Self::Delete
                    | Self::FlushDatabase
                    | Self::FlushAll
                    | Self::Remove
                    | Self::RemoveRange
                    | Self::ListTrim
                    | Self::ListRemove
            )
    }

    /// Whether the command removes elements from the first of its keys that has any.
    pub(crate) const fn pops(self) -> bool {
        matches!(self, Self::PopOne | Self::PopCount | Self::PopMany)
    }
}
