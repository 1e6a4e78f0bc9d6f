//! The allocation caps, and the global allocator that measures each thread's peak heap use.

#![allow(unsafe_code, reason = "a global allocator is an unsafe trait; this one counts and forwards")]

use std::alloc::{GlobalAlloc, Layout, System};
use std::cell::Cell;

/// A decoder may hold at most `factor * input length + constant` bytes at any time.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Cap {
    factor: usize,
    constant: usize,
}

impl Cap {
    /// Our own binary formats.
    pub(crate) const BINARY: Self = Self { factor: 16, constant: 4 << 10 };
    /// The same with fixed buffers: a connection's read buffer, or the files of an in-memory disk.
    pub(crate) const BUFFERED: Self = Self { factor: 16, constant: 192 << 10 };
    /// Recovery, which decodes records and also builds the maps and indexes of a running machine.
    pub(crate) const RECOVERY: Self = Self { factor: 64, constant: 32 << 10 };
    /// Protobuf with repeated fields. An empty element takes 2 bytes on the wire. A transaction's operation takes 128
    /// bytes in memory, and a vector starts with space for four.
    pub(crate) const REPEATED: Self = Self { factor: 256, constant: 4 << 10 };
    /// A compressed record batch: the limit of its records in a vector that doubles, and the codec's buffers.
    pub(crate) const INFLATED: Self = Self { factor: 16, constant: 4 * triune_mq::testing::INFLATED_BYTES_MAX };
    /// A restore: such protobuf in users and roles, and the buffers for reading a file.
    pub(crate) const RESTORE: Self = Self { factor: 256, constant: 192 << 10 };

    /// Runs `decode` and panics if it exceeded the cap for an input of `len` bytes.
    #[track_caller]
    pub(crate) fn check<T>(self, len: usize, decode: impl FnOnce() -> T) -> T {
        let before = LIVE.get();
        PEAK.set(before);
        let decoded = decode();
        let held = PEAK.get().abs_diff(before);
        assert!(held <= self.factor * len + self.constant, "{held} bytes for an input of {len} exceed {self:?}");
        decoded
    }
}

struct Counting;

#[global_allocator]
static ALLOCATOR: Counting = Counting;

thread_local! {
    // Signed, because a thread can free what another one allocated.
    static LIVE: Cell<isize> = const { Cell::new(0) };
    static PEAK: Cell<isize> = const { Cell::new(0) };
}

fn count(bytes: isize) {
    let live = LIVE.get().saturating_add(bytes);
    LIVE.set(live);
    PEAK.set(PEAK.get().max(live));
}

// SAFETY: every call is forwarded unchanged to the system allocator. Counting neither allocates nor panics: the cells
// are const-initialised and have no destructor.
unsafe impl GlobalAlloc for Counting {
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        count(layout.size().cast_signed());
        unsafe { System.alloc(layout) }
    }

    unsafe fn dealloc(&self, at: *mut u8, layout: Layout) {
        count(-layout.size().cast_signed());
        unsafe { System.dealloc(at, layout) }
    }

    unsafe fn realloc(&self, at: *mut u8, layout: Layout, size: usize) -> *mut u8 {
        count(size.cast_signed() - layout.size().cast_signed());
        unsafe { System.realloc(at, layout, size) }
    }
}
