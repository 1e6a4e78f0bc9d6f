//! The binary's allocator. It counts the allocated bytes, by which a member detects that deletions have freed memory.

#[cfg(feature = "mimalloc")]
#[expect(unsafe_code, reason = "a global allocator is an unsafe trait")]
pub(crate) mod mimalloc;

#[cfg(not(feature = "mimalloc"))]
use std::alloc::System as Inner;

use triune_member::host::CountingAllocator;

#[cfg(feature = "mimalloc")]
use self::mimalloc::Mimalloc as Inner;

#[global_allocator]
static ALLOCATOR: CountingAllocator<Inner> = CountingAllocator(Inner);
