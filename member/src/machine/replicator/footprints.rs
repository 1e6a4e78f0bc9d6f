//! Exchanges [footprints](crate::limits::footprint) with the peers, and gives each local group its allowance.
//!
//! The state machine reports the footprints of the groups that this member leads, and they travel in its status. A
//! review turns the latest figures into allowances for the stores and a ledger for the planner.
//!
//! 1. A figure counts until another replaces it, even if its sender is silent. Its group or member still has the data.
//! 2. A change that could matter to another leader is reviewed and sent immediately. Any other waits for a moment.

use std::collections::BTreeMap;

use triune_transport::{GroupId, Nanos, NodeId};

use super::Replicator;
use crate::limits::footprint::{Allowance, Footprint, FootprintLimit, Ledger};
use crate::machine::peer_status::GroupFootprint;
use crate::machine::queues::{ToFrontend, ToGroup, Turn};

#[derive(Debug, Default)]
pub(super) struct Footprints {
    /// The groups that this member leads.
    own: BTreeMap<GroupId, GroupFootprint>,
    /// `own`, as it was in the last status to all peers.
    sent: BTreeMap<GroupId, GroupFootprint>,
    /// The last report of any other leader, or of an earlier term here, with the time of its arrival.
    received: BTreeMap<GroupId, (GroupFootprint, Nanos)>,
    pub(super) own_limit: Option<FootprintLimit>,
    peer_limits: BTreeMap<NodeId, FootprintLimit>,
    /// What the local groups were last notified of.
    allowances: BTreeMap<GroupId, Allowance>,
    /// The drift of `own` from `sent` that cannot wait. `None` while no limit is shared.
    drift_bytes_max: Option<u64>,
    /// Whether any group had to evict at the last review. Ranks cannot wait then.
    is_evicting: bool,
    /// Whether the peers need a status in this turn.
    pub(super) is_urgent: bool,
    pub(super) review_at: Option<Nanos>,
}

impl Footprints {
    /// Handles the footprint of a group that this member leads, or `None` when its term has ended.
    pub(super) fn on_own(&mut self, now: Nanos, group: GroupId, report: Option<GroupFootprint>) {
        let Some(report) = report else {
            if let Some(last) = self.own.remove(&group) {
                self.on_report(now, last);
            }
            return self.schedule(now);
        };
        let previous = self.own.insert(group, report);
        let has_new_rank = previous.is_some_and(|it| it.footprint.eviction_rank != report.footprint.eviction_rank);
        self.is_urgent |= previous.is_none() || (has_new_rank && self.is_evicting) || self.has_drifted();
        self.schedule(if self.is_urgent { now } else { now.after(REVIEW_DELAY) });
    }

    pub(super) fn on_own_limit(&mut self, now: Nanos, limit: FootprintLimit) {
        self.own_limit = Some(limit);
        self.is_urgent = true;
        self.schedule(now);
    }

    pub(super) fn on_peer_limit(&mut self, now: Nanos, peer: NodeId, limit: FootprintLimit) {
        if self.peer_limits.insert(peer, limit) != Some(limit) {
            self.schedule(now);
        }
    }

    /// Records the report of a group's leader, unless that of a later term is recent. An old one never takes precedence,
    /// because a forced recovery can lower the term.
    pub(super) fn on_report(&mut self, now: Nanos, report: GroupFootprint) {
        let group = GroupId(report.group);
        let recent = self.recent(now, group);
        if recent.is_some_and(|last| last.epoch > report.epoch) {
            return;
        }
        self.received.insert(group, (report, now));
        if recent != Some(report) {
            self.schedule(now);
        }
    }

    /// Records that the group's replica here was opened, closed or erased. A new one does not lead, and has no allowance.
    pub(super) fn on_replica_changed(&mut self, now: Nanos, group: GroupId) {
        self.allowances.remove(&group);
        self.on_own(now, group, None);
    }

    pub(super) fn schedule(&mut self, at: Nanos) {
        self.review_at = Some(self.review_at.map_or(at, |old| old.min(at)));
    }

