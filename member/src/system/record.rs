//! The rows of the member table, which group 0 replicates: one [`MemberRecord`] for each member.
//!
//! A member has three identities. Its name is for operators, and its member ID for etcd's clients. Both stay for its
//! whole life. Its disk ID names its data directory, and is what votes. It changes when the member loses its data.

use std::collections::BTreeMap;

use bytes::{Buf, BufMut};
use prost::DecodeError;
use prost::encoding::{DecodeContext, WireType, string};
use triune_transport::{ClusterId, NodeId};

use crate::placement::planner::Host;
use crate::placement::voters;
use crate::random::mix;
use crate::version::ClusterVersion;

/// One row of the replicated member table.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct MemberRecord {
    /// Unique in the cluster. Empty if the member was added without a name and has not started.
    #[prost(string, tag = "1")]
    pub name: String,
    /// Counts members from 1 and is never reused.
    #[prost(uint32, tag = "2")]
    pub ordinal: u32,
    /// The ID under which the member votes, or 0 if it has not started.
    #[prost(uint64, tag = "3")]
    pub disk: u64,
    /// The member's ID for etcd's clients. It stays when the disk is replaced.
    #[prost(uint64, tag = "4")]
    pub member_id: u64,
    /// The release of the member's binary.
    #[prost(string, tag = "5")]
    pub version: String,
    /// The `host:port` that other members connect to.
    #[prost(string, tag = "6")]
    pub peer_addr: String,
    /// The URLs that the member advertises to etcd clients.
    #[prost(string, repeated, tag = "7")]
    pub client_urls: Vec<String>,
    /// Whether the member is a learner. An unstarted member counts as one.
    #[prost(bool, tag = "8")]
    pub learner: bool,
    /// The disk that will replace `disk`, or 0. It is a learner until the replacement is complete.
    #[prost(uint64, tag = "9")]
    pub joining_disk: u64,
    /// Where peers reach the joining disk's process.
    #[prost(string, tag = "10")]
    pub joining_addr: String,
    /// Replaced disks, oldest first. If one of them reconnects, it is instructed to stop.
    #[prost(fixed64, repeated, tag = "11")]
    pub former_disks: Vec<u64>,
    /// Whether an operator has added the member as a learner, and not promoted it. It then votes in no group.
    #[prost(bool, tag = "12")]
    pub stays_learner: bool,
    /// The pending change: 0 for none, 1 for removal, 2 for promotion, 3 for demotion.
    #[prost(enumeration = "Intent", tag = "13")]
    pub(crate) intent: i32,
    /// A second replacement that waits for the first to complete, or 0.
    #[prost(fixed64, tag = "14")]
    pub(crate) next_disk: u64,
    /// Where peers reach the process of `next_disk`.
    #[prost(string, tag = "15")]
    pub(crate) next_addr: String,
    /// The member's other addresses for clients. `None` until it has started and announced them.
    #[prost(message, optional, boxed, tag = "16")]
    pub addrs: Option<Box<ClientAddrs>>,
    /// The newest cluster version that the member has announced, or 0. See [`Self::version_max`].
    #[prost(uint32, tag = "17")]
    pub(crate) version_max: u32,
    /// During a promotion, the ID of the voter that becomes a learner in the same step, or 0.
    #[prost(fixed64, tag = "18")]
    pub(crate) replaces: u64,
}

/// What a member advertises to clients, such as the `host:port` of each open port.
///
/// Each store chooses the numbers of its texts. Those from 1,000 on are free for your own.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ClientAddrs(BTreeMap<u32, String>);

impl ClientAddrs {
    /// The number of the text that names the member's zone. See [`MemberRecord::zone`].
    pub const ZONE: u32 = 8;

    /// Returns the text with this number.
    pub fn get(&self, number: u32) -> Option<&str> {
        self.0.get(&number).map(String::as_str)
    }

    /// Sets a text. `number` must be a valid field number of Protocol Buffers.
    pub fn set(&mut self, number: u32, text: String) {
        self.0.insert(number, text);
    }
}

/// Each text is a field of its own.
impl prost::Message for ClientAddrs {
    fn encode_raw(&self, buf: &mut impl BufMut) {
        for (number, text) in &self.0 {
            string::encode(*number, text, buf);
        }
    }

    fn merge_field(
        &mut self,
        number: u32,
        wire_type: WireType,
        buf: &mut impl Buf,
        context: DecodeContext,
    ) -> Result<(), DecodeError> {
        string::merge(wire_type, self.0.entry(number).or_default(), buf, context)
    }

    fn encoded_len(&self) -> usize {
        self.0.iter().map(|(number, text)| string::encoded_len(*number, text)).sum()
    }

    fn clear(&mut self) {
        self.0.clear();
    }
}

impl MemberRecord {
    /// The disk ID in the form that the consensus protocol uses.
    pub const fn node(&self) -> NodeId {
        NodeId(self.disk)
    }

    /// Whether a process has ever joined as this member.
    pub const fn is_started(&self) -> bool {
        self.disk != 0
    }

