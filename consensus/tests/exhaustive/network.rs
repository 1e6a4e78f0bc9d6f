//! The network of a search: every message sent that may still matter, in the order of sending.
//!
//! - A loose link forgets all but its newest messages; those may arrive in any order, repeatedly, or never.
//! - A link with sessions is a queue for each channel: the oldest arrives next, once. A session ends as a whole.

use std::rc::Rc;

use triune_consensus::{Effect, Hashed, StateHash};
use triune_sim::explore::fingerprint_of_bag;
use triune_transport::{Channel, NodeId};

/// A message that was sent.
pub struct InFlight<M> {
    pub from: NodeId,
    pub to: NodeId,
    pub channel: Channel,
    pub msg: M,
    /// Its fingerprint under each naming.
    fingerprints: Vec<u128>,
}

impl<M: Hashed> InFlight<M> {
    pub fn new(from: NodeId, to: NodeId, channel: Channel, msg: M, orders: &[Vec<NodeId>]) -> Self {
        let fingerprints = orders.iter().map(|order| {
            let mut hash = StateHash::new(Some(order));
            hash.node(from);
            hash.node(to);
            hash.number(channel as u64);
            hash.message(&msg);
            hash.finish()
        });
        let fingerprints = fingerprints.collect();
        Self { from, to, channel, msg, fingerprints }
    }

    fn link(&self) -> (NodeId, NodeId, Channel) {
        (self.from, self.to, self.channel)
    }
}

/// Every message in flight.
pub struct Net<M>(Vec<Rc<InFlight<M>>>);

impl<M> Clone for Net<M> {
    fn clone(&self) -> Self {
        Self(self.0.clone())
    }
}

impl<M> Default for Net<M> {
    fn default() -> Self {
        Self(Vec::new())
    }
}

impl<M: Hashed + PartialEq> Net<M> {
    /// Adds a message to a link that retains `window` of them. A duplicate becomes the newest.
    pub fn put_loose(&mut self, flying: InFlight<M>, window: usize) {
        let on_link = |other: &Rc<InFlight<M>>| other.link() == flying.link();
        let known = self.0.iter().rposition(|other| on_link(other) && other.msg == flying.msg);
        if known.is_some() && (window == usize::MAX || known == self.0.iter().rposition(on_link)) {
            return;
        }
        if let Some(known) = known {
            let flying = self.0.remove(known);
            self.0.push(flying);
            return;
        }
        if self.0.iter().filter(|other| on_link(other)).count() >= window
            && let Some(oldest) = self.0.iter().position(on_link)
        {
            self.0.remove(oldest);
        }
        self.0.push(Rc::new(flying));
    }

    /// Adds a message to a link with sessions.
    pub fn put(&mut self, flying: InFlight<M>) {
        self.0.push(Rc::new(flying));
    }

    /// Removes the oldest message.
    pub fn pop(&mut self) -> Option<Rc<InFlight<M>>> {
        (!self.0.is_empty()).then(|| self.0.remove(0))
    }

    /// Removes this message, and this many before it in its queue.
    pub fn take(&mut self, flying: &Rc<InFlight<M>>, before: u8) {
        for _ in 0..before {
            let first = self.0.iter().position(|other| other.link() == flying.link()).expect("a queue that long");
            self.0.remove(first);
        }
        self.0.retain(|other| !Rc::ptr_eq(other, flying));
    }

    pub fn retain(&mut self, keep: impl Fn(&InFlight<M>) -> bool) {
        self.0.retain(|flying| keep(flying));
    }

    pub fn any(&self, is: impl Fn(&InFlight<M>) -> bool) -> bool {
        self.0.iter().any(|flying| is(flying))
    }

    pub fn len(&self) -> usize {
        self.0.len()
    }

    /// What may arrive next: everything, or of each queue the oldest.
    pub fn next(&self, sessions: bool) -> impl Iterator<Item = &Rc<InFlight<M>>> {
        let is_first = |at: usize| !self.0.iter().take(at).any(|other| other.link() == self.0[at].link());
        (0..self.0.len()).filter(move |at| !sessions || is_first(*at)).map(|at| &self.0[at])
    }

    /// What would arrive next if some before it in its queue were rejected, up to `rejected_max`; with how many.
    pub fn behind(&self, rejected_max: u8) -> impl Iterator<Item = (u8, &Rc<InFlight<M>>)> {
        let before = |at: usize| self.0.iter().take(at).filter(|other| other.link() == self.0[at].link()).count();
        let placed = (0..self.0.len()).map(move |at| (u8::try_from(before(at)).unwrap_or(u8::MAX), &self.0[at]));
        placed.filter(move |(before, _)| (1..=rejected_max).contains(before))
    }

    /// The fingerprint under naming `n`. `in_order`: it matters what is older on a link.
    pub fn print(&self, n: usize, in_order: bool) -> u128 {
        if !in_order {
            return fingerprint_of_bag(self.0.iter().map(|flying| flying.fingerprints[n]));
        }
        let place = |at: usize| self.0[at + 1..].iter().filter(|flying| flying.link() == self.0[at].link()).count();
        fingerprint_of_bag((0..self.0.len()).map(|at| super::fold([self.0[at].fingerprints[n], place(at) as u128])))
    }

    pub fn has(&self, from: NodeId, effect: &Effect<M>) -> bool {
        let Effect::Send { to, msg, .. } = effect else { return false };
        self.0.iter().any(|flying| flying.from == from && flying.to == *to && flying.msg == *msg)
    }
}
