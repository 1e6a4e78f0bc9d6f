//! The edge's part in [placement](crate::placement), in a cluster with data groups.
//!
//! Every member sends and receives `gossip` about the data groups and its own disk. From that and the replicated tables
//! it can build an `overview` of the cluster. The leader of group 0 passes it to the planner each second and after each
//! change of the tables, and proposes the resulting moves. `recovery` plans an operator's forced recovery.
//!
//! The *edge* is the part of a member that submits commands. A *data group* has replicas on only some members. *Gossip*
//! is what members tell each other outside the logs. The placement table in group 0 has a *row* with the voters of each
//! other group, and a *move* changes them. The *planner* is the pure function that chooses the moves.

mod gossip;
mod overview;
mod recovery;

use triune_transport::{GroupId, Nanos, NodeId};

pub(super) use self::gossip::GossipTable;
use self::gossip::{GOSSIP_LIFE, LedGroup, REPEAT_EVERY};
use self::overview::Overview;
use super::Edge;
use super::timing::WAIT_MAX;
use super::window::{Duty, Pending, Waiter};
use crate::api::{DiskLevel, FIRST_GROUP, Output};
use crate::machine::forward::{Forward, LeaderGossip, MemberGossip};
use crate::machine::queues::Turn;
use crate::placement::op::{Change, Target};
use crate::placement::planner::{Group, Host, HostState};
use crate::placement::{FIRST_DATA_GROUP, GroupPlacement, PlacementStatus, Row, is_data_group};
use crate::store::Ops;
use crate::system::{MemberRecord, Op};

impl Edge {
    /// Runs at the end of each turn, and does nothing in a cluster without data groups.
    pub(crate) fn follow_placement(&mut self, turn: &mut Turn<'_>) {
        let now = turn.now;
        let is_due = self.state.placement.has_data_groups() && self.gossip.repeat_at.is_none_or(|at| at <= now);
        if is_due || self.gossip.is_urgent {
            self.send_gossip(turn, is_due);
        }
        if is_due {
            self.gossip.repeat_at = Some(now.after(REPEAT_EVERY));
            self.forget_leaders(turn, |_, heard_at| now >= heard_at.after(GOSSIP_LIFE));
            let leads = |group| self.lanes.get(&group).is_some_and(|lane| lane.role.leads());
            if let Some(groups) = self.gossip.take_short(leads) {
                turn.output(Output::ShortOfSpace(groups));
            }
        }

        // The table changes when a move ends, and the next one should begin at once.
        let table_changed = std::mem::take(&mut self.table_changed);
        if (table_changed || is_due) && self.state.established {
            self.propose_plan(now);
        }
    }

    /// Proposes the planner's next moves, and its next promotion or demotion in group 0.
    fn propose_plan(&mut self, now: Nanos) {
        let overview = self.overview(now);
        let moves = overview.next_moves();
        let vote = overview.next_vote();
        if let Some(change) = moves {
            self.propose_system(now, Duty::Move, change.into());
        }
        if let Some(change) = vote {
            self.propose_system(now, Duty::Vote, Op::MemberChange(change));
        }
    }

    pub(crate) fn on_leader_gossip(&mut self, turn: &mut Turn<'_>, group: GroupId, from: NodeId, gossip: LeaderGossip) {
        // A forced recovery continues a group from one replica. The replicas that it left out can still elect a leader
        // among themselves, whose gossip must be ignored.
        let row = self.state.placement.rows.get(&group);
        if row.is_some_and(|row| row.is_superseded(from, NodeId(gossip.replica))) {
            return;
        }
        let is_new_leader = self.gossip.on_gossip(turn, group, from, gossip);
        if is_new_leader {
            self.set_heard_leader(turn, group, Some(from));
        }
    }

    /// Forgets the leaders of data groups that `is_gone` selects by their disk and the time of their last gossip.
    pub(crate) fn forget_leaders(&mut self, turn: &mut Turn<'_>, is_gone: impl Fn(NodeId, Nanos) -> bool) {
        for group in self.gossip.forget(is_gone) {
            self.set_heard_leader(turn, group, None);
        }
    }

    fn set_heard_leader(&mut self, turn: &mut Turn<'_>, group: GroupId, leader: Option<NodeId>) {
        self.lane(group).set_heard_leader(leader);
        turn.output(Output::Leader { group, leader });
    }

    /// Tells group 0 that `group` has ended the move of this version. The command may be lost: the group's leader
    /// repeats the report until the row changes.
    pub(crate) fn report_placed(&mut self, now: Nanos, group: GroupId, version: u64) {
        let op = Op::from(Change::Placed(Target { group: group.0, version, disks: Vec::new() }));
        self.lane(FIRST_GROUP).push(Pending::of(Waiter::Nobody, Ops::One(op.into()), None, now.after(WAIT_MAX)));
    }

