//! An operator who adds data groups and moves groups at random, which the planner then undoes. It also checks that:
//!
//! 1. No frame comes from a replica that was erased, so none returns without its promises.
//! 2. A replica is erased only when its group has committed a configuration without it.
//! 3. After the faults, the moves end, and exactly the voters of a data group have its rows.

use std::collections::{BTreeMap, BTreeSet};

use triune_consensus::MachineInput;
use triune_member::api::{self, Call, Request, RequestError, RequestId};
use triune_member::placement::{Throttle, is_data_group};
use triune_member::testing::Member;
use triune_storage::{Position, StreamBatch};
use triune_transport::{GroupId, Nanos, NodeId};

use super::{Ev, Simulation};
use crate::member::node::{Node, is_tombstone};
use crate::member::pipeline::RowsByGroup;
use crate::member::typed::Reply;

/// Events that must occur over many seeds.
pub const OF_MOVES: [&str; 8] = [
    "data group added",
    "move begun by hand",
    "snapshot of a data group",
    "replica erased",
    "replica returned",
    "call for a group that is elsewhere",
    "arrival asked of a remote leader",
    "power loss after an erasure",
];

#[derive(Default)]
pub(super) struct Moves {
    /// How many data groups the operator wants. With 0 there is no such operator.
    pub(super) total: u32,
    /// Each call with the event that it counts as.
    calls: BTreeMap<RequestId, &'static str>,
    /// The ID under which each disk has last sent a frame for a data group.
    ids: BTreeMap<(GroupId, NodeId), NodeId>,
    erased: BTreeSet<(GroupId, NodeId)>,
    /// The disks that have erased a replica.
    left: BTreeSet<(GroupId, NodeId)>,
    /// The voters of each data group at the highest index that any member has applied.
    committed: BTreeMap<GroupId, (Position, BTreeSet<NodeId>)>,
    is_balanced: bool,
}

impl Moves {
    pub(super) fn new(total: u32) -> Self {
        Self { total, ..Self::default() }
    }

    pub(super) fn waits_for(&self, id: RequestId) -> bool {
        self.calls.contains_key(&id)
    }

    pub(super) fn observe(&mut self, member: &Member) {
        for (group, position, config) in member.data_configurations() {
            let newest = self.committed.entry(group).or_default();
            if position.index > newest.0.index {
                *newest = (position, &config.voters | &config.outgoing);
            }
        }
    }
}

impl Simulation {
    pub(super) fn move_groups(&mut self) -> Result<(), String> {
        let has_begun = !self.moves.committed.is_empty();
        let pause = self.rng.exponential(Nanos::from_millis(if has_begun { 250 } else { 40 }));
        self.events.push(self.now.after(pause), Ev::Mover);
        let running = Vec::from_iter((0..self.nodes.len()).filter(|n| self.nodes[*n].member.is_some()));
        let Some(&n) = self.rng.pick(&running) else { return Ok(()) };
        let member = self.nodes[n].member.as_ref().expect("it runs");
        let (table, mut disks) = (member.placement(), Vec::from_iter(member.members().map(|it| it.node())));
        self.moves.total += u32::from(has_begun && !self.quiet && self.rng.below(60) == 0);
        let rows = Vec::from_iter(&table.rows);
        let (call, event) = match self.rng.pick(&rows) {
            _ if table.data_groups() < self.moves.total => {
                (Call::AddDataGroups { total: self.moves.total }, OF_MOVES[0])
            }
            _ if self.quiet && table.throttle.is_paused => (Call::SetThrottle(Throttle::default()), "pace set"),
            Some(_) if !self.quiet && self.rng.below(12) == 0 => {
                (Call::SetThrottle(Throttle { bytes_per_s: Some(1 << 20), is_paused: self.rng.coin() }), "pace set")
            }
            Some(&(&group, row)) if !self.quiet => {
                self.rng.shuffle(&mut disks);
                disks.truncate(row.target().count());
                (Call::MoveGroup { group, target: disks }, OF_MOVES[1])
            }
            _ => (Call::Placement, "placement read"),
        };
        self.next_request += 1;
        let id = RequestId(self.next_request);
        self.moves.calls.insert(id, event);
        self.input(n, MachineInput::Request(Request::call(id, call)))
    }

