//! The end of a run, which checks liveness. The faults stop, and the cluster must elect, commit and converge.
//!
//! Some runs then stop all members except a quorum, which must still make progress. If idle groups quiesce, all members
//! must quiesce, and wake when their leader dies.

use std::collections::BTreeSet;

use triune_sim::Swarm;
use triune_storage::{Entry, Epoch, Index};
use triune_transport::{Nanos, NodeId};

use super::faults::Crash;
use super::{Member, Simulation};
use crate::invariants::{Cluster, Subject};
use crate::{Configuration, EntryKind, Role};

/// Writes that must go through after the faults.
const WRITES_MIN: u64 = 20;
/// One run in this many continues with only a quorum.
const BARE_QUORUM_ONE_IN: u64 = 4;
/// How far behind the leader's commit a member may be to count as caught up, since clients continue writing.
const LAG_MAX: u64 = 20;

impl<S: Subject> Simulation<S> {
    /// Ends the faults; the cluster must then elect, commit and converge.
    pub(super) fn finish(&mut self) -> Result<(), String> {
        for fault in self.chaos.finish(None) {
            self.on_fault(fault);
        }
        let fault_free = Swarm::calm();
        let net = if self.net.config().sessions { fault_free.session_net() } else { fault_free.datagram_net() };
        self.net.set_config(net);
        self.sync_mean = Nanos::from_micros(200);
        self.slow_snapshots = false;
        let acked = self.counters.of("writes acknowledged");
        let end = self.now.after(Nanos::from_secs(60));
        self.run_until(|sim| sim.now >= end || sim.has_converged(acked));
        if self.has_converged(acked) {
            Ok(())
        } else {
            Err(format!("liveness: no progress in 60 s\n{}", self.states()))
        }
    }

    /// In some runs, stops all but a random quorum. It must make progress, and update the others when they return.
    pub(super) fn run_with_bare_quorum(&mut self) -> Result<(), String> {
        let Some(replica) = self.leader().map(|leader| leader.node.up()) else { return Ok(()) };
        let (at, config) = replica.configuration();
        let commit = replica.state().commit;
        let settled = at <= commit && !config.is_joint() && !self.is_changing(commit);
        let config = config.clone();
        if self.rng.below(BARE_QUORUM_ONE_IN) > 0 || !settled {
            return Ok(());
        }

        // A membership change could make the remaining members too few for a quorum.
        self.changes = false;
        let mut order: Vec<NodeId> = config.members().into_iter().collect();
        self.rng.shuffle(&mut order);
        let mut down = BTreeSet::new();
        for node in order {
            if can_elect_and_commit(&config, |peer| peer != node && !down.contains(&peer)) {
                down.insert(node);
                let crash = if self.rng.coin() { Crash::Kill } else { Crash::PowerLoss };
                self.crash(node, crash);
            }
        }

        if !down.is_empty() {
            self.counters.hit("runs with only a quorum");
        }

        let acked = self.counters.of("writes acknowledged") + WRITES_MIN;
        let end = self.now.after(Nanos::from_secs(60));
        self.run_until(|sim| sim.now >= end || sim.counters.of("writes acknowledged") >= acked);
        if self.counters.of("writes acknowledged") < acked {
            return Err(format!("liveness: a quorum alone makes no progress in 60 s\n{}", self.states()));
        }

        for node in down {
            self.start(node);
        }

        let end = self.now.after(Nanos::from_secs(60));
        self.run_until(|sim| sim.now >= end || sim.has_converged(acked));
        if self.has_converged(acked) {
            Ok(())
        } else {
            Err(format!("liveness: no convergence in 60 s\n{}", self.states()))
        }
    }

    /// Whether any log holds an uncommitted configuration.
    pub(super) fn is_changing(&self, commit: Index) -> bool {
        let changes = |entry: &Entry| entry.kind == EntryKind::Config as u8 && entry.position.index > commit;
        let of = |member: &Member<S>| {
            let written = member.node.pending.iter().flat_map(|batch| &batch.entries);
            member.node.image.entries.iter().chain(written).any(changes)
        };
        self.members.0.values().any(of)
    }

