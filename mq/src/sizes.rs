//! The fixed bounds of batches, topics and groups. No setting changes them.

/// The default of Kafka's `max.message.bytes`, which adds an offset and a length to 1 MiB.
pub(crate) const BATCH_BYTES_DEFAULT: usize = (1 << 20) + 12;

/// The highest `max.message.bytes`. A batch is one log entry, and delays the entries behind it.
pub const BATCH_BYTES_MAX: usize = 32 << 20;

/// The size limit of a batch's records after decompression.
pub const INFLATED_BYTES_MAX: usize = BATCH_BYTES_MAX;

/// The maximum number of partitions that one topic can have.
pub(crate) const TOPIC_PARTITIONS_MAX: i32 = 10_000;

/// The number of the first data group. Data groups have only partitions.
pub(crate) const FIRST_DATA_GROUP: u32 = 2_000;

/// The maximum number of data groups.
pub(crate) const DATA_GROUPS_MAX: u32 = 256;
