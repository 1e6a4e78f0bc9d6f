//! The data groups: starting their replicas, spreading their leaders, and changing their configurations.
//!
//! A group's goal is the configuration that its row in the [placement table](crate::placement) requires.
//!
//! - **Configuration.** A group's leader moves it, one step at a time, to the voters of its row.
//! - **Leader balancing.** A leader transfers its leadership to the first fit member of its row. At shutdown a member
//!   transfers all. A member that was recently slow or down gets a group only from a leader that must step down
//!   (`health.rs`).
//! - **Priorities.** Only the fit voters with the highest election priority take part in that. One with a lower
//!   priority may be so distant that the archive gets no [cut](crate::format::cut) while it leads a group.
//! - **Outdated tables.** Each move writes the index of its row into the group's log, as `table_index_min`. A leader that
//!   has applied less of group 0 does not change the configuration, so an outdated table cannot revert the move.
//!
//! A review compares each group that this member leads with its goal, and requests the next step. It runs only after a
//! change and while work remains, so an idle cluster has no timer here.
//!
//! `aliases` has the IDs of a group's replicas, `pacing` throttles its copies, and `closing` stops a replica.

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
use crate::machine::data_log::DataLog;
use crate::machine::protocols::Protocols;
use crate::machine::queues::{ToPipeline, Turn};
use crate::placement;

/// What the replicas of the data groups are made from.
pub(crate) struct Factory {
    pub(crate) protocols: Protocols,
    /// Whether a store serves under the leader's lease, and so needs a handover before a planned transfer.
    pub(crate) is_leased: bool,
    /// The free disk space below which a disk counts as low, up to a quarter of its size.
    pub(crate) free_bytes_min: u64,
    /// How long flushed entries are kept for lagging followers.
    pub(crate) log_keep: Nanos,
    pub(crate) archive: crate::format::cut::ArchiveMode,
    /// The settings of group 0's replica.
    pub(crate) config: Config,
    /// The logs of the data groups on this disk, whether their replicas run or not.
    pub(crate) data_logs: BTreeMap<GroupId, DataLog>,
}

/// The goals of the groups, and the progress towards them.
#[derive(Debug, Default)]
pub(crate) struct Reconciler {
    /// When the next review is due. `None` while no work remains.
    pub(crate) review_at: Option<Nanos>,
    /// The voters of group 0 that are not to leave.
    first_voters: BTreeSet<NodeId>,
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

    /// Sets the goals that follow from group 0 at `table_index`. A new table is reviewed immediately.
    pub(crate) fn set_tables(
        &mut self,
        now: Nanos,
        table_index: Index,
        first_voters: BTreeSet<NodeId>,
        table: Arc<placement::Placement>,
    ) {
        self.table_index = table_index;
        self.first_voters = first_voters;
        if table != self.table {
            self.table = table;
            self.review_at = Some(now);
        }
    }

    /// The voters that a group should have, by the IDs of their replicas.
    pub(crate) fn goal_of(&self, group: GroupId) -> Configuration {
        Configuration::of(self.table.rows.get(&group).map_or_else(|| self.first_voters.clone(), placement::Row::goal))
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
    /// Starts the replica of a data group, which votes under the ID `node`.
    pub(crate) fn open_group(
        &mut self,
        turn: &mut Turn<'_>,
        group: GroupId,
        node: NodeId,
        applied: Option<SnapshotDescriptor>,
    ) {
        let Factory { protocols, config, data_logs, .. } = &self.factory;
        let table = &self.placement.table;
        let row = table.rows.get(&group).expect("the table arrives before its groups are opened, and keeps its rows");
        // A replica that came later learns its configuration from the leader.
        let formed = Some(row.initial_configuration()).filter(|initial_members| initial_members.contains(node));
        let log = data_logs.get(&group).map(DataLog::recovered).unwrap_or_default();
        let recovered = Recovered { applied, formed, ..log };
        let written = recovered.last_seq;
        let hosted = table.data_rows().filter(|(_, row)| row.names(self.node)).count();
        let config = Config {
            group,
            node,
            // The data groups of this member share one budget for cached entries. None gets more than an eighth of it.
            cache_bytes_max: config.cache_bytes_max.min(DATA_CACHE_BYTES / hosted.max(8)).max(CACHE_BYTES_MIN),
            quiesce_after: QUIESCE_AFTER,
            // 0 turns off the replica's own rate limit. `Pacing` limits the snapshots instead.
            snapshot_bytes_per_s: 0,
            // Its timeouts and the names of its reads must differ from those of the replica that was here before.
            boot: self.rng.draw(),
            ..config.clone()
        };
        let mut aliases = Aliases::new(node, self.node);
        aliases.learn(row);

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
        let led: Vec<_> = self.data_slots().filter(|(_, slot)| slot.role.leads()).map(|(group, _)| *group).collect();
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
            if matches!(change, ConfigChange::AddLearner(_)) {
                // Drop the flushed entries, so that the new learner gets a snapshot. A snapshot is sent at a limited
                // rate, and leaves out what retention has removed. Sending the log from its start does neither.
                self.input(turn, *group, Input::ForceCompact { upto: self.retention.durable(*group) });
            }
            self.request(turn, *group, AdminOp::Change { change, context: Bytes::new() });
        }
        if unfinished {
            self.placement.review_soon(turn.now);
        }
    }

    /// Transfers a group's leadership to the first member of its target that is fit to lead.
    /// `is_changing` indicates whether its configuration has yet to change. Returns whether the row prefers another
    /// member than this one.
    fn transfer_to_preferred(&mut self, turn: &mut Turn<'_>, group: GroupId, is_changing: bool) -> bool {
        let Reconciler { table, draining, in_flight, .. } = &self.placement;
        let Some(row) = table.rows.get(&group) else { return false };
        let Some(slot) = self.slots.get(&group) else { return false };
        let View { commit, config, .. } = slot.replica.view();
        let mut ranked = Vec::from_iter(row.target());
        ranked.sort_by_key(|disk| self.availability_of(*disk).priority_penalty);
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

    /// The replicas of the data groups.
    pub(in crate::machine::replicator) fn data_slots(&self) -> impl Iterator<Item = (&GroupId, &ReplicaSlot)> {
        self.slots.iter().skip(1)
    }

    /// Sends an administrative request to the replica of a data group, unless it has one in flight.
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
