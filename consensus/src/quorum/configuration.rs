//! The members of a group ([`Configuration`]), the changes that can be requested ([`ConfigChange`]), and the log entry
//! that records one ([`ConfigEntry`]).
//!
//! The protocols ask a configuration whether a set of nodes is a quorum. A joint configuration (Raft thesis 4.3) has
//! two halves, the old voters and the new ones, and needs a quorum in each. The parent module has the counting rules.

use std::collections::BTreeSet;

use bytes::{Buf, BufMut, Bytes, BytesMut};
use triune_storage::Index;
use triune_transport::NodeId;

use super::{Half, QuorumError, QuorumSystem, Quorums};
use crate::WireError;

/// The voters, learners and quorum rules of a group. While `outgoing` is not empty, the configuration is joint and both
/// halves must agree.
#[derive(Clone, Debug, PartialEq, Eq, Default, Hash, PartialOrd, Ord)]
pub struct Configuration {
    /// The voters (of the new configuration, while joint).
    pub voters: BTreeSet<NodeId>,
    /// The voters of the old configuration while joint, else empty.
    pub outgoing: BTreeSet<NodeId>,
    /// Replicas that receive the log and count for no quorum.
    pub learners: BTreeSet<NodeId>,
    /// The quorum systems of both halves. Default: majorities.
    pub quorums: Quorums,
}

impl Configuration {
    /// A majority configuration with exactly these voters.
    pub fn of(voters: impl IntoIterator<Item = NodeId>) -> Self {
        Self { voters: voters.into_iter().collect(), ..Self::default() }
    }

    /// Whether two halves must agree now.
    pub fn is_joint(&self) -> bool {
        !self.outgoing.is_empty()
    }

    /// Whether `node` votes in either half.
    pub fn is_voter(&self, node: NodeId) -> bool {
        self.voters.contains(&node) || self.outgoing.contains(&node)
    }

    /// Whether `node` is a voter or learner.
    pub fn contains(&self, node: NodeId) -> bool {
        self.is_voter(node) || self.learners.contains(&node)
    }

    /// Returns all voters and learners.
    pub fn members(&self) -> BTreeSet<NodeId> {
        self.voters.iter().chain(&self.outgoing).chain(&self.learners).copied().collect()
    }

    /// Appends the three sets, each as a little-endian `u16` count and ascending `u64` ids. If the top bit of the first
    /// count is set, the quorum systems follow. The bit is clear for majorities.
    pub(crate) fn put(&self, buf: &mut BytesMut) {
        let mut flag = if self.quorums.are_majorities() { 0 } else { QUORUMS_FOLLOW };
        for set in [&self.voters, &self.outgoing, &self.learners] {
            let count = u16::try_from(set.len()).ok().filter(|count| count & QUORUMS_FOLLOW == 0);
            buf.put_u16_le(count.expect("a configuration has at most 32,767 members of a kind") | flag);
            flag = 0;
            for node in set {
                buf.put_u64_le(node.0);
            }
        }
        if !self.quorums.are_majorities() {
            self.quorums.put(buf);
        }
    }

    /// Takes what [`Configuration::put`] wrote off the front of `bytes`. Counts are checked against the input length.
    pub(crate) fn take(bytes: &mut Bytes) -> Result<Self, WireError> {
        let mut config = Self::default();
        let mut has_quorum_system = false;
        for (n, set) in [&mut config.voters, &mut config.outgoing, &mut config.learners].into_iter().enumerate() {
            let mut count = bytes.try_get_u16_le().map_err(|_| WireError::Truncated)?;
            if n == 0 {
                has_quorum_system = count & QUORUMS_FOLLOW != 0;
                count &= !QUORUMS_FOLLOW;
            } else if count & QUORUMS_FOLLOW != 0 {
                // `put` could not encode so many members again.
                return Err(WireError::Malformed { field: "configuration" });
            }
            let count = usize::from(count);
            if bytes.len() < count * 8 {
                return Err(WireError::Truncated);
            }
            for _ in 0..count {
                let node = NodeId(bytes.get_u64_le());
                if node.0 == 0 || set.last().is_some_and(|last| *last >= node) {
                    return Err(WireError::Malformed { field: "configuration" });
                }
                set.insert(node);
            }
        }

        if has_quorum_system {
            config.quorums = Quorums::take(bytes)?;
        }
        Ok(config)
    }
}

// Quorums.
impl Configuration {
    /// Returns this configuration with the counting rules of `system`.
    #[must_use]
    pub fn with_quorums(self, system: QuorumSystem) -> Self {
        Self { quorums: Quorums::of(system), ..self }
    }

