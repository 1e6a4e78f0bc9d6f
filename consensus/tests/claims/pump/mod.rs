//! An in-memory cluster for tests that control every delivery. Messages are lost or delayed only on request.

#![allow(dead_code, reason = "each test file uses a part")]
#![allow(clippy::unwrap_used, clippy::indexing_slicing, missing_docs, unreachable_pub, reason = "test support")]

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use bytes::Bytes;
use triune_consensus::invariants::Subject;
use triune_consensus::world::{self, Node, Notification, Output};
use triune_consensus::{
    AdminId, AdminOp, Config, ConfigChange, Configuration, Input, Proposal, ProposalId, ReadId, Role, View,
};
use triune_transport::{Channel, GroupId, LinkSession, Nanos, NodeId};

#[derive(Clone, Debug, PartialEq)]
pub struct InFlight<M> {
    pub from: NodeId,
    pub to: NodeId,
    pub channel: Channel,
    pub msg: M,
}

pub struct Pump<S: Subject> {
    pub now: Nanos,
    pub nodes: BTreeMap<NodeId, Node<S>>,
    pub net: VecDeque<InFlight<S::Msg>>,
    pub notifications: Vec<(NodeId, Notification)>,
    /// Directions that deliver nothing.
    pub cut: BTreeSet<(NodeId, NodeId)>,
    /// Members whose disk does not finish.
    pub slow: BTreeSet<NodeId>,
    /// Members whose state machine does not respond. The responses wait in `Node::local`.
    pub busy: BTreeSet<NodeId>,
    next_id: u64,
}

impl<S: Subject> Pump<S> {
    pub fn new(size: u64) -> Self {
        Self::with(size, |_| {})
    }

    pub fn with(size: u64, tune: impl Fn(&mut Config)) -> Self {
        let mut pump = Self {
            now: Nanos::from_secs(1),
            nodes: BTreeMap::new(),
            net: VecDeque::new(),
            notifications: Vec::new(),
            cut: BTreeSet::new(),
            slow: BTreeSet::new(),
            busy: BTreeSet::new(),
            next_id: 0,
        };
        for id in 1..=size {
            pump.add(id, Some(Configuration::of((1..=size).map(NodeId))), &tune);
        }
        pump
    }

    pub fn add(&mut self, id: u64, formed: Option<Configuration>, tune: impl Fn(&mut Config)) {
        let mut cfg = Config::new(GroupId(0), NodeId(id), 100 + id);
        tune(&mut cfg);
        self.nodes.insert(NodeId(id), Node::new(cfg, formed, self.now));
    }

    pub fn step(&mut self, id: NodeId, input: Input<S::Msg>) {
        let mut out = Output::default();
        self.nodes.get_mut(&id).unwrap().step(self.now, input, &mut out);
        self.net.extend(out.sends.into_iter().map(|(to, channel, msg)| InFlight { from: id, to, channel, msg }));
        self.notifications.extend(out.notifications.into_iter().map(|notification| (id, notification)));
    }

    pub fn deliver(&mut self, flying: InFlight<S::Msg>) {
        let InFlight { from, to, msg, .. } = flying;
        if !self.cut.contains(&(from, to)) && self.nodes.get(&to).is_some_and(Node::is_up) {
            self.step(to, Input::Message { from, link: LinkSession(1), msg });
        }
    }

    /// Finishes all writes of a member and lets its state machine respond.
    pub fn finish_io(&mut self, id: NodeId) -> bool {
        let node = self.nodes.get_mut(&id).unwrap();
        if !self.slow.contains(&id)
            && let Some(seq) = node.sync(usize::MAX)
        {
            self.step(id, Input::Persisted(seq));
            return true;
        }
        if !self.busy.contains(&id)
            && let Some(input) = self.nodes.get_mut(&id).unwrap().local.pop_front()
        {
            self.step(id, input);
            return true;
        }
        false
    }

    /// Delivers and writes until nothing is left to do.
    pub fn settle(&mut self) {
        for _ in 0..100_000 {
            if let Some(flying) = self.net.pop_front() {
                self.deliver(flying);
                continue;
            }
            let ids: Vec<_> = self.nodes.keys().copied().collect();
            let mut busy = false;
            for id in ids {
                busy |= self.finish_io(id);
            }
            if !busy {
                return;
            }
        }
        panic!("the cluster does not become idle");
    }

    /// Delivers the selected in-flight messages once. The others stay in flight.
    pub fn settle_only(&mut self, chosen: impl Fn(&InFlight<S::Msg>) -> bool) {
        let (now, later): (Vec<_>, Vec<_>) = std::mem::take(&mut self.net).into_iter().partition(chosen);
        self.net.extend(later);
        now.into_iter().for_each(|flying| self.deliver(flying));
    }

