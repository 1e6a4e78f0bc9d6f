//! Fault injection: crashes, power loss, pauses, broken and clogged links, faked crashes, and clock drift.
//!
//! `triune_sim::Chaos` decides which fault comes when. This file applies each one to the members and the network.

use triune_sim::{Arrival, Fault, NetEvent};
use triune_transport::{GroupId, Nanos, NodeId};

use super::{Event, Member, Observation, Simulation};
use crate::heartbeat::HeartbeatBatcher;
use crate::invariants::{Image, Model, Subject};
use crate::{Config, Configuration, Index};

/// Scales the drawn drift of ± 1,000 ppm. Two clocks then differ by almost as much as leases allow
/// ([`Config::drift_ppm`], 1 %).
const DRIFT_SCALE: i32 = 4;

/// How a member goes down.
#[derive(Clone, Copy, Debug)]
pub(super) enum Crash {
    /// The process dies. Its unsynced writes survive in the page cache.
    Kill,
    /// The machine loses power. A random prefix of the unsynced writes survives.
    PowerLoss,
}

impl<S: Subject> Simulation<S> {
    pub(super) fn on_fault(&mut self, fault: Fault) {
        self.trace.event(self.now, NodeId(0), "fault", &fault);
        self.report(Observation::Fault(&fault));

        let mut deliveries = Vec::new();
        match fault {
            Fault::Kill(id) => self.crash(id, Crash::Kill),
            Fault::PowerLoss(id) => {
                self.counters.hit("power losses");
                self.crash(id, Crash::PowerLoss);
            }
            Fault::Start(id) => self.start(id),
            Fault::Pause(id) => {
                self.members.at_mut(id).paused = true;
                self.counters.hit("pauses");
            }
            Fault::Resume(id) => self.resume(id),
            Fault::Partition(topology) => {
                self.net.apply(self.now, &topology, &mut deliveries);
                self.counters.hit("partitions");
            }
            Fault::Heal => self.net.heal(self.now, &mut deliveries),
            Fault::Clog { from, to, until } => {
                self.net.clog(from, to, until);
                if self.fakes_crashes {
                    self.fake_leader_crash(until);
                }
            }
            Fault::Drift(id, ppm) => {
                let member = self.members.at_mut(id);
                member.clock.set_drift(self.now, ppm * DRIFT_SCALE);
                member.timer_at = None;
                self.schedule_member(id);
            }
            Fault::FlipBit(id) => self.corrupt_entries(id),
            _ => {}
        }
        self.schedule(deliveries);
    }

    /// Clogs all links of the leader, and gives every other member a false crash hint at the same time. The leader
    /// keeps serving under its lease.
    ///
    /// The network's own hints seldom do this. They need a partition around the leader, and arrive up to 200 ms after
    /// it, when most of a lease has passed.
    fn fake_leader_crash(&mut self, until: Nanos) {
        let Some(leader) = self.leader() else { return };
        let has_lease = leader.node.up().lease().is_some_and(|end| leader.clock.now_at(self.now) < end);
        let from = leader.node.id();
        if has_lease {
            self.counters.hit("crashes faked under a lease");
        }
        for to in self.members.ids().into_iter().filter(|id| *id != from) {
            self.net.clog(from, to, until);
            self.net.clog(to, from, until);
            // A frame that is still in flight would cancel an earlier hint. Most have arrived by this time.
            let at = self.now.after(self.rng.span(Nanos::from_millis(1), Nanos::from_millis(10)));
            self.queue.push(at, Event::Arrived(Arrival { to, from, event: NetEvent::CrashHint }));
        }
    }

    /// Corrupts log entries and restarts the member. The intact members always keep an election quorum, in current and
    /// pending configurations.
    fn corrupt_entries(&mut self, id: NodeId) {
        let Some((_, config)) = self.newest_configuration() else {
            return;
        };
        let others = |node: NodeId| node != id && self.is_log_intact(node);
        if !config.is_election_quorum(others) || self.is_changing(self.observer.applied_max()) {
            return;
        }

        self.crash(id, Crash::Kill);
        let member = self.members.at_mut(id);
        let base = member.node.image.base.index.0;
        let last = member.node.image.last().index.0;
        if last > base {
            let first = self.rng.range(base + 1, last);
            let upto = self.rng.range(first, last.min(first + 5));
            member.node.image.corrupt_entries(Index(first), Index(upto));
            if member.node.recover_replica(member.clock.now_at(self.now)).is_ok() {
                self.counters.hit("logs corrupted");
            } else {
                // The replica refuses to start, because no quorum of the configuration that it knows could repair it.
                // Undo the corruption.
                member.node.image.corrupt.clear();
            }
        }
        self.start(id);
    }

