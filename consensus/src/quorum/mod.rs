//! Quorum systems: which sets of voters can elect and commit. The quorum system is part of the replicated
//! [`Configuration`] and changes through the log, so all replicas count in the same way. A full voter is one that is
//! not a witness.
//!
//! | check | used by | requirement in each half of the configuration |
//! |--|--|--|
//! | [`Configuration::is_election_quorum`] | Raft's votes, Paxos' phase 1, Zab's discovery | the election weight |
//! | [`Configuration::is_commit_quorum`], [`Configuration::commit_index`] | commits, Zab's synchronization, check-quorum, member removal | the commit weight, enough zones, and at least one full voter |
//! | [`Configuration::is_read_quorum`] | read rounds and leases | the commit weight |
//!
//! - **Majority**: the default; nothing is set.
//! - **Joint**: each half counts by its own system, and both must agree ([`Configuration::outgoing`]).
//! - **Flexible** (Howard, Malkhi, Spiegelman, *Flexible Paxos*, 2016): [`QuorumSystem::commit`] can be small if
//!   [`QuorumSystem::election`] is large. Paxos only needs quorums of different phases to intersect. Raft and Zab also
//!   need any two election quorums to intersect, so that is required for all protocols.
//! - **Weighted** (Gifford, *Weighted Voting for Replicated Data*, 1979): sizes are sums of [`QuorumSystem::weights`].
//! - **Zones**: a commit also needs acknowledgements from a minimum number of zones, so that it survives the loss of
//!   one.
//! - **Witness** (Pâris, *Voting with Witnesses*, 1986): a voter that stores positions but no payload. It prevents an
//!   outdated replica from winning, but cannot lead or supply entries. A commit needs at least one full voter, and only
//!   full voters count for zones. Paxos and Zab reject witnesses ([`QuorumError::Witnesses`]) because a new leader may
//!   need the log of any voter.
//!
//! **Reads and leases.** To prove that no other leader exists, a leader must hear from a set that intersects every
//! *election* quorum. The commit weight is enough, by invariant 1. A joint configuration needs it in both halves,
//! because the old half alone can elect a candidate that is missing the joint entry. Zones and payloads do not matter
//! here. The round confirms the leader's own commit index, so it need not intersect other commit quorums.
//!
//! 1. Any two election quorums share a voter, and so do any election and any commit quorum:
//!    [`Configuration::validate`]. Two commit quorums need not.
//! 2. A superset of a quorum is a quorum.
//! 3. A single-step change preserves invariant 1 across both configurations. It is used only between plain majorities
//!    that differ by one voter, or if counting is unchanged. All other changes use joint consensus
//!    ([`Configuration::transition_to`]).
//! 4. A member never changes between witness and full replica. An entry's payload is withheld exactly if the preceding
//!    configuration lists the replica as a witness. A witness's id is never reused for a full replica, because its disk
//!    is missing payloads.

mod configuration;

use std::collections::{BTreeMap, BTreeSet};

use bytes::{Buf, BufMut, Bytes, BytesMut};
use triune_storage::Index;
use triune_transport::NodeId;

pub use self::configuration::{ConfigChange, ConfigEntry, Configuration};
use crate::WireError;

/// A failure domain: its replicas may fail together.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Zone(pub u16);

/// The counting rules for one half of a configuration. The default is a simple majority.
///
/// Settings for a learner apply once it is promoted, except witness status, which applies immediately.
#[derive(Clone, Debug, PartialEq, Eq, Default, Hash, PartialOrd, Ord)]
pub struct QuorumSystem {
    /// The weight needed to elect. 0 selects the smallest weight that intersects every commit and election quorum.
    pub election: u32,
    /// The weight needed to commit. 0 means more than half.
    pub commit: u32,
    /// The number of zones in which a full voter must acknowledge a commit. 0 ignores zones.
    pub commit_zones: u16,
    /// Voter weights other than the default of 1. Never 0.
    pub weights: BTreeMap<NodeId, u32>,
    /// The zone of each voter. An unlisted voter does not count for any zone.
    pub zones: BTreeMap<NodeId, Zone>,
    /// Members that store no payload.
    pub witnesses: BTreeSet<NodeId>,
}

static MAJORITY: QuorumSystem = QuorumSystem {
    election: 0,
    commit: 0,
    commit_zones: 0,
    weights: BTreeMap::new(),
    zones: BTreeMap::new(),
    witnesses: BTreeSet::new(),
};

impl QuorumSystem {
    /// Whether quorums are plain majorities. Witnesses and unrequired zones do not affect their size.
    fn counts_plainly(&self) -> bool {
        self.election == 0 && self.commit == 0 && self.commit_zones == 0 && self.weights.is_empty()
    }

