//! The limits that all clients of the cache share. Their numbers are 20 to 39.
//!
//! Each row has the constant, its number, the names of the setting and of the flag, the default and the help text. Only
//! a limit that decides the result of a log entry has a number: it is replicated, so that all replicas apply the same
//! value.

triune_member::limits! {
    WORK [30] "cache.work_max" "cache-work-max" 500_000,
        "Most work that one write to a durable database may take, in units of about a microsecond";
    CONNECTIONS [] "redis.connections_max" "redis-connections-max" 10_000,
        "Maximum number of connections on both ports";
    SCRIPT_BYTES [] "cache.script_bytes_max" "cache-script-bytes-max" 32 MiB,
        "Maximum size of the scripts that a member remembers for EVALSHA";
    TRACKING_BYTES [] "cache.tracking_bytes_max" "cache-tracking-bytes-max" 256 MiB,
        "Maximum size of the table of keys that tracking clients have read";
    FILL_BYTES [] "cache.fill_bytes_max" "cache-fill-bytes-max" 16 MiB, "Maximum size of a group's live fill tokens";
}
