//! Sorts changes into one batch for each watch. An event that several watches want is stored once.
//!
//! [`EventSubsets`] handles one small revision in one call. [`Gathering`] handles any range of history, and pauses when
//! its `Budget` is spent.

use std::collections::BTreeMap;
use std::sync::Arc;

use triune_storage::StoreError;

use super::{EVENT_BYTES, Watcher, bytes_of};
use crate::mvcc::budget::{Budget, cost};
use crate::mvcc::history::Change;
use crate::mvcc::op::{KeyValue, Revision};
use crate::mvcc::outcome::{Event, Events};
use crate::mvcc::reader::Reader;
use crate::mvcc::revision::Rev;
use crate::mvcc::store::Store;
use crate::mvcc::watch::WatchLimits;
use crate::mvcc::watch::interval::{SpanIndex, WatcherKey};

/// The events of one response. Never empty.
#[derive(Clone, Debug)]
pub(super) struct Batch {
    events: SharedEvents,
    pub(super) bytes: usize,
}

/// How a batch shares its events with the batches of other watches.
#[derive(Clone, Debug)]
enum SharedEvents {
    WholeList(Events),
    EachEvent(Vec<Arc<Event>>),
}

/// One pass over history on behalf of many watches.
#[derive(Debug, Default)]
pub(super) struct Gathering {
    /// The first change not read yet.
    pub(super) next: Rev,
    gathered: BTreeMap<WatcherKey, Gathered>,
    /// Watches that have enough for one response. The pass does not begin another revision while there are any.
    pub(super) full: Vec<WatcherKey>,
}

#[derive(Debug, Default)]
struct Gathered {
    events: Vec<Arc<Event>>,
    bytes: usize,
    revisions: usize,
    last_revision: Revision,
}

impl Batch {
    pub(super) fn new(events: Events) -> Self {
        Self { bytes: bytes_of(&events), events: SharedEvents::WholeList(events) }
    }

    /// Makes a batch of those `changes` that the watch wants, if there are any.
    pub(super) fn of_changes(
        store: &Store,
        watcher: &Watcher,
        changes: &[Change],
        budget: &mut Budget,
    ) -> Result<Option<Self>, StoreError> {
        let mut reader = store.reader();
        let wanted = changes.iter().filter(|change| watcher.wants(change.kind));
        let events = wanted.map(|change| event_of(store, &mut reader, change, watcher.prev_kv, budget));
        let events = events.collect::<Result<Events, _>>()?;
        Ok((!events.is_empty()).then(|| Self::new(events)))
    }

    pub(super) fn first_revision(&self) -> Revision {
        let first = match &self.events {
            SharedEvents::WholeList(events) => events.first(),
            SharedEvents::EachEvent(events) => events.first().map(Arc::as_ref),
        };
        first.expect("a batch has an event").kv.mod_revision
    }

    pub(super) fn into_events(self) -> Events {
        match self.events {
            SharedEvents::WholeList(events) => events,
            SharedEvents::EachEvent(events) => events.into_iter().map(Arc::unwrap_or_clone).collect(),
        }
    }
}

impl Gathering {
    pub(super) fn new(next: Rev) -> Self {
        Self { next, ..Self::default() }
    }

    /// Reads changes below revision `end` for the watches in `spans` that `receiver` accepts. Stops early when the
    /// budget is spent, or at the end of the revision in which a watch became full.
    pub(super) fn read<'a>(
        &mut self,
        store: &Store,
        spans: &SpanIndex,
        receiver: impl Fn(WatcherKey) -> Option<&'a Watcher>,
        end: Revision,
        limits: &WatchLimits,
        budget: &mut Budget,
    ) -> Result<(), StoreError> {
        // If the scan runs to its end, the pass continues at `end`. An early stop lowers `next` again.
        let start = std::mem::replace(&mut self.next, Rev::new(end, 0));
        let mut reader = store.reader();
        let mut receivers = Vec::new();
        let mut outcome = Ok(());
        store.reader().scan(start, &mut |change| {
            let must_hand_over = change.rev.sub == 0 && !self.full.is_empty();
            if change.rev.main >= end || budget.is_spent() || must_hand_over {
                self.next = self.next.min(change.rev);
                return false;
            }

            budget.spend(change_cost(change.bytes()));
            spans.stab(&change.kv.key, &mut |key| {
                budget.spend(cost::TREE);
                if let Some(watcher) = receiver(key)
                    && watcher.wants(change.kind)
                {
                    receivers.push((key, watcher.prev_kv));
                }
            });

            // The event is built at most twice: with and without the previous pair.
            let mut plain = None;
            let mut with_prev = None;
            outcome = receivers.drain(..).try_for_each(|(key, prev_kv)| {
                let event = match if prev_kv { &mut with_prev } else { &mut plain } {
                    Some(event) => event,
                    none => none.insert(Arc::new(event_of(store, &mut reader, change, prev_kv, budget)?)),
                };
                self.add(key, Arc::clone(event), limits);
                Ok(())
            });
            outcome.is_ok()
        })?;
        budget.spend(cost::SEEK);
        outcome
    }

    /// Takes a watch's events. The events of a revision that is only partly read are dropped.
    pub(super) fn take(&mut self, key: WatcherKey) -> Option<Batch> {
        let mut gathered = self.gathered.remove(&key)?;
        while let Some(event) = gathered.events.pop_if(|event| event.kv.mod_revision >= self.next.main) {
            gathered.bytes -= event.bytes() + EVENT_BYTES;
        }
        (!gathered.events.is_empty()).then(|| gathered.into_batch())
    }

    pub(super) fn into_batches(self) -> impl Iterator<Item = (WatcherKey, Batch)> {
        self.gathered.into_iter().map(|(key, gathered)| (key, gathered.into_batch()))
    }

    fn add(&mut self, key: WatcherKey, event: Arc<Event>, limits: &WatchLimits) {
        let gathered = self.gathered.entry(key).or_default();
        let was_full = gathered.is_full(limits);
        if gathered.last_revision != event.kv.mod_revision {
            gathered.revisions += 1;
        }
        gathered.last_revision = event.kv.mod_revision;
        gathered.bytes += event.bytes() + EVENT_BYTES;
        gathered.events.push(event);
        if !was_full && gathered.is_full(limits) {
            self.full.push(key);
        }
    }
}

