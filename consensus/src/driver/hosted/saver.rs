//! The thread that writes a hosted replica's snapshots, so that commands do not wait for them.

use std::sync::mpsc;
use std::time::Duration;

use bytes::Bytes;
use tokio::sync::oneshot;
use triune_storage::DiskError;

use super::directory::Directory;
use super::error::ExitError;
use crate::driver::handle::DriverHandle;
use crate::replica::ReplicaRequest;

/// A write to the directory. A replica has at most two saves outstanding, which bounds the queue.
pub(super) enum Job {
    Save(Bytes),
    /// The log has lost acknowledged entries.
    Retire,
}

pub(super) struct Saver<Q> {
    pub(super) directory: Directory,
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
            let _unobserved = report.send(self.run());
        })?;
        Ok(result)
    }

    fn run(mut self) -> Result<(), ExitError> {
        while let Ok(job) = self.jobs.recv() {
            match job {
                Job::Save(state) => self.save(&state).map_err(ExitError::Snapshot)?,
                Job::Retire => {
                    if let Err(error) = self.directory.retire() {
                        tracing::error!(%error, "cannot record the loss of data; do not restart this replica");
                    }
                    return Err(ExitError::DataLost);
                }
            }
        }
        Ok(())
    }

    /// Saves `state` and reports that to the replica. On a full disk, it retries until the driver exits.
    fn save(&self, state: &[u8]) -> Result<(), DiskError> {
        let mut saved = self.directory.save_snapshot(state);
        if let Err(error @ DiskError::NoSpace { .. }) = &saved {
            tracing::warn!(%error, bytes = state.len(), "cannot save a snapshot or compact the log; free disk space");
        }
        while let Err(DiskError::NoSpace { .. }) = saved {
            if self.driver.exit().is_some() {
                return Ok(());
            }
            std::thread::sleep(self.space_retry);
            saved = self.directory.save_snapshot(state);
        }
        saved?;
        // A replica that has stopped finds the snapshot at its next start.
        let _stopped = self.driver.request_blocking(ReplicaRequest::Saved);
        Ok(())
    }
}
