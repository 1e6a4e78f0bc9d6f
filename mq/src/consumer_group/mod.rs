//! Coordinates consumer groups with Kafka's classic protocol or that of KIP-848, and stores their committed offsets.
//!
//! In this module a group is always a consumer group, and a member is one of its consumers.
//!
//! Unlike in Kafka, every step of a rebalance is a log entry. A client's JoinGroup or SyncGroup can therefore wait at
//! any replica, and a rebalance continues through a change of leader. There are three parts:
//!
//! | part          | lives at      | has                                                    |
//! |---------------|---------------|--------------------------------------------------------|
//! | `Coordinator` | every replica | generations, members, assignments and offsets          |
//! | `Waiters`     | every replica | its own clients' requests that wait for other members  |
//! | `Timers`      | the leader    | session and rebalance timeouts, restarted in each term |
//!
//! 1. The coordinator's state depends only on the [`Op`]s and their log entries. Its rows are the whole state.
//! 2. A generation has one set of members, one group leader and one assignment.
//! 3. While a group has members, only members of its current generation and transactions commit offsets.
//! 4. A member expires only after one leader has received no heartbeat from it for a whole timeout.
//!
//! In the classic protocol the clients run the assignor, and metadata and assignments are opaque. With KIP-848 the
//! coordinator runs it. Any heartbeat can change the state then, so each is a log entry, like a commit of offsets.

pub(crate) mod assignor;
mod classic;
mod commits;
mod consumer;
mod consumer_state;
pub(crate) mod coordinator;
mod description;
mod interruption;
mod lag;
mod migration;
mod offsets;
pub(crate) mod op;
pub(crate) mod rows;
#[cfg(test)]
mod tests;
mod timers;
mod waiters;

pub(crate) use self::op::Entry;
pub(crate) use assignor::Topic;
pub use commits::{Commit, CommitKey, CommitPage, CommitsFrom};
pub(crate) use consumer::HEARTBEAT_INTERVAL_MS;
pub(crate) use consumer_state::EMBEDDED_HOST;
pub(crate) use coordinator::{Coordinator, check_id};
pub use description::{ConsumerGroupDescription, MemberDescription};
pub use lag::{Backlog, ConsumerGroupLag, LagReport, PartitionLag, TopicLag};
pub(crate) use lag::{Paged, PartitionBacklog, next_page, page};
pub use op::{ConsumerGroupReply, Expire, Heartbeat, Join, Matches, Op, Phase, Query, Wait};
pub(crate) use timers::Timers;
pub(crate) use waiters::Waiters;
