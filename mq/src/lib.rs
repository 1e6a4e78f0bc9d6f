//! A durable, ordered message queue with Kafka's data model.
//!
//! It has topics, partitions, idempotent producers, transactions, consumer groups and share groups. It holds records as
//! Kafka's [`Batch`]es, byte for byte. [`wire`] is the codec of the Kafka protocol.
//!
//! **Start at `add`.** It adds the queue to a member and returns a `Client`, whose `Topic` sends
//! records and starts a `Consumer` or a `Worker`. `listen` also serves Kafka clients. The README starts a cluster.
//!
//! The state machines behind them are in `testing`, which needs the feature of that name.
//!
//! # Differences from Kafka's design
//!
//! - Many partitions share one replicated log, a **group**. Group 0 also owns the topic table. It is unrelated to
//!   consumer groups and share groups.
//! - A topic's partitions share its segment files. The unit of storage is a **chunk**: consecutive batches of one
//!   partition, with a checksum. All other state consists of **rows** in an ordered key-value store.
//! - Tiered storage uploads objects to a **bucket**. An **extent** is one partition's part of an object.
//! - Replicated state expires by **log time**, the monotonic clock in the log's entries. Record timestamps use
//!   wall-clock time.

#![forbid(unsafe_code)]
#![cfg_attr(not(feature = "testing"), allow(unreachable_pub, reason = "`testing` exports these items"))]

#[doc(hidden)]
pub mod api;
mod batch;
mod branch;
mod bucket;
#[doc(hidden)]
pub mod calls;
mod client;
pub mod config;
#[doc(hidden)]
pub mod consumer_group;
mod error;
mod gaps;
mod limits;
mod names;
mod partitioner;
mod pattern;
mod queue;
mod segments;
mod settings;
mod sizes;
#[doc(hidden)]
pub mod store;
mod tables;
mod tasks;
#[cfg(feature = "testing")]
pub mod testing;
#[doc(hidden)]
pub mod transaction;
mod usage;
pub mod wire;

pub use batch::compression::Compression;
pub(crate) use batch::marker::Marker;
pub use batch::marker::{CommittedFilter, Countback, OffsetCount};
pub use batch::record::{DELIVER_AT_HEADER, RawRecord};
pub use batch::{Batch, Sequence};
#[doc(hidden)]
pub use bucket::{Block, Bucket};
pub use client::{
    Client, Consumer, Job, Message, Record, Sending, Sent, Topic, Worker, add, advertise_from_container, listen,
    listen_advertising,
};
#[doc(hidden)]
pub use error::TxnError;
pub use error::{BatchError, QueueError, SettingError};
pub(crate) use limits::{SharedLimits, UsageByFamily, family};
pub use names::{AUDIT_TOPIC, OFFSETS_TOPIC, check_topic_name};
pub use partitioner::partition_for_key;
pub(crate) use pattern::Pattern;
#[doc(hidden)]
pub use queue::cleanup::{Cleaner, Cleanup, DeleteRecords};
pub(crate) use queue::delay::Scheduler;
#[doc(hidden)]
pub use queue::delay::{Due, Release};
pub(crate) use queue::fetch::FETCH_BYTES_MAX;
#[doc(hidden)]
pub use queue::fetch::{Fetch, FetchPartition, FetchPlan, Fetched};
#[doc(hidden)]
pub use queue::groups::GroupLayout;
#[doc(hidden)]
pub use queue::groups::message::Delivery;
#[doc(hidden)]
pub use queue::groups::outbox::Positions;
#[doc(hidden)]
pub use queue::isolation::Aborted;
#[doc(hidden)]
pub use queue::offsets::{FoundOffset, OffsetQuery, OffsetTarget, OffsetsPlan};
pub use queue::placement::Placement;
#[doc(hidden)]
pub use queue::plan::Plan;
pub(crate) use queue::polls::Polls;
#[doc(hidden)]
pub use queue::quotas::{Entity, QuotaChange, QuotaKey, Quotas};
pub use queue::replication::{Assignment, Replication};
#[doc(hidden)]
pub use queue::request_stamp::RequestStamp;
#[doc(hidden)]
pub use queue::share;
#[doc(hidden)]
pub use queue::tier;
#[doc(hidden)]
pub use queue::topics::TopicChange;
pub use queue::topics::{NewTopic, TopicDescription};
#[doc(hidden)]
pub use queue::txn::{CommitOffset, Decided, Publish, Published, Step, Txn};
#[doc(hidden)]
pub use queue::{Append, Appended};
pub(crate) use queue::{Queue, QueueStats};
pub(crate) use segments::SegmentStore;
pub(crate) use segments::repair::{AnySegmentStore, GroupStores, RepairMessage, RepairStats, Repairer};
pub(crate) use settings::Admission;
#[doc(hidden)]
pub use settings::{BrokerChange, BrokerSettings, TopicDefaults};
pub use settings::{Setting, SettingEdit, Settings};
pub use sizes::BATCH_BYTES_MAX;
pub(crate) use sizes::{
    BATCH_BYTES_DEFAULT, DATA_GROUPS_MAX, FIRST_DATA_GROUP, GLOBAL_GROUPS_MAX, INFLATED_BYTES_MAX, TOPIC_PARTITIONS_MAX,
};
pub use triune_listener as listener;
pub use triune_member as member;
pub use triune_member::{DecodeError, Error, ErrorKind, codec};

#[cfg(doctest)]
#[doc = include_str!("../README.md")]
struct Readme;
