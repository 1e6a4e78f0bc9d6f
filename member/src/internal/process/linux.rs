//! Reads memory sizes from `/proc` and from control groups.

use std::path::Path;

pub(super) const DESCRIPTORS_DIR: &str = "/proc/self/fd";

pub(super) fn resident_bytes() -> Option<u64> {
    size_after("VmRSS:", &read("/proc/self/status".as_ref()))
}

pub(super) fn machine_bytes() -> Option<u64> {
    size_after("MemTotal:", &read("/proc/meminfo".as_ref()))
}

pub(super) fn memory_limit() -> Option<u64> {
    lowest_limit(read)
}

fn read(path: &Path) -> String {
    std::fs::read_to_string(path).unwrap_or_default()
}

/// The bytes in the line `LABEL 123 kB` of `text`.
fn size_after(label: &str, text: &str) -> Option<u64> {
    let kib = |line: &str| line.strip_prefix(label)?.strip_suffix("kB")?.trim().parse::<u64>().ok();
    text.lines().find_map(kib).map(|kib| kib << 10)
}

/// `read` returns the text of a file, or an empty string if the file is missing.
fn lowest_limit(read: impl Fn(&Path) -> String) -> Option<u64> {
    let physical = size_after("MemTotal:", &read("/proc/meminfo".as_ref()));
    read("/proc/self/cgroup".as_ref()).lines().filter_map(|line| cgroup_limit(line, &read)).chain(physical).min()
}

/// The memory limit for one line of `/proc/self/cgroup`, in version 1 or 2. See cgroups(7).
fn cgroup_limit(line: &str, read: impl Fn(&Path) -> String) -> Option<u64> {
    let (controllers, group) = line.split_once(':')?.1.split_once(":/")?;
    let (root, files): (_, &[&str]) = match controllers {
        // Above `memory.high`, the kernel slows the process almost to a halt.
        "" => ("/sys/fs/cgroup", &["memory.max", "memory.high"]),
        _ if controllers.split(',').any(|name| name == "memory") => {
            ("/sys/fs/cgroup/memory", &["memory.limit_in_bytes"])
        }
        _ => return None,
    };
    // The limits of all parent groups apply too. A container often sees its own group as the root.
    let directories = Path::new(group).ancestors().map(|group| Path::new(root).join(group));
    let paths = directories.flat_map(|directory| files.iter().map(move |file| directory.join(file)));
    paths.filter_map(|path| read(&path).trim().parse::<u64>().ok()).min()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn memory(cgroup: &str, limits: &[(&str, &str)]) -> Option<u64> {
        let files = [&[("/proc/meminfo", "MemTotal:   8 kB\n"), ("/proc/self/cgroup", cgroup)], limits].concat();
        lowest_limit(|path| files.iter().find(|file| Path::new(file.0) == path).map_or("", |file| file.1).to_owned())
    }

    #[test]
    fn the_lowest_of_physical_memory_and_all_enclosing_cgroups_counts() {
        assert_eq!(memory("0::/", &[("/sys/fs/cgroup/memory.max", "99999\n")]), Some(8192));
        let nested = [("/sys/fs/cgroup/a/b/memory.max", "max\n"), ("/sys/fs/cgroup/a/memory.max", "500\n")];
        assert_eq!(memory("0::/a/b", &nested), Some(500));
        assert_eq!(memory("0::/a", &[("/sys/fs/cgroup/a/memory.high", "400\n")]), Some(400));
        let container = [("/sys/fs/cgroup/memory/memory.limit_in_bytes", "700\n")];
        assert_eq!(memory("5:cpu:/x\n4:memory:/docker/x", &container), Some(700));
        assert_eq!(memory("4:hugetlb,memory:/", &container), Some(700));
        assert_eq!(lowest_limit(|_| String::new()), None);
    }
}
