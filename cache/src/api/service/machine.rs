//! Reads the process's resource usage and the machine's memory size from `/proc`.

use std::path::Path;

use triune_transport::Nanos;

use crate::api::server::ProcessUsage;

/// The CPU time and memory of the process, for `INFO`. See `proc_pid_stat(5)`; a tick is 10 ms.
pub(super) fn usage() -> ProcessUsage {
    let stat = read("/proc/self/stat".as_ref());
    // The process's name may contain spaces, so fields count from its closing parenthesis. 11 is `utime`, 12 `stime`.
    let ticks = |field| stat.rsplit_once(')')?.1.split_whitespace().nth(field)?.parse::<u64>().ok();
    let time = |field| Nanos::from_millis(10 * ticks(field).unwrap_or(0));
    ProcessUsage {
        user: time(11),
        system: time(12),
        resident_bytes: size_after("VmRSS:", &read("/proc/self/status".as_ref())).unwrap_or(0),
        machine_bytes: size_after("MemTotal:", &read("/proc/meminfo".as_ref())).unwrap_or(0),
    }
}

fn read(path: &Path) -> String {
    std::fs::read_to_string(path).unwrap_or_default()
}

/// The bytes in the line `LABEL 123 kB` of `text`.
fn size_after(label: &str, text: &str) -> Option<u64> {
    let kib = |line: &str| line.strip_prefix(label)?.strip_suffix("kB")?.trim().parse::<u64>().ok();
    text.lines().find_map(kib).map(|kib| kib << 10)
}