impl Gathered {
    const fn is_full(&self, limits: &WatchLimits) -> bool {
        !self.events.is_empty() && (self.revisions >= limits.catch_up_revisions || self.bytes >= limits.queue_bytes_max)
    }

    fn into_batch(self) -> Batch {
        Batch { events: SharedEvents::EachEvent(self.events), bytes: self.bytes }
    }
}

/// The subsets of one revision's events that watches select. Each is built once and shared.
pub(super) struct EventSubsets<'a> {
    store: &'a Store,
    events: &'a Events,
    /// The events with previous KVs, built on first use.
    with_prev: Option<Events>,
    /// Parts made so far, by (which, with previous KVs).
    parts: BTreeMap<(Vec<u32>, bool), Batch>,
    /// The whole revision, without and with previous KVs.
    whole: [Option<Batch>; 2],
}

impl<'a> EventSubsets<'a> {
    pub(super) const fn new(store: &'a Store, events: &'a Events) -> Self {
        Self { store, events, with_prev: None, parts: BTreeMap::new(), whole: [None, None] }
    }

    /// Returns the events at the positions `which` that the watch wants, or `None` if it wants none.
    pub(super) fn subset(&mut self, watcher: &Watcher, which: &[u32]) -> Result<Option<Batch>, StoreError> {
        let all = self.source(watcher.prev_kv)?;
        let event = |at: &u32| usize::try_from(*at).ok().and_then(|at| all.get(at));
        let wanted = |at: &&u32| event(at).is_some_and(|event| watcher.wants(event.kind));
        let count = which.iter().filter(wanted).count();
        if count == 0 {
            return Ok(None);
        }
        if count == all.len() {
            let [plain, prev] = &mut self.whole;
            let whole = if watcher.prev_kv { prev } else { plain };
            return Ok(Some(whole.get_or_insert_with(|| Batch::new(Arc::clone(&all))).clone()));
        }
        let part: Vec<u32> = which.iter().filter(wanted).copied().collect();
        let subset = self
            .parts
            .entry((part, watcher.prev_kv))
            .or_insert_with_key(|(part, _)| Batch::new(part.iter().filter_map(event).cloned().collect()));
        Ok(Some(subset.clone()))
    }

    /// Returns all events of the revision, with their previous KVs if `prev_kv` is set.
    fn source(&mut self, prev_kv: bool) -> Result<Events, StoreError> {
        if !prev_kv {
            return Ok(Arc::clone(self.events));
        }
        if let Some(events) = &self.with_prev {
            return Ok(Arc::clone(events));
        }
        let mut events = Vec::with_capacity(self.events.len());
        let mut reader = self.store.reader();
        for event in self.events.iter() {
            events.push(Event { prev_kv: prev_of(self.store, &mut reader, event)?, ..event.clone() });
        }
        let events: Events = events.into();
        self.with_prev = Some(Arc::clone(&events));
        Ok(events)
    }
}

/// The pair that an event replaced, unless it is compacted.
fn prev_of(store: &Store, reader: &mut Reader<'_>, event: &Event) -> Result<Option<KeyValue>, StoreError> {
    let before = event.kv.mod_revision - 1;
    if event.is_create() || before < store.compacted() {
        return Ok(None);
    }
    reader.get(&event.kv.key, before)
}

fn event_of(
    store: &Store,
    reader: &mut Reader<'_>,
    change: &Change,
    prev_kv: bool,
    budget: &mut Budget,
) -> Result<Event, StoreError> {
    let mut event = change.event();
    if prev_kv {
        event.prev_kv = prev_of(store, reader, &event)?;
        budget.spend(cost::SEEK + cost::row(event.bytes()));
    }
    Ok(event)
}

/// The cost of reading a change and looking for its watches.
const fn change_cost(bytes: usize) -> usize {
    cost::row(bytes) + cost::TREE
}
