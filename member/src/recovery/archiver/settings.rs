//! The settings of the archive.

use std::sync::Arc;
use std::time::Duration;

use triune_storage::bucket::ObjectStore;

use crate::format::cut::ArchiveMode;
use crate::recovery::archive::Codec;

/// Where and how a member [archives](crate::recovery::archive) its logs. All members of a cluster need the same.
#[derive(Clone)]
pub struct ArchiveSettings {
    /// The bucket. The cluster writes into a directory of its own.
    pub store: Arc<dyn ObjectStore>,
    /// Identifies the bucket. A member fails to archive if the archive that it has seen at this URL is gone.
    pub url: String,
    /// Whether a standby may take over. If so, anyone who can write to the bucket can stop the cluster.
    pub allows_standby: bool,
    /// The names of the member's SQL sources. A promotion warns if the standby lacks one.
    pub sources: Vec<String>,
    /// How far back a restore can go. Older objects are deleted.
    pub retention: Duration,
    /// Writes are rejected while the archive is further behind. Zero means never.
    pub lag_max: Duration,
    /// The public keys that this member stores in the cluster's state when it starts. All members then encrypt to them,
    /// as does a cluster restored from this one. An empty text turns encryption off. `None` changes nothing.
    pub recipients: Option<String>,
    /// Encrypts an object to the given recipients. The error is a text for the operator.
    pub encrypt: fn(&str, &[u8]) -> Result<Vec<u8>, String>,
}

impl ArchiveSettings {
    /// Returns the encryption of an upload. The member's own recipients apply only while the cluster has none.
    pub fn codec(&self, cluster_recipients: &str) -> Option<Codec> {
        let keys = if cluster_recipients.is_empty() { self.recipients.clone()? } else { cluster_recipients.to_owned() };
        if keys.is_empty() {
            return None;
        }
        let encrypt = self.encrypt;
        Some(Arc::new(move |plain: &[u8]| encrypt(&keys, plain)))
    }

    pub(crate) const fn mode(&self) -> ArchiveMode {
        if self.lag_max.is_zero() { ArchiveMode::BestEffort } else { ArchiveMode::Required }
    }
}

impl std::fmt::Debug for ArchiveSettings {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("ArchiveSettings").field("retention", &self.retention).finish_non_exhaustive()
    }
}
