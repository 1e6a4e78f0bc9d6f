//! The frontend's part in [placement](crate::placement).
//!
//! In every cluster, the leader of group 0 chooses that group's voters whenever it has measured its followers.
//!
//! In a cluster with data groups, every member sends and receives `gossip` about the data groups. From that and the
//! replicated tables it can build an `overview` of the cluster. The leader of group 0 passes it to the planner each
//! second and after each change of the tables, and proposes the resulting moves. `recovery` plans an operator's forced
//! recovery.

mod gossip;
mod overview;
mod recovery;

use std::collections::BTreeMap;

use triune_transport::{GroupId, Nanos, NodeId};

pub(super) use self::gossip::GossipTable;
use self::gossip::{GOSSIP_LIFE, LedGroup, REPEAT_EVERY};
use self::overview::Overview;
use super::Frontend;
use super::timing::WAIT_MAX;
use super::window::{InternalCommand, Pending};
use crate::api::{DiskLevel, FIRST_GROUP, Output};
use crate::machine::forward::LeaderGossip;
use crate::machine::queues::{Follower, Turn};
use crate::placement::op::{Change, Target};
use crate::placement::planner::{Group, Host, HostState};
use crate::placement::{GroupPlacement, PlacementStatus, Row, is_data_group};
use crate::system::{MemberRecord, Op};

impl Frontend {
    /// Runs at the end of each turn, and does nothing in a cluster without data groups.
    pub(crate) fn follow_placement(&mut self, turn: &mut Turn<'_>) {
        let now = turn.now;
        let is_due = self.state.placement.has_data_groups() && self.gossip.repeat_at.is_none_or(|at| at <= now);
        if is_due || self.gossip.is_urgent {
            self.send_gossip(turn, is_due);
        }
        if is_due {
            self.gossip.repeat_at = Some(now.after(REPEAT_EVERY));
            self.forget_leaders(turn, |_, last_contact| now >= last_contact.after(GOSSIP_LIFE));
            let leads = |group| self.pipelines.get(&group).is_some_and(|pipeline| pipeline.role.leads());
            if let Some(groups) = self.gossip.take_short(leads) {
                turn.output(Output::ShortOfSpace(groups));
            }
        }

        // The table changes when a move ends, and the next one should begin immediately.
        let table_changed = std::mem::take(&mut self.table_changed);
        if (table_changed || is_due) && self.state.established {
            let moves = self.overview(now).next_moves();
            if let Some(change) = moves {
                self.propose_system(now, InternalCommand::Move, change.into());
            }
        }
    }

    /// Handles the replicator's report on the other members, and proposes the next change of group 0's voters.
    pub(super) fn on_followers(&mut self, now: Nanos, followers: BTreeMap<NodeId, Follower>) {
        if !self.first().role.leads() {
            return;
        }
        self.followers = followers;
        if !self.state.established || self.housekeeping.is_stopping() || self.first().is_pending(InternalCommand::Vote)
        {
            return;
        }
        if let Some(change) = self.overview(now).next_vote() {
            tracing::debug!(?change, "changing the voters, to improve fault tolerance");
            self.propose_system(now, InternalCommand::Vote, Op::MemberChange(change));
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
            self.set_gossiped_leader(turn, group, Some(from));
        }
    }

    /// Forgets the leaders of data groups that `is_gone` selects by their disk and the time of their last gossip.
    pub(crate) fn forget_leaders(&mut self, turn: &mut Turn<'_>, is_gone: impl Fn(NodeId, Nanos) -> bool) {
        for group in self.gossip.forget(is_gone) {
            self.set_gossiped_leader(turn, group, None);
        }
    }

    fn set_gossiped_leader(&mut self, turn: &mut Turn<'_>, group: GroupId, leader: Option<NodeId>) {
        self.pipeline(group).set_gossiped_leader(leader);
        let epoch = self.gossip.received_epoch(group);
        turn.output(Output::Leader { group, leader, epoch });
    }

