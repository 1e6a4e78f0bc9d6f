//! Installs a received snapshot, or declines it if the log already covers it. `snapshots` has the transfer.

use triune_storage::Index;

use super::{Applying, ConfigStack, LogParts, Replicates};
use crate::{Effects, SnapshotDescriptor};

/// A replica that installs snapshots. The protocol decides when it may, and how it responds to the sender.
pub(crate) trait InstallsSnapshots: Replicates {
    /// Raises the commit index to that of a snapshot whose last entry is in the log.
    fn commit_by_snapshot(&mut self, index: Index, out: &mut Effects<Self::Msg>);

    /// Continues replication without the snapshot.
    fn on_snapshot_declined(&mut self, out: &mut Effects<Self::Msg>);

    /// Cancels everything that depends on the current log. Returns false if the install must wait instead.
    fn prepare_install(&mut self, out: &mut Effects<Self::Msg>) -> bool;

    /// Declines a snapshot that the log already covers, and returns whether it did. Entries after the snapshot may be
    /// acknowledged, so they must never be truncated.
    fn decline(&mut self, descriptor: &SnapshotDescriptor, out: &mut Effects<Self::Msg>) -> bool {
        let index = descriptor.position.index;
        let LogParts { log, commit, .. } = self.log_parts();
        // A snapshot contains only committed entries, so a log that has its last position is committed up to there.
        if index > *commit && log.matches(descriptor.position) {
            self.commit_by_snapshot(index, out);
        }
        let LogParts { commit, apply, .. } = self.log_parts();
        let is_covered = index <= *commit && !apply.is_repaired_by(index);
        if is_covered {
            self.on_snapshot_declined(out);
        }
        is_covered
    }

    /// Installs a complete snapshot once no apply is in progress.
    fn drive_install(&mut self, out: &mut Effects<Self::Msg>) {
        let LogParts { apply, receiver, .. } = self.log_parts();
        let Some(meta) = receiver.complete().filter(|_| apply.is_idle()) else {
            return;
        };
        // The log may have caught up while the chunks arrived.
        let descriptor = meta.descriptor.clone();
        if self.decline(&descriptor, out) {
            self.log_parts().receiver.drop_partial(out);
        } else if self.prepare_install(out) {
            let LogParts { apply, receiver, .. } = self.log_parts();
            apply.cancel_fetch();
            receiver.install(out);
        }
    }

    /// Replaces the log, the configurations and the commit index with those of an installed snapshot.
    fn reset_to_snapshot(&mut self, descriptor: &SnapshotDescriptor) {
        let LogParts { log, configs, commit, apply, io, batch, .. } = self.log_parts();
        let position = descriptor.position;
        log.reset(position);
        io.reset(position.index);
        tracing::debug!(index = ?descriptor.config_index, config = ?descriptor.config, "configuration restored from a snapshot");
        *configs = ConfigStack::new(descriptor.config_index, descriptor.config.clone());
        *commit = position.index;
        *apply = Applying::new(position.index);
        assert!(batch.entries.is_empty(), "a step resets the log before it appends");
        batch.reset = Some(position);
        batch.truncate_from = None;
        batch.hard_state_changed = true;
    }
}