    /// Whether a member's log is neither corrupt nor being repaired.
    pub(super) fn is_log_intact(&self, id: NodeId) -> bool {
        self.members.0.get(&id).is_some_and(|member| {
            let Image { corrupt, state, .. } = &member.node.image;
            corrupt.is_empty() && state.as_ref().is_none_or(|state| S::repairing(state) == Index::ZERO)
        })
    }

    /// The newest configuration known to any member, including those that are down.
    fn newest_configuration(&self) -> Option<(Index, Configuration)> {
        let known = |replica: &S| {
            let (index, config) = replica.configuration();
            (index, config.clone())
        };
        let of = |member: &Member<S>| match &member.node.replica {
            Some(replica) => Some(known(replica)),
            None => member.node.recover_replica(member.clock.now_at(self.now)).ok().as_ref().map(known),
        };
        self.members.0.values().filter_map(of).max()
    }

    pub(super) fn crash(&mut self, id: NodeId, crash: Crash) {
        let member = self.members.at_mut(id);
        if !member.node.is_up() {
            return;
        }

        let written = member.node.pending.len() as u64;
        let kept = match crash {
            Crash::Kill => written,
            Crash::PowerLoss => self.rng.range(0, written),
        };
        if kept < written {
            self.counters.hit("crashes with unsynced writes");
        }
        self.make_durable(id, kept as usize);
        self.report(Observation::Crash(id));
        let member = self.members.at_mut(id);
        // The surviving writes were made durable above, so none of the rest is kept.
        member.node.crash(0);
        member.beat = HeartbeatBatcher::new(member.node.cfg.heartbeat, member.node.cfg.election_min);
        member.quiescent = false;
        member.incarnation += 1;
        member.timer_at = None;
        member.syncing = false;
        member.locals = 0;
        member.paused = false;
        member.deferred.clear();
        member.reads_awaiting_apply.clear();
        self.reads.retain(|_, (node, _)| *node != id);
        self.accepted_writes.retain(|(node, _), _| *node != id);
        let mut deliveries = Vec::new();
        self.net.crash(self.now, id, &mut deliveries);
        self.schedule(deliveries);
    }

    pub(super) fn start(&mut self, id: NodeId) {
        let member = self.members.at_mut(id);
        if member.node.is_up() {
            return;
        }

        self.boots += 1;
        // `vary_settings` borrows the whole simulation, so the settings are swapped for a placeholder meanwhile.
        let mut cfg = std::mem::replace(&mut member.node.cfg, Config::new(GroupId(0), NodeId(1), 1));
        self.vary_settings(&mut cfg);
        let member = self.members.at_mut(id);
        member.node.cfg = cfg;
        member
            .node
            .restart(member.clock.now_at(self.now), self.boots)
            .expect("a replica can recover from its own writes");
        if let Some(sink) = &mut self.sink {
            sink(self.now, Observation::Restart(id));
        }
        self.observer.restarted(id, member.node.up());
        if let Err(reason) = self.model.restarted(id, member.node.up(), &member.node.image) {
            panic!("refinement: {id}: {reason}");
        }

        self.counters.hit("restarts");
        let mut deliveries = Vec::new();
        self.net.start(self.now, id, &mut deliveries);
        self.schedule(deliveries);
        self.schedule_member(id);
    }

    /// Delivers the queued inputs in order, interleaved with the overdue timer.
    fn resume(&mut self, id: NodeId) {
        let member = self.members.at_mut(id);
        member.paused = false;
        let deferred = std::mem::take(&mut member.deferred);
        // Inputs follow each other at 50 µs. The timer fires at a random point among them.
        let spread = deferred.len() as u64 * 50;
        for (n, event) in (0..).zip(deferred) {
            let delay = match event {
                Event::Timer(..) => Nanos::from_micros(self.rng.range(0, spread)),
                _ => Nanos::from_micros(n * 50),
            };
            self.queue.push(self.now.after(delay), event);
        }
    }
}
