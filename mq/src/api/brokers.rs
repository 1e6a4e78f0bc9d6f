//! Presents the members as brokers and chooses the one that clients should use.
//!
//! A broker's id is its member's ordinal in the member table. Any member can serve group 0, so advertising the
//! leader only saves a hop. If the leader is unknown or unresponsive, this member advertises a substitute: itself, or
//! the members round-robin while it is isolated.
//!
//! A member counts as isolated while its disk is too full to write its log, or after group 0 has had no known
//! leader for 10 s. The Metadata handler calls `brokers`, which first probes the leader with a read.

use std::collections::BTreeMap;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;
use triune_member::api::FIRST_GROUP;
use triune_member::{MemberClient, calls};
use triune_transport::{GroupId, NodeId};

use super::cluster::{Cluster, cluster_id};
use super::container::Container;
use super::listing::ReplicaHosts;
use super::routing::Router;
use super::session::Session;
use crate::store::requests;
use crate::wire::MetadataResponseBroker;

/// Lists the brokers for clients.
#[derive(Debug)]
pub(super) struct BrokerDirectory {
    member_client: Arc<MemberClient>,
    cluster: Arc<Cluster>,
    router: Arc<Router>,
    /// Set if the brokers' addresses depend on the client.
    pub(super) container: OnceLock<Container>,
    /// The ids of removed brokers, and when this member learned of each.
    removed: Mutex<BTreeMap<i32, Instant>>,
}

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

impl BrokerDirectory {
    pub(super) fn new(member_client: Arc<MemberClient>, cluster: Arc<Cluster>, router: Arc<Router>) -> Self {
        Self { member_client, cluster, router, container: OnceLock::new(), removed: Mutex::default() }
    }

    /// Returns the members that host each group, with the leaders that `brokers` names.
    pub(super) fn all_replica_hosts(&self, brokers: &Brokers) -> BTreeMap<GroupId, ReplicaHosts> {
        let leaders = [(FIRST_GROUP, Some(brokers.preferred.node_id))].into_iter().chain(brokers.data_leaders.clone());
        let topology = self.member_client.topology();
        let topology = topology.borrow();
        leaders
            .map(|(group, leader)| (group, self.cluster.replica_hosts(&topology, group, leader, brokers.silent)))
            .collect()
    }

    /// Lists the brokers, and chooses one for each group. Returns `None` if this member was removed from the cluster.
    pub(super) async fn brokers(&self) -> Option<Brokers> {
        let probe = self.probe_leader().await;
        let topology = self.member_client.topology();
        let topology = topology.borrow();
        let mut all: Vec<_> =
            topology.members.iter().filter_map(|member| self.cluster.broker(&topology, member)).collect();
        // Like Kafka, omit dead brokers. If most seem dead, this member is more likely the one that is isolated.
        let sees_most = 2 * all.iter().filter(|(node, _)| self.cluster.reaches(&topology, *node)).count() > all.len();
        let is_dead = |node| sees_most && !self.cluster.reaches(&topology, node);
        let dead = all.extract_if(.., |(node, _)| is_dead(*node)).map(|(_, broker)| broker).collect();

        let find = |wanted| all.iter().find(|(node, _)| *node == wanted);
        let own = find(topology.node)?;
        let mut candidates = all.iter().filter(|(node, _)| !topology.stuck.contains(node)).cycle();
        // The substitute of an isolated member changes every second, so that a client tries each member.
        let turn = self.cluster.turn() % all.len();
        let is_isolated = topology.not_following.contains(&FIRST_GROUP);
        let substitute = if is_isolated { candidates.nth(turn).unwrap_or(own) } else { own };

        // A probed leader is advertised if it responded. A member that may lag does not probe, because the read would fail
        // anyway. A connection to the leader is then enough.
        let is_named = |leader: &NodeId| match probe {
            Some((probed, has_responded)) if probed == *leader => has_responded,
            _ => self.cluster.may_lag_in(&topology, FIRST_GROUP) && self.cluster.reaches(&topology, *leader),
        };
        let preferred = topology.leader_of(FIRST_GROUP).filter(is_named).and_then(find).unwrap_or(substitute).1.clone();
        let listed = all.iter().map(|(node, broker)| (*node, broker.node_id)).collect();
        let data_leaders = topology
            .placement
            .data_rows()
            .map(|(group, row)| (group, self.cluster.data_leader(&topology, group, row, &listed)));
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

    /// Returns the leader of group 0, and whether it responds to a read.
    ///
    /// A dead leader is only replaced after an election timeout, and a read detects the failure sooner. The data groups
    /// are not probed, because a read would wake those that are quiescent.
    async fn probe_leader(&self) -> Option<(NodeId, bool)> {
        if self.cluster.may_lag_in(&self.member_client.topology().borrow(), FIRST_GROUP) {
            return None;
        }
        let leader = self.cluster.known_leader(FIRST_GROUP)?;
        // Any query will do, because a linearizable read needs a response from the leader.
        let probe = requests::layout().linearizable();
        Some((leader, self.router.call_in(FIRST_GROUP, probe, PROBE_TIMEOUT).await.is_ok()))
    }
}

/// How long a probe waits before this member advertises itself instead of the leader. A mistake only costs the client a
/// hop.
const PROBE_TIMEOUT: Duration = Duration::from_millis(300);
/// How long a removed broker is listed. By default, librdkafka forgets a coordinator that is unused for 15 minutes.
const REMOVED_LISTED_FOR: Duration = Duration::from_secs(20 * 60);
