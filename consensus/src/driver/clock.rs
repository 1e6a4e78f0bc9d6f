//! A monotonic clock that advances while the machine is suspended, which [`std::time::Instant`] does not.

use triune_transport::Nanos;

/// Returns the time since the machine started, including suspends, so that a lease cannot outlast one.
pub fn boot_time() -> Nanos {
    let now = read_clock();
    let seconds = u64::try_from(now.tv_sec).unwrap_or(0);
    let nanos = u64::try_from(now.tv_nsec).unwrap_or(0);
    Nanos::from_secs(seconds).after(Nanos(nanos))
}

#[cfg(not(target_os = "macos"))]
fn read_clock() -> rustix::time::Timespec {
    rustix::time::clock_gettime(rustix::time::ClockId::Boottime)
}

/// On macOS, `CLOCK_MONOTONIC` counts sleep too, but it is derived from the system clock and can go back.
#[cfg(target_os = "macos")]
#[expect(unsafe_code, reason = "rustix lacks this clock on macOS")]
fn read_clock() -> libc::timespec {
    let mut now = libc::timespec { tv_sec: 0, tv_nsec: 0 };
    // SAFETY: the pointer is valid for writing one `timespec`, and the call does not keep it.
    let status = unsafe { libc::clock_gettime(libc::CLOCK_MONOTONIC_RAW, &raw mut now) };
    assert_eq!(status, 0, "macOS has this clock since 10.12");
    now
}
