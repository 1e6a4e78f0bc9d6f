//! Shows on stderr how much of a file has been transferred: a bar on a terminal, and an occasional line in a log.

use std::io::{IsTerminal as _, stderr};
use std::time::{Duration, Instant};

pub(super) struct ProgressBar {
    label: &'static str,
    bytes: u64,
    total_bytes: u64,
    is_terminal: bool,
    began: Instant,
    drawn: Instant,
}

impl ProgressBar {
    pub(super) fn new(label: &'static str, total_bytes: u64) -> Self {
        let (now, is_terminal) = (Instant::now(), stderr().is_terminal());
        Self { label, bytes: 0, total_bytes: total_bytes.max(1), is_terminal, began: now, drawn: now }
    }

    pub(super) fn add(&mut self, bytes: usize) {
        self.bytes = self.total_bytes.min(self.bytes + bytes as u64);
        if self.drawn.elapsed() >= if self.is_terminal { TERMINAL_INTERVAL } else { LOG_INTERVAL } {
            self.draw();
        }
    }

    /// Shows the transfer as complete, even if it skipped parts of the file.
    pub(super) fn finish(mut self) {
        self.bytes = self.total_bytes;
    }

    fn draw(&mut self) {
        self.drawn = Instant::now();
        let percent = self.bytes * 100 / self.total_bytes;
        let [done, total] = [self.bytes, self.total_bytes].map(|bytes| bytes as f64 / f64::from(1 << 20));
        let numbers = format!("{percent:3}% of {total:.1} MiB, {:.1} MiB/s", done / self.began.elapsed().as_secs_f64());
        if self.is_terminal {
            eprint!("\r{:9} [{:25}] {numbers}\x1b[K", self.label, "#".repeat(percent as usize / 4));
        } else {
            eprintln!("{} {numbers}", self.label);
        }
    }
}

impl Drop for ProgressBar {
    fn drop(&mut self) {
        if self.is_terminal {
            self.draw();
            eprintln!();
        }
    }
}

const TERMINAL_INTERVAL: Duration = Duration::from_millis(100);
const LOG_INTERVAL: Duration = Duration::from_secs(10);
