//! Fill tokens: the permission to store a value after a miss ("leases" in Scaling Memcache at Facebook, §3.2.1).
//!
//! ```text
//! miss ─ lease ─▶ token ─┬─ redeem ─────────────▶ the caller stores its value
//!                        └─ revoke, or expiry ──▶ the value is rejected, and the next miss gets a token
//! ```
//!
//! Each database of a keyspace (`FILL.GET`, `FILL.SET`) has a [`Fills`].
//!
//! 1. A key has at most one live token, so many misses cause one load.
//! 2. A token is redeemed at most once, and never after its key was revoked. The cache must revoke a key at every write
//!    and delete, even if the key is missing.

use crate::model::timed_map::{ENTRY_BYTES, Timed, TimedMap};

/// Fill tokens by key.
pub(crate) type Fills = TimedMap<FillGrant>;

/// A token that a caller holds.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct FillGrant {
    pub(crate) token: FillToken,
    /// The time from which the token has expired.
    pub(crate) until_ms: u64,
}

/// Proves that its key has not been written since the miss.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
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

impl Fills {
    /// The default limit on the size of the table: about 90,000 tokens for short keys.
    pub(crate) const BYTES_DEFAULT: usize = 16 << 20;

    /// Decides whether a miss gets `token`, if the table may grow by `free_bytes`. [`Self::replace`] then records it.
    pub(crate) fn offer(&self, key: &[u8], token: FillToken, now_ms: u64, free_bytes: usize) -> FillLease {
        match self.get(key) {
            Some(FillGrant { until_ms, .. }) if now_ms < until_ms => FillLease::Taken { until_ms },
            None if key.len() + ENTRY_BYTES > free_bytes => FillLease::Full,
            _ => FillLease::Granted(token),
        }
    }
}

impl FillGrant {
    pub(crate) const fn new(token: FillToken, now_ms: u64, lease_ms: u64) -> Self {
        Self { token, until_ms: now_ms.saturating_add(lease_ms) }
    }

    /// Whether the holder of `token` may store its value.
    pub(crate) fn admits(self, token: FillToken, now_ms: u64) -> bool {
        self.token == token && now_ms < self.until_ms
    }

    /// Returns the value of the token's row.
    pub(crate) fn encode(self) -> Vec<u8> {
        [self.token.0, self.until_ms].map(u64::to_be_bytes).concat()
    }

    pub(crate) fn decode(row: &[u8]) -> Option<Self> {
        let ([token, until_ms], []) = row.as_chunks::<8>() else { return None };
        Some(Self { token: FillToken(u64::from_be_bytes(*token)), until_ms: u64::from_be_bytes(*until_ms) })
    }
}

impl Timed for FillGrant {
    fn until_ms(self) -> u64 {
        self.until_ms
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const OLD: FillToken = FillToken(1);
    const NEW: FillToken = FillToken(2);

    #[test]
    fn a_token_is_replaced_from_the_moment_at_which_it_is_rejected() {
        let grant = FillGrant::new(OLD, 0, 10);
        let mut fills = Fills::default();
        fills.replace(b"k", Some(grant));
        assert!(grant.admits(OLD, 9) && !grant.admits(NEW, 9));
        assert_eq!(fills.offer(b"k", NEW, 9, 0), FillLease::Taken { until_ms: 10 });
        assert!(!grant.admits(OLD, 10));
        assert_eq!(fills.offer(b"k", NEW, 10, 0), FillLease::Granted(NEW));
    }

    #[test]
    fn a_token_needs_space_and_gives_it_back() {
        let mut fills = Fills::default();
        assert_eq!(fills.offer(b"k", OLD, 0, ENTRY_BYTES), FillLease::Full);
        fills.replace(b"k", Some(FillGrant::new(OLD, 0, 10)));
        fills.replace(b"k", Some(FillGrant::new(NEW, 10, 10)));
        assert_eq!(fills.bytes(), ENTRY_BYTES + 1);
        fills.replace(b"k", None);
        assert_eq!((fills.bytes(), fills.earliest()), (0, None));
    }
}