    /// The nodes that have a setting of their own.
    fn names(&self) -> impl Iterator<Item = NodeId> {
        self.weights.keys().chain(self.zones.keys()).chain(&self.witnesses).copied()
    }

    /// Removes the settings of nodes that `keep` rejects.
    fn retain(&mut self, keep: impl Fn(NodeId) -> bool) {
        self.weights.retain(|node, _| keep(*node));
        self.zones.retain(|node, _| keep(*node));
        self.witnesses.retain(|node| keep(*node));
    }

    /// Restricts the system to these voters.
    fn of(&self, voters: &BTreeSet<NodeId>) -> Self {
        let mut own = self.clone();
        own.retain(|node| voters.contains(&node));
        own
    }

    /// Gives `new` the settings of `old`, except those that `new` already has.
    #[must_use]
    pub fn replaced(&self, old: NodeId, new: NodeId) -> Self {
        let mut next = self.clone();
        if let Some(weight) = next.weights.remove(&old) {
            next.weights.entry(new).or_insert(weight);
        }
        if let Some(zone) = next.zones.remove(&old) {
            next.zones.entry(new).or_insert(zone);
        }
        if next.witnesses.remove(&old) {
            next.witnesses.insert(new);
        }
        next
    }

    fn put(&self, buf: &mut BytesMut) {
        let Self { election, commit, commit_zones, weights, zones, witnesses } = self;
        buf.put_u32_le(*election);
        buf.put_u32_le(*commit);
        buf.put_u16_le(*commit_zones);
        put_count(buf, weights.len());
        for (node, weight) in weights {
            buf.put_u64_le(node.0);
            buf.put_u32_le(*weight);
        }

        put_count(buf, zones.len());
        for (node, zone) in zones {
            buf.put_u64_le(node.0);
            buf.put_u16_le(zone.0);
        }
        put_count(buf, witnesses.len());
        for node in witnesses {
            buf.put_u64_le(node.0);
        }
    }

    fn take(bytes: &mut Bytes) -> Result<Self, WireError> {
        let mut system = Self { election: take_u32(bytes)?, commit: take_u32(bytes)?, ..Self::default() };
        system.commit_zones = take_u16(bytes)?;
        let mut last = NodeId(0);
        for _ in 0..take_count(bytes, 12)? {
            let node = take_ascending(bytes, &mut last)?;
            system.weights.insert(node, take_u32(bytes)?);
        }
        last = NodeId(0);
        for _ in 0..take_count(bytes, 10)? {
            let node = take_ascending(bytes, &mut last)?;
            system.zones.insert(node, Zone(take_u16(bytes)?));
        }

        last = NodeId(0);
        for _ in 0..take_count(bytes, 8)? {
            system.witnesses.insert(take_ascending(bytes, &mut last)?);
        }
        Ok(system)
    }
}

fn put_count(buf: &mut BytesMut, count: usize) {
    buf.put_u16_le(u16::try_from(count).expect("a configuration has at most 32,767 members of a kind"));
}

fn take_u32(bytes: &mut Bytes) -> Result<u32, WireError> {
    bytes.try_get_u32_le().map_err(|_| WireError::Truncated)
}

fn take_u16(bytes: &mut Bytes) -> Result<u16, WireError> {
    bytes.try_get_u16_le().map_err(|_| WireError::Truncated)
}

/// Reads a count, and checks that the input holds that many items of `each` bytes.
fn take_count(bytes: &mut Bytes, each: usize) -> Result<usize, WireError> {
    let count = usize::from(take_u16(bytes)?);
    if bytes.len() < count * each { Err(WireError::Truncated) } else { Ok(count) }
}

/// Reads a node id, and checks that it is above `last`.
fn take_ascending(bytes: &mut Bytes, last: &mut NodeId) -> Result<NodeId, WireError> {
    let node = NodeId(bytes.try_get_u64_le().map_err(|_| WireError::Truncated)?);
    if node <= *last {
        return Err(WireError::Malformed { field: "quorum system" });
    }
    *last = node;
    Ok(node)
}

/// The quorum systems of both halves of a configuration. By default both are majorities, which costs nothing.
#[derive(Clone, Debug, PartialEq, Eq, Default, Hash, PartialOrd, Ord)]
pub struct Quorums(
    /// Invariant: absent exactly if both are the default.
    Option<Box<[QuorumSystem; 2]>>,
);

/// The first byte of what [`Quorums::encode`] writes.
const QUORUMS_VERSION: u8 = 1;

impl Quorums {
    /// One system for the voters in effect, and one for the outgoing ones.
    pub fn new(incoming: QuorumSystem, outgoing: QuorumSystem) -> Self {
        let plain = incoming == MAJORITY && outgoing == MAJORITY;
        Self((!plain).then(|| Box::new([incoming, outgoing])))
    }

