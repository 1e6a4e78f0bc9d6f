//! Finds the members that host a group, and rejects data group requests that this member cannot serve.
//!
//! This file uses only the placement table and the leaders' announcements, so it does not wake quiescent groups.
//! Metadata calls `data_leader` and `replica_hosts`, and the other handlers call the checks.

use std::collections::BTreeMap;
use std::time::Duration;

use tokio::time::Instant;
use triune_member::Topology;
use triune_member::api::RequestError;
use triune_member::placement::{DATA_VOTERS, Row, is_data_group};
use triune_member::system::MemberRecord;
use triune_transport::{GroupId, NodeId};

use super::KafkaApi;
use super::listing::{ReplicaHost, ReplicaHosts, State};

impl KafkaApi {
    /// Describes the members that have a replica of `group`. `leader` is the broker that clients are sent to.
    /// `silent` is a member whose probe has failed.
    pub(super) fn replica_hosts(
        &self,
        topology: &Topology,
        group: GroupId,
        leader: Option<i32>,
        silent: Option<NodeId>,
    ) -> ReplicaHosts {
        let row = topology.placement.rows.get(&group);
        let host = |member: &MemberRecord| {
            let node = member.node();
            let id = member.ordinal.cast_signed();
            // Without a row, all members but learners vote.
            let votes = row.map_or(!member.learner, |row| row.voters().any(|voter| voter == node));
            // A member that a data group is moving to serves no clients until the move has completed, or it leads.
            let serves = !is_data_group(group) || votes || Some(id) == leader;
            if !serves && !row.is_some_and(|row| row.names(node)) {
                return None;
            }
            let state = if !self.reaches(topology, node) || topology.stuck.contains(&node) {
                State::Offline
            } else if serves && self.replica_progress.is_in_sync(node, group) {
                State::InSync
            } else {
                State::Behind
            };
            let broker = self.broker(topology, member).map(|(_, broker)| broker);
            let is_responsive = silent != Some(node)
                && !topology.slow.contains(&node)
                && self.replica_progress.has_reported_recently(node, group);
            Some(ReplicaHost {
                id,
                votes,
                is_broker: broker.is_some(),
                is_responsive,
                rack: broker.and_then(|it| it.rack),
                state,
            })
        };
        let replica_hosts = topology.members.iter().filter(|member| member.is_started()).filter_map(host).collect();
        ReplicaHosts::new(
            leader,
            replica_hosts,
            topology.members.iter().map(|member| member.ordinal.cast_signed()).collect(),
        )
    }

    /// Returns the broker to advertise for a data group, whose placement is `row`. `listed` has the brokers that
    /// Metadata lists.
    pub(super) fn data_leader(
        &self,
        topology: &Topology,
        group: GroupId,
        row: &Row,
        listed: &BTreeMap<NodeId, i32>,
    ) -> Option<i32> {
        let leader =
            topology.leader_of(group).filter(|node| listed.contains_key(node) && self.reaches(topology, *node));
        let running: Vec<_> = row.voters().filter(|voter| listed.contains_key(voter)).collect();
        // Without a leader, prefer a reachable voter, and among those this member. If that lasts, advertise the voters
        // round-robin, so that clients try each of them.
        let substitute = || {
            if self.is_leaderless(group) {
                return running.iter().cycle().nth(self.opened.elapsed().as_secs() as usize % DATA_VOTERS).copied();
            }
            let is_own = |node| node == topology.node && !self.may_lag_in(topology, group);
            // `false` sorts first, so both criteria are negated.
            running.iter().copied().min_by_key(|node| (!self.reaches(topology, *node), !is_own(*node)))
        };
        leader.or_else(substitute).and_then(|node| listed.get(&node).copied())
    }

    /// Fails fast if a data group has no local replica or no leader. A request that waited would delay its other
    /// partitions, and the rest of its connection.
    pub(super) fn check_data_group(&self, group: GroupId) -> Result<(), RequestError> {
        if !self.hosts(group) {
            Err(RequestError::NotHosted(group))
        } else if self.is_leaderless(group) {
            Err(RequestError::NoLeader)
        } else {
            Ok(())
        }
    }

    /// Whether this member has a replica of `group`.
    pub(super) fn hosts(&self, group: GroupId) -> bool {
        !is_data_group(group) || self.member_client.topology().borrow().hosts(group)
    }

    /// Whether this is a data group that has been without a known leader for longer than an election takes.
    pub(super) fn is_leaderless(&self, group: GroupId) -> bool {
        is_data_group(group) && self.leaderless.lock().get(&group).is_some_and(|since| since.elapsed() >= ELECTION_MAX)
    }

    /// Tracks since when each data group has had no leader.
    pub(super) async fn watch_data_groups(&self) {
        let mut receiver = self.member_client.topology();
        loop {
            {
                let topology = receiver.borrow_and_update();
                let groups = topology.placement.data_rows().map(|(group, _)| group);
                let known = &mut *self.leaderless.lock();
                let since = |group| (group, known.get(&group).copied().unwrap_or_else(Instant::now));
                *known = groups.filter(|group| topology.leader_of(*group).is_none()).map(since).collect();
            }
            if receiver.changed().await.is_err() {
                return;
            }
        }
    }
}

/// How long a data group may be without a leader before its requests are rejected immediately.
const ELECTION_MAX: Duration = Duration::from_secs(5);
