//! The owner's side of read-through caching.
//!
//! A read of a bound key that is not loaded waits, and all such reads share one `Effect::Load`. When this member
//! applies a change of the source, the owner drops the key. The writer's member requests a sync of that revision, which
//! the owner confirms once it has seen the revision. `messages/source.rs` has the protocol.
//!
//! `Owner::run` calls `run_read_through`, and the server passes each event of the source to `on_source`. While Lua
//! scripts have taken the keyspace to their thread, loads go into a placeholder keyspace. `record_bound_key` records
//! those keys, so that they are copied when the keyspace returns.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;

use bytes::Bytes;
use triune_transport::NodeId;

use super::Owner;
use super::effect::Effect;
use crate::messages::{Load, Reading, SourceEvent, SourceValue, ToClients};
use crate::store::txn::Txn;

#[derive(Debug, Default)]
pub(super) struct ReadThrough {
    /// The loads in progress, by cache key. `None` is the read of the source's revision.
    loads: BTreeMap<Option<Bytes>, Race>,
    /// The keys of `loads` that have no [`Effect::Load`] yet.
    unsent: Vec<Option<Bytes>>,
    /// All changes up to this revision have been seen.
    revision: u64,
    /// For each member, the revision that it waits for, and the last one that was confirmed to it, or 0.
    syncs: BTreeMap<NodeId, (u64, u64)>,
}

/// What has happened to a key while it is being loaded.
#[derive(Debug)]
enum Race {
    None,
    /// The key has changed. The newer of this and the load's result wins: loading again would never end for a busy key.
    Changed(SourceValue),
    /// Any key may have changed, so the load's result is dropped.
    Reset,
}

impl ReadThrough {
    pub(super) fn on_sync(&mut self, node: NodeId, revision: u64) {
        self.syncs.insert(node, (revision, 0));
    }

    pub(super) fn has_work(&self) -> bool {
        !self.unsent.is_empty() || !self.syncs.is_empty()
    }

    fn start_load(&mut self, key: Option<Bytes>) {
        if let Entry::Vacant(entry) = self.loads.entry(key) {
            self.unsent.push(entry.key().clone());
            entry.insert(Race::None);
        }
    }
}

impl Owner {
    /// Starts to load the key if that is necessary and there is space. Returns whether a read of it has to wait.
    /// Without space it does not wait: it runs, and fails with `OOM`.
    pub(super) fn awaits_load(&mut self, db: u8, key: &[u8]) -> bool {
        if !self.keyspace.needs_load(db, key) {
            return false;
        }
        let has_capacity = self.keyspace.perform_evictions();
        self.drain_changes(None);
        // At the limit the read waits without a load. It is retried when one of the other loads ends.
        if has_capacity && self.read_through.loads.len() < LOADS_MAX {
            self.read_through.start_load(Some(Bytes::copy_from_slice(key)));
        }
        has_capacity
    }

    /// Like [`Self::awaits_load`], for the commands and watches of a transaction.
    pub(super) fn txn_awaits_load(&mut self, txn: &Txn) -> bool {
        if self.keyspace.bindings().is_empty() {
            return false;
        }
        let mut waits = false;
        for (db, key) in txn.keys_to_load() {
            waits |= self.awaits_load(db, key);
        }
        waits
    }

    pub(crate) fn on_source(&mut self, time: &Reading, event: &SourceEvent) {
        // Loading and unloading do not change a key's visible value. Clients must be notified only of the source's
        // changes.
        self.keyspace.report_changes(false);
        match event {
            SourceEvent::Changed(revision, changes) => {
                for (source_key, value) in changes {
                    self.on_source_change(time, source_key, &SourceValue { revision: *revision, value: value.clone() });
                }
                self.read_through.revision = self.read_through.revision.max(*revision);
            }
            SourceEvent::Reset => {
                self.keyspace.unload_all(time.unix_ms);
                self.scripts.record_bound_key(None);
                for race in self.read_through.loads.values_mut() {
                    *race = Race::Reset;
                }
                // This recalls near-cache entries, and invalidates the caches of tracking clients. The first `None`
                // represents all keys, and the second says that no client made the change.
                self.coherence.on_change(None, None);
            }
            SourceEvent::Loaded(load, result) if load.owner == (self.group, self.epoch) => {
                self.on_loaded(time, load, result.as_ref());
            }
            // The load belongs to another group or an earlier term.
            SourceEvent::Loaded(..) => {}
        }
        self.update_reporting();
    }

    /// Confirms revisions and sends loads.
    pub(super) fn run_read_through(&mut self, effects: &mut Vec<Effect>) {
        let ReadThrough { syncs, revision, .. } = &mut self.read_through;
        for (node, (_, confirmed)) in syncs.iter_mut() {
            // Progress is confirmed even below the wanted revision. Only a member's latest request is kept here, and
            // its earlier writers may wait for a lower revision.
            if *confirmed < *revision {
                self.unconfirmed.push((*node, ToClients::Synced(*revision)));
            }
            *confirmed = *revision;
        }
        syncs.retain(|_, (wanted, _)| *revision < *wanted);

        // No event may ever report the wanted revision: the write may have changed no bound key, or it precedes this
        // term. So the owner reads the source's current revision itself.
        if !syncs.is_empty() {
            self.read_through.start_load(None);
        }
        for key in self.read_through.unsent.drain(..) {
            let source_key = key.as_ref().and_then(|key| self.keyspace.bindings().source_key(key));
            effects.push(Effect::Load(Load { source_key, key, owner: (self.group, self.epoch) }));
        }
    }

    fn on_source_change(&mut self, time: &Reading, source_key: &[u8], value: &SourceValue) {
        for key in self.keyspace.bindings().cache_keys(source_key) {
            self.keyspace.unload(&key, time.unix_ms);
            self.scripts.record_bound_key(Some(&key));
            if let Some(race) = self.read_through.loads.get_mut(&Some(key.clone())) {
                *race = Race::Changed(value.clone());
            }
            self.coherence.on_change(Some(key), None);
        }
    }

    fn on_loaded(&mut self, time: &Reading, load: &Load, result: Option<&SourceValue>) {
        self.retry_deferred();
        // `None` is a failed read. The commands that were just queued again start another load.
        let (Some(race), Some(result)) = (self.read_through.loads.remove(&load.key), result) else { return };
        self.read_through.revision = self.read_through.revision.max(result.revision);
        let newest = match &race {
            Race::Reset => return,
            Race::Changed(change) if change.revision > result.revision => change,
            _ => result,
        };

        // The slot of the key may have moved to another group during the load.
        if let Some(key) = load.key.clone().filter(|key| self.keyspace.serves_key(key)) {
            self.scripts.record_bound_key(Some(&key));
            self.keyspace.load(key, newest.value.as_deref(), time.unix_ms);
        }
    }
}

/// The maximum number of loads in progress. Their values can exceed `maxmemory`.
const LOADS_MAX: usize = 64;
