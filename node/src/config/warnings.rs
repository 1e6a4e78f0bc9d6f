//! Settings that are valid, but may exceed the memory budget. A member logs them when it starts.

use triune_member::limits::memory::MemoryBudget;

use super::resolve::Resolved;
use super::sections::BUDGET_MIN;

/// Returns the warnings for a member that starts with `config`, and can get `available` memory.
pub(crate) fn memory_warnings(config: &Resolved, available: MemoryBudget) -> Vec<String> {
    let budget_bytes = config.node.memory.0;
    let budget_mib = budget_bytes >> 20;
    let mut warnings = Vec::new();
    if budget_bytes > available.0 {
        let available_mib = available.0 >> 20;
        let advice = if budget_bytes > BUDGET_MIN.0 { "lower --memory-budget" } else { "give it more memory" };
        warnings.push(format!(
            "the memory budget is {budget_mib} MiB, but the cgroup or the machine has only {available_mib} MiB, \
             so this member can be OOM-killed before it rejects writes; {advice}"
        ));
    }
    // This is not an error, because large values of the key-value store count for its quota and stay on disk.
    let stores_bytes = config.kv.quota_bytes.saturating_add(config.cache.bytes_max(config.node.memory));
    if stores_bytes > budget_bytes {
        let stores_mib = stores_bytes >> 20;
        warnings.push(format!(
            "--etcd-quota and --maxmemory allow {stores_mib} MiB of data, but the memory budget is {budget_mib} MiB, \
             so one store can exhaust it and block writes to all stores; lower them, or raise --memory-budget"
        ));
    }
    warnings
}
