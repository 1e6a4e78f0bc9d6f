//! The end of a seed: stops the faults, waits for progress, and runs the checkers on the histories and the stores.

use std::collections::BTreeMap;

use triune_consensus::MachineInput;
use triune_member::api::{FIRST_GROUP, Request};
use triune_member::system::{MemberRecord, is_spare};
use triune_member::testing::{Member, are_voters_final};
use triune_sim::checker::order::{self, MemberOrder};
use triune_sim::checker::wgl::{Limits, check_by_key};
use triune_sim::{Fault, NetConfig, Ppm};
use triune_transport::{Nanos, NodeId};

use super::Simulation;
use crate::member::clients::Judge;
use crate::member::node::Node;
use crate::member::typed::WithKv as _;

impl Simulation {
    /// After the faults, pending tasks must finish. Then a quorum alone must serve, and finally all members must serve
    /// and converge.
    pub(super) fn liveness(&mut self) -> Result<(), String> {
        // These phases mostly wait for timers. At full load they would take five times the steps of the faults.
        self.slowdown = if self.rng.below(10) == 0 { 1 } else { 6 };
        if self.allowed_tasks.changes {
            // Which voters are a quorum is only known once nothing changes any more.
            self.end_changes()?;
        }
        let voters = self.voters();
        let quorum = if self.allowed_tasks.changes { voters.len() } else { self.nodes.len() } / 2 + 1;
        let core = if self.allowed_tasks.changes {
            let mut voters = voters;
            self.rng.shuffle(&mut voters);
            // The fault injector knows each node by the ID of its last admitted disk.
            let drawn_as = |id: NodeId| self.nodes.iter().find(|node| node.id == id).map_or(id, |node| node.drawn_as);
            voters.into_iter().take(quorum).map(drawn_as).collect()
        } else {
            self.chaos.draw_core(quorum)
        };
        for fault in self.chaos.finish(Some(&core)) {
            self.carry_out(fault)?;
        }
        self.quiet = true;
        let is_core = |n: &usize| core.iter().any(|id| self.nodes[*n].is(*id));
        let core: Vec<usize> = (0..self.nodes.len()).filter(is_core).collect();
        self.expect("a quorum serves", Nanos::from_secs(20), |w| w.each_answers(&core))?;
        let ids: Vec<NodeId> = self.nodes.iter().map(|node| node.id).collect();
        for id in ids {
            for fault in [Fault::FreeSpace(id), Fault::Resume(id), Fault::Start(id)] {
                self.carry_out(fault)?;
            }
        }
        self.carry_out(Fault::Heal)?;
        (self.shares.is_finishing, self.delays.is_finishing) = (true, true);
        let all: Vec<usize> = (0..self.nodes.len()).filter(|n| !self.nodes[*n].gone).collect();
        self.expect("every member serves", Nanos::from_secs(20), |w| w.each_answers(&all))?;
        self.expect("the cache takes writes", Nanos::from_secs(20), |w| Ok(w.redis.have_written_since(w.phase_at)))?;
        if !self.allowed_tasks.changes {
            // The data groups may still have to be added, or to leave a lost disk.
            self.await_balance()?;
        }
        self.commit_without_faults()?;
        self.probed.clear();
        self.expect("every group commits", Nanos::from_secs(20), |w| Ok(w.have_all_groups_committed()))?;
        if self.voters().len() >= 3 && self.rng.below(8) == 0 {
            self.fill_one_disk(&all)?;
        } else if self.voters().len() >= 3 && self.rng.below(4) == 0 {
            self.degrade_one_member(&all)?;
        } else if self.voters().len() >= 3 && self.rng.coin() {
            self.check_listeners(&all)?;
        }
        if self.voters().len() >= 3 && self.rng.coin() {
            self.feign_crash_of_leader(&all)?;
        }
        // This comes last, because the phases above need members that have not just restarted.
        if self.rng.coin() {
            self.lose_zone(&all)?;
        }
        if self.rng.coin() {
            self.corrupt_one_file(&all)?;
        }
        if self.rng.below(4) > 0 {
            self.diverge_one_replica(&all)?;
        }
        self.expect("all follow the majority's wall-clock time", Nanos::from_secs(20), |w| {
            Ok(crate::member::clocks::follow_majority(w.now, &w.nodes, &w.voters()))
        })?;
        (self.stopped, self.slowdown) = (true, 1);
        self.await_redis_clients()?;
        self.expect("every job is done", Nanos::from_secs(60), |w| Ok(w.shares.has_finished()))?;
        self.expect("every delayed record arrives", Nanos::from_secs(20), |w| Ok(w.delays.has_finished()))?;
        self.expect("every tiered record leaves the disks", Nanos::from_secs(60), |w| Ok(w.tier.has_finished))?;
        self.expect("every call is answered", Nanos::from_secs(20), |w| {
            let queue_is_idle = w.queue.is_idle() && w.cleanup.is_idle() && w.shares.is_idle() && w.delays.is_idle();
            let cache_is_idle = w.cache.is_idle() && w.chain.is_idle();
            Ok(w.open.is_empty() && cache_is_idle && queue_is_idle && w.tier.is_idle())
        })?;
        self.await_slots()?;
        self.await_balance()?;
        self.expect("all come to one state", Nanos::from_secs(60), |w| Ok(w.have_one_state(&all)))?;
        // A new leader restarts the timer of each lease and Kafka transaction, so they expire only under one that
        // outlasts them. Lost frames break links, and can depose every leader within seconds. So that fault ends here
        // too.
        self.net.set_config(NetConfig { loss: Ppm::NEVER, ..self.net.config().clone() });
        // Unexpired leases would keep changing the revision.
        self.expect("every lease ends, and all come to one state", Nanos::from_secs(60), |w| {
            Ok(w.have_one_state(&all) && w.newest().is_some_and(|member| member.kv().leases().is_empty()))
        })?;
        for member in self.nodes.iter().flat_map(|node| &node.member) {
            member.check_invariants();
        }
        all.iter().try_for_each(|n| self.nodes[*n].files.check_disks())
    }

