//! Cluster bootstrap: how n members with empty directories become one cluster without a coordinator, and how a member
//! with an empty directory discovers that its cluster already exists. The host saves identities and carries the
//! messages.
//!
//! Members exchange [`Announcement`]s. `L` is the list of all members' names and disk IDs.
//!
//! ```text
//! gathering ── has (name, disk) of all n ────────────► saves L = sorted (name, disk) ──► listed
//! listed    ── all n announce L ─────────────────────► saves "formed" ──► formed: may vote
//! listed    ── one announces the cluster hash(L) ────► saves "formed" ──► formed
//! gathering ── one announces a formed cluster ───────► asks to join it, and never forms one
//! ```
//!
//! 1. A member announces only what it has saved.
//! 2. The disk ID and a saved L never change. A member that sees a different L stops.
//! 3. A member votes only after all members have saved the same L, so one list cannot become two clusters.
//!
//! This is an n-of-n atomic commit with cooperative termination: "all listed" is the decision, and "formed" spreads it.

use std::collections::BTreeMap;

use triune_storage::{Identity, ListedMember};

/// A member's saved identity, as exchanged during bootstrap.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub(crate) struct Announcement {
    /// The sender's `--name`.
    #[prost(string, tag = "1")]
    pub(crate) name: String,
    /// The ID of the sender's data directory.
    #[prost(uint64, tag = "2")]
    pub(crate) disk: u64,
    /// Hash of the `--initial-cluster` it was started with, and of the backup it was restored from.
    #[prost(uint64, tag = "3")]
    pub(crate) initial_cluster: u64,
    /// L, if the sender has saved it. A formed member sends the current members instead.
    #[prost(message, repeated, tag = "4")]
    pub(crate) listed: Vec<ListedMember>,
    /// Whether the sender already belongs to a cluster.
    #[prost(bool, tag = "5")]
    pub(crate) formed: bool,
    /// The sender's cluster, if it has formed: the hash of the L that it was formed from.
    #[prost(uint64, tag = "6")]
    pub(crate) cluster: u64,
    /// The sender's `--protocol`.
    #[prost(string, tag = "7")]
    pub(crate) protocols: String,
    /// The IDs of the sender's stores. Empty if unknown.
    #[prost(uint32, repeated, tag = "8")]
    pub(crate) stores: Vec<u32>,
    /// From a formed member: the peer addresses of the members that were added and have not started.
    #[prost(string, repeated, tag = "9")]
    pub(crate) awaited: Vec<String>,
}

impl Announcement {
    /// Whether the sender is known to have other stores than this member.
    pub(crate) fn has_other_stores(&self, identity: &Identity) -> bool {
        !self.stores.is_empty() && !identity.stores.is_empty() && self.stores != identity.stores
    }
}

/// Why bootstrap cannot continue. The member exits, and the message tells the operator what to do.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub(crate) enum BootstrapError {
    /// Start all members with the same list.
    #[error(
        "member {peer} has a different --initial-cluster or different restored data; use the same list on all members, \
         and restore the same backup on all of them or on none, with the same release"
    )]
    ListsDiffer { peer: String },
    /// Some member lost its disk while the cluster was formed.
    #[error("member {peer} recorded different disk IDs; empty all data directories and start again")]
    DisksDiffer { peer: String },
    /// Start all members with the same protocol.
    #[error("member {peer} has --protocol {theirs}, but this member has {mine}; use the same value on all members")]
    ProtocolsDiffer { peer: String, theirs: String, mine: String },
    /// Add the same stores to all members.
    #[error("member {peer} has different stores than this member; all members need the same")]
    StoresDiffer { peer: String },
    /// Two processes run under this name.
    #[error("another process (disk {disk:x}) is also named {name}; give each member its own --name")]
    SameName { name: String, disk: u64 },
}

/// What the host must do next.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum NextAction {
    /// Save this identity durably, then call [`BootstrapState::saved`].
    Save(Identity),
    /// Formed: the member may start.
    Formed(Identity),
    /// The cluster was formed without this disk. Request to join it, or to replace the disk that it knows under this
    /// name.
    Join,
    /// Keep polling: the members with these names have not reached the current phase.
    Wait { missing: Vec<String> },
}

