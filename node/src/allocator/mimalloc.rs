//! mimalloc, with two changes that keep the resident memory close to the allocated memory.
//!
//! 1. A block gets the smallest size class that fits. The `mimalloc` crate passes an alignment with every request, and
//!    mimalloc then adds padding to align the block unless its class is a power of two. A box of 48 bytes would
//!    take 64.
//! 2. An idle member returns its free memory to the system. mimalloc looks for free pages only in a thread that
//!    allocates heavily, and only among that thread's own pages. So a timer starts rounds, in each of which every
//!    thread that allocates at all collects once.

use std::alloc::{GlobalAlloc, Layout};
use std::cell::Cell;
use std::ffi::c_void;
use std::sync::atomic::{AtomicU32, Ordering};
use std::thread;
use std::time::Duration;

// It has the C functions that are declared below.
use libmimalloc_sys as _;
use mimalloc::MiMalloc;

pub(super) struct Mimalloc;

// SAFETY: every block comes from mimalloc, with the size and the alignment of its layout. mimalloc frees and resizes a
// block in the same way, whichever function has allocated it.
unsafe impl GlobalAlloc for Mimalloc {
    #[inline]
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        if COLLECTED_ROUND.get() != ROUND.load(Ordering::Relaxed) {
            collect();
        }
        if layout.align() <= BLOCK_ALIGN_MIN {
            return mi_malloc(layout.size()).cast();
        }
        // SAFETY: the caller upholds the same contract.
        unsafe { MiMalloc.alloc(layout) }
    }

    #[inline]
    unsafe fn alloc_zeroed(&self, layout: Layout) -> *mut u8 {
        if layout.align() <= BLOCK_ALIGN_MIN {
            return mi_zalloc(layout.size()).cast();
        }
        // SAFETY: the caller upholds the same contract.
        unsafe { MiMalloc.alloc_zeroed(layout) }
    }

    #[inline]
    unsafe fn realloc(&self, block: *mut u8, layout: Layout, new_size: usize) -> *mut u8 {
        // SAFETY: the caller upholds the same contract.
        unsafe { MiMalloc.realloc(block, layout, new_size) }
    }

    #[inline]
    unsafe fn dealloc(&self, block: *mut u8, layout: Layout) {
        // SAFETY: the caller upholds the same contract.
        unsafe { MiMalloc.dealloc(block, layout) }
    }
}

/// Starts the thread that begins the rounds.
pub(crate) fn purge_regularly() {
    let purge = || loop {
        thread::sleep(ROUND_EVERY);
        // This allocation collects. It comes first, so that the system calls that are due delay no other thread.
        drop(std::hint::black_box(Box::new(0_u8)));
        ROUND.fetch_add(1, Ordering::Relaxed);
    };
    let _only_saves_memory = thread::Builder::new().name("purge".into()).spawn(purge);
}

/// Releases this thread's empty pages. Also returns the empty pages of any thread to
/// the system, if they are unused for a second.
#[cold]
fn collect() {
    COLLECTED_ROUND.set(ROUND.load(Ordering::Relaxed));
    mi_collect(/* force */ false);
}

static ROUND: AtomicU32 = AtomicU32::new(0);

thread_local! {
    /// It has no destructor, so it never allocates and is usable while its thread ends.
    static COLLECTED_ROUND: Cell<u32> = const { Cell::new(0) };
}

// SAFETY: these are the signatures in mimalloc.h, and any thread may call the safe ones at any time.
unsafe extern "C" {
    safe fn mi_malloc(size: usize) -> *mut c_void;
    safe fn mi_zalloc(size: usize) -> *mut c_void;
    safe fn mi_collect(force: bool);
}

/// Every block of mimalloc is aligned to a word.
const BLOCK_ALIGN_MIN: usize = size_of::<usize>();
/// A thread keeps the last large page of a size class for four rounds after it has become empty.
const ROUND_EVERY: Duration = Duration::from_millis(250);
