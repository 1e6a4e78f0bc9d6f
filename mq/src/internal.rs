//! What the other crates of Triune need from the queue. It is no part of the public API, and may change in any version.

pub use crate::bucket::{Block, Bucket};
pub use crate::client::Checkpoint;
pub use crate::error::{QueueError, SettingError, TxnError};
pub use crate::names::{check_topic_name, dead_letter_topic};
pub use crate::queue::cleanup::{Cleaner, Cleanup, DeleteRecords};
pub use crate::queue::delay::{Due, Release};
pub use crate::queue::fetch::{Fetch, FetchPartition, FetchPlan, Fetched};
pub use crate::queue::groups::GroupLayout;
pub use crate::queue::groups::message::Delivery;
pub use crate::queue::groups::outbox::Positions;
pub use crate::queue::isolation::Aborted;
pub use crate::queue::offsets::{FoundOffset, OffsetQuery, OffsetTarget, OffsetsPlan};
pub use crate::queue::placement::Placement;
pub use crate::queue::plan::Plan;
pub use crate::queue::quotas::{Entity, QuotaChange, QuotaKey, Quotas};
pub use crate::queue::replication::{Assignment, Replication};
pub use crate::queue::request_stamp::RequestStamp;
pub use crate::queue::topics::{NewTopic, TopicChange, TopicDescription};
pub use crate::queue::txn::{CommitOffset, Decided, GroupPartition, OffsetCompare, Publish, Published, Step, Txn};
pub use crate::queue::{Append, Appended, share, tier};
pub use crate::settings::{BrokerChange, BrokerSettings, Setting, SettingEdit, Settings, TopicDefaults};
pub use crate::tasks::{BUCKET_FAILS, OBJECT_LOST, corrupt_chunks};

/// The inspector, through which the console reads topics.
pub mod api {
    pub use crate::api::*;
}

/// The Kafka requests that the typed client and the command line share.
pub mod calls {
    pub use crate::calls::*;
}

/// The operations and the descriptions of consumer groups.
pub mod consumer_group {
    pub use crate::consumer_group::*;
}

/// The queue as a store of a member, with its operations and queries.
pub mod store {
    pub use crate::store::*;
}

/// The operations of Kafka transactions.
pub mod transaction {
    pub use crate::transaction::*;
}
