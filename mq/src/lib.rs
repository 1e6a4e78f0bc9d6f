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

mod api;
mod batch;
mod branch;
mod bucket;
mod calls;
mod client;
pub mod config;
mod consumer_group;
mod error;
mod gaps;
#[doc(hidden)]
pub mod internal;
mod limits;
mod names;
mod partitioner;
mod pattern;
mod queue;
mod segments;
mod settings;
mod sizes;
mod store;
mod tables;
mod tasks;
#[cfg(feature = "testing")]
pub mod testing;
mod transaction;
mod usage;
pub mod wire;

pub use batch::compression::Compression;
pub use batch::marker::{CommittedFilter, Countback, OffsetCount};
pub use batch::record::{DELIVER_AT_HEADER, RawRecord};
pub use batch::{Batch, Sequence};
pub use client::{
    Client, Consumer, ConsumerGroup, Job, Message, Record, Sending, Sent, Topic, Worker, add, advertise_from_container,
    listen, listen_advertising,
};
pub use error::BatchError;
pub use names::{AUDIT_TOPIC, OFFSETS_TOPIC};
pub use partitioner::partition_for_key;
pub use sizes::BATCH_BYTES_MAX;
pub use triune_listener as listener;
pub use triune_member as member;
pub use triune_member::{DecodeError, Error, ErrorKind, codec};

pub(crate) use batch::marker::Marker;
pub(crate) use bucket::{Block, Bucket};
pub(crate) use error::{QueueError, SettingError, TxnError};
pub(crate) use limits::{SharedLimits, UsageByFamily, family};
pub(crate) use names::check_topic_name;
pub(crate) use pattern::Pattern;
pub(crate) use queue::cleanup::{Cleaner, Cleanup, DeleteRecords};
pub(crate) use queue::delay::{Due, Release, Scheduler};
pub(crate) use queue::fetch::{FETCH_BYTES_MAX, Fetch, FetchPartition, FetchPlan, Fetched};
pub(crate) use queue::groups::GroupLayout;
pub(crate) use queue::groups::message::Delivery;
pub(crate) use queue::groups::outbox::Positions;
pub(crate) use queue::isolation::Aborted;
pub(crate) use queue::offsets::{FoundOffset, OffsetQuery, OffsetTarget, OffsetsPlan};
pub(crate) use queue::placement::Placement;
pub(crate) use queue::plan::Plan;
pub(crate) use queue::polls::Polls;
pub(crate) use queue::quotas::{Entity, QuotaChange, QuotaKey, Quotas};
pub(crate) use queue::replication::{Assignment, Replication};
pub(crate) use queue::request_stamp::RequestStamp;
pub(crate) use queue::topics::{NewTopic, TopicChange, TopicDescription};
pub(crate) use queue::txn::{CommitOffset, Decided, Publish, Step, Txn};
pub(crate) use queue::{Append, Appended, Queue, QueueStats, share, tier};
pub(crate) use segments::SegmentStore;
pub(crate) use segments::repair::{AnySegmentStore, GroupStores, RepairMessage, RepairStats, Repairer};
pub(crate) use settings::{Admission, BrokerChange, BrokerSettings, Setting, SettingEdit, Settings, TopicDefaults};
pub(crate) use sizes::{
    BATCH_BYTES_DEFAULT, DATA_GROUPS_MAX, FIRST_DATA_GROUP, INFLATED_BYTES_MAX, TOPIC_PARTITIONS_MAX,
};

#[cfg(doctest)]
#[doc = include_str!("../README.md")]
struct Readme;
