//! A durable, ordered message queue with Kafka's data model.
//!
//! [`Queue`] is a deterministic state machine of topics, partitions and idempotent producers. It holds records as
//! Kafka's [`Batch`]es, byte for byte, and persists itself as rows of an ordered store. [`SegmentStore`] wraps that
//! store and moves the records into append-only files. [`consumer_group`] coordinates consumer groups, [`share`] share
//! groups and [`transaction`] Kafka transactions. [`wire`] is the codec of the Kafka protocol.
//!
//! **For a replicated server, start at `api`** (feature `server`). The README starts a cluster. `store` and `tasks`
//! (feature `replicated`) run the queue on `triune-member`.
//!
//! **Duties of any other embedder.** The model has no sockets, background threads, clock or replication.
//! 1. Write each change to a log before applying it, or acknowledge it only after step 2.
//! 2. Make checkpoints: call [`Queue::take_rows`] and [`Queue::sweep`], commit the rows, call [`Queue::rows_done`].
//!    After a crash, load the last checkpoint and apply the log from there.
//! 3. Slow producers down while [`Queue::unwritten_bytes`] is high.
//! 4. Finish a [`Plan`] that [is slow](Plan::is_slow) on a thread that may block.
//! 5. For retention and compaction, run a [`Cleaner`] now and then, and call [`SegmentStore::reclaim`] after commits.
//! 6. For delayed messages, run a [`Scheduler`] several times a second.
//! 7. Pass each producer's batch through an [`Admission`], on a thread that may block.
//! 8. With several replicas, give each a [`Repairer`] and carry its messages.
//! 9. For tiered storage, give the queue a [`Bucket`], and do the [`Queue::tier_work`] now and then.
//!
//! **Without a cluster,** `Folder` does all but the last two. It needs the feature `folder`; see
//! `examples/embedded.rs`.
//!
//! This example uses the parts directly, and stays in memory:
//!
//! ```
//! use std::sync::Arc;
//! use triune_mq::{Append, Batch, Fetch, FetchPartition, NewTopic, Plan, Queue, Record, SegmentStore};
//! use triune_storage::{MemDisk, MemStore, OrderedStore, StoreBatch};
//!
//! let store = Arc::new(SegmentStore::open(MemStore::new(), Arc::new(MemDisk::new()), "mq")?);
//! let mut queue = Queue::load(store.clone())?;
//! queue.create_topic(&NewTopic::new("orders", 1), 7)?;
//! let record = Record { value: Some("paid".into()), ..Record::default() };
//! let batch = Batch::build(&[record.clone()], None);
//! assert_eq!(queue.append(&Append { topic: "orders".into(), partition: 0, batch }, 0)?.base_offset, 0);
//!
//! let mut rows = StoreBatch::default();
//! queue.take_rows(&mut rows);
//! store.commit(rows)?;
//! queue.rows_done(0);
//!
//! let partition = FetchPartition { topic: "orders".into(), partition: 0, offset: 0, bytes_max: 1024 };
//! let fetch = Fetch { partitions: vec![partition], bytes_max: 1024, ..Fetch::default() };
//! let fetched = Queue::load(store)?.fetch(&fetch).finish().remove(0)?;
//! assert_eq!(fetched.batches().next().ok_or("lost")?.records()?, [record]);
//! # Ok::<(), Box<dyn std::error::Error>>(())
//! ```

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
#[cfg(feature = "folder")]
mod folder;
mod limits;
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
pub use batch::marker::CommittedFilter;
pub(crate) use batch::marker::Marker;
pub use batch::record::{DELIVER_AT_HEADER, Record};
pub use batch::{Batch, Sequence};
pub use bucket::{Block, Bucket};
pub use error::{BatchError, QueueError, SettingError, TxnError};
#[cfg(feature = "folder")]
pub use folder::{Folder, FolderError};
pub(crate) use limits::{SharedLimits, UsageByFamily, family};
pub use names::check_topic_name;
pub use partitioner::partition_for_key;
pub(crate) use pattern::Pattern;
pub use queue::cleanup::{Cleaner, Cleanup, DeleteRecords};
pub use queue::delay::{Due, Release, Scheduler};
pub(crate) use queue::fetch::FETCH_BYTES_MAX;
pub use queue::fetch::{Fetch, FetchPartition, FetchPlan, Fetched};
pub use queue::groups::GroupLayout;
pub use queue::groups::message::Delivery;
pub use queue::groups::outbox::Positions;
pub use queue::isolation::Aborted;
pub use queue::offsets::{FoundOffset, OffsetQuery, OffsetTarget, OffsetsPlan};
pub use queue::order::{OrderPlan, OrderQuery, Run};
pub use queue::placement::Placement;
pub use queue::plan::Plan;
pub(crate) use queue::polls::Polls;
pub use queue::quotas::{Entity, QuotaChange, QuotaKey, Quotas};
pub use queue::request_stamp::RequestStamp;
pub use queue::share;
pub use queue::tier;
pub use queue::topics::{NewTopic, TopicChange, TopicDescription};
pub use queue::txn::{CommitOffset, Decided, Publish, Published, Step, Txn};
pub use queue::{Append, Appended, Queue, QueueStats};
pub use segments::SegmentStore;
pub use segments::repair::{AnySegmentStore, GroupStores, RepairMessage, RepairStats, Repairer};
pub use segments::view::PinnedView;
pub use settings::{Admission, BrokerChange, BrokerSettings, Setting, SettingEdit, Settings, TopicDefaults};
pub use sizes::{
    BATCH_BYTES_DEFAULT, BATCH_BYTES_MAX, DATA_GROUPS_MAX, FIRST_DATA_GROUP, GLOBAL_GROUPS_MAX, INFLATED_BYTES_MAX,
    TOPIC_PARTITIONS_MAX,
};
#[cfg(feature = "server")]
pub use triune_listener as listener;
#[cfg(feature = "replicated")]
pub use triune_member as member;

#[cfg(all(doctest, feature = "server"))]
#[doc = include_str!("../README.md")]
struct Readme;
