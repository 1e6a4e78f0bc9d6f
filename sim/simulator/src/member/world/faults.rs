//! Starts and stops processes, and executes the faults that the injector draws.
//!
//! A fault that the cluster could not survive, such as the loss of a disk among two voters, is skipped.

use std::collections::BTreeSet;
use std::num::NonZeroU64;

use triune_consensus::MachineInput;
use triune_kv::internal::mvcc;
use triune_kv::internal::store::{self as kv, WatchRequest};
use triune_member::api::{Call, Request, RequestId};

use triune_member::testing::Member;
use triune_sim::{DiskOp, Fault, NetConfig};
use triune_transport::{Nanos, NodeId};

use super::{Ev, Simulation};
use crate::member::node::{DRIFT_PPM, Node};

impl Simulation {
    pub(super) fn plan_chaos(&mut self) {
        if let Some(at) = self.chaos.next_at() {
            self.events.push(at.max(self.now), Ev::Chaos);
        }
    }

    /// Gives some seeds links that are too slow for their clients, so that entries and commands queue for seconds.
    pub(super) fn limit_bandwidth(&mut self) {
        let mut rng = self.rng.fork("bandwidth");
        if rng.below(4) == 0 {
            let bytes_per_s = NonZeroU64::new(8_000 << rng.below(4));
            self.net.set_config(NetConfig { bytes_per_s, ..self.net.config().clone() });
            self.counters.hit("bandwidth limited");
        }
    }

    /// Stops drawing faults, repairs the active ones, and starts every member.
    pub(super) fn end_faults(&mut self) -> Result<(), String> {
        self.set_members();
        for fault in self.chaos.finish(None) {
            self.carry_out(fault)?;
        }
        self.quiet = true;
        // Start any member whose earlier start failed.
        (0..self.nodes.len()).try_for_each(|n| self.start(n))
    }

    pub(super) fn start(&mut self, n: usize) -> Result<(), String> {
        if self.nodes[n].member.is_some() || self.nodes[n].gone {
            return Ok(());
        }
        if self.nodes[n].blank {
            self.events.push(self.now.after(Nanos::from_millis(100)), Ev::Rejoin(n));
            return Ok(());
        }
        self.boots += 1;
        self.nodes[n].bucket = Some(self.tier.bucket.clone());
        let (now, boot) = (self.now, self.boots);
        let formed = self.formed.clone();
        // A fault that was armed before may hit the start itself; after the fault phase, at most once.
        let mut tries = if self.quiet { 4 } else { 1 };
        while let Err(error) = self.nodes[n].start(now, &formed, boot, &self.plan) {
            self.counters.hit("start failed");
            self.nodes[n].end(false);
            self.disk_dies(n, true);
            tries -= 1;
            if tries == 0 {
                // A member outside the healed quorum keeps its full disk. It must start once that is drained.
                let must_start = self.quiet && !self.nodes[n].full;
                return if must_start { Err(format!("{} cannot start: {error}", self.nodes[n].name)) } else { Ok(()) };
            }
        }
        if self.nodes[n].former.is_empty() && !self.nodes[n].is_state_corrupt {
            self.chaos.repaired(self.nodes[n].id);
        }
        if let Some(recorder) = &mut self.recorder {
            recorder.started(now, n, &self.nodes[n]);
        }
        let mut out = Vec::new();
        self.net.start(now, self.nodes[n].id, &mut out);
        self.deliveries(out);
        self.start_server(n);
        if self.is_restored || self.plan.workload.has_only_slots() {
            return Ok(());
        }
        let stream = self.nodes[n].stream;
        let seen = self.orders[n].last().map_or(1, |r| r.revision);
        if seen > 1 {
            self.counters.hit("watch resumed");
        }
        let open = WatchRequest::Open { require_leader: false };
        let wish = mvcc::WatchCreate { range_end: "\0".into(), start_revision: seen + 1, ..Default::default() };
        for event in [open, WatchRequest::Create(wish)] {
            self.input(n, MachineInput::Request(kv::watch(stream, event)))?;
        }
        Ok(())
    }

