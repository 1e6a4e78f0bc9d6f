//! The members as Cluster and Sentinel clients see them: the masters and their groups.
//!
//! Redis clients are unaware of groups. So a member that owns slots appears as a master, and one that owns none as a
//! replica of the master of slot 0. The handlers of `CLUSTER`, `SENTINEL`, `ROLE` and `INFO` call this file.

use std::collections::BTreeSet;

use triune_transport::{GroupId, NodeId};

use super::Router;
use crate::messages::{FIRST_GROUP, Mode};

/// A member with the address of one of its ports.
#[derive(Clone, Copy)]
pub(crate) struct Node<'a> {
    pub(crate) id: NodeId,
    pub(crate) host: &'a str,
    pub(crate) port: u16,
}

impl Router {
    /// The members whose port for `mode` is open.
    pub(crate) fn nodes(&self, mode: Mode) -> impl Iterator<Item = Node<'_>> {
        self.members.iter().filter_map(move |member| {
            let addr = if mode == Mode::Cluster { &member.cluster_addr } else { &member.standalone_addr };
            addr.as_ref().map(|(host, port)| Node { id: member.node, host, port: *port })
        })
    }

    /// What this member adds to the numbers of its connections, so that their IDs differ from those of other members.
    pub(crate) fn client_id_base(&self) -> u64 {
        let own = self.settings.node;
        let lower: BTreeSet<_> = self.members.iter().map(|member| member.node).filter(|node| *node < own).collect();
        // If two members would get the same block, the one with the higher ID takes the next free one.
        let mut taken = BTreeSet::new();
        let mut block = 0;
        for node in lower.into_iter().chain([own]) {
            block = node.0 % ID_BLOCKS;
            while taken.contains(&block) {
                block = (block + 1) % ID_BLOCKS;
            }
            taken.insert(block);
        }
        block * IDS_PER_BLOCK
    }

    pub(crate) fn is_replica(&self, mode: Mode) -> bool {
        mode == Mode::Cluster && self.remote_master().is_some()
    }

    /// Returns this member's master, if it appears as a replica.
    pub(crate) fn remote_master(&self) -> Option<Node<'_>> {
        // This member is a replica only if clients can reach another member for every group that has slots.
        let is_replica = self.layout.map.groups().into_iter().all(|group| self.remote_leader(group).is_some());
        self.remote_leader(self.layout.map.group_of(0)).filter(|_| is_replica)
    }

    /// The database of the cluster port. Once one is sharded, it overrides this member's setting.
    pub(crate) fn cluster_database(&self) -> u8 {
        self.layout.sharded_database().unwrap_or(self.settings.cluster_database)
    }

    /// The groups that a command without keys, such as `DBSIZE`, covers. On the standalone port these are all groups. A
    /// cluster client sends such a command to each master, so there they are the groups of this member or of its
    /// master.
    pub(crate) fn groups_shown(&self, mode: Mode) -> Vec<GroupId> {
        let mut groups = self.layout.map.groups();
        let master = self.remote_master().map_or(self.settings.node, |node| node.id);
        groups.retain(|group| mode == Mode::Standalone || self.master_of(*group) == master);
        groups
    }

    /// Whether this member's cluster port reports the keyspace events of `group`. As in Redis, a master reports those of
    /// its own keys, and a replica those of its master.
    pub(crate) fn reports_events_of(&self, group: GroupId) -> bool {
        // The events of a data group come from its leader, and the last ones arrive while it is handing the group over.
        // `master_of` would name this member then, and so would every other member.
        let source = match &self.by_group[group].uplink {
            Some(uplink) if group != FIRST_GROUP => uplink.node,
            _ => self.master_of(group),
        };
        let has_port = self.nodes(Mode::Cluster).any(|node| node.id == source);
        source == self.settings.node || !has_port || self.remote_master().is_some_and(|master| master.id == source)
    }

    /// Whether the member is this one, or responds to it.
    pub(crate) fn is_responsive(&self, node: NodeId) -> bool {
        node == self.settings.node || self.responsive.contains(&node)
    }

    /// The group's leader, if it is another member that is reachable and has a cluster port.
    pub(crate) fn remote_leader(&self, group: GroupId) -> Option<Node<'_>> {
        let leader = self.reachable_leader(group).filter(|leader| *leader != self.settings.node)?;
        self.nodes(Mode::Cluster).find(|node| node.id == leader)
    }

    /// The member that cluster clients should use for the group. If they cannot go to the leader, this member presents
    /// itself as the master, and forwards commands or makes them wait.
    pub(crate) fn master_of(&self, group: GroupId) -> NodeId {
        self.remote_leader(group).map_or(self.settings.node, |node| node.id)
    }

    /// The master that `SENTINEL` names. During an election this member names itself, because commands can wait here.
    pub(crate) fn sentinel_master(&self) -> Option<Node<'_>> {
        let find = |id| self.nodes(Mode::Standalone).find(|node| node.id == id);
        self.reachable_leader(FIRST_GROUP).and_then(find).or_else(|| find(self.settings.node))
    }
}

/// Keeps IDs below 2⁵³, because some clients store them as floating-point numbers.
const ID_BLOCKS: u64 = 90_000;
const IDS_PER_BLOCK: u64 = 100_000_000_000;