/// One member's progress through the bootstrap protocol.
#[derive(Clone, Debug)]
pub(crate) struct BootstrapState {
    /// Invariant: durable.
    identity: Identity,
    /// Names of all members of the list, this one included.
    names: Vec<String>,
    /// The latest announcement of each other member.
    received: BTreeMap<String, Announcement>,
    /// Whether a formed cluster was found before L was saved here.
    is_formed_without_this_disk: bool,
    /// Whether another member has formed the cluster from the L that is saved here.
    is_formed_from_own_list: bool,
}

impl BootstrapState {
    /// Starts from a saved identity. `names` lists all initial members.
    ///
    /// # Panics
    /// If `names` does not include this member. The configuration rules that out.
    pub(crate) fn new(identity: Identity, names: impl IntoIterator<Item = String>) -> Self {
        let names: Vec<String> = names.into_iter().collect();
        assert!(names.contains(&identity.name), "a member forms a cluster it is listed in");
        assert!(identity.disk != 0, "the disk ID is generated before bootstrap");
        Self {
            identity,
            names,
            received: BTreeMap::new(),
            is_formed_without_this_disk: false,
            is_formed_from_own_list: false,
        }
    }

    /// The message to send to the other members.
    pub(crate) fn announcement(&self) -> Announcement {
        announcement(&self.identity)
    }

    /// Processes another member's announcement.
    ///
    /// # Errors
    /// If the two members cannot belong to one cluster.
    pub(crate) fn receive(&mut self, remote: Announcement) -> Result<(), BootstrapError> {
        if remote.name == self.identity.name {
            if remote.disk == self.identity.disk {
                return Ok(());
            }
            return Err(BootstrapError::SameName { name: remote.name, disk: remote.disk });
        }
        if remote.has_other_stores(&self.identity) {
            return Err(BootstrapError::StoresDiffer { peer: remote.name });
        }
        if remote.protocols != self.identity.protocols {
            let mine = self.identity.protocols.clone();
            return Err(BootstrapError::ProtocolsDiffer { peer: remote.name, theirs: remote.protocols, mine });
        }
        if remote.formed {
            return self.receive_formed(&remote);
        }
        if remote.initial_cluster != self.identity.initial_cluster {
            return Err(BootstrapError::ListsDiffer { peer: remote.name });
        }
        // The sender has the same `--initial-cluster` but is not in it, so it waits to join.
        if !self.names.contains(&remote.name) {
            return Ok(());
        }
        if !self.identity.listed.is_empty() {
            let is_listed = self.identity.listed.iter().any(|it| it.name == remote.name && it.disk == remote.disk);
            let agrees = remote.listed.is_empty() || remote.listed == self.identity.listed;
            if !is_listed || !agrees {
                return Err(BootstrapError::DisksDiffer { peer: remote.name });
            }
        }
        self.received.insert(remote.name.clone(), remote);
        Ok(())
    }

    /// Processes the announcement of a member that belongs to a cluster already.
    fn receive_formed(&mut self, remote: &Announcement) -> Result<(), BootstrapError> {
        if !self.identity.listed.is_empty() {
            if cluster_id(&self.identity.listed) != remote.cluster {
                return Err(BootstrapError::DisksDiffer { peer: remote.name.clone() });
            }
            self.is_formed_from_own_list = true;
            return Ok(());
        }
        // This disk has not saved L, so the cluster was formed without it.
        self.is_formed_without_this_disk = true;
        Ok(())
    }

    /// Returns the next action. Call it again after each announcement or save.
    pub(crate) fn next_action(&self) -> NextAction {
        if self.identity.formed {
            return NextAction::Formed(self.identity.clone());
        }
        if self.is_formed_from_own_list {
            return NextAction::Save(formed(&self.identity));
        }
        if self.is_formed_without_this_disk {
            return NextAction::Join;
        }
        let is_gathering = self.identity.listed.is_empty();
        // While gathering, any announcement of a member is enough. After that, it must announce the same L.
        let lacks = |name: &&String| match self.received.get(*name) {
            _ if **name == self.identity.name => false,
            Some(remote) => !is_gathering && remote.listed != self.identity.listed,
            None => true,
        };
        let missing: Vec<String> = self.names.iter().filter(lacks).cloned().collect();
        if !missing.is_empty() {
            return NextAction::Wait { missing };
        }
        if is_gathering {
            NextAction::Save(Identity { listed: self.list(), ..self.identity.clone() })
        } else {
            NextAction::Save(formed(&self.identity))
        }
    }

