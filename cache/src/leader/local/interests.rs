//! The leader's side of pub/sub: subscriber counts by member, channel and pattern.
//!
//! Members report each change of their counts to the leader. Every message passes through the leader, so all subscribers
//! see the same order and `PUBLISH` can count them.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use triune_transport::NodeId;

use crate::Writer;
use crate::messages::{Interest, Publication, Topic, describe_topics, matching};

/// For each channel and pattern, the number of subscribers at each member.
#[derive(Debug, Default)]
pub(crate) struct Interests(BTreeMap<Topic, BTreeMap<NodeId, u32>>);

impl Interests {
    pub(super) fn set(&mut self, node: NodeId, interest: &Interest) {
        // Copied, so that the name does not keep the link's buffer alive.
        let topic = (interest.kind(), Bytes::copy_from_slice(&interest.name));
        let counts = self.0.entry(topic.clone()).or_default();
        counts.insert(node, interest.count);
        counts.retain(|_, count| *count > 0);
        if counts.is_empty() {
            self.0.remove(&topic);
        }
    }

    pub(super) fn remove_member(&mut self, node: NodeId) {
        self.0.retain(|_, counts| {
            counts.remove(&node);
            !counts.is_empty()
        });
    }

    pub(super) fn has_member(&self, node: NodeId) -> bool {
        self.0.values().any(|counts| counts.contains_key(&node))
    }

    /// Returns the members that need the message, and the number of subscriptions that it matches.
    pub(super) fn audience(&self, publication: &Publication) -> (BTreeSet<NodeId>, usize) {
        let mut nodes = BTreeSet::new();
        let mut total = 0;
        for (node, count) in matching(&self.0, publication).flat_map(|(_, counts)| counts) {
            nodes.insert(*node);
            total += *count as usize;
        }
        (nodes, total)
    }

    /// Runs a subcommand of `PUBSUB`.
    pub(super) fn describe(&self, name: &str, operands: &[&[u8]], out: &mut Writer<'_>) {
        describe_topics(&self.0, |counts| counts.values().map(|count| *count as usize).sum(), name, operands, out);
    }
}
