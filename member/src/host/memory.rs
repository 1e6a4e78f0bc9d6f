//! Determines the process's memory limit, and reports its memory usage to the member.
//!
//! The member's core decides from these reports which writes to reject. See [`crate::limits::memory`].

use std::sync::atomic::{AtomicIsize, Ordering};
use std::time::Duration;

use tokio::time::{Instant, sleep};

use super::port::MemberPort;
use crate::api::Request;
use crate::handle::{Port as _, ResponsePool};
use crate::internal::process;
use crate::limits::memory::{MemoryBudget, MemoryUse};

/// The bytes that the process has allocated. An application's global allocator keeps it up to date.
///
/// Without that, the member uses its resident memory alone, and a shortage ends only when whole pages are free.
pub static ALLOCATED: AllocationCounter = AllocationCounter([const { Shard(AtomicIsize::new(0)) }; SHARDS]);

/// A sum that many threads change without contending for one cache line. See [`ALLOCATED`].
#[derive(Debug)]
pub struct AllocationCounter([Shard; SHARDS]);

#[derive(Debug)]
#[repr(align(128))]
struct Shard(AtomicIsize);

impl AllocationCounter {
    /// Counts an allocation, or a release if `bytes` is negative. It does not allocate.
    #[inline]
    pub fn add(&self, bytes: isize) {
        // The address of a local variable distinguishes threads, even while their thread-local storage is destroyed.
        let stack = (&raw const bytes).addr() >> 20;
        if let Some(shard) = self.0.get(stack % SHARDS) {
            shard.0.fetch_add(bytes, Ordering::Relaxed);
        }
    }

    fn total(&self) -> u64 {
        // One thread may free what another has allocated, so a single shard can have any value, and can wrap.
        let sum = self.0.iter().fold(0_isize, |sum, shard| sum.wrapping_add(shard.0.load(Ordering::Relaxed)));
        sum.try_into().unwrap_or(0)
    }
}

/// Returns the machine's memory, or the limit of this process's control group if that is lower. If both are unknown,
/// it returns [`MemoryBudget::AMPLE`].
pub fn available_memory() -> MemoryBudget {
    process::memory_limit().map_or(MemoryBudget::AMPLE, MemoryBudget)
}

/// Reports the use of memory until it is dropped: each second, and whenever it has changed noticeably.
pub(super) async fn run(budget: MemoryBudget, responses: ResponsePool, port: MemberPort) {
    let mut reported: Option<(MemoryUse, Instant)> = None;
    loop {
        let mut used = measure(budget);
        // Responses have their own part of the budget, so they do not count as data.
        used.allocated_bytes = used.allocated_bytes.saturating_sub(responses.large_bytes() as u64);
        let is_due = reported.is_none_or(|(last, at)| {
            let change = last.allocated_bytes.abs_diff(used.allocated_bytes);
            let change = change.max(last.resident_bytes.abs_diff(used.resident_bytes));
            change > budget.0 / 256 || at.elapsed() >= REPORT_EVERY
        });
        // A report that a busy member rejects is retried in the next round.
        if is_due && port.request(Request::Memory(used)).is_ok() {
            reported = Some((used, Instant::now()));
        }
        sleep(MEASURE_EVERY).await;
    }
}

/// Measures the process. The kernel reads its counters, so this does not block.
pub(super) fn measure(budget: MemoryBudget) -> MemoryUse {
    let resident_bytes = process::resident_bytes().unwrap_or(0);
    MemoryUse { budget, allocated_bytes: ALLOCATED.total(), resident_bytes }
}

/// A prime, because the stacks of threads lie at equal distances.
const SHARDS: usize = 61;
/// Clients can add tens of megabytes in this time.
const MEASURE_EVERY: Duration = Duration::from_millis(50);
const REPORT_EVERY: Duration = Duration::from_secs(1);