    /// As [`Pump::settle`], but what is `held` stays in flight.
    pub fn settle_until(&mut self, held: impl Fn(&InFlight<S::Msg>) -> bool) {
        let mut kept = VecDeque::new();
        for _ in 0..100_000 {
            match self.net.pop_front() {
                Some(flying) if held(&flying) => kept.push_back(flying),
                Some(flying) => self.deliver(flying),
                None => {
                    let ids: Vec<_> = self.nodes.keys().copied().collect();
                    if !ids.into_iter().fold(false, |busy, id| busy | self.finish_io(id)) {
                        self.net = kept;
                        return;
                    }
                }
            }
        }
        panic!("the cluster does not become idle");
    }

    /// Finishes all writes of a member and all responses of its state machine.
    pub fn finish_all_io(&mut self, id: NodeId) {
        while self.finish_io(id) {}
    }

    /// Lets time pass: every deadline up to `span` from now fires, and everything settles after each.
    pub fn pass(&mut self, span: Nanos) {
        let end = self.now.after(span);
        loop {
            let up = self.nodes.iter().filter(|(_, node)| node.is_up());
            let next = up.filter_map(|(id, node)| Some((node.up().next_deadline()?, *id))).min();
            match next {
                Some((at, id)) if at <= end => {
                    self.now = self.now.max(at);
                    self.step(id, Input::Timeout);
                    self.settle();
                }
                _ => break,
            }
        }
        self.now = end;
    }

    /// Advances time until there is a leader.
    pub fn elect(&mut self) -> NodeId {
        for _ in 0..200 {
            self.pass(Nanos::from_millis(100));
            if let Some(id) = self.leader() {
                return id;
            }
        }
        panic!("there is no leader");
    }

    /// Expires this replica's election timer.
    pub fn campaign(&mut self, id: u64) {
        self.now = self.now.after(Nanos::from_secs(3));
        self.step(NodeId(id), Input::Timeout);
    }

    /// Makes this one campaign immediately.
    pub fn elect_this(&mut self, id: u64) -> NodeId {
        let id = NodeId(id);
        self.now = self.now.after(Nanos::from_secs(3));
        self.step(id, Input::Timeout);
        self.settle();
        assert_eq!(self.role(id), Role::Leader, "{}", self.nodes[&id].up().summary());
        id
    }

    /// The leader of the highest term.
    pub fn leader(&self) -> Option<NodeId> {
        let up = self.nodes.values().filter(|node| node.is_up() && node.up().view().role == Role::Leader);
        up.max_by_key(|node| node.up().view().epoch).map(Node::id)
    }

    pub fn role(&self, id: NodeId) -> Role {
        self.view(id).role
    }

    pub fn view(&self, id: NodeId) -> View<S::Detail> {
        self.nodes[&id].up().view()
    }

    pub fn put(&mut self, id: NodeId, key: u64, value: u64) -> ProposalId {
        let proposal = ProposalId(self.next_id());
        let head = world::put(key, value);
        self.step(id, Input::Propose(vec![Proposal { id: proposal, head, sections: Vec::new() }]));
        proposal
    }

    pub fn read(&mut self, id: NodeId) -> ReadId {
        let read = ReadId(self.next_id());
        self.step(id, Input::Read(vec![read]));
        read
    }

    pub fn admin(&mut self, id: NodeId, op: AdminOp) -> AdminId {
        let admin = AdminId(self.next_id());
        self.step(id, Input::Admin { id: admin, op });
        admin
    }

    /// A number that no other request has.
    pub const fn next_id(&mut self) -> u64 {
        self.next_id += 1;
        self.next_id
    }

    pub fn change(&mut self, id: NodeId, change: ConfigChange) -> AdminId {
        self.admin(id, AdminOp::Change { change, context: Bytes::new() })
    }

    /// Checkpoints the member's state machine, so that its log can be compacted.
    pub fn checkpoint(&mut self, id: NodeId) {
        self.nodes.get_mut(&id).unwrap().checkpoint();
        self.finish_all_io(id);
    }

    pub fn isolate(&mut self, id: NodeId) {
        for other in self.nodes.keys().copied().filter(|other| *other != id) {
            self.cut.extend([(id, other), (other, id)]);
        }
    }

    pub fn crash(&mut self, id: NodeId, kept: usize) {
        self.nodes.get_mut(&id).unwrap().crash(kept);
    }

    /// Changes the member's settings for its next start.
    pub fn configure(&mut self, id: NodeId, tune: impl FnOnce(&mut Config)) {
        tune(&mut self.nodes.get_mut(&id).unwrap().cfg);
    }

    pub fn restart(&mut self, id: NodeId) {
        let now = self.now;
        let node = self.nodes.get_mut(&id).unwrap();
        let boot = node.cfg.boot + 1_000;
        node.restart(now, boot).unwrap();
    }
}
