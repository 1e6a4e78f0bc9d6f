//! Slows down the guessing of passwords.
//!
//! 1. Attempts for one user from one address run one at a time, so parallel connections gain nothing.
//! 2. After three failures in a row, each failure delays the next attempt: by 0.1 s at first, doubling up to 3.2 s.
//! 3. Other users and other addresses are not delayed, so nobody can lock a user out from elsewhere.

use std::collections::HashMap;
use std::hash::{BuildHasher as _, RandomState};
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::{Mutex, OwnedMutexGuard};
use tokio::time::{Instant, sleep_until};

#[derive(Debug, Default)]
pub(super) struct Throttle {
    hasher: RandomState,
    /// By a hash of the address and the user's name. A record's own lock is the turn to check a password.
    records: parking_lot::Mutex<HashMap<u64, Arc<Mutex<Record>>>>,
}

#[derive(Debug, Default)]
struct Record {
    failures: u32,
    not_before: Option<Instant>,
}

/// The turn to check one password.
#[derive(Debug)]
pub(super) struct Attempt(OwnedMutexGuard<Record>);

impl Throttle {
    /// Waits for the client's turn. Without a user name, it waits for the other attempts from its address.
    pub(super) async fn attempt(&self, from: IpAddr, name: Option<&[u8]>) -> Attempt {
        let record = self.record(self.hasher.hash_one((network(from), name))).lock_owned().await;
        if let Some(at) = record.not_before {
            sleep_until(at).await;
        }
        Attempt(record)
    }

    fn record(&self, key: u64) -> Arc<Mutex<Record>> {
        let mut records = self.records.lock();
        // Clean up only when the map would grow, so that many attempts share the cost. Records in use stay.
        if records.len() >= RECORDS_MAX && records.len() == records.capacity() {
            records.retain(|_, record| Arc::strong_count(record) > 1);
        }
        Arc::clone(records.entry(key).or_default())
    }
}

impl Attempt {
    pub(super) fn end(mut self, succeeded: bool) {
        let failures = if succeeded { 0 } else { self.0.failures.saturating_add(1) };
        let delay = failures.checked_sub(FREE_FAILURES).map(|excess| DELAY_MIN * (1 << excess.min(DOUBLINGS_MAX)));
        *self.0 = Record { failures, not_before: delay.map(|delay| Instant::now() + delay) };
    }
}

/// Returns the key under which limits count an address. One IPv6 host usually owns a whole /64, so that counts as one.
pub(crate) fn network(addr: IpAddr) -> u128 {
    match addr.to_canonical() {
        IpAddr::V4(addr) => addr.to_bits().into(),
        // The low half is set to ones, not zeros, so that `::1` and its like cannot equal the key of an IPv4 address.
        IpAddr::V6(addr) => addr.to_bits() | u128::from(u64::MAX),
    }
}

const FREE_FAILURES: u32 = 3;
const DOUBLINGS_MAX: u32 = 5;
const DELAY_MIN: Duration = Duration::from_millis(100);
/// Beyond about this many, idle records are forgotten. Causing that costs an attacker more time than the delays do.
const RECORDS_MAX: usize = 100_000;

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn parallel_guesses_are_delayed_and_other_clients_are_not() {
        let throttle = Throttle::default();
        let waited_ms = async |host: u8, name: &str, succeeded| {
            let start = Instant::now();
            throttle.attempt([10, 0, 0, host].into(), Some(name.as_bytes())).await.end(succeeded);
            start.elapsed().as_millis()
        };
        let guesses = futures_util::future::join_all((0..10).map(|_| waited_ms(1, "a", false))).await;
        assert_eq!(guesses, [0, 0, 0, 100, 300, 700, 1_500, 3_100, 6_300, 9_500]);
        assert_eq!([waited_ms(2, "a", true).await, waited_ms(1, "b", true).await], [0, 0]);
        assert_eq!([waited_ms(1, "a", true).await, waited_ms(1, "a", true).await], [3_200, 0]);
    }
}
