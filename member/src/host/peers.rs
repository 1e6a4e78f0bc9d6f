//! Tells the transport which members to connect to: first the founders, and then those of each new member table.
//!
//! A member that leaves the table stays connected for a few seconds, so that it can learn of its removal.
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
    /// Removed members, each reachable until its deadline so that it can learn of its removal.
    leaving: Vec<(NodeId, Instant)>,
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

    /// Reconnects briefly to a removed member that still sends messages, to inform it of its removal.
    pub(super) fn keep_removed(&self, node: NodeId, addr: &str) {
        let mut set = self.set.lock();
        if addr.is_empty() || set.current.contains(&node) {
            return;
        }
        let until = Instant::now() + REMOVED_GRACE;
        match set.leaving.iter_mut().find(|(leaving, _)| *leaving == node) {
            Some((_, at)) => *at = until,
            None => {
                self.transport.set_peer(node, addr);
                set.leaving.push((node, until));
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

        let PeerSet { current, leaving } = &mut *set;
        leaving.retain(|(node, _)| !current.contains(node));
        let until = Instant::now() + REMOVED_GRACE;
        leaving.extend(before.into_iter().filter(|node| !current.contains(node)).map(|node| (node, until)));
    }

    /// Disconnects removed members whose deadline has passed.
    pub(super) fn expire(&self) {
        let now = Instant::now();
        let mut set = self.set.lock();
        for (node, _) in set.leaving.extract_if(.., |(_, until)| *until <= now) {
            self.transport.remove_peer(node);
        }
    }
}

/// How long a removed member stays reachable.
const REMOVED_GRACE: Duration = Duration::from_secs(10);
