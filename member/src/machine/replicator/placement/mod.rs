//! The groups other than 0: starting their replicas, spreading their leaders, and changing their configurations.
//!
//! A group's goal is the configuration that the member table and the [placement table](crate::placement) require.
//!
//! - **Configuration.** A group's leader moves it, one step at a time, to the voters of its row. In a global group, all
//!   other members are learners.
//! - **Leader balancing.** A leader transfers its leadership to the first fit member of its row. Without data groups
//!   the rows have no order, and a member that leads two more groups than another transfers some. Group 0 counts, but
//!   is not moved. At shutdown a member transfers all. A member that was recently slow or down gets a group only from a
//!   leader that must step down (`health.rs`).
//! - **Priorities.** Only the fit voters with the highest election priority take part in that. One with a lower
//!   priority may be so distant that the archive gets no [cut](crate::cut) while it leads a group.
//! - **Outdated tables.** Each move writes the index of its row into the group's log, as `table_index_min`. A leader that
//!   has applied less of group 0 does not change the configuration, so an outdated table cannot revert the move.
//!
//! A review compares each group that this member leads with its goal, and requests the next step. It runs only after a
//! change and while work remains, so an idle cluster has no timer here.
//!
//! A data group needs more: `aliases` for the IDs of its replicas, `pacing` for its copies, and `closing` for its end.

mod aliases;
mod closing;
mod pacing;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use bytes::Bytes;
use triune_consensus::{
    AdminId, AdminOp, Config, ConfigChange, Configuration, Index, Input, RecoverError, Recovered, SnapshotDescriptor,
    View,
};
use triune_transport::{GroupId, Nanos, NodeId};

pub(super) use self::aliases::Aliases;
pub(super) use self::pacing::Pacing;
use super::health::Fitness;
use super::{ReplicaSlot, Replicator};
use crate::error::Fatal;
use crate::ids::is_data_group;
use crate::machine::data_log::DataLog;
use crate::machine::queues::{ToPipeline, Turn};
use crate::placement;
use crate::protocols::Protocols;

/// What the replicas of the other groups are made from.
pub(crate) struct Factory {
    /// The number of global groups, including group 0.
    pub(crate) groups: u32,
    pub(crate) protocols: Protocols,
    /// The groups below this number have a leader with data outside the log, which is copied before a planned transfer.
    pub(crate) leased_groups: u32,
    /// The free disk space below which a disk counts as low, up to a quarter of its size.
    pub(crate) free_bytes_min: u64,
    /// How long flushed entries are kept for lagging followers.
    pub(crate) log_keep: Nanos,
    pub(crate) archive: crate::cut::ArchiveMode,
    /// The settings of group 0's replica.
    pub(crate) config: Config,
    /// The logs of the global groups that have no running replica yet.
    pub(crate) streams: BTreeMap<GroupId, Recovered>,
    /// The logs of the data groups on this disk, whether their replicas run or not.
    pub(crate) data_logs: BTreeMap<GroupId, DataLog>,
    /// The initial configuration. `None` on a disk that joined later.
    pub(crate) formed: Option<Configuration>,
}

/// The goals of the groups, and the progress towards them.
#[derive(Debug, Default)]
pub(crate) struct Reconciler {
    /// When the next review is due. `None` while no work remains.
    pub(crate) review_at: Option<Nanos>,
    /// The configuration that follows from the member table at `table_index`. It has every member of a global group.
    default_goal: Arc<Configuration>,
    /// The placement table.
    pub(crate) table: Arc<placement::Placement>,
    /// This member's applied index in group 0.
    pub(crate) table_index: Index,
    /// The administrative request in flight for each group. There is at most one.
    pub(crate) in_flight: BTreeMap<GroupId, AdminId>,
    last_admin: u64,
    /// Whether this member is shutting down.
    pub(crate) draining: bool,
}

impl Reconciler {
    pub(crate) fn review_soon(&mut self, now: Nanos) {
        self.review_at.get_or_insert(now.after(if self.draining { DRAIN_EVERY } else { REVIEW_EVERY }));
    }

    /// Sets the goals that follow from group 0 at `table_index`. If they have changed, a review is due immediately.
    pub(crate) fn set_tables(
        &mut self,
        now: Nanos,
        table_index: Index,
        default_goal: Arc<Configuration>,
        table: Arc<placement::Placement>,
    ) {
        self.table_index = table_index;
        if default_goal != self.default_goal || table != self.table {
            self.default_goal = default_goal;
            self.table = table;
            self.review_at = Some(now);
        }
    }

