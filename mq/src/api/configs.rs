//! DescribeConfigs, AlterConfigs and IncrementalAlterConfigs. A broker's settings are the topics' defaults, and are
//! read-only.

use std::collections::BTreeSet;

use futures_util::stream::{self, StreamExt as _};

use super::KafkaApi;
use super::errors::{Kind, Rejection, lookup_name, topics_of};
use super::rights::{Need, Rights};
use crate::store::Query;
use crate::wire::{
    AlterConfigsRequest, AlterConfigsResourceResponse, AlterConfigsResponse, AlterableConfig, CreatableTopicConfig,
    CreatableTopicConfigs, DescribeConfigsRequest, DescribeConfigsResource, DescribeConfigsResourceResult,
    DescribeConfigsResponse, DescribeConfigsResult, DescribeConfigsSynonym, ErrorCode, IncrementalAlterConfigsRequest,
    IncrementalAlterConfigsResource, RESOURCE_GROUP, RESOURCE_TOPIC,
};
use crate::{Setting, SettingEdit, Settings, TopicChange, check_topic_name};

/// The numbers are the protocol's.
#[derive(Clone, Copy)]
pub(super) enum Type {
    Boolean = 1,
    String = 2,
    Int = 3,
    Long = 5,
    Double = 6,
    List = 7,
}

/// The requests with which tools describe and configure the cluster.
#[derive(Clone, Copy)]
pub(super) struct AdminApi<'a> {
    pub(super) kafka: &'a KafkaApi,
}

