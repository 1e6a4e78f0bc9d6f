//! Determines the process's memory limit, and reports its memory usage to the member.
//!
//! The member's core decides from these reports which writes to reject. See [`crate::memory`].

use std::path::Path;
use std::sync::atomic::{AtomicIsize, Ordering};
use std::time::Duration;

use tokio::time::{Instant, sleep};

use super::port::MemberPort;
use crate::api::Request;
use crate::handle::Port as _;
use crate::memory::{MemoryBudget, MemoryUse};

/// The bytes that the process has allocated. An application's global allocator keeps it up to date.
///
/// Without that, the member uses its resident memory alone, and a shortage ends only when whole pages are free.
pub static ALLOCATED: AllocationCounter = AllocationCounter([const { Shard(AtomicIsize::new(0)) }; SHARDS]);

/// A sum that many threads change without contending for one cache line. See [`ALLOCATED`].
#[derive(Debug)]
pub struct AllocationCounter([Shard; SHARDS]);

#[derive(Debug)]
#[repr(align(128))]
struct Shard(AtomicIsize);

impl AllocationCounter {
    /// Counts an allocation, or a release if `bytes` is negative. It does not allocate.
    #[inline]
    pub fn add(&self, bytes: isize) {
        // The address of a local variable distinguishes threads, even while their thread-local storage is destroyed.
        let stack = (&raw const bytes).addr() >> 20;
        if let Some(shard) = self.0.get(stack % SHARDS) {
            shard.0.fetch_add(bytes, Ordering::Relaxed);
        }
    }

    fn total(&self) -> u64 {
        // One thread may free what another has allocated, so a single shard can have any value, and can wrap.
        let sum = self.0.iter().fold(0_isize, |sum, shard| sum.wrapping_add(shard.0.load(Ordering::Relaxed)));
        sum.try_into().unwrap_or(0)
    }
}

/// Returns the machine's memory, or the limit of this process's control group if that is lower. Without `/proc`, it
/// returns [`MemoryBudget::AMPLE`].
pub fn available_memory() -> MemoryBudget {
    lowest_limit(read).map_or(MemoryBudget::AMPLE, MemoryBudget)
}

/// Reports the use of memory until it is dropped: each second, and whenever it has changed noticeably.
pub(super) async fn run(budget: MemoryBudget, port: MemberPort) {
    let mut reported: Option<(MemoryUse, Instant)> = None;
    loop {
        let used = measure(budget);
        let is_due = reported.is_none_or(|(last, at)| {
            let change = last.allocated_bytes.abs_diff(used.allocated_bytes);
            let change = change.max(last.resident_bytes.abs_diff(used.resident_bytes));
            change > budget.0 / 256 || at.elapsed() >= REPORT_EVERY
        });
        // A report that a busy member rejects is retried in the next round.
        if is_due && port.request(Request::Memory(used)).is_ok() {
            reported = Some((used, Instant::now()));
        }
        sleep(MEASURE_EVERY).await;
    }
}

/// Measures the process. The kernel reads its counters, so this does not block.
pub(super) fn measure(budget: MemoryBudget) -> MemoryUse {
    let resident_bytes = size_after("VmRSS:", &read("/proc/self/status".as_ref())).unwrap_or(0);
    MemoryUse { budget, allocated_bytes: ALLOCATED.total(), resident_bytes }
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

/// A prime, because the stacks of threads lie at equal distances.
const SHARDS: usize = 61;
/// Clients can add tens of megabytes in this time.
const MEASURE_EVERY: Duration = Duration::from_millis(50);
const REPORT_EVERY: Duration = Duration::from_secs(1);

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
