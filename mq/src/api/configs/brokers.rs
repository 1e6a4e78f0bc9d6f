//! The settings of brokers. There are three kinds:
//!
//! - The defaults for new topics can be changed for all brokers together.
//! - The [`STORED`] ones tune parts of Kafka that do not exist here. They can be changed for all brokers or for one,
//!   and have no effect. Accepting them lets tools that set them work.
//! - The others reflect a member's flags, and are read-only.
//!
//! `mod.rs` calls this file for a resource of Kafka's type `BROKER`. The resource's name is a broker's id, or is
//! empty for all brokers.

use std::sync::Arc;

use triune_member::MemberClient;
use triune_storage::layout;

use super::{Described, Omitted, Source, Type, check_request, describe_setting, described, edit};
use crate::api::Shared;
use crate::api::catalog::AlterMode;
use crate::api::cluster::Cluster;
use crate::api::errors::Rejection;
use crate::api::permissions::{AclOperation, Permissions};
use crate::api::routing::Router;
use crate::store::{limits, requests};
use crate::wire::{AlterableConfig, ErrorCode, IncrementalAlterConfigsResource};
use crate::{BrokerChange, BrokerSettings, Setting, Settings};

/// Describes and changes the settings of brokers. The read-only ones are this member's.
#[derive(Debug)]
pub(super) struct BrokerConfigs {
    member_client: Arc<MemberClient>,
    cluster: Arc<Cluster>,
    router: Arc<Router>,
    settings: Arc<crate::config::Settings>,
}

/// A read-only setting of a broker.
struct Flag {
    name: &'static str,
    kind: Type,
    value: Option<String>,
    /// What to do instead of changing the setting.
    advice: &'static str,
}

impl BrokerConfigs {
    pub(super) fn new(shared: &Shared) -> Self {
        Self {
            member_client: Arc::clone(&shared.member_client),
            cluster: Arc::clone(&shared.cluster),
            router: Arc::clone(&shared.router),
            settings: Arc::clone(&shared.settings),
        }
    }

    /// Describes the settings of `broker`. The empty name selects the cluster-wide dynamic defaults.
    pub(super) async fn describe_broker(
        &self,
        permissions: &Permissions,
        broker: &str,
    ) -> Result<Vec<Described>, Rejection> {
        permissions.cluster(AclOperation::DescribeConfigs)?;
        self.check_broker(broker)?;
        let all = self.broker_settings().await?;

        let of_new_topic = &all.for_new_topic(Settings::default().with_defaults(self.settings.topic_defaults()));
        let defaults =
            Setting::ALL.iter().filter_map(|it| Some(describe_setting(it.broker_name()?, *it, of_new_topic)));
        let stored = STORED.iter().map(|&(name, kind, default)| {
            let find = |broker, source| Some((name, source, all.stored(&key(broker, name))?.to_owned()));
            let own = find(broker, Source::OneBroker).filter(|_| !broker.is_empty());
            let values = [own, find("", Source::AllBrokers), Some((name, Source::Default, default.into()))];
            described(name, kind, values.into_iter().flatten())
        });
        let read_only = self.broker_flags(broker).map(|Flag { name, kind, value, .. }| Described {
            read_only: true,
            ..described(name, kind, value.map(|value| (name, Source::Flag, value)))
        });

        let configs = defaults.chain(stored).chain(read_only);
        // For the empty name, only the settings that were changed for all brokers are listed.
        Ok(configs.filter(|config| !broker.is_empty() || config.config_source == Source::AllBrokers as i8).collect())
    }

    /// Checks a request to change a broker's settings, and returns the change to log.
    pub(super) fn broker_change(
        &self,
        permissions: &Permissions,
        resource: &IncrementalAlterConfigsResource,
        omitted: Omitted,
    ) -> Result<BrokerChange, Rejection> {
        let broker = &resource.resource_name;
        permissions.cluster(AclOperation::AlterConfigs)?;
        self.check_broker(broker)?;
        check_request(&resource.configs)?;

        let mut change = BrokerChange::default();
        // The older AlterConfigs resets every setting that the request omits.
        if omitted == Omitted::Reset {
            // An empty value removes the stored setting.
            change.stored.extend(STORED.iter().map(|(name, ..)| (key(broker, name), String::new())));
            if broker.is_empty() {
                change.topic_defaults.extend(Setting::ALL.iter().map(|setting| setting.reset()));
            }
        }
        for config in &resource.configs {
            if let Err(fault) = self.add_broker_edit(broker, config, &mut change) {
                return Err(Rejection::new(ErrorCode::INVALID_REQUEST, format!("{:.200} {fault}", config.name)));
            }
        }
        Ok(change)
    }

