//! Active expiry: decides when the leader logs the removal of expired keys.
//!
//! Deadlines are in log time, which advances only with an entry, so this timer adds the local time since the last one.
//! An error only changes when memory is freed: an expired key is invisible either way.
//!
//! `leader.rs` calls `tick`, and the store passes every applied operation to `applied`.

use triune_transport::Nanos;

use super::op::Op;
use crate::store::durable::Durable;

/// The timer for expiry cycles, which are log entries that remove expired keys. It is reset in every term.
#[derive(Debug, Default)]
pub(super) struct ActiveExpiry {
    /// When the last entry was applied.
    applied_at: Option<Nanos>,
    /// When the last cycle was proposed.
    proposed_at: Option<Nanos>,
    /// Whether that cycle has not been applied yet.
    in_flight: bool,
}

impl ActiveExpiry {
    /// Returns when the next cycle is due, or `None` if no key can be removed.
    pub(super) fn next_tick(&self, durable: &Durable) -> Option<Nanos> {
        // A transaction across groups commits at the time of its vote, so a key that has expired since must stay until
        // then. While such a transaction waits for its outcome, a cycle would remove nothing.
        let expiry_ms = durable.keyspace().next_expiry()?;
        if durable.locked_keys().expiry_limit(expiry_ms) != expiry_ms {
            return None;
        }
        let wait_ms = expiry_ms.saturating_sub(durable.clock_ms());
        let pause = match (self.in_flight, wait_ms) {
            (true, _) => RETRY_AFTER,
            (false, 0) => PAUSE_WITH_BACKLOG,
            (false, _) => PAUSE,
        };
        // `Nanos::ZERO` means immediately. Before the first entry of a term, the local time of the deadline is unknown.
        let wait = Nanos::from_millis(wait_ms.min(WAIT_MS_MAX));
        let expires_at = self.applied_at.map_or(Nanos::ZERO, |at| at.after(wait));
        let pause_ends_at = self.proposed_at.map_or(Nanos::ZERO, |at| at.after(pause));
        Some(expires_at.max(pause_ends_at))
    }

    /// Returns the operation to propose, if one is due.
    pub(super) fn tick(&mut self, now: Nanos, durable: &Durable) -> Option<Op> {
        if now < self.next_tick(durable)? {
            return None;
        }
        self.proposed_at = Some(now);
        self.in_flight = true;
        Some(Op::Expire(KEYS_PER_CYCLE))
    }

    pub(super) fn applied(&mut self, now: Nanos, op: &Op) {
        self.applied_at = Some(now);
        if let Op::Expire(_) = op {
            self.in_flight = false;
        }
    }
}

const KEYS_PER_CYCLE: u32 = 2_000;
/// The minimum time between two cycles, unless expired keys are left over.
const PAUSE: Nanos = Nanos::from_millis(100);
const PAUSE_WITH_BACKLOG: Nanos = Nanos::from_millis(10);
const RETRY_AFTER: Nanos = Nanos::from_secs(1);
/// Keeps a deadline that is centuries away from overflowing the timer.
const WAIT_MS_MAX: u64 = 3_600_000;
