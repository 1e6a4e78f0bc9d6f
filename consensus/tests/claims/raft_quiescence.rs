//! Quiescence of idle groups (`raft/quiescence.rs`, `heartbeat.rs`): one claim per test, in virtual time, three
//! replicas wired by a loop.
#![cfg(all(feature = "raft", feature = "check"))]
#![allow(clippy::unwrap_used, clippy::indexing_slicing, missing_docs, reason = "tests")]

use crate::common;

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use triune_consensus::heartbeat::{HeartbeatBatcher, HeartbeatEffect, Monitored};
use triune_consensus::invariants::Subject as _;
use triune_consensus::raft::RaftMsg;
use triune_consensus::{
    AdminId, AdminOp, Config, ConfigChange, Input, LEASE_RENEWED_FOR, Proposal, ProposalId, Protocol, ReadId, ReadMode,
    Role, Wake,
};
use triune_transport::{GroupId, LinkSession, Nanos, NodeId};

use common::{Node, Notification, Output};

const G: GroupId = GroupId(0);

fn ms(n: u64) -> Nanos {
    Nanos::from_millis(n)
}

/// The longest election timeout.
const T: Nanos = Nanos::from_secs(2);

#[derive(Clone)]
enum Frame {
    Raft(RaftMsg),
    Heartbeat,
}

/// Replicas with their heartbeat batchers; a frame takes a millisecond, a write none.
struct Cluster {
    now: Nanos,
    nodes: BTreeMap<NodeId, Node>,
    beats: BTreeMap<NodeId, (HeartbeatBatcher, bool)>,
    net: VecDeque<(Nanos, NodeId, NodeId, Frame)>,
    down: BTreeSet<NodeId>,
    cut: BTreeSet<(NodeId, NodeId)>,
    /// Frames sent, beats among them.
    sent: usize,
    notifications: Vec<(NodeId, Notification)>,
    tune: fn(&mut Config),
}

impl Cluster {
    fn new(tune: fn(&mut Config)) -> Self {
        let mut cluster = Self {
            now: Nanos::from_secs(1),
            nodes: BTreeMap::new(),
            beats: BTreeMap::new(),
            net: VecDeque::new(),
            down: BTreeSet::new(),
            cut: BTreeSet::new(),
            sent: 0,
            notifications: Vec::new(),
            tune,
        };
        (1..=3).for_each(|id| cluster.add(id, true));
        cluster
    }

    /// A quiescent cluster with a leader.
    fn quiesced() -> Self {
        let mut cluster = Self::new(|_| ());
        cluster.run_for(ms(6_000));
        assert!(cluster.all_quiescent(), "{}", cluster.states());
        cluster
    }

    fn add(&mut self, id: u64, formed: bool) {
        let mut cfg = common::config(id, 100 + id);
        cfg.quiesce_after = 5;
        (self.tune)(&mut cfg);
        self.beats.insert(NodeId(id), (HeartbeatBatcher::new(cfg.heartbeat, cfg.election_min), false));
        let node = Node::new(cfg, formed.then(|| common::voters(1..=3)), self.now);
        self.nodes.insert(NodeId(id), node);
    }

    fn all_quiescent(&self) -> bool {
        self.nodes.values().filter(|node| node.is_up()).all(|node| node.up().is_quiescent())
    }

    fn leader(&self) -> Option<NodeId> {
        let leads = |node: &&Node| node.is_up() && node.up().state().role == Role::Leader;
        let leaders = self.nodes.values().filter(leads).filter(|node| !self.down.contains(&node.id()));
        leaders.max_by_key(|node| node.up().state().term).map(Node::id)
    }

    fn others(&self, id: NodeId) -> Vec<NodeId> {
        self.nodes.keys().copied().filter(|node| *node != id).collect()
    }

    fn states(&self) -> String {
        self.nodes.values().filter(|n| n.is_up()).map(|n| format!("{:?} {}\n", n.id(), n.up().summary())).collect()
    }

