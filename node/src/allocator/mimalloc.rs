//! mimalloc, with three changes that keep the resident memory close to the allocated memory.
//!
//! 1. A block gets the smallest size class that fits. The `mimalloc` crate passes an alignment with every request, and
//!    mimalloc then adds padding to align the block unless its class is a power of two. A box of 48 bytes would
//!    take 64.
//! 2. An idle member returns its free memory to the system. mimalloc looks for free pages only in a thread that
//!    allocates heavily, and only among that thread's own pages. So a timer starts rounds, in each of which every
//!    thread that allocates at all collects once.
//! 3. On Linux, a round also returns the tail of each page of a thread: the part that has not been cut into blocks yet.
//!    mimalloc builds a page from memory that was freed a moment ago, so the tail is often resident. Without this, a
//!    single lasting block of 100 KiB can hold a whole page of 4 MiB.

use std::alloc::{GlobalAlloc, Layout};
use std::cell::Cell;
use std::ffi::{c_int, c_void};
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;
use std::{ptr, thread};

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

/// Releases this thread's empty pages and the tails of its other pages. Also returns the empty pages of any thread to
/// the system, if they are unused for a second.
#[cold]
fn collect() {
    COLLECTED_ROUND.set(ROUND.load(Ordering::Relaxed));
    mi_collect(/* force */ false);
    // Elsewhere `MADV_DONTNEED` is only a hint, and frees nothing.
    if !cfg!(target_os = "linux") {
        return;
    }
    // SAFETY: these are this thread's own pages. No other thread cuts blocks from them, and the visitor does not allocate.
    unsafe {
        mi_theap_visit_blocks(mi_theap_get_default(), /* visit_blocks */ false, release_tail, ptr::null_mut())
    };
}

/// Returns the tail of a page to the system. It stays mapped, so mimalloc can use it later. The result continues the visit.
///
/// # Safety
///
/// The tail must hold no data, and nothing may write to it during the call.
unsafe extern "C" fn release_tail(_: *const c_void, page: &Page, _: *mut c_void, _: usize, _: *mut c_void) -> bool {
    // Both ends are rounded inwards, because the system's pages at the ends also hold other data.
    let unit = getpagesize() as usize;
    let start = (page.blocks.addr() + page.cut_bytes).next_multiple_of(unit);
    let end = (page.blocks.addr() + page.bytes) / unit * unit;
    if start < end {
        // SAFETY: the range lies within the tail. If the call fails, the memory only stays resident.
        unsafe { madvise(page.blocks.with_addr(start), end - start, MADV_DONTNEED) };
    }
    true
}

/// The first fields of `mi_heap_area_t`, which describes a page.
#[repr(C)]
struct Page {
    blocks: *mut c_void,
    /// The space for blocks. mimalloc calls it `reserved`.
    bytes: usize,
    /// The part that has been cut into blocks, used or free. mimalloc calls it `committed`.
    cut_bytes: usize,
}

/// `mi_block_visit_fun`. It gets the heap, the page, a block, the size of a block, and the caller's argument.
type Visitor = unsafe extern "C" fn(*const c_void, &Page, *mut c_void, usize, *mut c_void) -> bool;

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
    safe fn mi_theap_get_default() -> *mut c_void;
    fn mi_theap_visit_blocks(heap: *const c_void, visit_blocks: bool, visitor: Visitor, argument: *mut c_void) -> bool;
}

// SAFETY: these are the signatures in unistd.h and sys/mman.h.
unsafe extern "C" {
    safe fn getpagesize() -> c_int;
    fn madvise(start: *mut c_void, bytes: usize, advice: c_int) -> c_int;
}

/// It has this value on Linux, macOS and the BSDs.
const MADV_DONTNEED: c_int = 4;
/// Every block of mimalloc is aligned to a word.
const BLOCK_ALIGN_MIN: usize = size_of::<usize>();
/// A thread keeps the last large page of a size class for four rounds after it has become empty.
const ROUND_EVERY: Duration = Duration::from_millis(250);

#[cfg(all(test, target_os = "linux"))]
mod tests {
    use super::*;

    #[test]
    fn only_whole_system_pages_within_the_tail_are_released() {
        let unit = getpagesize() as usize;
        let mut memory = vec![1_u8; 9 * unit];
        let aligned = memory.as_ptr().align_offset(unit);
        let page =
            Page { blocks: memory.as_mut_ptr().wrapping_add(aligned + 1).cast(), bytes: 6 * unit, cut_bytes: unit };
        // SAFETY: the page lies within `memory`, and any value is valid there.
        unsafe { release_tail(ptr::null(), &page, ptr::null_mut(), 0, ptr::null_mut()) };
        // Linux fills released memory with zeros.
        let zeros = memory.iter().enumerate().filter_map(|(at, byte)| (*byte == 0).then_some(at));
        assert!(zeros.eq(aligned + 2 * unit..aligned + 6 * unit));
    }

    #[test]
    fn a_round_leaves_the_blocks_in_use_alone() {
        let mut blocks = Vec::new();
        for len in [48, 3000, 20_000, 100_000, 600_000].repeat(10) {
            blocks.push(vec![1_u8; len]);
            collect();
        }
        assert!(blocks.iter().all(|block| !block.contains(&0)));
    }
}
