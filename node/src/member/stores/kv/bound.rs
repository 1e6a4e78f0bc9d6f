//! Tells this member's cache about changes of the keys that it shows through `cache.bind`.

use triune_cache::server::SourceEvent;
use triune_txn::mvcc::EventKind;

use super::{Event, KvStore};
use crate::member::stores::engine::Context;

impl KvStore {
    /// Follows every completed write, before it is answered.
    pub(super) fn report_bound_changes(&mut self, cx: &mut Context<Self>) {
        let revision = self.store.revision();
        if self.bindings.is_empty() || std::mem::replace(&mut self.reported_revision, revision) == revision {
            return;
        }
        let changes = self.store.last_changes();
        if changes.len() > CHANGES_MAX {
            return cx.emit(Event::Bound(SourceEvent::Reset));
        }
        let bound: Vec<_> = changes
            .filter(|change| self.bindings.covers_source(&change.kv.key, &[]))
            .map(|change| (change.kv.key, (change.kind == EventKind::Put).then_some(change.kv.value)))
            .collect();
        if !bound.is_empty() {
            cx.emit(Event::Bound(SourceEvent::Changed(revision.cast_unsigned(), bound)));
        }
    }

    pub(super) fn report_installed(&mut self, cx: &mut Context<Self>) {
        self.reported_revision = self.store.revision();
        if !self.bindings.is_empty() {
            cx.emit(Event::Bound(SourceEvent::Reset));
        }
    }
}

/// Looking at more would take too long for one turn.
const CHANGES_MAX: usize = 10_000;
