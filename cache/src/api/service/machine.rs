//! The process's resource usage and the machine's memory size, for `INFO`.

use triune_member::internal::process;

use crate::api::server::ProcessUsage;

/// Measures the process. As in Redis, an unknown figure is 0.
pub(super) fn usage() -> ProcessUsage {
    let cpu = process::cpu_time().unwrap_or_default();
    ProcessUsage {
        user: cpu.user.into(),
        system: cpu.system.into(),
        resident_bytes: process::resident_bytes().unwrap_or(0),
        machine_bytes: process::machine_bytes().unwrap_or(0),
    }
}
