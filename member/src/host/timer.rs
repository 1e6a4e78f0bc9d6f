//! A histogram of durations that this process can read. The metrics' own histograms show their buckets only to a scrape.

use std::time::Duration;

use parking_lot::Mutex;

/// The durations of some operations. The difference of two readings gives a rate, a mean and percentiles.
///
/// Each power of two of microseconds has four buckets, so a percentile is off by at most an eighth, or 1 µs.
#[derive(Clone, Debug)]
pub struct Timings {
    /// The sum of all durations. It wraps around, which a difference does not notice.
    micros: u64,
    /// The last one also has all that take longer than two minutes.
    buckets: [u64; BUCKETS],
}

impl Timings {
    /// Records `count` operations of the same duration.
    pub fn add(&mut self, count: u64, each: Duration) {
        let micros = each.as_micros() as u64;
        self.micros = self.micros.wrapping_add(count.wrapping_mul(micros));
        if let Some(bucket) = self.buckets.get_mut(bucket_of(micros).min(BUCKETS - 1)) {
            *bucket += count;
        }
    }

    /// Returns the operations that were added after the reading `earlier`.
    pub fn since(&self, earlier: &Self) -> Self {
        let mut buckets = self.buckets;
        for (bucket, before) in buckets.iter_mut().zip(earlier.buckets) {
            *bucket -= before;
        }
        Self { micros: self.micros.wrapping_sub(earlier.micros), buckets }
    }

    /// Returns the number of operations.
    pub fn count(&self) -> u64 {
        self.buckets.iter().sum()
    }

    /// Returns the mean duration, or `None` without operations.
    pub fn mean(&self) -> Option<Duration> {
        self.micros.checked_div(self.count()).map(Duration::from_micros)
    }

    /// Returns the duration that `percent` of the operations have not exceeded, or `None` without operations.
    pub fn percentile(&self, percent: u64) -> Option<Duration> {
        let rank = (self.count() * percent).div_ceil(100).max(1);
        let mut counted = 0;
        for (bucket, count) in self.buckets.iter().enumerate() {
            counted += count;
            if counted >= rank {
                return Some(Duration::from_micros(start_of(bucket) + start_of(bucket + 1)) / 2);
            }
        }
        None
    }
}

impl Default for Timings {
    fn default() -> Self {
        Self { micros: 0, buckets: [0; BUCKETS] }
    }
}

/// [`Timings`] that several threads share.
#[derive(Debug, Default)]
pub struct Timer(Mutex<Timings>);

impl Timer {
    /// Records one operation.
    pub fn add(&self, took: Duration) {
        self.0.lock().add(1, took);
    }

    /// Returns all operations so far.
    pub fn read(&self) -> Timings {
        self.0.lock().clone()
    }
}

/// Keeps the highest three bits of the duration, as a floating-point number does.
fn bucket_of(micros: u64) -> usize {
    let exponent = micros.max(4).ilog2() - 2;
    4 * exponent as usize + (micros >> exponent) as usize
}

/// Returns the shortest duration of a bucket, in µs.
fn start_of(bucket: usize) -> u64 {
    let exponent = (bucket / 4).saturating_sub(1);
    ((bucket - 4 * exponent) as u64) << exponent
}

const BUCKETS: usize = 104;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_percentile_is_within_an_eighth_and_covers_only_what_is_new() {
        for micros in (0..27).flat_map(|exponent| [1 << exponent, (1 << exponent) + 1, (2 << exponent) - 1]) {
            let mut timings = Timings::default();
            timings.add(500, Duration::from_secs(9_999));
            let earlier = timings.clone();
            timings.add(98, Duration::ZERO);
            timings.add(2, Duration::from_micros(micros));

            let new = timings.since(&earlier);
            let p99 = new.percentile(99).unwrap().as_micros() as u64;
            assert!(p99.abs_diff(micros) <= micros / 8, "{p99} for {micros}");
            assert!(new.percentile(98).unwrap() < Duration::from_micros(1));
            assert_eq!(new.mean(), Some(Duration::from_micros(micros / 50)));
        }
        assert_eq!(Timings::default().percentile(50), None);
    }
}
