//! Keeps a leader from producing replies and publications faster than its links send them.
//!
//! The router reports the backlog of each link. While a member's backlog is full, the leader defers its jobs.

use std::collections::BTreeMap;

use triune_transport::NodeId;

use super::Leader;
use crate::messages::LINK_BYTES_MAX;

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

impl Leader {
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
