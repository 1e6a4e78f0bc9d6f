//! What happened in a run, in the terms of a sequence diagram: a lane for each node, and events in the order of time.
//!
//! Simulations and scenarios record a [`Timeline`]. They know nothing of how it is drawn.

use triune_transport::{Nanos, NodeId};

/// The record of one run.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Timeline {
    /// One line that says what ran.
    pub title: String,
    /// The nodes from left to right, each with its heading.
    pub lanes: Vec<(NodeId, String)>,
    /// The events in their order, each with its simulated time. A scenario without a clock uses zero.
    pub events: Vec<(Nanos, Event)>,
}

/// Ties a message's arrival or loss to its sending.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct MessageId(pub u64);

/// One row of a timeline. Labels are short, and use the words of the protocol's paper.
#[derive(Clone, Debug, PartialEq, Eq)]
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
