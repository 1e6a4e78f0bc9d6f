//! The limits that all clients of a queue share, and the rule that divides them.
//!
//! 1. Data is never evicted. At a limit, the request that would add some is rejected. The states of producers are not
//!    data: the oldest one makes room for a new one.
//! 2. A tenant may use at most ten times what is still free. Alone, it stops at 91 %. The largest tenant is always
//!    rejected first, and a new one gets whatever fits.
//!
//! The log does not say which client sent an entry, and one application may use a new connection and a new name each
//! time. So a tenant is a [`family`] of names.
//!
//! Source: Choudhury and Hahne, "Dynamic Queue Length Thresholds for Shared-Memory Packet Switches", 1998.

use std::collections::BTreeMap;

/// An amount for each limit: the maximum, or what is in use. The limits decide results, so they must be equal on all
/// replicas at each entry.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct SharedLimits {
    /// Pairs of an idempotent producer and a partition, without those of open transactions. Each takes about 300 bytes.
    pub(crate) producer_states: usize,
    /// Transactional ids, including those that have been idle for up to 7 days. An id counts once more for each 64
    /// bytes.
    pub(crate) transactional_ids: usize,
    /// Partitions and consumer groups in open transactions.
    pub(crate) participants: usize,
    /// Partitions of all topics.
    pub(crate) partitions: usize,
    /// Partitions of all delay topics.
    pub(crate) delay_partitions: usize,
    /// Topics times groups, because every group has a copy of the topic table.
    pub(crate) topic_copies: usize,
    /// Client quotas.
    pub(crate) quotas: usize,
    /// Memory for the members of all consumer groups, and again for those of all share groups.
    pub(crate) member_bytes: usize,
    /// Memory for the offsets of all consumer groups, and again for the unfinished records of all share groups.
    pub(crate) offset_bytes: usize,
}

impl Default for SharedLimits {
    fn default() -> Self {
        Self {
            producer_states: 1_000_000,
            transactional_ids: 1_000_000,
            participants: 250_000,
            partitions: 100_000,
            delay_partitions: 1_000,
            topic_copies: 500_000,
            quotas: 10_000,
            member_bytes: 256 << 20,
            offset_bytes: 128 << 20,
        }
    }
}

/// How much of one limit each tenant uses. A tenant is a [`family`] of names.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct UsageByFamily {
    by_tenant: BTreeMap<u64, usize>,
    total: usize,
}

impl UsageByFamily {
    /// Returns the sum over all tenants.
    pub(crate) const fn total(&self) -> usize {
        self.total
    }

    /// Returns whether the tenant may add `more` under the limit `max`.
    pub(crate) fn has_capacity(&self, tenant: u64, more: usize, max: usize) -> bool {
        let Some(free) = max.checked_sub(self.total + more) else { return false };
        // This is rule 2 of the header. A tenant that uses nothing yet gets whatever fits.
        self.by_tenant.get(&tenant).is_none_or(|own| (own + more).div_ceil(SHARE) <= free.saturating_add(1))
    }

    /// Records that one of the tenant's items changed size from `old` to `new`.
    pub(crate) fn resize(&mut self, tenant: u64, old: usize, new: usize) {
        if old == new {
            return;
        }
        let own = self.by_tenant.entry(tenant).or_default();
        *own = *own + new - old;
        self.total = self.total + new - old;
        if *own == 0 {
            self.by_tenant.remove(&tenant);
        }
    }
}

/// Returns the tenant for a name. Names that differ only in generated parts, such as numbers and UUIDs, have the same.
///
/// It decides the results of entries, so it is part of the log's format.
pub(crate) fn family(name: &str) -> u64 {
    let words = name.as_bytes().split(u8::is_ascii_punctuation).filter(|word| !is_generated(word));
    // FNV-1a.
    let letters = words.flatten().filter(|byte| !byte.is_ascii_digit());
    letters.fold(0xcbf2_9ce4_8422_2325, |hash, byte| (hash ^ u64::from(*byte)).wrapping_mul(0x100_0000_01b3))
}

/// Recognizes numbers, hexadecimal words, the suffixes of Kubernetes, and most words in base 36 or 64.
fn is_generated(word: &[u8]) -> bool {
    let is_hexadecimal = word.iter().all(u8::is_ascii_hexdigit);
    // Kubernetes leaves the vowels out of its suffixes.
    let has_no_vowel = word.is_ascii() && !word.iter().any(|byte| b"aeiouAEIOU".contains(byte));
    is_hexadecimal || (word.len() >= 5 && has_no_vowel) || (word.len() >= 8 && is_jumbled(word))
}

/// Whether digits and capitals are mixed into the word as no person would write them. `OrdersV2Consumer` is not.
fn is_jumbled(word: &[u8]) -> bool {
    let after_numbers = || {
        let pairs = word.iter().zip(word.iter().skip(1));
        pairs.filter(|(byte, next)| byte.is_ascii_digit() && !next.is_ascii_digit()).map(|(_, next)| next)
    };
    let numbers = after_numbers().count() + usize::from(word.last().is_some_and(u8::is_ascii_digit));
    let capitals = word.iter().filter(|byte| byte.is_ascii_uppercase()).count();
    let has_many_capitals = capitals * 3 > word.len() && word.iter().any(u8::is_ascii_lowercase);
    numbers > 1 || after_numbers().any(u8::is_ascii_lowercase) || has_many_capitals
}

/// One tenant may use this many times what is still free. It is part of the log's format.
const SHARE: usize = 10;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_greedy_tenant_leaves_capacity_for_the_next() {
        let mut usage = UsageByFamily::default();
        let taken = [1, 2, 3].map(|tenant| {
            (0..)
                .take_while(|_| {
                    usage.has_capacity(tenant, 1, 9_000) && {
                        usage.resize(tenant, 0, 1);
                        true
                    }
                })
                .count()
        });
        assert_eq!(taken, [8_182, 744, 68]);
        assert!(usage.has_capacity(4, 6, 9_000) && !usage.has_capacity(4, 7, 9_000) && !usage.has_capacity(4, 1, 10));
        assert!(UsageByFamily::default().has_capacity(1, 1_000, 1_000), "a first request may take all");
    }

    #[test]
    fn generated_names_form_one_family() {
        let families = [
            ["sink-0-17", "sink-11-103680"],
            ["app-0b1e6f3c-face-4d1a-9c55-2f7e8a9b0c1d-1", "app-deadbeef-12ab-4e00-8abc-0123456789ab-12"],
            ["worker7", "worker812"],
            ["reply.V1StGXR8Z5jdHi6BmyT", "reply.4f90d13a42Zq8uWxKpLm"],
            ["sink-orders-1", "sink-orders-2"],
            ["pod-7d9f8b6c5-xkqzp", "pod-5wv6c8tzq4-b2m7n"],
            ["tab.k3j9xq0ole2", "tab.uoqpa7wmeiz"],
            ["session.QaZxEwRtUiOpLkJhGfDsAm", "session.3qEoPu9aXi"],
            ["OrdersServiceV2Consumer", "OrdersServiceV3Consumer"],
            ["0b1e6f3c-face-4d1a-9c55-2f7e8a9b0c1d", "17"],
        ];
        assert!(families.iter().all(|[one, other]| family(one) == family(other)));
        assert_eq!(std::collections::BTreeSet::from(families.map(|[one, _]| family(one))).len(), families.len());
    }
}
