//! The standard `process_*` metrics. Those that `/proc` does not provide are left out.

use std::fs;
use std::time::Duration;

use rustix::time::{ClockId, clock_gettime};
use triune_listener::metrics::Page;

pub(super) fn export(page: &mut Page) {
    if let Ok(cpu) = Duration::try_from(clock_gettime(ClockId::ProcessCPUTime)) {
        page.counter("process_cpu_seconds", "User and system CPU time", cpu.as_secs_f64());
    }
    if let Some(kib) = number_after("/proc/self/status", "VmRSS:") {
        page.gauge("process_resident_memory_bytes", "Resident memory", kib << 10);
    }
    if let Ok(descriptors) = fs::read_dir("/proc/self/fd") {
        page.gauge("process_open_fds", "Open file descriptors", descriptors.count());
    }
    if let Some(limit) = number_after("/proc/self/limits", "Max open files") {
        page.gauge("process_max_fds", "The limit on open file descriptors", limit);
    }
}

/// The first number on the line of a file that starts with `label`.
fn number_after(path: &str, label: &str) -> Option<i64> {
    let text = fs::read_to_string(path).ok()?;
    text.lines().find_map(|line| line.strip_prefix(label))?.split_whitespace().next()?.parse().ok()
}