    /// A blank disk asks to join until a member accepts. It counts as repaired once it is in the table.
    pub(super) fn rejoin(&mut self, n: usize) -> Result<(), String> {
        let (id, name) = (self.nodes[n].id, self.nodes[n].name.clone());
        if self.nodes[n].gone {
            return Ok(());
        }
        let tables = || self.nodes.iter().filter_map(|node| node.member.as_ref());
        let is_listed = |id: NodeId| tables().any(|m| m.members().any(|r| r.disk == id.0));
        // It starts only after it has received the acceptance.
        if is_listed(id) && !self.nodes[n].blank {
            // Until it is replaced, the disk counts as faulty under the ID that the injector knows.
            self.nodes[n].drawn_as = id;
            let added = std::mem::take(&mut self.nodes[n].added);
            self.counters.hit(if added { "member let in" } else { "disk replaced" });
            self.set_members();
            return Ok(());
        }
        self.events.push(self.now.after(Nanos::from_millis(300)), Ev::Rejoin(n));
        let alive: Vec<usize> = (0..self.nodes.len()).filter(|n| self.nodes[*n].member.is_some()).collect();
        let via = self.rng.pick(&alive).copied();
        if let (true, Some(via)) = (self.nodes[n].blank, via) {
            self.next_request += 1;
            let request = RequestId(self.next_request);
            self.joins.insert(request, (n, id));
            let peer_addr = self.nodes[n].addr.clone();
            let call = if self.nodes[n].added {
                Call::Join { name, disk: id, peer_addr }
            } else {
                Call::Replace { name, disk: id, peer_addr }
            };
            let call = Request::call(request, call);
            self.input(via, MachineInput::Request(call))?;
        }
        Ok(())
    }

    /// Gives the fault injector all current and future members.
    pub(super) fn set_members(&mut self) {
        let here = |node: &&Node| !(node.gone || node.added && node.blank);
        let ids: Vec<NodeId> = self.nodes.iter().filter(here).map(|node| node.drawn_as).collect();
        self.chaos.set_members(&ids);
    }

    /// Its member was removed: the process exits permanently.
    pub(super) fn retire(&mut self, n: usize) {
        self.stop(n, false);
        self.nodes[n].gone = true;
        self.set_members();
    }

    /// Stops the process. The outcome of its clients' pending calls is unknown.
    pub(super) fn stop(&mut self, n: usize, power: bool) {
        if self.nodes[n].member.is_none() {
            return;
        }
        let commits = self.rng.coin();
        if self.nodes[n].job_under_way && !commits {
            self.counters.hit("flush lost in a crash");
        }
        if let Some(recorder) = &mut self.recorder {
            recorder.stopped(self.now, n);
        }
        self.nodes[n].end(commits);
        self.nodes[n].life += 1;
        self.disk_dies(n, power);
        let mut out = Vec::new();
        self.net.crash(self.now, self.nodes[n].id, &mut out);
        self.deliveries(out);
        self.stop_server(n);
        self.cache.member_stopped(n);
        self.chain.member_stopped(n);
        self.queue.member_stopped(n);
        self.cleanup.member_stopped(n);
        self.tier.member_stopped(n);
        self.shares.member_stopped(n);
        self.delays.member_stopped(n);
        if let Some(backups) = &mut self.backups {
            backups.member_stopped(n);
        }
        let gone: Vec<RequestId> = self.open.iter().filter(|(_, (_, o))| o.node == n).map(|(id, _)| *id).collect();
        for id in gone {
            if let Some((client, open)) = self.open.remove(&id) {
                self.histories.lost(client, open.at, open.asked);
                self.next_call(client);
            }
        }
        for (_, (o, _)) in self.tasks.extract_if(.., |_, (_, via)| *via == n).collect::<Vec<_>>() {
            self.operators[o].asked = false;
        }
    }