    fn halves(&self) -> impl Iterator<Item = Half<'_>> {
        let incoming = Half { voters: &self.voters, system: self.quorums.incoming() };
        let outgoing = Half { voters: &self.outgoing, system: self.quorums.outgoing() };
        [Some(incoming), self.is_joint().then_some(outgoing)].into_iter().flatten()
    }

    fn in_each_half(&self, is_quorum: impl Fn(Half<'_>) -> bool) -> bool {
        !self.voters.is_empty() && self.halves().all(is_quorum)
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
        self.in_each_half(|half| half.has_commit_weight(&has))
    }

    /// The largest index `i` for which the nodes that have `stored` at least `i` are a commit quorum. O(n log n) for n
    /// voters, without an allocation up to 8 per half.
    pub fn commit_index(&self, stored: impl Fn(NodeId) -> Index) -> Index {
        self.halves().map(|half| half.commit_index(&stored)).min().unwrap_or_default()
    }

    /// Whether `node` is a witness: a voter that stores positions but no payloads. It receives and applies no commands
    /// and never leads. If it needs a snapshot, it receives a full one.
    pub fn is_witness(&self, node: NodeId) -> bool {
        !self.quorums.are_majorities()
            && [self.quorums.incoming(), self.quorums.outgoing()].iter().any(|s| s.witnesses.contains(&node))
    }

    /// Rejects a configuration with witnesses. A Paxos or Zab leader adopts the best log in its quorum, so every voter
    /// must be able to send payloads.
    #[cfg(any(feature = "paxos", feature = "zab"))]
    pub(crate) fn reject_witnesses(&self) -> Result<(), QuorumError> {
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
            return Err(QuorumError::UnknownNode { node });
        }
        self.halves().try_for_each(Half::validate)
    }

    /// Returns the configuration to log in order to reach `next`. It is joint unless a single step is safe. Settings of
    /// departing members are dropped; the outgoing half keeps its rules.
    ///
    /// # Errors
    /// If `next` is invalid or changes a member's witness status.
    pub fn transition_to(&self, mut next: Self) -> Result<Self, QuorumError> {
        debug_assert!(!self.is_joint(), "a joint configuration is left before the next change");
        let mut system = next.quorums.incoming().clone();
        // Settings of unknown nodes stay, so that `validate` reports them.
        system.retain(|node| next.voters.contains(&node) || next.learners.contains(&node) || !self.contains(node));
        if next.outgoing.is_empty() && !self.is_single_step_to(&next.voters, &system) {
            next.outgoing = self.voters.clone();
        }

        let before = self.quorums.incoming();
        let stays = |node: &NodeId| next.voters.contains(node) || next.learners.contains(node);
        // A full learner may still become a witness. A full voter may not, because commits may have counted on its
        // payloads. A witness stays one, because its disk is missing them.
        let changes_kind = |node: &NodeId| {
            let was = before.witnesses.contains(node);
            let is = system.witnesses.contains(node);
            was != is && (was || self.voters.contains(node))
        };
        if let Some(node) = self.members().into_iter().find(|node| stays(node) && changes_kind(node)) {
            return Err(QuorumError::WitnessFixed { node });
        }

        let outgoing = if next.is_joint() { before.clone() } else { QuorumSystem::default() };
        next.quorums = Quorums::new(system, outgoing);
        next.validate()?;
        Ok(next)
    }

    /// Whether the quorums of both configurations intersect, so that no joint step is needed.
    fn is_single_step_to(&self, voters: &BTreeSet<NodeId>, system: &QuorumSystem) -> bool {
        let before = self.quorums.incoming();
        let counts_the_same = self.voters == *voters && before.of(&self.voters) == system.of(voters);
        let are_majorities = before.counts_plainly() && system.counts_plainly();
        let changes_one_voter_at_most = self.voters.symmetric_difference(voters).count() <= 1;
        counts_the_same || (are_majorities && changes_one_voter_at_most)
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

/// In the count of voters: a quorum system follows the sets.
const QUORUMS_FOLLOW: u16 = 1 << 15;

/// A configuration change to request from the leader.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum ConfigChange {
    /// Adds a non-voting replica.
    AddLearner(NodeId),
    /// Makes a learner a voter. Rejected while it lags.
    Promote(NodeId),
    /// Removes a voter or learner.
    Remove(NodeId),
    /// Replaces the lost disk `old` of a voter by the caught-up learner `new`, in one joint step.
    Replace {
        /// The voter that is gone.
        old: NodeId,
        /// A learner that has caught up.
        new: NodeId,
    },
    /// Changes the quorum system in one joint step. Also sets a learner's zone, weight or witness status before
    /// promotion.
    Quorums(Box<QuorumSystem>),
}

/// The decoded head of a configuration entry.
#[derive(Clone, Debug, PartialEq, Eq, Default)]
pub struct ConfigEntry {
    /// The configuration from here on.
    pub config: Configuration,
    /// Opaque bytes from the application, such as names and addresses.
    pub context: Bytes,
}

impl ConfigEntry {
    /// The head of an entry of kind [`crate::EntryKind::Config`]: three sets, each `u16` count and `u64` ids, any
    /// non-default quorum systems ([`Quorums::encode`]), then the context.
    pub fn encode(&self) -> Bytes {
        let members = self.config.voters.len() + self.config.outgoing.len() + self.config.learners.len();
        let mut buf = BytesMut::with_capacity(6 + members * 8 + self.context.len());
        self.config.put(&mut buf);
        buf.extend_from_slice(&self.context);
        buf.freeze()
    }

    /// Reads what [`ConfigEntry::encode`] wrote.
    ///
    /// # Errors
    /// If the encoding is invalid.
    pub fn decode(mut head: Bytes) -> Result<Self, WireError> {
        Ok(Self { config: Configuration::take(&mut head)?, context: head })
    }
}
