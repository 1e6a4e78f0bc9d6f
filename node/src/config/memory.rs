//! The defaults and internal limits that are derived from the memory budget, `node.memory_budget`.
//!
//! Each reaches its full value at a certain budget, and scales down proportionally below it. They keep one store or one
//! kind of client from exhausting the budget. Their sum exceeds it, so the member also measures its memory usage.

use triune_member::host::available_memory;
use triune_member::limits::Limit;
use triune_member::limits::memory::{MemoryBudget, SETTING};
use triune_member::settings::size;

use super::keys;
use super::sections::BUDGET_MIN;

/// Returns the default of the budget itself, and the defaults that it lowers. `budget` is what the operator has set.
pub(super) fn defaults(budget: Option<MemoryBudget>) -> Vec<(&'static str, String)> {
    // In a smaller container the member still starts, and may be killed.
    let budget = budget.unwrap_or_else(|| MemoryBudget(available_memory().0.max(BUDGET_MIN.0)));
    let lowered = SCALED.iter().filter(|(_, full_at)| budget.0 < full_at.0).filter_map(|&(path, full_at)| {
        let key = keys::find(path)?;
        let value = budget.scale(size(key.default).ok()?, full_at);
        Some((path, if key.value_name == "SIZE" { whole_mib(value) } else { value.to_string() }))
    });
    lowered.chain([(SETTING, whole_mib(budget.0))]).collect()
}

/// Whether the default of this setting depends on the budget.
pub(super) fn is_scaled(path: &str) -> bool {
    SCALED.iter().any(|(scaled, _)| *scaled == path)
}

/// Returns the value of a limit that has no setting.
pub(super) fn internal_limit(limit: &Limit, budget: MemoryBudget) -> u64 {
    let scaled = SCALED.iter().find(|(name, _)| *name == limit.name);
    scaled.map_or(limit.default, |&(_, full_at)| budget.scale(limit.default, full_at))
}

fn whole_mib(bytes: u64) -> String {
    format!("{}MiB", bytes >> 20)
}

/// Each setting or internal limit, with the budget from which it has its full value.
const SCALED: &[(&str, MemoryBudget)] = &[
    // Small keys take almost three times as much memory as they count for the quota.
    ("etcd.quota", MemoryBudget(16 << 30)),
    // 3/16 of the budget: the room between the thresholds of allocated and of resident memory.
    ("node.response_bytes_max", MemoryBudget(16 << 30)),
    // These two bound the size of a single write, so they shrink last.
    ("node.waiting_bytes_max", MemoryBudget(2 << 30)),
    ("cache.request_size_max", MemoryBudget(2 << 30)),
    ("etcd.buffer_bytes_max", MemoryBudget::AMPLE),
    ("cache.script_bytes_max", MemoryBudget::AMPLE),
    ("cache.tracking_bytes_max", MemoryBudget::AMPLE),
    ("cache.fill_bytes_max", MemoryBudget::AMPLE),
    ("cache.invalidation_bytes_max", MemoryBudget::AMPLE),
    ("kafka.large_requests_bytes_max", MemoryBudget::AMPLE),
    ("kafka.fetch_requests_bytes_max", MemoryBudget::AMPLE),
    ("kafka.share_sessions_bytes_max", MemoryBudget::AMPLE),
    ("mq.producer_states_max", MemoryBudget::AMPLE),
    ("mq.transactional_ids_max", MemoryBudget::AMPLE),
    ("mq.transaction_partitions_max", MemoryBudget::AMPLE),
    ("mq.partitions_max", MemoryBudget::AMPLE),
    ("mq.topic_copies_max", MemoryBudget::AMPLE),
    ("mq.members_bytes_max", MemoryBudget::AMPLE),
    ("mq.offsets_bytes_max", MemoryBudget::AMPLE),
    ("txn.cursors_bytes_max", MemoryBudget::AMPLE),
];

#[cfg(test)]
mod tests {
    use super::*;
    use crate::stores;

    #[test]
    fn every_listed_value_is_lowered_by_a_small_budget_and_none_by_a_large_one() {
        let lowered_limits = |budget| {
            stores::limits()
                .filter(|limit| limit.flag.is_none() && internal_limit(limit, budget) < limit.default)
                .count()
        };
        assert_eq!(defaults(Some(BUDGET_MIN)).len() + lowered_limits(BUDGET_MIN), SCALED.len() + 1);
        assert_eq!(lowered_limits(MemoryBudget(16 << 30)), 0);
        assert_eq!(defaults(Some(MemoryBudget(16 << 30))), [("node.memory_budget", "16384MiB".to_owned())]);
    }
}
