//! Latencies, in microseconds.

use std::time::Duration;

use hdrhistogram::Histogram;

/// A histogram from 1 µs to 10 minutes, three digits.
pub(super) fn histogram() -> Histogram<u64> {
    Histogram::new_with_bounds(1, 600_000_000, 3).expect("bounds in order")
}

pub(super) fn micros(time: Duration) -> u64 {
    u64::try_from(time.as_micros()).unwrap_or(u64::MAX)
}
