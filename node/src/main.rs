//! The `triune` binary: parses the command line and runs what it asks for.

mod allocator;

use std::process::ExitCode;

fn main() -> ExitCode {
    #[cfg(feature = "mimalloc")]
    allocator::mimalloc::purge_regularly();
    #[cfg(all(target_env = "gnu", target_feature = "crt-static"))]
    use_builtin_resolver();
    triune_node::internal::main()
}

/// Makes name lookups use only `/etc/hosts` and DNS. A static glibc would load the modules that /etc/nsswitch.conf names, and those of another glibc can crash it.
#[cfg(all(target_env = "gnu", target_feature = "crt-static"))]
#[expect(unsafe_code, reason = "no crate wraps this function")]
fn use_builtin_resolver() {
    use std::ffi::{c_char, c_int};
    unsafe extern "C" {
        fn __nss_configure_lookup(database: *const c_char, services: *const c_char) -> c_int;
    }
    // SAFETY: this is its signature in nss.h, both strings are static, and no other thread resolves a name yet.
    unsafe { __nss_configure_lookup(c"hosts".as_ptr(), c"files dns".as_ptr()) };
}
