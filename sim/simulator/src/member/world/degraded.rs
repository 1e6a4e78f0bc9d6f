//! Degrades one member after all other faults have ended, and checks that the others serve again within 3 s.
//!
//! The simulation's clients also call the degraded member, and wait for it. So this phase has calls of its own.
//!
//! The 3 s exclude the time in which a member receives a snapshot of the group that it is asked to write to. This
//! simulation keeps 40 entries and sends 128 KiB of snapshots a second, so a link to the leader that returns 200 ms
//! after the others can cost a healthy member a second. At most 3 s more are excused in this way.

use std::collections::{BTreeMap, BTreeSet};

use triune_consensus::{MachineInput, Role, SnapshotOp};
use triune_kv::internal::store as kv;
use triune_member::api::{Call, Request, RequestError, RequestId};

use triune_sim::{Fault, NetConfig, Ppm, Topology};
use triune_transport::{GroupId, Nanos, NodeId};

use super::Simulation;
use crate::member::typed::Reply;

/// What is wrong with the member.
#[derive(Clone, Copy, Debug, PartialEq)]
enum Degradation {
    HangingDisk,
    SlowDisk,
    LossyLinks,
    FlappingLinks,
}

/// What a healthy member must serve.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Service {
    /// An entry in this group, for as long as the member has a replica of it.
    Write(u32),
    /// The renewal of a lease, which the leader serves from its own state.
    Renewal,
}

/// The calls of this phase.
#[derive(Default)]
pub(super) struct ServiceChecks {
    open: BTreeMap<RequestId, (usize, Service)>,
    /// When each healthy member last provided each service, plus the rounds since then that a snapshot has taken.
    served_at: BTreeMap<(usize, Service), Nanos>,
    /// The services for which a part of a snapshot has arrived in this round.
    catching_up: BTreeSet<(usize, Service)>,
    /// How much of each current outage a snapshot has excused.
    excused: BTreeMap<(usize, Service), Nanos>,
}

impl ServiceChecks {
    pub(super) fn waits_for(&self, id: RequestId) -> bool {
        self.open.contains_key(&id)
    }

    pub(super) fn answered(&mut self, id: RequestId, now: Nanos, result: &Result<Reply, RequestError>) {
        let call = self.open.remove(&id).expect("it was waited for");
        if matches!(result, Ok(_) | Err(RequestError::NotHosted(_))) {
            self.served_at.insert(call, now);
            self.excused.remove(&call);
        }
    }

    pub(super) fn observe_snapshot(&mut self, n: usize, group: GroupId, op: &SnapshotOp) {
        if matches!(op, SnapshotOp::Write { .. } | SnapshotOp::Install { .. }) {
            self.catching_up.insert((n, Service::Write(group.0)));
        }
    }

    /// Subtracts the current round from the outages of those that have received a part of a snapshot in it. That at
    /// most doubles the allowed outage, so snapshots without end still fail.
    fn end_round(&mut self, now: Nanos) {
        for call in std::mem::take(&mut self.catching_up) {
            let excused = self.excused.entry(call).or_default();
            if *excused < OUTAGE_MAX {
                *excused = excused.after(ROUND);
                self.served_at.entry(call).and_modify(|at| *at = at.after(ROUND).min(now));
            }
        }
    }
}

impl Simulation {
    /// `all` are the members that run. The degraded one leads group 0, if any member does.
    pub(super) fn degrade_one_member(&mut self, all: &[usize]) -> Result<(), String> {
        // Until a lost disk is replaced, it counts as a voter, and a quorum may need the degraded member.
        self.expect("every lost disk is replaced", Nanos::from_secs(60), |w| Ok(w.hosts_all_voters(all)))?;
        // The guarantee holds if the others are healthy. After a time of general loss, all members have high delays.
        let network = self.net.config().clone();
        self.net.set_config(NetConfig { loss: Ppm::NEVER, ..network.clone() });
        if network.loss != Ppm::NEVER {
            self.let_pass(CALM_FOR)?;
        }
        self.await_all_services(all)?;
        let Some(degraded) = all.iter().copied().find(|n| self.groups_led_by(*n).contains(&0)) else {
            self.net.set_config(network);
            return Ok(());
        };
        let kinds =
            [Degradation::HangingDisk, Degradation::SlowDisk, Degradation::LossyLinks, Degradation::FlappingLinks];
        let degradation = *self.rng.pick(&kinds).expect("four");

        let node = self.nodes[degraded].id;
        let until = self.now.after(DEGRADED_FOR);
        let span = self.rng.span(Nanos::from_millis(500), Nanos::from_millis(1_500));
        match degradation {
            Degradation::HangingDisk => self.carry_out(Fault::DelayDisk { node, delay: Nanos::MAX, until })?,
            Degradation::SlowDisk => self.carry_out(Fault::DelayDisk { node, delay: span, until })?,
            Degradation::LossyLinks => {
                let loss = Ppm(self.rng.range(20_000, 300_000) as u32);
                self.carry_out(Fault::LoseFrames { node, loss, until })?;
            }
            Degradation::FlappingLinks => {}
        }
        let calls = self.services_of(all.iter().copied().filter(|n| *n != degraded));
        self.service_checks.served_at = calls.iter().map(|call| (*call, self.now)).collect();
        while self.now.after(ROUND) < until {
            if degradation == Degradation::FlappingLinks && self.rng.coin() {
                let fault = if self.rng.coin() { Fault::Heal } else { Fault::Partition(Topology::Isolate(node)) };
                self.carry_out(fault)?;
            }
            self.check_services(&calls)
                .map_err(|error| format!("{error}, during {degradation:?} of {}", self.nodes[degraded].name))?;
        }

        let led = self.groups_led_by(degraded);
        if degradation == Degradation::HangingDisk && !led.is_empty() {
            return Err(format!("{} still leads {led:?}, although its disk hangs", self.nodes[degraded].name));
        }
        self.counters.hit("served despite a degraded member");
        self.carry_out(Fault::Heal)?;
        self.net.set_config(network);
        self.expect("the degraded member serves again", Nanos::from_secs(30), |w| w.each_answers(all))
    }

