//! Pins: they delay the removal of segment files for views that are read for a long time.
//!
//! A snapshot or a backup takes a pinned view. A file that loses its last records is shared by the pins that can see
//! it, and the last of them removes it.

use std::sync::{Arc, Mutex, Weak};

use super::files::Files;
use super::location::SegmentId;
use super::lock::lock;

/// The pins of one store. Each lives as long as its view.
#[derive(Debug, Default)]
pub(super) struct Pins(Mutex<Vec<Weak<Pin>>>);

#[derive(Debug)]
pub(super) struct Pin {
    /// Files from this number on are newer than the view.
    segments_below: u64,
    /// The files that would be gone without this pin.
    kept: Mutex<Vec<Arc<Unused>>>,
}

/// A file that the store no longer lists. Dropping it removes the file.
#[derive(Debug)]
struct Unused {
    files: Arc<Files>,
    id: SegmentId,
}

impl Pins {
    pub(super) fn add(&self, segments_below: u64) -> Arc<Pin> {
        let pin = Arc::new(Pin { segments_below, kept: Mutex::default() });
        let mut pins = lock(&self.0);
        pins.retain(|pin| pin.strong_count() > 0);
        pins.push(Arc::downgrade(&pin));
        pin
    }

    /// Removes a file now, or when the last view that can see it is dropped.
    pub(super) fn remove_when_unpinned(&self, files: &Arc<Files>, id: SegmentId) {
        // If no pin takes a reference, `unused` is dropped at the end of this function, which removes the file.
        let unused = Arc::new(Unused { files: Arc::clone(files), id });
        for pin in self.live().iter().filter(|pin| id.number < pin.segments_below) {
            lock(&pin.kept).push(Arc::clone(&unused));
        }
    }

    /// Removes the files that only pins keep.
    pub(super) fn release_files(&self) {
        for pin in &self.live() {
            lock(&pin.kept).clear();
        }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.live().is_empty()
    }

    fn live(&self) -> Vec<Arc<Pin>> {
        lock(&self.0).iter().filter_map(Weak::upgrade).collect()
    }
}

impl Drop for Pins {
    /// Removes the kept files now, because the next store in this directory may reuse their names.
    fn drop(&mut self) {
        self.release_files();
    }
}

impl Drop for Unused {
    fn drop(&mut self) {
        // A length of 0 removes the file.
        if let Err(error) = self.files.trim(self.id, 0) {
            tracing::warn!(%error, "failed to remove an unused segment file; it will be removed at the next start");
        }
    }
}
