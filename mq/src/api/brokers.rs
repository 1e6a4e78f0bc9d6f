//! Presents the members as brokers and chooses the one that clients should use. Serves FindCoordinator.
//!
//! A broker's id is its member's ordinal in the member table. Any member can serve group 0, so advertising the
//! leader only saves a hop. If the leader is unknown or unresponsive, this member advertises a substitute: itself, or
//! the members round-robin while it is isolated.
//!
//! A member counts as isolated while its disk is too full to write its log, or after group 0 has had no known
//! leader for 10 s. The Metadata handler calls `brokers`, which first probes the leader with a read.

use std::collections::BTreeMap;
use std::time::Duration;

use tokio::time::{Instant, timeout};
use triune_listener::HostPort;
use triune_member::api::{FIRST_GROUP, RequestError};
use triune_member::placement::DATA_VOTERS;
use triune_member::system::MemberRecord;
use triune_member::{Topology, calls};
use triune_transport::{GroupId, NodeId};

use super::errors::Rejection;
use super::frames::Closed;
use super::listing::ReplicaHosts;
use super::permissions::{AclOperation, Permissions};
use super::session::Session;
use super::{KafkaApi, LEADER_WAIT_MAX, embedded};
use crate::store::requests;
use crate::wire::{
    ApiVersionsRequest, ErrorCode, FindCoordinatorRequest, FindCoordinatorResponse, FoundCoordinator,
    MetadataResponseBroker,
};

/// The brokers as this member sees them at one moment.
pub(super) struct Brokers {
    pub(super) cluster_id: String,
    /// The live members with an open Kafka port.
    pub(super) all: Vec<MetadataResponseBroker>,
    /// The other members with a Kafka port.
    pub(super) dead: Vec<MetadataResponseBroker>,
    /// The broker that is advertised for group 0, and as the controller.
    pub(super) preferred: MetadataResponseBroker,
    /// The broker to advertise for each data group, or `None` if none of its voters is running.
    data_leaders: BTreeMap<GroupId, Option<i32>>,
    /// The leader of group 0, if its probe has failed.
    silent: Option<NodeId>,
    own_id: i32,
}

impl KafkaApi {
    /// Returns the members that host each group, with the leaders that `brokers` names.
    pub(super) fn all_replica_hosts(&self, brokers: &Brokers) -> BTreeMap<GroupId, ReplicaHosts> {
        let leaders = [(FIRST_GROUP, Some(brokers.preferred.node_id))].into_iter().chain(brokers.data_leaders.clone());
        let topology = self.member_client.topology();
        let topology = topology.borrow();
        leaders.map(|(group, leader)| (group, self.replica_hosts(&topology, group, leader, brokers.silent))).collect()
    }

    /// Waits until the member runs and knows the users and itself. The port opens before that.
    pub(super) async fn wait_for_cluster(&self) -> Result<(), Closed> {
        let has_joined = |topology: &Topology| topology.members.iter().any(|member| member.node() == topology.node);
        timeout(LEADER_WAIT_MAX, self.logins.ready()).await.or(Err(Closed::NoCluster))?;
        match timeout(LEADER_WAIT_MAX, self.member_client.topology().wait_for(has_joined)).await {
            Ok(Ok(_)) => Ok(()),
            _ => Err(Closed::NoCluster),
        }
    }

    /// Lists the brokers, and chooses one for each group. Returns `None` if this member was removed from the cluster.
    pub(super) async fn brokers(&self) -> Option<Brokers> {
        let probe = self.probe_leader().await;
        let topology = self.member_client.topology();
        let topology = topology.borrow();
        let mut all: Vec<_> = topology.members.iter().filter_map(|member| self.broker(&topology, member)).collect();
        // Like Kafka, omit dead brokers. If most seem dead, this member is more likely the one that is isolated.
        let sees_most = 2 * all.iter().filter(|(node, _)| self.reaches(&topology, *node)).count() > all.len();
        let is_dead = |node| sees_most && !self.reaches(&topology, node);
        let dead = all.extract_if(.., |(node, _)| is_dead(*node)).map(|(_, broker)| broker).collect();

        let find = |wanted| all.iter().find(|(node, _)| *node == wanted);
        let own = find(topology.node)?;
        let mut candidates = all.iter().filter(|(node, _)| !topology.stuck.contains(node)).cycle();
        // The substitute of an isolated member changes every second, so that a client tries each member.
        let turn = self.opened.elapsed().as_secs() as usize % all.len();
        let is_isolated = topology.not_following.contains(&FIRST_GROUP);
        let substitute = if is_isolated { candidates.nth(turn).unwrap_or(own) } else { own };

        // A probed leader is advertised if it responded. A member that may lag does not probe, because the read would fail
        // anyway. A connection to the leader is then enough.
        let is_named = |leader: &NodeId| match probe {
            Some((probed, has_responded)) if probed == *leader => has_responded,
            _ => self.may_lag_in(&topology, FIRST_GROUP) && self.reaches(&topology, *leader),
        };
        let preferred = topology.leader_of(FIRST_GROUP).filter(is_named).and_then(find).unwrap_or(substitute).1.clone();
        let listed = all.iter().map(|(node, broker)| (*node, broker.node_id)).collect();
        let data_leaders = topology
            .placement
            .data_rows()
            .map(|(group, row)| (group, self.data_leader(&topology, group, row, &listed)));
        Some(Brokers {
            data_leaders: data_leaders.collect(),
            cluster_id: cluster_id(&topology),
            preferred,
            dead,
            silent: probe.filter(|(_, has_responded)| !has_responded).map(|(node, _)| node),
            own_id: own.1.node_id,
            all: all.into_iter().map(|(_, broker)| broker).collect(),
        })
    }

