//! The members as this one sees them, and the checks that reject a request which it cannot serve.
//!
//! This file uses only the topology and the leaders' announcements. It makes no call, so it does not wake quiescent
//! groups.

use std::collections::BTreeMap;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;
use triune_listener::HostPort;
use triune_member::api::RequestError;
use triune_member::placement::{DATA_VOTERS, Row, is_data_group};
use triune_member::system::MemberRecord;
use triune_member::{MemberClient, Topology};
use triune_transport::{GroupId, NodeId};

use super::assignments::Capacity;
use super::embedded;
use super::listing::{ReplicaHost, ReplicaHosts, State};
use super::progress::Progress;
use crate::wire::{ApiVersionsRequest, ErrorCode, MetadataResponseBroker};

/// What this member knows of the others: their reachability, and each group's leader and hosts.
#[derive(Debug)]
pub(super) struct Cluster {
    member_client: Arc<MemberClient>,
    /// The progress of all members' replicas, which determines the ISR.
    replica_progress: Arc<Progress>,
    /// The address of this member's port, once one is open.
    advertise: OnceLock<HostPort>,
    zone: Option<String>,
    /// The data groups without a known leader, and since when.
    leaderless: Mutex<BTreeMap<GroupId, Instant>>,
    /// When the queue was added.
    opened: Instant,
}

impl Cluster {
    pub(super) fn new(member_client: Arc<MemberClient>, replica_progress: Arc<Progress>, zone: Option<String>) -> Self {
        Self {
            member_client,
            replica_progress,
            advertise: OnceLock::new(),
            zone,
            leaderless: Mutex::default(),
            opened: Instant::now(),
        }
    }

    /// Sets the address of this member's broker, unless it has one. Returns the address that counts.
    pub(super) fn advertise(&self, addr: &HostPort) -> &HostPort {
        self.advertise.get_or_init(|| addr.clone())
    }

    /// Returns the address of this member's broker, or `None` if no port is open.
    pub(super) fn advertised(&self) -> Option<&HostPort> {
        self.advertise.get()
    }

    /// Returns this member's zone, which is its rack for Kafka.
    pub(super) fn zone(&self) -> Option<&str> {
        self.zone.as_deref()
    }

    /// Returns a number that rises every second. Without a leader, the members are advertised round-robin by it.
    pub(super) fn turn(&self) -> usize {
        self.opened.elapsed().as_secs() as usize
    }

    /// Returns the group's leader, if it is known and connected.
    pub(super) fn known_leader(&self, group: GroupId) -> Option<NodeId> {
        let topology = self.member_client.topology();
        let topology = topology.borrow();
        topology.leader_of(group).filter(|leader| self.reaches(&topology, *leader))
    }

    /// The number of members that have synced each acknowledged record of a new topic.
    pub(super) fn majority(&self) -> usize {
        let topology = self.member_client.topology();
        let topology = topology.borrow();
        let voters = topology.members.iter().filter(|member| !member.learner).count();
        // The placement table is used once data groups exist. New topics then go to those.
        let replicas = if topology.placement.has_data_groups() { voters.min(DATA_VOTERS) } else { voters };
        replicas / 2 + 1
    }

    /// The number of members that have synced each record that `group` acknowledges now.
    pub(super) fn majority_in(&self, group: GroupId) -> usize {
        let topology = self.member_client.topology();
        let topology = topology.borrow();
        // During a move, the smaller side counts.
        let sizes = topology.placement.rows.get(&group).map(|row| [row.voters().count(), row.target().count()]);
        let of_row = sizes.into_iter().flatten().filter(|size| *size > 0).min();
        let voters = of_row.unwrap_or_else(|| topology.members.iter().filter(|member| !member.learner).count());
        voters / 2 + 1
    }

    /// Checks that a client has reached the cluster and broker that it expects.
    pub(super) fn check_identity(&self, request: &ApiVersionsRequest) -> ErrorCode {
        let topology = self.member_client.topology();
        let topology = topology.borrow();
        let is_own =
            |id| topology.members.iter().any(|member| member.node() == topology.node && member.ordinal as i32 == id);
        // A client names both the cluster and the broker, or neither. -1 means no broker.
        match (&request.cluster_id, request.node_id) {
            (None, -1) => ErrorCode::NONE,
            (None, _) | (_, -1) => ErrorCode::INVALID_REQUEST,
            (Some(cluster), id) if *cluster == cluster_id(&topology) && is_own(id) => ErrorCode::NONE,
            // Kafka's own code (KIP-1242) can make `poll` of the Java client 4.4.0 throw an IllegalStateException. After
            // any other code, that client closes this connection, and bootstraps again once no broker is left.
            _ if request.client_software_name == "apache-kafka-java" => ErrorCode::BROKER_NOT_AVAILABLE,
            _ => ErrorCode::REBOOTSTRAP_REQUIRED,
        }
    }