    /// Reports to group 0 that `group` has completed the move of this version. The command may be lost: the group's
    /// leader retries the report until the row changes.
    pub(crate) fn report_placed(&mut self, now: Nanos, group: GroupId, version: u64) {
        let op = Op::from(Change::Placed(Target { group: group.0, version, disks: Vec::new() }));
        self.pipeline(FIRST_GROUP).push(Pending::internal(op.into(), now.after(WAIT_MAX)));
    }

    /// Describes the members and the groups for the planner.
    pub(crate) fn overview(&self, now: Nanos) -> Overview<'_> {
        let replace_after = self.config.limits.replace_after;
        let hosts = |dead_after| {
            let members = self.state.members.iter().filter(|record| record.is_started() && !record.stays_learner);
            members.map(|record| self.host(now, record, dead_after)).collect()
        };
        let group = |(id, row): (&GroupId, &Row)| Group {
            id: *id,
            target: row.target().collect(),
            incoming: row.incoming().collect(),
            voters: row.voters().collect(),
            is_moving: row.is_moving(),
            is_in_stripe: self.state.stripe.contains(*id),
            bytes: self.gossip.of(*id, self.leads(*id)).map_or(0, |gossip| gossip.stored_bytes),
            // The stores only estimate their memory, so a quarter is added for the allocator's overhead.
            memory_bytes: self
                .gossip
                .of(*id, self.leads(*id))
                .map_or(0, |it| it.memory_bytes.saturating_add(it.memory_bytes / 4)),
            footprint_bytes: self.footprints.footprint_of(*id).bytes,
            pinned_bytes: self.footprints.footprint_of(*id).pinned_bytes(),
        };
        let members = &self.state.members[..];
        let table = &*self.state.placement;
        Overview {
            members,
            table,
            config: &self.state.config,
            hosts: hosts(replace_after),
            // Every member has a replica of group 0, so its votes move without a copy. That must not wait for minutes,
            // in which a second and a third voter may die.
            first_hosts: hosts(replace_after.min(LOST_AFTER)),

            data: table.rows.iter().map(group).collect(),
            leader: self.first().role.leader,
        }
    }

    /// Describes a member for the planner. It is dead if it has not responded for `dead_after`, unless that is 0.
    fn host(&self, now: Nanos, record: &MemberRecord, dead_after: Nanos) -> Host {
        let disk = record.node();
        let absence = self.absent_since(now, disk).map(|since| now.since(since));
        let state = match absence {
            _ if record.is_leaving() => HostState::Leaving,
            None if record.addrs.is_some() => HostState::Up,
            // The member has yet to write its addresses into the member table, and its zone comes with them.
            None => HostState::Down,
            // The member is back with a new disk, which takes over the votes of this one.
            Some(_) if self.absent_since(now, NodeId(record.joining_disk)).is_none() => HostState::Lost,
            Some(absence) if dead_after != Nanos::ZERO && absence >= dead_after => HostState::Dead,
            Some(absence) if absence >= LOST_AFTER => HostState::Lost,
            Some(_) => HostState::Down,
        };
        let is_healthy =
            disk == self.config.node || self.followers.get(&disk).is_some_and(|follower| follower.is_healthy);
        let is_awaited = !record.is_leaving() && absence.is_some_and(|it| it < self.config.limits.replace_after);
        let spare_memory_bytes = self.spare_memory_bytes.get(&disk).copied().unwrap_or(u64::MAX);
        Host {
            state,
            spare_bytes: self.spare_bytes(disk),
            spare_memory_bytes,
            spare_footprint_bytes: self.footprints.spare_bytes(&self.state.placement, disk),
            capacity: self.footprints.capacity(disk),
            is_healthy,
            is_awaited,
            ..record.as_host()
        }
    }

    /// Since when the process with this disk has been unresponsive, or `None` if it responds.
    fn absent_since(&self, now: Nanos, disk: NodeId) -> Option<Nanos> {
        // A member that has never been connected counts as down since this member's start.
        let down_since = self.down_since.get(&disk).copied().or(self.started_at).unwrap_or(now);
        let down_since = (!self.is_reachable(disk)).then_some(down_since);
        // A process that hangs keeps its links. Only the leader of group 0 notices its silence.
        let last_contact = self.followers.get(&disk).map(|follower| follower.last_contact);
        let silent_since = last_contact.filter(|at| now >= at.after(self.config.election_max));
        down_since.into_iter().chain(silent_since).min()
    }

    /// Serves `Call::Placement`.
    pub(crate) fn placement_status(&self, now: Nanos) -> PlacementStatus {
        let mut overview = self.overview(now);
        // Only the leader knows which members have caught up. A change that waits for one of them is still to come.
        for host in overview.hosts.iter_mut().chain(&mut overview.first_hosts) {
            host.is_healthy = true;
        }
        let table = &self.state.placement;
        let planned = overview.planned();
        let leader_of = |group| self.pipelines.get(&group).and_then(|pipeline| pipeline.leader());
        let voters = Vec::from_iter(self.state.config.voters.iter().copied());
        let first = GroupPlacement { group: FIRST_GROUP, leader: leader_of(FIRST_GROUP), voters, ..<_>::default() };
        let describe_row = |(planned_as, row): (&Group, &Row)| {
            let group = planned_as.id;
            let leader = leader_of(planned_as.id);
            let gossip = self.gossip.of(group, self.leads(group));
            GroupPlacement {
                group,
                leader,
                voters: if row.is_moving() { row.voters().collect() } else { row.target().collect() },
                target: row.is_moving().then(|| row.target().collect()),
                bytes: gossip.map(|gossip| gossip.stored_bytes),
                memory_bytes: gossip.map(|gossip| gossip.memory_bytes),
                transferred: gossip.and_then(|gossip| gossip.transferred).filter(|_| leader.is_some()),
                wait: overview.wait_of(planned_as, leader.is_some(), &planned),
            }
        };
        // The overview lists the groups in the order of the table's rows, so the two can be zipped.
        let rows = overview.data.iter().zip(table.rows.values());
        let groups: Vec<_> = [first].into_iter().chain(rows.map(describe_row)).collect();

        let is_joining = |record: &MemberRecord| record.addrs.is_none() && self.is_reachable(record.node());
        let are_voters_changing = self.state.members.iter().any(|record| record.is_changing() || is_joining(record))
            || self.state.config.is_joint()
            || overview.next_vote().is_some();
        let is_balanced =
            !are_voters_changing && groups.iter().all(|group| group.target.is_none() && group.wait.is_none());
        PlacementStatus {
            groups,
            throttle: table.throttle,
            is_balanced,
            spare_memory_bytes: self.spare_memory_bytes.clone(),
        }
    }

    /// The space that groups may take on a disk. This member has none while it is full, or has rejected a copy.
    fn spare_bytes(&self, disk: NodeId) -> u64 {
        let is_full = disk == self.config.node && self.pressure.own >= DiskLevel::Full;
        if is_full { 0 } else { self.spare_bytes.get(&disk).copied().unwrap_or(u64::MAX) }
    }

    fn leads(&self, group: GroupId) -> bool {
        self.pipelines.get(&group).is_some_and(|pipeline| pipeline.role.leads())
    }

    /// Sends gossip to all connected peers: `all` of it, or only what cannot wait for the next second.
    fn send_gossip(&mut self, turn: &mut Turn<'_>, all: bool) {
        let led = self.pipelines.iter().filter(|(group, pipeline)| is_data_group(**group) && pipeline.role.leads());
        let led = led
            .map(|(&group, pipeline)| LedGroup {
                group,
                epoch: pipeline.role.epoch.0,
                is_short: self.lacks_spare(group),
            })
            .collect();
        let frames = self.gossip.take_frames(led, all);
        for (group, frame) in &frames {
            for peer in self.links.keys() {
                turn.send(*peer, *group, frame);
            }
        }
    }
}

/// A member that is down for this long counts as lost: the groups moving to it go elsewhere, and so does its vote in
/// group 0. A restart is quicker.
const LOST_AFTER: Nanos = Nanos::from_secs(30);
