//! Limits the open HTTP calls of anonymous clients. The limit on connections is not enough, because one HTTP/2
//! connection can have 131,072 calls.
//!
//! An address may always have [`GUARANTEED`] of them, and up to [`PER_ADDRESS_MAX`] while all addresses together have
//! fewer than [`TOTAL_MAX`].

use std::collections::HashMap;
use std::net::IpAddr;
use std::sync::Arc;

use parking_lot::Mutex;

use super::throttle::network;

#[derive(Clone, Debug, Default)]
pub(super) struct AnonymousLimiter(Arc<Mutex<Counts>>);

#[derive(Debug, Default)]
struct Counts {
    total: usize,
    by_network: HashMap<u128, usize>,
}

/// Counts one call until it is dropped.
#[derive(Debug)]
pub struct AnonymousPermit {
    limiter: AnonymousLimiter,
    network: u128,
}

impl AnonymousLimiter {
    pub(super) fn admit(&self, from: IpAddr) -> Option<AnonymousPermit> {
        let network = network(from);
        let Counts { total, by_network } = &mut *self.0.lock();
        let own = by_network.entry(network).or_default();
        let own_max = if *total < TOTAL_MAX { PER_ADDRESS_MAX } else { GUARANTEED };
        if *own >= own_max {
            return None;
        }
        *own += 1;
        *total += 1;
        Some(AnonymousPermit { limiter: self.clone(), network })
    }
}

impl Drop for AnonymousPermit {
    fn drop(&mut self) {
        let mut counts = self.limiter.0.lock();
        counts.total -= 1;
        // An address keeps its entry only while it has a call left.
        let own = counts.by_network.remove(&self.network).unwrap_or(0);
        if own > 1 {
            counts.by_network.insert(self.network, own - 1);
        }
    }
}

const GUARANTEED: usize = 4;
const PER_ADDRESS_MAX: usize = 1_000;
/// Well below the 20,000 requests that a member admits by default, because an anonymous health check is one of them.
const TOTAL_MAX: usize = 4_000;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_flood_leaves_other_addresses_a_few_calls_and_its_end_frees_all() {
        let limiter = AnonymousLimiter::default();
        let flood =
            |host: u8| Vec::from_iter((0..=PER_ADDRESS_MAX).filter_map(|_| limiter.admit([10, 0, 0, host].into())));
        let mut permits = [1, 2, 3, 4, 5].map(flood);
        assert_eq!(permits.each_ref().map(Vec::len), [1_000, 1_000, 1_000, 1_000, GUARANTEED]);
        permits[4].pop();
        assert_eq!(flood(5).len(), 1);

        drop(permits);
        assert!(limiter.0.lock().by_network.is_empty());
        assert_eq!(flood(5).len(), PER_ADDRESS_MAX);
    }
}
