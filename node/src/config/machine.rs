//! The facts about this machine that defaults depend on.

use std::path::Path;

use super::parse_name;

pub(super) struct Machine {
    pub(super) host_name: String,
    /// Physical memory, or the limit of this process's control group if that is lower.
    pub(super) memory_bytes: Option<u64>,
}

impl Machine {
    pub(super) fn detect() -> Self {
        let read = |path: &Path| std::fs::read_to_string(path).unwrap_or_default();
        let host_name = parse_name(read("/proc/sys/kernel/hostname".as_ref()).trim());
        Self { host_name: host_name.unwrap_or_else(|_| "m1".to_owned()), memory_bytes: memory_bytes(read) }
    }
}

/// `read` returns the text of a file, or an empty string if the file is missing.
fn memory_bytes(read: impl Fn(&Path) -> String) -> Option<u64> {
    let total = |line: &str| line.strip_prefix("MemTotal:")?.strip_suffix("kB")?.trim().parse::<u64>().ok();
    let physical = read("/proc/meminfo".as_ref()).lines().find_map(total).map(|kib| kib << 10);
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
