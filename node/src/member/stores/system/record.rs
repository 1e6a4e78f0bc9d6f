//! The rows of the member table.

use triune_transport::{ClusterId, NodeId};

use crate::member::rng::mix;

/// One member, as every member knows it.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct MemberRecord {
    /// Its name, unique; empty: it was added without one and has not started yet.
    #[prost(string, tag = "1")]
    pub name: String,
    /// Its number, never reused; from 1.
    #[prost(uint32, tag = "2")]
    pub ordinal: u32,
    /// Its disk id: the identity it votes under; 0: it was added and has not started yet.
    #[prost(uint64, tag = "3")]
    pub disk: u64,
    /// Its etcd member id; kept when the disk is replaced.
    #[prost(uint64, tag = "4")]
    pub member_id: u64,
    /// The version of the binary it runs.
    #[prost(string, tag = "5")]
    pub version: String,
    /// Where peers reach it.
    #[prost(string, tag = "6")]
    pub peer_addr: String,
    /// Where etcd clients reach it, as it says itself: full URLs.
    #[prost(string, repeated, tag = "7")]
    pub client_urls: Vec<String>,
    /// It learns and does not vote. So does one that was added and has not started.
    #[prost(bool, tag = "8")]
    pub learner: bool,
    /// The disk that is coming in place of `disk`; 0: none. It learns until the configuration names it a voter.
    #[prost(uint64, tag = "9")]
    pub joining_disk: u64,
    /// Where peers reach the joining disk's process.
    #[prost(string, tag = "10")]
    pub joining_addr: String,
    /// Disks that were replaced, the latest last; they are told so when they speak.
    #[prost(fixed64, repeated, tag = "11")]
    pub former_disks: Vec<u64>,
    /// A learner that the leader promotes once it has caught up; else it waits for a promotion by hand.
    #[prost(bool, tag = "12")]
    pub promote: bool,
    /// What is asked of its place in the configuration and not done yet: 1 to remove it, 2 to promote it; 0: nothing.
    #[prost(enumeration = "Intent", tag = "13")]
    pub(crate) intent: i32,
    /// The disk that comes after the joining one, which was on its way into the configuration already; 0: none.
    #[prost(fixed64, tag = "14")]
    pub(crate) next_disk: u64,
    /// Where peers reach that disk's process.
    #[prost(string, tag = "15")]
    pub(crate) next_addr: String,
    /// `None` until the member has started and announced them.
    #[prost(message, optional, boxed, tag = "16")]
    pub addrs: Option<Box<ClientAddrs>>,
}

/// The addresses that a member advertises to clients, each as `host:port`. An empty one means that the port is closed.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct ClientAddrs {
    /// Appears in Kafka's Metadata and FindCoordinator.
    #[prost(string, tag = "1")]
    pub kafka: String,
    /// The port that behaves like a single Redis server.
    #[prost(string, tag = "2")]
    pub redis: String,
    /// Appears in MOVED and in the CLUSTER commands.
    #[prost(string, tag = "3")]
    pub redis_cluster: String,
}

impl MemberRecord {
    /// The identity it votes under.
    pub const fn node(&self) -> NodeId {
        NodeId(self.disk)
    }

    /// Whether its process was there once.
    pub const fn is_started(&self) -> bool {
        self.disk != 0
    }

    /// Every (identity, address) a transport must know for it: its own, and those of disks that come in its place. One
    /// that has not started has none.
    pub fn peers(&self) -> impl Iterator<Item = (NodeId, &str)> {
        let disks =
            [(self.disk, &self.peer_addr), (self.joining_disk, &self.joining_addr), (self.next_disk, &self.next_addr)];
        disks.into_iter().filter(|(disk, _)| *disk != 0).map(|(disk, addr)| (NodeId(disk), addr.as_str()))
    }

    /// The disks that [`Self::peers`] names, in that order.
    pub(crate) fn standing_disks(&self) -> Vec<u64> {
        self.peers().map(|(node, _)| node.0).collect()
    }

    /// Whether it votes, or is to.
    pub(super) fn is_to_vote(&self) -> bool {
        !self.learner || self.promote || self.intent() == Intent::Promote
    }

    /// Its disks, coming and former ones as well.
    pub(super) fn all_disks(&self) -> impl Iterator<Item = u64> {
        self.peers().map(|(node, _)| node.0).chain(self.former_disks.iter().copied())
    }
}

/// A member that was removed: what is remembered of it.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub(crate) struct GoneRow {
    #[prost(fixed64, tag = "1")]
    pub(crate) member: u64,
    #[prost(fixed64, repeated, tag = "2")]
    pub(crate) disks: Vec<u64>,
    /// Where peers reached it.
    #[prost(string, tag = "3")]
    pub(crate) peer_addr: String,
}

/// What is wished of a member's place in the configuration. The leader carries it out.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, prost::Enumeration)]
#[repr(i32)]
pub(crate) enum Intent {
    /// Nothing.
    None = 0,
    /// Take it out.
    Remove = 1,
    /// Let it vote.
    Promote = 2,
}

/// One member of the list a cluster was formed from.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FormedMember {
    /// Its name.
    pub name: String,
    /// Its disk id.
    pub disk: NodeId,
    /// Where peers reach it, as the list said.
    pub peer_addr: String,
}

/// The records a cluster begins with: ordinals in the order of names, member ids drawn from the disk ids.
pub(crate) fn first_records(cluster: ClusterId, formed: &[FormedMember]) -> Vec<MemberRecord> {
    let mut sorted: Vec<&FormedMember> = formed.iter().collect();
    sorted.sort_by(|a, b| a.name.cmp(&b.name));
    (1..)
        .zip(sorted)
        .map(|(ordinal, member)| MemberRecord {
            name: member.name.clone(),
            ordinal,
            disk: member.disk.0,
            // Never 0: that names nobody in etcd's API.
            member_id: mix(member.disk.0 ^ mix(cluster.0)).max(1),
            peer_addr: member.peer_addr.clone(),
            ..MemberRecord::default()
        })
        .collect()
}
