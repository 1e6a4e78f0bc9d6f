//! Maintains the transport's peers: first the initial members, and then those of each new member table.
//!
//! A temporary peer is not in the table, and stays connected for a few seconds. It has left the table and must learn of
//! its removal, or it has joined while this member was down.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use triune_storage::Identity;
use triune_transport::{NodeId, Transport};

use super::bootstrap::Responder;
use super::member_config::formed_members;
use super::names;
use super::settings::Settings;
use crate::placement::MEMBERS_MAX;
use crate::system::{FormedMember, MemberRecord};

/// The peers of one member. It also passes the member table on to the bootstrap's responder, and to `names`.
pub(super) struct Peers {
    transport: Arc<dyn Transport>,
    responder: Arc<Responder>,
    own_name: String,
    own_addr: String,
    set: Mutex<PeerSet>,
}

#[derive(Default)]
struct PeerSet {
    /// The disks in the table, with their addresses.
    current: BTreeMap<NodeId, String>,
    /// Each is reachable until its deadline.
    temporary: BTreeMap<NodeId, Instant>,
}

impl Peers {
    pub(super) fn new(transport: Arc<dyn Transport>, responder: Arc<Responder>, settings: &Settings) -> Self {
        Self {
            transport,
            responder,
            own_name: settings.name.clone(),
            own_addr: settings.peer_addr.clone(),
            set: Mutex::default(),
        }
    }

    /// Connects to the members that formed the cluster.
    pub(super) fn add_initial_members(&self, identity: &Identity, settings: &Settings) {
        let mut set = self.set.lock();
        for FormedMember { name, disk, peer_addr } in formed_members(identity, settings) {
            names::learn(disk, &name, "");
            if !peer_addr.is_empty() {
                self.transport.set_peer(disk, &peer_addr);
                set.current.insert(disk, peer_addr);
            }
        }
    }

    /// Dials peers at the addresses that they advertise, while the table does not lead to the `leader` of group 0.
    ///
    /// The leader, or a candidate that needs this member's vote, may have joined or moved after this member's table was
    /// written. The newer table is in the log, and a leader sends that only to a member that responds.
    pub(super) fn answer_inbound(&self, leader: Option<NodeId>) {
        let mut set = self.set.lock();
        let is_reachable = |node| node == self.transport.local() || self.transport.is_connected(node);
        let mut advertised = BTreeMap::new();
        if !leader.is_some_and(|leader| set.current.contains_key(&leader) && is_reachable(leader)) {
            advertised.extend(self.transport.inbound_peers().into_iter().filter(|(_, addr)| !addr.is_empty()));
        }
        self.alternate_addresses(&set.current, &advertised);
        for (node, addr) in advertised {
            if set.add_temporary(node, &addr) {
                self.transport.set_peer(node, &addr);
            }
        }
    }

    /// Switches each unreachable member between the address in the table and the one that it advertises. Either may be
    /// the outdated one, so they alternate until one connects.
    fn alternate_addresses(&self, listed: &BTreeMap<NodeId, String>, advertised: &BTreeMap<NodeId, String>) {
        for status in self.transport.peers().into_iter().filter(|status| !status.connected) {
            let Some(listed) = listed.get(&status.peer) else { continue };
            let other = advertised.get(&status.peer).filter(|_| status.addr == *listed);
            self.transport.set_peer(status.peer, other.unwrap_or(listed));
        }
    }

    /// Reconnects briefly to a removed member that still sends messages, to inform it of its removal.
    pub(super) fn keep_removed(&self, node: NodeId, addr: &str) {
        let mut set = self.set.lock();
        if addr.is_empty() || set.current.contains_key(&node) {
            return;
        }
        if set.temporary.insert(node, Instant::now() + TEMPORARY_PEER_TTL).is_none() {
            self.transport.set_peer(node, addr);
        }
    }

    /// Applies a new member table. An empty table means "not known yet" and is ignored.
    pub(super) fn set_members(&self, members: &[MemberRecord]) {
        if members.is_empty() {
            return;
        }
        names::learn_all(members);
        self.responder.set_members(members);
        let peers = members.iter().flat_map(|member| {
            member.peers().filter(move |(node, addr)| !addr.is_empty() && !self.is_predecessor(member, *node, addr))
        });
        let mut set = self.set.lock();
        let before = std::mem::take(&mut set.current);
        for (node, addr) in peers {
            self.transport.set_peer(node, addr);
            set.current.insert(node, addr.to_owned());
        }

        let PeerSet { current, temporary } = &mut *set;
        temporary.retain(|node, _| !current.contains_key(node));
        let until = Instant::now() + TEMPORARY_PEER_TTL;
        for (node, addr) in before.into_iter().filter(|(node, _)| !current.contains_key(node)) {
            if current.values().any(|listed| *listed == addr) {
                // Another disk has taken over the address, and would refuse each connection for this one.
                self.transport.remove_peer(node);
            } else {
                temporary.insert(node, until);
            }
        }
    }

    /// Whether `node` is an earlier disk of this member at the same address. Dialing it would reach this process.
    fn is_predecessor(&self, member: &MemberRecord, node: NodeId, addr: &str) -> bool {
        member.name == self.own_name && addr == self.own_addr && node != self.transport.local()
    }

    /// Disconnects the temporary peers whose deadline has passed.
    pub(super) fn expire(&self) {
        let now = Instant::now();
        let mut set = self.set.lock();
        for (node, _) in set.temporary.extract_if(.., |_, until| *until <= now) {
            self.transport.remove_peer(node);
        }
    }
}

impl PeerSet {
    /// Adds a temporary peer, or extends its deadline. Returns whether it is a temporary peer now.
    fn add_temporary(&mut self, node: NodeId, addr: &str) -> bool {
        if self.current.contains_key(&node) {
            return false;
        }
        if !self.temporary.contains_key(&node) {
            // This bounds the addresses that unknown peers can make this member dial.
            if self.temporary.len() >= MEMBERS_MAX {
                return false;
            }
            tracing::info!(peer = %node, addr, "connecting to a peer that is not in this member's table");
        }
        self.temporary.insert(node, Instant::now() + TEMPORARY_PEER_TTL);
        true
    }
}

/// How long a temporary peer stays reachable.
const TEMPORARY_PEER_TTL: Duration = Duration::from_secs(10);

#[cfg(test)]
mod tests {
    use super::*;

    const ADDR: &str = "127.0.0.1:2380";

    #[test]
    fn a_full_list_of_temporary_peers_rejects_new_ones_and_keeps_its_own() {
        let mut set = PeerSet::default();
        let count = MEMBERS_MAX as u64;
        for node in (1..=count).map(NodeId) {
            assert!(set.add_temporary(node, ADDR));
        }
        assert!(!set.add_temporary(NodeId(count + 1), ADDR));
        assert!(set.add_temporary(NodeId(1), ADDR));
        assert_eq!(set.temporary.len(), MEMBERS_MAX);
    }

    #[test]
    fn a_member_of_the_table_is_not_a_temporary_peer() {
        let mut set = PeerSet::default();
        set.current.insert(NodeId(1), ADDR.to_owned());
        assert!(!set.add_temporary(NodeId(1), ADDR));
        assert!(set.temporary.is_empty());
    }
}
