//! Groups beside group 0: opening their replicas, spreading their leaders, moving their configurations.
//!
//! Group 0's table says how many there are; each has a replica wherever group 0 has one. This file is the order
//! machine's part of it: it decides who should lead and who should vote, never what is in a log.
//!
//! - **Configuration**: the leader of a group moves it a step at a time towards what the member table wants
//!   (`reconcile`): learners come after group 0 has them, voters change before group 0 changes them.
//! - **Spread**: a member that leads two more groups than another hands some over; a member that shuts down hands over
//!   all. Nobody is told to: each looks at what it knows, and what all know is nearly equal.
//! - **Fence**: before group 0 removes a disk, its leader writes its applied index into every other group's log
//!   ([`super::command::ProbeOp::table_index_min`]). A leader that has applied less of group 0 does not change the
//!   configuration, so an outdated member table cannot make that disk a voter again.
//!
//! 1. Looked at only after something changed, and again every [`TEND_EVERY`] while something is left to do: a cluster
//!    at rest has no timer here.
//! 2. One request per group is out at a time.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use bytes::{Bytes, BytesMut};
use triune_consensus::{
    AdminId, AdminOp, Config, ConfigChange, Configuration, Index, Input, MachineEffect, RecoverError, Recovered, Role,
    SnapshotMark,
};
use triune_transport::{Channel, GroupId, Nanos, NodeId};

use super::api::GroupStatus;
use super::command::Command;
use super::forward::put_command;
use super::order::{Chair, Effects, Order, Replica};
use super::queues::{Queues, ToEdge};

/// Makes a replica from what its disk held.
pub(super) type MakeSeat = dyn Fn(Config, Nanos, Recovered) -> Result<Box<dyn Replica>, RecoverError> + Send;

/// What the replicas of groups beside 0 are made from, once group 0's table says that there are any.
pub(super) struct Dormant {
    pub(super) make: Box<MakeSeat>,
    /// How group 0's replica behaves.
    pub(super) config: Config,
    /// What the log held of each.
    pub(super) streams: BTreeMap<GroupId, Recovered>,
    /// The configuration the cluster was formed with, where this disk was there.
    pub(super) formed: Option<Configuration>,
}

/// What is known of the work on groups beside 0.
#[derive(Debug, Default)]
pub(super) struct Tending {
    /// When it is looked at next.
    at: Option<Nanos>,
    /// The configuration all groups beside 0 should have.
    target: Arc<Configuration>,
    /// The index of group 0 that `target` follows from.
    pub(super) table_index: Index,
    /// Requests that are out.
    asked: BTreeMap<GroupId, AdminId>,
    next: u64,
    draining: bool,
    /// How many groups this member leads, as the edge was told.
    led: usize,
}

impl Order {
    /// Opens the replicas of groups that exist now and have none here.
    pub(super) fn open_groups(
        &mut self,
        now: Nanos,
        marks: Vec<(GroupId, Option<SnapshotMark>)>,
        queues: &mut Queues,
        out: &mut Effects,
    ) -> Result<(), (GroupId, RecoverError)> {
        for (group, applied) in marks {
            if self.has(group) {
                continue;
            }
            let recovered = self.dormant.streams.remove(&group).unwrap_or_default();
            let recovered = Recovered { applied, formed: self.dormant.formed.clone(), ..recovered };
            let config = light_config(group, &self.dormant.config);
            let seat = (self.dormant.make)(config, now, recovered).map_err(|error| (group, error))?;
            self.seat(group, seat);
            for (peer, session) in self.links.clone() {
                self.input(now, group, Input::Link { peer, session, up: true }, queues, out);
            }
        }
        Ok(())
    }

    pub(super) const fn tend_at(&self) -> Option<Nanos> {
        self.tending.at
    }

    /// Something changed that may make work.
    pub(super) fn tend_soon(&mut self, now: Nanos) {
        let wait = if self.tending.draining { DRAIN_EVERY } else { TEND_EVERY };
        self.tending.at.get_or_insert(now.after(wait));
    }

    /// The groups beside 0 should have this configuration from here on.
    pub(super) fn on_placement(&mut self, now: Nanos, index: Index, config: Arc<Configuration>) {
        self.tending.table_index = index;
        if *config != *self.tending.target {
            self.tending.target = config;
            self.tending.at = Some(now);
        }
    }

    /// The member shuts down: all groups are handed over.
    pub(super) fn on_drain(&mut self, now: Nanos) {
        self.tending.draining = true;
        self.tending.at = Some(now);
    }

