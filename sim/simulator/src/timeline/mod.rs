//! What happened in a run, in the terms of a sequence diagram: a lane for each node, and events in the order of time.
//!
//! Simulations and scenarios record a [`Timeline`]. They know nothing of how it is drawn. [`Timeline::to_svg`] draws it,
//! and its `Display` prints the same events as text.

mod layout;
mod measure;
mod svg;
mod text;

#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};

use triune_transport::{Nanos, NodeId};

/// The record of one run.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Timeline {
    /// One line that says what ran.
    pub title: String,
    /// The nodes from left to right, each with its heading.
    pub lanes: Vec<(NodeId, String)>,
    /// The events in their order, each with its simulated time. Events of the same time may be drawn side by side.
    pub events: Vec<(Nanos, Event)>,
}

impl Timeline {
    /// Draws the run as an SVG document, in which time flows down. It follows the reader's light or dark theme.
    ///
    /// An event takes about 20 pixels of height, so shorten a long run with [`Timeline::keep_last`] first.
    pub fn to_svg(&self) -> String {
        svg::document(&self.title, &layout::arrange(self))
    }

    /// Keeps the last `count` events, after a note that says how many are left out.
    ///
    /// It also keeps the earlier events that these depend on: the sending of each message that arrives or is lost, the
    /// last role or crash of each node, and a partition that still lasts.
    pub fn keep_last(&mut self, count: usize) {
        let total = self.events.len();
        self.start_at(total.saturating_sub(count));
        let left_out = total - self.events.len();
        if left_out > 0 {
            let at = self.events.first().map_or(Nanos::ZERO, |(at, _)| *at);
            let text = format!("Earlier events left out: {left_out}");
            self.events.insert(0, (at, Event::Note { node: None, text }));
        }
    }

    /// The broken invariant that ended the run, if one did.
    pub fn violation(&self) -> Option<&str> {
        self.events.iter().rev().find_map(|(_, event)| match event {
            Event::Violation(text) => Some(text.as_str()),
            _ => None,
        })
    }

    /// Removes the events before the index `first`, except those that [`Timeline::keep_last`] describes.
    pub(crate) fn start_at(&mut self, first: usize) {
        let later = self.events.split_off(first);
        let ended = BTreeSet::from_iter(later.iter().filter_map(|(_, event)| match event {
            Event::Receive(id) | Event::Lose(id) => Some(*id),
            _ => None,
        }));

        let mut needed = BTreeSet::new();
        let mut states = BTreeMap::new();
        let mut partition = None;
        for (index, (_, event)) in self.events.iter().enumerate() {
            match event {
                Event::Send { id, .. } if ended.contains(id) => {
                    needed.insert(index);
                }
                Event::Role { node, .. } | Event::Crash(node) => {
                    states.insert(*node, index);
                }
                Event::Restart(node) => {
                    states.remove(node);
                }
                Event::Partition(sets) => partition = (sets.len() > 1).then_some(index),
                _ => {}
            }
        }
        needed.extend(states.into_values().chain(partition));

        let earlier = needed.into_iter().filter_map(|index| self.events.get(index).cloned());
        self.events = earlier.chain(later).collect();
    }

    /// The heading of a node's lane.
    pub(crate) fn heading(&self, node: NodeId) -> String {
        let lane = self.lanes.iter().find(|(id, _)| *id == node);
        lane.map_or_else(|| format!("node {}", node.0), |(_, heading)| heading.clone())
    }

    /// Describes an [`Event::Partition`].
    fn describe_network(&self, sets: &[Vec<NodeId>]) -> String {
        if sets.len() <= 1 {
            return "The network heals".to_owned();
        }
        let side = |set: &Vec<NodeId>| Vec::from_iter(set.iter().map(|node| self.heading(*node))).join(", ");
        format!("Partition: {}", Vec::from_iter(sets.iter().map(side)).join(" | "))
    }
}

/// Ties a message's arrival or loss to its sending.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct MessageId(pub u64);

/// One row of a timeline. Labels are short, and use the words of the protocol's paper.
#[derive(Clone, Debug, PartialEq, Eq)]
#[expect(missing_docs, reason = "the field names are self-explanatory")]
pub enum Event {
    /// A message leaves. If it neither arrives nor is lost, it is still in transit at the end.
    Send { id: MessageId, from: NodeId, to: NodeId, label: String },
    /// A message arrives. A duplicate arrives more than once.
    Receive(MessageId),
    /// A message is dropped.
    Lose(MessageId),
    /// A node stops, and loses what it has not synced.
    Crash(NodeId),
    /// A crashed node starts again from its disk.
    Restart(NodeId),
    /// The network changes. The nodes of each set reach only each other, so one set means that it is whole.
    Partition(Vec<Vec<NodeId>>),
    /// A node takes a role, such as "leader of term 2".
    Role { node: NodeId, label: String, is_leader: bool },
    /// A write has reached stable storage.
    ForcedWrite { node: NodeId, label: String },
    /// A node commits an entry, or decides a transaction.
    Decision { node: NodeId, label: String },
    /// Anything else that a reader needs: a client's request, a timeout, another fault. Without a node, it spans all lanes.
    Note { node: Option<NodeId>, text: String },
    /// The broken invariant that ends the run.
    Violation(String),
}
