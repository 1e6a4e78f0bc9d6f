//! Hashes the state that determines a replica's future behaviour, for exhaustive search.
//!
//! - Included: all protocol state, the pending batch, windows, reads and snapshot transfers. Writes are hashed relative
//!   to the last durable one. Times are hashed as ages, capped at the maximum election timeout.
//! - Excluded: timer deadlines and their randomness (the search controls them), spent request ids, and the last
//!   reported role.
//! - The caller can rename nodes, so that symmetric states hash equally.
//!
//! Every struct is destructured, so a new field does not compile until it is hashed or explicitly ignored. Messages
//! are hashed by their encoding; one that names a node also needs a line in its protocol's `fingerprint`.

use std::collections::{BTreeMap, BTreeSet};

use bytes::BytesMut;
use triune_storage::{Entry, Epoch, Index, IoSeq, Position};
use triune_transport::{Nanos, NodeId};

use super::RoundId;
use crate::{ConfigEntry, Configuration, EntryKind, QuorumSystem, SnapshotDescriptor, SnapshotMeta, Wire};

/// A replica or message that exhaustive search can hash.
pub trait Hashed {
    /// Hashes all state that affects future behaviour.
    fn hash_into(&self, hash: &mut StateHash<'_>);
}

/// A 128-bit state hash that can rename nodes.
#[derive(Clone, Debug)]
pub struct StateHash<'a> {
    /// The renaming: a node is hashed as its position in this list.
    order: Option<&'a [NodeId]>,
    low: u64,
    high: u64,
    /// The reference time, from which ages are measured.
    now: Nanos,
    /// Ages above this one are hashed as equal.
    age_max: Nanos,
    /// The reference write, from which pending writes are counted.
    durable: IoSeq,
}

impl<'a> StateHash<'a> {
    /// Creates a hasher that renames nodes to their positions in `order`, which must contain them all. `None` keeps
    /// their ids.
    pub const fn new(order: Option<&'a [NodeId]>) -> Self {
        Self {
            order,
            low: 0x452821e638d01377,
            high: 0xbe5466cf34e90c6c,
            now: Nanos::ZERO,
            age_max: Nanos::ZERO,
            durable: IoSeq::NONE,
        }
    }

    /// Creates an empty hasher with the same renaming.
    #[must_use]
    pub const fn empty(&self) -> Self {
        Self::new(self.order)
    }

    /// Returns the hash of everything added so far.
    pub const fn finish(&self) -> u128 {
        (mix(self.high) as u128) << 64 | mix(self.low ^ self.high.rotate_left(32)) as u128
    }

    /// Adds a number.
    pub const fn number(&mut self, word: u64) {
        self.low = (self.low ^ word).wrapping_mul(0x9fb2_1c65_1e98_df25).rotate_left(29);
        self.high = (self.high.rotate_left(23) ^ word).wrapping_mul(0xd6e8_feb8_6659_fd93) ^ self.low;
    }

    /// Adds a renamed node.
    pub fn node(&mut self, node: NodeId) {
        let name = match self.order {
            None => node.0,
            Some(order) => {
                let place = order.iter().position(|known| *known == node);
                place.expect("the order holds every node") as u64
            }
        };
        self.number(name);
    }

    /// Adds a replica as of time `now`.
    pub fn replica_at(&mut self, replica: &impl Hashed, now: Nanos) {
        self.now = now;
        replica.hash_into(self);
    }

    /// Sets a replica's reference points: its time, the largest relevant age and its last durable write.
    pub(crate) fn begin(&mut self, now: Nanos, age_max: Nanos, durable: IoSeq) {
        self.now = self.now.max(now);
        self.age_max = age_max;
        self.durable = durable;
    }

    pub(crate) const fn index(&mut self, index: Index) {
        self.number(index.0);
    }

    pub(crate) const fn epoch(&mut self, epoch: Epoch) {
        self.number(epoch.0);
    }

    pub(crate) const fn position(&mut self, position: Position) {
        self.epoch(position.epoch);
        self.index(position.index);
    }

    pub(crate) const fn flag(&mut self, flag: bool) {
        self.number(flag as u64);
    }

    /// Adds a write, relative to the last durable one.
    pub(crate) const fn write(&mut self, seq: IoSeq) {
        self.number(seq.0.saturating_sub(self.durable.0));
    }

    /// The age of an instant at the reference time.
    pub(crate) fn since(&self, at: Nanos) -> Nanos {
        self.now.since(at)
    }

    /// Adds a past instant by its age.
    pub(crate) fn age(&mut self, at: Nanos) {
        self.number(self.now.since(at).min(self.age_max).0);
    }

    /// Adds a future instant by its distance.
    pub(crate) fn until(&mut self, at: Nanos) {
        self.number(at.since(self.now).0);
    }

