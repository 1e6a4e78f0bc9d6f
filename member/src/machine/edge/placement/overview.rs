//! The cluster as the planner sees it. Group 0's leader derives the next moves from it, and any member its answers
//! about them.

use std::collections::BTreeSet;

use triune_transport::{GroupId, NodeId};

use crate::error::Refusal;
use crate::ids::FIRST_GROUP;
use crate::placement::op::{Change, Target, Targets};
use crate::placement::planner::{Group, Host, HostState, Plan, count_zones};
use crate::placement::{DATA_GROUPS_MAX, DATA_VOTERS, FIRST_DATA_GROUP, Placement, Wait};
use crate::system::op::MemberChange;
use crate::system::{Intent, MemberRecord, VOTERS_MAX};

pub(crate) struct Overview<'a> {
    pub(crate) members: &'a [MemberRecord],
    pub(crate) table: &'a Placement,
    /// The members that have started.
    pub(crate) hosts: Vec<Host>,
    pub(crate) global: Vec<Group>,
    pub(crate) data: Vec<Group>,
    /// The leader of group 0.
    pub(crate) leader: Option<NodeId>,
}

impl Overview<'_> {
    /// Returns the moves that may begin now, if there are any.
    pub(crate) fn next_moves(&self) -> Option<Change> {
        let plans = self.plans();
        let targets: Vec<_> =
            plans.iter().flat_map(|plan| plan.next_changes(INCOMING_MAX)).map(|it| self.target(it)).collect();
        (!targets.is_empty()).then_some(Change::Move(Targets(targets)))
    }

    /// Returns the groups that are to move, or to get another preferred leader.
    pub(crate) fn planned(&self) -> BTreeSet<GroupId> {
        self.plans().iter().flat_map(Plan::changes).map(|(group, _)| group).collect()
    }

    /// Group 0 gets its voters by the same rules, but one promotion or demotion at a time.
    pub(crate) fn next_vote(&self) -> Option<MemberChange> {
        if self.members.iter().any(|record| record.is_changing() && !record.is_leaving()) {
            return None;
        }
        // A voter that is leaving keeps its vote until it is drained.
        let voters = self.members.iter().filter(|record| record.is_to_vote());
        let is_full = voters.clone().count() >= VOTERS_MAX;
        let target = voters.filter(|record| record.is_started() && !record.is_leaving()).map(MemberRecord::node);
        let first = [Group { target: target.collect(), ..Group::default() }];
        let plan = Plan::new(&self.hosts, &first, VOTERS_MAX);
        let plan = if self.table.pace.is_paused { plan } else { plan.balanced(None) };
        let (([Group { target: old, .. }], (_, new)), mut records) =
            ((&first, plan.changes().next()?), self.members.iter());
        // Four voters tolerate one failure, so a demotion must not meet one.
        let is_safe = || self.hosts.iter().all(|host| host.state == HostState::Up || !old.contains(&host.disk));
        let (record, intent) = match is_full {
            false => (records.find(|it| new.contains(&it.node()) && !old.contains(&it.node()))?, Intent::Promote),
            true if old.len() == VOTERS_MAX && is_safe() => {
                (records.find(|it| old.contains(&it.node()) && !new.contains(&it.node()))?, Intent::Demote)
            }
            true => return None,
        };
        Some(MemberChange { member: record.member_id, intent: intent.into() })
    }

    /// Returns the change after which the cluster has `total` data groups.
    pub(crate) fn add_groups(&self, total: u32) -> Result<Change, Refusal> {
        if total > DATA_GROUPS_MAX {
            return Err(Refusal::Invalid(format!("a cluster has at most {DATA_GROUPS_MAX} data groups").into()));
        }
        let (first, up) = (self.table.data_groups(), self.hosts.iter().filter(|host| host.state == HostState::Up));
        if first < total && up.count() < self.hosts.len().clamp(1, DATA_VOTERS) {
            return Err(Refusal::Invalid("too few members run to hold a new group; start them first".into()));
        }
        // The groups that exist count as load, but stay where they are.
        let old = self.data.iter().map(|group| Group { is_moving: true, ..group.clone() });
        let new = (first..total).map(|n| Group { id: GroupId(FIRST_DATA_GROUP.0 + n), ..Group::default() });
        let groups: Vec<_> = old.chain(new).collect();
        let plan = Plan::new(&self.hosts, &groups, DATA_VOTERS).balanced(None);
        let new = plan.changes().filter(|(group, _)| !self.table.rows.contains_key(group));
        let mut targets: Vec<_> = new.map(|it| self.target(it)).collect();
        targets.sort_by_key(|target| target.group);
        Ok(Change::Add(Targets(targets)))
    }

    /// Returns an operator's own move.
    pub(crate) fn move_group(&self, group: GroupId, disks: &[NodeId]) -> Result<Change, Refusal> {
        let is_up = |disk: &&NodeId| self.hosts.iter().any(|host| host.disk == **disk && host.state == HostState::Up);
        let text = match self.table.rows.get(&group).map(|row| row.target().count()) {
            Some(count) if disks.len() == count && BTreeSet::from_iter(disks.iter().filter(is_up)).len() == count => {
                return Ok(Change::Move(Targets(vec![self.target((group, disks))])));
            }
            Some(count) => format!("group {group} needs {count} different members that run and are not being removed"),
            None if !self.table.is_used() => {
                "groups move only in a cluster with data groups; see `triune group add`".into()
            }
            None if group == FIRST_GROUP => "group 0 cannot be moved; the cluster chooses its voters".into(),
            None => format!("there is no group {group}; see `triune group list`"),
        };
        Err(Refusal::Invalid(text.into()))
    }

    /// Refuses the removal of a member whose data groups have nowhere to go. Members that are down count as returning.
    pub(crate) fn check_removal(&self, record: &MemberRecord) -> Result<(), Refusal> {
        let state_of = |host: &Host| match host.state {
            _ if host.disk == record.node() => HostState::Leaving,
            HostState::Leaving => HostState::Leaving,
            _ => HostState::Up,
        };
        let hosts: Vec<_> = self.hosts.iter().map(|host| Host { state: state_of(host), ..host.clone() }).collect();
        let staying = hosts.iter().filter(|host| host.state == HostState::Up).count();
        let plan = Plan::new(&hosts, &self.data, DATA_VOTERS);
        for group in self.data.iter().filter(|group| group.target.contains(&record.node()) && !record.is_leaving()) {
            let after = plan.changes().find(|(id, _)| *id == group.id).map_or(&group.target[..], |(_, disks)| disks);
            let (name, id) = (&record.name, group.id);
            let obstacle = if staying < group.target.len() {
                format!("group {id} needs {} members; add one first", group.target.len())
            } else if after.contains(&record.node()) {
                format!("no other member has room for group {id} ({} bytes); add one first, or free space", group.bytes)
            } else if count_zones(&hosts, after) < count_zones(&hosts, &group.target) {
                let zone = record.zone().unwrap_or_default();
                format!("two voters of group {id} would share a zone; first add a member with room in zone {zone}")
            } else {
                continue;
            };
            return Err(Refusal::Invalid(format!("cannot remove {name}: {obstacle}").into()));
        }
        Ok(())
    }

    /// Explains why a group that must move does not. `planned` is from [`Self::planned`].
    pub(crate) fn wait_of(&self, group: &Group, has_leader: bool, planned: &BTreeSet<GroupId>) -> Option<Wait> {
        let host = |disk: &NodeId| self.hosts.iter().find(|host| host.disk == *disk);
        let is_down =
            |disk: &&NodeId| host(disk).is_some_and(|it| matches!(it.state, HostState::Down | HostState::Lost));
        let must_go = group.target.iter().any(|disk| host(disk).is_none_or(|host| host.state == HostState::Leaving));
        let is_full = group.bytes > 0 && group.incoming.iter().filter_map(host).any(|host| host.spare_bytes == 0);
        match group.is_moving {
            true if !has_leader => Some(Wait::Leader),
            true if is_full => Some(Wait::Room),
            true => group.incoming.iter().find(is_down).copied().map(Wait::Unreachable),
            false if planned.contains(&group.id) => Some(Wait::Turn),
            false => must_go.then_some(Wait::Room),
        }
    }

    fn target(&self, (group, disks): (GroupId, &[NodeId])) -> Target {
        let version = self.table.rows.get(&group).map_or(0, |row| row.version);
        Target { group: group.0, version, disks: disks.iter().map(|disk| disk.0).collect() }
    }

    fn plans(&self) -> [Plan<'_>; 2] {
        [(&self.global, VOTERS_MAX, self.leader), (&self.data, DATA_VOTERS, None)].map(|(groups, voters, busy)| {
            let plan = Plan::new(&self.hosts, groups, voters);
            if self.table.pace.is_paused { plan } else { plan.balanced(busy) }
        })
    }
}

/// The copies that one member receives at once.
const INCOMING_MAX: usize = 2;
