//! Translates the configuration into the settings of each crate.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context as _;
use triune_kv::api::EtcdConfig;
use triune_listener::login::{AuthSettings, JwtKey, Verifiers as _};
use triune_listener::tls::Certificates;
use triune_member::host;
use triune_member::users::Password;
use triune_mq::tasks;
use triune_transport::Nanos;

use crate::across::read_through::KvSource;
use crate::admin::metrics::process;
use crate::config::{Listener, Resolved};

pub(super) fn member(config: &Resolved) -> host::Settings {
    let node = &config.node;
    host::Settings {
        name: node.name.clone(),
        data_dir: node.data_dir.clone(),
        peer_addr: config.peer.advertise.to_string(),
        initial_cluster: node.initial_cluster.iter().map(|it| (it.name.clone(), it.peer.to_string())).collect(),
        join: node.join.iter().map(ToString::to_string).collect(),
        groups: node.groups,
        consensus: config.consensus.clone(),
        storage: config.storage.clone(),
        request_bytes_max: config.etcd.request_bytes_max,
        quota_bytes: config.etcd.quota_bytes,
        free_bytes_min: config.mq.disk_free_bytes_min,
        limits: config.limits.clone(),
    }
}

/// Reads the certificates and the secrets.
pub(super) fn listeners(config: &Resolved, connections_max: usize) -> anyhow::Result<triune_listener::Settings> {
    let peers = config.tls.peers.clone().map(|tls| (tls, config.peer.advertise.clone()));
    let certificates = Arc::new(Certificates::load(config.tls.clients.clone(), peers)?);
    Ok(triune_listener::Settings { auth: auth(config)?, certificates, connections_max })
}

pub(super) fn kv(Resolved { etcd, cache, .. }: &Resolved) -> triune_kv::store::Limits {
    triune_kv::store::Limits {
        txn_ops_max: etcd.txn_ops_max,
        followed: cache.bind.source_prefixes(),
        progress_every: Nanos::from_secs(etcd.watch_progress_s.into()),
        lease_ttl_s_min: etcd.lease_ttl_s_min.into(),
        ..Default::default()
    }
}

pub(super) fn etcd(config: &Resolved) -> EtcdConfig {
    EtcdConfig {
        request_bytes_max: config.etcd.request_bytes_max,
        shared_settings: config.shared_settings().into(),
        peer_scheme: config.scheme(Listener::Peer),
    }
}

pub(super) fn cache(Resolved { cache, redis, .. }: &Resolved) -> triune_cache::service::Settings {
    triune_cache::service::Settings {
        memory_databases: cache.memory_databases,
        cluster_database: redis.cluster_database,
        maxmemory: cache.maxmemory,
        maxmemory_policy: cache.maxmemory_policy,
        durable_policy: cache.durable_policy,
        keyspace_events: cache.notify_keyspace_events,
        read_through: Some((cache.bind.clone(), Arc::new(KvSource))),
        process_usage: Some(process::usage),
    }
}

pub(super) fn queue(Resolved { mq, .. }: &Resolved) -> tasks::Settings {
    tasks::Settings {
        limits: triune_mq::store::Limits {
            quota_bytes: mq.quota_bytes.unwrap_or(u64::MAX),
            retention_ms_default: mq.retention_ms,
            partitions_default: mq.partitions_default.cast_signed(),
            ..Default::default()
        },
        cleanup_interval: Duration::from_millis(mq.cleanup_interval_ms.into()),
        scrub_interval: Some(Duration::from_millis(mq.scrub_interval_ms)).filter(|it| !it.is_zero()),
    }
}

pub(super) fn kafka(config: &Resolved) -> triune_mq::api::Settings {
    triune_mq::api::Settings {
        advertise: config.kafka.advertise.clone(),
        rack: config.mq.rack.clone(),
        auto_create_topics: config.mq.auto_create_topics,
        initial_rebalance_delay_ms: config.mq.initial_rebalance_delay_ms,
        queue: queue(config),
    }
}

/// Reads the files that the section `auth` names.
fn auth(Resolved { auth, .. }: &Resolved) -> anyhow::Result<AuthSettings> {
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
