//! One member of a search: a production replica behind its production gate, and a disk with a written and a durable
//! part.

use std::collections::{BTreeMap, VecDeque};
use std::rc::Rc;

use triune_consensus::invariants::{Cluster, Image};
use triune_consensus::{Effect, Gate, Index, IoSeq, StateHash, StreamBatch};
use triune_storage::Epoch;
use triune_transport::{LinkSession, Nanos, NodeId};

use crate::cluster::Frame;
use crate::explored::Explored;
use crate::network::Net;

/// Longer than any timeout.
pub const LONG: Nanos = Nanos::from_secs(2);

/// One member.
#[derive(Clone)]
pub struct Member<S: Explored> {
    pub replica: S,
    pub gate: Gate<S::Msg>,
    pub image: Image,
    pub pending: VecDeque<StreamBatch>,
    pub applied: Index,
    pub now: Nanos,
    pub boot: u64,
    /// It heard from a leader since time last passed: a candidate may now find it sticky.
    pub recent: bool,
    /// The session of each peer's frames; empty where links have none.
    pub sessions: BTreeMap<NodeId, LinkSession>,
    /// Its fingerprint under each naming.
    pub fingerprints: Vec<u128>,
    id: NodeId,
}

/// All members, as the observer sees them.
#[derive(Clone)]
pub struct Members<S: Explored>(pub Vec<Rc<Member<S>>>);

impl<S: Explored> Cluster<S> for Members<S> {
    fn replica(&self, node: NodeId) -> Option<&S> {
        self.find(node).map(|member| &member.replica)
    }

    fn image(&self, node: NodeId) -> Option<&Image> {
        self.find(node).map(|member| &member.image)
    }
}

impl<S: Explored> Members<S> {
    pub fn find(&self, node: NodeId) -> Option<&Rc<Member<S>>> {
        self.0.get(usize::try_from(node.0).unwrap() - 1)
    }

    pub fn at(&self, node: NodeId) -> &Rc<Member<S>> {
        self.find(node).unwrap()
    }

    pub fn at_mut(&mut self, node: NodeId) -> &mut Member<S> {
        Rc::make_mut(&mut self.0[usize::try_from(node.0).unwrap() - 1])
    }
}

impl<S: Explored> Member<S> {
    pub fn new(frame: &Frame<S>, node: NodeId) -> Self {
        let found = Image::default().recovered(None, frame.formed(node));
        let mut member = Self {
            replica: S::recover(frame.config(node, 1), Nanos::ZERO, found).expect("an empty disk"),
            gate: Gate::default(),
            image: Image::default(),
            pending: VecDeque::new(),
            applied: Index::ZERO,
            now: LONG,
            boot: 1,
            recent: false,
            sessions: BTreeMap::new(),
            fingerprints: vec![0; frame.orders.len()],
            id: node,
        };
        member.refresh(frame, &Net::default());
        member
    }

    /// Starts from its disk. The state machine is in memory: it applies everything again.
    pub fn start(&mut self, frame: &Frame<S>) {
        let found = self.image.recovered(None, frame.formed(self.id));
        self.gate = Gate::new(found.last_seq);
        self.applied = Index::ZERO;
        self.recent = false;
        self.now = self.now.after(LONG);
        let config = frame.config(self.id, self.boot);
        self.replica = S::recover(config, self.now, found).expect("it can read what it wrote");
    }

    pub fn pass(&mut self, time: Nanos) {
        self.now = self.now.after(time);
        self.recent = false;
    }

    pub fn is_hung(&self) -> bool {
        !self.pending.is_empty()
    }

    /// Whether a message can change nothing here any more, not even after a crash.
    pub fn ignores(&self, msg: &S::Msg, ticks: bool) -> bool {
        let durable = self.image.state.as_ref().map_or(Epoch::ZERO, S::durable_epoch);
        S::is_obsolete(msg, &self.replica.state(), durable, ticks)
    }

    pub fn refresh(&mut self, frame: &Frame<S>, net: &Net<S::Msg>) {
        let mut fingerprints = std::mem::take(&mut self.fingerprints);
        // What waits for a disk that hangs is lost with it.
        let held = if frame.scope.slow { self.held(net) } else { Vec::new() };
        let Self { replica, gate, image, pending, applied, now, boot: _, recent: _, sessions, fingerprints: _, id: _ } =
            &*self;
        for (print, order) in fingerprints.iter_mut().zip(&frame.orders) {
            let mut hash = StateHash::new(Some(order));
            hash.image(image);
            hash.number(pending.len() as u64);
            pending.iter().for_each(|batch| hash.batch(batch));
            hash.number(applied.0);
            let mut bag = 0_u128;
            for (after, effect) in &held {
                let mut one = hash.empty();
                one.number(after.0 - gate.durable().0);
                hash_effect::<S>(&mut one, effect);
                bag = bag.wrapping_add(one.finish());
            }
            for (peer, session) in sessions {
                let mut one = hash.empty();
                one.node(*peer);
                one.number(session.0);
                bag = bag.wrapping_add(one.finish());
            }
            hash.number(bag as u64);
            hash.number((bag >> 64) as u64);
            hash.replica_at(replica, *now);
            *print = hash.finish();
        }
        self.fingerprints = fingerprints;
    }

    /// The relevant effects that wait at the gate, each with the write that it waits for. Duplicates, and messages that
    /// are already in the network, are omitted.
    fn held(&self, net: &Net<S::Msg>) -> Vec<(IoSeq, &Effect<S::Msg>)> {
        let me = self.id;
        let mut held: Vec<(IoSeq, &Effect<S::Msg>)> = Vec::new();
        for line in self.gate.queues() {
            let mut front = IoSeq::NONE;
            for (after, effect) in line {
                front = front.max(after);
                let known = |(_, other): &(IoSeq, &Effect<S::Msg>)| alike(effect, other);
                // On links with sessions each copy is a message of its own.
                if S::NEEDS_SESSIONS || !net.has(me, effect) && !held.iter().any(known) {
                    held.push((front, effect));
                }
            }
        }
        held
    }
}

/// Whether two waiting effects are equivalent.
fn alike<M: PartialEq>(one: &Effect<M>, other: &Effect<M>) -> bool {
    match (one, other) {
        (Effect::Send { to, msg, .. }, Effect::Send { to: other_to, msg: other_msg, .. }) => {
            to == other_to && msg == other_msg
        }
        _ => false,
    }
}

/// An effect that waits for a write.
fn hash_effect<S: Explored>(hash: &mut StateHash<'_>, effect: &Effect<S::Msg>) {
    match effect {
        Effect::Send { to, msg, .. } => {
            hash.node(*to);
            hash.message(msg);
        }
        Effect::Apply { entries, .. } => {
            for entry in entries {
                hash.number(entry.position.epoch.0);
                hash.number(entry.position.index.0);
            }
        }
        Effect::Reply { id, .. } => hash.number(id.0),
        other => unreachable!("waits for nothing: {other:?}"),
    }
}