    /// The configuration that a group should have.
    pub(crate) fn goal_of(&self, group: GroupId) -> Arc<Configuration> {
        let Some(row) = self.table.rows.get(&group) else { return Arc::clone(&self.default_goal) };
        let mut goal = Configuration::of(row.goal());
        // Every member has a replica of a global group.
        if !is_data_group(group) {
            goal.learners = &self.default_goal.members() - &goal.voters;
        }
        Arc::new(goal)
    }

    pub(crate) const fn begin_drain(&mut self, now: Nanos) {
        self.draining = true;
        self.review_at = Some(now);
    }

    /// A request has completed. If it failed, the next review retries it.
    pub(crate) fn on_done(&mut self, now: Nanos, group: GroupId, id: AdminId) {
        if self.in_flight.get(&group) == Some(&id) {
            self.in_flight.remove(&group);
        }
        let soon = now.after(STEP_EVERY);
        self.review_at = Some(self.review_at.map_or(soon, |at| at.min(soon)));
    }
}

impl Replicator {
    /// Starts a replica that votes under the ID `node`.
    pub(crate) fn open_group(
        &mut self,
        turn: &mut Turn<'_>,
        group: GroupId,
        node: NodeId,
        applied: Option<SnapshotDescriptor>,
    ) {
        let Factory { groups, protocols, config, streams, data_logs, formed, .. } = &mut self.factory;
        let log = streams.remove(&group).or_else(|| data_logs.get(&group).map(DataLog::recovered));
        let mut recovered = Recovered { applied, formed: formed.clone(), ..log.unwrap_or_default() };
        let written = recovered.last_seq;
        let cache_bytes_max = (config.cache_bytes_max / *groups as usize).max(CACHE_BYTES_MIN);
        let mut config = Config { group, node, cache_bytes_max, quiesce_after: QUIESCE_AFTER, ..config.clone() };

        let mut aliases = Aliases::default();
        if is_data_group(group)
            && let Some(row) = self.placement.table.rows.get(&group)
        {
            // A replica that came later learns its configuration from the leader.
            recovered.formed =
                Some(row.initial_configuration()).filter(|initial_members| initial_members.contains(node));
            // The data groups of this member share one budget for cached entries. None gets more than an eighth of it.
            let hosted = self.placement.table.data_rows().filter(|(_, row)| row.names(self.node)).count();
            config.cache_bytes_max = cache_bytes_max.min(DATA_CACHE_BYTES / hosted.max(8));
            // 0 turns off the replica's own rate limit. `Pacing` limits the snapshots instead.
            config.snapshot_bytes_per_s = 0;
            // Its timeouts and the names of its reads must differ from those of the replica that was here before.
            config.boot = self.rng.draw();
            aliases = Aliases::new(node, self.node);
            aliases.learn(row);
        }

        match protocols.of(group).recover(config, turn.now, recovered) {
            Ok(replica) => {
                if replica.has_lost_state() {
                    turn.push_pipeline(group, ToPipeline::StateLost);
                }
                self.insert(group, replica, aliases, written);
            }
            Err(error) => {
                tracing::error!(%group, %error, "cannot rebuild the replica from the on-disk log");
                let is_faulty = matches!(error, RecoverError::Faulty { .. });
                self.fatal.get_or_insert(if is_faulty { Fatal::Faulty(group) } else { Fatal::LogLost(group) });
            }
        }
        // The replica has missed the opening of these links.
        for (peer, session) in self.links.clone() {
            self.input_about(turn, group, peer, |peer| Input::Link { peer, session, up: true });
        }
    }