    /// Creates the quorums of a configuration that is not joint.
    pub fn of(system: QuorumSystem) -> Self {
        Self::new(system, QuorumSystem::default())
    }

    /// Whether both halves are the default.
    pub(crate) const fn are_majorities(&self) -> bool {
        self.0.is_none()
    }

    /// The quorum system of [`Configuration::voters`].
    pub fn incoming(&self) -> &QuorumSystem {
        self.0.as_deref().map_or(&MAJORITY, |[incoming, _]| incoming)
    }

    /// The quorum system of [`Configuration::outgoing`].
    pub fn outgoing(&self) -> &QuorumSystem {
        self.0.as_deref().map_or(&MAJORITY, |[_, outgoing]| outgoing)
    }

    /// Encodes both halves. The result is empty for plain majorities.
    ///
    /// Layout, little-endian: version `u8` = 1, then each half: election `u32`, commit `u32`, zones needed `u16`, and
    /// three lists, ascending by node, each after its `u16` count: weights (`u64`, `u32`), zones (`u64`, `u16`),
    /// witnesses (`u64`).
    pub fn encode(&self) -> Bytes {
        let mut buf = BytesMut::new();
        if !self.are_majorities() {
            self.put(&mut buf);
        }
        buf.freeze()
    }

    /// Reads what [`Quorums::encode`] wrote.
    ///
    /// # Errors
    /// If the encoding is invalid.
    pub fn decode(mut bytes: Bytes) -> Result<Self, WireError> {
        if bytes.is_empty() {
            return Ok(Self::default());
        }
        let quorums = Self::take(&mut bytes)?;
        if bytes.is_empty() { Ok(quorums) } else { Err(WireError::Malformed { field: "quorum system" }) }
    }

    pub(crate) fn put(&self, buf: &mut BytesMut) {
        buf.put_u8(QUORUMS_VERSION);
        self.incoming().put(buf);
        self.outgoing().put(buf);
    }

    pub(crate) fn take(bytes: &mut Bytes) -> Result<Self, WireError> {
        match bytes.try_get_u8() {
            Ok(QUORUMS_VERSION) => Ok(Self::new(QuorumSystem::take(bytes)?, QuorumSystem::take(bytes)?)),
            Ok(_) => Err(WireError::Malformed { field: "quorum system version" }),
            Err(_) => Err(WireError::Truncated),
        }
    }
}

/// Why a quorum system is invalid for its voters. Nothing was changed; correct the settings.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
#[expect(missing_docs, reason = "the field names are self-explanatory")]
pub enum QuorumError {
    /// The voter set is empty.
    #[error("at least one voter is required")]
    NoVoters,
    /// Every voter is a witness, so none can lead.
    #[error("every voter is a witness")]
    NoPayload,
    /// A quorum size exceeds the total weight.
    #[error("quorum size {size} exceeds the total voter weight of {total}")]
    Unreachable { size: u64, total: u64 },
    /// Two election quorums need not share a voter.
    #[error("election quorums may not intersect: weight {election} must exceed half of the total weight {total}")]
    DisjointElections { election: u64, total: u64 },
    /// An election quorum need not share a voter with a commit quorum.
    #[error("quorums may not intersect: election weight {election} plus commit weight {commit} must exceed {total}")]
    DisjointPhases { election: u64, commit: u64, total: u64 },
    /// The full voters span too few zones.
    #[error("{wanted} zones are required, but the full voters span only {found}")]
    TooFewZones { wanted: u16, found: usize },
    /// A voter has a weight of 0. Make it a learner instead.
    #[error("the weight of {node} must be at least 1")]
    ZeroWeight { node: NodeId },
    /// The system names a node that is not in the configuration.
    #[error("{node} is not in the configuration")]
    UnknownNode { node: NodeId },
    /// The protocol does not support witnesses. Use full voters or Raft.
    #[error("this protocol does not support witnesses")]
    Witnesses,
    /// A member would become a witness, or cease to be one. Add a new replica instead.
    #[error("{node} cannot change between witness and full replica")]
    WitnessFixed { node: NodeId },
}

/// One half of a configuration.
#[derive(Clone, Copy)]
struct Half<'a> {
    voters: &'a BTreeSet<NodeId>,
    system: &'a QuorumSystem,
}

