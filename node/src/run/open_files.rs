//! Divides the process's limit on open files between client connections and a member's essential files.

use triune_member::internal::process;
use triune_storage::FileDisk;

use crate::config::Resolved;

/// The number of files that one member may have open.
#[derive(Clone, Copy, Debug)]
pub(super) struct OpenFiles(u64);

impl OpenFiles {
    /// Raises the soft limit to the hard limit, and divides it between the members of this process.
    #[cfg(feature = "cli")]
    pub(super) fn raise(members: usize) -> Self {
        process::raise_open_files_max(u64::MAX);
        Self(process::open_files_max().unwrap_or(u32::MAX.into()) / members as u64)
    }

    /// The maximum number of connections on all client ports together.
    pub(super) fn for_clients(self, config: &Resolved) -> usize {
        // Each log segment is open, and the log grows to four times its usual size while a member catches up.
        let segments = config.consensus.log_bytes_max / config.storage.segment_bytes * 4;
        let reserved = RESERVED + FileDisk::removed_files_max();
        (self.0 - segments.saturating_add(reserved).min(self.0 / 2)) as usize
    }

    /// Returns half of the soft limit, for a member within an application. The application keeps the other half.
    pub(super) fn embedded() -> Self {
        Self(process::open_files_max().unwrap_or(u32::MAX.into()) / 2)
    }

    /// The maximum number of connections on the peer port.
    pub(super) fn for_peers(self) -> usize {
        (self.0 / 8).clamp(16, 256) as usize
    }
}

/// The files kept for connections to and from peers, the queue's files during a flush, and the state files.
const RESERVED: u64 = 640;
