//! The binary's allocator. It counts the allocated bytes, by which a member sees that deletions have made room.

#![expect(unsafe_code, reason = "a global allocator is an unsafe trait; this one counts and forwards")]

#[cfg(not(feature = "mimalloc"))]
use std::alloc::System as Inner;
use std::alloc::{GlobalAlloc, Layout};

#[cfg(feature = "mimalloc")]
use mimalloc::MiMalloc as Inner;
use triune_member::host::ALLOCATED;

struct Counting;

#[global_allocator]
static ALLOCATOR: Counting = Counting;

// SAFETY: each method passes its arguments to the same method of `Inner`, and returns that result. A failed allocation
// is counted too, because it ends the process.
unsafe impl GlobalAlloc for Counting {
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        ALLOCATED.add(block_bytes(layout.size()));
        // SAFETY: the caller upholds the same contract.
        unsafe { Inner.alloc(layout) }
    }

    unsafe fn alloc_zeroed(&self, layout: Layout) -> *mut u8 {
        ALLOCATED.add(block_bytes(layout.size()));
        // SAFETY: the caller upholds the same contract.
        unsafe { Inner.alloc_zeroed(layout) }
    }

    unsafe fn realloc(&self, block: *mut u8, layout: Layout, new_size: usize) -> *mut u8 {
        ALLOCATED.add(block_bytes(new_size).wrapping_sub(block_bytes(layout.size())));
        // SAFETY: the caller upholds the same contract.
        unsafe { Inner.realloc(block, layout, new_size) }
    }

    unsafe fn dealloc(&self, block: *mut u8, layout: Layout) {
        ALLOCATED.add(block_bytes(layout.size()).wrapping_neg());
        // SAFETY: the caller upholds the same contract.
        unsafe { Inner.dealloc(block, layout) }
    }
}

/// Rounds a size up as allocators do. For small keys, that is a good part of their memory.
const fn block_bytes(size: usize) -> isize {
    ((size + 15) & !15).cast_signed()
}

/// Starts a thread that returns free memory to the system each second.
///
/// By itself, mimalloc returns free memory to the system only when more is freed. After a burst of writes, an idle member
/// would keep tens of megabytes.
#[cfg(feature = "mimalloc")]
pub(crate) fn purge_regularly() {
    use std::thread;
    use std::time::Duration;

    // SAFETY: this is its signature in mimalloc.h, and any thread may call it at any time.
    unsafe extern "C" {
        safe fn mi_collect(force: bool);
    }
    let purge = || loop {
        thread::sleep(Duration::from_secs(1));
        // `mi_collect` does nothing on a thread that has never allocated.
        drop(std::hint::black_box(Box::new(0_u8)));
        mi_collect(false);
    };
    let _only_saves_memory = thread::Builder::new().name("purge".into()).spawn(purge);
}
