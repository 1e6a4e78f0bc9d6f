//! A durable, ordered message queue with Kafka's data model.
//!
//! It has topics, partitions, idempotent producers and [`transaction`]s, [`consumer_group`]s and [`share`] groups. It
//! holds records as Kafka's [`Batch`]es, byte for byte. [`wire`] is the codec of the Kafka protocol.
//!
//! **For a replicated server, start at `api::serve`** (feature `server`). The README starts a cluster. `serve` returns
//! a handle, whose messages are in `store`. `store` and `tasks` (feature `replicated`) run the queue on `triune-member`.
//!
//! **Without a cluster,** use `LocalQueue`. It needs the feature `local`; see `examples/embedded.rs`.
//!
//! The state machines behind both are in `testing`, which needs the feature of that name.
//!
//! # Differences from Kafka's design
//!
//! - Many partitions share one replicated log, a **group**. Group 0 also owns the topic table. It is unrelated to
//!   consumer groups and share groups.
//! - A topic's partitions share its segment files. The unit of storage is a **chunk**: consecutive batches of one
//!   partition, with a checksum. All other state consists of **rows** in an ordered key-value store.
//! - Tiered storage uploads objects to a [`Bucket`]. An **extent** is one partition's part of an object.
//! - Replicated state expires by **log time**, the monotonic clock in the log's entries. Record timestamps use
//!   wall-clock time.

#![forbid(unsafe_code)]
#![cfg_attr(not(feature = "server"), allow(dead_code, unused_imports, reason = "the store and the API call the rest"))]
#![cfg_attr(not(feature = "testing"), allow(unreachable_pub, reason = "`testing` exports these items"))]

#[cfg(feature = "server")]
pub mod api;
mod batch;
mod branch;
mod bucket;
#[cfg(feature = "replicated")]
pub mod config;
pub mod consumer_group;
mod error;
mod limits;
#[cfg(feature = "local")]
mod local;
mod names;
mod partitioner;
mod pattern;
mod queue;
mod segments;
mod settings;
mod sizes;
#[cfg(feature = "replicated")]
pub mod store;
mod tables;
#[cfg(feature = "replicated")]
pub mod tasks;
#[cfg(feature = "testing")]
pub mod testing;
pub mod transaction;
mod usage;
pub mod wire;

pub use batch::compression::Compression;
pub(crate) use batch::marker::Marker;
pub use batch::marker::{CommittedFilter, Countback};
pub use batch::record::{DELIVER_AT_HEADER, RawRecord};
pub use batch::{Batch, Sequence};
pub use bucket::{Block, Bucket};
pub use error::{BatchError, QueueError, SettingError, TxnError};
pub(crate) use limits::{SharedLimits, UsageByFamily, family};
#[cfg(feature = "local")]
pub use local::{LocalQueue, LocalQueueError};
pub use names::{AUDIT_TOPIC, OFFSETS_TOPIC, check_topic_name};
pub use partitioner::partition_for_key;
pub(crate) use pattern::Pattern;
pub use queue::cleanup::{Cleaner, Cleanup, DeleteRecords};
pub(crate) use queue::delay::Scheduler;
pub use queue::delay::{Due, Release};
pub(crate) use queue::fetch::FETCH_BYTES_MAX;
pub use queue::fetch::{Fetch, FetchPartition, FetchPlan, Fetched};
pub use queue::groups::GroupLayout;
pub use queue::groups::message::Delivery;
pub use queue::groups::outbox::Positions;
pub use queue::isolation::Aborted;
pub use queue::offsets::{FoundOffset, OffsetQuery, OffsetTarget, OffsetsPlan};
pub(crate) use queue::order::OrderedRange;
pub use queue::order::{OrderPlan, OrderQuery};
pub use queue::placement::Placement;
pub use queue::plan::Plan;
pub(crate) use queue::polls::Polls;
pub use queue::quotas::{Entity, QuotaChange, QuotaKey, Quotas};
pub use queue::replication::{Assignment, Replication};
pub use queue::request_stamp::RequestStamp;
pub use queue::share;
pub use queue::tier;
pub use queue::topics::{NewTopic, TopicChange, TopicDescription};
pub use queue::txn::{CommitOffset, Decided, Publish, Published, Step, Txn};
pub use queue::{Append, Appended};
pub(crate) use queue::{Queue, QueueStats};
pub(crate) use segments::SegmentStore;
pub(crate) use segments::repair::{AnySegmentStore, GroupStores, RepairMessage, RepairStats, Repairer};
pub(crate) use settings::Admission;
pub use settings::{BrokerChange, BrokerSettings, Setting, SettingEdit, Settings, TopicDefaults};
pub(crate) use sizes::{
    BATCH_BYTES_DEFAULT, DATA_GROUPS_MAX, FIRST_DATA_GROUP, INFLATED_BYTES_MAX, TOPIC_PARTITIONS_MAX,
};
pub use sizes::{BATCH_BYTES_MAX, GLOBAL_GROUPS_MAX};
#[cfg(feature = "server")]
pub use triune_listener as listener;
#[cfg(feature = "replicated")]
pub use triune_member as member;

#[cfg(all(doctest, feature = "server"))]
#[doc = include_str!("../README.md")]
struct Readme;
