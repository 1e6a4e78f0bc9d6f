//! Translates the settings and the recovered data into the configuration of the member's state machine.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context as _;
use triune_consensus::{Config, Configuration, Recovered};
use triune_storage::Identity;
use triune_transport::{ClusterId, Nanos, NodeId};

use crate::config::{Door, Listener, Resolved};
use crate::doors::auth::{AuthSettings, JwtKey};
use crate::doors::clock::wall_ms;
use crate::member::limits::Limit;
use crate::member::sizes::{REQUEST_BYTES_CEILING, backlog_bytes_max};
use crate::member::stores::Limits;
use crate::member::stores::auth::Password;
use crate::member::stores::system;
use crate::member::stores::system::FormedMember;
use crate::member::{FirstGroup, MemberConfig, MemberLimits, OtherGroups};

use super::data_dir::{self, GROUP};

/// Reads the files that the section `auth` names.
pub(super) fn auth_settings(Resolved { auth, .. }: &Resolved) -> anyhow::Result<AuthSettings> {
    let root_password = read_secret("--root-password-file", auth.root_password_file.as_deref(), |bytes| {
        let password = str::from_utf8(bytes)?.trim_end_matches(['\r', '\n']);
        anyhow::ensure!(password.lines().count() == 1, "the file must have one line with the password");
        Ok(Password::hash(password.as_bytes()))
    })?;
    let jwt = read_secret("--auth-jwt-key", auth.jwt_key.as_deref(), |key| JwtKey::new(&auth.jwt_method, key))?;
    Ok(AuthSettings { root_password, token_ttl: Duration::from_secs(auth.token_ttl_s.into()), jwt })
}

fn read_secret<T>(
    flag: &str,
    file: Option<&Path>,
    parse: impl FnOnce(&[u8]) -> anyhow::Result<T>,
) -> anyhow::Result<Option<T>> {
    let Some(file) = file else { return Ok(None) };
    let secret = std::fs::read(file).map_err(Into::into).and_then(|bytes| parse(&bytes));
    secret.map(Some).with_context(|| format!("cannot use {flag} {}", file.display()))
}

pub(super) fn cache_settings(config: &Resolved, identity: &Identity, seed: u64) -> triune_cache::server::Settings {
    triune_cache::server::Settings {
        node: NodeId(identity.disk),
        seed,
        groups: config.node.groups,
        keeps_values: true,
        classes: config.cache.memory_databases,
        cluster_database: config.redis.cluster_database,
        maxmemory: config.cache.maxmemory,
        policy: config.cache.maxmemory_policy,
        // Part of the protocol between members: a new owner waits this long for the copies of the last one.
        copy_life: Nanos::from_millis(50),
        drift_ppm: config.consensus.drift_ppm,
        bindings: config.cache.bind.clone(),
        tracking_table_max_keys: 1_000_000,
        connections_max: config.limits.len(Limit::RedisConnections),
        capacities: triune_cache::server::Capacities {
            script_bytes: config.limits.len(Limit::CacheScriptBytes),
            tracking_bytes: config.limits.len(Limit::CacheTrackingBytes),
            fill_bytes: config.limits.len(Limit::CacheFillBytes),
        },
        busy_reply_threshold_ms: 5000,
        keyspace_events: config.cache.notify_keyspace_events,
        tuning: Default::default(),
        process_usage: Some(super::metrics::process::usage),
        process_id: std::process::id(),
    }
}

pub(super) fn formed_members(identity: &Identity, config: &Resolved) -> Vec<FormedMember> {
    let addrs = data_dir::initial_list(config);
    let listed = identity.listed.iter().map(|member| FormedMember {
        name: member.name.clone(),
        disk: NodeId(member.disk),
        peer_addr: addrs.iter().find(|(name, _)| *name == member.name).map_or_else(String::new, |(_, a)| a.clone()),
    });
    listed.collect()
}

