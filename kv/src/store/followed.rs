//! Tells this member's process about changes of the keys that it follows, before their writes are answered.

use triune_member::store::Context;

use super::{Event, KvStore};
use crate::mvcc::EventKind;

impl KvStore {
    /// Follows every completed write, before it is answered.
    pub(super) fn report_followed_changes(&mut self, cx: &mut Context<Self>) {
        let revision = self.store.revision();
        if self.followed.is_empty() || std::mem::replace(&mut self.reported_revision, revision) == revision {
            return;
        }
        let changes = self.store.last_changes();
        if changes.len() > CHANGES_MAX {
            return cx.emit(Event::AnyChanged);
        }
        let changes: Vec<_> = changes
            .filter(|change| self.followed.iter().any(|prefix| change.kv.key.starts_with(prefix)))
            .map(|change| (change.kv.key, (change.kind == EventKind::Put).then_some(change.kv.value)))
            .collect();
        if !changes.is_empty() {
            cx.emit(Event::Changed { revision, changes });
        }
    }

    pub(super) fn report_installed(&mut self, cx: &mut Context<Self>) {
        self.reported_revision = self.store.revision();
        if !self.followed.is_empty() {
            cx.emit(Event::AnyChanged);
        }
    }
}

/// Looking at more would take too long for one turn.
const CHANGES_MAX: usize = 10_000;