    /// Lists the started members that this one does not [reach](Self::reaches).
    pub(super) fn members_down(&self) -> Vec<NodeId> {
        let topology = self.member_client.topology();
        let topology = topology.borrow();
        let started = topology.members.iter().filter(|member| member.is_started()).map(MemberRecord::node);
        started.filter(|member| !self.reaches(&topology, *member)).collect()
    }

    /// Whether this member may lag in `group`. A read then fails even if the leader responds, and this member is a poor
    /// substitute for the leader.
    pub(super) fn may_lag_in(&self, topology: &Topology, group: GroupId) -> bool {
        self.member_client.may_lag_in(group) || topology.slow.contains(&topology.node)
    }

    /// Redirects a client to the group's leader, if this member has transferred leadership because it is slow. It would
    /// still serve the request, but only at the pace of its own log, and a client looks for another broker only after
    /// an error.
    pub(super) fn redirect_if_slow(&self, group: GroupId) -> Result<(), RequestError> {
        if embedded::is_caller() {
            return Ok(());
        }
        let topology = self.member_client.topology();
        let topology = topology.borrow();
        // While it leads any group, that group's clients must stay, and their transactions need the other groups here.
        let mut leaders = topology.other_leaders.values().chain([&topology.leader]);
        if !topology.slow.contains(&topology.node) || leaders.any(|leader| *leader == Some(topology.node)) {
            return Ok(());
        }
        let leader = topology.members.iter().find(|member| Some(member.node()) == topology.leader_of(group));
        match leader.and_then(|leader| self.broker(&topology, leader)) {
            Some((node, _)) if self.reaches(&topology, node) => Err(RequestError::NotLeader),
            // Metadata would name this member again.
            _ => Ok(()),
        }
    }

    /// Whether `node` is this member, or is connected and not stuck on a full disk.
    pub(super) fn reaches(&self, topology: &Topology, node: NodeId) -> bool {
        let is_connected = || self.member_client.transport().is_some_and(|peers| peers.is_connected(node));
        node == topology.node || (is_connected() && !topology.stuck.contains(&node))
    }

    /// Describes a member as a broker. Returns `None` for another member that has no Kafka port.
    pub(super) fn broker(
        &self,
        topology: &Topology,
        member: &MemberRecord,
    ) -> Option<(NodeId, MetadataResponseBroker)> {
        // Just after a start, the table does not have this member's address yet.
        let is_own = member.node() == topology.node;
        let addr: Option<HostPort> = if is_own {
            self.advertise.get().cloned()
        } else {
            Some(member.addrs.as_ref()?.get(ADDRESS)?.parse().ok()?)
        };
        // Without a port, only the typed client can ask, and it needs no address.
        let host = addr.as_ref().map_or("", HostPort::host).trim_matches(['[', ']']).into();
        let port = addr.map_or(-1, |addr| addr.port().into());
        let rack = if is_own { self.zone.clone() } else { member.zone().map(str::to_owned) };
        Some((member.node(), MetadataResponseBroker { node_id: member.ordinal as i32, host, port, rack }))
    }

    pub(super) fn capacity(&self) -> Capacity {
        let topology = self.member_client.topology();
        let topology = topology.borrow();
        let started = topology.members.iter().filter(|member| member.is_started());
        Capacity {
            brokers: started.map(|member| member.ordinal.cast_signed()).collect(),
            has_data_groups: topology.placement.data_groups() > 0,
        }
    }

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
                return running.iter().cycle().nth(self.turn() % DATA_VOTERS).copied();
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

pub(super) fn cluster_id(topology: &Topology) -> String {
    format!("{:016x}", topology.cluster_id)
}

/// How long a data group may be without a leader before its requests are rejected immediately.
const ELECTION_MAX: Duration = Duration::from_secs(5);
/// The number of a broker's address in the member table.
pub(super) const ADDRESS: u32 = 1;