impl Half<'_> {
    fn weight_of(self, has: impl Fn(NodeId) -> bool) -> u64 {
        let voters = self.voters.iter().filter(|node| has(**node));
        if self.system.weights.is_empty() {
            return voters.count() as u64;
        }
        voters.map(|node| u64::from(self.system.weights.get(node).copied().unwrap_or(1))).sum()
    }

    fn total(self) -> u64 {
        self.weight_of(|_| true)
    }

    /// The weight needed to commit.
    fn commit(self) -> u64 {
        match self.system.commit {
            0 => self.total() / 2 + 1,
            commit => u64::from(commit),
        }
    }

    /// The weight needed to elect.
    fn election(self) -> u64 {
        let total = self.total();
        match self.system.election {
            0 => (total / 2 + 1).max((total + 1).saturating_sub(self.commit())),
            election => u64::from(election),
        }
    }

    /// Whether the nodes selected by `has` reach the election weight.
    fn elects(self, has: impl Fn(NodeId) -> bool) -> bool {
        self.weight_of(has) >= self.election()
    }

    /// Whether the nodes selected by `has` reach the commit weight, regardless of zones and witnesses.
    fn has_commit_weight(self, has: impl Fn(NodeId) -> bool) -> bool {
        self.weight_of(has) >= self.commit()
    }

    /// Whether the nodes selected by `has` form a commit quorum.
    fn commits(self, has: impl Fn(NodeId) -> bool) -> bool {
        let system = self.system;
        let has_payload = |node: NodeId| self.voters.contains(&node) && !system.witnesses.contains(&node) && has(node);
        let has_full_voter = system.witnesses.is_empty() || self.voters.iter().any(|node| has_payload(*node));
        let has_zones = system.commit_zones == 0 || self.zones_of(has_payload) >= usize::from(system.commit_zones);
        has_full_voter && has_zones && self.has_commit_weight(&has)
    }

    /// Counts the zones of these voters. O(n²) in the voters that have one, without an allocation.
    fn zones_of(self, has: impl Fn(NodeId) -> bool) -> usize {
        let selected = || self.system.zones.iter().filter(|(node, _)| has(**node));
        let is_first = |n: usize, zone: &Zone| !selected().take(n).any(|(_, earlier)| earlier == zone);
        selected().enumerate().filter(|(n, (_, zone))| is_first(*n, zone)).count()
    }

    /// The largest index that a commit quorum has stored. `stored` gives each voter's index.
    fn commit_index(self, stored: impl Fn(NodeId) -> Index) -> Index {
        // This runs for every acknowledgement, so a usual number of voters is sorted on the stack.
        let mut few = [Index::ZERO; FEW_VOTERS];
        let mut many = Vec::new();
        let indexes = self.voters.iter().map(|node| stored(*node));
        let sorted = match few.get_mut(..self.voters.len()) {
            Some(few) => {
                for (slot, index) in few.iter_mut().zip(indexes) {
                    *slot = index;
                }
                few
            }
            None => {
                many.extend(indexes);
                many.as_mut_slice()
            }
        };
        sorted.sort_unstable();

        // `Quorums::incoming` and `outgoing` return the static `MAJORITY` for the default, so comparing addresses finds
        // the common case cheaply. An equal system built elsewhere takes the general path. `committed_count` is the
        // number of sorted indexes that a commit quorum has reached.
        let committed_count = if std::ptr::eq(self.system, &raw const MAJORITY) {
            // All but the (count - 1) / 2 smallest reach this index, which is the smallest majority.
            sorted.len().div_ceil(2)
        } else {
            // The predicate is monotonic: logs are prefixes, and a superset of a quorum is a quorum.
            sorted.partition_point(|index| self.commits(|node| stored(node) >= *index))
        };
        committed_count.checked_sub(1).and_then(|at| sorted.get(at)).copied().unwrap_or_default()
    }

    fn validate(self) -> Result<(), QuorumError> {
        let system = self.system;
        if let Some((&node, _)) = system.weights.iter().find(|(_, weight)| **weight == 0) {
            return Err(QuorumError::ZeroWeight { node });
        }
        if self.voters.is_empty() {
            return Err(QuorumError::NoVoters);
        }
        if self.voters.is_subset(&system.witnesses) {
            return Err(QuorumError::NoPayload);
        }

        let election = self.election();
        let commit = self.commit();
        let total = self.total();
        if let Some(size) = [election, commit].into_iter().find(|size| *size > total) {
            return Err(QuorumError::Unreachable { size, total });
        }
        if election * 2 <= total {
            return Err(QuorumError::DisjointElections { election, total });
        }
        if election + commit <= total {
            return Err(QuorumError::DisjointPhases { election, commit, total });
        }
        let found = self.zones_of(|node| self.voters.contains(&node) && !system.witnesses.contains(&node));
        if found < usize::from(system.commit_zones) {
            return Err(QuorumError::TooFewZones { wanted: system.commit_zones, found });
        }
        Ok(())
    }
}

/// Up to this many voters are counted without an allocation.
const FEW_VOTERS: usize = 8;

#[cfg(test)]
mod tests;