    /// Whether the member is being removed. With data groups, that lasts until they have moved away.
    pub fn is_leaving(&self) -> bool {
        self.intent() == Intent::Remove
    }

    /// The member's zone, if it has one. Members of one zone may fail together, so a group's voters are in different zones.
    pub fn zone(&self) -> Option<&str> {
        self.addrs.as_ref()?.get(ClientAddrs::ZONE).filter(|zone| !zone.is_empty())
    }

    /// Describes the member for the planner, as if it were running and had free space.
    pub(crate) fn as_host(&self) -> Host {
        Host::up(self.node(), self.zone().map(str::to_owned))
    }

    /// Whether a change of its disk or of its vote is in progress.
    pub(crate) fn is_changing(&self) -> bool {
        self.intent() != Intent::None || self.joining_disk != 0
    }

    /// The newest cluster version that the member's binary understood at its last start.
    pub fn version_max(&self) -> ClusterVersion {
        let announced = ClusterVersion(u8::try_from(self.version_max).unwrap_or(u8::MAX));
        announced.max(ClusterVersion::OLDEST)
    }

    /// The IDs and addresses of the member's current and incoming disks. An unstarted member has none.
    pub fn peers(&self) -> impl Iterator<Item = (NodeId, &str)> {
        let disks =
            [(self.disk, &self.peer_addr), (self.joining_disk, &self.joining_addr), (self.next_disk, &self.next_addr)];
        disks.into_iter().filter(|(disk, _)| *disk != 0).map(|(disk, addr)| (NodeId(disk), addr.as_str()))
    }

    /// The current and the incoming disks, in the order of [`Self::peers`].
    pub(crate) fn current_disks(&self) -> Vec<u64> {
        self.peers().map(|(node, _)| node.0).collect()
    }

    /// Whether the member, or one of its incoming disks, has this peer address.
    pub(super) fn uses_addr(&self, addr: &str) -> bool {
        self.peer_addr == addr || self.peers().any(|(_, own)| own == addr)
    }

    /// Whether the member is a voter or will become one.
    pub(crate) fn is_to_vote(&self) -> bool {
        !self.learner || self.intent() == Intent::Promote
    }

    /// The current, incoming and former disks.
    pub(super) fn all_disks(&self) -> impl Iterator<Item = u64> {
        self.peers().map(|(node, _)| node.0).chain(self.former_disks.iter().copied())
    }
}

/// Whether the member on `disk` is a spare learner: a learner of group 0 whose vote the cluster does not want while all
/// voters run. Unlike a learner that is about to vote, or one that an operator has added as such, it is a complete
/// member.
///
/// Other learners are left out, because they may be down. So a spare learner may still get a vote together with one of
/// them.
pub fn is_spare(members: &[MemberRecord], disk: NodeId) -> bool {
    let Some(own) = members.iter().find(|record| record.node() == disk) else { return false };
    // The zone comes with the addresses.
    if own.is_to_vote() || own.stays_learner || own.addrs.is_none() {
        return false;
    }
    let voting = || members.iter().filter(|record| !record.learner && !record.is_leaving());
    let hosts: Vec<_> = voting().chain([own]).map(MemberRecord::as_host).collect();
    let present: Vec<_> = voting().map(MemberRecord::node).collect();
    !voters::choose(&hosts, &present, None).contains(&disk)
}

/// What the table remembers about a removed member.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub(crate) struct RemovedRow {
    #[prost(fixed64, tag = "1")]
    pub(crate) member: u64,
    #[prost(fixed64, repeated, tag = "2")]
    pub(crate) disks: Vec<u64>,
    #[prost(string, tag = "3")]
    pub(crate) peer_addr: String,
    /// The member's ordinal, or 0 if only disks were removed.
    #[prost(uint32, tag = "4")]
    pub(crate) ordinal: u32,
}

/// A requested change that the leader has not made yet.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, prost::Enumeration)]
#[repr(i32)]
pub(crate) enum Intent {
    None = 0,
    Remove = 1,
    Promote = 2,
    /// Fault tolerance is higher if this voter is a learner. Only the leader requests this.
    Demote = 3,
}

/// One member of the list a cluster was formed from.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FormedMember {
    /// The member's name in `--initial-cluster`.
    pub name: String,
    /// The disk ID that the member had at bootstrap.
    pub disk: NodeId,
    /// The `host:port` from `--initial-cluster`.
    pub peer_addr: String,
}

/// The initial member table. Ordinals follow the order of names, and member IDs are derived from disk IDs.
pub(crate) fn first_records(cluster: ClusterId, formed: &[FormedMember]) -> Vec<MemberRecord> {
    let mut sorted: Vec<&FormedMember> = formed.iter().collect();
    sorted.sort_by(|a, b| a.name.cmp(&b.name));
    (1..)
        .zip(sorted)
        .map(|(ordinal, member)| MemberRecord {
            name: member.name.clone(),
            ordinal,
            disk: member.disk.0,
            // In etcd's API, 0 means "no member".
            member_id: mix(member.disk.0 ^ mix(cluster.0)).max(1),
            peer_addr: member.peer_addr.clone(),
            ..MemberRecord::default()
        })
        .collect()
}
