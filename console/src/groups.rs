//! Describes group placement and replica moves, for the console, the admin API, `triune group` and the metrics.
//!
//! A voter is identified by its disk ID, so a member that loses its data returns as a different voter. This module
//! shows each disk under the name of its member.

use serde::{Deserialize, Serialize};
use triune_member::placement::{GroupPlacement, PlacementStatus, Wait, is_data_group};
use triune_member::system::MemberRecord;
use triune_transport::NodeId;

use crate::text::{count, size};

/// The placement of all groups, as one member sees them. Its JSON form is the response to `GET /api/groups`.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
#[serde(default)]
pub struct Groups {
    /// All groups, ordered by ID.
    pub groups: Vec<Group>,
    /// What each member stores, in the order in which the members were added.
    pub members: Vec<MemberLoad>,
    /// The number of data groups that the queue knows. It increases shortly after groups are added.
    pub data_groups_in_use: u32,
    /// The rate limit for copying a group to a new voter.
    pub bytes_per_s: u64,
    /// Whether balancing is paused. Groups then move only away from members that are being removed, and from lost disks.
    pub is_paused: bool,
    /// Whether no move and no change of a voter is in progress or planned.
    pub is_balanced: bool,
}

/// One of the [`Groups`]. Members appear by name, and a lost disk as `NAME(old)`.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
#[serde(default)]
pub struct Group {
    /// The group's number. Data groups are numbered from 2000.
    pub group: u32,
    /// Whether it is a data group, as all but group 0 are.
    pub is_data: bool,
    /// The group's leader, or `None` if the member knows of none.
    pub leader: Option<String>,
    /// The voters, as of the end of the last move.
    pub voters: Vec<String>,
    /// The voters after the move that is in progress.
    pub target: Option<Vec<String>>,
    /// The size of one replica of a data group.
    pub bytes: Option<u64>,
    /// The memory that such a replica takes.
    pub memory_bytes: Option<u64>,
    /// The remaining bytes of the move's snapshot transfer.
    pub bytes_left: Option<u64>,
    /// What its move is waiting for.
    pub waits_for: Option<String>,
    /// Whether its move waits for something other than earlier moves, so that an operator may have to act.
    pub is_blocked: bool,
    /// Whether one of its voters is lost, and not replaced yet.
    pub has_lost_disk: bool,
}

/// The replicas of the [`Groups`] that one member hosts.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
#[serde(default)]
pub struct MemberLoad {
    /// The member's ID, in 16 hexadecimal digits.
    pub id: String,
    /// The member's name. Empty if it was added without a name and has not started.
    pub name: String,
    /// The member's `--zone`.
    pub zone: Option<String>,
    /// Whether its process has ever joined and announced itself. Until then it gets no groups.
    pub is_started: bool,
    /// Whether it is being removed, and its groups are moving to other members.
    pub is_leaving: bool,
    /// The data groups that it votes in.
    pub data_groups: u64,
    /// The size of the data groups that the member votes in.
    pub bytes: u64,
    /// The memory that those groups take on the member.
    pub memory_bytes: u64,
    /// The memory that it can take before it is under memory pressure, as it has last reported.
    pub spare_memory_bytes: Option<u64>,
}

impl Groups {
    pub(crate) fn new(status: &PlacementStatus, members: &[MemberRecord], data_groups_in_use: u32) -> Self {
        Self {
            groups: status.groups.iter().map(|group| Group::new(group, members)).collect(),
            members: members.iter().map(|record| MemberLoad::new(record, status)).collect(),
            data_groups_in_use,
            bytes_per_s: status.throttle.bytes_per_s(),
            is_paused: status.throttle.is_paused,
            is_balanced: status.is_balanced,
        }
    }

    /// Lists the data groups.
    pub fn data(&self) -> impl Iterator<Item = &Group> {
        self.groups.iter().filter(|group| group.is_data)
    }

    /// Lists the groups with a running or pending move.
    pub fn moves(&self) -> impl Iterator<Item = &Group> {
        self.groups.iter().filter(|group| group.target.is_some() || group.waits_for.is_some())
    }

