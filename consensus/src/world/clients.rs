//! The simulated workload (writes, reads, checkpoints, transfers and membership changes) and its linearizability check.

use bytes::Bytes;
use triune_sim::Ppm;
use triune_sim::checker::register::{Keyed, Register, RegisterOp, RegisterRet};
use triune_sim::checker::validate;
use triune_sim::checker::wgl::{Limits, check_by_key};
use triune_transport::NodeId;

use super::setup::one_of;
use super::{Call, KEYS, PendingRead, Simulation, put};
use crate::invariants::{Cluster, Subject};
use crate::{AdminId, AdminOp, ConfigChange, Input, Proposal, ProposalId, QuorumSystem, ReadId, Role};

impl<S: Subject> Simulation<S> {
    /// Sends one random request to the cluster.
    pub(super) fn on_client(&mut self) {
        if self.are_clients_stopped {
            return;
        }

        let ids = self.members.ids();
        let anybody = one_of(&mut self.rng, &ids);
        // Includes deposed leaders that have not noticed yet.
        let leads = |id: &&NodeId| self.members.replica(**id).is_some_and(|r| r.state().role == Role::Leader);
        let leaders: Vec<NodeId> = ids.iter().filter(leads).copied().collect();
        // Most requests go to a leader.
        let node = match self.rng.pick(&leaders).copied() {
            Some(leader) if self.rng.chance(Ppm(800_000)) => leader,
            _ => anybody,
        };
        if !self.is_responsive(node) {
            return;
        }

        let coin = self.rng.coin();
        match self.rng.below(100) {
            0..50 => self.put(node),
            83..85 if self.leases => self.request_lease(node),
            50..85 => self.read(if coin { node } else { anybody }),
            85..92 => self.checkpoint(anybody),
            92..95 if self.transfers => self.admin(node, AdminOp::Transfer { to: coin.then_some(anybody) }),
            95.. if self.changes => self.change(node),
            _ => {}
        }
    }

    fn is_responsive(&self, node: NodeId) -> bool {
        let member = self.members.at(node);
        member.node.is_up() && !member.paused
    }

    /// Numbers a request. A write uses its number as its value and as its client id, so all three are unique.
    const fn next_request_id(&mut self) -> u64 {
        self.next_id += 1;
        self.next_id
    }

    fn put(&mut self, node: NodeId) {
        let count = if self.rng.chance(Ppm(100_000)) { 5 } else { 1 };
        let mut proposals = Vec::new();
        for _ in 0..count {
            let id = self.next_request_id();
            let key = self.rng.below(KEYS as u64);
            let op = (key, RegisterOp::Put(id));
            self.history.insert(id, Call { client: id, call: self.now, op, ret: None });
            proposals.push(Proposal { id: ProposalId(id), head: put(key, id), sections: Vec::new() });
        }
        self.step(node, Input::Propose(proposals));
    }

    fn request_lease(&mut self, node: NodeId) {
        self.counters.hit("leases requested");
        self.step(node, Input::Lease);
    }

    fn read(&mut self, node: NodeId) {
        if !self.is_responsive(node) {
            return;
        }
        let id = self.next_request_id();
        let key = self.rng.below(KEYS as u64);
        let began_at = self.observer.applied_max();
        self.reads.insert(ReadId(id), (node, PendingRead { id, key, call: self.now, began_at }));
        let input = if id.is_multiple_of(3) { Input::LeaseRead(ReadId(id)) } else { Input::Read(vec![ReadId(id)]) };
        self.step(node, input);
    }

    fn checkpoint(&mut self, node: NodeId) {
        if self.is_responsive(node) {
            self.members.at_mut(node).node.checkpoint();
            self.schedule_member(node);
        }
    }

    fn admin(&mut self, node: NodeId, op: AdminOp) {
        let id = self.next_request_id();
        if let AdminOp::Change { change, .. } = &op {
            let what = match change {
                ConfigChange::AddLearner(_) => "learners added",
                ConfigChange::Promote(_) => "promotions",
                ConfigChange::Remove(who) if *who == node => "removals of the leader",
                ConfigChange::Remove(_) => "removals",
                ConfigChange::Replace { .. } => "replacements",
                ConfigChange::Quorums(_) => "quorum systems",
            };
            self.pending_changes.insert(id, what);
        }
        self.step(node, Input::Admin { id: AdminId(id), op });
    }

    /// Requests a membership change. Half of the changes follow an operator's sequence (add, promote, remove). The rest
    /// are random and mostly invalid. None is made while a log is corrupt, because it could leave no quorum.
    fn change(&mut self, node: NodeId) {
        let ids = self.members.ids();
        if !ids.iter().all(|id| self.is_log_intact(*id)) {
            return;
        }

        let a = one_of(&mut self.rng, &ids);
        let b = one_of(&mut self.rng, &ids);
        let config = self.members.replica(node).map(|replica| replica.configuration().1.clone()).unwrap_or_default();
        let next = if config.learners.contains(&a) {
            ConfigChange::Promote(a)
        } else if config.voters.contains(&a) {
            ConfigChange::Remove(a)
        } else {
            ConfigChange::AddLearner(a)
        };
        let change = match self.rng.below(16) {
            0..3 => ConfigChange::AddLearner(a),
            3 | 4 => ConfigChange::Promote(a),
            5 => ConfigChange::Remove(a),
            6 | 7 => ConfigChange::Replace { old: a, new: b },
            8 => ConfigChange::Quorums(Box::new(self.quorum_system(a))),
            _ => next,
        };
        self.admin(node, AdminOp::Change { change, context: Bytes::new() });
        let replica = self.members.replica(node);
        if replica.is_some_and(|replica| replica.configuration().1.is_joint()) {
            self.counters.hit("joint configurations");
        }
    }

    /// A random quorum system: flexible, weighted or majority. A commit size of 0 means a majority, and `heavy` gets
    /// weight 2 half of the time. Most systems do not fit the voters.
    fn quorum_system(&mut self, heavy: NodeId) -> QuorumSystem {
        let commit = one_of(&mut self.rng, &[0, 1, 2, 3]);
        let weights = self.rng.coin().then_some((heavy, 2)).into_iter().collect();
        QuorumSystem { commit, weights, ..QuorumSystem::default() }
    }

    /// Checks that the client history is linearizable (G3, G9).
    pub(super) fn check_history(&self) -> Result<(), String> {
        let mut history: Vec<Call> = self.history.values().cloned().collect();
        // The simulator knows what the client does not: whether a write of unknown outcome took effect, and where. It
        // may have done so at any time since its call.
        for call in history.iter_mut().filter(|call| call.ret.is_none()) {
            let applied_at = self.applied_at.get(&call.client);
            call.ret = applied_at.map(|at| (self.now, RegisterRet::Put { revision: i64::try_from(at.0).ok() }));
        }
        // A write that no member applied had no effect, so the history leaves it out.
        history.retain(|call| call.ret.is_some());
        validate(&history).map_err(|error| error.to_string())?;
        let model = Keyed::<u64, _>::new(Register::new());
        let report = check_by_key(&model, &history, |op| op.0, Limits::default()).map_err(|error| error.to_string())?;
        if report.passed() { Ok(()) } else { Err(format!("G9: not linearizable: {:?}", report.failures.first())) }
    }
}
