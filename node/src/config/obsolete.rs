//! The settings that were renamed or removed. Using one is an error that names its replacement, so that an upgrade
//! never falls back to a default silently.

use super::error::ConfigError;
use super::keys::{self, KEYS};
use super::origin::Origin;

/// A setting as an earlier release has named it. If only its path or only its flag has changed, the other stays valid.
#[derive(Debug)]
pub(crate) struct Obsolete {
    path: &'static str,
    pub(crate) flag: &'static str,
    replacement: Replacement,
}

#[derive(Clone, Copy, Debug)]
enum Replacement {
    /// The setting with this path.
    Setting(&'static str),
    /// The internal limit that has the old path as its name.
    InternalLimit,
    /// What to do instead of setting it.
    Advice(&'static str),
    /// The value is fixed or derived.
    Nothing,
}

const OBSOLETE: &[Obsolete] = &[
    renamed("archive.keep", "archive-keep", "archive.retention"),
    renamed("auth.token_ttl_s", "auth-token-ttl-s", "auth.token_ttl"),
    renamed("cache.request_bytes_max", "cache-request-bytes-max", "cache.request_size_max"),
    renamed("consensus.drift_ppm", "consensus-drift-ppm", "consensus.clock_drift_max"),
    renamed("consensus.election_ms_min", "consensus-election-ms-min", "consensus.election_timeout"),
    renamed("consensus.heartbeat_ms", "consensus-heartbeat-ms", "consensus.heartbeat_interval"),
    renamed("consensus.log_bytes_max", "consensus-log-bytes-max", "consensus.log_retention_size"),
    renamed("consensus.log_keep_s", "consensus-log-keep-s", "consensus.log_retention"),
    renamed("consensus.member_stable_s", "consensus-member-stable-s", "consensus.stabilization_time"),
    renamed("consensus.replace_after_s", "consensus-replace-after-s", "consensus.replace_after"),
    renamed("consensus.snapshot_bytes_per_s", "consensus-snapshot-bytes-per-s", "consensus.snapshot_rate"),
    renamed("etcd.quota_bytes", "etcd-quota-bytes", "etcd.quota"),
    renamed("etcd.request_bytes_max", "etcd-request-bytes-max", "etcd.request_size_max"),
    renamed("etcd.watch_progress_s", "etcd-watch-progress-s", "etcd.watch_progress_interval"),
    renamed("mq.bucket_delete_delay_ms", "mq-bucket-delete-delay-ms", "mq.bucket_delete_delay"),
    renamed("mq.cleanup_interval_ms", "mq-cleanup-interval-ms", "mq.cleanup_interval"),
    renamed("mq.disk_free_bytes_min", "mq-disk-free-bytes-min", "mq.disk_free_min"),
    renamed("mq.initial_rebalance_delay_ms", "mq-initial-rebalance-delay-ms", "mq.initial_rebalance_delay"),
    renamed("mq.quota_bytes", "mq-quota-bytes", "mq.quota"),
    renamed("mq.rack", "mq-rack", "node.zone"),
    renamed("mq.retention_ms", "mq-retention-ms", "mq.retention"),
    renamed("mq.scrub_interval_ms", "mq-scrub-interval-ms", "storage.scrub_interval"),
    renamed("mq.transaction_timeout_ms_max", "mq-transaction-timeout-ms-max", "mq.transaction_timeout_max"),
    renamed("node.log", "log", "node.log_format"),
    renamed("node.memory_bytes", "memory-bytes", "node.memory_budget"),
    renamed("node.slow_request_ms", "slow-request-ms", "node.slow_request_threshold"),
    renamed("oidc.grace_s", "oidc-grace-s", "oidc.grace_period"),
    renamed("source.keep", "source-keep", "source.retention"),
    renamed("source.keep_bytes", "source-keep-bytes", "source.retention_size"),
    renamed("storage.purge_interval_s", "storage-purge-interval-s", "storage.purge_interval"),
    renamed("storage.scrub_interval_ms", "storage-scrub-interval-ms", "storage.scrub_interval"),
    renamed("storage.segment_bytes", "storage-segment-bytes", "storage.segment_size"),
    internal("auth.records_max", "auth-records-max"),
    internal("auth.tokens_max", "auth-tokens-max"),
    internal("cache.fill_bytes_max", "cache-fill-bytes-max"),
    internal("cache.script_bytes_max", "cache-script-bytes-max"),
    internal("cache.tracking_bytes_max", "cache-tracking-bytes-max"),
    internal("etcd.buffer_bytes_max", "etcd-buffer-bytes-max"),
    internal("etcd.calls_max", "etcd-calls-max"),
    internal("etcd.watch_streams_max", "etcd-watch-streams-max"),
    internal("kafka.fetch_requests_bytes_max", "kafka-fetch-requests-bytes-max"),
    internal("kafka.fetch_responses_bytes_max", "kafka-fetch-responses-bytes-max"),
    internal("kafka.large_requests_bytes_max", "kafka-large-requests-bytes-max"),
    internal("kafka.quota_clients_max", "kafka-quota-clients-max"),
    internal("kafka.share_sessions_bytes_max", "kafka-share-sessions-bytes-max"),
    internal("mq.client_quotas_max", "mq-client-quotas-max"),
    internal("mq.delay_partitions_max", "mq-delay-partitions-max"),
    internal("mq.members_bytes_max", "mq-members-bytes-max"),
    internal("mq.offsets_bytes_max", "mq-offsets-bytes-max"),
    internal("mq.producer_states_max", "mq-producer-states-max"),
    internal("mq.topic_copies_max", "mq-topic-copies-max"),
    internal("mq.transaction_partitions_max", "mq-transaction-partitions-max"),
    internal("mq.transactional_ids_max", "mq-transactional-ids-max"),
    internal("node.waiting_bytes_max", "waiting-bytes-max"),
    internal("node.waiting_requests_max", "waiting-requests-max"),
    internal("txn.cursors_bytes_max", "txn-cursors-bytes-max"),
    Obsolete {
        path: "consensus.election_ms_max",
        flag: "consensus-election-ms-max",
        replacement: Replacement::Nothing,
    },
    Obsolete { path: "etcd.lease_ttl_s_min", flag: "etcd-lease-ttl-s-min", replacement: Replacement::Nothing },
    Obsolete {
        path: "node.groups",
        flag: "groups",
        replacement: Replacement::Advice(
            "remove it, and add data groups with `triune group add`. If the cluster was formed with several groups, take a \
             backup with the release that runs it, and restore that",
        ),
    },
];

const fn renamed(path: &'static str, flag: &'static str, new_path: &'static str) -> Obsolete {
    Obsolete { path, flag, replacement: Replacement::Setting(new_path) }
}

const fn internal(path: &'static str, flag: &'static str) -> Obsolete {
    Obsolete { path, flag, replacement: Replacement::InternalLimit }
}

impl Obsolete {
    /// Lists the settings whose flag and variable no longer exist.
    pub(crate) fn flags() -> impl Iterator<Item = &'static Self> {
        OBSOLETE.iter().filter(|old| KEYS.iter().all(|key| key.flag != old.flag))
    }

    /// Finds a setting by its former TOML path.
    pub(crate) fn find(path: &str) -> Option<&'static Self> {
        OBSOLETE.iter().find(|old| old.path == path)
    }