impl AdminApi<'_> {
    pub(super) async fn describe_configs(
        self,
        rights: &Rights,
        mut request: DescribeConfigsRequest,
    ) -> DescribeConfigsResponse {
        // A repeated resource would let a small request cause a huge response.
        let mut seen = BTreeSet::new();
        request.resources.retain(|resource| seen.insert((resource.resource_type, resource.resource_name.clone())));
        let names = request.resources.iter().map(|resource| lookup_name(&resource.resource_name).into()).collect();
        let topics =
            topics_of(self.kafka.read(Query::Topics(Some(names))).await, request.resources.len(), Kind::Metadata);
        let groups = request.resources.iter().filter(|resource| resource.resource_type == RESOURCE_GROUP);
        let groups =
            groups.map(|resource| self.kafka.share_api().describe_group_configs(rights, resource)).collect::<Vec<_>>();
        let mut groups = stream::iter(groups).buffered(GROUPS_AT_ONCE).collect::<Vec<_>>().await.into_iter();
        let results = request.resources.into_iter().zip(topics).map(|(resource, topic)| {
            if let Some(found) = (resource.resource_type == RESOURCE_GROUP).then(|| groups.next()).flatten() {
                let (error_code, error_message) = self.kafka.outcome(found.as_ref().map_err(Rejection::clone));
                let DescribeConfigsResource { resource_type, resource_name, .. } = resource;
                let configs = found.unwrap_or_default();
                return DescribeConfigsResult { error_code, error_message, resource_type, resource_name, configs };
            }
            let settings = match resource.resource_type {
                RESOURCE_TOPIC => {
                    check_topic(rights, Need::Describe, &resource.resource_name).and(topic).map(|topic| topic.settings)
                }
                RESOURCE_BROKER => {
                    let defaults = Settings::default().with_retention_default(self.kafka.settings.retention_ms);
                    rights.cluster().map(|()| defaults).map_err(Rejection::from)
                }
                _ => Err(Rejection::new(ErrorCode::INVALID_REQUEST, "only topics, groups and brokers have settings")),
            };
            let mut configs: Vec<_> =
                settings.iter().flat_map(|all| describe(&resource, all, request.include_synonyms)).collect();
            if resource.resource_type == RESOURCE_BROKER && settings.is_ok() {
                configs.extend(self.member_configs(&resource));
                // The empty name asks for what was changed for all brokers while they run.
                configs.retain(|_| !resource.resource_name.is_empty());
            }
            let (error_code, error_message) = self.kafka.outcome(settings);
            let DescribeConfigsResource { resource_type, resource_name, .. } = resource;
            DescribeConfigsResult { error_code, error_message, resource_type, resource_name, configs }
        });
        DescribeConfigsResponse { throttle_time_ms: 0, results: results.collect() }
    }

    fn member_configs(self, resource: &DescribeConfigsResource) -> Vec<DescribeConfigsResourceResult> {
        let (own, members) = (&self.kafka.settings, self.kafka.bridge.topology().borrow().members.len());
        let all = [
            ("auto.create.topics.enable", Type::Boolean, Some(own.auto_create_topics.to_string())),
            ("broker.rack", Type::String, own.rack.clone()),
            ("default.replication.factor", Type::Int, Some(members.to_string())),
            ("delete.topic.enable", Type::Boolean, Some(true.to_string())),
            ("group.initial.rebalance.delay.ms", Type::Int, Some(own.initial_rebalance_delay_ms.to_string())),
            ("log.retention.check.interval.ms", Type::Long, Some(own.cleanup_interval_ms.to_string())),
            ("num.partitions", Type::Int, Some(own.partitions_default.to_string())),
        ];
        let configs = all.into_iter().map(|(name, kind, value)| DescribeConfigsResourceResult {
            name: name.into(),
            value,
            read_only: true,
            config_source: SOURCE_STATIC,
            config_type: kind as i8,
            ..Default::default()
        });
        configs.filter(|config| is_wanted(resource, &config.name)).collect()
    }

    /// The settings that the request leaves out return to their defaults.
    pub(super) async fn replace_configs(self, rights: &Rights, request: AlterConfigsRequest) -> AlterConfigsResponse {
        let resources = request.resources.into_iter().map(|resource| IncrementalAlterConfigsResource {
            resource_type: resource.resource_type,
            resource_name: resource.resource_name,
            configs: resource.configs.into_iter().map(Into::into).collect(),
        });
        let request =
            IncrementalAlterConfigsRequest { resources: resources.collect(), validate_only: request.validate_only };
        self.alter_configs(rights, request, &Setting::ALL.map(Setting::reset)).await
    }

    /// Each topic gets the `first` edits before its own. If there are any, groups are reset first too.
    pub(super) async fn alter_configs(
        self,
        rights: &Rights,
        request: IncrementalAlterConfigsRequest,
        first: &[SettingEdit],
    ) -> AlterConfigsResponse {
        let changes = request.resources.iter().map(|resource| {
            if resource.resource_type != RESOURCE_TOPIC {
                return Err(Rejection::new(
                    ErrorCode::INVALID_REQUEST,
                    "only the settings of topics and groups can be changed",
                ));
            }
            check_topic(rights, Need::Manage, &resource.resource_name)?;
            let edits = [first, &edits(&resource.configs, self.kafka.majority())?].concat();
            Ok(TopicChange { name: resource.resource_name.clone(), partitions: None, edits })
        });
        let results = self.kafka.alter_topics(changes.collect(), request.validate_only).await;
        let mut results: Vec<_> = results.into_iter().map(|result| result.map(drop)).collect();
        for (resource, result) in request.resources.iter().zip(&mut results) {
            if resource.resource_type == RESOURCE_GROUP {
                *result = match self.kafka.share_api().check_group_configs(rights, resource, !first.is_empty()) {
                    Ok(configure) if !request.validate_only => self.kafka.share_api().configure_group(configure).await,
                    checked => checked.map(drop),
                };
            }
        }
        let responses = request.resources.into_iter().zip(results).map(|(resource, result)| {
            let (error_code, error_message) = self.kafka.outcome(result);
            let IncrementalAlterConfigsResource { resource_type, resource_name, .. } = resource;
            AlterConfigsResourceResponse { error_code, error_message, resource_type, resource_name }
        });
        AlterConfigsResponse { throttle_time_ms: 0, responses: responses.collect() }
    }
}

