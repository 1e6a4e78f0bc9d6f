//! The typed settings, one struct for each section of the configuration file.

#![allow(missing_docs, reason = "each field is a setting, and `keys::KEYS` describes it")]

use std::net::SocketAddr;
use std::path::PathBuf;

use super::{ClientTls, PeerTls, PeerTransport};

use super::{Api, AutoCompaction, HostPort, InitialMember, LogFormat};

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Node {
    pub name: String,
    pub data_dir: PathBuf,
    pub listeners: Vec<Api>,
    /// Includes this member. Sorted by name.
    pub initial_cluster: Vec<InitialMember>,
    /// Empty if the member forms a new cluster.
    pub join: Vec<HostPort>,
    pub groups: u32,
    pub insecure: bool,
    pub log: LogFormat,
    pub log_level: String,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Peer {
    pub transport: PeerTransport,
    pub addr: SocketAddr,
    pub advertise: HostPort,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Etcd {
    pub addr: SocketAddr,
    pub advertise: HostPort,
    pub request_bytes_max: usize,
    pub txn_ops_max: usize,
    pub quota_bytes: u64,
    pub lease_ttl_s_min: u32,
    pub watch_progress_s: u32,
    pub auto_compaction: AutoCompaction,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Redis {
    pub addr: SocketAddr,
    pub advertise: HostPort,
    pub cluster_addr: SocketAddr,
    pub cluster_advertise: HostPort,
    pub cluster_database: u8,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Cache {
    /// `None` leaves the classes as they are.
    pub memory_databases: Option<triune_cache::Classes>,
    /// In bytes; 0 means no limit.
    pub maxmemory: u64,
    pub maxmemory_policy: triune_cache::Policy,
    pub durable_policy: triune_cache::Policy,
    pub notify_keyspace_events: triune_cache::EventClasses,
    pub bind: triune_cache::Bindings,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Kafka {
    pub addr: SocketAddr,
    pub advertise: HostPort,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Mq {
    pub rack: Option<String>,
    pub auto_create_topics: bool,
    pub initial_rebalance_delay_ms: u16,
    pub partitions_default: u32,
    pub retention_ms: Option<i64>,
    pub quota_bytes: Option<u64>,
    pub disk_free_bytes_min: u64,
    pub cleanup_interval_ms: u32,
    pub scrub_interval_ms: u64,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Admin {
    pub addr: SocketAddr,
}

/// `None` means plain connections.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Tls {
    pub clients: Option<ClientTls>,
    pub peers: Option<PeerTls>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Auth {
    pub root_password_file: Option<PathBuf>,
    pub token_ttl_s: u32,
    pub jwt_key: Option<PathBuf>,
    pub jwt_method: String,
}
