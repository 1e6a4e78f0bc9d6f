//! Notifies the application of changes to followed keys, before their writes are acknowledged.
//!
//! A key is followed if it has a prefix of [`Limits::followed`](super::Limits::followed). The server uses this to
//! invalidate the cache's copies of such keys.

use triune_member::store::Context;

use super::{Event, KvStore};
use crate::mvcc::EventKind;

impl KvStore {
    /// Reports the changes of the write that has just ended. Call it after every write, before the response.
    pub(super) fn report_followed_changes(&mut self, cx: &mut Context<Self>) {
        let revision = self.store.revision();
        // A write that has changed no key leaves the revision as it is, and has nothing to report.
        if self.followed.is_empty() || self.reported_revision == revision {
            return;
        }
        self.reported_revision = revision;

        if self.store.last_change_count() > CHANGES_MAX {
            cx.emit(Event::AnyChanged);
            return;
        }
        let events = self.store.last_events();
        let changes: Vec<_> = events
            .iter()
            .filter(|change| self.followed.iter().any(|prefix| change.kv.key.starts_with(prefix)))
            .map(|change| (change.kv.key.clone(), (change.kind == EventKind::Put).then(|| change.kv.value.clone())))
            .collect();
        if !changes.is_empty() {
            cx.emit(Event::Changed { revision, changes });
        }
    }

    /// Reports that any key may have changed, after a snapshot or a rewind.
    pub(super) fn report_installed(&mut self, cx: &mut Context<Self>) {
        self.reported_revision = self.store.revision();
        if !self.followed.is_empty() {
            cx.emit(Event::AnyChanged);
        }
    }
}

/// The maximum number of changes of one write that are listed. Scanning more would block the member for too long.
const CHANGES_MAX: usize = 10_000;