    /// Records that the identity of the last [`NextAction::Save`] is durable.
    pub(crate) fn saved(&mut self, identity: Identity) {
        assert_eq!(identity.disk, self.identity.disk, "a disk id never changes");
        if !self.identity.listed.is_empty() {
            assert_eq!(identity.listed, self.identity.listed, "a saved list never changes");
        }
        self.identity = identity;
    }

    /// L: the sorted (name, disk) pairs of all members.
    fn list(&self) -> Vec<ListedMember> {
        let own = ListedMember { name: self.identity.name.clone(), disk: self.identity.disk };
        let others = self.received.values().map(|remote| ListedMember { name: remote.name.clone(), disk: remote.disk });
        let mut list: Vec<_> = others.chain([own]).collect();
        list.sort();
        list
    }
}

/// Builds the announcement for a saved identity.
pub(crate) fn announcement(identity: &Identity) -> Announcement {
    Announcement {
        name: identity.name.clone(),
        disk: identity.disk,
        initial_cluster: identity.initial_cluster,
        listed: identity.listed.clone(),
        formed: identity.formed,
        cluster: identity.cluster,
        protocols: identity.protocols.clone(),
        stores: identity.stores.clone(),
        awaited: Vec::new(),
    }
}

/// The identity of a member whose cluster is formed from the list it saved.
fn formed(identity: &Identity) -> Identity {
    assert!(!identity.listed.is_empty(), "a cluster forms from a saved list");
    Identity { cluster: cluster_id(&identity.listed), formed: true, ..identity.clone() }
}

/// The cluster's ID: a hash of L. Never 0.
pub(crate) fn cluster_id(listed: &[ListedMember]) -> u64 {
    let members = listed.iter().flat_map(|m| [m.name.as_bytes().to_vec(), m.disk.to_le_bytes().to_vec()]);
    stable_hash(members).max(1)
}

/// The hash of an `--initial-cluster`: sorted (name, address) pairs.
pub(crate) fn list_hash(list: &[(String, String)]) -> u64 {
    let mut list = list.to_vec();
    list.sort();
    stable_hash(list.into_iter().flat_map(|(name, addr)| [name.into_bytes(), addr.into_bytes()]))
}

/// FNV-1a over length-prefixed parts. The result is stored, so the function must never change.
fn stable_hash(parts: impl IntoIterator<Item = Vec<u8>>) -> u64 {
    let mut hash = 0xcbf2_9ce4_8422_2325_u64;
    for part in parts {
        for byte in (part.len() as u64).to_le_bytes().into_iter().chain(part) {
            hash = (hash ^ u64::from(byte)).wrapping_mul(0x0100_0000_01b3);
        }
    }
    hash
}

/// A request that is sent to a peer address, outside any link of the cluster.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub(crate) struct RequestFrame {
    /// `None` if the sender is a newer version with an unknown request.
    #[prost(oneof = "Request", tags = "1, 2, 3, 4")]
    pub(crate) request: Option<Request>,
}

/// What a member that is not yet part of the cluster can request.
#[derive(Clone, PartialEq, Eq, prost::Oneof)]
pub(crate) enum Request {
    /// Exchanges announcements.
    #[prost(message, tag = "1")]
    Announcement(Announcement),
    /// Replaces the disk that the cluster knows under this name.
    #[prost(message, tag = "2")]
    Replace(Replace),
    /// Binds the sender to a member that was added.
    #[prost(message, tag = "3")]
    Join(Join),
    /// Asks a member of a standby for its announcement. It takes no part in a bootstrap.
    #[prost(message, tag = "4")]
    Standby(()),
}