    fn disk_dies(&mut self, n: usize, power: bool) {
        if power {
            let mut rng = self.rng.fork("crash");
            self.rng.next_u64();
            self.nodes[n].disk.crash(&mut rng);
        } else {
            self.nodes[n].disk.kill();
        }
    }

    pub(super) fn carry_out(&mut self, fault: Fault) -> Result<(), String> {
        self.trace.event(self.now, NodeId(0), "fault", &fault);
        if let Some(recorder) = &mut self.recorder {
            recorder.fault(self.now, &fault);
        }
        let find = |w: &Self, id: NodeId| w.nodes.iter().position(|node| node.is(id)).expect("a member");
        let mut out = Vec::new();
        match fault {
            Fault::Kill(id) => {
                self.counters.hit("kill");
                let n = find(self, id);
                self.stop(n, false);
                self.spread_to_zone(n);
            }
            Fault::PowerLoss(id) => {
                self.counters.hit("power loss");
                let n = find(self, id);
                self.stop(n, true);
                if self.nodes.iter().all(|node| node.member.is_none()) {
                    self.counters.hit("power loss of all");
                }
            }
            // The current voters could not survive this loss.
            Fault::LoseDisk(id) if !self.may_lose(find(self, id)) => self.withdraw_corruption(find(self, id)),
            Fault::FailSync(id) if self.allowed_tasks.changes && self.voters().len() < 3 => {
                self.withdraw_corruption(find(self, id))
            }
            // It takes one copy of the data too, so it shares the injector's budget for lost disks.
            Fault::LoseDisk(id) if self.rng.coin() => {
                let n = find(self, id);
                self.stop(n, true);
                self.corrupt_state(n);
            }
            Fault::LoseDisk(id) => {
                let n = find(self, id);
                self.stop(n, true);
                // The atlas counts the disk as faulty under its old ID, until it is replaced.
                self.replace_disk(n);
            }
            Fault::Start(id) => {
                let n = find(self, id);
                self.start(n)?;
            }
            Fault::Pause(id) => {
                self.counters.hit("pause");
                let n = find(self, id);
                self.nodes[n].paused = self.nodes[n].member.is_some();
                if self.nodes[n].paused && !self.nodes[n].trusts_clocks {
                    self.counters.hit("monotonic freeze");
                    self.nodes[n].frozen_at = Some(self.nodes[n].local(self.now));
                }
            }
            Fault::Resume(id) => {
                let n = find(self, id);
                self.resume(n)?;
            }
            Fault::Partition(topology) => {
                self.counters.hit("partition");
                self.net.apply(self.now, &topology, &mut out);
            }
            Fault::Heal => self.net.heal(self.now, &mut out),
            Fault::Clog { from, to, until } => self.net.clog(from, to, until),
            Fault::LoseFrames { node, loss, until } => {
                self.counters.hit("lossy links");
                let n = find(self, node);
                self.net.lose_frames(self.nodes[n].id, loss, until);
            }
            Fault::DelayDisk { node, delay, until } => {
                self.counters.hit("disk delayed");
                let n = find(self, node);
                self.nodes[n].disk_delay = (delay, until);
            }
            Fault::FailSync(id) => {
                let n = find(self, id);
                self.nodes[n].disk.fail_nth(DiskOp::Sync, 1);
            }
            Fault::FailWrite(id) => {
                let n = find(self, id);
                self.nodes[n].disk.fail_nth(DiskOp::Write, 1);
            }
            Fault::Fill(id) => {
                let n = find(self, id);
                let used = self.nodes[n].disk.used_bytes();
                self.nodes[n].disk.set_capacity(Some(used));
                self.nodes[n].full = true;
            }
            Fault::FreeSpace(id) => {
                let n = find(self, id);
                self.nodes[n].disk.set_capacity(None);
                self.nodes[n].full = false;
                self.start(n)?;
            }
            Fault::Drift(id, ppm) => {
                let n = find(self, id);
                let now = self.now;
                self.nodes[n].clock.set_drift(now, ppm.signum() * DRIFT_PPM);
                self.plan_timer(n);
            }
            Fault::JumpWall(id, ms) if ms % 3 != 0 && !self.nodes[0].trusts_clocks => {
                // Steps around the length of a stall are the hardest to notice.
                let ms = if ms > 0 { ms.unsigned_abs() } else { ms.unsigned_abs() % 1_000 };
                self.jump_monotonic_clock(find(self, id), Nanos::from_millis(ms))?;
            }
            Fault::JumpWall(id, ms) => {
                let (one, is_for_all) = (find(self, id), ms % 3 == 0);
                self.counters.hit(if is_for_all { "wall jump of all" } else { "wall jump" });
                for n in (0..self.nodes.len()).filter(|n| is_for_all || *n == one) {
                    self.nodes[n].clock.jump_wall(ms);
                    self.clocks.stepped(n, ms);
                }
            }
            other => return Err(format!("this simulation does not know {other:?}")),
        }
        self.deliveries(out);
        Ok(())
    }

