//! The defaults that follow from the budget for memory, `node.memory_bytes`.
//!
//! Each of these settings has its full default from some budget on, and proportionally less below. They keep one store
//! or one kind of client from taking the whole budget. Together they exceed it, so the member also measures its memory.

use triune_member::host::available_memory;
use triune_member::memory::{MemoryBudget, SETTING};
use triune_member::settings::size;

use super::keys;
use super::sections::BUDGET_MIN;

/// Returns the default of the budget itself, and the defaults that it lowers. `budget` is what the operator has set.
pub(super) fn defaults(budget: Option<MemoryBudget>) -> Vec<(&'static str, String)> {
    // In a smaller container the member still starts, and may be killed.
    let budget = budget.unwrap_or_else(|| MemoryBudget(available_memory().0.max(BUDGET_MIN.0)));
    let lowered = SCALED.iter().filter(|(_, full_at)| budget.0 < full_at.0).filter_map(|&(path, full_at)| {
        let full = size(keys::find(path)?.default).ok()?;
        Some((path, to_text(path, budget.scale(full, full_at))))
    });
    lowered.chain([(SETTING, to_text(SETTING, budget.0))]).collect()
}

/// Writes a count as it is, and a size in whole MiB if it has any.
fn to_text(path: &str, value: u64) -> String {
    if path.contains("bytes") && value >= 1 << 20 { format!("{}MiB", value >> 20) } else { value.to_string() }
}

/// Each setting, with the budget from which it has its full default.
const SCALED: &[(&str, MemoryBudget)] = &[
    // Small keys take almost three times as much memory as they count for the quota.
    ("etcd.quota_bytes", MemoryBudget(16 << 30)),
    // These two bound the size of a single write, so they shrink last.
    ("node.waiting_bytes_max", MemoryBudget(2 << 30)),
    ("cache.request_bytes_max", MemoryBudget(2 << 30)),
    ("etcd.buffer_bytes_max", MemoryBudget::AMPLE),
    ("cache.script_bytes_max", MemoryBudget::AMPLE),
    ("cache.tracking_bytes_max", MemoryBudget::AMPLE),
    ("cache.fill_bytes_max", MemoryBudget::AMPLE),
    ("kafka.large_requests_bytes_max", MemoryBudget::AMPLE),
    ("kafka.fetch_requests_bytes_max", MemoryBudget::AMPLE),
    ("kafka.fetch_responses_bytes_max", MemoryBudget::AMPLE),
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

    #[test]
    fn every_listed_setting_is_lowered_by_a_small_budget_and_none_by_a_large_one() {
        assert_eq!(defaults(Some(BUDGET_MIN)).len(), SCALED.len() + 1);
        assert_eq!(defaults(Some(MemoryBudget(16 << 30))), [("node.memory_bytes", "16384MiB".to_owned())]);
    }
}
