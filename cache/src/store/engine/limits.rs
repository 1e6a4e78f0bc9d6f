//! The limits that all clients of the cache share. Their numbers are 20 to 39.

use triune_member::limits::{Limit, LimitValues};

use crate::MarkLimits;

triune_member::limits! {
    WORK [30] "cache.work_max" flag "cache-work-max" 500_000,
        "Maximum estimated cost of a write to the cache, roughly in microseconds of CPU time";
    CONNECTIONS [] "redis.connections_max" flag "redis-connections-max" 10_000,
        "Maximum number of client connections across both Redis ports";
    SCRIPT_BYTES [] "cache.script_bytes_max" 32 MiB,
        "Maximum size of a member's script cache for EVALSHA";
    TRACKING_BYTES [] "cache.tracking_bytes_max" 256 MiB,
        "Maximum size of the invalidation table for client-side caching";
    FILL_BYTES [31] "cache.fill_bytes_max" 16 MiB, "Maximum size of a group's fill tokens";
    MARK_BYTES [32] "cache.invalidation_bytes_max" 32 MiB,
        "Maximum size of a group's table of recently invalidated keys";
}

/// The setting `cache.invalidation_window`, in milliseconds. It decides the result of entries, so it is replicated like
/// a limit. Clients cannot use it up, so it is not in [`ALL`].
pub const INVALIDATION_WINDOW_MS: Limit = Limit {
    number: Some(33),
    name: "cache.invalidation_window",
    flag: None,
    default: MarkLimits::DEFAULT.window_ms,
    default_text: "10s",
    help: "Time after an invalidation in which new values of the key expire early",
};

pub(crate) fn of_marks(values: &LimitValues, current: MarkLimits) -> MarkLimits {
    MarkLimits { window_ms: values.get(INVALIDATION_WINDOW_MS), bytes_max: values.len(MARK_BYTES), ..current }
}
