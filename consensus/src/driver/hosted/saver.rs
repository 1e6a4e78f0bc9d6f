//! The thread that serializes a hosted replica's snapshots and writes them, so that commands do not wait for either.

use std::collections::VecDeque;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::sync::mpsc::{self, RecvTimeoutError};
use std::time::Duration;

use bytes::Bytes;
use tokio::sync::oneshot;
use triune_storage::DiskError;

use super::directory::Directory;
use super::error::ExitError;
use crate::driver::handle::DriverHandle;
use crate::driver::log_thread::panic_message;
use crate::replica::{ReplicaRequest, SnapshotToSave, SnapshotToSend};

/// Work that is too slow for the replica's thread. A replica has at most three snapshots outstanding, which bounds the
/// queue.
pub(super) enum Job {
    Save(SnapshotToSave),
    Serialize(SnapshotToSend),
    /// The log has lost acknowledged entries, so the replica must stop.
    DataLost,
}

pub(super) struct Saver<Q> {
    pub(super) directory: Arc<Directory>,
    /// Closes when the driver exits.
    pub(super) jobs: mpsc::Receiver<Job>,
    pub(super) driver: DriverHandle<ReplicaRequest<Q>>,
    pub(super) space_retry: Duration,
}

impl<Q: Send + 'static> Saver<Q> {
    /// Starts the thread. Its result arrives after it has released the directory.
    pub(super) fn spawn(self, name: String) -> std::io::Result<oneshot::Receiver<Result<(), ExitError>>> {
        let (report, result) = oneshot::channel();
        std::thread::Builder::new().name(name).spawn(move || {
            let end = catch_unwind(AssertUnwindSafe(|| self.run()))
                .unwrap_or_else(|panic| Err(ExitError::Panicked(panic_message(&*panic))));
            let _unobserved = report.send(end);
        })?;
        Ok(result)
    }

    fn run(self) -> Result<(), ExitError> {
        // States that wait for disk space, oldest first. Other jobs continue meanwhile: the replica that replaces this
        // one may need a snapshot from it.
        let mut unsaved = VecDeque::new();
        loop {
            let was_full = !unsaved.is_empty();
            let wait = if was_full { self.space_retry } else { Duration::MAX };
            match self.jobs.recv_timeout(wait) {
                Ok(Job::Save(snapshot)) => unsaved.push_back(snapshot.serialize()),
                Ok(Job::Serialize(snapshot)) => self.serialize_for_peers(snapshot),
                Ok(Job::DataLost) => return Err(ExitError::DataLost),
                Err(RecvTimeoutError::Timeout) => {}
                Err(RecvTimeoutError::Disconnected) => return Ok(()),
            }
            match self.save_all(&mut unsaved) {
                Err(DiskError::NoSpace { .. }) if was_full => {}
                Err(error @ DiskError::NoSpace { .. }) => {
                    let bytes = unsaved.front().map(Bytes::len);
                    tracing::warn!(%error, bytes, "cannot save a snapshot or compact the log; free disk space");
                }
                saved => saved.map_err(ExitError::Snapshot)?,
            }
        }
    }

    /// Saves the states in order, and reports each to the replica. After an error, the unsaved ones remain.
    fn save_all(&self, unsaved: &mut VecDeque<Bytes>) -> Result<(), DiskError> {
        while let Some(state) = unsaved.front() {
            self.directory.save_snapshot(state)?;
            // A replica that has stopped finds the snapshot at its next start.
            let _stopped = self.driver.request_blocking(ReplicaRequest::Saved { bytes: state.len() as u64 });
            unsaved.pop_front();
        }
        Ok(())
    }

    fn serialize_for_peers(&self, snapshot: SnapshotToSend) {
        // A replica that has stopped sends nothing, so this would only delay its exit.
        if self.driver.exit().is_none() {
            let _stopped = self.driver.request_blocking(ReplicaRequest::Serialized(snapshot.serialize()));
        }
    }
}
