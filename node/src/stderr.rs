//! Non-blocking standard error for a server process. A dedicated thread does the writes.
//!
//! A write blocks for as long as the pipe is full, the terminal is paused, or the file's disk hangs. Meanwhile lines
//! wait in a bounded queue. When it is full, the oldest are evicted, because the last lines explain a panic or an exit.
//! They are counted as dropped, as are lines that cannot be written.

use std::backtrace::{Backtrace, BacktraceStatus};
use std::collections::VecDeque;
use std::io::{self, Write as _};
use std::time::Duration;
use std::{panic, thread};

use parking_lot::{Condvar, Mutex};

use crate::progress;

/// Starts the thread, and passes the messages of panics through it.
///
/// # Errors
/// If the thread cannot start.
pub(crate) fn start() -> io::Result<()> {
    thread::Builder::new().name("stderr".into()).spawn(write_forever)?;
    QUEUE.lock().has_writer = true;
    panic::set_hook(Box::new(|panic| {
        let backtrace = Backtrace::capture();
        let frames =
            if backtrace.status() == BacktraceStatus::Captured { backtrace.to_string() } else { String::new() };
        print(format!("thread '{}' {panic}\n{frames}", thread::current().name().unwrap_or("<unnamed>")));
        // The process may abort next.
        flush();
    }));
    Ok(())
}

/// Queues `line`, which includes its line break. Before [`start`], writes it immediately.
pub(crate) fn print(line: String) {
    let mut queue = QUEUE.lock();
    if !queue.has_writer {
        drop(queue);
        let _nowhere_to_report = io::stderr().write_all(line.as_bytes());
    } else {
        queue.push(line);
        HAS_LINES.notify_one();
    }
}

/// Waits until the queued lines are written, but at most two seconds. Call it before the process exits.
pub(crate) fn flush() {
    IS_WRITTEN.wait_while_for(&mut QUEUE.lock(), |queue| queue.bytes > 0, FLUSH_TIMEOUT);
}

/// Counts the lines that were dropped since the process started.
pub(crate) fn dropped_lines() -> u64 {
    QUEUE.lock().dropped
}

struct Queue {
    has_writer: bool,
    lines: VecDeque<String>,
    /// The size of `lines`, and of the line that is being written.
    bytes: usize,
    dropped: u64,
}

impl Queue {
    /// Appends `line`. If the queue is full, drops the oldest lines first.
    fn push(&mut self, line: String) {
        while self.bytes >= QUEUE_BYTES_MAX {
            let Some(oldest) = self.lines.pop_front() else { break };
            self.bytes -= oldest.len();
            self.dropped += 1;
        }
        self.bytes += line.len();
        self.lines.push_back(line);
    }
}

fn write_forever() {
    let mut reported = 0;
    loop {
        let line = next_line();
        let is_written = progress::above(|| io::stderr().write_all(line.as_bytes())).is_ok();

        let mut queue = QUEUE.lock();
        queue.bytes -= line.len();
        queue.dropped += u64::from(!is_written);
        if queue.bytes == 0 {
            IS_WRITTEN.notify_all();
        }
        // The report is a line too. It waits until the output works and the queue has capacity, or it would displace a
        // line and cause the next report.
        let can_report = is_written && queue.bytes < QUEUE_BYTES_MAX / 2;
        let dropped = queue.dropped;
        drop(queue);
        if can_report && dropped > reported {
            tracing::warn!(lines = dropped - reported, "dropped log lines because stderr was blocked");
            reported = dropped;
        }
    }
}

fn next_line() -> String {
    let mut queue = QUEUE.lock();
    loop {
        match queue.lines.pop_front() {
            Some(line) => return line,
            None => HAS_LINES.wait(&mut queue),
        }
    }
}

static QUEUE: Mutex<Queue> = Mutex::new(Queue { has_writer: false, lines: VecDeque::new(), bytes: 0, dropped: 0 });
static HAS_LINES: Condvar = Condvar::new();
static IS_WRITTEN: Condvar = Condvar::new();

/// About 10,000 ordinary lines.
const QUEUE_BYTES_MAX: usize = 2 << 20;
const FLUSH_TIMEOUT: Duration = Duration::from_secs(2);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_last_line_replaces_the_oldest_in_a_full_queue() {
        let mut queue = Queue { has_writer: true, lines: VecDeque::new(), bytes: 0, dropped: 0 };
        queue.push("a".repeat(QUEUE_BYTES_MAX - 1));
        queue.push("b".to_owned());
        queue.push("last".to_owned());
        assert_eq!(queue.lines, ["b", "last"]);
        assert_eq!(queue.bytes, 5);
        assert_eq!(queue.dropped, 1);
    }
}
