//! Asks the kernel of macOS for memory sizes.

use std::mem::MaybeUninit;

pub(super) const DESCRIPTORS_DIR: &str = "/dev/fd";

/// Returns the physical footprint, which Activity Monitor shows. The resident size would include pages that the allocator
/// has released, and omit compressed ones.
pub(super) fn resident_bytes() -> Option<u64> {
    let mut usage = MaybeUninit::<libc::rusage_info_v0>::zeroed();
    // SAFETY: the buffer has the type of this version. Despite its declaration, the parameter is the buffer's address.
    let status = unsafe { libc::proc_pid_rusage(libc::getpid(), libc::RUSAGE_INFO_V0, usage.as_mut_ptr().cast()) };
    // SAFETY: it consists of integers, and was zeroed.
    let usage = unsafe { usage.assume_init() };
    (status == 0).then_some(usage.ri_phys_footprint)
}

pub(super) fn machine_bytes() -> Option<u64> {
    // SAFETY: the call takes no pointer.
    let sysconf = |name| u64::try_from(unsafe { libc::sysconf(name) }).ok();
    Some(sysconf(libc::_SC_PHYS_PAGES)? * sysconf(libc::_SC_PAGESIZE)?)
}

pub(super) fn memory_limit() -> Option<u64> {
    machine_bytes()
}