pub(super) fn parse(configs: &[CreatableTopicConfig], majority: usize) -> Result<Settings, Rejection> {
    Ok(Settings::default().with(&edits(&configs.iter().cloned().map(Into::into).collect::<Vec<_>>(), majority)?))
}

pub(super) fn of_new_topic(settings: &Settings) -> Vec<CreatableTopicConfigs> {
    let all =
        describe(&DescribeConfigsResource { resource_type: RESOURCE_TOPIC, ..Default::default() }, settings, false);
    let configs =
        all.into_iter().map(|DescribeConfigsResourceResult { name, value, read_only, config_source, .. }| {
            CreatableTopicConfigs { name, value, read_only, config_source, is_sensitive: false }
        });
    configs.collect()
}

fn check_topic(rights: &Rights, need: Need, name: &str) -> Result<(), Rejection> {
    rights.topic(need, name)?;
    Ok(check_topic_name(name)?)
}

fn edits(configs: &[AlterableConfig], majority: usize) -> Result<Vec<SettingEdit>, Rejection> {
    if configs.iter().map(|config| &config.name).collect::<BTreeSet<_>>().len() < configs.len() {
        return Err(Rejection::new(ErrorCode::INVALID_REQUEST, "the request names a setting twice"));
    }
    let copies = configs.iter().find(|config| config.name == Setting::MinInsyncReplicas.name());
    if copies.and_then(|config| config.value.as_ref()?.trim().parse().ok()) > Some(majority) {
        let message = format!(
            "min.insync.replicas must be at most {majority}, because a majority of the members acknowledges each record"
        );
        return Err(Rejection::new(ErrorCode::INVALID_CONFIG, message));
    }
    configs.iter().filter_map(|config| edit(config).transpose()).collect()
}

/// Accepts a setting only if the topic will behave that way.
fn edit(AlterableConfig { name, config_operation, value }: &AlterableConfig) -> Result<Option<SettingEdit>, Rejection> {
    let invalid = |message: String| Rejection::new(ErrorCode::INVALID_CONFIG, message);
    let Some(setting) = Setting::ALL.into_iter().find(|setting| setting.name() == name) else {
        return match FIXED.iter().find(|(fixed, ..)| fixed == name) {
            Some((.., only)) if *config_operation == AlterableConfig::DELETE || value.as_deref() == Some(only) => {
                Ok(None)
            }
            Some((.., only)) => Err(invalid(format!("the only supported value of {name} is {only}"))),
            None => Err(invalid(format!("the topic setting {name:.200} is not supported"))),
        };
    };
    let edit = match (*config_operation, value) {
        (AlterableConfig::DELETE, _) => Ok(setting.reset()),
        (_, None) => return Err(invalid(format!("{name} needs a value"))),
        (AlterableConfig::SET, Some(text)) => setting.set(text),
        (AlterableConfig::APPEND, Some(text)) => setting.append(text),
        (AlterableConfig::SUBTRACT, Some(text)) => setting.subtract(text),
        _ => return Err(Rejection::new(ErrorCode::INVALID_REQUEST, "unknown operation on a setting")),
    };
    edit.map(Some).map_err(|error| invalid(error.to_string()))
}

fn describe(
    resource: &DescribeConfigsResource,
    settings: &Settings,
    synonyms: bool,
) -> Vec<DescribeConfigsResourceResult> {
    let is_topic = resource.resource_type == RESOURCE_TOPIC;
    let default = |name: &str, broker_name: &str, value: String, kind: Type| {
        let synonym =
            || DescribeConfigsSynonym { name: broker_name.into(), value: Some(value.clone()), source: SOURCE_DEFAULT };
        DescribeConfigsResourceResult {
            name: if is_topic { name } else { broker_name }.into(),
            synonyms: synonyms.then(synonym).into_iter().collect(),
            value: Some(value),
            read_only: true,
            config_source: SOURCE_DEFAULT,
            config_type: kind as i8,
            ..Default::default()
        }
    };
    let variable = Setting::ALL.into_iter().map(|setting| {
        let (broker_name, kind) = broker_name_and_type(setting);
        let inherited = settings.clone().with(&[setting.reset()]).text(setting);
        let mut config = default(setting.name(), broker_name, inherited, kind);
        config.read_only = !is_topic;
        if settings.overrides(setting) {
            (config.value, config.config_source) = (Some(settings.text(setting)), SOURCE_TOPIC);
            let own =
                DescribeConfigsSynonym { name: config.name.clone(), value: config.value.clone(), source: SOURCE_TOPIC };
            config.synonyms.splice(..0, synonyms.then_some(own));
        }
        config
    });
    let fixed =
        FIXED.into_iter().map(|(name, broker_name, kind, value)| default(name, broker_name, value.into(), kind));
    variable.chain(fixed).filter(|config| is_wanted(resource, &config.name)).collect()
}

