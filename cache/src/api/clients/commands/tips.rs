//! The tips in `COMMAND INFO` that tell a cluster client which nodes get a command, and how to combine their replies.
//!
//! They are those of Redis. `tests/clients/redis/test_cluster_port.py` compares them, and the replies, with a Redis Cluster.

/// Returns the command's `request_policy` and `response_policy`, as far as it has them.
pub(super) fn tips(name: &str) -> &'static [&'static str] {
    match name {
        "scan" => &["request_policy:special", "response_policy:special"],

        "slowlog|get" => &[ALL_NODES],
        "latency|reset" | "slowlog|len" => &[ALL_NODES, SUM],
        "latency|doctor" | "latency|graph" | "latency|histogram" | "latency|history" | "latency|latest" => {
            &[ALL_NODES, SPECIAL]
        }
        "acl|deluser" | "acl|save" | "acl|setuser" | "client|setinfo" | "client|setname" | "config|resetstat"
        | "config|rewrite" | "config|set" | "script|flush" | "script|load" | "slowlog|reset" => {
            &[ALL_NODES, ALL_SUCCEEDED]
        }

        "cluster|slot-stats" | "keys" => &[ALL_SHARDS],
        "dbsize" => &[ALL_SHARDS, SUM],
        "function|stats" | "info" | "memory|doctor" | "memory|malloc-stats" | "memory|stats" | "randomkey" => {
            &[ALL_SHARDS, SPECIAL]
        }
        "flushall" | "flushdb" | "function|delete" | "function|flush" | "function|load" | "function|restore"
        | "memory|purge" | "ping" => &[ALL_SHARDS, ALL_SUCCEEDED],
        "function|kill" | "script|kill" => &[ALL_SHARDS, "response_policy:one_succeeded"],
        "script|exists" => &[ALL_SHARDS, "response_policy:agg_logical_and"],
        "wait" | "waitaof" => &[ALL_SHARDS, "response_policy:agg_min"],

        "mget" => &[MULTI_SHARD],
        "mset" | "msetex" => &[MULTI_SHARD, ALL_SUCCEEDED],
        "del" | "exists" | "touch" | "unlink" => &[MULTI_SHARD, SUM],
        _ => &[],
    }
}

const ALL_NODES: &str = "request_policy:all_nodes";
const ALL_SHARDS: &str = "request_policy:all_shards";
const MULTI_SHARD: &str = "request_policy:multi_shard";
const ALL_SUCCEEDED: &str = "response_policy:all_succeeded";
const SPECIAL: &str = "response_policy:special";
const SUM: &str = "response_policy:agg_sum";
