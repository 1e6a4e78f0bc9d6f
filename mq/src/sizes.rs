//! The fixed bounds of batches, topics and shards.

/// The size limit of a batch: the default of Kafka's `max.message.bytes`, which adds an offset and a length to 1 MiB.
pub const BATCH_BYTES_MAX: usize = (1 << 20) + 12;

/// The size limit of a batch's records after decompression.
pub const INFLATED_BYTES_MAX: usize = 16 << 20;

/// The most partitions that one topic can have.
pub const TOPIC_PARTITIONS_MAX: i32 = 10_000;

/// Every shard has a copy of the topic table, so more would cost memory and spread the work no further.
pub const SHARDS_MAX: u32 = 64;