    fn jump_monotonic_clock(&mut self, n: usize, span: Nanos) -> Result<(), String> {
        if self.nodes[n].frozen_at.is_none() && self.clocks.try_jump(&self.nodes, n) {
            self.counters.hit("monotonic jump");
            let local = self.nodes[n].local(self.now).after(span);
            self.nodes[n].clock.set(self.now, local);
            self.plan_timer(n);
            self.clocks.observe(self.now, &self.nodes, n, false)?;
        }
        Ok(())
    }

    /// Returns a fault that was not carried out to the injector's budget. An earlier loss of the same disk still counts.
    fn withdraw_corruption(&mut self, n: usize) {
        let node = &self.nodes[n];
        if node.drawn_as == node.id && !node.is_state_corrupt {
            self.chaos.repaired(node.id);
        }
    }

    pub(super) fn replace_disk(&mut self, n: usize) {
        let new = NodeId(1_000 + self.rng.below(1 << 30));
        let rng = self.rng.fork("lost");
        self.nodes[n].lose_disk(new, &rng);
    }

    /// Whether the cluster survives the loss of this disk: no member is removed in this seed, no other disk is missing,
    /// and the voters are at least three under every configuration any member knows of.
    fn may_lose(&self, n: usize) -> bool {
        if !self.allowed_tasks.changes && self.moves.total == 0 {
            return true;
        }
        let mut views = self.nodes.iter().flat_map(|node| &node.member).filter_map(Member::view);
        let whole = |node: &Node| (!node.blank || node.added) && !node.is_state_corrupt;
        let formed = |half: &BTreeSet<NodeId>| half.is_empty() || half.len() >= 3;
        !self.allowed_tasks.removes
            && self.groups_are_whole()
            && !self.nodes[n].added
            && self.nodes.iter().all(whole)
            && self
                .nodes
                .iter()
                .all(|node| node.gone || node.blank || node.member.is_some() || node.id == self.nodes[n].id)
            && views.all(|view| view.config.voters.len() >= 3 && formed(&view.config.outgoing))
            && self.newest().is_some_and(|m| m.members().all(|r| r.joining_disk == 0))
    }

    pub(super) fn resume(&mut self, n: usize) -> Result<(), String> {
        if let Some(local) = self.nodes[n].frozen_at.take() {
            self.clocks.froze(self.nodes[n].local(self.now).since(local));
            self.nodes[n].clock.set(self.now, local);
            self.clocks.observe(self.now, &self.nodes, n, false)?;
        }
        if std::mem::take(&mut self.nodes[n].paused) {
            for input in std::mem::take(&mut self.nodes[n].held) {
                self.input(n, input)?;
            }
            self.on_timer(n)?;
            self.write(n)?;
            self.plan_job(n);
        }
        Ok(())
    }
}