    pub(crate) fn option<T>(&mut self, value: Option<T>, some: impl FnOnce(&mut Self, T)) {
        self.flag(value.is_some());
        if let Some(value) = value {
            some(self, value);
        }
    }

    pub(crate) fn each<T>(&mut self, values: impl ExactSizeIterator<Item = T>, mut one: impl FnMut(&mut Self, T)) {
        self.number(values.len() as u64);
        for value in values {
            one(self, value);
        }
    }

    /// Adds a map by node, in the order of the renamed nodes.
    pub(crate) fn by_node<T>(&mut self, map: &BTreeMap<NodeId, T>, mut one: impl FnMut(&mut Self, &T)) {
        self.number(map.len() as u64);
        let mut left = map.len();
        let mut add = |hash: &mut Self, node: NodeId, value: &T| {
            hash.node(node);
            one(hash, value);
            left -= 1;
        };
        match self.order {
            None => {
                for (node, value) in map {
                    add(self, *node, value);
                }
            }
            Some(order) => {
                for node in order {
                    if let Some(value) = map.get(node) {
                        add(self, *node, value);
                    }
                }
            }
        }
        assert_eq!(left, 0, "the order holds every node");
    }

    pub(crate) fn nodes(&mut self, set: &BTreeSet<NodeId>) {
        self.number(set.len() as u64);
        match self.order {
            None => {
                for node in set {
                    self.node(*node);
                }
            }
            Some(order) => {
                for node in order.iter().filter(|node| set.contains(node)) {
                    self.node(*node);
                }
            }
        }
    }

    /// Adds the configurations of a hard state or of a Zab history summary.
    pub(crate) fn configs(&mut self, configs: &[(Index, Configuration)]) {
        self.each(configs.iter(), |hash, (index, config)| {
            hash.index(*index);
            hash.config(config);
        });
    }

    pub(crate) fn config(&mut self, config: &Configuration) {
        let Configuration { voters, outgoing, learners, quorums } = config;
        self.nodes(voters);
        self.nodes(outgoing);
        self.nodes(learners);
        self.flag(quorums.are_majorities());
        if !quorums.are_majorities() {
            self.quorums(quorums.incoming());
            self.quorums(quorums.outgoing());
        }
    }

    fn quorums(&mut self, system: &QuorumSystem) {
        let QuorumSystem { election, commit, commit_zones, weights, zones, witnesses } = system;
        self.number(u64::from(*election));
        self.number(u64::from(*commit));
        self.number(u64::from(*commit_zones));
        self.by_node(weights, |hash, weight| hash.number(u64::from(*weight)));
        self.by_node(zones, |hash, zone| hash.number(u64::from(zone.0)));
        self.nodes(witnesses);
    }

    pub(crate) fn bytes(&mut self, bytes: &[u8]) {
        self.number(bytes.len() as u64);
        for chunk in bytes.chunks(8) {
            let word = chunk.iter().rev().fold(0, |word, byte| word << 8 | u64::from(*byte));
            self.number(word);
        }
    }

    pub(crate) fn entry(&mut self, entry: &Entry) {
        let Entry { position, kind, head, sections } = entry;
        self.position(*position);
        self.number(u64::from(*kind));
        let config = (*kind == EntryKind::Config as u8).then(|| ConfigEntry::decode(head.clone()));
        match config {
            Some(Ok(ConfigEntry { config, context })) => {
                self.config(&config);
                self.bytes(&context);
            }
            _ => self.bytes(head),
        }
        self.each(sections.iter(), |hash, section| hash.bytes(section));
    }

    /// Adds a message by its encoding, which holds every field.
    ///
    /// Nodes cannot be renamed inside an encoding. `take_nodes` therefore moves each field that can name a node out of
    /// a copy of the message, and hashes it.
    pub(crate) fn encoded<M: Wire>(&mut self, msg: &M, take_nodes: impl FnOnce(&mut Self, &mut M)) {
        let mut rest = msg.clone();
        let mut taken = self.empty();
        take_nodes(&mut taken, &mut rest);
        let mut buf = BytesMut::with_capacity(rest.encoded_len());
        rest.encode(&mut buf);
        self.bytes(&buf);
        self.number(taken.low);
        self.number(taken.high);
    }

    pub(crate) fn meta(&mut self, meta: &SnapshotMeta) {
        let SnapshotMeta { descriptor: SnapshotDescriptor { position, config, config_index }, bytes, crc } = meta;
        self.position(*position);
        self.config(config);
        self.index(*config_index);
        self.number(*bytes);
        self.number(u64::from(*crc));
    }

    pub(crate) const fn round(&mut self, round: RoundId) {
        self.number(round.boot);
        self.number(round.count);
    }
}

/// Stafford's variant 13 of the 64-bit finaliser.
const fn mix(x: u64) -> u64 {
    let x = (x ^ (x >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    let x = (x ^ (x >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    x ^ (x >> 31)
}