    fn step(&mut self, id: NodeId, input: Input<RaftMsg>) {
        let mut out = Output::default();
        let node = self.nodes.get_mut(&id).unwrap();
        if !node.is_up() || self.down.contains(&id) {
            return;
        }
        node.step(self.now, input, &mut out);
        self.notifications.extend(out.notifications.into_iter().map(|notification| (id, notification)));
        for (to, _, msg) in out.sends {
            self.beats.get_mut(&id).unwrap().0.sent(self.now, to);
            self.send(id, to, Frame::Raft(msg));
        }
        let node = self.nodes.get_mut(&id).unwrap();
        if let Some(seq) = node.sync(usize::MAX) {
            self.step(id, Input::Persisted(seq));
        }
        while let Some(input) = self.nodes.get_mut(&id).unwrap().local.pop_front() {
            self.step(id, input);
        }
        self.track_quiescence(id);
    }

    fn track_quiescence(&mut self, id: NodeId) {
        let raft = self.nodes[&id].up();
        let (quiescent, leader) = (raft.is_quiescent(), raft.state().leader);
        let members = raft.configuration().1.members();
        let (beat, was) = self.beats.get_mut(&id).unwrap();
        if std::mem::replace(was, quiescent) == quiescent {
            return;
        }
        let mut effects = Vec::new();
        match leader {
            _ if !quiescent => beat.awake(G),
            Some(leader) if leader != id => beat.on_quiesce(self.now, G, Monitored::Leader(leader), &mut effects),
            _ => beat.on_quiesce(
                self.now,
                G,
                Monitored::Peers(members.into_iter().filter(|n| *n != id).collect()),
                &mut effects,
            ),
        }
        self.execute(id, effects);
    }

    fn execute(&mut self, id: NodeId, effects: Vec<HeartbeatEffect>) {
        for effect in effects {
            match effect {
                HeartbeatEffect::Send(to) => self.send(id, to, Frame::Heartbeat),
                HeartbeatEffect::Wake(_, wake) => self.step(id, Input::Wake(wake)),
            }
        }
    }

    fn send(&mut self, from: NodeId, to: NodeId, frame: Frame) {
        self.sent += 1;
        self.net.push_back((self.now.after(ms(1)), from, to, frame));
    }

    fn turn(&mut self, end: Nanos) -> bool {
        let deadline = |id: &NodeId| {
            let node = &self.nodes[id];
            let up = node.is_up() && !self.down.contains(id);
            up.then(|| node.up().next_deadline().into_iter().chain(self.beats[id].0.next_deadline()).min())?
        };
        let timer = self.nodes.keys().filter_map(|id| Some((deadline(id)?.max(self.now), *id))).min();
        let frame = self.net.front().map(|(at, ..)| *at);
        if let Some(at) = frame.filter(|at| *at <= end && timer.is_none_or(|(due, _)| *at <= due)) {
            self.now = self.now.max(at);
            let (_, from, to, frame) = self.net.pop_front().unwrap();
            let lost = self.cut.contains(&(from, to)) || self.down.contains(&from) || !self.nodes.contains_key(&to);
            if lost || self.down.contains(&to) || !self.nodes[&to].is_up() {
                return true;
            }
            let mut effects = Vec::new();
            self.beats.get_mut(&to).unwrap().0.heard(self.now, from, &mut effects);
            self.execute(to, effects);
            if let Frame::Raft(msg) = frame {
                self.step(to, Input::Message { from, link: LinkSession(1), msg });
            }
            return true;
        }
        let Some((due, id)) = timer.filter(|(due, _)| *due <= end) else { return false };
        self.now = self.now.max(due);
        if self.nodes[&id].up().next_deadline().is_some_and(|at| at <= self.now) {
            self.step(id, Input::Timeout);
        }
        let mut effects = Vec::new();
        if self.beats[&id].0.next_deadline().is_some_and(|at| at <= self.now) {
            self.beats.get_mut(&id).unwrap().0.tick(self.now, &mut effects);
        }
        self.execute(id, effects);
        true
    }

