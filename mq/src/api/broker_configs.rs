//! The settings of brokers. There are three kinds:
//!
//! - The defaults for new topics can be changed for all brokers together.
//! - The [`STORED`] ones tune parts of Kafka that do not exist here. They can be changed for all brokers or for one.
//! - The others show a member's flags, and are read-only.

use triune_member::placement::FIRST_DATA_GROUP;
use triune_storage::layout;

use super::configs::{AdminApi, Described, Source, Type, check_request, describe_setting, described, edit};
use super::errors::Rejection;
use super::rights::{Need, Rights};
use super::unexpected;
use crate::store::{Op, Query, QueueReply, limits};
use crate::wire::{AlterableConfig, ErrorCode, IncrementalAlterConfigsResource};
use crate::{BrokerChange, BrokerSettings, Setting, Settings};

impl AdminApi<'_> {
    /// The empty name asks for what was changed for all brokers.
    pub(super) async fn describe_broker(self, rights: &Rights, broker: &str) -> Result<Vec<Described>, Rejection> {
        rights.cluster(Need::DescribeConfigs)?;
        self.check_broker(broker)?;
        let all = self.broker_settings().await?;
        let of_new_topic = &all.for_new_topic(Settings::default().with_defaults(self.kafka.settings.topic_defaults()));
        let defaults =
            Setting::ALL.iter().filter_map(|it| Some(describe_setting(it.broker_name()?, *it, of_new_topic)));
        let stored = STORED.iter().map(|&(name, kind, default)| {
            let find = |broker, source| Some((name, source, all.stored(&key(broker, name))?.to_owned()));
            let own = find(broker, Source::OneBroker).filter(|_| !broker.is_empty());
            let values = [own, find("", Source::AllBrokers), Some((name, Source::Default, default.into()))];
            described(name, kind, values.into_iter().flatten())
        });
        let read_only = self.flags(broker).map(|(name, kind, value, _)| Described {
            read_only: true,
            ..described(name, kind, value.map(|value| (name, Source::Flag, value)))
        });
        let configs = defaults.chain(stored).chain(read_only);
        Ok(configs.filter(|config| !broker.is_empty() || config.config_source == Source::AllBrokers as i8).collect())
    }

    /// Returns the change to log. With `replaces`, the settings that are left out return to their defaults.
    pub(super) fn broker_change(
        self,
        rights: &Rights,
        resource: &IncrementalAlterConfigsResource,
        replaces: bool,
    ) -> Result<BrokerChange, Rejection> {
        let (broker, mut change) = (&resource.resource_name, BrokerChange::default());
        rights.cluster(Need::AlterConfigs)?;
        self.check_broker(broker)?;
        check_request(&resource.configs)?;
        if replaces {
            change.stored.extend(STORED.iter().map(|(name, ..)| (key(broker, name), String::new())));
            change.topic_defaults.extend(Setting::ALL.iter().filter(|_| broker.is_empty()).map(|it| it.reset()));
        }
        for config in &resource.configs {
            let added = self.add_edit(broker, config, &mut change);
            added
                .map_err(|fault| Rejection::new(ErrorCode::INVALID_REQUEST, format!("{:.200} {fault}", config.name)))?;
        }
        Ok(change)
    }

    pub(super) async fn alter_brokers(self, change: BrokerChange, validate_only: bool) -> Result<(), Rejection> {
        let of_new_topic = self.broker_settings().await?.with(change.clone()).for_new_topic(Settings::default());
        of_new_topic.check().map_err(|error| Rejection::new(ErrorCode::INVALID_REQUEST, error))?;
        if !validate_only {
            self.kafka.write(Op::AlterBrokers(change)).await?;
        }
        Ok(())
    }

    /// The local retention of a tiered topic must also fit a total that comes from the defaults.
    pub(super) async fn check_new_topic(self, settings: &Settings) -> Result<(), Rejection> {
        if settings.is_tiered() {
            self.check_bucket(true)?;
            let settings = settings.clone().with_defaults(self.kafka.settings.topic_defaults());
            self.broker_settings().await?.for_new_topic(settings).check()?;
        }
        Ok(())
    }

    async fn broker_settings(self) -> Result<BrokerSettings, Rejection> {
        match self.kafka.read(Query::BrokerSettings).await? {
            QueueReply::BrokerSettings(all) => Ok(*all),
            other => unexpected(&other),
        }
    }

    /// The error follows the setting's name.
    fn add_edit(self, broker: &str, config: &AlterableConfig, change: &mut BrokerChange) -> Result<(), String> {
        let (name, deletes) = (config.name.as_str(), config.config_operation == AlterableConfig::DELETE);
        let for_topics = Setting::ALL.iter().find(|setting| setting.broker_name() == Some(name));
        if let Some(setting) = for_topics.filter(|_| broker.is_empty()) {
            change.topic_defaults.push(edit(*setting, config, self.kafka.majority())?);
        } else if let Some((_, kind, _)) = STORED.iter().find(|(stored, ..)| *stored == name) {
            change.stored.insert(key(broker, name), if deletes { String::new() } else { stored_value(*kind, config)? });
        } else if !deletes {
            let advice = self.flags(broker).into_iter().find(|(flag, ..)| *flag == name).map(|(.., advice)| advice);
            return Err(match (for_topics, advice) {
                (Some(_), _) => "is a default for topics, which belong to no broker; set it for all brokers".into(),
                (_, Some(advice)) => format!("cannot be changed here; {advice}"),
                _ => "cannot be changed here; for listeners, logins, TLS and limits, see `triune start --help`".into(),
            });
        }
        Ok(())
    }

    fn check_broker(self, broker: &str) -> Result<(), Rejection> {
        let topology = self.kafka.bridge.topology();
        let is_known = broker.is_empty() || topology.borrow().members.iter().any(|it| it.ordinal.to_string() == broker);
        let unknown = || Rejection::new(ErrorCode::INVALID_REQUEST, "the name must be the id of a broker, or empty");
        is_known.then_some(()).ok_or_else(unknown)
    }

    /// Lists each read-only setting with its type, its value and what to do instead of changing it. Clients ask the
    /// broker that they name, so these are this member's flags.
    fn flags(self, broker: &str) -> [(&'static str, Type, Option<String>, &'static str); 16] {
        use Type::{Boolean, Int, List, Long};
        fn text(value: impl ToString) -> Option<String> {
            Some(value.to_string())
        }
        let (kafka, own) = (self.kafka, &self.kafka.settings);
        let (copies, fixed) = (kafka.replication_factor(FIRST_DATA_GROUP), "it is fixed");
        let retention_hours = own.retention_ms.map_or(-1, |ms| ms.saturating_add(3_599_999) / 3_600_000);
        let (delay_ms, timeout_ms) = (own.initial_rebalance_delay_ms, own.transaction_timeout_ms_max);
        let connections = kafka.bridge.gauges().max(limits::CONNECTIONS);
        [
            ("advertised.listeners", List, text(format!("CLIENT://{}", kafka.advertise)), "use --kafka-advertise"),
            ("auto.create.topics.enable", Boolean, text(own.auto_create_topics), "use --mq-auto-create-topics"),
            ("broker.rack", Type::String, own.rack.clone(), "use --mq-rack"),
            ("default.replication.factor", Int, text(copies), "the cluster places the records itself"),
            ("delete.topic.enable", Boolean, text(true), fixed),
            ("group.initial.rebalance.delay.ms", Int, text(delay_ms), "use --mq-initial-rebalance-delay-ms"),
            ("log.dirs", List, text(layout::MQ), "use --data-dir"),
            ("log.retention.check.interval.ms", Long, text(own.cleanup_interval_ms), "use --mq-cleanup-interval-ms"),
            ("log.retention.hours", Int, text(retention_hours), "set log.retention.ms for all brokers"),
            ("max.connections", Int, text(connections), "use --kafka-connections-max"),
            ("node.id", Int, text(broker), fixed),
            ("num.partitions", Int, text(own.partitions_default), "use --mq-partitions-default"),
            ("offsets.retention.minutes", Int, text(7 * 24 * 60), fixed),
            ("producer.id.expiration.ms", Int, text(24 * 3_600_000), fixed),
            ("remote.log.storage.system.enable", Boolean, text(own.bucket.is_some()), "use --mq-bucket"),
            ("transaction.max.timeout.ms", Int, text(timeout_ms), "use --mq-transaction-timeout-ms-max"),
        ]
    }
}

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

/// Each with its type and Kafka's default.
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