/// Sent by a member that lost its data.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub(crate) struct Replace {
    /// The sender's `--name`.
    #[prost(string, tag = "1")]
    pub(crate) name: String,
    /// The ID of the empty directory.
    #[prost(uint64, tag = "2")]
    pub(crate) disk: u64,
    /// The sender's `--peer-advertise`.
    #[prost(string, tag = "3")]
    pub(crate) peer_addr: String,
    /// The cluster ID from the announcement that the sender received.
    #[prost(uint64, tag = "4")]
    pub(crate) cluster: u64,
}

/// Sent by a new member. It is matched to an added member by peer address, or else by name.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub(crate) struct Join {
    /// The sender's `--name`.
    #[prost(string, tag = "1")]
    pub(crate) name: String,
    /// The ID of the sender's data directory.
    #[prost(uint64, tag = "2")]
    pub(crate) disk: u64,
    /// The sender's `--peer-advertise`.
    #[prost(string, tag = "3")]
    pub(crate) peer_addr: String,
}

/// The response to a [`RequestFrame`].
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub(crate) struct ResponseFrame {
    /// `None` if the sender is a newer version with an unknown response.
    #[prost(oneof = "Response", tags = "1, 2, 3, 4")]
    pub(crate) response: Option<Response>,
}

/// The result of a [`Request`].
#[derive(Clone, PartialEq, Eq, prost::Oneof)]
pub(crate) enum Response {
    /// To [`Request::Announcement`] and [`Request::Standby`].
    #[prost(message, tag = "1")]
    Announcement(Announcement),
    /// The replacement or join is committed.
    #[prost(message, tag = "2")]
    Members(Members),
    /// A temporary failure with its reason. Retry, or try another member.
    #[prost(string, tag = "3")]
    Retry(String),
    /// A permanent failure with its reason.
    #[prost(string, tag = "4")]
    Denied(String),
}

/// What an accepted member needs in order to connect.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub(crate) struct Members {
    /// The current member table.
    #[prost(message, repeated, tag = "1")]
    pub(crate) members: Vec<crate::system::MemberRecord>,
    /// The cluster ID, which a joining member does not know yet.
    #[prost(uint64, tag = "2")]
    pub(crate) cluster: u64,
}

#[cfg(test)]
mod tests {
    use super::*;

    const NAMES: [&str; 3] = ["m0", "m1", "m2"];

    fn blank(name: &str, disk: u64) -> Identity {
        Identity { initial_cluster: 7, protocols: "raft".to_owned(), ..Identity::blank(name, disk) }
    }

    fn state(identity: Identity) -> BootstrapState {
        BootstrapState::new(identity, NAMES.map(str::to_owned))
    }

    fn three() -> Vec<BootstrapState> {
        NAMES.iter().zip(11..).map(|(name, disk)| state(blank(name, disk))).collect()
    }

    /// Performs a pending save, and returns whether there was one.
    fn save(f: &mut BootstrapState) -> bool {
        match f.next_action() {
            NextAction::Save(identity) => {
                f.saved(identity);
                true
            }
            _ => false,
        }
    }

    fn deliver(members: &mut [BootstrapState], from: usize, to: usize) -> Result<(), BootstrapError> {
        let remote = members[from].announcement();
        members[to].receive(remote)
    }

    fn is_formed(f: &BootstrapState) -> bool {
        matches!(f.next_action(), NextAction::Formed(_))
    }

    #[test]
    fn three_blank_members_form_one_cluster_in_any_order_of_messages_and_crashes() {
        // Any message may be lost, and a member may restart from its saved identity at any point.
        for seed in 1..=500_u64 {
            let mut members = three();
            let mut random = seed;
            let mut draw = |below: u64| {
                random = random.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
                (random >> 33) % below
            };
            for _ in 0..400 {
                let (from, to) = (draw(3) as usize, draw(3) as usize);
                match draw(4) {
                    0 | 1 if from != to => deliver(&mut members, from, to).unwrap(),
                    2 => {
                        save(&mut members[to]);
                    }
                    3 if draw(4) == 0 => members[to] = state(members[to].identity.clone()),
                    _ => {}
                }
                let lists: Vec<_> = members.iter().filter(|m| !m.identity.listed.is_empty()).collect();
                assert!(lists.windows(2).all(|w| w[0].identity.listed == w[1].identity.listed), "seed {seed}");
                if members.iter().any(is_formed) {
                    assert!(
                        members.iter().all(|m| !m.identity.listed.is_empty()),
                        "seed {seed}: formed before all listed"
                    );
                }
            }
            assert!(members.iter().all(is_formed), "seed {seed}: not formed after 400 steps");
            assert!(members.iter().all(|m| m.identity.cluster == members[0].identity.cluster));
        }
    }