    fn run_for(&mut self, span: Nanos) {
        let end = self.now.after(span);
        while self.turn(end) {}
        self.now = end;
    }

    /// How long it took.
    fn run_until(&mut self, within: Nanos, done: impl Fn(&Self) -> bool) -> Nanos {
        let (begin, end) = (self.now, self.now.after(within));
        while !done(self) {
            assert!(self.turn(end), "not within {within:?}\n{}", self.states());
        }
        self.now.since(begin)
    }

    fn propose(&mut self, id: NodeId) {
        let head = common::put(1, self.now.0);
        self.step(id, Input::Propose(vec![Proposal { id: ProposalId(self.now.0), head, sections: Vec::new() }]));
    }

    fn applied(&self, id: NodeId) -> u64 {
        self.nodes[&id].machine.descriptor.position.index.0
    }
}

#[test]
fn an_idle_group_has_no_timer_and_its_nodes_share_one_beat() {
    let mut c = Cluster::quiesced();
    assert!(c.nodes.values().all(|node| node.up().next_deadline().is_none()));
    c.run_for(ms(1_000));
    let before = c.sent;
    c.run_for(ms(10_000));
    assert!(c.all_quiescent());
    // The leader's node and each follower's send ten frames a second to each other; two followers none.
    assert!((380..=420).contains(&(c.sent - before)), "{}", c.sent - before);
}

#[test]
fn an_active_group_does_not_quiesce() {
    let mut c = Cluster::quiesced();
    let leader = c.leader().unwrap();
    for n in 0..100 {
        if n % 2 == 0 {
            c.propose(leader)
        } else {
            c.step(leader, Input::Read(vec![ReadId(n)]))
        }
        c.run_for(ms(150));
        assert!(!c.nodes[&leader].up().is_quiescent());
    }
    assert_eq!(c.leader(), Some(leader));
    c.run_for(ms(2_000));
    assert!(c.all_quiescent());
}

#[test]
fn a_group_stays_awake_while_its_brief_lease_is_renewed() {
    let mut c = Cluster::quiesced();
    let leader = c.leader().unwrap();
    c.step(leader, Input::Lease);
    for _ in 0..LEASE_RENEWED_FOR.as_millis() / 10 {
        c.run_for(ms(10));
        assert!(c.nodes[&leader].up().view().lease.is_some_and(|until| c.now < until), "{}", c.states());
    }
    c.run_for(ms(2_000));
    assert!(c.all_quiescent());
}

#[test]
fn a_proposal_wakes_the_leader_and_is_committed_by_all() {
    let mut c = Cluster::quiesced();
    let leader = c.leader().unwrap();
    let before = c.applied(leader);
    c.propose(leader);
    let took = c.run_until(ms(20), |c| c.nodes.keys().all(|id| c.applied(*id) > before));
    assert!(took <= ms(10), "{took:?}");
    c.run_for(ms(3_000));
    assert!(c.all_quiescent());
    assert_eq!(c.leader(), Some(leader));
}

#[test]
fn a_read_on_a_quiescent_follower_is_confirmed_by_a_round() {
    let mut c = Cluster::quiesced();
    let follower = c.others(c.leader().unwrap())[0];
    c.step(follower, Input::Read(vec![ReadId(7)]));
    c.run_for(ms(10));
    let answered = |(id, notification): &(NodeId, Notification)| {
        *id == follower && matches!(notification, Notification::Read(ReadId(7), Ok(_)))
    };
    assert!(c.notifications.iter().any(answered));
}

