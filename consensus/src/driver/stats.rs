//! Driver counters for metrics and benchmarks.
//!
//! The machine's thread and the log thread update [`Counters`]. [`super::DriverHandle::stats`] copies them into a
//! [`DriverStats`].

use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

/// Counters since the driver started.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct DriverStats {
    /// Turns of the machine thread.
    pub turns: u64,
    /// Inputs passed to the machine.
    pub inputs: u64,
    /// Frames that the transport rejected.
    pub sends_rejected: u64,
    /// Syncs of the log.
    pub syncs: u64,
    /// Writes made durable.
    pub writes: u64,
    /// Payload bytes written.
    pub write_bytes: u64,
    /// Nanoseconds spent in append and sync together.
    pub sync_nanos: u64,
    /// The longest append and sync, in nanoseconds.
    pub sync_nanos_max: u64,
}

/// The live counters. Each has one writer at a time, so none needs an atomic addition.
#[derive(Debug, Default)]
pub(crate) struct Counters {
    turns: AtomicU64,
    inputs: AtomicU64,
    sends_rejected: AtomicU64,
    syncs: AtomicU64,
    writes: AtomicU64,
    write_bytes: AtomicU64,
    sync_nanos: AtomicU64,
    sync_nanos_max: AtomicU64,
}

impl Counters {
    pub(crate) fn turn(&self, inputs: u64) {
        add(&self.turns, 1);
        add(&self.inputs, inputs);
    }

    pub(crate) fn send_rejected(&self) {
        add(&self.sends_rejected, 1);
    }

    pub(crate) fn sync(&self, writes: u64, bytes: u64, nanos: u64) {
        add(&self.syncs, 1);
        add(&self.writes, writes);
        add(&self.write_bytes, bytes);
        add(&self.sync_nanos, nanos);
        let max = self.sync_nanos_max.load(Relaxed).max(nanos);
        self.sync_nanos_max.store(max, Relaxed);
    }

    pub(crate) fn read(&self) -> DriverStats {
        DriverStats {
            turns: self.turns.load(Relaxed),
            inputs: self.inputs.load(Relaxed),
            sends_rejected: self.sends_rejected.load(Relaxed),
            syncs: self.syncs.load(Relaxed),
            writes: self.writes.load(Relaxed),
            write_bytes: self.write_bytes.load(Relaxed),
            sync_nanos: self.sync_nanos.load(Relaxed),
            sync_nanos_max: self.sync_nanos_max.load(Relaxed),
        }
    }
}

/// Adds to a counter that has no other writer.
fn add(counter: &AtomicU64, more: u64) {
    counter.store(counter.load(Relaxed).wrapping_add(more), Relaxed);
}