    pub(super) fn reports(&self) -> Vec<GroupFootprint> {
        self.own.values().copied().collect()
    }

    /// Records that all peers get [`Self::reports`].
    pub(super) fn on_broadcast(&mut self) {
        self.is_urgent = false;
        if self.sent != self.own {
            self.sent.clone_from(&self.own);
        }
    }

    fn recent(&self, now: Nanos, group: GroupId) -> Option<GroupFootprint> {
        self.received.get(&group).filter(|(_, at)| now.since(*at) < REPORT_LIFE).map(|(report, _)| *report)
    }

    fn has_drifted(&self) -> bool {
        let drift = |(group, own): (&GroupId, &GroupFootprint)| {
            let sent = self.sent.get(group).map(|sent| sent.footprint).unwrap_or_default();
            let Footprint { bytes, .. } = own.footprint;
            bytes.abs_diff(sent.bytes).max(own.footprint.pinned_bytes().abs_diff(sent.pinned_bytes()))
        };
        self.drift_bytes_max.is_some_and(|max| self.own.iter().map(drift).sum::<u64>() > max)
    }

    fn ledger(&self, node: NodeId) -> Ledger {
        let received = self.received.iter().map(|(group, (report, _))| (*group, report.footprint));
        let own = self.own.iter().map(|(group, report)| (*group, report.footprint));

        let own_limit = self.own_limit.map(|limit| (node, limit));
        let limits = own_limit.into_iter().chain(self.peer_limits.iter().map(|(peer, limit)| (*peer, *limit)));
        // A member that has just restarted may report a much lower limit. Its groups must not evict for that.
        let cluster_wide = limits.clone().map(|(_, limit)| limit).find(|limit| limit.is_cluster_wide);
        let limits = limits.map(|(member, limit)| (member, cluster_wide.unwrap_or(limit).bytes));
        Ledger { groups: received.chain(own).collect(), limits: limits.filter(|(_, bytes)| *bytes > 0).collect() }
    }
}

impl Replicator {
    /// Runs a review, if one is due.
    pub(super) fn review_footprints(&mut self, turn: &mut Turn<'_>) {
        let now = turn.now;
        if self.footprints.review_at.take_if(|at| *at <= now).is_none() {
            return;
        }
        let table = &self.placement.table;
        let footprints = &mut self.footprints;
        // That drops the members that were removed, and those that have no data group while they are down.
        footprints.peer_limits.retain(|peer, _| self.links.contains_key(peer) || table.names(*peer));
        let ledger = footprints.ledger(self.node);
        if !ledger.is_shared() {
            return;
        }

        let has_leader = |group| footprints.own.contains_key(&group) || footprints.recent(now, group).is_some();
        let all = ledger.allowances(table, has_leader);
        footprints.is_evicting = all.values().any(|allowance| allowance.evict_to_bytes.is_some());
        footprints.drift_bytes_max = ledger.limits.values().min().map(|limit| limit / DRIFT_PARTS);
        if footprints.is_evicting {
            // The group whose turn it is may have lost its leader.
            footprints.schedule(now.after(REVIEW_DELAY));
        }

        for group in self.slots.keys() {
            let mut allowance = all.get(group).copied().unwrap_or_default();
            // A follower needs only the bound, for the first writes after an election.
            allowance.evict_to_bytes.take_if(|_| !footprints.own.contains_key(group));
            if footprints.allowances.insert(*group, allowance).unwrap_or_default() != allowance {
                turn.push_group(*group, ToGroup::Allowance(allowance));
            }
        }
        turn.queues.frontend.push_back(ToFrontend::Footprints(ledger));
    }
}

/// A member's reports lag by at most one part in this many of the lowest limit.
const DRIFT_PARTS: u64 = 128;
const REVIEW_DELAY: Nanos = Nanos::from_millis(250);
/// A group whose leader has not reported for this long is not expected to evict. An election is quicker.
const REPORT_LIFE: Nanos = Nanos::from_secs(3);
