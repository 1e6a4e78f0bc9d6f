//! The cluster as the planner sees it. The frontend builds an [`Overview`] whenever it needs one, and keeps none.
//!
//! Group 0's leader derives the next moves from it. Any member uses it to check an operator's request, and to explain
//! why a group waits.

use std::collections::BTreeSet;

use triune_consensus::Configuration;
use triune_transport::{GroupId, NodeId};

use crate::error::RequestError;
use crate::ids::FIRST_GROUP;
use crate::placement::op::{Change, Target, Targets};
use crate::placement::planner::{Group, Host, HostState, Plan, count_zones};
use crate::placement::voters::{self, VoterChange};
use crate::placement::{DATA_GROUPS_MAX, DATA_VOTERS, FIRST_DATA_GROUP, Placement, Wait};
use crate::system::op::MemberChange;
use crate::system::{Intent, MemberRecord};

pub(crate) struct Overview<'a> {
    pub(crate) members: &'a [MemberRecord],
    pub(crate) table: &'a Placement,
    /// The configuration of group 0.
    pub(crate) config: &'a Configuration,
    /// The members that have started, without those that an operator has added as learners.
    pub(crate) hosts: Vec<Host>,
    /// The same members for group 0, in which they count as dead sooner.
    pub(crate) first_hosts: Vec<Host>,

    /// The data groups.
    pub(crate) data: Vec<Group>,
    /// The leader of group 0.
    pub(crate) leader: Option<NodeId>,
}

