//! Estimates the size of a table's live rows from a sample of its keys, without reading a run.
//!
//! A row is in the sample with the probability `size / unit`, and then represents one unit of bytes, or for its own
//! size if that is more. The hash of its key decides, so a later row of that key replaces or removes it. The unit
//! doubles whenever the sample is full. It never halves, so a merge of all runs begins a new sample.
//!
//! The hash is salted. Otherwise a client could choose keys that inflate the estimate, and so keep dead rows on disk.
//!
//! Source: threshold sampling, in Duffield, Lund and Thorup, "Learn More, Sample Less" (2005).

use prost::Message;

use super::LsmConfig;

#[derive(Clone, Message)]
pub(super) struct Sample {
    /// 0 before the first row.
    #[prost(uint64, tag = "1")]
    unit_bytes: u64,
    /// In ascending order. Each has the hash of a key in its high half, and the size of the row in its low half.
    #[prost(fixed64, repeated, tag = "2")]
    rows: Vec<u64>,
    /// The [`LsmConfig::salt`] at the first row.
    #[prost(fixed64, tag = "3")]
    salt: u64,
}

impl Sample {
    /// Records that `key` now has a row of this size, which is 0 for a deletion. The first unit is a block.
    pub(super) fn record(&mut self, key: &[u8], bytes: u64, config: &LsmConfig) {
        if self.unit_bytes == 0 {
            self.unit_bytes = config.block_bytes as u64;
            self.salt = config.salt;
        }
        let hash = hash(key, self.salt);
        let row = hash << 32 | bytes.min(LOW_HALF);
        let at = self.rows.partition_point(|other| other >> 32 < hash);
        if self.rows.get(at).is_some_and(|other| other >> 32 == hash) {
            self.rows.remove(at);
        }
        if is_chosen(row, self.unit_bytes) {
            self.rows.insert(at, row);
        }
        while self.rows.len() > ROWS_MAX {
            self.unit_bytes = self.unit_bytes.saturating_mul(2).max(1);
            self.rows.retain(|row| is_chosen(*row, self.unit_bytes));
        }
    }

    /// The standard error is below a tenth, if the table has at least 128 blocks and has not shrunk.
    pub(super) fn live_bytes(&self) -> u64 {
        self.rows.iter().map(|row| (row & LOW_HALF).max(self.unit_bytes)).fold(0, u64::saturating_add)
    }
}

/// Whether the hash, as a fraction of 2^32, is below `size / unit`.
const fn is_chosen(row: u64, unit_bytes: u64) -> bool {
    (row >> 32).saturating_mul(unit_bytes) < row << 32
}

/// Returns 32 bits. A CRC alone is linear, so the finalizer of SplitMix64 follows it.
fn hash(key: &[u8], salt: u64) -> u64 {
    let mut word = (u64::from(crc32c::crc32c(key)) ^ salt).wrapping_add(0x9e37_79b9_7f4a_7c15);
    word = (word ^ word >> 30).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    word = (word ^ word >> 27).wrapping_mul(0x94d0_49bb_1331_11eb);
    word >> 32
}

const LOW_HALF: u64 = u32::MAX as u64;
/// Each commit writes the sample, so it is kept to 2 KiB.
const ROWS_MAX: usize = 256;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_estimate_follows_new_keys_overwrites_and_deletions() {
        let mut sample = Sample::default();
        let config = LsmConfig { block_bytes: 100, ..LsmConfig::default() };
        let mut check = |keys: std::ops::Range<u32>, bytes: u64, live_bytes: u64| {
            for key in keys {
                sample.record(format!("key:{key}").as_bytes(), bytes, &config);
            }
            let estimate = sample.live_bytes();
            assert!(estimate.abs_diff(live_bytes) <= live_bytes / 4, "{estimate} for {live_bytes}");
        };
        check(0..20_000, 100, 2_000_000);
        check(0..20_000, 100, 2_000_000);
        // A few large rows weigh as much as many small ones.
        check(20_000..20_002, 1_000_000, 4_000_000);
        check(20_000..20_002, 10, 2_000_000);
        check(0..20_002, 0, 0);
    }

    #[test]
    fn keys_that_inflate_the_estimate_do_so_only_with_their_salt() {
        let has_small_hash = |key: &[u8; 4]| hash(key, 0) < LOW_HALF / 500;
        let keys: Vec<_> = (0..).map(u32::to_le_bytes).filter(has_small_hash).take(300).collect();
        let estimate = |salt| {
            let mut sample = Sample::default();
            for key in &keys {
                sample.record(key, 100, &LsmConfig { block_bytes: 100, salt, ..LsmConfig::default() });
            }
            sample.live_bytes()
        };
        assert!(estimate(0) > 100 * 30_000);
        assert!(estimate(u64::MAX / 3) < 2 * 30_000);
    }
}
