//! Lets a member see that deletions have freed memory, although allocators keep freed memory resident.

#![expect(unsafe_code, reason = "a global allocator is an unsafe trait, and rustix does not wrap `malloc_trim`")]

use std::alloc::{GlobalAlloc, Layout};
use std::time::Duration;

use tokio::time::{Instant, sleep};

use super::memory::{ALLOCATED, measure};
use crate::limits::memory::MemoryBudget;

/// Wraps the application's global allocator, and counts its bytes for the [memory budget](crate::limits::memory).
///
/// It is optional. Without it, a member rejects writes later, and accepts them again only when whole pages are free.
///
/// ```
/// use std::alloc::System;
/// use triune_member::host::CountingAllocator;
///
/// #[global_allocator]
/// static ALLOCATOR: CountingAllocator<System> = CountingAllocator(System);
/// # fn main() {}
/// ```
#[derive(Debug)]
pub struct CountingAllocator<A>(pub A);

// SAFETY: each method passes its arguments to the same method of `A`, and returns that result. A failed allocation
// is counted too, because it ends the process.
unsafe impl<A: GlobalAlloc> GlobalAlloc for CountingAllocator<A> {
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        ALLOCATED.add(block_bytes(layout.size()));
        // SAFETY: the caller upholds the same contract.
        unsafe { self.0.alloc(layout) }
    }

    unsafe fn alloc_zeroed(&self, layout: Layout) -> *mut u8 {
        ALLOCATED.add(block_bytes(layout.size()));
        // SAFETY: the caller upholds the same contract.
        unsafe { self.0.alloc_zeroed(layout) }
    }

    unsafe fn realloc(&self, block: *mut u8, layout: Layout, new_size: usize) -> *mut u8 {
        ALLOCATED.add(block_bytes(new_size).wrapping_sub(block_bytes(layout.size())));
        // SAFETY: the caller upholds the same contract.
        unsafe { self.0.realloc(block, layout, new_size) }
    }

    unsafe fn dealloc(&self, block: *mut u8, layout: Layout) {
        ALLOCATED.add(block_bytes(layout.size()).wrapping_neg());
        // SAFETY: the caller upholds the same contract.
        unsafe { self.0.dealloc(block, layout) }
    }
}

/// Rounds a size up as allocators do. For small keys, that is a good part of their memory.
#[inline]
const fn block_bytes(size: usize) -> isize {
    ((size + 15) & !15).cast_signed()
}

/// Returns free pages to the system whenever the process is short of memory, until it is dropped.
///
/// By itself, glibc shrinks a heap only at its end. One live block there would keep the member short forever.
pub(super) async fn trim_while_short(budget: MemoryBudget) {
    loop {
        let began = Instant::now();
        if !measure(budget).fits(budget) {
            let _cancelled = tokio::task::spawn_blocking(trim).await;
        }
        // A trim blocks the threads that allocate, so it gets a small share of the time.
        sleep((began.elapsed() * 20).clamp(TRIM_PAUSE_MIN, TRIM_PAUSE_MAX)).await;
    }
}

fn trim() {
    #[cfg(target_env = "gnu")]
    malloc_trim(0);
}

// SAFETY: this is its signature in malloc.h. It is thread safe, and accepts any argument.
#[cfg(target_env = "gnu")]
unsafe extern "C" {
    safe fn malloc_trim(pad: usize) -> std::ffi::c_int;
}

const TRIM_PAUSE_MIN: Duration = Duration::from_secs(1);
const TRIM_PAUSE_MAX: Duration = Duration::from_secs(30);

#[cfg(test)]
#[cfg(target_env = "gnu")]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_shortage_releases_the_free_pages_between_live_blocks() {
        // Concurrent tests allocate too, so this one runs itself in a process of its own.
        if !std::env::args().any(|arg| arg == "--exact") {
            let mut alone = std::process::Command::new(std::env::current_exe().unwrap());
            let name = "host::allocator::tests::a_shortage_releases_the_free_pages_between_live_blocks";
            let output = String::from_utf8(alone.args(["--exact", name]).output().unwrap().stdout).unwrap();
            assert!(output.contains(" 1 passed"), "{output}");
            return;
        }
        let budget = MemoryBudget(1);
        let blocks = std::hint::black_box(vec![vec![1_u8; 32 << 10]; 4096]);
        let _live = std::hint::black_box(Vec::from_iter(blocks.into_iter().step_by(16)));
        let before = measure(budget).resident_bytes;
        // The paused clock does not advance during a blocking task.
        tokio::time::timeout(TRIM_PAUSE_MIN / 2, trim_while_short(budget)).await.unwrap_err();
        assert!(measure(budget).resident_bytes + (64 << 20) < before);
    }
}