    /// Ends the faults, and waits until the members and the groups no longer change.
    pub(super) fn end_changes(&mut self) -> Result<(), String> {
        self.end_faults()?;
        self.expect("every operator task ends", Nanos::from_secs(60), |w| {
            Ok(w.operators.iter().all(|operator| operator.task.is_none()))
        })?;
        // A member that joins late changes the plan, and the planner changes the voters.
        for _ in 0..2 {
            self.await_balance()?;
            self.expect("the configuration is what the table says", Nanos::from_secs(60), |w| Ok(w.agrees()))?;
        }
        self.expect("removed members know of their removal", Nanos::from_secs(30), |w| Ok(w.removed_know()))?;
        self.set_members();
        Ok(())
    }

    /// Waits until the Redis clients and the transactions across groups, which have stopped, have read the final state.
    pub(super) fn await_redis_clients(&mut self) -> Result<(), String> {
        self.expect("a last transaction across groups reads all tags", Nanos::from_secs(30), |w| {
            Ok(w.spanning.as_ref().is_none_or(|clients| clients.has_read_last))
        })?;
        self.expect("every script is answered", Nanos::from_secs(30), |w| Ok(w.scripts.has_read_last()))?;
        self.expect("every Redis command is answered", Nanos::from_secs(20), |w| Ok(w.redis.calls() == 0))?;
        self.await_messages()?;
        self.await_signals()
    }

    /// Whether the members `all` have applied the same entries in each group, and their watches have reported them.
    fn have_one_state(&self, all: &[usize]) -> bool {
        let at = |n: usize| self.nodes[n].member.as_ref().map(|m| (m.position(), m.digest(), m.kv().leases().len()));
        let reported = |n: usize| self.orders[n].last().map_or(1, |r| r.revision);
        let first = all[0];
        let Some(revision) = self.nodes[first].member.as_ref().map(|m| m.kv().revision()) else { return false };
        let mut groups = BTreeMap::new();
        let mut replicas = all.iter().flat_map(|n| &self.nodes[*n].member).flat_map(Member::groups);
        all.iter().all(|n| at(*n) == at(first) && reported(*n) == revision)
            && replicas.all(|replica| *groups.entry(replica.0).or_insert(replica) == replica)
    }

