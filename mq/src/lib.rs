//! A replicated, durable and ordered message queue within your own program. It speaks Kafka's protocol.
//!
//! [`add`] adds the queue to a [member](member::host::Host), and returns its [`Client`]:
//!
//! ```no_run
//! use triune_mq::listener::Listeners;
//! use triune_mq::member::host::{Host, Settings};
//! use triune_mq::member::transport::tcp::TcpNetwork;
//!
//! # async fn run() -> Result<(), Box<dyn std::error::Error>> {
//! // To survive a failure, list three members here, and run one on each machine.
//! let mut host = Host::open(Settings::new("a", "data/a", &[("a", "127.0.0.1:7301")])).await?;
//! let listeners = Listeners::new(&mut host, Default::default());
//! let client = triune_mq::add(&mut host, &listeners, &Default::default())?;
//! let member = host.start(TcpNetwork::new("127.0.0.1:7301".parse()?)).ready().await?;
//!
//! let paid = client.topic::<u64>("paid");
//! paid.send(&1999).key("order-7").await?;
//! let mut mailer = paid.consumer("mailer").await?;
//! if let Some(record) = mailer.next().await.transpose()? {
//!     println!("mail a receipt for {} cents", record.value()?);
//!     record.commit().await?;
//! }
//! member.stop().await;
//! # Ok(())
//! # }
//! ```
//!
//! | to | read |
//! |---|---|
//! | create a topic, and send records | [`Topic`], and [`ErrorKind`] for what a failure means |
//! | read each partition in order | [`Consumer`] |
//! | distribute single jobs, with retries and dead letters | [`Worker`] and [`Job`] |
//! | change the settings of a topic, a consumer group or the queue | [`Topic::set`], [`ConsumerGroup::set`], [`config::Settings`] |
//! | open a port for Kafka's clients | [`listen`] |
//! | encode Kafka's requests and records yourself | [`wire`], [`Batch`] |
//!
//! # Guarantees
//! A send completes when a majority has the record on disk, and a failover never stores it twice. A consumer gets each
//! record at least once, in the order of its partition. Partitions are not ordered relative to each other.

// The private modules hold records as Kafka's batches, byte for byte. Their design and terms differ from Kafka's:
//
// - Many partitions share one replicated log, a "group". Group 0 also owns the topic table. It is unrelated to
//   consumer groups and share groups.
// - A topic's partitions share its segment files. The unit of storage is a "chunk": consecutive batches of one
//   partition, with a checksum. All other state consists of "rows" in an ordered key-value store.
// - Tiered storage uploads objects to a "bucket". An "extent" is one partition's part of an object.
// - Replicated state expires by "log time", the monotonic clock in the log's entries. Record timestamps use
//   wall-clock time.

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
pub(crate) use queue::txn::{CommitOffset, Decided, GroupPartition, OffsetCompare, Publish, Step, Txn};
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