    pub(super) fn move_answered(&mut self, n: usize, id: RequestId, result: &Result<Reply, RequestError>) {
        let event = self.moves.calls.remove(&id).expect("the caller checked");
        self.counters.add(event, result.is_ok().into());
        // Another member's table may be behind.
        if let Ok(Reply::Other(api::Reply::Placement(status))) = result
            && status.groups[0].leader == Some(self.nodes[n].id)
        {
            self.moves.is_balanced = status.is_balanced && !status.throttle.is_paused;
        }
    }

    /// Checks each frame that member `n` sends.
    pub(super) fn check_sender(&mut self, n: usize, frame: &[u8]) -> Result<(), String> {
        let is_replica = frame.get(2..4) == Some(&[0, 0]);
        let Some(group) = triune_consensus::frame_group(frame).ok().filter(|it| is_replica && is_data_group(*it))
        else {
            return Ok(());
        };
        let id = NodeId(u64::from_le_bytes(frame[frame.len() - 16..][..8].try_into().unwrap()));
        if self.moves.erased.contains(&(group, id)) {
            return Err(format!("replica {id} of group {group} has returned after it was erased"));
        }
        self.moves.ids.insert((group, self.nodes[n].id), id);
        self.counters.add(OF_MOVES[4], self.moves.left.remove(&(group, self.nodes[n].id)).into());
        Ok(())
    }

    /// Checks each write that member `n` makes.
    pub(super) fn check_erasure(&mut self, n: usize, write: &StreamBatch) -> Result<(), String> {
        let place = (GroupId(write.stream.0), self.nodes[n].id);
        if !is_tombstone(write.state.as_deref()) {
            return Ok(());
        }
        // A start repeats the erasure. A replica that began after the first has written nothing, and so promised nothing.
        let is_repeated = self.nodes[n].erased_logs.extract_if(.., |group| *group == place.0).count() > 0;
        let Some(id) = self.moves.ids.remove(&place).filter(|_| !is_repeated) else { return Ok(()) };
        if self.moves.committed.get(&place.0).is_some_and(|(_, voters)| voters.contains(&id)) {
            return Err(format!("replica {id} of group {} was erased while it votes", place.0));
        }
        self.counters.hit(OF_MOVES[3]);
        self.moves.erased.insert((place.0, id));
        self.moves.left.insert(place);
        Ok(())
    }

    pub(super) fn await_balance(&mut self) -> Result<(), String> {
        self.moves.is_balanced = self.moves.total == 0;
        self.expect("the groups are where the planner wants them", Nanos::from_secs(90), |w| {
            let Some(table) = w.newest().map(Member::placement) else { return Ok(false) };
            let has_its_share = |node: &Node| {
                let named = table.data_rows().filter(|(_, row)| row.names(node.id)).map(|(group, _)| group);
                node.gone || (node.jobs.is_empty() && named.eq(node.files.data_groups()))
            };
            let has_ended = table.data_groups() == w.moves.total && table.rows.values().all(|row| !row.is_moving());
            Ok(w.moves.is_balanced && has_ended && (w.moves.total == 0 || w.nodes.iter().all(has_its_share)))
        })
        .map_err(|error| {
            let stored = Vec::from_iter(self.nodes.iter().map(|node| (&node.name, node.files.data_groups())));
            let members = self.newest().map(|member| Vec::from_iter(member.members()));
            let Moves { total, is_balanced, .. } = &self.moves;
            format!("{error}\n{total} data groups wanted, balanced: {is_balanced}, stored: {stored:?}\n{members:?}")
        })
    }

    /// Whether every group would keep a quorum without any one disk.
    pub(super) fn groups_are_whole(&self) -> bool {
        let is_there = |disk| self.nodes.iter().any(|node| node.id == disk && !node.gone);
        let mut rows = self.nodes.iter().flat_map(|node| &node.member).flat_map(|it| it.placement().rows.values());
        rows.all(|row| row.voters().count() >= 3 && row.voters().chain(row.target()).all(is_there))
    }

    /// For each member, its stores and one replica of every other data group. Each replica is in some of these sets.
    pub(super) fn group_rows(&self) -> Vec<RowsByGroup> {
        let own: Vec<_> = self.nodes.iter().filter(|node| !node.gone).map(Node::stores).collect();
        let all: RowsByGroup = own.iter().flatten().map(|(group, rows)| (*group, rows.clone())).collect();
        own.into_iter().map(|own| all.clone().into_iter().chain(own).collect()).collect()
    }
}