    /// A script and a transaction across groups must commit once all faults have ended. That includes those which the
    /// other phases keep: lost frames, slow syncs, moving slots and failing coordinators. Together they can starve every
    /// transaction.
    fn commit_without_faults(&mut self) -> Result<(), String> {
        if let Some(clients) = &mut self.spanning {
            clients.has_faults = false;
        }
        let network = self.net.config().clone();
        self.net.set_config(NetConfig { loss: Ppm::NEVER, ..network.clone() });
        let sync_mean = std::mem::replace(&mut self.sync_mean, Nanos::from_micros(200));
        self.expect("a script writes", Nanos::from_secs(20), |w| Ok(w.scripts.written_at > w.phase_at))?;
        self.expect("a transaction across groups commits", Nanos::from_secs(20), |w| {
            Ok(w.spanning.as_ref().is_none_or(|clients| clients.written_at > w.phase_at))
        })?;
        self.sync_mean = sync_mean;
        self.net.set_config(network);
        if let Some(clients) = &mut self.spanning {
            clients.has_faults = true;
        }
        Ok(())
    }

    /// The disk of a random voter stays full until its log is stuck and the others have compacted the entries that it
    /// is missing.
    fn fill_one_disk(&mut self, all: &[usize]) -> Result<(), String> {
        let voters = self.voters();
        let id = *self.rng.pick(&voters).expect("there are voters");
        let Some(full) = self.nodes.iter().position(|node| node.id == id) else { return Ok(()) };
        let slowdown = std::mem::replace(&mut self.slowdown, 1);
        self.carry_out(Fault::Fill(id))?;
        self.nodes[full].stores_full = true;
        let applied = |member: Option<&Member>| member.map_or(0, |member| member.position().index.0);
        self.expect("the member with the full disk drops behind", Nanos::from_secs(60), |w| {
            let node = &w.nodes[full];
            // One that needs a snapshot, which does not fit, never writes its log.
            let lag_min = if node.in_reserve { 100 } else { 400 };
            Ok(node.member.is_none() || applied(w.newest()) > applied(node.member.as_ref()) + lag_min)
        })?;
        let puts = self.puts;
        self.probed.clear();
        self.expect("writes continue beside one full disk", Nanos::from_secs(30), |w| {
            Ok(w.puts > puts + 10 && w.have_all_groups_committed())
        })?;
        self.counters.hit("full member dropped behind");
        self.nodes[full].stores_full = false;
        self.carry_out(Fault::FreeSpace(id))?;
        self.input(full, MachineInput::Request(Request::SnapshotRejected(false)))?;
        self.expect("the member serves again once it has space", Nanos::from_secs(30), |w| w.each_answers(all))?;
        self.slowdown = slowdown;
        Ok(())
    }

    /// The table of the member that has applied most.
    pub(super) fn newest(&self) -> Option<&Member> {
        self.nodes.iter().filter_map(|node| node.member.as_ref()).max_by_key(|member| member.position())
    }

    pub(super) fn voters(&self) -> Vec<NodeId> {
        self.newest().map(|m| m.configuration().voters.iter().copied().collect()).unwrap_or_default()
    }

    /// Whether nothing is left to be moved: each process that was started is in its place.
    fn agrees(&self) -> bool {
        let Some(member) = self.newest() else { return false };
        let config = member.configuration();
        let table = Vec::from_iter(member.members().cloned());
        let has_its_role = |r: &MemberRecord| !r.learner || r.stays_learner || is_spare(&table, r.node());
        let whole = |r: &MemberRecord| {
            let node = r.node();
            let placed = if r.learner { config.learners.contains(&node) } else { config.voters.contains(&node) };
            (placed && has_its_role(r) && r.joining_disk == 0) || !r.is_started()
        };
        let known = |node: &NodeId| member.members().any(|r| r.node() == *node);
        let started = self.nodes.iter().filter(|node| !node.gone && !node.blank);
        // A leader that was removed is the first to know; the others must, too, or they still count it as a voter.
        let gone = |node: &Node| node.gone && config.contains(node.id);
        !config.is_joint()
            && !self.nodes.iter().any(gone)
            && member.members().all(whole)
            && are_voters_final(&table)
            && config.members().iter().all(known)
            && started.clone().all(|node| node.member.as_ref().is_some_and(|m| m.position() == member.position()))
            && self.nodes.iter().all(|node| node.gone || !node.blank)
    }

