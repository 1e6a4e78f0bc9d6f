//! Throttles password guessing.
//!
//! 1. Attempts for one user from one address run one at a time, so parallel connections gain nothing.
//! 2. After three consecutive failures, each failure delays the next attempt: by 0.1 s at first, doubling up to 3.2 s.
//! 3. Other users and other addresses are not delayed, so an attacker cannot lock a user out from elsewhere.
//! 4. A wrong password that was tried recently is not a new guess, and does not count again. Otherwise clients with an
//!    old password would lock out those with the right one.
//!
//! A repeat still waits for its turn, and is checked. An early rejection would let a guesser test, at any rate, which
//! wrong passwords its neighbours use.

use std::collections::{HashMap, VecDeque};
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
    /// The last wrong passwords, oldest first.
    recent: VecDeque<Guess>,
}

/// Identifies a wrong password. It is a hash with a secret key, so a client cannot make two of them equal.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Guess(u64);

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

    /// Creates a guess from a wrong password, or from bytes that represent one.
    pub(super) fn guess(&self, password: &[u8]) -> Guess {
        Guess(self.hasher.hash_one(password))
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
    pub(super) fn succeed(mut self) {
        self.0.failures = 0;
        self.0.not_before = None;
    }

    /// Counts the failure, unless `guess` is a repeat. An unknown guess always counts.
    pub(super) fn fail(mut self, guess: Option<Guess>) {
        let Record { failures, not_before, recent } = &mut *self.0;
        if let Some(guess) = guess {
            if recent.contains(&guess) {
                return;
            }
            if recent.len() == RECENT_MAX {
                recent.pop_front();
            }
            recent.push_back(guess);
        }
        *failures = failures.saturating_add(1);
        let delay = failures.checked_sub(FREE_FAILURES).map(|excess| DELAY_MIN * (1 << excess.min(DOUBLINGS_MAX)));
        *not_before = delay.map(|delay| Instant::now() + delay);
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
const RECENT_MAX: usize = 8;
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
            let attempt = throttle.attempt([10, 0, 0, host].into(), Some(name.as_bytes())).await;
            if succeeded {
                attempt.succeed();
            } else {
                attempt.fail(None);
            }
            start.elapsed().as_millis()
        };
        let guesses = futures_util::future::join_all((0..10).map(|_| waited_ms(1, "a", false))).await;
        assert_eq!(guesses, [0, 0, 0, 100, 300, 700, 1_500, 3_100, 6_300, 9_500]);
        assert_eq!([waited_ms(2, "a", true).await, waited_ms(1, "b", true).await], [0, 0]);
        assert_eq!([waited_ms(1, "a", true).await, waited_ms(1, "a", true).await], [3_200, 0]);
    }

    #[tokio::test(start_paused = true)]
    async fn repeats_count_once_and_do_not_speed_up_the_guesses_between_them() {
        let throttle = Throttle::default();
        let start = Instant::now();
        let failed_at_ms = async |password: u8| {
            throttle.attempt([10, 0, 0, 1].into(), Some(b"a")).await.fail(Some(throttle.guess(&[password])));
            start.elapsed().as_millis()
        };
        assert_eq!(futures_util::future::join_all([0; 20].map(&failed_at_ms)).await, [0; 20]);
        let mixed = futures_util::future::join_all([1, 0, 2, 0, 3, 0, 4, 0, 5].map(&failed_at_ms)).await;
        assert_eq!(mixed, [0, 0, 0, 100, 100, 300, 300, 700, 700]);
    }

    #[tokio::test(start_paused = true)]
    async fn a_success_resets_the_failures() {
        let throttle = Throttle::default();
        let attempt = || throttle.attempt([10, 0, 0, 1].into(), Some(b"a"));
        let start = Instant::now();
        for _ in 0..=FREE_FAILURES {
            attempt().await.fail(None);
            attempt().await.succeed();
        }
        assert_eq!(start.elapsed(), Duration::ZERO);
    }

    #[test]
    fn the_addresses_of_one_ipv6_network_count_as_one() {
        let key = |addr: &str| network(addr.parse().unwrap());
        assert_eq!(key("2001:db8::1"), key("2001:db8::2"));
        assert_ne!(key("2001:db8::1"), key("2001:db8:0:1::1"));
        assert_eq!(key("::ffff:10.0.0.1"), key("10.0.0.1"));
    }
}
