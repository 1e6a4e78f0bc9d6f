//! Saves a [`Node`]'s backup to a file. The bytes are those that `triune backup` gets from the etcd port.

use std::path::Path;

use triune_member::Error;

use super::Node;

impl Node {
    /// Saves a consistent backup of all stores, with every write that was acknowledged before the call. See
    /// [`Restore`](super::Restore). The file is not encrypted.
    ///
    /// It gets its name only when it is complete and durable, so a failure or a dropped future leaves an earlier
    /// backup of that name intact.
    ///
    /// # Errors
    /// [`Unavailable`](crate::ErrorKind::Unavailable) without a quorum, and [`Exhausted`](crate::ErrorKind::Exhausted)
    /// if a disk fills up. [`Invalid`](crate::ErrorKind::Invalid) if the file cannot be written, or exists and is not a
    /// backup.
    pub async fn backup(&self, to: impl AsRef<Path>) -> Result<(), Error> {
        let path = to.as_ref().to_owned();
        let entry = self.audit("Snapshot", &path.to_string_lossy());
        let result = self.services.backups.save(path).await;
        entry.finish(result)
    }
}
