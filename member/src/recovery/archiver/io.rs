//! The interface between the archive's coordinator and the outside world.
//!
//! The server implements it in `shell.rs`. A simulator uses `simulated.rs` and polls the same coordinator
//! deterministically. Several requests can be pending concurrently, and each may be dropped.

use std::collections::BTreeMap;
use std::time::Duration;

use triune_transport::{GroupId, NodeId};

use crate::api::RequestError;
use crate::format::cut::CutOutcome;
use crate::format::time::Time;
use crate::handle::Topology;
use crate::recovery::archive::{Archive, ArchiveError, Base, BaseRequest, EntriesObject, EntryRange, Manifest};

/// The I/O of the coordinator, on the leader of group 0.
pub(super) trait CoordinatorIo {
    /// Returns the monotonic time since an arbitrary origin.
    fn now(&self) -> Duration;

    /// Returns the cluster's time, or `None` until the member has learned it.
    fn time(&self) -> Option<Time>;

    /// Returns the cluster as this member sees it. It may be stale.
    fn topology(&self) -> Topology;

    /// Whether `member` is this member, or has a connection to it.
    fn is_connected(&self, member: NodeId) -> bool;

    /// Reports a problem in `triune status`.
    fn record_failure(&self, what: &'static str);

    /// Waits for `duration`.
    async fn sleep(&self, duration: Duration);

    /// Takes a cut, unless the logs still end at these indexes.
    async fn cut(&self, unless_at: BTreeMap<GroupId, u64>) -> Result<CutOutcome, RequestError>;

    /// Lets `member` upload entries for the cut at `log_ms`. The result lacks those that it does not have.
    async fn put_entries(
        &self,
        member: NodeId,
        log_ms: u64,
        entries: Vec<EntryRange>,
        recipients: String,
    ) -> Result<Vec<EntriesObject>, String>;

    /// Lets `member` upload a base snapshot.
    async fn put_base(&self, member: NodeId, request: BaseRequest, recipients: String) -> Result<Base, String>;

    /// Fails unless `member` can write to the bucket within a few seconds.
    async fn probe(&self, member: NodeId) -> Result<(), String>;

    /// Transfers the leadership of group 0 to `member`, which ends the term.
    async fn transfer_leadership(&self, member: NodeId) -> Result<(), RequestError>;

    /// Uploads a manifest. It may still reach the bucket after an error, or after the future is dropped.
    async fn put_manifest(&self, manifest: Manifest) -> Result<(), ArchiveError>;

    /// Runs `work`, which blocks on the bucket.
    async fn on_archive<T: Send + 'static>(
        &self,
        work: impl FnOnce(&Archive) -> Result<T, ArchiveError> + Send + 'static,
    ) -> Result<T, ArchiveError>;
}
