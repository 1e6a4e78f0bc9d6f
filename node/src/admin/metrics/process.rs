//! The standard `process_*` metrics. Those that the system does not report are left out.

use triune_listener::metrics::Page;
use triune_member::internal::process;

pub(super) fn export(page: &mut Page) {
    if let Some(cpu) = process::cpu_time() {
        page.counter("process_cpu_seconds", "User and system CPU time", cpu.total().as_secs_f64());
    }
    if let Some(bytes) = process::resident_bytes() {
        page.gauge("process_resident_memory_bytes", "Resident memory", bytes);
    }
    if let Some(count) = process::open_files() {
        page.gauge("process_open_fds", "Open file descriptors", count);
    }
    if let Some(limit) = process::open_files_max() {
        page.gauge("process_max_fds", "The limit on open file descriptors", limit);
    }
}
