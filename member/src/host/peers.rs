//! Tells the transport which members to connect to: first the founders, and then those of each new member table.
//!
//! A *guest* is a peer outside the table, which stays connected for a few seconds. It has left the table and must learn
//! of its removal, or it has joined while this member was away.
//!
//! A *founder* is a member that the cluster was formed with. The *responder* answers the processes that ask to join.

use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use triune_storage::Identity;
use triune_transport::{NodeId, Transport};

use super::bootstrap::Responder;
use super::member_config::formed_members;
use super::names;
use super::settings::Settings;
use crate::system::{FormedMember, MemberRecord};

/// The peers of one member. It also passes the member table on to the bootstrap's responder, and to `names`.
pub(super) struct Peers {
    transport: Arc<dyn Transport>,
    responder: Arc<Responder>,
    set: Mutex<PeerSet>,
}

#[derive(Default)]
struct PeerSet {
    current: Vec<NodeId>,
    /// Each is reachable until its deadline.
    guests: Vec<(NodeId, Instant)>,
}

impl Peers {
    pub(super) fn new(transport: Arc<dyn Transport>, responder: Arc<Responder>) -> Self {
        Self { transport, responder, set: Mutex::default() }
    }

    /// Connects to the members that formed the cluster.
    pub(super) fn add_founders(&self, identity: &Identity, settings: &Settings) {
        let mut set = self.set.lock();
        for FormedMember { name, disk, peer_addr } in formed_members(identity, settings) {
            names::learn(disk, &name, "");
            if !peer_addr.is_empty() {
                self.transport.set_peer(disk, &peer_addr);
                set.current.push(disk);
            }
        }
    }

    /// Makes guests of the unknown peers that have connected, unless the table has the `leader` of group 0.
    ///
    /// The leader, or a candidate that needs this member's vote, may have joined after this member's table was written.
    /// The newer table is in the log, and a leader sends that only to a member that answers.
    pub(super) fn answer_newcomers(&self, leader: Option<NodeId>) {
        if leader.is_some_and(|leader| self.set.lock().current.contains(&leader)) {
            return;
        }
        for (node, addr) in self.transport.inbound_peers() {
            self.keep_guest(node, &addr);
        }
    }

    /// Connects to a peer outside the table, or extends its deadline.
    pub(super) fn keep_guest(&self, node: NodeId, addr: &str) {
        let mut set = self.set.lock();
        if addr.is_empty() || set.current.contains(&node) {
            return;
        }
        let until = Instant::now() + GUEST_GRACE;
        match set.guests.iter_mut().find(|(guest, _)| *guest == node) {
            Some((_, at)) => *at = until,
            None => {
                self.transport.set_peer(node, addr);
                set.guests.push((node, until));
            }
        }
    }

    /// Applies a new member table. An empty table means "not known yet" and is ignored.
    pub(super) fn set_members(&self, members: &[MemberRecord]) {
        if members.is_empty() {
            return;
        }
        names::learn_all(members);
        self.responder.set_members(members);
        let peers = members.iter().flat_map(MemberRecord::peers).filter(|(_, addr)| !addr.is_empty());
        let mut set = self.set.lock();
        let before = std::mem::take(&mut set.current);
        for (node, addr) in peers {
            self.transport.set_peer(node, addr);
            set.current.push(node);
        }

        let PeerSet { current, guests } = &mut *set;
        guests.retain(|(node, _)| !current.contains(node));
        let until = Instant::now() + GUEST_GRACE;
        guests.extend(before.into_iter().filter(|node| !current.contains(node)).map(|node| (node, until)));
    }

    /// Disconnects the guests whose deadline has passed.
    pub(super) fn expire(&self) {
        let now = Instant::now();
        let mut set = self.set.lock();
        for (node, _) in set.guests.extract_if(.., |(_, until)| *until <= now) {
            self.transport.remove_peer(node);
        }
    }
}

/// How long a guest stays reachable.
const GUEST_GRACE: Duration = Duration::from_secs(10);
