//! What a durable `SET` costs each member, in counts that do not depend on the machine.
#![allow(unsafe_code, reason = "a counting allocator is one")]

use std::alloc::{GlobalAlloc, Layout, System};
use std::cell::Cell;

use triune_cache::internal::Batch;
use triune_cache::testing::{Durable, ReplyPolicy};

use crate::durable::{STAMP, batch};
use crate::request;

struct Counting;

thread_local! {
    /// Tests run concurrently, so each thread counts its own.
    static ALLOCATIONS: Cell<usize> = const { Cell::new(0) };
    static ALLOCATED_BYTES: Cell<usize> = const { Cell::new(0) };
    static FREED_BYTES: Cell<usize> = const { Cell::new(0) };
}

/// The bytes that this thread has ever allocated.
pub(crate) fn allocated_bytes() -> usize {
    ALLOCATED_BYTES.get()
}

/// The bytes that this thread has allocated and not freed. Only differences have a meaning.
pub(crate) fn live_bytes() -> usize {
    ALLOCATED_BYTES.get().wrapping_sub(FREED_BYTES.get())
}

/// What mimalloc takes for an allocation: a multiple of 16 bytes, and one of four sizes for each power of two.
fn size_class(size: usize) -> usize {
    size.next_multiple_of((size.next_power_of_two() / 8).max(16))
}

// SAFETY: every call goes to the system allocator unchanged.
unsafe impl GlobalAlloc for Counting {
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        ALLOCATIONS.set(ALLOCATIONS.get() + 1);
        ALLOCATED_BYTES.set(ALLOCATED_BYTES.get() + size_class(layout.size()));
        // SAFETY: the caller keeps `alloc`'s contract.
        unsafe { System.alloc(layout) }
    }

    unsafe fn realloc(&self, at: *mut u8, layout: Layout, size: usize) -> *mut u8 {
        ALLOCATIONS.set(ALLOCATIONS.get() + 1);
        ALLOCATED_BYTES.set(ALLOCATED_BYTES.get() + size_class(size));
        FREED_BYTES.set(FREED_BYTES.get() + size_class(layout.size()));
        // SAFETY: the caller keeps `realloc`'s contract.
        unsafe { System.realloc(at, layout, size) }
    }

    unsafe fn dealloc(&self, at: *mut u8, layout: Layout) {
        FREED_BYTES.set(FREED_BYTES.get() + size_class(layout.size()));
        // SAFETY: the caller keeps `dealloc`'s contract.
        unsafe { System.dealloc(at, layout) }
    }
}

#[global_allocator]
static ALLOCATOR: Counting = Counting;

#[test]
fn a_set_of_64_bytes_takes_few_allocations_and_one_short_row() {
    const KEYS: usize = 10_000;
    let set = |n| request(&[b"SET".to_vec(), format!("key:{n:012}").into_bytes(), vec![b'x'; 64]]);
    let pipeline = |first| Batch { commands: (first..first + 100).flat_map(set).collect(), ..batch("") };
    let mut state = Durable::default();
    let batches = (0..KEYS).step_by(100).map(pipeline).collect::<Vec<_>>();
    // An overwrite copies the key's name for tracking clients and for a notification. A new key also needs its entry,
    // and has a second notification.
    for allocations_per_key in [4, 2] {
        let before = ALLOCATIONS.get();
        let mut bytes = 0;
        for batch in &batches {
            state.apply(batch, STAMP, ReplyPolicy::Collect);
            state.take_changes(None);
        }
        state.take_rows(|key, value| bytes += key.len() + value.unwrap().len());
        let allocations = ALLOCATIONS.get() - before;
        assert!(allocations <= KEYS * allocations_per_key + KEYS / 2, "{allocations} allocations");
        assert!(bytes <= KEYS * 100, "{bytes} bytes");
    }
}
