//! The replicas of Raft, Multi-Paxos or Zab in a scenario.
//!
//! Each is a node of the seeded simulation, with the default settings. The same [`Observer`] checks every write,
//! message and step against the protocol's invariants, and panics if one is broken.

use std::collections::BTreeMap;

use bytes::Bytes;
use triune_consensus::invariants::{self, Image, Observer, Subject};
use triune_consensus::world::{Node, Notification, Output};
use triune_consensus::{
    Config, Configuration, Entry, Input, Proposal, ProposalId, ProposeOutcome, Role, RoleChange, StreamBatch,
};
use triune_transport::{GroupId, LinkSession, Nanos, NodeId};

use super::cluster::{Cluster, Turn};
use super::script::{Link, Request, Script};
use crate::labels::{self, Vocabulary};
use crate::timeline::Event;

pub(super) struct Replicas<S: Subject> {
    members: Members<S>,
    observer: Observer<S>,
    proposals: u64,
}

struct Members<S: Subject>(BTreeMap<NodeId, Member<S>>);

struct Member<S: Subject> {
    node: Node<S>,
    /// The role that was last drawn. `None` for a follower, whose changes of epoch show as forced writes.
    role: Option<String>,
    /// The fields of the hard state as they were last written, so that a write is labelled with what it changes.
    hard_state: [String; 2],
    /// Descriptions of what the next sync makes durable.
    unsynced: Vec<String>,
}

impl<S: Subject + Vocabulary> Replicas<S> {
    pub(super) fn new(script: &Script) -> Self {
        let ids = script.nodes.iter().map(|node| node.id);
        let voters = Configuration::of(ids.clone());
        let member = |id: NodeId| {
            let node = Node::<S>::new(Config::new(GroupId(0), id, id.0), Some(voters.clone()), Nanos::ZERO);
            (id, Member { hard_state: S::hard_state(&node.up().view()), node, role: None, unsynced: Vec::new() })
        };
        Self { members: Members(ids.map(member).collect()), observer: Observer::new(), proposals: 0 }
    }

    /// Gives an input to a replica, followed by the responses of its state machine.
    fn input(&mut self, id: NodeId, input: Input<S::Msg>, turn: &mut Turn<S::Msg>) {
        self.step(id, input, turn);
        while let Some(response) = self.members.at_mut(id).node.local.pop_front() {
            self.step(id, response, turn);
        }
    }

    /// Records the outputs of one step before it checks them, so that the timeline shows the step that is wrong.
    fn step(&mut self, id: NodeId, input: Input<S::Msg>, turn: &mut Turn<S::Msg>) {
        let mut out = Output::default();
        let member = self.members.at_mut(id);
        member.node.step(turn.now, input, &mut out);
        member.record(&out, turn);

        for batch in &out.writes {
            self.observer.written(id, member.node.up(), batch);
        }
        self.observer.stepped(id, &self.members);
        for notification in &out.notifications {
            if let Notification::Applied(entry) = notification {
                self.observer.applied(id, entry);
            }
        }
        for (to, _, msg) in &out.sends {
            self.observer.sent(id, *to, msg, &self.members);
        }
    }
}

impl<S: Subject + Vocabulary> Cluster for Replicas<S> {
    type Msg = S::Msg;

    fn request(&mut self, request: &Request, turn: &mut Turn<S::Msg>) -> Result<(), String> {
        let Request::Propose(node, word) = request else {
            unreachable!("the parser allows only proposals for a consensus protocol");
        };
        self.proposals += 1;
        let proposal =
            Proposal { id: ProposalId(self.proposals), head: Bytes::from(word.clone()), sections: Vec::new() };
        turn.record(Event::Note { node: Some(*node), text: format!("a client writes {word}") });
        self.input(*node, Input::Propose(vec![proposal]), turn);
        Ok(())
    }

    fn receive(&mut self, link: Link, msg: S::Msg, turn: &mut Turn<S::Msg>) {
        self.input(link.to, Input::Message { from: link.from, link: LinkSession(1), msg }, turn);
    }

    fn sync(&mut self, id: NodeId, turn: &mut Turn<S::Msg>) {
        while let Some(last) = self.members.at(id).node.pending.back().map(|batch| batch.seq) {
            let member = self.members.at_mut(id);
            // One by one, because the observer must see each state of the disk.
            while member.node.sync(1).is_some() {
                self.observer.durable(id, &member.node.image);
            }
            let changes = std::mem::take(&mut member.unsynced);
            let label = if changes.is_empty() { "metadata".to_owned() } else { changes.join(", ") };
            turn.record(Event::ForcedWrite { node: id, label });
            self.input(id, Input::Persisted(last), turn);
        }
    }

