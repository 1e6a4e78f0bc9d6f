//! The one table of settings: each key with its flag, default and help text.
//!
//! Flags, environment variables, TOML keys, `--help` and "did you mean" are all read off this table, so none of them
//! can know a setting that the others do not.
//!
//! 1. A flag is unique, and so is a key; a test checks both.
//! 2. The environment variable of a flag is `TRIUNE_` + the flag in capitals.

/// A setting.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Key {
    /// `section.name`, as in TOML.
    pub path: &'static str,
    /// The flag without its dashes.
    pub flag: &'static str,
    /// Text of the default; `None` if it is computed from other settings or the machine.
    pub default: Option<&'static str>,
    /// What it is, with its unit.
    pub help: &'static str,
    /// Where it applies.
    pub scope: Scope,
}

/// Where a setting applies.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Scope {
    /// `start` and `dev` alike.
    Both,
    /// `start` alone: `dev` chooses it for each of its members.
    Start,
    /// Belongs to a part that is not built yet: refused by name.
    NotBuilt,
}

impl Key {
    /// The environment variable of this key.
    #[must_use]
    pub fn env(&self) -> String {
        format!("TRIUNE_{}", self.flag.replace('-', "_").to_uppercase())
    }

    /// What `--help` calls the value.
    #[must_use]
    pub fn value_name(&self) -> &'static str {
        let name = self.path.split_once('.').map_or(self.path, |(_, name)| name);
        match name {
            "name" => "NAME",
            "data_dir" => "DIR",
            "doors" => "DOORS",
            "initial_cluster" => "NAME=HOST:PORT,...",
            "join" => "HOST:PORT,...",
            "addr" | "advertise" => "HOST:PORT",
            "log" => "FORMAT",
            "log_level" => "LEVEL",
            "disk" => "DISK",
            "auto_compaction_retention" => "TIME|COUNT",
            "drift_ppm" => "PPM",
            "protocol" => "PROTOCOL",
            "priority" => "PRIORITY",
            "fsync" | "read" | "auto_compaction_mode" => "MODE",
            _ if name.contains("bytes") => "SIZE",
            _ if name.contains("_ms") => "MS",
            _ if name.contains("_s") && !name.contains("entries") => "SECONDS",
            _ => "COUNT",
        }
    }

    /// The section in front of the dot.
    #[must_use]
    pub fn section(&self) -> &'static str {
        self.path.split_once('.').map_or(self.path, |(section, _)| section)
    }
}

/// Finds a key by its TOML path.
#[must_use]
pub fn find(path: &str) -> Option<&'static Key> {
    KEYS.iter().find(|key| key.path == path)
}

/// The candidate nearest to what was written, if it is near enough to have been meant.
#[must_use]
pub fn nearest<'a>(written: &str, candidates: impl Iterator<Item = &'a str>) -> Option<&'a str> {
    candidates
        .map(|candidate| (distance(written, candidate), candidate))
        .min()
        .filter(|(distance, candidate)| *distance <= candidate.len().max(written.len()) / 2)
        .map(|(_, candidate)| candidate)
}

/// Edit distance (Levenshtein), one row at a time.
fn distance(a: &str, b: &str) -> usize {
    let b: Vec<char> = b.chars().collect();
    let mut row: Vec<usize> = (0..=b.len()).collect();
    for (i, from) in a.chars().enumerate() {
        let mut diagonal = i;
        let mut left = i + 1;
        for (cell, to) in row.iter_mut().skip(1).zip(&b) {
            let here = (diagonal + usize::from(from != *to)).min(left + 1).min(*cell + 1);
            diagonal = *cell;
            *cell = here;
            left = here;
        }
        if let Some(first) = row.first_mut() {
            *first = i + 1;
        }
    }
    row.last().copied().unwrap_or(0)
}

/// Sections of parts that are not built yet: any key in them is refused, with the section's name.
pub const SECTIONS_NOT_BUILT: &[&str] = &["redis", "kafka", "cache", "mq", "tls", "auth"];

/// Settings that a new member copies from its cluster. The first two must be equal on all members. The others should
/// be, so that clients see the same behaviour everywhere.
pub const SHARED: &[&str] = &[
    "node.groups",
    "consensus.protocol",
    "consensus.heartbeat_ms",
    "consensus.election_ms_min",
    "consensus.election_ms_max",
    "etcd.request_bytes_max",
    "etcd.txn_ops_max",
    "etcd.quota_bytes",
    "etcd.lease_ttl_s_min",
    "etcd.watch_progress_s",
    "etcd.auto_compaction_mode",
    "etcd.auto_compaction_retention",
];