    #[test]
    fn the_list_is_saved_only_after_all_members_are_heard() {
        let mut members = three();
        deliver(&mut members, 1, 0).unwrap();
        assert_eq!(members[0].next_action(), NextAction::Wait { missing: vec!["m2".to_owned()] });
    }

    #[test]
    fn a_member_that_lost_its_disk_while_the_cluster_forms_stops_the_others() {
        let mut members = three();
        for (from, to) in [(1, 0), (2, 0)] {
            deliver(&mut members, from, to).unwrap();
        }
        assert!(save(&mut members[0]), "m0 has listed");
        let reborn = state(blank("m1", 99)).announcement();
        assert_eq!(members[0].receive(reborn), Err(BootstrapError::DisksDiffer { peer: "m1".to_owned() }));
    }

    #[test]
    fn a_blank_member_that_finds_a_cluster_joins_it_and_forms_none() {
        let mut members = three();
        for _ in 0..3 {
            for (from, to) in [(0, 1), (0, 2), (1, 0), (1, 2), (2, 0), (2, 1)] {
                deliver(&mut members, from, to).unwrap();
            }
            members.iter_mut().for_each(|m| {
                save(m);
            });
        }
        assert!(members.iter().all(is_formed));
        for name in ["m2", "m3"] {
            let mut empty = BootstrapState::new(blank(name, 77), ["m1", name].map(str::to_owned));
            // Without the announcement of m0, this one would complete the list.
            empty.receive(announcement(&blank("m1", 78))).unwrap();
            empty.receive(members[0].announcement()).unwrap();
            assert_eq!(empty.next_action(), NextAction::Join, "{name}");
        }
    }

    #[test]
    fn a_member_outside_the_list_does_not_take_part() {
        let mut first = BootstrapState::new(blank("m0", 5), ["m0".to_owned()]);
        first.receive(announcement(&blank("m3", 6))).unwrap();
        assert!(save(&mut first));
        assert_eq!(first.identity.listed, [ListedMember { name: "m0".to_owned(), disk: 5 }]);
    }

    #[test]
    fn a_member_with_another_list_or_name_is_rejected() {
        let mut members = three();
        let other = state(Identity { initial_cluster: 8, ..blank("m1", 12) }).announcement();
        assert_eq!(members[0].receive(other), Err(BootstrapError::ListsDiffer { peer: "m1".to_owned() }));
        let twin = state(blank("m0", 50)).announcement();
        assert_eq!(members[0].receive(twin), Err(BootstrapError::SameName { name: "m0".to_owned(), disk: 50 }));
    }

    #[test]
    fn a_member_with_another_protocol_is_rejected_whether_the_cluster_is_formed_or_not() {
        let zab = |identity| Identity { protocols: "zab".to_owned(), ..identity };
        let mut mine = state(blank("m0", 11));
        let differs = Err(BootstrapError::ProtocolsDiffer {
            peer: "m1".to_owned(),
            theirs: "zab".to_owned(),
            mine: "raft".to_owned(),
        });
        assert_eq!(mine.receive(state(zab(blank("m1", 12))).announcement()), differs);
        let listed = ["m0", "m1"].iter().zip(11..).map(|(name, disk)| ListedMember { name: (*name).to_owned(), disk });
        let formed = Identity { listed: listed.collect(), formed: true, cluster: 5, ..zab(blank("m1", 12)) };
        assert_eq!(mine.receive(announcement(&formed)), differs);
        assert_eq!(mine.receive(state(blank("m2", 13)).announcement()), Ok(()));
    }

    #[test]
    fn a_list_of_one_forms_alone() {
        let mut alone = BootstrapState::new(blank("m0", 5), ["m0".to_owned()]);
        assert!(save(&mut alone) && save(&mut alone) && is_formed(&alone));
    }
}
