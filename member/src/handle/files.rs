//! Jobs on the state files, which the store thread runs between two flushes.
//!
//! A backup, for example, sends a job through the `MemberClient` to get a consistent view.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;

use tokio::sync::oneshot;
use triune_storage::{Disk, StateFile, StateView, StoreError};
use triune_transport::GroupId;

/// Each group's state after exactly one log entry, as of the last flush.
pub struct View {
    /// The view of each group, in the order in which they were requested.
    pub groups: Vec<Box<dyn StateView>>,
    /// The disk of the state files. While a view exists, they cannot reuse space on it.
    pub disk: Arc<dyn Disk>,
    /// While this exists, a data group that moves away keeps its files here.
    pub pin: Arc<()>,
}

/// A job from the member client for the store thread. It is dropped without a response if the member stops.
pub(crate) enum FileJob {
    /// Open a view of these groups.
    View(Vec<GroupId>, oneshot::Sender<Result<View, StoreError>>),
    /// Run this on the files of all groups that are open here.
    Run(FileWork),
}

type FileWork = Box<dyn FnOnce(&BTreeMap<GroupId, &dyn StateFile>) + Send>;

/// Queues a job without blocking.
pub(crate) type FileJobs = Box<dyn Fn(FileJob) + Send + Sync>;

impl fmt::Debug for View {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("View").finish_non_exhaustive()
    }
}

impl fmt::Debug for FileJob {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("FileJob").finish_non_exhaustive()
    }
}
