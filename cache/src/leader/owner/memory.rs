//! The owner's part in the memory limit: it evicts for buffers, and produces replies no faster than they are sent.
//!
//! Values share `maxmemory` with the buffers of connections and links. The router calls this file with the owner's
//! share of the limit, and with the backlog of each link. While a member's backlog is full, the owner defers its jobs.

use std::collections::BTreeMap;

use triune_transport::NodeId;

use super::Owner;
use crate::Stats;
use crate::messages::{LINK_BYTES_MAX, Reading, Settings, reply_bytes_max, value_bytes_max};

/// The bytes of the replies that each member has not received yet.
#[derive(Debug, Default)]
pub(super) struct Backlogs(BTreeMap<NodeId, usize>);

impl Backlogs {
    pub(super) fn add(&mut self, node: NodeId, bytes: usize) {
        *self.0.entry(node).or_default() += bytes;
    }

    pub(super) fn is_full(&self, node: NodeId) -> bool {
        self.0.get(&node).is_some_and(|bytes| *bytes > LINK_BYTES_MAX)
    }
}

impl Owner {
    /// Applies the settings. `share` is this owner's part of `maxmemory`. While the member `is_short_of_memory`, the
    /// values count as full at their present size.
    pub(crate) fn configure(&mut self, settings: &Settings, share: u64, is_short_of_memory: bool) {
        self.keyspace.set_limit(value_bytes_max(share), settings.policy);
        self.keyspace.limit_growth(is_short_of_memory);
        self.keyspace.report_events(settings.keyspace_events);
        self.keyspace.stream_node_entries = settings.tuning.stream_node_entries;
        self.scripts.busy_after_ms = settings.busy_reply_threshold_ms;
        self.reply_bytes_max = reply_bytes_max(settings);
    }

    /// The stats of the keyspace. While scripts have borrowed it, they are the last known ones.
    pub(crate) fn stats(&self) -> Stats {
        self.scripts.lent.as_ref().map_or_else(|| self.keyspace.stats(), |lent| lent.stats)
    }

    pub(crate) const fn fill_bytes(&self) -> usize {
        self.keyspace.fill_bytes()
    }

    #[inline]
    pub(crate) fn used_bytes(&self) -> u64 {
        self.scripts.lent.as_ref().map_or_else(|| self.keyspace.used_bytes(), |lent| lent.stats.used_bytes)
    }

    /// Evicts keys down to `bytes_max`. Returns false if the policy leaves too little to evict. While the owner does
    /// not serve, or scripts have the keyspace, it evicts nothing and returns true.
    pub(crate) fn evict_to(&mut self, time: &Reading, bytes_max: u64) -> bool {
        if !self.serves(time) || self.scripts.lent.is_some() {
            return true;
        }
        // To the keyspace, a limit of 0 means no limit.
        let has_capacity = self.keyspace.evict_to(bytes_max.max(1));
        self.drain_changes(None);
        has_capacity
    }

    /// Evicts a small part of the values, if the member is under memory pressure and the policy allows it.
    pub(crate) fn evict_under_pressure(&mut self, time: &Reading) {
        if self.serves(time)
            && self.scripts.lent.is_none()
            && let Some(bytes_max) = self.keyspace.lower_ceiling()
        {
            self.evict_to(time, bytes_max);
        }
    }

    /// Records the bytes queued in the link to `node`. Its jobs run again once the link has space.
    pub(crate) fn set_backlog(&mut self, node: NodeId, bytes: usize) {
        let was_full = self.backlogs.is_full(node);
        self.backlogs.0.insert(node, bytes);
        if was_full && bytes <= LINK_BYTES_MAX {
            self.retry_deferred();
        }
    }

    /// Records whether publications pile up in a link. `PUBLISH` runs again once they do not.
    pub(crate) fn set_congested(&mut self, congested: bool) {
        let was_congested = self.congested;
        self.congested = congested;
        if was_congested && !congested {
            self.retry_deferred();
        }
    }
}