    /// Logs `change`, if the defaults for new topics remain consistent with it.
    pub(super) async fn alter_brokers(&self, change: BrokerChange, mode: AlterMode) -> Result<(), Rejection> {
        // The member's own defaults are omitted. `check` uses them only for the retention of a tiered topic, which
        // `check_tiered_topics` covers when one is created.
        let of_new_topic = self.broker_settings().await?.with(change.clone()).for_new_topic(Settings::default());
        of_new_topic.check().map_err(|error| Rejection::new(ErrorCode::INVALID_REQUEST, error))?;
        if mode == AlterMode::Apply {
            self.router.write(requests::alter_brokers(change)).await?;
        }
        Ok(())
    }

    async fn broker_settings(&self) -> Result<BrokerSettings, Rejection> {
        Ok(self.router.read(requests::broker_settings()).await?)
    }

    /// Adds the edit of one setting to `change`. The text of an error continues a sentence that starts with its name.
    fn add_broker_edit(&self, broker: &str, config: &AlterableConfig, change: &mut BrokerChange) -> Result<(), String> {
        let name = config.name.as_str();
        let deletes = config.config_operation == AlterableConfig::DELETE;
        let for_topics = Setting::ALL.iter().find(|setting| setting.broker_name() == Some(name));
        if let Some(setting) = for_topics.filter(|_| broker.is_empty()) {
            // The majority of the replicas is the highest valid `min.insync.replicas`.
            change.topic_defaults.push(edit(*setting, config, self.cluster.majority())?);
        } else if let Some((_, kind, _)) = STORED.iter().find(|(stored, ..)| *stored == name) {
            change.stored.insert(key(broker, name), if deletes { String::new() } else { stored_value(*kind, config)? });
        } else if !deletes {
            // Any other setting is read-only or unknown. Deleting it changes nothing, and is allowed.
            let advice = self.broker_flags(broker).into_iter().find(|flag| flag.name == name).map(|flag| flag.advice);
            return Err(match (for_topics, advice) {
                (Some(_), _) => "is a default for topics, which belong to no broker; set it for all brokers".into(),
                (_, Some(advice)) => format!("cannot be changed here; {advice}"),
                _ => "cannot be changed here; for listeners, logins, TLS and limits, see `triune start --help`".into(),
            });
        }
        Ok(())
    }

    fn check_broker(&self, broker: &str) -> Result<(), Rejection> {
        let topology = self.member_client.topology();
        let is_known = broker.is_empty() || topology.borrow().members.iter().any(|it| it.ordinal.to_string() == broker);
        if !is_known {
            return Err(Rejection::new(ErrorCode::INVALID_REQUEST, "the name must be the id of a broker, or empty"));
        }
        Ok(())
    }

    /// Lists the read-only settings. Clients send the request to the broker concerned, so the values are this member's
    /// flags.
    fn broker_flags(&self, broker: &str) -> [Flag; 16] {
        use Type::{Boolean, Int, List, Long};
        fn text(value: impl ToString) -> Option<String> {
            Some(value.to_string())
        }
        let own = &self.settings;
        let factor = self.cluster.capacity().default_factor();
        let fixed = "it is fixed";
        let retention_hours = own.retention_ms.map_or(-1, |ms| ms.saturating_add(3_599_999) / 3_600_000);
        let delay_ms = own.initial_rebalance_delay.as_millis();
        let timeout_ms = own.transaction_timeout_max.as_millis();
        let advertised = self.cluster.advertised().map(|addr| format!("CLIENT://{addr}"));
        // `max` looks up this member's setting of a limit.
        let connections = self.member_client.gauges().max(limits::CONNECTIONS);
        [
            ("advertised.listeners", List, advertised, "use --kafka-advertise"),
            ("auto.create.topics.enable", Boolean, text(own.auto_create_topics), "use --mq-auto-create-topics"),
            ("broker.rack", Type::String, own.zone.clone(), "use --zone"),
            ("default.replication.factor", Int, text(factor), "the cluster places the records itself"),
            ("delete.topic.enable", Boolean, text(true), fixed),
            ("group.initial.rebalance.delay.ms", Int, text(delay_ms), "use --mq-initial-rebalance-delay"),
            ("log.dirs", List, text(layout::MQ), "use --data-dir"),
            (
                "log.retention.check.interval.ms",
                Long,
                text(own.cleanup_interval.as_millis()),
                "use --mq-cleanup-interval",
            ),
            ("log.retention.hours", Int, text(retention_hours), "set log.retention.ms for all brokers"),
            ("max.connections", Int, text(connections), "use --kafka-connections-max"),
            ("node.id", Int, text(broker), fixed),
            ("num.partitions", Int, text(own.partitions_default), "use --mq-partitions-default"),
            ("offsets.retention.minutes", Int, text(7 * 24 * 60), fixed),
            ("producer.id.expiration.ms", Int, text(24 * 3_600_000), fixed),
            ("remote.log.storage.system.enable", Boolean, text(own.bucket.is_some()), "use --mq-bucket"),
            ("transaction.max.timeout.ms", Int, text(timeout_ms), "use --mq-transaction-timeout-max"),
        ]
        .map(|(name, kind, value, advice)| Flag { name, kind, value, advice })
    }
}

