//! The write-ahead log of a standby: a copy on its own disk of the cuts that its rows may lack.
//!
//! The groups' rows are written at different times, so after a crash they are not one instant. The spool brings them to
//! a cut without the bucket. It has the format of an archive, and only whole cuts: a manifest is copied after its entries
//! and after the manifest before it.

use std::sync::Arc;

use triune_storage::bucket::ObjectStore;
use triune_transport::ClusterId;

use super::entries::ENTRIES;
use super::error::ArchiveError;
use super::manifest::{CUTS, CutKey, Manifest};
use super::objects::{Archive, timed_key};
use super::parallel::in_order;

pub(crate) struct Spool(Archive);

impl Spool {
    pub(crate) fn new(store: Arc<dyn ObjectStore>, cluster: ClusterId) -> Self {
        Self(Archive::new(store, cluster))
    }

    pub(crate) const fn archive(&self) -> &Archive {
        &self.0
    }

    /// Copies `cuts`, which follow `last`. After an error, the spool has those before the first incomplete one.
    pub(crate) fn fetch(&self, source: &Archive, mut last: CutKey, cuts: &[CutKey]) -> Result<(), ArchiveError> {
        let width = (source.concurrency / cuts.len().max(1)).max(1);
        let download = |cut: &CutKey| -> Result<Manifest, ArchiveError> {
            let manifest = source.manifest(*cut)?;
            in_order(width, &manifest.objects, |object| source.copy_to(&self.0, &object.key), |result| result)?;
            Ok(manifest)
        };
        let append = |manifest: Result<Manifest, ArchiveError>| {
            let manifest = manifest?;
            if let Some(missing) = manifest.previous.filter(|previous| previous.log_ms > last.log_ms) {
                return Err(ArchiveError::Missing { key: source.full(&missing.to_string()) });
            }
            last = manifest.key;
            self.0.put_manifest(&manifest)
        };
        in_order(source.concurrency, cuts, download, append)
    }

    /// Deletes the cuts up to `durable`, which the rows have.
    pub(crate) fn release(&self, durable: CutKey) -> Result<(), ArchiveError> {
        for kind in [CUTS, ENTRIES] {
            let end = timed_key(kind, durable.log_ms.saturating_add(1));
            for key in self.0.list(kind, "")?.iter().filter(|key| **key < end) {
                self.0.delete(key)?;
            }
        }
        Ok(())
    }
}
