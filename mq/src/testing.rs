//! What only simulators, fuzzers and the tests of other crates need. It needs the feature `testing`, and may change in
//! any version.
//!
//! [`Queue`] is a deterministic state machine of topics, partitions and idempotent producers. It has no sockets,
//! threads, clock or replication, and persists itself as rows of an ordered store. [`SegmentStore`] wraps that store
//! and moves the records into append-only files. To write a checkpoint, call [`Queue::take_rows`] and
//! [`Queue::collect_garbage`], commit the rows, and call [`Queue::rows_done`].
//!
//! This example uses the parts directly, and stays in memory:
//!
//! ```
//! use std::sync::Arc;
//! use triune_mq::testing::{Queue, SegmentStore};
//! use triune_mq::internal::{Append, Fetch, FetchPartition, NewTopic, Plan};
//! use triune_mq::{Batch, RawRecord};
//! use triune_storage::{MemDisk, MemStore, OrderedStore, StoreBatch};
//!
//! let store = Arc::new(SegmentStore::open(MemStore::new(), Arc::new(MemDisk::new()), "mq")?);
//! let mut queue = Queue::load(store.clone())?;
//! queue.create_topic(&NewTopic::new("orders", 1), 7)?;
//! let record = RawRecord { value: Some("paid".into()), ..RawRecord::default() };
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

pub use crate::pattern::Pattern;
pub use crate::queue::{Queue, QueueStats};
pub use crate::segments::SegmentStore;
pub use crate::segments::repair::{AnySegmentStore, GroupStores, RepairMessage, RepairStats, Repairer};
pub use crate::segments::view::PinnedView;
pub use crate::sizes::INFLATED_BYTES_MAX;
pub use crate::store::delivered::remote_arrival;

/// The state machine of consumer groups.
pub mod consumer_group {
    pub use crate::consumer_group::assignor::Topic;
    pub use crate::consumer_group::coordinator::Coordinator;
    pub use crate::consumer_group::op::Entry;
}

/// The state machine of Kafka transactions.
pub mod transaction {
    pub use crate::transaction::coordinator::Coordinator;
    pub use crate::transaction::participants::LocalState;
    use crate::{Delivery, TopicDescription};

    /// Applies the new messages of another group. Returns the topics that they deleted.
    pub fn deliver(
        delivery: &Delivery,
        local: &mut LocalState<'_>,
        transactions: &mut Coordinator,
    ) -> Vec<TopicDescription> {
        delivery.apply(local, transactions)
    }
}

/// The Kafka messages that [`crate::wire`] lacks, and the broker's decoder.
pub mod wire {
    pub use crate::wire::broker::*;
}

/// The server's side of PLAIN and SCRAM.
pub mod sasl {
    pub use crate::api::sasl::{ClientFirst, Exchange, plain};
}

/// The tables of the queue's rows, for tests that read or corrupt them.
pub mod tables {
    pub use crate::tables::{
        CLEANUPS, CONSUMER_GROUPS, OPEN_TRANSACTIONS, PARTITIONS, PRODUCERS, RECORDS, SEGMENTS, TIMES, TOPICS, TOTALS,
    };
}

/// The background tasks, and the means to poll them deterministically.
pub mod tasks {
    pub use crate::tasks::cleaner::clean;
    pub use crate::tasks::io::{Finding, TaskError, TaskIo};
    pub use crate::tasks::scheduler::schedule;
    pub use crate::tasks::simulated::{BucketRequest, BucketResult, IoRequest, SimTask, TaskState};
    pub use crate::tasks::tier::{Backlog, Visitor, check_bucket, update_bucket};
}

/// How the Kafka API finds the group for a call, and joins a group to a Kafka transaction.
pub mod routing {
    pub use crate::store::routing::{Join, JoinStep, NOT_JOINED};
}

/// How the Kafka API gives each write of a connection its request stamp.
pub mod stamping {
    pub use crate::store::stamping::{Connection, Progress};
}