    /// Describes the members and the groups for the planner.
    pub(crate) fn overview(&self, now: Nanos) -> Overview<'_> {
        let host = |record: &MemberRecord| {
            let disk = record.node();
            // A member that has never been connected counts as down since this member's start.
            let state = match self.down_since.get(&disk).or(self.started_at.as_ref()) {
                _ if record.is_leaving() => HostState::Leaving,
                // A member counts as up only once it has written its addresses into the member table, because its zone
                // comes with them.
                _ if self.is_reachable(disk) && record.addrs.is_some() => HostState::Up,
                Some(since) if now >= since.after(LOST_AFTER) => HostState::Lost,
                _ => HostState::Down,
            };
            Host { disk, zone: record.zone().map(str::to_owned), state, spare_bytes: self.spare_bytes(disk) }
        };
        let group = |(id, row): (&GroupId, &Row)| Group {
            id: *id,
            target: row.target().collect(),
            incoming: row.incoming().collect(),
            is_moving: row.is_moving(),
            bytes: self.gossip.of(*id, self.leads(*id)).map_or(0, |gossip| gossip.stored_bytes),
        };
        let members = &self.state.members[..];
        let table = &*self.state.placement;
        Overview {
            members,
            table,
            hosts: members.iter().filter(|record| record.is_started()).map(host).collect(),
            global: table.rows.range(..FIRST_DATA_GROUP).map(group).collect(),
            data: table.rows.range(FIRST_DATA_GROUP..).map(group).collect(),
            leader: self.first().role.leader,
        }
    }

    /// Answers `Call::Placement`.
    pub(crate) fn placement_status(&self, now: Nanos) -> PlacementStatus {
        let overview = self.overview(now);
        let table = &self.state.placement;
        let planned = overview.planned();
        let leader_of = |group| self.lanes.get(&group).and_then(|lane| lane.leader());
        // Group 0 never has a row, and in a cluster without data groups no group has. Such groups share group 0's
        // voters.
        let without_row = (0..self.config.form.groups).map(GroupId).filter(|group| !table.rows.contains_key(group));
        let voters = Vec::from_iter(self.state.config.voters.iter().copied());
        let describe_rowless =
            |group| GroupPlacement { group, leader: leader_of(group), voters: voters.clone(), ..<_>::default() };

        let describe_row = |(planned_as, row): (&Group, &Row)| {
            let group = planned_as.id;
            let leader = leader_of(planned_as.id);
            let gossip = self.gossip.of(group, self.leads(group)).filter(|_| is_data_group(group));
            GroupPlacement {
                group,
                leader,
                voters: if row.is_moving() { row.voters().collect() } else { row.target().collect() },
                target: row.is_moving().then(|| row.target().collect()),
                bytes: gossip.map(|gossip| gossip.stored_bytes),
                transferred: gossip.and_then(|gossip| gossip.transferred).filter(|_| leader.is_some()),
                wait: overview.wait_of(planned_as, leader.is_some(), &planned),
            }
        };
        // The overview lists the groups in the order of the table's rows, so the two can be zipped.
        let rows = overview.global.iter().chain(&overview.data).zip(table.rows.values());
        let groups: Vec<_> = without_row.map(describe_rowless).chain(rows.map(describe_row)).collect();

        let are_voters_changing = self.state.members.iter().any(MemberRecord::is_changing)
            || (table.has_data_groups() && overview.next_vote().is_some());
        let is_balanced =
            !are_voters_changing && groups.iter().all(|group| group.target.is_none() && group.wait.is_none());
        PlacementStatus { groups, pace: table.pace, is_balanced }
    }

    /// The space that groups may take on a disk. This member has none while it is full, or has refused a copy.
    fn spare_bytes(&self, disk: NodeId) -> u64 {
        let is_full = disk == self.config.node && self.room.own >= DiskLevel::Full;
        if is_full { 0 } else { self.gossip.spare_bytes(disk) }
    }

    fn leads(&self, group: GroupId) -> bool {
        self.lanes.get(&group).is_some_and(|lane| lane.role.leads())
    }

    /// Sends gossip to all connected peers: `all` of it, or only what cannot wait for the next second.
    fn send_gossip(&mut self, turn: &mut Turn<'_>, all: bool) {
        let led = self.lanes.range(FIRST_DATA_GROUP..).filter(|(_, lane)| lane.role.leads());
        let led = led
            .map(|(&group, lane)| LedGroup { group, epoch: lane.role.epoch.0, is_short: self.lacks_spare(group) })
            .collect();
        let mut frames = self.gossip.take_frames(led, all);
        if all {
            let spare_bytes = self.spare_bytes(self.config.node);
            let gossip = MemberGossip { spare_bytes, is_stopping: self.duties.is_stopping() };
            frames.push((FIRST_GROUP, Forward::MemberGossip(gossip)));
        }
        for (group, frame) in &frames {
            for peer in self.links.keys() {
                turn.send(*peer, *group, frame);
            }
        }
    }
}

/// A member that is down for this long counts as lost: the groups on their way to it go elsewhere. A restart is quicker.
const LOST_AFTER: Nanos = Nanos::from_secs(30);