const fn both(path: &'static str, flag: &'static str, default: &'static str, help: &'static str) -> Key {
    Key { path, flag, default: Some(default), help, scope: Scope::Both }
}

const fn start(path: &'static str, flag: &'static str, default: Option<&'static str>, help: &'static str) -> Key {
    Key { path, flag, default, help, scope: Scope::Start }
}

const fn not_built(path: &'static str, flag: &'static str) -> Key {
    Key { path, flag, default: None, help: "", scope: Scope::NotBuilt }
}

/// Every setting there is.
pub const KEYS: &[Key] = &[
    start("node.name", "name", None, "Name of this member, unique in the cluster [default: the host name]"),
    Key {
        path: "node.data_dir",
        flag: "data-dir",
        default: None,
        help: "Directory for persistent data [default: ./triune-data/<name>; dev: ./triune-dev]",
        scope: Scope::Both,
    },
    start("node.doors", "doors", Some("etcd,admin"), "Comma-separated client interfaces to enable: etcd, admin"),
    start(
        "node.initial_cluster",
        "initial-cluster",
        None,
        "Names and peer addresses of all members of a new cluster; used only until this member has joined [default: \
         this member only]",
    ),
    start(
        "node.join",
        "join",
        None,
        "Peer addresses of the cluster to join after `triune member add`; used only until this member has joined",
    ),
    both(
        "node.groups",
        "groups",
        "1",
        "Number of replicated logs, 1 to 1024; equal on all members and fixed when the cluster is created",
    ),
    both(
        "node.insecure",
        "insecure",
        "false",
        "Allow listening on non-loopback addresses without TLS or authentication",
    ),
    both("node.log", "log", "text", "Format of the log on stderr: text or json"),
    both(
        "node.log_level",
        "log-level",
        "info",
        "error, warn, info, debug or trace, or comma-separated target=level pairs",
    ),
    start("peer.addr", "peer-addr", Some("127.0.0.1:2380"), "Address to listen on for other members"),
    start("peer.advertise", "peer-advertise", None, "Address that other members connect to [default: --peer-addr]"),
    start("etcd.addr", "etcd-addr", Some("127.0.0.1:2379"), "Address to listen on for etcd clients"),
    start("etcd.advertise", "etcd-advertise", None, "Address that etcd clients connect to [default: --etcd-addr]"),
    both("etcd.request_bytes_max", "etcd-request-bytes-max", "1.5MiB", "Maximum size of a request, 1KiB to 64MiB"),
    both("etcd.txn_ops_max", "etcd-txn-ops-max", "128", "Maximum number of operations in a transaction"),
    both("etcd.quota_bytes", "etcd-quota-bytes", "2GiB", "Store size at which writes are rejected"),
    both("etcd.lease_ttl_s_min", "etcd-lease-ttl-s-min", "2", "Minimum time to live of a lease"),
    both("etcd.watch_progress_s", "etcd-watch-progress-s", "600", "Interval between watch progress notifications"),
    both(
        "etcd.auto_compaction_mode",
        "auto-compaction-mode",
        "periodic",
        "Unit of --auto-compaction-retention: periodic (time) or revision (number of revisions)",
    ),
    both(
        "etcd.auto_compaction_retention",
        "auto-compaction-retention",
        "0",
        "History to keep: hours, a duration (30m, 72h) or a number of revisions; 0 disables automatic compaction",
    ),
    both("etcd.connections_max", "etcd-connections-max", "10000", "Maximum number of client connections"),
    start("admin.addr", "admin-addr", Some("127.0.0.1:8379"), "Address to listen on for metrics and health checks"),
    both(
        "storage.disk",
        "disk",
        "real",
        "real, or a fault for testing: lossy loses unsynced data on kill -9, fail-sync=N fails the Nth sync",
    ),
    both("storage.fsync", "storage-fsync", "always", "When to sync writes to disk; only always is supported"),
    both(
        "storage.segment_bytes",
        "storage-segment-bytes",
        "8MiB",
        "Size of a log segment; one extra segment is reserved for when the disk is full",
    ),
    both(
        "consensus.protocol",
        "protocol",
        "raft",
        "Replication protocol: raft, paxos or zab; fixed when the cluster is created. Single groups can differ, as \
         in raft,3=zab",
    ),
    both(
        "consensus.read",
        "consensus-read",
        "read-index",
        "How the leader confirms linearizable reads: read-index (a round of heartbeats) or lease (its clock; see \
         --consensus-drift-ppm)",
    ),
    both(
        "consensus.drift_ppm",
        "consensus-drift-ppm",
        "10000",
        "Maximum clock drift that lease reads tolerate, in parts per million (10000 is 1%)",
    ),
    both("consensus.heartbeat_ms", "consensus-heartbeat-ms", "100", "Interval between heartbeats"),
    both(
        "consensus.election_ms_min",
        "consensus-election-ms-min",
        "1000",
        "Lower bound of the random election timeout",
    ),
    both(
        "consensus.election_ms_max",
        "consensus-election-ms-max",
        "2000",
        "Upper bound of the random election timeout",
    ),
    both(
        "consensus.priority",
        "consensus-priority",
        "255",
        "Election priority, 0 to 255; members with a lower value wait longer before starting an election. Leaders of \
         groups other than 0 are still spread evenly",
    ),
    both(
        "consensus.snapshot_entries",
        "consensus-snapshot-entries",
        "10000",
        "Number of log entries kept for lagging members; a member further behind receives a snapshot",
    ),
    both(
        "consensus.log_bytes_max",
        "consensus-log-bytes-max",
        "512MiB",
        "Maximum size of the log kept for lagging members, capped at an eighth of the disk; 0 means no limit",
    ),
    both(
        "consensus.snapshot_bytes_per_s",
        "consensus-snapshot-bytes-per-s",
        "64MiB",
        "Maximum snapshot data sent per second, to all members together; 0 means no limit",
    ),
    not_built("redis.addr", "redis-addr"),
    not_built("redis.advertise", "redis-advertise"),
    not_built("redis.cluster_addr", "redis-cluster-addr"),
    not_built("kafka.addr", "kafka-addr"),
    not_built("kafka.advertise", "kafka-advertise"),
    not_built("admin.advertise", "admin-advertise"),
    not_built("cache.bytes_max", "cache-bytes-max"),
    not_built("mq.retention_ms", "mq-retention-ms"),
    not_built("tls.ca", "tls-ca"),
    not_built("tls.cert", "tls-cert"),
    not_built("tls.key", "tls-key"),
    not_built("tls.client_auth", "tls-client-auth"),
    not_built("auth.enabled", "auth-enabled"),
];

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn keys_and_flags_are_unique() {
        let paths: BTreeSet<_> = KEYS.iter().map(|key| key.path).collect();
        let flags: BTreeSet<_> = KEYS.iter().map(|key| key.flag).collect();
        assert_eq!((paths.len(), flags.len()), (KEYS.len(), KEYS.len()));
    }

    #[test]
    fn every_key_of_a_part_not_built_is_marked_so() {
        for key in KEYS.iter().filter(|key| SECTIONS_NOT_BUILT.contains(&key.section())) {
            assert_eq!(key.scope, Scope::NotBuilt, "{}", key.path);
        }
    }

    #[test]
    fn values_are_named_by_what_they_are() {
        for (path, name) in [
            ("node.data_dir", "DIR"),
            ("etcd.addr", "HOST:PORT"),
            ("etcd.request_bytes_max", "SIZE"),
            ("etcd.lease_ttl_s_min", "SECONDS"),
            ("etcd.watch_progress_s", "SECONDS"),
            ("etcd.txn_ops_max", "COUNT"),
            ("etcd.connections_max", "COUNT"),
            ("consensus.election_ms_min", "MS"),
            ("consensus.snapshot_entries", "COUNT"),
        ] {
            assert_eq!(find(path).map(Key::value_name), Some(name), "{path}");
        }
    }

    #[test]
    fn a_flag_names_its_variable() {
        assert_eq!(find("etcd.addr").map(Key::env).as_deref(), Some("TRIUNE_ETCD_ADDR"));
        assert_eq!(find("node.data_dir").map(Key::env).as_deref(), Some("TRIUNE_DATA_DIR"));
    }

    #[test]
    fn distance_is_levenshtein() {
        for (a, b, expected) in [("", "abc", 3), ("kitten", "sitting", 3), ("etcd.adr", "etcd.addr", 1), ("x", "x", 0)]
        {
            assert_eq!(distance(a, b), expected, "{a} {b}");
            assert_eq!(distance(b, a), expected, "{b} {a}");
        }
    }

    #[test]
    fn nearest_names_only_what_may_have_been_meant() {
        let paths = || KEYS.iter().map(|key| key.path);
        assert_eq!(nearest("etcd.adr", paths()), Some("etcd.addr"));
        assert_eq!(nearest("zzzzzzzzzzzzzzzz", paths()), None);
    }
}
