//! Cluster-wide request statistics, for the console and the admin API.
//!
//! They contain the names of users and keys, which only the role `root` may see.

mod poll;
mod types;

pub(crate) use self::poll::RequestPoll;
pub use self::types::{HotClient, HotName, Hottest, Rate, SlowRequest, SlowRequests};
