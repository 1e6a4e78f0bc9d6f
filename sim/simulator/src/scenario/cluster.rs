//! What the player needs of a protocol's nodes.

use triune_transport::{Nanos, NodeId};

use super::script::{Link, Request};
use crate::labels::Label;
use crate::timeline::Event;

/// The nodes of a scenario, with their disks and without a network.
///
/// The player calls `restart` only for a node that is down, and the other methods only for one that is up. A broken
/// invariant is a panic or an [`Event::Violation`].
pub(super) trait Cluster {
    type Msg: Label;

    /// Executes a client's request.
    ///
    /// # Errors
    /// Why the request is impossible now, for the script's author.
    fn request(&mut self, request: &Request, turn: &mut Turn<Self::Msg>) -> Result<(), String>;

    fn receive(&mut self, link: Link, msg: Self::Msg, turn: &mut Turn<Self::Msg>);

    /// Makes the node's writes durable, which releases the messages that wait for them.
    fn sync(&mut self, node: NodeId, turn: &mut Turn<Self::Msg>);

    /// When the node's next timer expires.
    fn deadline(&self, node: NodeId) -> Option<Nanos>;

    fn timeout(&mut self, node: NodeId, turn: &mut Turn<Self::Msg>);

    fn crash(&mut self, node: NodeId);

    fn restart(&mut self, node: NodeId, turn: &mut Turn<Self::Msg>);

    /// Describes the node's log, or its state in the transaction.
    fn status(&self, node: NodeId) -> String;
}

/// The current time, and what the nodes have done since the player last looked.
pub(super) struct Turn<M> {
    pub(super) now: Nanos,
    pub(super) outputs: Vec<Output<M>>,
}

pub(super) enum Output<M> {
    Send(Link, M),
    Event(Event),
}

impl<M> Turn<M> {
    pub(super) const fn new(now: Nanos) -> Self {
        Self { now, outputs: Vec::new() }
    }

    pub(super) fn send(&mut self, from: NodeId, to: NodeId, msg: M) {
        self.outputs.push(Output::Send(Link { from, to }, msg));
    }

    pub(super) fn record(&mut self, event: Event) {
        self.outputs.push(Output::Event(event));
    }
}
