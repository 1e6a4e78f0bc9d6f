//! The `triune` binary: parses the command line and runs what it asks for.

use std::process::ExitCode;

fn main() -> ExitCode {
    #[cfg(feature = "mimalloc")]
    allocator::purge_regularly();
    #[cfg(all(target_env = "gnu", target_feature = "crt-static"))]
    use_builtin_resolver();
    triune_node::main()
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

#[cfg(feature = "mimalloc")]
#[expect(unsafe_code, reason = "the crate `mimalloc` does not wrap `mi_collect`")]
mod allocator {
    use std::thread;
    use std::time::Duration;

    #[global_allocator]
    static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

    // SAFETY: this is its signature in mimalloc.h, and any thread may call it at any time.
    unsafe extern "C" {
        safe fn mi_collect(force: bool);
    }

    /// Starts a thread that returns free memory to the system each second.
    ///
    /// By itself, mimalloc returns free memory to the system only when more is freed. After a burst of writes, an idle member
    /// would keep tens of megabytes.
    pub(super) fn purge_regularly() {
        let purge = || loop {
            thread::sleep(Duration::from_secs(1));
            // `mi_collect` does nothing on a thread that has never allocated.
            drop(std::hint::black_box(Box::new(0_u8)));
            mi_collect(false);
        };
        let _only_saves_memory = thread::Builder::new().name("purge".into()).spawn(purge);
    }
}
