//! The CPU time, memory and open files of this process, on Linux and macOS.
//!
//! A figure is `None` if the system does not report it, as in a sandbox without `/proc`.

#![expect(unsafe_code, reason = "rustix does not wrap these calls")]

#[cfg(not(target_os = "macos"))]
mod linux;
#[cfg(target_os = "macos")]
mod macos;

use std::mem::MaybeUninit;
use std::time::Duration;

use parking_lot::Mutex;

#[cfg(not(target_os = "macos"))]
use self::linux as os;
#[cfg(target_os = "macos")]
use self::macos as os;

/// The CPU time of all threads since the process started.
#[derive(Clone, Copy, Debug, Default)]
pub struct CpuTime {
    /// The time outside the kernel.
    pub user: Duration,
    /// The time in the kernel.
    pub system: Duration,
}

impl CpuTime {
    /// Returns the sum of user and system time.
    pub fn total(self) -> Duration {
        self.user + self.system
    }
}

/// Returns the CPU time of this process, without that of its children.
pub fn cpu_time() -> Option<CpuTime> {
    let mut usage = MaybeUninit::<libc::rusage>::zeroed();
    // SAFETY: the pointer is valid for a write of this type.
    let status = unsafe { libc::getrusage(libc::RUSAGE_SELF, usage.as_mut_ptr()) };
    // SAFETY: it consists of integers, and was zeroed.
    let usage = unsafe { usage.assume_init() };
    let duration = |time: libc::timeval| Duration::new(time.tv_sec as u64, time.tv_usec as u32 * 1000);
    (status == 0).then(|| CpuTime { user: duration(usage.ru_utime), system: duration(usage.ru_stime) })
}

/// Returns the physical memory that this process uses.
pub fn resident_bytes() -> Option<u64> {
    os::resident_bytes()
}

/// Returns the physical memory of the machine, regardless of control groups.
pub fn machine_bytes() -> Option<u64> {
    os::machine_bytes()
}

/// Returns the machine's memory, or the limit of this process's control group if that is lower.
pub(crate) fn memory_limit() -> Option<u64> {
    os::memory_limit()
}

/// Counts the open file descriptors, in time proportional to their number.
pub fn open_files() -> Option<usize> {
    std::fs::read_dir(os::DESCRIPTORS_DIR).ok().map(Iterator::count)
}

/// Returns the soft limit on open file descriptors, if there is one.
pub fn open_files_max() -> Option<u64> {
    rlimit::Resource::NOFILE.get_soft().ok().filter(|&limit| limit != rlimit::INFINITY)
}

/// Raises the soft limit on open file descriptors to `wanted`, or as far as the system allows. It never lowers it.
pub fn raise_open_files_max(wanted: u64) {
    // The limit is read and then written, so a concurrent call for fewer files could lower it again.
    static ONE_AT_A_TIME: Mutex<()> = Mutex::new(());
    let _turn = ONE_AT_A_TIME.lock();
    // macOS reports an unlimited hard limit, but has a second one, `kern.maxfilesperproc`. This call respects both.
    if let Err(error) = rlimit::increase_nofile_limit(wanted) {
        tracing::warn!(%error, "cannot raise the limit on open files");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn memory_is_reported_in_bytes() {
        let used = std::hint::black_box(vec![1_u8; 16 << 20]);
        let resident = resident_bytes().unwrap();
        assert!(resident >= used.len() as u64);
        assert!((resident..=machine_bytes().unwrap()).contains(&memory_limit().unwrap()));
    }

    #[test]
    fn cpu_time_advances() {
        let before = cpu_time().unwrap().total();
        assert!((0..10_000_000).any(|_| cpu_time().unwrap().total() > before));
    }

    #[test]
    fn open_files_are_counted_and_their_limit_is_never_lowered() {
        let limit = open_files_max();
        raise_open_files_max(1);
        assert!(open_files_max() >= limit);

        let files = Vec::from_iter((0..20).map(|_| std::fs::File::open("/dev/null").unwrap()));
        assert!(open_files().unwrap() >= files.len());
    }
}
