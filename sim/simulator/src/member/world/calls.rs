//! Decides when each kind of client calls, and passes the call to a member. The clients choose their requests.

use triune_consensus::MachineInput;
use triune_member::api::{Call, Request, RequestError, RequestId};
use triune_transport::{GroupId, Nanos};

use super::{Ev, Simulation};
use crate::member::clients::Open;
use crate::member::clocks::Clocks;
use crate::member::node::Node;
use crate::member::typed::Reply;

impl Simulation {
    pub(super) fn plan_client(&mut self, mean_ms: u64, event: Ev) {
        let pause = self.rng.exponential(Nanos::from_millis(mean_ms * self.slowdown));
        self.events.push(self.now.after(Nanos::from_micros(100)).after(pause), event);
    }

    pub(super) fn next_call(&mut self, client: u64) {
        self.plan_client(20, Ev::Client(client));
    }

    pub(super) fn ask(&mut self, client: u64) -> Result<(), String> {
        if self.stopped {
            return Ok(());
        }
        let alive: Vec<usize> = (0..self.nodes.len()).filter(|n| self.nodes[*n].member.is_some()).collect();
        let Some(n) = self.rng.pick(&alive).copied() else {
            self.next_call(client);
            return Ok(());
        };
        self.next_request += 1;
        let id = RequestId(self.next_request);
        if let Some(call) = self.clients.orders.ask_arrival(id) {
            self.next_call(client);
            return self.input(n, MachineInput::Request(Request::call(id, call)));
        }
        // Revisions that every member's watch has passed may be compacted.
        let watching = self.orders.iter().zip(&self.nodes).filter(|(_, node)| !node.gone);
        let reported =
            watching.map(|(order, _)| order).map(|order| order.last().map_or(1, |r| r.revision)).min().unwrap_or(1);
        let (call, asked) = self.clients.draw(reported - 1);
        let open = Open { at: self.now, node: n, asked, chunks: Vec::new() };
        self.open.insert(id, (client, open));
        self.input(n, MachineInput::Request(Request::call(id, call)))
    }

    pub(super) fn ask_cache(&mut self) -> Result<(), String> {
        if self.stopped {
            return Ok(());
        }
        self.plan_client(25, Ev::CacheClient);
        let alive: Vec<usize> = (0..self.nodes.len()).filter(|n| self.nodes[*n].member.is_some()).collect();
        let Some(&n) = self.rng.pick(&alive) else { return Ok(()) };
        self.extend_chain(n)?;
        self.next_request += 1;
        let id = RequestId(self.next_request);
        let clocks = Clocks { now: self.now, nodes: &self.nodes, error: self.clocks.error };
        let Some(call) = self.cache.call(id, n, &clocks) else { return Ok(()) };
        self.input(n, MachineInput::Request(Request::call(id, call)))
    }

    /// Adds a write to the chain, or sometimes begins a chain of two at `any_member`.
    fn extend_chain(&mut self, any_member: usize) -> Result<(), String> {
        let writes = if self.chain.is_idle() { 2 * u64::from(self.rng.below(6) == 0) } else { 1 };
        for _ in 0..writes {
            self.next_request += 1;
            let id = RequestId(self.next_request);
            let Some((n, call)) = self.chain.call(id, any_member) else { break };
            // The simulation delivers nothing to a member that has stopped, so the write would never be answered.
            if self.nodes[n].member.is_none() {
                self.chain.member_stopped(n);
                break;
            }
            self.input(n, MachineInput::Request(Request::call(id, call)))?;
        }
        Ok(())
    }