    /// Estimates what the moves have yet to copy. A copy that has not begun counts in full.
    pub fn bytes_left(&self) -> u64 {
        self.moves().filter_map(|group| group.bytes_left.or(group.bytes)).fold(0, u64::saturating_add)
    }

    /// Describes why the first blocked move cannot proceed.
    pub fn blocked_reason(&self) -> Option<String> {
        let Group { group, waits_for, .. } = self.groups.iter().find(|group| group.is_blocked)?;
        Some(format!("group {group} is waiting for {}", waits_for.as_ref()?))
    }

    /// Summarizes the moves and their throttle.
    pub fn summary(&self) -> String {
        if self.data().next().is_none() {
            return "There are no data groups, so every member stores every record. To change that, see `triune group \
                    add --help`."
                .into();
        }
        let state = match self.moves().count() {
            0 if self.is_balanced => "No moves are pending.".into(),
            0 => "The voters of group 0 are changing.".into(),
            moves => format!("Moves left: {moves}, with about {} to copy.", size(self.bytes_left())),
        };
        let paused = if self.is_paused { " Balancing is paused." } else { "" };
        format!("{state} Each move is throttled to {}/s.{paused}", size(self.bytes_per_s))
    }
}

impl Group {
    /// The headings of [`Self::cells`].
    pub const COLUMNS: [&str; 6] = ["Group", "Leader", "Voters", "Size", "Memory", "Move"];

    fn new(placed: &GroupPlacement, members: &[MemberRecord]) -> Self {
        let name = |disk: &NodeId| name_of(*disk, members);
        let is_intact = |disk: &NodeId| members.iter().any(|record| has_disk(record, *disk));
        // `transferred` comes from the leader's periodic status message, so it may outlast its move by a second.
        let sent = placed.transferred.filter(|_| placed.target.is_some());
        Self {
            group: placed.group.0,
            is_data: is_data_group(placed.group),
            leader: placed.leader.as_ref().map(name),
            voters: placed.voters.iter().map(name).collect(),
            target: placed.target.as_ref().map(|disks| disks.iter().map(name).collect()),
            bytes: placed.bytes,
            memory_bytes: placed.memory_bytes,
            bytes_left: sent.map(|sent| sent.total_bytes.saturating_sub(sent.bytes)),
            waits_for: placed.wait.map(|wait| match wait {
                Wait::Turn => "earlier moves".to_owned(),
                Wait::Leader => "a leader".to_owned(),
                Wait::Unreachable(disk) => format!("{} to respond", name(&disk)),
                Wait::DiskSpace => "a running member with free disk space".to_owned(),
                Wait::Memory => "a running member with free memory".to_owned(),
            }),
            is_blocked: placed.wait.is_some_and(|wait| wait != Wait::Turn),
            // A new cluster has voters a moment before it has a member table.
            has_lost_disk: !members.is_empty() && !placed.voters.iter().all(is_intact),
        }
    }

    /// Returns the group's table row.
    pub fn cells(&self) -> [String; 6] {
        let [leader, bytes, motion] = [self.leader.clone(), self.bytes.map(size), self.describe_move()].map(or_dash);
        let memory = or_dash(self.memory_bytes.map(size));
        [self.group.to_string(), leader, self.voters.join(","), bytes, memory, motion]
    }

    fn describe_move(&self) -> Option<String> {
        let only_in = |these: &[String], others: &[String]| {
            Vec::from_iter(these.iter().filter(|name| !others.contains(name)).cloned()).join(",")
        };
        let route = self.target.as_ref().map(|target| {
            match (only_in(&self.voters, target).as_str(), only_in(target, &self.voters).as_str()) {
                ("", "") => "confirming voters".to_owned(),
                ("", to) => format!("to {to}"),
                (from, "") => format!("from {from}"),
                (from, to) => format!("from {from} to {to}"),
            }
        });
        let left = self.bytes_left.map(|bytes| format!("{} left", size(bytes)));
        let wait = self.waits_for.as_ref().map(|what| format!("waiting for {what}"));
        [route, left, wait].into_iter().flatten().reduce(|text, part| format!("{text}, {part}"))
    }
}

impl MemberLoad {
    /// The headings of [`Self::cells`].
    pub const COLUMNS: [&str; 7] = ["Member", "Zone", "Data groups", "Size", "Memory", "Spare memory", "State"];

