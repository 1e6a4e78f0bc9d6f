//! What the cache reads from `/proc`: the memory that it may use, and what the process has used.

use std::path::Path;

use anyhow::Context as _;
use triune_transport::Nanos;

use crate::api::config::MemoryLimit;
use crate::api::server::ProcessUsage;

/// The limit in bytes.
pub(super) fn maxmemory(limit: MemoryLimit) -> anyhow::Result<u64> {
    match limit {
        MemoryLimit::Bytes(bytes) => Ok(bytes),
        MemoryLimit::Percent(percent) => memory_bytes(read)
            .map(|bytes| bytes.saturating_mul(percent.into()) / 100)
            .context("cannot read /proc/meminfo; set cache.maxmemory to a size such as 512MiB"),
    }
}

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
        machine_bytes: physical_bytes(read).unwrap_or(0),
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

fn physical_bytes(read: impl Fn(&Path) -> String) -> Option<u64> {
    size_after("MemTotal:", &read("/proc/meminfo".as_ref()))
}

/// Physical memory, or the limit of this process's control group if that is lower.
///
/// `read` returns the text of a file, or an empty string if the file is missing.
fn memory_bytes(read: impl Fn(&Path) -> String) -> Option<u64> {
    let physical = physical_bytes(&read);
    read("/proc/self/cgroup".as_ref()).lines().filter_map(|line| cgroup_limit(line, &read)).chain(physical).min()
}

/// The memory limit for one line of `/proc/self/cgroup`, in version 1 or 2. See cgroups(7).
fn cgroup_limit(line: &str, read: impl Fn(&Path) -> String) -> Option<u64> {
    let (controllers, group) = line.split_once(':')?.1.split_once(":/")?;
    let (root, file) = match controllers {
        "" => ("/sys/fs/cgroup", "memory.max"),
        "memory" => ("/sys/fs/cgroup/memory", "memory.limit_in_bytes"),
        _ => return None,
    };
    // The limits of all parent groups apply too. A container often sees its own group as the root.
    let limit = |group| read(&Path::new(root).join(group).join(file)).trim().parse().ok();
    Path::new(group).ancestors().filter_map(limit).min()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn memory(cgroup: &str, limits: &[(&str, &str)]) -> Option<u64> {
        let files = [&[("/proc/meminfo", "MemTotal:   8 kB\n"), ("/proc/self/cgroup", cgroup)], limits].concat();
        memory_bytes(|path| files.iter().find(|file| Path::new(file.0) == path).map_or("", |file| file.1).to_owned())
    }

    #[test]
    fn the_lowest_of_physical_memory_and_all_enclosing_cgroups_counts() {
        assert_eq!(memory("0::/", &[("/sys/fs/cgroup/memory.max", "99999\n")]), Some(8192));
        let nested = [("/sys/fs/cgroup/a/b/memory.max", "max\n"), ("/sys/fs/cgroup/a/memory.max", "500\n")];
        assert_eq!(memory("0::/a/b", &nested), Some(500));
        let container = [("/sys/fs/cgroup/memory/memory.limit_in_bytes", "700\n")];
        assert_eq!(memory("5:cpu:/x\n4:memory:/docker/x", &container), Some(700));
        assert_eq!(memory_bytes(|_| String::new()), None);
    }
}
