//! Quorum systems: which sets of voters can elect and commit. The quorum system is part of the replicated
//! [`Configuration`] and changes through the log, so all replicas count in the same way.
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
//! because the old half alone can elect a candidate that lacks the joint entry. Zones and payloads do not matter here.
//! The round confirms the leader's own commit index, so it need not intersect other commit quorums.
//!
//! 1. Any two election quorums share a voter, and so do any election and any commit quorum: [`Configuration::validate`].
//!    Two commit quorums need not.
//! 2. A superset of a quorum is a quorum.
//! 3. A single-step change preserves invariant 1 across both configurations. It is used only between plain majorities
//!    that differ by one voter, or if counting is unchanged. All other changes use joint consensus
//!    ([`Configuration::settled`]).
//! 4. A member never changes between witness and full replica. An entry's payload is withheld exactly if the preceding
//!    configuration lists the replica as a witness. A witness's id is never reused for a full replica, because its disk
//!    lacks payloads.

use std::collections::{BTreeMap, BTreeSet};

use bytes::{Buf, BufMut, Bytes, BytesMut};
use triune_storage::Index;
use triune_transport::NodeId;

use crate::{Configuration, WireError};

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
        witnesses.iter().for_each(|node| buf.put_u64_le(node.0));
    }

    fn take(bytes: &mut Bytes) -> Result<Self, WireError> {
        let mut system = Self { election: take_u32(bytes)?, commit: take_u32(bytes)?, ..Self::default() };
        system.commit_zones = take_u16(bytes)?;
        let mut last = NodeId(0);
        for _ in 0..take_count(bytes, 12)? {
            let node = take_rising(bytes, &mut last)?;
            system.weights.insert(node, take_u32(bytes)?);
        }
        last = NodeId(0);
        for _ in 0..take_count(bytes, 10)? {
            let node = take_rising(bytes, &mut last)?;
            system.zones.insert(node, Zone(take_u16(bytes)?));
        }
        last = NodeId(0);
        for _ in 0..take_count(bytes, 8)? {
            system.witnesses.insert(take_rising(bytes, &mut last)?);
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

fn take_rising(bytes: &mut Bytes, last: &mut NodeId) -> Result<NodeId, WireError> {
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
    /// One system for the voters in force, and one for the outgoing ones.
    pub fn new(incoming: QuorumSystem, outgoing: QuorumSystem) -> Self {
        let plain = incoming == MAJORITY && outgoing == MAJORITY;
        Self((!plain).then(|| Box::new([incoming, outgoing])))
    }

    /// Creates the quorums of a configuration that is not joint.
    pub fn of(system: QuorumSystem) -> Self {
        Self::new(system, QuorumSystem::default())
    }

    /// Whether both halves are the default.
    pub const fn are_majorities(&self) -> bool {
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
    ElectionsApart { election: u64, total: u64 },
    /// An election quorum need not share a voter with a commit quorum.
    #[error("quorums may not intersect: election weight {election} plus commit weight {commit} must exceed {total}")]
    PhasesApart { election: u64, commit: u64, total: u64 },
    /// The full voters span too few zones.
    #[error("{wanted} zones are required, but the full voters span only {found}")]
    TooFewZones { wanted: u16, found: usize },
    /// A weight of 0: make it a learner.
    #[error("the weight of {node} must be at least 1")]
    Weightless { node: NodeId },
    /// The system names a node that is not in the configuration.
    #[error("{node} is not in the configuration")]
    Stranger { node: NodeId },
    /// The protocol does not support witnesses. Use full voters or Raft.
    #[error("this protocol does not support witnesses")]
    Witnesses,
    /// It would become a witness, or cease to be one. Add a fresh replica instead.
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

    fn elects(self, has: impl Fn(NodeId) -> bool) -> bool {
        self.weight_of(has) >= self.election()
    }

    /// Whether the sizes alone would commit.
    fn outweighs(self, has: impl Fn(NodeId) -> bool) -> bool {
        self.weight_of(has) >= self.commit()
    }

    fn commits(self, has: impl Fn(NodeId) -> bool) -> bool {
        let system = self.system;
        let holds = |node: NodeId| self.voters.contains(&node) && !system.witnesses.contains(&node) && has(node);
        let payload = system.witnesses.is_empty() || self.voters.iter().any(|node| holds(*node));
        let zones = system.commit_zones == 0 || self.zones_of(holds) >= usize::from(system.commit_zones);
        payload && zones && self.outweighs(&has)
    }

    /// Counts the zones of these voters. O(n²) in the voters that have one, without an allocation.
    fn zones_of(self, has: impl Fn(NodeId) -> bool) -> usize {
        let those = || self.system.zones.iter().filter(|(node, _)| has(**node));
        let is_first = |n: usize, zone: &Zone| !those().take(n).any(|(_, earlier)| earlier == zone);
        those().enumerate().filter(|(n, (_, zone))| is_first(*n, zone)).count()
    }

    /// The largest index that a commit quorum holds.
    fn commit_index(self, held: impl Fn(NodeId) -> Index) -> Index {
        let (mut few, mut many) = ([Index::ZERO; FEW_VOTERS], Vec::new());
        let indexes = self.voters.iter().map(|node| held(*node));
        let sorted = match few.get_mut(..self.voters.len()) {
            Some(few) => {
                few.iter_mut().zip(indexes).for_each(|(place, index)| *place = index);
                few
            }
            None => {
                many.extend(indexes);
                many.as_mut_slice()
            }
        };
        sorted.sort_unstable();
        // Compare by address. An equal system built elsewhere takes the general path.
        let above = if std::ptr::eq(self.system, &raw const MAJORITY) {
            // All but the (count - 1) / 2 smallest reach this index, which is the smallest majority.
            sorted.len().div_ceil(2)
        } else {
            // The predicate is monotonic: logs are prefixes, and a superset of a quorum is a quorum.
            sorted.partition_point(|index| self.commits(|node| held(node) >= *index))
        };
        above.checked_sub(1).and_then(|at| sorted.get(at)).copied().unwrap_or_default()
    }

    fn validate(self) -> Result<(), QuorumError> {
        let system = self.system;
        if let Some((&node, _)) = system.weights.iter().find(|(_, weight)| **weight == 0) {
            return Err(QuorumError::Weightless { node });
        }
        if self.voters.is_empty() {
            return Err(QuorumError::NoVoters);
        }
        if self.voters.is_subset(&system.witnesses) {
            return Err(QuorumError::NoPayload);
        }
        let (election, commit, total) = (self.election(), self.commit(), self.total());
        if let Some(size) = [election, commit].into_iter().find(|size| *size > total) {
            return Err(QuorumError::Unreachable { size, total });
        }
        if election * 2 <= total {
            return Err(QuorumError::ElectionsApart { election, total });
        }
        if election + commit <= total {
            return Err(QuorumError::PhasesApart { election, commit, total });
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

impl Configuration {
    /// The same members, counted by `system`.
    #[must_use]
    pub fn with_quorums(self, system: QuorumSystem) -> Self {
        Self { quorums: Quorums::of(system), ..self }
    }

    fn halves(&self) -> impl Iterator<Item = Half<'_>> {
        let incoming = Half { voters: &self.voters, system: self.quorums.incoming() };
        let outgoing = Half { voters: &self.outgoing, system: self.quorums.outgoing() };
        [Some(incoming), self.is_joint().then_some(outgoing)].into_iter().flatten()
    }

    fn in_each_half(&self, holds: impl Fn(Half<'_>) -> bool) -> bool {
        !self.voters.is_empty() && self.halves().all(holds)
    }

    /// Whether the nodes selected by `has` can elect a leader (Raft's votes, Paxos' promises, Zab's discovery).
    pub fn is_election_quorum(&self, has: impl Fn(NodeId) -> bool) -> bool {
        self.in_each_half(|half| half.elects(&has))
    }

    /// Whether the nodes selected by `has` can commit an entry.
    pub fn is_commit_quorum(&self, has: impl Fn(NodeId) -> bool) -> bool {
        self.in_each_half(|half| half.commits(&has))
    }

    /// Whether the nodes selected by `has` intersect every election quorum, as read rounds and leases require.
    pub fn is_read_quorum(&self, has: impl Fn(NodeId) -> bool) -> bool {
        self.in_each_half(|half| half.outweighs(&has))
    }

    /// The largest index `i` for which the nodes that hold at least `i` are a commit quorum. O(n log n) for n voters,
    /// without an allocation up to 8 a half.
    pub fn commit_index(&self, held: impl Fn(NodeId) -> Index) -> Index {
        self.halves().map(|half| half.commit_index(&held)).min().unwrap_or_default()
    }

    /// Whether `node` is a witness: it receives and applies no commands and never leads. If it needs a snapshot, it
    /// receives a full one.
    pub fn is_witness(&self, node: NodeId) -> bool {
        !self.quorums.are_majorities()
            && [self.quorums.incoming(), self.quorums.outgoing()].iter().any(|s| s.witnesses.contains(&node))
    }

    /// A Paxos or Zab leader adopts the best log in its quorum, so every voter must be able to send payloads.
    #[cfg(any(feature = "paxos", feature = "zab"))]
    pub(crate) fn refuse_witnesses(&self) -> Result<(), QuorumError> {
        let none = self.quorums.incoming().witnesses.is_empty() && self.quorums.outgoing().witnesses.is_empty();
        if none { Ok(()) } else { Err(QuorumError::Witnesses) }
    }

    /// Checks that quorums intersect, are attainable, and refer only to members.
    ///
    /// # Errors
    /// The first violated rule.
    pub fn validate(&self) -> Result<(), QuorumError> {
        let in_force = |node: &NodeId| self.voters.contains(node) || self.learners.contains(node);
        if let Some(node) = self.quorums.incoming().names().find(|node| !in_force(node)) {
            return Err(QuorumError::Stranger { node });
        }
        self.halves().try_for_each(Half::validate)
    }

    /// Returns the configuration to log in order to reach `next`. It is joint unless a single step is safe. Settings of
    /// departing members are dropped; the outgoing half keeps its rules.
    ///
    /// # Errors
    /// If `next` is invalid or changes a member's witness status.
    pub fn settled(&self, mut next: Self) -> Result<Self, QuorumError> {
        debug_assert!(!self.is_joint(), "a joint configuration is left before the next change");
        let mut system = next.quorums.incoming().clone();
        system.retain(|node| next.voters.contains(&node) || next.learners.contains(&node) || !self.contains(node));
        if next.outgoing.is_empty() && !self.is_step_to(&next.voters, &system) {
            next.outgoing = self.voters.clone();
        }
        let before = self.quorums.incoming();
        let stays = |node: &NodeId| next.voters.contains(node) || next.learners.contains(node);
        let turned = |node: &NodeId| {
            let (was, is) = (before.witnesses.contains(node), system.witnesses.contains(node));
            was != is && (was || self.voters.contains(node))
        };
        if let Some(node) = self.members().into_iter().find(|node| stays(node) && turned(node)) {
            return Err(QuorumError::WitnessFixed { node });
        }
        let outgoing = if next.is_joint() { before.clone() } else { QuorumSystem::default() };
        next.quorums = Quorums::new(system, outgoing);
        next.validate()?;
        Ok(next)
    }

    /// Whether the quorums of both configurations intersect, so that no joint step is needed.
    fn is_step_to(&self, voters: &BTreeSet<NodeId>, system: &QuorumSystem) -> bool {
        let before = self.quorums.incoming();
        let same = self.voters == *voters && before.of(&self.voters) == system.of(voters);
        let plain = before.counts_plainly() && system.counts_plainly();
        same || plain && self.voters.symmetric_difference(voters).count() <= 1
    }

    /// Leaves a joint configuration: returns its new half.
    #[must_use]
    pub fn left(&self) -> Self {
        Self {
            voters: self.voters.clone(),
            outgoing: BTreeSet::new(),
            learners: self.learners.clone(),
            quorums: Quorums::of(self.quorums.incoming().clone()),
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn nodes(ids: impl IntoIterator<Item = u64>) -> BTreeSet<NodeId> {
        ids.into_iter().map(NodeId).collect()
    }

    fn zones(of: &[(u64, u16)]) -> BTreeMap<NodeId, Zone> {
        of.iter().map(|(node, zone)| (NodeId(*node), Zone(*zone))).collect()
    }

    fn five(system: QuorumSystem) -> Configuration {
        Configuration::of((1..=5).map(NodeId)).with_quorums(system)
    }

    fn sized(election: u32, commit: u32) -> QuorumSystem {
        QuorumSystem { election, commit, ..QuorumSystem::default() }
    }

    /// A system of at most six voters and one learner; most are valid.
    fn system() -> impl Strategy<Value = QuorumSystem> {
        let weights = prop::collection::btree_map((1..7_u64).prop_map(NodeId), 1..5_u32, 0..4);
        let places = prop::collection::btree_map((1..7_u64).prop_map(NodeId), (0..3_u16).prop_map(Zone), 0..7);
        let witnesses = prop::collection::btree_set((1..7_u64).prop_map(NodeId), 0..3);
        (0..8_u32, 0..8_u32, 0..3_u16, weights, places, witnesses).prop_map(
            |(election, commit, commit_zones, weights, zones, witnesses)| {
                let (election, commit) = (election.saturating_sub(2), commit.saturating_sub(3));
                QuorumSystem { election, commit, commit_zones, weights, zones, witnesses }
            },
        )
    }

    fn configuration() -> impl Strategy<Value = Configuration> {
        let voters = || prop::collection::btree_set((1..7_u64).prop_map(NodeId), 1..6);
        (voters(), prop::option::of(voters()), system(), system()).prop_map(|(voters, outgoing, new, old)| {
            let learners = nodes(1..7).difference(&voters).copied().collect();
            let outgoing = outgoing.unwrap_or_default();
            let old = if outgoing.is_empty() { QuorumSystem::default() } else { old };
            Configuration { voters, outgoing, learners, quorums: Quorums::new(new, old) }
        })
    }

    fn valid() -> impl Strategy<Value = Configuration> {
        configuration().prop_filter("not valid", |config| config.validate().is_ok())
    }

    fn subsets() -> impl Iterator<Item = BTreeSet<NodeId>> {
        (0..64_u32).map(|bits| nodes((1..7).filter(|id| bits >> (id - 1) & 1 == 1)))
    }

    /// The definition, set by set: weights added up, zones and payload looked for one by one.
    fn commits_naively(config: &Configuration, those: &BTreeSet<NodeId>) -> bool {
        let half = |voters: &BTreeSet<NodeId>, system: &QuorumSystem| {
            let weigh = |node: &NodeId| u64::from(*system.weights.get(node).unwrap_or(&1));
            let total: u64 = voters.iter().map(weigh).sum();
            let with: u64 = voters.intersection(those).map(weigh).sum();
            let full: BTreeSet<_> =
                voters.intersection(those).filter(|node| !system.witnesses.contains(node)).copied().collect();
            let places: BTreeSet<_> = full.iter().filter_map(|node| system.zones.get(node)).collect();
            let needed = if system.commit == 0 { total / 2 + 1 } else { u64::from(system.commit) };
            with >= needed && places.len() >= usize::from(system.commit_zones) && !full.is_empty()
        };
        half(&config.voters, config.quorums.incoming())
            && (config.outgoing.is_empty() || half(&config.outgoing, config.quorums.outgoing()))
    }

    proptest! {
        /// openraft#1802: an optimised scan that lost its order committed without a quorum.
        #[test]
        fn the_commit_index_is_the_largest_that_a_commit_quorum_holds(
            config in valid(),
            held in prop::collection::vec(0..20_u64, 7),
        ) {
            let held = |node: NodeId| Index(held[usize::try_from(node.0).unwrap() - 1]);
            let reached = |index: u64| {
                let those = config.members().into_iter().filter(|node| held(*node).0 >= index).collect();
                commits_naively(&config, &those)
            };
            let naive = (0..20).filter(|index| reached(*index)).max().unwrap();
            prop_assert_eq!(config.commit_index(held), Index(naive));
        }

        #[test]
        fn more_than_a_handful_of_voters_are_counted_alike(held in prop::collection::vec(0..20_u64, 1..20)) {
            let config = Configuration::of((1..=held.len() as u64).map(NodeId));
            let reached = |index: u64| held.iter().filter(|h| **h >= index).count() * 2 > held.len();
            let naive = held.iter().copied().filter(|index| reached(*index)).max().unwrap();
            let held = |node: NodeId| Index(held[usize::try_from(node.0).unwrap() - 1]);
            prop_assert_eq!(config.commit_index(held), Index(naive));
        }

        #[test]
        fn quorums_that_must_meet_do(config in valid()) {
            let counted = |those: &BTreeSet<NodeId>| {
                let has = |node: NodeId| those.contains(&node);
                (config.is_election_quorum(has), config.is_commit_quorum(has), config.is_read_quorum(has))
            };
            let sets: Vec<_> = subsets().map(|those| (counted(&those), those)).collect();
            prop_assert!(sets.iter().any(|((elects, ..), _)| *elects));
            prop_assert!(sets.iter().any(|((_, commits, _), _)| *commits));
            for ((elects, ..), a) in sets.iter().filter(|((elects, ..), _)| *elects) {
                for ((other, commits, reads), b) in &sets {
                    let must = *elects && (*other || *commits || *reads);
                    prop_assert!(!must || !a.is_disjoint(b), "{:?} and {:?} decide apart", a, b);
                }
            }
            for ((_, commits, reads), those) in &sets {
                prop_assert_eq!(*commits, commits_naively(&config, those));
                prop_assert!(!commits || *reads, "a commit quorum can confirm the leader");
            }
        }

        #[test]
        fn a_quorum_that_grows_stays_one(config in valid(), more in 1..7_u64) {
            for those in subsets() {
                let mut larger = those.clone();
                larger.insert(NodeId(more));
                let (a, b) = (|node: NodeId| those.contains(&node), |node: NodeId| larger.contains(&node));
                prop_assert!(!config.is_election_quorum(a) || config.is_election_quorum(b));
                prop_assert!(!config.is_commit_quorum(a) || config.is_commit_quorum(b));
                prop_assert!(!config.is_read_quorum(a) || config.is_read_quorum(b));
            }
        }

        /// Every election quorum on one side of a change intersects every quorum on the other.
        #[test]
        fn a_change_never_lets_two_sides_decide_apart(from in valid(), to in configuration()) {
            let from = from.left();
            prop_assume!(from.validate().is_ok());
            let next = Configuration { outgoing: BTreeSet::new(), ..to };
            let Ok(next) = from.settled(next) else { return Ok(()) };
            let mut steps = vec![from.clone(), next.clone()];
            if next.is_joint() {
                steps.push(next.left());
            }
            for (a, b) in steps.iter().zip(steps.iter().skip(1)).flat_map(|(a, b)| [(a, b), (b, a)]) {
                for one in subsets().filter(|those| a.is_election_quorum(|node| those.contains(&node))) {
                    let rest = |node: NodeId| !one.contains(&node);
                    prop_assert!(!b.is_commit_quorum(rest), "{:?} elects, the rest commits", one);
                    prop_assert!(!b.is_election_quorum(rest), "{:?} elects, so does the rest", one);
                    prop_assert!(!b.is_read_quorum(rest), "{:?} elects, the rest reads", one);
                }
            }
        }

        #[test]
        fn what_is_written_is_read_back(config in configuration()) {
            let mut buf = BytesMut::new();
            config.put(&mut buf);
            buf.put_u8(7);
            let mut bytes = buf.freeze();
            for cut in 0..bytes.len() - 1 {
                prop_assert!(Configuration::take(&mut bytes.slice(..cut)).is_err());
            }
            prop_assert_eq!(Configuration::take(&mut bytes), Ok(config.clone()));
            prop_assert_eq!(&bytes[..], &[7]);
            prop_assert_eq!(Quorums::decode(config.quorums.encode()), Ok(config.quorums));
        }

        #[test]
        fn a_malformed_quorum_system_is_rejected(bytes in prop::collection::vec(any::<u8>(), 0..80)) {
            if let Ok(quorums) = Quorums::decode(bytes.clone().into()) {
                prop_assert!(quorums.are_majorities() || quorums.encode() == bytes);
            }
        }
    }

    #[test]
    fn majorities_keep_their_old_encoding() {
        let mut buf = BytesMut::new();
        Configuration { learners: nodes([9]), ..Configuration::of(nodes([1, 2])) }.put(&mut buf);
        let old = [&[2, 0][..], &1_u64.to_le_bytes(), &2_u64.to_le_bytes(), &[0, 0, 1, 0], &9_u64.to_le_bytes()];
        assert_eq!(buf, old.concat());
        assert!(Quorums::default().encode().is_empty());
    }

    #[test]
    fn the_size_that_elects_follows_from_the_one_that_commits() {
        for (commit, election) in [(0, 3), (1, 5), (2, 4), (3, 3), (4, 3), (5, 3)] {
            let config = five(sized(0, commit));
            assert_eq!(config.validate(), Ok(()));
            let least = (1..=5).find(|n| config.is_election_quorum(|node| node.0 <= *n));
            assert_eq!(least, Some(election), "commit {commit}");
        }
    }

    #[test]
    fn invalid_settings_are_rejected_with_a_reason() {
        let checks = [
            (sized(3, 2), QuorumError::PhasesApart { election: 3, commit: 2, total: 5 }),
            (sized(2, 4), QuorumError::ElectionsApart { election: 2, total: 5 }),
            (sized(6, 0), QuorumError::Unreachable { size: 6, total: 5 }),
            (sized(0, 6), QuorumError::Unreachable { size: 6, total: 5 }),
            (
                QuorumSystem { weights: [(NodeId(2), 0)].into(), ..QuorumSystem::default() },
                QuorumError::Weightless { node: NodeId(2) },
            ),
            (
                QuorumSystem { zones: zones(&[(6, 1)]), ..QuorumSystem::default() },
                QuorumError::Stranger { node: NodeId(6) },
            ),
            (QuorumSystem { witnesses: nodes(1..=5), ..QuorumSystem::default() }, QuorumError::NoPayload),
            (
                QuorumSystem {
                    commit_zones: 2,
                    zones: zones(&[(1, 1), (2, 1), (3, 2)]),
                    witnesses: nodes([3]),
                    ..QuorumSystem::default()
                },
                QuorumError::TooFewZones { wanted: 2, found: 1 },
            ),
        ];
        for (system, error) in checks {
            assert_eq!(five(system).validate(), Err(error));
        }
        assert_eq!(Configuration::default().validate(), Err(QuorumError::NoVoters));
    }

    #[test]
    fn weights_are_added_up_and_heads_are_not_counted() {
        let config = five(QuorumSystem { weights: [(NodeId(1), 5)].into(), ..QuorumSystem::default() });
        assert!(config.is_commit_quorum(|node| node.0 == 1), "5 of 9");
        assert!(!config.is_election_quorum(|node| node.0 > 1), "four heads weigh 4 of 9");
        let held = |node: NodeId| Index(if node.0 == 1 { 3 } else { 8 });
        assert_eq!(config.commit_index(held), Index(3));
    }

    #[test]
    fn a_commit_waits_for_its_zones_and_an_election_does_not() {
        let zones = zones(&[(1, 1), (2, 1), (3, 1), (4, 2), (5, 2)]);
        let config = five(QuorumSystem { commit_zones: 2, zones, ..QuorumSystem::default() });
        let one_zone = |node: NodeId| node.0 <= 3;
        assert!(config.is_election_quorum(one_zone) && config.is_read_quorum(one_zone));
        assert!(!config.is_commit_quorum(one_zone));
        let held = |node: NodeId| Index([9, 9, 9, 4, 2][usize::try_from(node.0).unwrap() - 1]);
        assert_eq!(config.commit_index(held), Index(4));
    }

    #[test]
    fn witnesses_alone_commit_nothing() {
        let config = Configuration::of(nodes([1, 2, 3]))
            .with_quorums(QuorumSystem { witnesses: nodes([2, 3]), ..QuorumSystem::default() });
        assert!(config.is_read_quorum(|node| node.0 > 1));
        assert!(!config.is_commit_quorum(|node| node.0 > 1));
        assert!(config.is_commit_quorum(|node| node.0 < 3));
        assert!(config.is_witness(NodeId(3)) && !config.is_witness(NodeId(1)));
    }

    #[test]
    fn only_majorities_change_in_single_steps() {
        let four = Configuration { voters: nodes(1..=4), ..five(QuorumSystem::default()) };
        assert!(!five(QuorumSystem::default()).settled(four.clone()).unwrap().is_joint());
        let flexible = five(sized(4, 2));
        let settled = flexible.settled(Configuration { voters: four.voters, ..flexible.clone() }).unwrap();
        assert_eq!((settled.outgoing.len(), settled.quorums.outgoing()), (5, &sized(4, 2)));
        let counted = five(QuorumSystem::default()).settled(flexible.clone()).unwrap();
        assert_eq!((&counted.outgoing, counted.left()), (&counted.voters, flexible.clone()));
        let learner = Configuration { learners: nodes([9]), ..flexible.clone() };
        assert!(!flexible.settled(learner).unwrap().is_joint(), "a learner changes no quorum");
    }

    #[test]
    fn a_removed_voter_is_forgotten_and_a_replacement_inherits_its_settings() {
        let system = QuorumSystem {
            weights: [(NodeId(5), 2)].into(),
            zones: zones(&[(5, 7)]),
            witnesses: nodes([5]),
            ..QuorumSystem::default()
        };
        let before = Configuration { learners: nodes([6]), ..five(system) };
        let removed = before.settled(Configuration { voters: nodes(1..=4), ..before.clone() }).unwrap();
        assert!(removed.left().quorums.are_majorities());
        let replaced = Configuration {
            voters: nodes([1, 2, 3, 4, 6]),
            learners: BTreeSet::new(),
            quorums: Quorums::of(before.quorums.incoming().replaced(NodeId(5), NodeId(6))),
            ..before.clone()
        };
        let replaced = before.settled(replaced).unwrap();
        assert!(replaced.is_joint());
        let system = replaced.left().quorums.incoming().clone();
        assert_eq!(system.weights, [(NodeId(6), 2)].into());
        assert_eq!((system.zones, system.witnesses), (zones(&[(6, 7)]), nodes([6])));
    }

    #[test]
    fn a_witness_stays_one_and_a_voter_never_becomes_one() {
        let witness = |ids: &[u64]| QuorumSystem { witnesses: nodes(ids.iter().copied()), ..QuorumSystem::default() };
        let with = |ids: &[u64]| Configuration { learners: nodes([6]), ..five(witness(ids)) };
        let fixed = |node| Err(QuorumError::WitnessFixed { node: NodeId(node) });
        assert_eq!(with(&[]).settled(with(&[2])), fixed(2));
        assert_eq!(with(&[2]).settled(with(&[])), fixed(2));
        assert_eq!(with(&[6]).settled(with(&[])), fixed(6));
        assert!(with(&[]).settled(with(&[6])).is_ok(), "a learner may: what is withheld stands above this entry");
    }
}
