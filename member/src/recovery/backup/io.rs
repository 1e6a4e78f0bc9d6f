//! The interface between a backup and the outside world.
//!
//! A running member implements it in `shell.rs`. A simulator uses `simulated.rs`, and polls the same code
//! deterministically. Several requests can be pending concurrently, and each may be dropped.

use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use triune_transport::{GroupId, NodeId};

use super::error::BackupError;
use crate::api::{Call, Reply, RequestError, WaitPolicy};
use crate::handle::{Topology, View};
use crate::store::list::StoreList;

/// One member's I/O, shared by its own backups and by its part in those of others.
pub(super) type Io = Arc<dyn BackupIo>;

#[async_trait]
pub(super) trait BackupIo: Send + Sync {
    fn stores(&self) -> &StoreList;

    /// Returns how long a freeze lasts unless it is released.
    fn freeze_ms(&self) -> u64;

    /// Returns the monotonic time since an arbitrary origin.
    fn now(&self) -> Duration;

    /// Returns the cluster's wall-clock time, as Unix time.
    fn wall_time_ms(&self) -> u64;

    /// Returns the cluster as this member sees it. It may be stale.
    fn topology(&self) -> Topology;

    fn is_connected(&self, peer: NodeId) -> bool;

    async fn sleep(&self, duration: Duration);

    async fn call(&self, call: Call, wait: WaitPolicy) -> Result<Reply, RequestError>;

    /// Opens views of the flushed rows of these groups, and expedites the next flush.
    async fn view(&self, groups: Vec<GroupId>) -> Result<View, BackupError>;

    /// Sends a request to a peer, which may get it twice. Returns `None` without a response within `limit`.
    async fn call_peer(&self, peer: NodeId, request: Bytes, limit: Duration) -> Option<Bytes>;

    /// Like [`Self::call_peer`], without waiting for the response.
    fn notify_peer(&self, peer: NodeId, request: Bytes);

    /// Starts work that blocks its thread.
    fn spawn_blocking(&self, work: Box<dyn FnOnce() + Send>);
}

/// How long a member waits for a view, or for the other side of a data group's transfer.
pub(super) const STALL_TIMEOUT: Duration = Duration::from_secs(30);
/// Half the time between two flushes.
pub(super) const POLL_INTERVAL: Duration = Duration::from_millis(50);