    /// Stops the clients and waits for quiescence, restarts a member and waits again, then kills the leader and waits
    /// for an election.
    pub(super) fn disturb_quiescent_group(&mut self) -> Result<(), String> {
        if !self.quiesces {
            return Ok(());
        }

        self.are_clients_stopped = true;
        let leader = self.await_quiescence()?;
        let (_, config) = self.members.at(leader).node.up().configuration();
        let others: Vec<NodeId> = config.members().into_iter().filter(|node| *node != leader).collect();
        if let Some(other) = self.rng.pick(&others).copied() {
            self.counters.hit("members restarted in a quiescent group");
            self.crash(other, Crash::Kill);
            self.start(other);
        }

        let leader = self.await_quiescence()?;
        let replica = self.members.at(leader).node.up();
        let epoch = replica.state().epoch;
        if !can_elect_and_commit(replica.configuration().1, |node| node != leader) {
            return Ok(());
        }

        self.counters.hit("leaders that crashed while quiescent");
        self.crash(leader, Crash::Kill);
        let elected = |sim: &Self| sim.leader().is_some_and(|member| epoch_of(member) > epoch);
        let end = self.now.after(Nanos::from_secs(15));
        self.run_until(|sim| sim.now >= end || elected(sim));
        if elected(self) {
            Ok(())
        } else {
            Err(format!("no election after a quiescent leader died\n{}", self.states()))
        }
    }

    /// Waits until the whole group is quiescent, and returns its leader.
    fn await_quiescence(&mut self) -> Result<NodeId, String> {
        let end = self.now.after(Nanos::from_secs(20));
        self.run_until(|sim| sim.now >= end || sim.quiescent_leader().is_some());
        self.quiescent_leader().ok_or_else(|| format!("an idle group is awake after 20 s\n{}", self.states()))
    }

    /// The leader that is quiescent, if its whole group does.
    fn quiescent_leader(&self) -> Option<NodeId> {
        let leader = self.leader()?;
        let (_, config) = leader.node.up().configuration();
        let quiescent = |id: &NodeId| self.members.replica(*id).is_some_and(S::is_quiescent);
        config.members().iter().all(quiescent).then(|| leader.node.id())
    }

    /// The leader of the newest epoch.
    pub(super) fn leader(&self) -> Option<&Member<S>> {
        let leads = |member: &&Member<S>| member.node.replica.as_ref().is_some_and(|r| r.state().role == Role::Leader);
        self.members.0.values().filter(leads).max_by_key(|member| epoch_of(member))
    }

    /// Whether enough writes were acknowledged after the first `acked`, and every member of the configuration is near
    /// the leader.
    fn has_converged(&self, acked: u64) -> bool {
        let Some(leader) = self.leader() else {
            return false;
        };
        let (_, config) = leader.node.up().configuration();
        let state = leader.node.up().state();
        let near = |id: &NodeId| {
            let state_of = self.members.replica(*id).map(S::state);
            state_of.is_some_and(|at| at.leader == Some(leader.node.id()) && at.applied.0 + LAG_MAX >= state.commit.0)
        };
        // Unused snapshots must have been dropped. Only the leader may still have one.
        let has_dropped_snapshots =
            |member: &Member<S>| member.node.outgoing.len() <= usize::from(member.node.id() == leader.node.id());
        self.counters.of("writes acknowledged") >= acked + WRITES_MIN
            && !config.is_joint()
            && config.members().iter().all(near)
            && self.members.0.values().all(has_dropped_snapshots)
    }

    /// Describes every member, for an error message.
    pub(super) fn states(&self) -> String {
        let mut text = String::new();
        for (id, member) in &self.members.0 {
            let shown = |replica: &S| format!("{} in {:?}", replica.summary(), replica.configuration());
            let state = member.node.replica.as_ref().map_or_else(|| "down".to_owned(), shown);
            text.push_str(&format!("{id:?}: {state}\n"));
        }
        text
    }
}

/// Whether the nodes that satisfy `up` can elect and commit.
fn can_elect_and_commit(config: &Configuration, up: impl Fn(NodeId) -> bool) -> bool {
    config.is_election_quorum(&up) && config.is_commit_quorum(&up)
}

fn epoch_of<S: Subject>(member: &Member<S>) -> Epoch {
    member.node.replica.as_ref().map_or(Epoch::ZERO, |replica| replica.state().epoch)
}
