//! Fill tokens: the permission to store a value after a miss ("leases" in Scaling Memcache at Facebook, §3.2.1).
//!
//! ```text
//! miss ─ lease ─▶ token ─┬─ redeem ─────────────▶ the caller stores its value
//!                        └─ revoke, or expiry ──▶ the value is rejected, and the next miss gets a token
//! ```
//!
//! The keyspace (`FILL.GET`, `FILL.SET`) and the local cache each keep a [`Fills`].
//!
//! 1. A key has at most one live token, so many misses cause one load.
//! 2. A token is redeemed at most once, and never after its key was revoked. The cache must revoke a key at every write
//!    and delete, even if the key is missing.

use std::collections::BTreeMap;

use bytes::Bytes;

/// The live fill tokens of one cache. Times are milliseconds on any clock.
#[derive(Debug)]
pub(crate) struct Fills {
    /// The deadline and the token of each key.
    by_key: BTreeMap<Bytes, (u64, FillToken)>,
    by_deadline: BTreeMap<(u64, FillToken), Bytes>,
    last_token: u64,
    bytes: usize,
    bytes_max: usize,
}

/// Proves that its key has not been written since the miss.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct FillToken(pub(crate) u64);

/// What to do after a miss.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum FillLease {
    /// Load the value, then redeem the token.
    Granted(FillToken),
    /// Another caller is loading the value. Retry when its token is released.
    Taken {
        /// When that token expires.
        until_ms: u64,
    },
    /// The table is full. Load the value, but do not store it.
    Full,
}

impl Default for Fills {
    fn default() -> Self {
        Self::new(0, Self::BYTES_DEFAULT)
    }
}

impl Fills {
    /// The default limit on the size of the table: about 90,000 tokens for short keys.
    pub(crate) const BYTES_DEFAULT: usize = 16 << 20;

    /// Tokens count up from `seed`. A random seed keeps them apart from the tokens of an earlier table.
    pub(crate) fn new(seed: u64, bytes_max: usize) -> Self {
        Self { by_key: BTreeMap::new(), by_deadline: BTreeMap::new(), last_token: seed, bytes: 0, bytes_max }
    }

    /// Estimates the memory that the tokens take.
    pub(crate) const fn bytes(&self) -> usize {
        self.bytes
    }

    /// Whether there is no token. Expired ones count until [`Self::pop_expired`] has removed them.
    pub(crate) fn is_empty(&self) -> bool {
        self.by_key.is_empty()
    }

    /// Requests a token that lives for `lease_ms`.
    pub(crate) fn acquire(&mut self, key: &[u8], now_ms: u64, lease_ms: u64) -> FillLease {
        if let Some(&(until_ms, _)) = self.by_key.get(key).filter(|(until_ms, _)| now_ms < *until_ms) {
            return FillLease::Taken { until_ms };
        }
        // The key may still have a token that has expired.
        self.revoke(key);
        if self.bytes + key.len() + ENTRY_BYTES > self.bytes_max {
            return FillLease::Full;
        }
        self.bytes += key.len() + ENTRY_BYTES;
        self.last_token = self.last_token.wrapping_add(1);
        let key = Bytes::copy_from_slice(key);
        let lease = (now_ms.saturating_add(lease_ms), FillToken(self.last_token));
        self.by_key.insert(key.clone(), lease);
        self.by_deadline.insert(lease, key);
        FillLease::Granted(lease.1)
    }

    /// Consumes the token if it is live, and returns whether it was. A caller whose load has failed calls this too.
    pub(crate) fn redeem(&mut self, key: &[u8], token: FillToken, now_ms: u64) -> bool {
        let is_live = self.by_key.get(key).is_some_and(|&(until_ms, live)| live == token && now_ms < until_ms);
        if is_live {
            self.revoke(key);
        }
        is_live
    }

    /// Revokes the key's token, and returns whether it had one.
    pub(crate) fn revoke(&mut self, key: &[u8]) -> bool {
        let Some(lease) = self.by_key.remove(key) else { return false };
        self.by_deadline.remove(&lease);
        self.bytes -= key.len() + ENTRY_BYTES;
        true
    }

    /// Removes one expired token and returns its key. At `u64::MAX` all tokens have expired.
    pub(crate) fn pop_expired(&mut self, now_ms: u64) -> Option<Bytes> {
        let key = self.by_deadline.first_key_value().filter(|((until_ms, _), _)| *until_ms <= now_ms)?.1.clone();
        self.revoke(&key);
        Some(key)
    }
}

/// The memory of a token in both maps, without its key.
const ENTRY_BYTES: usize = 160;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_token_ends_once_by_redemption_revocation_or_expiry() {
        let mut fills = Fills::default();
        assert_eq!(fills.acquire(b"k", 0, 10), FillLease::Granted(FillToken(1)));
        assert_eq!(fills.acquire(b"k", 9, 10), FillLease::Taken { until_ms: 10 });
        assert!(!fills.redeem(b"k", FillToken(1), 10));
        assert_eq!(fills.acquire(b"k", 10, 10), FillLease::Granted(FillToken(2)));
        assert!(fills.revoke(b"k"));
        assert_eq!(fills.acquire(b"k", 10, 10), FillLease::Granted(FillToken(3)));
        assert_eq!([2, 3, 3].map(|token| fills.redeem(b"k", FillToken(token), 10)), [false, true, false]);
    }

    #[test]
    fn a_full_table_grants_no_token_until_one_has_expired() {
        let (mut fills, large) = (Fills::new(0, 1_000), vec![0; 1_000 - ENTRY_BYTES]);
        fills.acquire(&large, 0, 10);
        assert_eq!((fills.acquire(b"k", 0, 10), fills.pop_expired(9)), (FillLease::Full, None));
        assert!(fills.pop_expired(10).is_some());
        assert_eq!(fills.acquire(b"k", 10, 10), FillLease::Granted(FillToken(2)));
    }
}
