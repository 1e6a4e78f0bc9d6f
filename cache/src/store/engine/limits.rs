//! The limits that all clients of the cache share. Their numbers are 20 to 39.

triune_member::limits! {
    WORK [30] "cache.work_max" flag "cache-work-max" 500_000,
        "Maximum estimated cost of a write to a durable database, roughly in microseconds of CPU time";
    CONNECTIONS [] "redis.connections_max" flag "redis-connections-max" 10_000,
        "Maximum number of client connections across both Redis ports";
    SCRIPT_BYTES [] "cache.script_bytes_max" 32 MiB,
        "Maximum size of a member's script cache for EVALSHA";
    TRACKING_BYTES [] "cache.tracking_bytes_max" 256 MiB,
        "Maximum size of the invalidation table for client-side caching";
    FILL_BYTES [31] "cache.fill_bytes_max" 16 MiB, "Maximum size of a group's fill tokens in each class";
}