    fn removed_know(&self) -> bool {
        let Some(member) = self.newest() else { return false };
        self.nodes.iter().all(|node| node.gone || member.members().any(|r| r.node() == node.id))
    }

    /// Calls each of `nodes` until all have responded. State between calls lives in the counters.
    pub(super) fn each_answers(&mut self, nodes: &[usize]) -> Result<bool, String> {
        Ok(nodes
            .iter()
            .all(|n| self.nodes[*n].member.as_ref().and_then(|m| m.view()).is_some_and(|view| view.leader.is_some()))
            && nodes.iter().all(|n| self.answers_since(*n)))
    }

    fn answers_since(&self, n: usize) -> bool {
        self.nodes[n].answered_at.is_some_and(|at| at >= self.phase_at)
    }

    pub(super) fn expect(
        &mut self,
        what: &str,
        within: Nanos,
        mut done: impl FnMut(&mut Self) -> Result<bool, String>,
    ) -> Result<(), String> {
        let end = self.now.after(within);
        self.phase_at = self.now;
        while !done(self)? {
            if self.now > end {
                let views: Vec<String> = self.nodes.iter().map(Node::describe).collect();
                return Err(format!("not within {within:?}: {what}\n{}", views.join("\n")));
            }
            self.turn()?;
        }
        Ok(())
    }

    pub(super) fn await_transactions(&mut self) -> Result<(), String> {
        self.expect("all transactions end, and every member flushes", Nanos::from_secs(20), |w| {
            let (Some(newest), mut nodes) = (w.newest(), w.nodes.iter().filter(|node| !node.gone)) else {
                return Ok(false);
            };
            let mut positions = BTreeMap::new();
            let mut replicas = nodes.clone().flat_map(|node| &node.member).flat_map(Member::groups);
            Ok(replicas.all(|(group, position, _)| *positions.entry(group).or_insert(position) == position)
                && nodes
                    .clone()
                    .all(|node| node.flushed(FIRST_GROUP) == newest.position() && node.has_flushed_data_groups())
                && nodes.all(|node| {
                    let stores = Vec::from_iter(node.stores().into_values());
                    crate::member::transactions::have_ended(&stores)
                        && crate::member::spanning::nothing_remains(&stores)
                }))
        })
    }

    pub(super) fn judge_queue(&mut self) -> Result<(), String> {
        self.await_transactions()?;
        let members = self.group_rows();
        self.cleanup.judge(&members)?;
        self.tier.judge(&members)?;
        self.shares.judge(&members, &mut self.counters)?;
        self.delays.judge(&members, &mut self.counters)?;
        self.queue.judge(members)
    }

    pub(super) fn judge(&mut self) -> Result<(), String> {
        self.clients.orders.judge(&mut self.nodes, self.now, &mut self.counters)?;
        let orders = self.nodes.iter().zip(&self.orders);
        let longest = self.orders.iter().max_by_key(|order| order.len()).expect("at least one member");
        // A removed member must have seen a prefix of the same order.
        if let Some((node, _)) = orders.clone().find(|(_, order)| !longest.starts_with(order)) {
            return Err(format!("{} saw another order", node.name));
        }
        let orders: Vec<MemberOrder> = orders
            .filter(|(node, _)| !node.gone)
            .map(|(node, revisions)| MemberOrder { member: node.name.clone(), revisions: revisions.clone() })
            .collect();
        let report = order::check(&self.histories.order, &orders, |_| true).map_err(|e| format!("order: {e}"))?;
        self.counters.add("acknowledged writes", report.writes as u64);
        self.counters.add("reads", report.reads as u64);
        self.counters.add("lease ended", report.leases_ended as u64);
        self.counters.add("unknown and carried out", report.took_effect.len() as u64);
        let report = check_by_key(&Judge::default(), &self.histories.single, |op| op.0.clone(), Limits::default())
            .map_err(|e| e.to_string())?;
        self.counters.add("operations judged by WGL", report.ops as u64);
        if report.passed() { Ok(()) } else { Err(format!("not linearizable: {:?}", report.failures.first())) }
    }
}
