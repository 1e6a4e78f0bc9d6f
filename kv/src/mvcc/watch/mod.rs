//! Watches deliver every event of a key range from a given revision, in order and exactly once.

mod hub;
mod interval;
mod message;

pub use hub::{Outgoing, WatcherHub};
pub use message::{CancelReason, StreamKey, WATCH_ID_NONE, WatchCreate, WatchId, WatchLimits, WatchResponse};