    /// A group's role changed here.
    pub(super) fn on_light_role(&mut self, now: Nanos, queues: &mut Queues) {
        let led = self.led().len();
        if std::mem::replace(&mut self.tending.led, led) != led {
            queues.edge.push_back(ToEdge::GroupsLed(led));
        }
        self.tend_soon(now);
    }

    /// A request for a group came to its end; what it did not reach is asked for again.
    pub(super) fn on_light_admin(&mut self, now: Nanos, group: GroupId, id: AdminId) {
        self.tending.asked.retain(|of, asked| *of != group || *asked != id);
        let soon = now.after(STEP_EVERY);
        self.tending.at = Some(self.tending.at.map_or(soon, |at| at.min(soon)));
    }

    /// Hands commands of the own door to the leader of their group, if it is another member.
    pub(super) fn pass_on(&self, leader: NodeId, command: &Command, out: &mut Effects) {
        let mut buf = BytesMut::new();
        put_command(&mut buf, GroupId(0), &command.envelope, &command.head, &command.sections);
        out.push(MachineEffect::Send { to: leader, channel: Channel::Forward, frame: buf.freeze() });
    }

    /// What everybody may know of this member's replicas.
    pub(super) fn group_statuses(&self) -> Vec<GroupStatus> {
        let status = |(group, role, seat): (GroupId, _, &dyn Replica)| {
            let super::queues::RoleNow { role, leader, epoch, last: _ } = role;
            let view = seat.view();
            GroupStatus {
                group: group.0,
                role,
                leader: 0,
                leader_disk: leader.map_or(0, |node| node.0),
                term: epoch.0,
                commit: view.commit.0,
                applied: view.applied.0,
                voters: view.config.voters.len(),
                asleep: seat.is_asleep(),
                digest: 0,
            }
        };
        self.each_replica().map(status).collect()
    }

    /// Looks at what is left to do, and asks for some of it.
    pub(super) fn tend(&mut self, now: Nanos, queues: &mut Queues, out: &mut Effects) {
        if self.tending.at.is_none_or(|at| now < at) {
            return;
        }
        self.tending.at = None;
        let led = self.led();
        let mut left = false;
        for group in &led {
            if let Some(change) = self.next_step(*group) {
                left = true;
                if !self.may_change(*group) {
                    continue;
                }
                self.ask(now, *group, AdminOp::Change { change, context: Bytes::new() }, queues, out);
            }
        }
        for (group, to) in self.handovers(&led) {
            left = true;
            self.ask(now, group, AdminOp::Transfer { to: Some(to) }, queues, out);
        }
        if left || (self.tending.draining && !self.led().is_empty()) {
            self.tend_soon(now);
        }
    }

    fn ask(&mut self, now: Nanos, group: GroupId, op: AdminOp, queues: &mut Queues, out: &mut Effects) {
        if self.tending.asked.contains_key(&group) {
            return;
        }
        self.tending.next += 1;
        let id = AdminId(self.tending.next);
        self.tending.asked.insert(group, id);
        self.input(now, group, Input::Admin { id, op }, queues, out);
    }

    /// The groups beside 0 that this member leads.
    fn led(&self) -> Vec<GroupId> {
        let leads = self.each_replica().filter(|(group, role, _)| *group != GroupId(0) && role.role == Role::Leader);
        leads.map(|(group, ..)| group).collect()
    }

    fn next_step(&self, group: GroupId) -> Option<ConfigChange> {
        step_towards(&self.view_of(group)?.config, &self.tending.target)
    }

    /// Whether what this member knows of group 0 is new enough to change the configuration of a group that it leads. It
    /// must have applied all that earlier leaders wrote: that may demand more than is known yet.
    fn may_change(&self, group: GroupId) -> bool {
        let enough = |chair: &Chair| {
            chair.seat.view().applied >= chair.role.last && self.tending.table_index >= chair.table_index_min
        };
        self.chairs.get(&group).is_some_and(enough)
    }

    /// Which groups this member should hand over now, and to whom.
    fn handovers(&self, led: &[GroupId]) -> Vec<(GroupId, NodeId)> {
        let mut leads: BTreeMap<NodeId, usize> = BTreeMap::new();
        for (_, role, _) in self.each_replica().filter(|(group, ..)| *group != GroupId(0)) {
            if let Some(leader) = role.leader {
                *leads.entry(leader).or_default() += 1;
            }
        }
        let here = |node: &NodeId| *node != self.node() && self.links.contains_key(node);
        let mut others: Vec<(usize, NodeId)> = self
            .tending
            .target
            .voters
            .iter()
            .copied()
            .filter(here)
            .map(|node| (leads.get(&node).copied().unwrap_or(0), node))
            .collect();
        let mut mine = led.len();
        let mut moves = Vec::new();
        for group in led.iter().rev().filter(|group| !self.tending.asked.contains_key(group)) {
            let Some(least) = others.iter_mut().min() else { break };
            if moves.len() >= MOVES_MAX || (!self.tending.draining && mine < least.0 + 2) {
                break;
            }
            moves.push((*group, least.1));
            least.0 += 1;
            mine -= 1;
        }
        moves
    }
}

