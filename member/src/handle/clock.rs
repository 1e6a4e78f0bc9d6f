//! The cluster's time for the APIs. They never read the system clock for a decision about data.

use std::time::UNIX_EPOCH;

use parking_lot::Mutex;
use rustix::time::{ClockId, clock_gettime};
use triune_transport::Nanos;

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

/// The member's monotonic clock. It advances while the machine is suspended, so that leases expire during a suspend.
pub fn boot_time() -> Nanos {
    let now = clock_gettime(ClockId::Boottime);
    let seconds = u64::try_from(now.tv_sec).unwrap_or(0);
    let nanos = u64::try_from(now.tv_nsec).unwrap_or(0);
    Nanos::from_secs(seconds).after(Nanos(nanos))
}

/// The system clock, as Unix time in ms.
pub fn wall_ms() -> u64 {
    UNIX_EPOCH.elapsed().map_or(0, |time| time.as_millis() as u64)
}
