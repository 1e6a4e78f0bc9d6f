//! Reports on stderr how far a long transfer has come. A short one prints nothing.

use std::time::{Duration, Instant};

pub(super) struct Progress {
    pub(super) records: u64,
    bytes: usize,
    expected: Option<u64>,
    visible: bool,
    began: Instant,
    reported: Instant,
}

impl Progress {
    pub(super) fn new(visible: bool, expected: Option<u64>) -> Self {
        let now = Instant::now();
        Self { records: 0, bytes: 0, expected, visible, began: now, reported: now }
    }

    pub(super) fn add(&mut self, records: u64, bytes: usize) {
        self.records += records;
        self.bytes += bytes;
        if self.visible && self.reported.elapsed() >= INTERVAL {
            self.reported = Instant::now();
            let total = self.expected.map(|expected| format!(" of {expected}")).unwrap_or_default();
            let (mib, seconds) = (self.bytes as f64 / f64::from(1 << 20), self.began.elapsed().as_secs_f64());
            eprintln!("{}{total} records, {mib:.1} MiB, {:.1} MiB/s", self.records, mib / seconds);
        }
    }
}

const INTERVAL: Duration = Duration::from_secs(2);