impl Overview<'_> {
    /// Returns the moves that may begin now, if there are any.
    pub(crate) fn next_moves(&self) -> Option<Change> {
        let plan = self.plan();
        let targets: Vec<_> =
            plan.next_changes(INCOMING_MAX).into_iter().map(|(group, disks)| self.target(group, disks)).collect();
        (!targets.is_empty()).then_some(Change::Move(Targets(targets)))
    }

    /// Returns the groups that are to move, or to get another preferred leader.
    pub(crate) fn planned(&self) -> BTreeSet<GroupId> {
        self.plan().changes().map(|(group, _)| group).collect()
    }

    /// Returns the next promotion or demotion in group 0. They are made one at a time.
    pub(crate) fn next_vote(&self) -> Option<MemberChange> {
        let is_pending = |record: &MemberRecord| matches!(record.intent(), Intent::Promote | Intent::Demote);
        // The initial members of a new cluster vote before they have announced their zones.
        let is_down = |disk| self.first_hosts.iter().any(|host| host.disk == disk && host.state == HostState::Down);
        let lacks_zone = |record: &MemberRecord| !record.learner && record.addrs.is_none() && is_down(record.node());
        if self.config.is_joint() || self.members.iter().any(|record| is_pending(record) || lacks_zone(record)) {
            return None;
        }

        let id_of = |disk| self.members.iter().find(|record| record.node() == disk).map(|record| record.member_id);
        match voters::next_change(&self.first_hosts, &self.first_voters(), self.leader)? {
            VoterChange::Promote { disk, replaces } => {
                let replaces = replaces.and_then(id_of).unwrap_or(0);
                Some(MemberChange { replaces, ..MemberChange::new(id_of(disk)?, Intent::Promote) })
            }
            VoterChange::Demote(disk) => Some(MemberChange::new(id_of(disk)?, Intent::Demote)),
        }
    }

    /// Lists the voters of group 0.
    fn first_voters(&self) -> Vec<NodeId> {
        self.members.iter().filter(|record| !record.learner).map(MemberRecord::node).collect()
    }

    /// Returns the change after which the cluster has `total` data groups.
    pub(crate) fn add_groups(&self, total: u32) -> Result<Change, RequestError> {
        if total > DATA_GROUPS_MAX {
            return Err(RequestError::Invalid(format!("a cluster has at most {DATA_GROUPS_MAX} data groups").into()));
        }
        let existing = self.table.data_groups();
        let running = self.hosts.iter().filter(|host| host.state == HostState::Up).count();
        // A new group needs a running member for each of its voters. A small cluster gives it all its members.
        if existing < total && running < self.hosts.len().clamp(1, DATA_VOTERS) {
            return Err(RequestError::Invalid(
                "too few members are running to host a new group; start them first".into(),
            ));
        }
        // The groups that exist count as load, but stay where they are.
        let old = self.data.iter().map(|group| Group { is_moving: true, ..group.clone() });
        let first = FIRST_DATA_GROUP.0 + self.table.data_groups();
        let new = (first..first + total.saturating_sub(existing)).map(|n| Group { id: GroupId(n), ..Group::default() });
        let groups: Vec<_> = old.chain(new).collect();
        let plan = Plan::new(&self.hosts, &groups, DATA_VOTERS).balanced();
        let new = plan.changes().filter(|(group, _)| !self.table.rows.contains_key(group));
        let mut targets: Vec<_> = new.map(|(group, disks)| self.target(group, disks)).collect();
        targets.sort_by_key(|target| target.group);
        Ok(Change::Add(Targets(targets)))
    }

    /// Checks an operator's request to move `group` to these disks, and returns the change that begins it.
    pub(crate) fn move_group(&self, group: GroupId, disks: &[NodeId]) -> Result<Change, RequestError> {
        let is_up = |disk: &&NodeId| self.hosts.iter().any(|host| host.disk == **disk && host.state == HostState::Up);
        let distinct_running = BTreeSet::from_iter(disks.iter().filter(is_up)).len();
        let text = match self.table.rows.get(&group).map(|row| row.target().count()) {
            _ if !self.table.has_data_groups() => {
                "groups move only in a cluster with data groups; see `triune group add`".into()
            }
            Some(count) if disks.len() == count && distinct_running == count => {
                self.check_space(group, disks)?;
                return Ok(Change::Move(Targets(vec![self.target(group, disks)])));
            }
            Some(count) => {
                format!("group {group} needs {count} different members that are running and not being removed")
            }
            None if group == FIRST_GROUP => "group 0 cannot be moved; the cluster chooses its voters".into(),
            None => format!("there is no group {group}; see `triune group list`"),
        };
        Err(RequestError::Invalid(text.into()))
    }

    /// Rejects a move to a member that lacks the disk space or the memory for the group, besides those that are already
    /// moving to it.
    fn check_space(&self, id: GroupId, disks: &[NodeId]) -> Result<(), RequestError> {
        let Some(group) = self.data.iter().find(|group| group.id == id) else { return Ok(()) };
        let is_new = |disk| disks.contains(&disk) && !group.target.contains(&disk) && !group.voters.contains(&disk);
        for host in self.hosts.iter().filter(|host| is_new(host.disk)) {
            let coming = self.data.iter().filter(|other| other.incoming.contains(&host.disk));
            let disk = coming.clone().map(|other| other.bytes).fold(host.spare_bytes, u64::saturating_sub);
            let pinned = coming.clone().map(|other| other.pinned_bytes);
            let footprint = pinned.fold(host.spare_footprint_bytes, u64::saturating_sub);
            let memory = coming.map(|other| other.memory_bytes).fold(host.spare_memory_bytes, u64::saturating_sub);
            let (resource, needed, spare) = if disk < group.bytes {
                ("disk space", group.bytes, disk)
            } else if memory < group.memory_bytes {
                ("memory", group.memory_bytes, memory)
            } else if footprint < group.pinned_bytes {
                ("--maxmemory", group.pinned_bytes, footprint)
            } else {
                continue;
            };
            let name = self.members.iter().find(|record| record.node() == host.disk).map_or("", |record| &record.name);
            let text = format!(
                "group {id} needs {} MiB of {resource}, but {name} can spare only {} MiB; choose another member",
                needed.div_ceil(MIB),
                spare / MIB
            );
            return Err(RequestError::Invalid(text.into()));
        }
        Ok(())
    }

    /// Rejects the removal of a member whose data groups have nowhere to go. Members that are down count as returning.
    pub(crate) fn check_removal(&self, record: &MemberRecord) -> Result<(), RequestError> {
        // Plan as if the member were leaving already, and see where each of its groups would go.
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
            let name = &record.name;
            let id = group.id;
            let blocker = if staying < group.target.len() {
                format!("group {id} needs {} members; add one first", group.target.len())
            } else if after.contains(&record.node()) && plan.lacks_memory_for(group) {
                let mib = group.memory_bytes.div_ceil(MIB);
                format!(
                    "no other member has memory for group {id} ({mib} MiB) within its --memory-budget and its \
                     --maxmemory; add one first, or delete data"
                )
            } else if after.contains(&record.node()) {
                format!(
                    "no other member has disk space for group {id} ({} bytes); add one first, or free space",
                    group.bytes
                )
            } else if count_zones(&hosts, after) < count_zones(&hosts, &group.target) {
                let zone = record.zone().unwrap_or_default();
                format!(
                    "two voters of group {id} would share a zone; first add a member with free space in zone {zone}"
                )
            } else {
                continue;
            };
            return Err(RequestError::Invalid(format!("cannot remove {name}: {blocker}").into()));
        }
        Ok(())
    }

    /// Explains why a group that must move does not. `planned` is from [`Self::planned`].
    pub(crate) fn wait_of(&self, group: &Group, has_leader: bool, planned: &BTreeSet<GroupId>) -> Option<Wait> {
        let host = |disk: &NodeId| self.hosts.iter().find(|host| host.disk == *disk);
        let is_down = |disk: &&NodeId| host(disk).is_some_and(|it| it.may_return() || it.state == HostState::Dead);
        let must_go = group.target.iter().any(|disk| host(disk).is_none_or(|host| host.state == HostState::Leaving));
        let is_full = group.bytes > 0 && group.incoming.iter().filter_map(host).any(|host| host.spare_bytes == 0);
        if !group.is_moving {
            let has_dead_voter = group.target.iter().filter_map(host).any(|host| host.state == HostState::Dead);
            return if planned.contains(&group.id) {
                Some(Wait::Turn)
            } else if must_go {
                Some(self.shortage_for(group))
            } else {
                // A dead voter may have no successor for other reasons, as in a cluster of three.
                (has_dead_voter && self.shortage_for(group) == Wait::Memory).then_some(Wait::Memory)
            };
        }
        if !has_leader {
            Some(Wait::Leader)
        } else if is_full {
            Some(Wait::DiskSpace)
        } else if group.incoming.iter().filter_map(host).any(|host| host.is_out_of_memory_for(group)) {
            Some(Wait::Memory)
        } else {
            group.incoming.iter().find(is_down).copied().map(Wait::Unreachable)
        }
    }

    /// Names what the other members lack for a group that has nowhere to go.
    fn shortage_for(&self, group: &Group) -> Wait {
        let plan = Plan::new(&self.hosts, &self.data, DATA_VOTERS);
        if plan.lacks_memory_for(group) { Wait::Memory } else { Wait::DiskSpace }
    }

    /// Ties a new target to the row's version, so that it has no effect if the row changes before it is logged.
    fn target(&self, group: GroupId, disks: &[NodeId]) -> Target {
        let version = self.table.rows.get(&group).map_or(0, |row| row.version);
        Target { group: group.0, version, disks: disks.iter().map(|disk| disk.0).collect() }
    }

    fn plan(&self) -> Plan<'_> {
        let plan = Plan::new(&self.hosts, &self.data, DATA_VOTERS);
        // While an operator has paused the planner, it makes only the necessary moves.
        if self.table.throttle.is_paused { plan } else { plan.balanced() }
    }
}

/// The maximum number of concurrent moves to one member.
const INCOMING_MAX: usize = 2;
const MIB: u64 = 1 << 20;