#[test]
fn a_quiescent_leader_has_no_lease_and_confirms_reads_with_a_quorum() {
    let mut c = Cluster::new(|cfg| cfg.read = ReadMode::Lease);
    c.run_for(ms(6_000));
    assert!(c.all_quiescent());
    let leader = c.leader().unwrap();
    assert_eq!(c.nodes[&leader].up().view().lease, None);
    // Deposed while it was away, and it does not know.
    let rest = c.others(leader);
    c.cut.extend(rest.iter().flat_map(|other| [(leader, *other), (*other, leader)]));
    c.step(leader, Input::Read(vec![ReadId(9)]));
    c.run_for(ms(900));
    assert!(
        !c.notifications.iter().any(|(_, notification)| matches!(notification, Notification::Read(ReadId(9), Ok(_))))
    );
}

#[test]
fn a_dead_leader_is_replaced_within_twice_the_longest_timeout() {
    for seed in 0..20 {
        let mut c = Cluster::quiesced();
        c.run_for(ms(37 * seed));
        let leader = c.leader().unwrap();
        c.down.insert(leader);
        let took = c.run_until(Nanos(T.0 * 2), |c| c.leader().is_some());
        assert!(took >= ms(800), "no earlier than a leader that is awake: {took:?}");
    }
}

#[test]
fn a_paused_leader_that_comes_back_steps_down() {
    let mut c = Cluster::quiesced();
    let old = c.leader().unwrap();
    c.down.insert(old);
    c.run_for(Nanos(T.0 * 2));
    let new = c.leader().unwrap();
    c.down.clear();
    c.run_for(ms(4_000));
    assert_eq!(c.leader(), Some(new));
    assert_eq!(c.nodes[&old].up().state().role, Role::Follower);
    assert!(c.all_quiescent(), "{}", c.states());
}

#[test]
fn a_leader_cut_off_from_its_quorum_wakes_and_steps_down() {
    let mut c = Cluster::quiesced();
    let leader = c.leader().unwrap();
    let rest = c.others(leader);
    c.cut.extend(rest.iter().flat_map(|other| [(leader, *other), (*other, leader)]));
    c.run_for(Nanos(T.0 * 2));
    assert_ne!(c.nodes[&leader].up().state().role, Role::Leader);
    assert!(c.leader().is_some_and(|new| new != leader));
}

#[test]
fn a_dead_follower_does_not_prevent_quiescence_and_catches_up_on_return() {
    let mut c = Cluster::quiesced();
    let leader = c.leader().unwrap();
    let dead = c.others(leader)[0];
    c.down.insert(dead);
    c.propose(leader);
    c.run_for(ms(5_000));
    let others = c.others(dead);
    assert!(others.iter().all(|id| c.nodes[id].up().is_quiescent()), "{}", c.states());
    c.down.clear();
    c.run_for(ms(4_000));
    assert_eq!(c.applied(dead), c.applied(leader));
    assert!(c.all_quiescent(), "{}", c.states());
    assert_eq!(c.leader(), Some(leader), "its return does not depose the leader");
}

#[test]
fn a_lost_quiesce_message_causes_no_new_term() {
    let mut c = Cluster::new(|_| ());
    c.run_until(ms(9_000), |c| c.leader().is_some());
    c.run_for(ms(300));
    let (leader, term) = (c.leader().unwrap(), c.nodes[&c.leader().unwrap()].up().state().term);
    let deaf = c.others(leader)[0];
    c.run_until(ms(9_000), |c| c.nodes[&leader].up().is_quiescent());
    c.net.retain(|(_, _, to, frame)| !(*to == deaf && matches!(frame, Frame::Raft(RaftMsg::Quiesce { .. }))));
    c.run_for(ms(6_000));
    assert!(c.all_quiescent(), "{}", c.states());
    assert_eq!((c.leader(), c.nodes[&leader].up().state().term), (Some(leader), term));
}

