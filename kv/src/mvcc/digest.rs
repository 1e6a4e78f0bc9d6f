//! The store's digest: a hash chain over the index and the effects of every applied entry.
//!
//! Two members that applied the same log up to the same index hold the same value; a difference proves that one of them
//! has diverged. It detects faults, not tampering.

use triune_storage::Index;

use super::history::{Change, Row};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Digest(u64);

impl Digest {
    pub(crate) const fn new(value: u64) -> Self {
        Self(value)
    }

    pub(crate) const fn value(self) -> u64 {
        self.0
    }

    /// Adds a row that the current entry has written. [`Self::effect`] ends the entry.
    pub(crate) fn row(&mut self, row: &Row) {
        match row {
            Row::Put(Change { kv, .. }) => {
                self.mix(u64::from(crc32c::crc32c(&kv.key)) << 32 | u64::from(crc32c::crc32c(&kv.value)));
                for number in [kv.mod_revision, kv.create_revision, kv.version, kv.lease] {
                    self.mix(number.cast_unsigned());
                }
            }
            Row::Deletions(deletions) => {
                self.mix(crc32c::crc32c(deletions.encoded()).into());
                self.mix(row.last().main.cast_unsigned());
            }
        }
    }

    /// Adds an entry. `numbers` describe what it has done besides writing rows.
    pub(crate) fn effect(&mut self, index: Index, numbers: &[i64]) {
        self.mix(index.0);
        for number in numbers {
            self.mix(number.cast_unsigned());
        }
    }

    /// Adds an entry that was rejected.
    pub(crate) fn rejection(&mut self, index: Index) {
        self.effect(index, &[-1]);
    }

    /// The finaliser of `SplitMix64` over a running sum: each input bit flips about half of the result's bits.
    const fn mix(&mut self, word: u64) {
        let mut z = self.0.rotate_left(5).wrapping_add(word).wrapping_add(0x9e37_79b9_7f4a_7c15);
        z = (z ^ (z >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        z = (z ^ (z >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        self.0 = z ^ (z >> 31);
    }
}