    /// Returns the error for a use of this setting. It spells both names as they are written in `origin`.
    pub(crate) fn error(&self, origin: Origin) -> ConfigError {
        let spell = |path: &str, flag: &str| match &origin {
            Origin::Flag => format!("--{flag}"),
            Origin::Environment => keys::variable_of_flag(flag),
            Origin::File(_) | Origin::Default | Origin::Program => path.to_owned(),
        };
        let key = spell(self.path, self.flag);
        match self.replacement {
            Replacement::Setting(path) => {
                let new = keys::find(path).expect("each replacement is a current setting");
                let replacement = spell(new.path, new.flag);
                ConfigError::Replaced { key, origin, replacement }
            }
            Replacement::InternalLimit => ConfigError::InternalLimit { key, origin, limit: self.path },
            Replacement::Advice(advice) => ConfigError::Superseded { key, origin, advice },
            Replacement::Nothing => ConfigError::Removed { key, origin },
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::stores;

    #[test]
    fn each_replacement_exists() {
        for old in OBSOLETE {
            let exists = match old.replacement {
                Replacement::Setting(path) => keys::find(path).is_some(),
                Replacement::InternalLimit => stores::limits().any(|it| it.name == old.path && it.flag.is_none()),
                Replacement::Advice(_) | Replacement::Nothing => continue,
            };
            assert!(exists, "{old:?}");
        }
    }

    #[test]
    fn the_number_of_groups_is_answered_with_data_groups_and_a_restore() {
        let error = Obsolete::find("node.groups").unwrap().error(Origin::Flag).to_string();
        assert!(["--groups", "triune group add", "backup"].iter().all(|word| error.contains(word)), "{error}");
    }

    #[test]
    fn the_former_setting_of_a_limit_names_its_override() {
        let error = Obsolete::find("etcd.calls_max").unwrap().error(Origin::Flag).to_string();
        assert!(error.ends_with("use --limit-override etcd.calls_max=VALUE"), "{error}");
    }
}
