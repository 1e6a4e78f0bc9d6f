//! A portable 128-bit hash of a state machine. The model checker in the tests explores every order of events, and uses
//! the hash to skip states that it has seen. Callers leave clocks out of it.
//!
//! It can rename nodes, so that a search can treat participants as interchangeable: hash under every renaming and keep
//! the least. Collections ordered by node id are hashed with [`Digest::unordered`] for that reason.

use std::collections::BTreeMap;

use triune_transport::NodeId;

use super::{Address, LowWaterMark, Outcome, TxnId};

/// An incremental hasher.
#[derive(Clone, Debug)]
pub struct Digest<'a> {
    low: u64,
    high: u64,
    names: Option<&'a BTreeMap<NodeId, NodeId>>,
}

impl Default for Digest<'_> {
    fn default() -> Self {
        Self { low: 0x9e37_79b9_7f4a_7c15, high: 0xc2b2_ae3d_27d4_eb4f, names: None }
    }
}

impl<'a> Digest<'a> {
    /// A hash that sees `names[n]` wherever a node `n` is hashed; a node without a new name keeps its own.
    pub fn with_names(names: &'a BTreeMap<NodeId, NodeId>) -> Self {
        Self { names: Some(names), ..Self::default() }
    }

    /// The hash of everything given so far.
    pub const fn finish(&self) -> u128 {
        (mix(self.low) as u128) << 64 | mix(self.high ^ self.low.rotate_left(32)) as u128
    }

    /// Adds a number.
    pub const fn u64(&mut self, n: u64) {
        self.low = mix(self.low ^ n);
        self.high = mix(self.high.rotate_left(23) ^ n.wrapping_mul(0xff51_afd7_ed55_8ccd));
    }

    /// Adds a boolean.
    pub const fn bool(&mut self, b: bool) {
        self.u64(b as u64);
    }

    /// Adds a string of bytes, its length included.
    pub fn bytes(&mut self, bytes: &[u8]) {
        self.u64(bytes.len() as u64);
        for chunk in bytes.chunks(8) {
            self.u64(chunk.iter().rev().fold(0, |n, byte| n << 8 | u64::from(*byte)));
        }
    }

    /// Adds a node, under its new name if it has one.
    pub fn node(&mut self, node: NodeId) {
        let name = self.names.and_then(|names| names.get(&node)).copied().unwrap_or(node);
        self.u64(name.0);
    }

    /// Adds an address.
    pub fn address(&mut self, address: Address) {
        self.u64(address.role as u64);
        self.node(address.node);
    }

    /// Adds a transaction id.
    pub(crate) fn txn(&mut self, txn: TxnId) {
        self.node(txn.coordinator);
        self.mark(txn.position());
    }

    /// Adds a low-water mark.
    pub(crate) const fn mark(&mut self, mark: LowWaterMark) {
        self.u64(mark.incarnation);
        self.u64(mark.seq);
    }

    /// Adds an outcome that may be unknown.
    pub(crate) fn outcome(&mut self, outcome: Option<Outcome>) {
        self.u64(outcome.map_or(0, |o| 1 + u64::from(o == Outcome::Commit)));
    }

    /// Adds a list whose order matters, its length included.
    pub(crate) fn ordered<T>(&mut self, list: impl IntoIterator<Item = T>, mut one: impl FnMut(&mut Self, T)) {
        let mut count = 0;
        for element in list {
            one(self, element);
            count += 1;
        }
        self.u64(count);
    }

    /// Adds a set, independently of the order of its elements.
    pub fn unordered<T>(&mut self, set: impl IntoIterator<Item = T>, mut one: impl FnMut(&mut Self, T)) {
        let mut count = 0;
        let mut low = 0_u64;
        let mut high = 0_u64;
        for element in set {
            let mut alone = Self { names: self.names, ..Self::default() };
            one(&mut alone, element);
            let hash = alone.finish();
            low = low.wrapping_add(hash as u64);
            high = high.wrapping_add((hash >> 64) as u64);
            count += 1;
        }
        self.u64(count);
        self.u64(low);
        self.u64(high);
    }
}

/// A bijection on 64 bits whose every output bit depends on every input bit (splitmix64's finaliser).
const fn mix(mut n: u64) -> u64 {
    n = (n ^ (n >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    n = (n ^ (n >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    n ^ (n >> 31)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn of(fill: impl FnOnce(&mut Digest<'_>)) -> u128 {
        let mut digest = Digest::default();
        fill(&mut digest);
        digest.finish()
    }

    #[test]
    fn a_set_has_no_order_and_a_list_has() {
        let set = |list: [u64; 2]| of(|d| d.unordered(list, |d, n| d.u64(n)));
        let list = |list: [u64; 2]| of(|d| d.ordered(list, |d, n| d.u64(n)));
        assert_eq!(set([1, 2]), set([2, 1]));
        assert_ne!(list([1, 2]), list([2, 1]));
        assert_ne!(set([1, 1]), set([2, 2]));
    }

    #[test]
    fn renamed_nodes_hash_as_their_new_names() {
        let names = BTreeMap::from([(NodeId(1), NodeId(2)), (NodeId(2), NodeId(1))]);
        let mut renamed = Digest::with_names(&names);
        renamed.unordered([NodeId(1), NodeId(2)], |d, n| d.node(n));
        renamed.node(NodeId(1));
        assert_eq!(
            renamed.finish(),
            of(|d| {
                d.unordered([NodeId(1), NodeId(2)], |d, n| d.node(n));
                d.node(NodeId(2));
            })
        );
    }
}