    pub(super) fn ask_queue(&mut self) -> Result<(), String> {
        if self.stopped {
            return Ok(());
        }
        self.plan_client(12, Ev::QueueClient);
        self.next_request += 1;
        let id = RequestId(self.next_request);
        let alive: Vec<usize> = (0..self.nodes.len()).filter(|n| self.nodes[*n].member.is_some()).collect();
        let next = if self.rng.below(3) > 0 || !self.queue.is_ready() {
            self.queue.call(id, &alive)
        } else {
            self.cleanup.call(id, &alive)
        };
        let Some((n, call)) = next else { return Ok(()) };
        self.input(n, MachineInput::Request(Request::call(id, call)))
    }

    /// These clients continue after the others have stopped, until all their records are only in the bucket.
    pub(super) fn ask_tier(&mut self) -> Result<(), String> {
        if self.tier.has_finished {
            return Ok(());
        }
        self.plan_client(15, Ev::TierClient);
        if !self.queue.is_ready() {
            return Ok(());
        }
        self.tier.may_finish = self.stopped;
        self.next_request += 1;
        let id = RequestId(self.next_request);
        // A visit ends at the first member that lacks its group. With many of those, hardly any would complete its upload.
        let is_suitable = |node: &Node| node.member.is_some() && (!self.stopped || node.hosts(self.tier.group));
        let members: Vec<usize> = (0..self.nodes.len()).filter(|n| is_suitable(&self.nodes[*n])).collect();
        let Some((n, call)) = self.tier.call(id, &members) else { return Ok(()) };
        self.input(n, MachineInput::Request(Request::call(id, call)))
    }

    /// These clients continue after the others have stopped, until all their records have moved.
    pub(super) fn ask_pipeline(&mut self) -> Result<(), String> {
        if self.shares.has_finished() && self.delays.has_finished() {
            return Ok(());
        }
        self.plan_client(14, Ev::PipelineClient);

        if !self.queue.is_ready() {
            return Ok(());
        }
        self.next_request += 1;
        let id = RequestId(self.next_request);
        let alive: Vec<usize> = (0..self.nodes.len()).filter(|n| self.nodes[*n].member.is_some()).collect();
        let clocks = Clocks { now: self.now, nodes: &self.nodes, error: self.clocks.error };
        let next = if self.rng.below(3) > 0 {
            self.shares.call(id, &alive, &clocks)
        } else {
            self.delays.call(id, &alive, &clocks)
        };
        let Some((n, call)) = next else { return Ok(()) };
        self.input(n, MachineInput::Request(Request::call(id, call)))
    }

    pub(super) fn pipeline_answered(
        &mut self,
        id: RequestId,
        result: Result<Reply, RequestError>,
    ) -> Result<(), String> {
        if self.delays.waits_for(id) {
            return self.delays.answered(id, result, &mut self.counters);
        }
        let clocks = Clocks { now: self.now, nodes: &self.nodes, error: self.clocks.error };
        self.shares.answered(id, result, &clocks, &mut self.counters)
    }

    /// Asks whether one random group commits, and after the faults whether each does.
    pub(super) fn probe_groups(&mut self) -> Result<(), String> {
        if self.stopped {
            return Ok(());
        }
        let mut groups = self.groups();
        self.rng.shuffle(&mut groups);
        if !self.quiet {
            groups.truncate(1);
        }
        for group in groups {
            let hosts = Vec::from_iter((0..self.nodes.len()).filter(|n| self.nodes[*n].hosts(group)));
            let Some(&n) = self.rng.pick(&hosts) else { continue };
            self.next_request += 1;
            let id = RequestId(self.next_request);
            self.probes.insert(id, group);
            self.input(n, MachineInput::Request(Request::call(id, Call::Probe { group: group.0 })))?;
        }
        Ok(())
    }

    pub(super) fn have_all_groups_committed(&self) -> bool {
        self.groups().iter().all(|group| self.probed.contains(group))
    }

    /// Lists group 0 and the data groups.
    pub(super) fn groups(&self) -> Vec<GroupId> {
        let data_groups = self.newest().into_iter().flat_map(|member| member.placement().rows.keys().copied());
        [GroupId(0)].into_iter().chain(data_groups).collect()
    }
}