    /// Like [`Self::brokers`], with the addresses for the client of `session`.
    pub(super) async fn brokers_for(&self, session: &Session<'_>) -> Option<Brokers> {
        let mut brokers = self.brokers().await?;
        if let Some(container) = self.container.get() {
            let Brokers { all, dead, preferred, own_id, .. } = &mut brokers;
            container.translate(session, *own_id, all.iter_mut().chain(dead).chain([preferred]));
        }
        Some(brokers)
    }

    /// Lists the members that were removed recently, each with the address of a live one.
    ///
    /// librdkafka waits forever for a coordinator that disappears from the metadata (its issue 5511). It follows this
    /// address instead, and there its first TxnOffsetCommit makes it look for the real coordinator.
    pub(super) async fn removed_brokers(&self, brokers: &Brokers) -> Vec<MetadataResponseBroker> {
        // Avoid the address of the preferred broker. It alone lists consumer groups and transactions, and a client that
        // asks every broker would get those lists twice.
        let other = brokers.all.iter().find(|broker| broker.node_id != brokers.preferred.node_id);
        let alias = |node_id| MetadataResponseBroker { node_id, ..other.unwrap_or(&brokers.preferred).clone() };
        self.recently_removed().await.into_iter().map(alias).collect()
    }

    /// Lists the ids of the brokers whose removal this member learned of within [`REMOVED_LISTED_FOR`].
    pub(super) async fn recently_removed(&self) -> Vec<i32> {
        let Ok(ordinals) = self.member_client.execute(calls::removed_ordinals()).await else {
            return Vec::new();
        };

        let mut removed = self.removed.lock();
        let mut ids = Vec::new();
        for id in ordinals.into_iter().map(u32::cast_signed) {
            let since = removed.entry(id).or_insert_with(Instant::now);
            if since.elapsed() < REMOVED_LISTED_FOR {
                ids.push(id);
            }
        }
        ids
    }

    /// Whether this is the one member that lists consumer groups and transactions. Clients query every broker and
    /// concatenate the responses, so the others must return empty lists.
    pub(super) async fn serves_lists(&self) -> bool {
        self.brokers().await.is_none_or(|brokers| brokers.preferred.node_id == brokers.own_id)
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

    pub(super) async fn find_coordinator(
        &self,
        permissions: &Permissions,
        request: FindCoordinatorRequest,
        session: &Session<'_>,
    ) -> FindCoordinatorResponse {
        let brokers = self.brokers_for(session).await;
        let broker = |key: &str| {
            match request.key_type {
                CONSUMER_GROUP => permissions.consumer_group(AclOperation::Describe, key)?,
                TRANSACTION => permissions.transactional_id(AclOperation::Describe, key)?,
                _ => return Err(ErrorCode::INVALID_REQUEST.into()),
            }
            let brokers = brokers.as_ref().ok_or(ErrorCode::COORDINATOR_NOT_AVAILABLE)?;
            Ok(brokers.preferred.clone())
        };
        let find = |key: String| match broker(&key) {
            Ok(MetadataResponseBroker { node_id, host, port, .. }) => {
                FoundCoordinator { key, node_id, host, port, ..Default::default() }
            }
            Err(Rejection { code, message }) => FoundCoordinator {
                key,
                node_id: -1,
                port: -1,
                error_code: self.metrics.count(code),
                error_message: Some(message),
                ..Default::default()
            },
        };

        // The version decides whether the list or the single fields are sent.
        let coordinators: Vec<_> = request.coordinator_keys.into_iter().map(find).collect();
        let single = coordinators.first().cloned().unwrap_or_else(|| find(request.key));
        let FoundCoordinator { node_id, host, port, error_code, error_message, .. } = single;
        FindCoordinatorResponse { throttle_time_ms: 0, error_code, error_message, node_id, host, port, coordinators }
    }

    /// Returns the leader of group 0, and whether it responds to a read.
    ///
    /// A dead leader is only replaced after an election timeout, and a read detects the failure sooner. The data groups
    /// are not probed, because a read would wake those that are quiescent.
    async fn probe_leader(&self) -> Option<(NodeId, bool)> {
        if self.may_lag_in(&self.member_client.topology().borrow(), FIRST_GROUP) {
            return None;
        }
        let leader = self.known_leader(FIRST_GROUP)?;
        // Any query will do, because a linearizable read needs a response from the leader.
        let probe = requests::layout().linearizable();
        Some((leader, self.call_in(FIRST_GROUP, probe, PROBE_TIMEOUT).await.is_ok()))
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
        let rack = if is_own { self.settings.zone.clone() } else { member.zone().map(str::to_owned) };
        Some((member.node(), MetadataResponseBroker { node_id: member.ordinal as i32, host, port, rack }))
    }
}

fn cluster_id(topology: &Topology) -> String {
    format!("{:016x}", topology.cluster_id)
}

/// How long a probe waits before this member advertises itself instead of the leader. A mistake only costs the client a
/// hop.
const PROBE_TIMEOUT: Duration = Duration::from_millis(300);
/// How long a removed broker is listed. By default, librdkafka forgets a coordinator that is unused for 15 minutes.
const REMOVED_LISTED_FOR: Duration = Duration::from_secs(20 * 60);
// The key types of FindCoordinator.
const CONSUMER_GROUP: i8 = 0;
const TRANSACTION: i8 = 1;

/// The number of a broker's address in the member table.
pub(super) const ADDRESS: u32 = 1;
