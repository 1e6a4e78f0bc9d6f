//! The live counters of one TCP transport, which [`Counters::read`] copies into a [`TransportStats`].
//!
//! Frequent events are relaxed atomics. Failures are rare, so they are counted by reason in a small map under a lock.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Mutex, PoisonError};

use crate::TransportStats;

#[derive(Default)]
pub(super) struct Counters {
    pub(super) frames_sent: Counter,
    pub(super) bytes_sent: Counter,
    pub(super) batches_sent: Counter,
    pub(super) frames_received: Counter,
    pub(super) bytes_received: Counter,
    pub(super) frames_dropped: Counter,
    pub(super) sends_full: Counter,
    pub(super) sends_too_large: Counter,
    pub(super) connects: Counter,
    pub(super) inbox_stalls: Counter,
    pub(super) dial_failures: Reasons,
    pub(super) inbound_faults: Reasons,
}

#[derive(Default)]
pub(super) struct Counter(AtomicU64);

/// Counts by label. Labels are constants of this crate, so the map is small and never grows by what a peer sends.
#[derive(Default)]
pub(super) struct Reasons(Mutex<BTreeMap<&'static str, u64>>);

impl Counters {
    pub(super) fn read(&self) -> TransportStats {
        TransportStats {
            frames_sent: self.frames_sent.read(),
            bytes_sent: self.bytes_sent.read(),
            batches_sent: self.batches_sent.read(),
            frames_received: self.frames_received.read(),
            bytes_received: self.bytes_received.read(),
            frames_dropped: self.frames_dropped.read(),
            sends_full: self.sends_full.read(),
            sends_too_large: self.sends_too_large.read(),
            connects: self.connects.read(),
            inbox_stalls: self.inbox_stalls.read(),
            dial_failures: self.dial_failures.read(),
            inbound_faults: self.inbound_faults.read(),
        }
    }
}

impl Counter {
    pub(super) fn add(&self, n: usize) {
        self.0.fetch_add(n as u64, Ordering::Relaxed);
    }

    /// Adds one and returns the new count.
    pub(super) fn increment(&self) -> u64 {
        self.0.fetch_add(1, Ordering::Relaxed) + 1
    }

    fn read(&self) -> u64 {
        self.0.load(Ordering::Relaxed)
    }
}

impl Reasons {
    pub(super) fn add(&self, label: &'static str) {
        *self.0.lock().unwrap_or_else(PoisonError::into_inner).entry(label).or_default() += 1;
    }

    fn read(&self) -> BTreeMap<&'static str, u64> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }
}