    /// Whether every voter that the members `all` know of, in any group, is one of them.
    pub(super) fn hosts_all_voters(&self, all: &[usize]) -> bool {
        let is_hosted = |disk: NodeId| all.iter().any(|n| self.nodes[*n].id == disk);
        all.iter().flat_map(|n| &self.nodes[*n].member).all(|member| {
            let mut rows = member.placement().rows.values();
            member.view().is_none_or(|view| view.config.voters.union(&view.config.outgoing).copied().all(is_hosted))
                && rows.all(|row| row.voters().all(is_hosted))
        })
    }

    fn services_of(&self, members: impl Iterator<Item = usize>) -> Vec<(usize, Service)> {
        let services = |n: usize| {
            let hosted = self.groups().into_iter().filter(move |group| group.0 == 0 || self.nodes[n].hosts(*group));
            hosted.map(|group| Service::Write(group.0)).chain([Service::Renewal]).map(move |service| (n, service))
        };
        members.flat_map(services).collect()
    }

    /// Waits until each member has caught up in each group. One that still needs a snapshot would be a second degraded
    /// member.
    pub(super) fn await_all_services(&mut self, all: &[usize]) -> Result<(), String> {
        let calls = self.services_of(all.iter().copied());
        let end = self.now.after(CATCH_UP_MAX);
        while let Some((n, service)) = calls.iter().find(|call| !self.service_checks.served_at.contains_key(call)) {
            if self.now > end {
                return Err(format!(
                    "{} does not serve {service:?}, although no member is degraded",
                    self.nodes[*n].name
                ));
            }
            self.call_each(&calls)?;
        }
        Ok(())
    }

    /// Fails if a service has been unavailable for too long. Otherwise requests each again.
    fn check_services(&mut self, calls: &[(usize, Service)]) -> Result<(), String> {
        match calls.iter().find(|call| self.now.since(self.service_checks.served_at[call]) > OUTAGE_MAX) {
            Some((n, service)) => Err(format!("{} has not served {service:?} for {OUTAGE_MAX:?}", self.nodes[*n].name)),
            None => self.call_each(calls),
        }
    }

    /// Makes each call once, and lets a round pass.
    fn call_each(&mut self, calls: &[(usize, Service)]) -> Result<(), String> {
        for &(n, service) in calls {
            self.next_request += 1;
            let id = RequestId(self.next_request);
            self.service_checks.open.insert(id, (n, service));
            let call = match service {
                Service::Write(group) => Call::Probe { group },
                Service::Renewal => Call::leader_request::<kv::KvStore>(&kv::Request::keep_alive(-1)),
            };
            self.input(n, MachineInput::Request(Request::call(id, call)))?;
        }
        self.let_pass(ROUND)?;
        self.service_checks.end_round(self.now);
        Ok(())
    }

    pub(super) fn let_pass(&mut self, span: Nanos) -> Result<(), String> {
        let end = self.now.after(span);
        while self.now < end {
            self.turn()?;
        }
        Ok(())
    }

    pub(super) fn groups_led_by(&self, n: usize) -> Vec<u32> {
        let views = self.nodes[n].member.iter().flat_map(|member| member.views());
        views.filter(|(_, view)| view.role == Role::Leader).map(|(group, _)| group.0).collect()
    }
}

/// The members' average delays fall to a quarter in this time.
pub(super) const CALM_FOR: Nanos = Nanos::from_secs(6);
const CATCH_UP_MAX: Nanos = Nanos::from_secs(30);
const DEGRADED_FOR: Nanos = Nanos::from_secs(8);
const ROUND: Nanos = Nanos::from_millis(200);
const OUTAGE_MAX: Nanos = Nanos::from_secs(3);
