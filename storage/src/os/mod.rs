//! The file system calls that only Linux has, and their substitutes on other systems.
//!
//! `RUSTFLAGS="--cfg triune_portable"` selects the substitutes on Linux too, so that they can be tested there.

#[cfg(all(target_os = "linux", not(triune_portable)))]
mod linux;
#[cfg(any(not(target_os = "linux"), triune_portable))]
mod portable;

#[cfg(all(target_os = "linux", not(triune_portable)))]
pub(crate) use self::linux::{disable_copy_on_write, fallocate, is_xfs, reopen_direct, sync_file_range};
#[cfg(any(not(target_os = "linux"), triune_portable))]
pub(crate) use self::portable::{disable_copy_on_write, fallocate, is_xfs, reopen_direct, sync_file_range};
