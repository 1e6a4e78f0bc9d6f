//! The settings of the archive.

use std::sync::Arc;
use std::time::Duration;

use triune_storage::bucket::ObjectStore;

use crate::cut::ArchiveMode;
use crate::recovery::archive::Codec;

/// Where and how a member [archives](crate::recovery::archive) its logs. All members of a cluster need the same.
#[derive(Clone)]
pub struct ArchiveSettings {
    /// The bucket. The cluster writes into a directory of its own.
    pub store: Arc<dyn ObjectStore>,
    /// How far back a restore can go. Older objects are deleted.
    pub retention: Duration,
    /// Writes are rejected while the archive is further behind. Zero means never.
    pub lag_max: Duration,
    /// Encrypts the entries and the base snapshots.
    pub encrypt: Option<Codec>,
}

impl ArchiveSettings {
    pub(crate) const fn mode(&self) -> ArchiveMode {
        if self.lag_max.is_zero() { ArchiveMode::BestEffort } else { ArchiveMode::Required }
    }
}

impl std::fmt::Debug for ArchiveSettings {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("ArchiveSettings").field("retention", &self.retention).finish_non_exhaustive()
    }
}
