//! What only simulators, fuzzers and the tests of other crates need. It needs the feature `testing`, and may change in
//! any version.

pub use crate::pattern::Pattern;
#[cfg(feature = "replicated")]
pub use crate::store::delivered::remote_arrival;

/// The tables of the queue's rows, for tests that read or damage them.
pub mod tables {
    pub use crate::tables::{
        CLEANUPS, CONSUMER_GROUPS, OPEN_TRANSACTIONS, ORDER, PARTITIONS, PRODUCERS, RECORDS, SEGMENTS, TIMES, TOPICS,
        TOTALS,
    };
}

/// The state machines of the background work, for a simulator that performs their actions itself.
#[cfg(feature = "replicated")]
pub mod tasks {
    pub use crate::tasks::cleaner::CleanerVisit;
    pub use crate::tasks::scheduler::SchedulerTask;
    pub use crate::tasks::task::{Next, Now, Outcome, Task, TaskError};
    pub use crate::tasks::tier::TierVisit;
}

/// How the Kafka API finds the group for a call, and joins a group to a Kafka transaction.
#[cfg(feature = "replicated")]
pub mod routing {
    pub use crate::store::routing::{Join, JoinStep, NOT_JOINED, group_of};
}

/// How the Kafka API gives each write of a connection its request stamp.
#[cfg(feature = "replicated")]
pub mod stamping {
    pub use crate::store::stamping::{Connection, Progress};
}
