//! The cluster's time for the APIs. They never read the system clock for a decision about data.

use std::time::UNIX_EPOCH;

use parking_lot::Mutex;
pub use triune_consensus::driver::boot_time;

use crate::api::{ClusterClock, Time};

/// Holds the member's last `Output::Clock`.
#[derive(Debug, Default)]
pub struct SharedClock(Mutex<Option<ClusterClock>>);

impl SharedClock {
    pub(crate) fn set(&self, clock: ClusterClock) {
        *self.0.lock() = Some(clock);
    }

    /// Returns the cluster's time, or `None` until the member knows it. Nothing that is logged may depend on a guess.
    pub fn known(&self) -> Option<Time> {
        self.0.lock().map(|clock| clock.at(boot_time()))
    }

    /// Like [`Self::known`], but falls back on the system clock.
    pub fn now(&self) -> Time {
        self.known().unwrap_or_else(|| Time { log_ms: wall_ms(), wall_offset_ms: 0 })
    }
}

/// The system clock, as Unix time in ms.
pub fn wall_ms() -> u64 {
    UNIX_EPOCH.elapsed().map_or(0, |time| time.as_millis() as u64)
}
