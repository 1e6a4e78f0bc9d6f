//! The one budget for a member's memory, and the levels at which the member is short of it.
//!
//! ```text
//! 0                               5/8          13/16      budget
//! ├── data, caches and buffers ────┼─ responses ─┼──────────┤
//!                              allocated      resident
//! ```
//! A member is short if either measure reaches its threshold. Neither is sufficient alone. Deletions lower the
//! allocated bytes immediately, but may leave every page partly used, so that the resident bytes stay. New data of
//! another size cannot use those gaps, and only the resident bytes show that.
//!
//! The rest of the budget is for what cannot be rejected: the writes in progress, deletions and snapshots. With
//! 7/8 of the budget resident, that reserve is exhausted too.

use crate::limits::Usage;

/// The name of the budget in a configuration file, and among the limits.
pub const SETTING: &str = "node.memory_budget";

/// The bytes that the process may have resident.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct MemoryBudget(pub u64);

/// A measurement of the process's memory.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct MemoryUse {
    /// The process's memory budget.
    pub budget: MemoryBudget,
    /// The bytes that are allocated and not freed, or 0 if the allocator does not count them.
    pub allocated_bytes: u64,
    /// The bytes that the kernel counts as resident.
    pub resident_bytes: u64,
}

impl MemoryBudget {
    /// The budget from which caches, buffers and most limits have their full size.
    pub const AMPLE: Self = Self(4 << 30);

    /// Returns `full` if this budget reaches `full_at`, and proportionally less otherwise, but at least 1.
    pub fn scale(self, full: u64, full_at: Self) -> u64 {
        let scaled = u128::from(full) * u128::from(self.0.min(full_at.0)) / u128::from(full_at.0);
        (scaled as u64).max(1)
    }

    /// Returns the size of a cache or a buffer that has `full_bytes` with an [ample](Self::AMPLE) budget.
    pub fn buffer_bytes(self, full_bytes: usize) -> usize {
        self.scale(full_bytes as u64, Self::AMPLE) as usize
    }

    const fn allocated_bytes_max(self) -> u64 {
        self.0 / 8 * 5
    }

    const fn resident_bytes_max(self) -> u64 {
        self.0 / 16 * 13
    }
}

impl MemoryUse {
    /// Whether the member is short of memory. A shortage ends somewhat below the level at which it began. Otherwise it
    /// would flap with every buffer.
    pub(crate) const fn is_short(self, was_short: bool) -> bool {
        let margin = if was_short { self.budget.0 / 32 } else { 0 };
        self.allocated_bytes + margin >= self.budget.allocated_bytes_max()
            || self.resident_bytes + margin >= self.budget.resident_bytes_max()
    }

    /// Whether further entries could get the process killed. Like a shortage, this ends somewhat below its level.
    pub(crate) const fn is_exhausted(self, was_exhausted: bool) -> bool {
        let margin = if was_exhausted { self.budget.0 / 32 } else { 0 };
        self.resident_bytes + margin >= self.budget.0 / 8 * 7
    }

    /// The memory that further data can take before a shortage begins.
    pub(crate) fn spare_bytes(self) -> u64 {
        let allocated = self.budget.allocated_bytes_max().saturating_sub(self.allocated_bytes);
        allocated.min(self.budget.resident_bytes_max().saturating_sub(self.resident_bytes))
    }

    /// Whether this use would end a shortage at a member with that `budget`.
    pub(crate) const fn fits(self, budget: MemoryBudget) -> bool {
        !Self { budget, ..self }.is_short(true)
    }

    /// Whether a second copy of the member's state would fit in memory.
    pub(crate) const fn can_fit_copy(self) -> bool {
        // The allocated bytes are the better estimate of the state's size, if they are known.
        let copy_bytes = if self.allocated_bytes > 0 { self.allocated_bytes } else { self.resident_bytes };
        self.resident_bytes + copy_bytes < self.budget.allocated_bytes_max()
    }

    /// Records the measure that is nearer to its threshold, as the use of the limit [`SETTING`].
    pub(crate) fn record(self, usage: &mut Usage) {
        usage.record(SETTING, self.allocated_bytes, self.budget.allocated_bytes_max());
        usage.record(SETTING, self.resident_bytes, self.budget.resident_bytes_max());
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn of_1024(allocated_bytes: u64, resident_bytes: u64) -> MemoryUse {
        MemoryUse { budget: MemoryBudget(1_024), allocated_bytes, resident_bytes }
    }

    #[test]
    fn a_shortage_ends_after_deletions_that_free_no_page() {
        assert!(!of_1024(639, 700).is_short(false));
        assert!(of_1024(640, 700).is_short(false));
        assert!(of_1024(620, 700).is_short(true));
        assert!(!of_1024(600, 700).is_short(true));
    }

    #[test]
    fn gaps_that_new_data_cannot_use_count_too() {
        assert!(!of_1024(400, 831).is_short(false));
        assert!(of_1024(400, 832).is_short(false));
    }

    #[test]
    fn the_nearer_threshold_decides_what_is_spare() {
        let spare = [(600, 700), (400, 800), (700, 700)]
            .map(|(allocated, resident)| of_1024(allocated, resident).spare_bytes());
        assert_eq!(spare, [40, 32, 0]);
    }

    #[test]
    fn sizes_shrink_with_a_small_budget_and_never_grow() {
        let sizes = [1, 1 << 30, 4 << 30, u64::MAX].map(|bytes| MemoryBudget(bytes).buffer_bytes(32 << 20));
        assert_eq!(sizes, [1, 8 << 20, 32 << 20, 32 << 20]);
    }
}