    fn new(record: &MemberRecord, status: &PlacementStatus) -> Self {
        let votes = |group: &&GroupPlacement| group.voters.iter().any(|disk| has_disk(record, *disk));
        let own = status.groups.iter().filter(|group| is_data_group(group.group)).filter(votes);
        Self {
            id: format!("{:016x}", record.member_id),
            name: record.name.clone(),
            zone: record.zone().map(str::to_owned),
            is_started: record.addrs.is_some(),
            is_leaving: record.is_leaving(),
            data_groups: own.clone().count() as u64,
            bytes: own.clone().filter_map(|group| group.bytes).fold(0, u64::saturating_add),
            memory_bytes: own.filter_map(|group| group.memory_bytes).fold(0, u64::saturating_add),
            spare_memory_bytes: status.spare_memory_bytes.get(&record.node()).copied(),
        }
    }

    /// Returns the member's table row.
    pub fn cells(&self) -> [String; 7] {
        let name = if self.name.is_empty() { &self.id } else { &self.name };
        let state = if self.is_leaving {
            Some("leaving")
        } else if self.is_started {
            None
        } else {
            Some("unstarted")
        };
        let [zone, spare, state] =
            [self.zone.clone(), self.spare_memory_bytes.map(size), state.map(str::to_owned)].map(or_dash);
        [name.clone(), zone, count(self.data_groups), size(self.bytes), size(self.memory_bytes), spare, state]
    }
}

/// Whether this is the member's newest disk. A disk is lost once another one has asked to replace it.
fn has_disk(record: &MemberRecord, disk: NodeId) -> bool {
    record.peers().last().is_some_and(|(newest, _)| newest == disk)
}

fn name_of(disk: NodeId, members: &[MemberRecord]) -> String {
    let had_it = |it: &&MemberRecord| it.peers().any(|(own, _)| own == disk) || it.former_disks.contains(&disk.0);
    match members.iter().find(had_it) {
        Some(record) if has_disk(record, disk) => record.name.clone(),
        Some(record) => format!("{}(old)", record.name),
        None => disk.to_string(),
    }
}

fn or_dash(cell: Option<String>) -> String {
    cell.unwrap_or_else(|| "-".into())
}

#[cfg(test)]
mod tests {
    use triune_member::placement::{FIRST_DATA_GROUP, Transferred};

    use super::*;

    #[test]
    fn a_replaced_disk_is_lost_until_its_group_has_moved() {
        let record = |name: &str, disk, former: &[u64]| {
            let mut record = MemberRecord::default();
            (record.name, record.disk, record.former_disks) = (name.into(), disk, former.into());
            record
        };
        let members = [record("m1", 1, &[]), record("m2", 2, &[]), record("m3", 4, &[3])];
        let moving = GroupPlacement {
            group: FIRST_DATA_GROUP,
            leader: Some(NodeId(1)),
            voters: [1, 2, 3].map(NodeId).into(),
            target: Some([1, 2, 4].map(NodeId).into()),
            bytes: Some(8 << 20),
            memory_bytes: Some(3 << 20),
            transferred: Some(Transferred { bytes: 6 << 20, total_bytes: 8 << 20 }),
            wait: Some(Wait::Unreachable(NodeId(4))),
        };
        let queued = GroupPlacement { target: None, transferred: None, wait: Some(Wait::Turn), ..moving.clone() };
        let status = PlacementStatus { groups: vec![moving, queued], ..PlacementStatus::default() };
        let groups = Groups::new(&status, &members, 2);
        let moves = Vec::from_iter(groups.moves().filter_map(Group::describe_move));
        assert_eq!(moves, ["from m3(old) to m3, 2 MiB left, waiting for m3 to respond", "waiting for earlier moves"]);
        assert!(groups.data().map(|it| (it.has_lost_disk, it.is_blocked)).eq([(true, true), (true, false)]));
        assert!(groups.members.iter().map(|share| share.data_groups).eq([2, 2, 0]));
        assert!(groups.members.iter().map(|share| share.memory_bytes >> 20).eq([6, 6, 0]));
        assert_eq!(groups.bytes_left(), 10 << 20);
    }
}
