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

    /// Returns the cluster's time, or `None` while the member does not know it. Nothing that is logged may depend on a guess.
    pub fn known(&self) -> Option<Time> {
        self.0.lock().and_then(|clock| clock.at(boot_time()))
    }

    /// Like [`Self::known`], but guesses with the system clock. Once the member has known the time, the guess errs on the
    /// side of late expiry: log time stands still, and the wall-clock time advances only as far as both own clocks have.
    pub fn now(&self) -> Time {
        let Some(clock) = *self.0.lock() else { return Time { log_ms: wall_ms(), wall_offset_ms: 0 } };
        let now = boot_time();
        clock.at(now).unwrap_or_else(|| {
            let last = clock.last_known();
            let wall_ms = wall_ms().clamp(last.wall_time_ms(), clock.extrapolate(now).wall_time_ms());
            Time { wall_offset_ms: wall_ms.cast_signed() - last.log_ms.cast_signed(), ..last }
        })
    }

    /// Like [`Self::now`], but log time advances with the guess. It is for credentials, whose late expiry is the unsafe side.
    pub fn estimate(&self) -> Time {
        let now = self.now();
        let wall_offset_ms = self.0.lock().map_or(0, |clock| clock.wall_offset_ms);
        Time { log_ms: now.wall_time_ms().saturating_add_signed(-wall_offset_ms), wall_offset_ms }
    }
}

/// The system clock, as Unix time in ms.
pub fn wall_ms() -> u64 {
    UNIX_EPOCH.elapsed().map_or(0, |time| time.as_millis() as u64)
}