#[test]
fn a_stale_quiesce_message_is_undone_by_the_next_heartbeat() {
    let mut c = Cluster::quiesced();
    let leader = c.leader().unwrap();
    let follower = c.others(leader)[0];
    let state = c.nodes[&leader].up().state();
    c.propose(leader);
    c.run_for(ms(50));
    let msg = RaftMsg::Quiesce { term: state.term, last: state.last };
    c.step(follower, Input::Message { from: leader, link: LinkSession(1), msg });
    assert!(!c.nodes[&follower].up().is_quiescent(), "its log is longer");
    let state = c.nodes[&leader].up().state();
    let msg = RaftMsg::Quiesce { term: state.term, last: state.last };
    c.step(follower, Input::Message { from: leader, link: LinkSession(1), msg });
    assert!(c.nodes[&follower].up().is_quiescent() && !c.nodes[&leader].up().is_quiescent());
    c.run_for(ms(150));
    assert!(!c.nodes[&follower].up().is_quiescent());
}

#[test]
fn after_a_restart_the_group_quiesces_again_under_the_same_leader() {
    let mut c = Cluster::quiesced();
    let leader = c.leader().unwrap();
    for id in c.others(leader) {
        let node = c.nodes.get_mut(&id).unwrap();
        node.crash(0);
        node.restart(c.now, 900 + id.0).unwrap();
        c.beats.insert(id, (HeartbeatBatcher::new(ms(100), ms(1_000)), false));
        assert!(!c.nodes[&id].up().is_quiescent());
        c.run_for(ms(5_000));
        assert!(c.all_quiescent(), "{}", c.states());
        assert_eq!(c.leader(), Some(leader));
    }
}

#[test]
fn a_leader_that_restarts_is_not_waited_for() {
    let mut c = Cluster::quiesced();
    let leader = c.leader().unwrap();
    let node = c.nodes.get_mut(&leader).unwrap();
    node.crash(0);
    node.restart(c.now, 900).unwrap();
    c.beats.insert(leader, (HeartbeatBatcher::new(ms(100), ms(1_000)), false));
    c.run_until(Nanos(T.0 * 2), |c| c.leader().is_some());
    c.run_for(ms(4_000));
    assert!(c.all_quiescent(), "{}", c.states());
}

/// No later append prompts the peer to acknowledge its log again. Found by simulation.
#[test]
fn a_new_link_wakes_the_group_and_does_not_keep_it_awake() {
    let mut cluster = Cluster::quiesced();
    let leader = cluster.leader().unwrap();
    for peer in cluster.others(leader) {
        let session = LinkSession(9);
        cluster.step(leader, Input::Link { peer, session, up: true });
    }
    assert!(!cluster.nodes[&leader].up().is_quiescent());
    cluster.run_until(T, Cluster::all_quiescent);
    assert_eq!(cluster.leader(), Some(leader));
}

#[test]
fn a_restarted_learner_probes_a_quiescent_leader() {
    let mut c = Cluster::quiesced();
    let leader = c.leader().unwrap();
    c.add(4, false);
    let change = ConfigChange::AddLearner(NodeId(4));
    c.step(leader, Input::Admin { id: AdminId(1), op: AdminOp::Change { change, context: bytes::Bytes::new() } });
    c.run_for(ms(4_000));
    assert!(c.all_quiescent(), "{}", c.states());
    let learner = c.nodes.get_mut(&NodeId(4)).unwrap();
    learner.crash(0);
    learner.restart(c.now, 901).unwrap();
    c.beats.insert(NodeId(4), (HeartbeatBatcher::new(ms(100), ms(1_000)), false));
    c.run_for(ms(5_000));
    assert_eq!(c.nodes[&NodeId(4)].up().state().leader, Some(leader));
    assert!(c.all_quiescent(), "{}", c.states());
}

#[test]
fn waking_an_awake_replica_has_no_effect() {
    let mut c = Cluster::new(|cfg| cfg.quiesce_after = 0);
    c.run_for(ms(5_000));
    let leader = c.leader().unwrap();
    let follower = c.others(leader)[0];
    let before = c.nodes[&follower].up().next_deadline();
    c.step(follower, Input::Wake(Wake::Silent(leader)));
    assert_eq!(c.nodes[&follower].up().next_deadline(), before);
    c.run_for(ms(5_000));
    assert!(!c.all_quiescent() && c.leader() == Some(leader));
}