    /// Runs a review, if one is due.
    pub(crate) fn review_placement(&mut self, turn: &mut Turn<'_>) {
        if self.placement.review_at.is_none_or(|at| turn.now < at) {
            return;
        }
        self.placement.review_at = None;
        let led: Vec<_> = self.other_slots().filter(|(_, slot)| slot.role.leads()).map(|(group, _)| *group).collect();
        let mut unfinished = self.placement.draining && !led.is_empty();
        for group in &led {
            let Some(slot) = self.slots.get(group) else { continue };
            let change = step_towards(&slot.replica.view().config, &self.placement.goal_of(*group));
            let may_change = self.may_change(slot);
            let prefers_another = self.transfer_to_preferred(turn, *group, change.is_some());
            if prefers_another || change.is_some() {
                unfinished = true;
            }
            let Some(change) = change else { continue };
            if !may_change {
                continue;
            }
            if is_data_group(*group) && matches!(change, ConfigChange::AddLearner(_)) {
                // Drop the flushed entries, so that the new learner gets a snapshot. A snapshot is sent at a limited
                // rate, and leaves out what retention has removed. Sending the log from its start does neither.
                self.input(turn, *group, Input::ForceCompact { upto: self.retention.durable(*group) });
            }
            self.request(turn, *group, AdminOp::Change { change, context: Bytes::new() });
        }
        for (group, to) in self.balancing_transfers(&led) {
            unfinished = true;
            self.request(turn, group, AdminOp::Transfer { to: Some(to) });
        }
        if unfinished {
            self.placement.review_soon(turn.now);
        }
    }

    /// With data groups, transfers a group's leadership to the first member of its target that is fit to lead.
    /// `is_changing` indicates whether its configuration has yet to change. Returns whether the row prefers another
    /// member than this one.
    fn transfer_to_preferred(&mut self, turn: &mut Turn<'_>, group: GroupId, is_changing: bool) -> bool {
        let Reconciler { table, draining, in_flight, .. } = &self.placement;
        let Some(row) = table.rows.get(&group).filter(|_| table.has_data_groups()) else { return false };
        let Some(slot) = self.slots.get(&group) else { return false };
        let View { commit, config, .. } = slot.replica.view();
        let mut ranked = Vec::from_iter(row.target());
        ranked.sort_by_key(|disk| self.peers.placement_penalty(self.availability_of(*disk)));
        let prefers_another = ranked.first() != Some(&self.node);

        // A leader that stays yields only to the members that rank before it. At a shutdown, any voter will do.
        let must_go = *draining || row.target().all(|disk| disk != self.node);
        let preferred = ranked.into_iter().take_while(|disk| must_go || *disk != self.node);
        let fallback = config.voters.iter().filter(|_| *draining).filter_map(|replica| slot.aliases.disk_of(*replica));
        let is_available = |disk: &NodeId| self.may_lead(*disk) && !self.availability_of(*disk).is_stopping;
        let is_healthy_enough = |disk: &NodeId| match self.health.fitness(*disk) {
            Fitness::Fit => true,
            Fitness::OnProbation => must_go,
            Fitness::Unfit => *draining,
        };
        let mut disks: Vec<_> = preferred.chain(fallback).filter(is_available).filter(is_healthy_enough).collect();
        disks.sort_by_key(|disk| self.health.fitness(*disk));
        let candidates: Vec<_> = disks.into_iter().filter_map(|disk| row.replica_id(disk)).collect();

        let Some(slot) = self.slots.get_mut(&group) else { return false };
        // A transfer stops the group until its target has caught up. Under load no follower has the latest commit, so
        // it is enough to have that of the previous review.
        let needed = slot.reviewed_commit.unwrap_or(commit);
        slot.reviewed_commit = (!candidates.is_empty()).then_some(commit);
        let has_caught_up = |replica: NodeId| slot.replica.matched(replica).is_some_and(|matched| matched >= needed);
        let is_healthy = |replica: &NodeId| config.voters.contains(replica) && has_caught_up(*replica);
        let successor = candidates.into_iter().find(is_healthy);

        // A transfer would restart the copy of a move, so a leader that stays finishes the move first.
        let is_time = *draining || (turn.now >= slot.transfer_at && (must_go || !is_changing));
        if let Some(to) = successor
            && is_time
            && !in_flight.contains_key(&group)
        {
            slot.transfer_at = turn.now.after(Nanos(TRANSFER_PAUSE * self.factory.config.election_max.0));
            self.request(turn, group, AdminOp::Transfer { to: Some(to) });
        }
        prefers_another
    }

    /// The replicas of the groups other than 0.
    fn other_slots(&self) -> impl Iterator<Item = (&GroupId, &ReplicaSlot)> {
        self.slots.iter().skip(1)
    }