/// Returns the key under which a [`STORED`] setting of `broker` is kept.
fn key(broker: &str, name: &str) -> String {
    format!("{broker}/{name}")
}

fn stored_value(kind: Type, config: &AlterableConfig) -> Result<String, &'static str> {
    let text = config.value.as_deref().filter(|_| config.config_operation == AlterableConfig::SET);
    let text = text.ok_or("can only be set to a value or deleted")?.trim();
    match kind {
        Type::Boolean => {
            text.to_ascii_lowercase().parse::<bool>().map(|it| it.to_string()).or(Err("must be true or false"))
        }
        Type::Int | Type::Long => {
            text.parse::<u64>().map(|it| it.to_string()).or(Err("must be an integer of at least 0"))
        }
        Type::Double => text.parse::<f64>().map(|it| format!("{it:?}")).or(Err("must be a number")),
        Type::String | Type::List => (text.len() <= 1024).then(|| text.into()).ok_or("must be at most 1024 bytes long"),
    }
}

const UNLIMITED: &str = "9223372036854775807";

/// The settings that are only stored, each with its type and Kafka's default.
const STORED: &[(&str, Type, &str)] = &[
    ("background.threads", Type::Int, "10"),
    ("follower.fetch.last.tiered.offset.enable", Type::Boolean, "false"),
    ("follower.replication.throttled.rate", Type::Long, UNLIMITED),
    ("group.consumer.assignment.interval.ms", Type::Int, "1000"),
    ("group.coordinator.cached.buffer.max.bytes", Type::Int, "1048588"),
    ("group.share.assignment.interval.ms", Type::Int, "1000"),
    ("group.streams.assignment.interval.ms", Type::Int, "1000"),
    ("leader.replication.throttled.rate", Type::Long, UNLIMITED),
    ("log.cleaner.backoff.ms", Type::Long, "15000"),
    ("log.cleaner.dedupe.buffer.size", Type::Long, "134217728"),
    ("log.cleaner.io.buffer.load.factor", Type::Double, "0.9"),
    ("log.cleaner.io.buffer.size", Type::Int, "524288"),
    ("log.cleaner.threads", Type::Int, "1"),
    ("num.io.threads", Type::Int, "8"),
    ("num.network.threads", Type::Int, "3"),
    ("num.recovery.threads.per.data.dir", Type::Int, "2"),
    ("num.replica.fetchers", Type::Int, "1"),
    ("remote.fetch.max.wait.ms", Type::Int, "500"),
    ("remote.list.offsets.request.timeout.ms", Type::Long, "30000"),
    ("remote.log.index.file.cache.total.size.bytes", Type::Long, "1073741824"),
    ("remote.log.manager.copier.thread.pool.size", Type::Int, "10"),
    ("remote.log.manager.copy.max.bytes.per.second", Type::Long, UNLIMITED),
    ("remote.log.manager.expiration.thread.pool.size", Type::Int, "10"),
    ("remote.log.manager.fetch.max.bytes.per.second", Type::Long, UNLIMITED),
    ("remote.log.manager.follower.thread.pool.size", Type::Int, "2"),
    ("remote.log.reader.threads", Type::Int, "10"),
    ("replica.alter.log.dirs.io.max.bytes.per.second", Type::Long, UNLIMITED),
    ("sasl.kerberos.kinit.cmd", Type::String, "/usr/bin/kinit"),
    ("sasl.kerberos.min.time.before.relogin", Type::Long, "60000"),
    ("sasl.kerberos.principal.to.local.rules", Type::List, "DEFAULT"),
    ("sasl.kerberos.service.name", Type::String, ""),
    ("sasl.kerberos.ticket.renew.jitter", Type::Double, "0.05"),
    ("sasl.kerberos.ticket.renew.window.factor", Type::Double, "0.8"),
    ("sasl.login.refresh.buffer.seconds", Type::Int, "300"),
    ("sasl.login.refresh.min.period.seconds", Type::Int, "60"),
    ("sasl.login.refresh.window.factor", Type::Double, "0.8"),
    ("sasl.login.refresh.window.jitter", Type::Double, "0.05"),
    ("sasl.mechanism.inter.broker.protocol", Type::String, "GSSAPI"),
    ("share.coordinator.cached.buffer.max.bytes", Type::Int, "1048588"),
    ("transaction.partition.verification.enable", Type::Boolean, "true"),
];