    fn deadline(&self, id: NodeId) -> Option<Nanos> {
        self.members.at(id).node.up().next_deadline()
    }

    fn timeout(&mut self, id: NodeId, turn: &mut Turn<S::Msg>) {
        self.input(id, Input::Timeout, turn);
    }

    fn crash(&mut self, id: NodeId) {
        let member = self.members.at_mut(id);
        member.node.crash(0);
        member.role = None;
    }

    fn restart(&mut self, id: NodeId, turn: &mut Turn<S::Msg>) {
        let node = &mut self.members.at_mut(id).node;
        // Each start needs a number of its own, which also seeds the election timeouts.
        let boot = node.cfg.boot + 100;
        node.restart(turn.now, boot).expect("a replica recovers from its own disk");
        self.observer.restarted(id, node.up());
    }

    fn status(&self, id: NodeId) -> String {
        let node = &self.members.at(id).node;
        let commit = node.up().state().commit;
        let (committed, tail): (Vec<_>, Vec<_>) =
            node.image.entries.iter().partition(|entry| entry.position.index <= commit);
        let list = |entries: Vec<&Entry>| Vec::from_iter(entries.into_iter().map(labels::entry)).join(", ");
        match (committed.is_empty(), tail.is_empty()) {
            (true, true) => "empty log".to_owned(),
            (false, true) => format!("committed: {}", list(committed)),
            (true, false) => format!("uncommitted: {}", list(tail)),
            (false, false) => format!("committed: {}; uncommitted: {}", list(committed), list(tail)),
        }
    }
}

impl<S: Subject + Vocabulary> Member<S> {
    fn record(&mut self, out: &Output<S::Msg>, turn: &mut Turn<S::Msg>) {
        let node = self.node.id();
        for batch in &out.writes {
            self.describe_write(batch);
        }

        let mut applied = Vec::new();
        for notification in &out.notifications {
            match notification {
                Notification::Role(change) => self.record_role(change, turn),
                Notification::Applied(entry) => applied.push(entry.clone()),
                Notification::Reply(_, ProposeOutcome::Rejected(error)) => {
                    turn.record(Event::Note { node: Some(node), text: format!("rejected: {error}") });
                }
                _ => {}
            }
        }
        if !applied.is_empty() {
            turn.record(Event::Decision { node, label: format!("commit {}", labels::entries(&applied)) });
        }

        for (to, _, msg) in &out.sends {
            turn.send(node, *to, msg.clone());
        }
    }

    /// Draws candidates and leaders, and a follower only if it was one of those.
    fn record_role(&mut self, change: &RoleChange, turn: &mut Turn<S::Msg>) {
        let label = S::role(change.role, change.epoch);
        let role = matches!(change.role, Role::Candidate | Role::Leader).then(|| label.clone());
        if role != self.role {
            self.role = role;
            turn.record(Event::Role { node: self.node.id(), label, is_leader: change.role == Role::Leader });
        }
    }

    fn describe_write(&mut self, batch: &StreamBatch) {
        if let Some(first) = batch.truncate_from {
            self.unsynced.push(format!("delete from #{}", first.0));
        }
        if !batch.entries.is_empty() {
            let is_after_deletion = self.unsynced.last().is_some_and(|last| last.starts_with("delete"));
            self.unsynced.push(format!(
                "{}{}",
                if is_after_deletion { "append " } else { "" },
                labels::entries(&batch.entries)
            ));
        }
        if batch.state.is_some() {
            let fields = S::hard_state(&self.node.up().view());
            let changed = fields.iter().zip(&self.hard_state).filter(|(new, old)| new != old);
            self.unsynced.extend(changed.map(|(new, _)| new.clone()));
            self.hard_state = fields;
        }
    }
}

impl<S: Subject> Members<S> {
    fn at(&self, id: NodeId) -> &Member<S> {
        self.0.get(&id).expect("the parser allows only the script's nodes")
    }

    fn at_mut(&mut self, id: NodeId) -> &mut Member<S> {
        self.0.get_mut(&id).expect("the parser allows only the script's nodes")
    }
}

impl<S: Subject> invariants::Cluster<S> for Members<S> {
    fn replica(&self, node: NodeId) -> Option<&S> {
        self.0.get(&node)?.node.replica.as_ref()
    }

    fn image(&self, node: NodeId) -> Option<&Image> {
        self.0.get(&node).map(|member| &member.node.image)
    }
}