pub(super) fn is_wanted(resource: &DescribeConfigsResource, name: &String) -> bool {
    resource.configuration_keys.as_ref().is_none_or(|wanted| wanted.is_empty() || wanted.contains(name))
}

const fn broker_name_and_type(setting: Setting) -> (&'static str, Type) {
    match setting {
        Setting::CleanupPolicy => ("log.cleanup.policy", Type::List),
        Setting::DeleteRetentionMs => ("log.cleaner.delete.retention.ms", Type::Long),
        Setting::MaxMessageBytes => ("message.max.bytes", Type::Int),
        Setting::MinCleanableDirtyRatio => ("log.cleaner.min.cleanable.ratio", Type::Double),
        Setting::MinCompactionLagMs => ("log.cleaner.min.compaction.lag.ms", Type::Long),
        Setting::RetentionBytes => ("log.retention.bytes", Type::Long),
        Setting::RetentionMs => ("log.retention.ms", Type::Long),
        Setting::SegmentBytes => ("log.segment.bytes", Type::Int),
        Setting::TakesDeadLetters => ("errors.deadletterqueue.group.enable", Type::Boolean),
        Setting::Group => ("triune.group", Type::Int),
        Setting::DelayTarget => ("triune.delay.target", Type::String),
        Setting::SegmentMs => ("log.roll.ms", Type::Long),
        Setting::MaxCompactionLagMs => ("log.cleaner.max.compaction.lag.ms", Type::Long),
        Setting::TimestampType => ("log.message.timestamp.type", Type::String),
        Setting::TimestampAfterMaxMs => ("log.message.timestamp.after.max.ms", Type::Long),
        Setting::MinInsyncReplicas => ("min.insync.replicas", Type::Int),
        Setting::FlushMessages => ("log.flush.interval.messages", Type::Long),
        Setting::FlushMs => ("log.flush.interval.ms", Type::Long),
        Setting::FileDeleteDelayMs => ("log.segment.delete.delay.ms", Type::Long),
    }
}

/// The settings with one possible value: the name for a topic, the name for a broker, the type and that value.
const FIXED: [(&str, &str, Type, &str); 8] = [
    ("compression.type", "compression.type", Type::String, "producer"),
    ("local.retention.bytes", "log.local.retention.bytes", Type::Long, "-2"),
    ("local.retention.ms", "log.local.retention.ms", Type::Long, "-2"),
    ("message.timestamp.before.max.ms", "log.message.timestamp.before.max.ms", Type::Long, "9223372036854775807"),
    ("preallocate", "log.preallocate", Type::Boolean, "false"),
    ("remote.storage.enable", "remote.log.storage.system.enable", Type::Boolean, "false"),
    ("segment.jitter.ms", "log.roll.jitter.ms", Type::Long, "0"),
    ("unclean.leader.election.enable", "unclean.leader.election.enable", Type::Boolean, "false"),
];

pub(super) const RESOURCE_BROKER: i8 = 4;
/// Each group's settings take a linearizable read.
const GROUPS_AT_ONCE: usize = 64;
const SOURCE_TOPIC: i8 = 1;
const SOURCE_STATIC: i8 = 4;
pub(super) const SOURCE_DEFAULT: i8 = 5;