/// How a replica of a light group behaves: as group 0's, but that it keeps no log for followers that lag (the state is
/// one row, a snapshot is smaller than the log) and little in memory, and that it sleeps when it is idle. Group 0
/// never does: its heartbeats are what everybody waits for, and one group costs nothing.
fn light_config(group: GroupId, like: &Config) -> Config {
    Config { group, keep_entries: 0, cache_bytes_max: CACHE_BYTES, sleep_after: SLEEP_AFTER, ..like.clone() }
}

/// The next change on the way from one configuration to another; `None`: there, or one is under way.
fn step_towards(from: &Configuration, to: &Configuration) -> Option<ConfigChange> {
    if from.is_joint() || to.voters.is_empty() || from.voters.is_empty() {
        return None;
    }
    let members = to.members();
    if let Some(new) = members.iter().find(|node| !from.contains(**node)) {
        return Some(ConfigChange::AddLearner(*new));
    }
    let gone = from.voters.difference(&to.voters).next().copied();
    let coming: BTreeSet<NodeId> = from.learners.intersection(&to.voters).copied().collect();
    match (gone, coming.first().copied()) {
        (Some(old), Some(new)) => Some(ConfigChange::Replace { old, new }),
        (None, Some(new)) => Some(ConfigChange::Promote(new)),
        (Some(old), None) => Some(ConfigChange::Remove(old)),
        (None, None) => from.learners.difference(&members).next().map(|node| ConfigChange::Remove(*node)),
    }
}

/// How often what is left to do is looked at.
const TEND_EVERY: Nanos = Nanos::from_secs(1);
/// The same after a request came to its end.
const STEP_EVERY: Nanos = Nanos::from_millis(200);
/// The same while the member shuts down.
const DRAIN_EVERY: Nanos = Nanos::from_millis(100);
/// Groups handed over at one look.
const MOVES_MAX: usize = 16;
/// Heartbeats of idleness before a group goes to sleep.
const SLEEP_AFTER: u32 = 10;
/// Entries of a light group kept in memory.
const CACHE_BYTES: usize = 64 << 10;

#[cfg(test)]
mod tests {
    use super::*;

    fn config(voters: &[u64], learners: &[u64]) -> Configuration {
        let set = |ids: &[u64]| ids.iter().copied().map(NodeId).collect();
        Configuration { voters: set(voters), learners: set(learners), ..Configuration::default() }
    }

    /// Carries the changes out until there is none; their number.
    fn walk(mut from: Configuration, to: &Configuration) -> usize {
        for steps in 0..20 {
            match step_towards(&from, to) {
                None => {
                    assert_eq!(&from, to);
                    return steps;
                }
                Some(ConfigChange::AddLearner(node)) => assert!(from.learners.insert(node)),
                Some(ConfigChange::Promote(node)) => {
                    assert!(from.learners.remove(&node) && from.voters.insert(node));
                }
                Some(ConfigChange::Remove(node)) => assert!(from.voters.remove(&node) || from.learners.remove(&node)),
                Some(ConfigChange::Replace { old, new }) => {
                    assert!(from.voters.remove(&old) && from.learners.remove(&new) && from.voters.insert(new));
                }
                Some(other) => panic!("{other:?}"),
            }
            assert!(!from.voters.is_empty());
        }
        panic!("it never arrives")
    }

    #[test]
    fn every_configuration_is_reached_one_allowed_step_at_a_time() {
        let same = config(&[1, 2, 3], &[]);
        for (from, to, steps) in [
            (same.clone(), same.clone(), 0),
            (same.clone(), config(&[1, 2, 3], &[4]), 1),
            (same.clone(), config(&[1, 2, 3, 4], &[]), 2),
            (same.clone(), config(&[1, 2, 4], &[]), 2),
            (same.clone(), config(&[1, 2], &[]), 1),
            (same.clone(), config(&[4, 5, 6], &[]), 6),
            (config(&[1, 2], &[3]), config(&[1, 2], &[]), 1),
            (same, config(&[1, 2], &[3]), 2),
        ] {
            assert_eq!(walk(from.clone(), &to), steps, "{from:?} to {to:?}");
        }
    }
}