pub(super) fn member_config(
    config: &Resolved,
    identity: &Identity,
    boot: u64,
    recovered: Recovered,
    store: Arc<dyn triune_storage::OrderedStore>,
    others: OtherGroups,
) -> MemberConfig {
    let node = NodeId(identity.disk);
    let consensus = &config.consensus;
    let defaults = Config::new(GROUP, node, boot);
    let replica = Config {
        heartbeat: Nanos::from_millis(consensus.heartbeat_ms.into()),
        election_min: Nanos::from_millis(consensus.election_ms_min.into()),
        election_max: Nanos::from_millis(consensus.election_ms_max.into()),
        priority: consensus.priority,
        keep_entries: consensus.snapshot_entries,
        snapshot_bytes_per_s: consensus.snapshot_bytes_per_s,
        read: consensus.read,
        drift_ppm: consensus.drift_ppm,
        // A follower with a higher request limit forwards its writes here.
        uncommitted_bytes_max: backlog_bytes_max(defaults.uncommitted_bytes_max, REQUEST_BYTES_CEILING),
        ..defaults
    };
    let formed = formed_members(identity, config);
    let voters = (!formed.is_empty()).then(|| Configuration::of(formed.iter().map(|member| member.disk)));
    let limits = MemberLimits {
        request_bytes_max: config.etcd.request_bytes_max,
        waiting_max: config.limits.len(Limit::WaitingRequests),
        waiting_bytes_max: backlog_bytes_max(config.limits.len(Limit::WaitingBytes), config.etcd.request_bytes_max),
        quota_bytes: config.etcd.quota_bytes,
        free_bytes_min: config.mq.disk_free_bytes_min,
        hands_over: true,
        member_stable_for: Nanos::from_secs(consensus.member_stable_s.into()),
        shared: config.limits,
        stores: store_limits(config),
        ..MemberLimits::default()
    };
    let advertised = |listener| config.advertised(listener).map(ToString::to_string).unwrap_or_default();
    let serves_etcd = config.node.doors.contains(&Door::Etcd);
    MemberConfig {
        cluster: ClusterId(identity.cluster),
        node,
        boot,
        formed,
        peer_addr: config.peer.advertise.to_string(),
        client_urls: serves_etcd
            .then(|| format!("{}://{}", config.scheme(Listener::Etcd), config.etcd.advertise))
            .into_iter()
            .collect(),
        addrs: system::ClientAddrs {
            kafka: advertised(Listener::Kafka),
            kafka_rack: config.mq.rack.clone(),
            redis: advertised(Listener::Redis),
            redis_cluster: advertised(Listener::RedisCluster),
        },
        version: env!("CARGO_PKG_VERSION").to_owned(),
        wall_ms: wall_ms(),
        limits,
        protocols: consensus.protocols.clone(),
        first: FirstGroup { replica, recovered: Recovered { formed: voters, ..recovered }, store },
        others,
    }
}

fn store_limits(config: &Resolved) -> Limits {
    let mut limits = Limits::default();
    limits.kv.txn_ops_max = config.etcd.txn_ops_max;
    // The etcd door limits these, and knows which connection has most.
    (limits.kv.streams_max, limits.kv.scans_max) = (usize::MAX, usize::MAX);
    limits.kv.bindings = config.cache.bind.clone();
    limits.kv.progress_every = Nanos::from_secs(config.etcd.watch_progress_s.into());
    limits.kv.lease_ttl_s_min = config.etcd.lease_ttl_s_min.into();
    limits.mq.quota_bytes = config.mq.quota_bytes.unwrap_or(u64::MAX);
    limits.cache.turn_budget = triune_cache::Budget(20_000_000);
    (limits.cache.policy, limits.cache.maxmemory) = (config.cache.durable_policy, config.cache.maxmemory);
    limits.cache.first_classes = config.cache.memory_databases.unwrap_or(triune_cache::Classes::ALL_DURABLE);
    limits.mq.retention_ms_default = config.mq.retention_ms;
    limits.mq.partitions_default = config.mq.partitions_default.cast_signed();
    limits
}
