//! The binary's allocator. It counts the allocated bytes, by which a member detects that deletions have freed memory.

#![expect(unsafe_code, reason = "a global allocator is an unsafe trait; this one counts and forwards")]

#[cfg(feature = "mimalloc")]
pub(crate) mod mimalloc;

#[cfg(not(feature = "mimalloc"))]
use std::alloc::System as Inner;
use std::alloc::{GlobalAlloc, Layout};

use triune_member::host::ALLOCATED;

#[cfg(feature = "mimalloc")]
use self::mimalloc::Mimalloc as Inner;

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