    /// Sends an administrative request to the replica of a group other than 0, unless it has one in flight.
    pub(crate) fn request(&mut self, turn: &mut Turn<'_>, group: GroupId, op: AdminOp) {
        if self.placement.in_flight.contains_key(&group) {
            return;
        }
        self.placement.last_admin += 1;
        let id = AdminId(self.placement.last_admin);
        self.placement.in_flight.insert(group, id);
        self.admin(turn, group, id, op);
    }

    /// Whether a review would request `change` now.
    pub(crate) fn is_due(&self, group: GroupId, change: &ConfigChange) -> bool {
        let slot = self.slots.get(&group).filter(|slot| self.may_change(slot));
        let goal = self.placement.goal_of(group);
        slot.and_then(|slot| step_towards(&slot.replica.view().config, &goal)).as_ref() == Some(change)
    }

    /// Whether this member has applied group 0 up to the group's `table_index_min`. Entries of earlier leaders can raise
    /// that, so they must be applied first.
    fn may_change(&self, slot: &ReplicaSlot) -> bool {
        slot.replica.view().applied >= slot.role.last && self.placement.table_index >= slot.table_index_min
    }

    /// Without data groups, returns the leaderships to transfer now, each with its new leader.
    fn balancing_transfers(&self, led: &[GroupId]) -> Vec<(GroupId, NodeId)> {
        let Reconciler { default_goal, table, in_flight, draining, .. } = &self.placement;
        if table.has_data_groups() {
            return Vec::new();
        }
        // A member's load is the number of groups that it leads.
        let load = |node| self.slots.values().filter(|slot| slot.role.leader == Some(node)).count();
        let peers = default_goal.voters.iter().copied().filter(|node| *node != self.node && self.may_lead(*node));
        // At a shutdown, the best that there is will do.
        let best = peers.clone().map(|node| self.health.fitness(node)).min().filter(|_| *draining);
        let peers = peers.filter(|node| self.health.fitness(*node) == best.unwrap_or(Fitness::Fit));
        let penalty = |node| self.peers.placement_penalty(self.availability_of(node));
        let Some(penalty_min) = peers.clone().map(penalty).min() else { return Vec::new() };
        if penalty(self.node) < penalty_min && !draining {
            return Vec::new();
        }
        let must_go = *draining || penalty_min < penalty(self.node);
        let peers = peers.filter(|node| penalty(*node) == penalty_min);
        let mut loads: Vec<_> = peers.map(|node| (load(node), node)).collect();

        let mut transfers = Vec::new();
        for group in led.iter().rev().filter(|group| !in_flight.contains_key(group)).take(TRANSFERS_MAX) {
            let Some((least, node)) = loads.iter_mut().min() else { break };
            // With a difference of one, a transfer would only swap the two loads.
            let is_balanced = load(self.node) < *least + transfers.len() + 2;
            if is_balanced && !must_go {
                break;
            }
            transfers.push((*group, *node));
            *least += 1;
        }
        transfers
    }
}

/// The next change towards the goal, or `None` if it is reached or a change is in progress.
fn step_towards(from: &Configuration, to: &Configuration) -> Option<ConfigChange> {
    // A configuration without voters is one that this member does not know yet.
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

/// The interval between reviews of the remaining work.
const REVIEW_EVERY: Nanos = Nanos::from_secs(1);
/// The interval after a request has completed.
const STEP_EVERY: Nanos = Nanos::from_millis(200);
/// The interval during shutdown.
const DRAIN_EVERY: Nanos = Nanos::from_millis(100);
/// The limit on leadership transfers per review.
const TRANSFERS_MAX: usize = 16;
/// Heartbeats of idleness before a group quiesces.
const QUIESCE_AFTER: u32 = 10;
/// Entries of one group kept in memory, however many groups share the budget.
const CACHE_BYTES_MIN: usize = 64 << 10;
/// The entries kept in memory for all data groups of a member together.
const DATA_CACHE_BYTES: usize = 64 << 20;
/// Election timeouts between two transfers to a preferred leader. One that fails stops the group for one timeout.
const TRANSFER_PAUSE: u64 = 5;

#[cfg(test)]
mod tests {
    use super::*;

    fn config(voters: &[u64], learners: &[u64]) -> Configuration {
        let set = |ids: &[u64]| ids.iter().copied().map(NodeId).collect();
        Configuration { voters: set(voters), learners: set(learners), ..Configuration::default() }
    }

    /// Applies changes until none remain, and returns their number.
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
