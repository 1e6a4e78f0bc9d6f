//! How a door gets all rows of the first groups as of the last flush, to read them on a thread of its own.

use std::sync::Arc;

use tokio::sync::oneshot;
use triune_mq::PinnedView;
use triune_storage::{Disk, StoreError};

/// Each group's state after exactly one log entry.
pub(crate) struct View {
    /// Indexed by group.
    #[expect(clippy::vec_box, reason = "the store hands them out boxed")]
    pub(crate) groups: Vec<Box<PinnedView>>,
    /// While a view exists, the store cannot reuse space on this disk.
    pub(crate) disk: Arc<dyn Disk>,
}

/// Dropped without an answer if the member stops.
pub(crate) type ViewSender = oneshot::Sender<Result<View, StoreError>>;

/// Asks for a view of this many groups without blocking.
pub(crate) type ViewSource = Box<dyn Fn(usize, ViewSender) + Send + Sync>;

impl std::fmt::Debug for View {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("View").finish_non_exhaustive()
    }
}
