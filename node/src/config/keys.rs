//! The table of all settings, each with its key, flag, default and help text.
//!
//! Flags, environment variables, TOML keys, `--help` and "did you mean" are all derived from this table.
//!
//! 1. A flag is unique, and so is a key; a test checks both.
//! 2. The environment variable of a flag is `TRIUNE_` + the flag in capitals.

use triune_member::limits::Limit;

use crate::stores::LIMITS;

/// One row of the table.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Key {
    /// `section.name`, as in TOML.
    pub path: &'static str,
    /// The flag without its dashes.
    pub flag: &'static str,
    /// Text of the default; `None` if it is computed from other settings or the machine.
    pub default: Option<&'static str>,
    /// The description that `--help` prints.
    pub help: &'static str,
    /// The commands that accept it.
    pub scope: Scope,
}

/// Where a setting applies.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Scope {
    /// Both `start` and `dev`.
    Both,
    /// Only `start`; `dev` chooses it for each of its members.
    Start,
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
            "name" | "peer_name" => "NAME",
            "ca" | "cert" | "key" | "peer_ca" | "peer_cert" | "peer_key" | "root_password_file" | "jwt_key" => "FILE",
            "jwt_method" => "METHOD",
            "transport" => "PROTOCOL",
            "data_dir" => "DIR",
            "listeners" => "LISTENERS",
            "insecure" | "auto_create_topics" | "direct_io" => "BOOL",
            "rack" => "NAME",
            "cluster_database" => "DATABASE",
            "initial_cluster" => "NAME=HOST:PORT,...",
            "join" => "HOST:PORT,...",
            "port_offset" => "K",
            "bind" => "DB/CACHE=KEY,...",
            "memory_databases" => "DATABASES",
            "maxmemory" => "SIZE|PERCENT",
            "maxmemory_policy" | "durable_policy" => "POLICY",
            "notify_keyspace_events" => "CLASSES",
            "addr" | "advertise" | "cluster_addr" | "cluster_advertise" => "HOST:PORT",
            "log" => "FORMAT",
            "log_level" => "LEVEL",
            "disk" => "DISK",
            "auto_compaction_retention" => "TIME|COUNT",
            "drift_ppm" => "PPM",
            "protocol" => "PROTOCOL",
            "priority" => "PRIORITY",
            "read" | "client_auth" | "auto_compaction_mode" => "MODE",
            _ if name.contains("bytes") => "SIZE",
            _ if name.contains("_ms") => "MS",
            _ if name.split('_').any(|word| word == "s") => "SECONDS",
            _ => "COUNT",
        }
    }

    /// The heading under which `--help` lists the flag.
    #[must_use]
    pub fn heading(&self) -> &'static str {
        match self.section() {
            "etcd" => "Key-value store",
            "redis" | "cache" => "Cache",
            "kafka" | "mq" => "Queue",
            "storage" | "consensus" => "Storage and replication",
            "tls" | "auth" => "Security",
            _ => "Member",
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

/// The candidate most similar to `written`, if it is close enough to be a typing mistake.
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

/// The default of `tls.peer_name`. It has no dot, so no wildcard matches it and no public CA issues it.
pub const PEER_NAME: &str = "triune-member";

/// Whether a new member copies this setting from its cluster. The groups and the protocol must be equal on all members.
/// The others should be, so that clients see the same behaviour everywhere.
pub fn is_shared(path: &str) -> bool {
    SHARED.contains(&path) || LIMITS.iter().any(|limit| limit.setting == path)
}

const SHARED: &[&str] = &[
    "node.groups",
    "consensus.protocol",
    "node.listeners",
    "peer.transport",
    "consensus.heartbeat_ms",
    "consensus.election_ms_min",
    "consensus.election_ms_max",
    "consensus.member_stable_s",
    "etcd.request_bytes_max",
    "etcd.txn_ops_max",
    "etcd.quota_bytes",
    "etcd.lease_ttl_s_min",
    "etcd.watch_progress_s",
    "etcd.auto_compaction_mode",
    "etcd.auto_compaction_retention",
    "redis.cluster_database",
    "cache.memory_databases",
    "cache.maxmemory",
    "cache.maxmemory_policy",
    "cache.durable_policy",
    "cache.notify_keyspace_events",
    "cache.bind",
    "mq.partitions_default",
    "mq.retention_ms",
    "mq.quota_bytes",
    "mq.disk_free_bytes_min",
    "tls.cert",
    "tls.key",
    "tls.ca",
    "tls.client_auth",
    "tls.peer_ca",
    "tls.peer_cert",
    "tls.peer_key",
    "tls.peer_name",
    "auth.root_password_file",
    "auth.token_ttl_s",
    "auth.jwt_key",
    "auth.jwt_method",
];

const fn both(path: &'static str, flag: &'static str, default: &'static str, help: &'static str) -> Key {
    Key { path, flag, default: Some(default), help, scope: Scope::Both }
}

const fn start(path: &'static str, flag: &'static str, default: Option<&'static str>, help: &'static str) -> Key {
    Key { path, flag, default, help, scope: Scope::Start }
}

/// All settings, in the order of `--help`.
#[expect(clippy::indexing_slicing, reason = "evaluated by the compiler")]
pub const KEYS: &[Key] = &{
    let mut keys = [OTHERS[0]; OTHERS.len() + LIMITS.len()];
    let (others, limits) = keys.split_at_mut(OTHERS.len());
    others.copy_from_slice(OTHERS);
    let mut i = 0;
    while i < limits.len() {
        let Limit { setting, flag, default_text, help, .. } = LIMITS[i];
        limits[i] = both(setting, flag, default_text, help);
        i += 1;
    }
    keys
};

/// The settings that are not in the table of limits.
const OTHERS: &[Key] = &[
    start("node.name", "name", None, "Name of this member, unique in the cluster [default: the host name]"),
    Key {
        path: "node.data_dir",
        flag: "data-dir",
        default: None,
        help: "Directory for persistent data [default: ./triune-data/<name>; dev: ./triune-dev]",
        scope: Scope::Both,
    },
    both("node.listeners", "listeners", "etcd,redis,kafka,admin", "Comma-separated client interfaces to enable"),
    both("node.port_offset", "port-offset", "0", "Add K to every default port number"),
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
    Key {
        path: "node.log_level",
        flag: "log-level",
        default: None,
        help: "error, warn, info, debug or trace, or comma-separated target=level pairs [default: info; dev: warn]",
        scope: Scope::Both,
    },
    start("peer.addr", "peer-addr", Some("127.0.0.1:2380"), "Address to listen on for other members"),
    start("peer.advertise", "peer-advertise", None, "Address that other members connect to [default: --peer-addr]"),
    both(
        "peer.transport",
        "peer-transport",
        "tcp",
        "Protocol between members: tcp, or grpc for networks that carry only HTTP/2",
    ),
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
    start("redis.addr", "redis-addr", Some("127.0.0.1:6379"), "Address to listen on for Redis clients"),
    start("redis.advertise", "redis-advertise", None, "Address that Redis clients connect to [default: --redis-addr]"),
    start(
        "redis.cluster_addr",
        "redis-cluster-addr",
        Some("127.0.0.1:7000"),
        "Address to listen on for Redis Cluster clients",
    ),
    start(
        "redis.cluster_advertise",
        "redis-cluster-advertise",
        None,
        "Address that Redis Cluster clients are redirected to [default: --redis-cluster-addr]",
    ),
    both("redis.cluster_database", "redis-cluster-database", "0", "The database that Redis Cluster clients use"),
    Key {
        path: "cache.memory_databases",
        flag: "cache-memory-databases",
        default: None,
        help: "Cache databases that are kept only in the leader's memory and lost when it fails, such as 8-15, or none; \
               all others are durable. In an existing cluster it changes only empty databases [default: none in a new \
               cluster, otherwise unchanged; dev: 8-15]",
        scope: Scope::Both,
    },
    both(
        "cache.maxmemory",
        "maxmemory",
        "25%",
        "Memory limit for the durable databases, and separately for the others: a size, or a share of the machine's or \
         container's memory; 0 means no limit",
    ),
    both(
        "cache.maxmemory_policy",
        "maxmemory-policy",
        "noeviction",
        "What happens at --maxmemory: noeviction rejects writes; allkeys-lru and Redis's other policies evict keys \
         from the memory databases",
    ),
    both(
        "cache.durable_policy",
        "cache-durable-policy",
        "noeviction",
        "Like --maxmemory-policy, for the durable databases. Any policy but noeviction can delete jobs and locks",
    ),
    both(
        "cache.notify_keyspace_events",
        "notify-keyspace-events",
        "",
        "Keyspace notifications to publish, in Redis's letters, such as Ex or KEA; equal on all members",
    ),
    both(
        "cache.bind",
        "cache-bind",
        "",
        "Read-through: with 8/user:=/users/, the key user:7 in memory database 8 shows the key /users/7 of the key-value store; \
         must be equal on all members",
    ),
    start("kafka.addr", "kafka-addr", Some("127.0.0.1:9092"), "Address to listen on for Kafka clients"),
    start("kafka.advertise", "kafka-advertise", None, "Address that Kafka clients connect to [default: --kafka-addr]"),
    both(
        "mq.partitions_default",
        "mq-partitions-default",
        "1",
        "Number of partitions of an automatically created topic",
    ),
    both(
        "mq.auto_create_topics",
        "mq-auto-create-topics",
        "true",
        "Create a topic when a Kafka client first asks for it",
    ),
    both(
        "mq.initial_rebalance_delay_ms",
        "mq-initial-rebalance-delay-ms",
        "0",
        "Time that a new classic consumer group waits for more members",
    ),
    start(
        "mq.rack",
        "mq-rack",
        None,
        "Rack or zone of this member; Kafka consumers with this client.rack read from it",
    ),
    both(
        "mq.retention_ms",
        "mq-retention-ms",
        "604800000",
        "Time that a new topic keeps its records, unless it sets retention.ms; 0 for no limit",
    ),
    both("mq.quota_bytes", "mq-quota-bytes", "0", "Size of all topics at which records are rejected; 0 for no limit"),
    both(
        "mq.disk_free_bytes_min",
        "mq-disk-free-bytes-min",
        "4GiB",
        "Disk space that the queue leaves to the other stores, up to a quarter of the disk",
    ),
    both(
        "mq.cleanup_interval_ms",
        "mq-cleanup-interval-ms",
        "30000",
        "Pause between rounds of retention and compaction",
    ),
    both(
        "mq.scrub_interval_ms",
        "mq-scrub-interval-ms",
        "86400000",
        "Time between background checks of all stored records for damage; 0 for none",
    ),
    start("admin.addr", "admin-addr", Some("127.0.0.1:8379"), "Address to listen on for metrics and health checks"),
    both(
        "storage.disk",
        "disk",
        "real",
        "real, or a fault for testing: lossy loses unsynced data on kill -9, fail-sync=N fails the Nth sync",
    ),
    both(
        "storage.segment_bytes",
        "storage-segment-bytes",
        "8MiB",
        "Size of a log segment; one extra segment is reserved for when the disk is full",
    ),
    both(
        "storage.direct_io",
        "storage-direct-io",
        "true",
        "Bypass the page cache for large writes and reads of the queue's records",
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
        "consensus.member_stable_s",
        "consensus-member-stable-s",
        "0",
        "Reject adding or removing a member until a quorum has been connected for this long; etcd uses 5",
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
    start("tls.cert", "tls-cert", None, "Certificate chain in PEM format; enables TLS on all client ports"),
    start("tls.key", "tls-key", None, "Private key of --tls-cert"),
    start("tls.ca", "tls-ca", None, "CA certificates that sign the certificates of clients and members"),
    both(
        "tls.client_auth",
        "tls-client-auth",
        "false",
        "Require client certificates signed by --tls-ca: true, false or optional. The common name is the user",
    ),
    start(
        "tls.peer_ca",
        "tls-peer-ca",
        None,
        "CA certificates for mutual TLS between members; empty disables it [default: --tls-ca]",
    ),
    start("tls.peer_cert", "tls-peer-cert", None, "Certificate chain shown to other members [default: --tls-cert]"),
    start("tls.peer_key", "tls-peer-key", None, "Private key of --tls-peer-cert [default: --tls-key]"),
    start(
        "tls.peer_name",
        "tls-peer-name",
        Some(PEER_NAME),
        "DNS name that only the certificates of members contain; may be empty if --tls-peer-ca signs no others",
    ),
    Key {
        path: "auth.root_password_file",
        flag: "root-password-file",
        default: None,
        help: "File with the first password of the user root; requires authentication on all client ports",
        scope: Scope::Both,
    },
    both("auth.token_ttl_s", "auth-token-ttl-s", "300", "Lifetime of an etcd token; each use renews a simple token"),
    Key {
        path: "auth.jwt_key",
        flag: "auth-jwt-key",
        default: None,
        help: "Private key or secret with which etcd logins get JWTs instead of simple tokens; a public key only \
               verifies them",
        scope: Scope::Both,
    },
    both(
        "auth.jwt_method",
        "auth-jwt-method",
        "RS256",
        "Signature of JWTs: RS256, RS384, RS512, HS256, HS384, HS512, ES256, ES384 or EdDSA",
    ),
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
    fn values_are_named_by_what_they_are() {
        for (path, name) in [
            ("node.data_dir", "DIR"),
            ("etcd.addr", "HOST:PORT"),
            ("etcd.request_bytes_max", "SIZE"),
            ("etcd.lease_ttl_s_min", "SECONDS"),
            ("etcd.watch_progress_s", "SECONDS"),
            ("etcd.txn_ops_max", "COUNT"),
            ("etcd.watch_streams_max", "COUNT"),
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
