//! DescribeConfigs, AlterConfigs, IncrementalAlterConfigs and ListConfigResources, and the settings of topics in them.
//!
//! `brokers.rs` has the settings of brokers, and `share_groups.rs` those of share groups.

mod brokers;
mod share_groups;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use futures_util::stream::{self, StreamExt as _};

use self::brokers::BrokerConfigs;
use self::share_groups::{check_group_configs, configure_group, describe_group_configs, group_config_names};
use super::Shared;
use super::brokers::BrokerDirectory;
use super::catalog::{AlterMode, alter_topics, topic_names};
use super::cluster::Cluster;
use super::errors::{Kind, Rejection, Results, lookup_name, topics_of};
use super::frames::Closed;
use super::metrics::KafkaMetrics;
use super::permissions::{AclOperation, Permissions};
use super::routing::Router;
use crate::store::requests;
use crate::wire::{
    AlterConfigsRequest, AlterConfigsResourceResponse, AlterConfigsResponse, AlterableConfig, ConfigResource,
    CreatableTopicConfig, CreatableTopicConfigs, DescribeConfigsRequest, DescribeConfigsResource,
    DescribeConfigsResourceResult, DescribeConfigsResponse, DescribeConfigsResult, DescribeConfigsSynonym, ErrorCode,
    IncrementalAlterConfigsRequest, IncrementalAlterConfigsResource, ListConfigResourcesRequest,
    ListConfigResourcesResponse, RESOURCE_BROKER, RESOURCE_GROUP, RESOURCE_TOPIC,
};
use crate::{QueueError, Setting, SettingEdit, Settings, TopicChange, TopicDescription, check_topic_name, settings};

/// Describes and changes the settings of topics, brokers and share groups.
#[derive(Debug)]
pub(super) struct ConfigsHandler {
    cluster: Arc<Cluster>,
    router: Arc<Router>,
    brokers: Arc<BrokerDirectory>,
    metrics: Arc<KafkaMetrics>,
    settings: Arc<crate::config::Settings>,
    broker_configs: BrokerConfigs,
}

/// The type of a setting's value. The numbers are the protocol's.
#[derive(Clone, Copy, PartialEq)]
enum Type {
    Boolean = 1,
    String = 2,
    Int = 3,
    Long = 5,
    Double = 6,
    List = 7,
}

/// Where a value comes from. The numbers are the protocol's.
#[derive(Clone, Copy, PartialEq)]
enum Source {
    Topic = 1,
    OneBroker = 2,
    AllBrokers = 3,
    Flag = 4,
    Default = 5,
    Group = 8,
}

/// One setting in a DescribeConfigs response.
type Described = DescribeConfigsResourceResult;

/// What happens to the settings that a request omits.
#[derive(Clone, Copy, PartialEq)]
pub(super) enum Omitted {
    /// Omitted settings keep their values, as in IncrementalAlterConfigs.
    Kept,
    /// Omitted settings return to their defaults, as in AlterConfigs.
    Reset,
}

impl ConfigsHandler {
    pub(super) fn new(shared: &Shared) -> Self {
        Self {
            cluster: Arc::clone(&shared.cluster),
            router: Arc::clone(&shared.router),
            brokers: Arc::clone(&shared.brokers),
            metrics: Arc::clone(&shared.metrics),
            settings: Arc::clone(&shared.settings),
            broker_configs: BrokerConfigs::new(shared),
        }
    }

    pub(super) async fn describe_configs(
        &self,
        permissions: &Permissions,
        mut request: DescribeConfigsRequest,
    ) -> DescribeConfigsResponse {
        // A duplicate resource would let a small request cause a huge response.
        let mut seen = BTreeSet::new();
        request.resources.retain(|resource| seen.insert((resource.resource_type, resource.resource_name.clone())));

        // One read looks up every name as a topic. The results for brokers and groups are ignored.
        let names = request.resources.iter().map(|resource| lookup_name(&resource.resource_name).into()).collect();
        let topics = topics_of(
            self.router.read(requests::describe_topics(names)).await,
            request.resources.len(),
            Kind::Metadata,
        );

        let resources = request.resources.into_iter().zip(topics);
        let synonyms = request.include_synonyms;
        let results: Vec<_> =
            resources.map(|(it, topic)| self.describe_resource(permissions, it, topic, synonyms)).collect();
        let results = stream::iter(results).buffered(CONCURRENT_READS_MAX).collect().await;
        DescribeConfigsResponse { throttle_time_ms: 0, results }
    }

    /// Serves AlterConfigs. The settings that the request omits return to their defaults.
    pub(super) async fn replace_configs(
        &self,
        permissions: &Permissions,
        request: AlterConfigsRequest,
    ) -> AlterConfigsResponse {
        let resources = request.resources.into_iter().map(|resource| IncrementalAlterConfigsResource {
            resource_type: resource.resource_type,
            resource_name: resource.resource_name,
            configs: resource.configs.into_iter().map(Into::into).collect(),
        });
        let request =
            IncrementalAlterConfigsRequest { resources: resources.collect(), validate_only: request.validate_only };
        self.alter_configs(permissions, request, Omitted::Reset).await
    }

    pub(super) async fn alter_configs(
        &self,
        permissions: &Permissions,
        request: IncrementalAlterConfigsRequest,
        omitted: Omitted,
    ) -> AlterConfigsResponse {
        // The topics are changed together, in one entry. The other resources get a result here too, which is ignored.
        let changes =
            request.resources.iter().map(|resource| self.topic_change(permissions, resource, omitted)).collect();
        let mode = AlterMode::from_validate_only(request.validate_only);
        let topics = self.alter_topic_settings(changes, mode).await;

        let mut responses = Vec::new();
        for (resource, topic) in request.resources.into_iter().zip(topics) {
            let result = match resource.resource_type {
                RESOURCE_GROUP => match check_group_configs(permissions, &resource, omitted) {
                    Ok(configure) if mode == AlterMode::Apply => configure_group(&self.router, configure).await,
                    checked => checked.map(drop),
                },
                RESOURCE_BROKER => match self.broker_configs.broker_change(permissions, &resource, omitted) {
                    Ok(change) => self.broker_configs.alter_brokers(change, mode).await,
                    Err(rejection) => Err(rejection),
                },
                _ => topic.map(drop),
            };
            let (error_code, error_message) = self.metrics.outcome(result);
            let IncrementalAlterConfigsResource { resource_type, resource_name, .. } = resource;
            responses.push(AlterConfigsResourceResponse { error_code, error_message, resource_type, resource_name });
        }
        AlterConfigsResponse { throttle_time_ms: 0, responses }
    }

    /// Lists the config resources. Version 0 lists only client metrics subscriptions, and there are none.
    pub(super) async fn list_config_resources(
        &self,
        permissions: &Permissions,
        request: ListConfigResourcesRequest,
        version: i16,
    ) -> Result<ListConfigResourcesResponse, Closed> {
        let mut response = ListConfigResourcesResponse {
            error_code: self.metrics.count(permissions.cluster(AclOperation::DescribeConfigs).into()),
            ..Default::default()
        };
        if version == 0 || response.error_code != ErrorCode::NONE {
            return Ok(response);
        }

        let brokers = self.brokers.brokers().await.ok_or(Closed::NoCluster)?;
        let brokers: Vec<_> = brokers.all.iter().map(|broker| broker.node_id.to_string()).collect();
        let share_groups = match group_config_names(&self.router).await {
            Ok(names) => names,
            Err(code) => {
                response.error_code = self.metrics.count(code);
                Vec::new()
            }
        };
        let topics = topic_names(&self.router, permissions).await?;

        for (resource_type, names) in
            [(RESOURCE_BROKER, brokers), (RESOURCE_TOPIC, topics), (RESOURCE_GROUP, share_groups)]
        {
            if request.resource_types.is_empty() || request.resource_types.contains(&resource_type) {
                let resources = names.into_iter().map(|resource_name| ConfigResource { resource_name, resource_type });
                response.config_resources.extend(resources);
            }
        }
        Ok(response)
    }

    async fn describe_resource(
        &self,
        permissions: &Permissions,
        resource: DescribeConfigsResource,
        topic: Result<TopicDescription, Rejection>,
        synonyms: bool,
    ) -> DescribeConfigsResult {
        let DescribeConfigsResource { resource_type, resource_name, configuration_keys } = resource;
        let found = match resource_type {
            RESOURCE_TOPIC => check_topic(permissions, AclOperation::DescribeConfigs, &resource_name)
                .and(topic)
                .map(|it| describe(&it.settings)),
            RESOURCE_GROUP => Box::pin(describe_group_configs(&self.router, permissions, &resource_name)).await,
            RESOURCE_BROKER => Box::pin(self.broker_configs.describe_broker(permissions, &resource_name)).await,
            _ => Err(no_settings()),
        };
        let (mut configs, result) = match found {
            Ok(configs) => (configs, Ok(())),
            Err(rejection) => (Vec::new(), Err(rejection)),
        };

        let wanted = configuration_keys.unwrap_or_default();
        configs.retain(|config| wanted.is_empty() || wanted.contains(&config.name));
        if !synonyms {
            for config in &mut configs {
                config.synonyms = Vec::new();
            }
        }
        let (error_code, error_message) = self.metrics.outcome(result);
        DescribeConfigsResult { error_code, error_message, resource_type, resource_name, configs }
    }

    fn topic_change(
        &self,
        permissions: &Permissions,
        resource: &IncrementalAlterConfigsResource,
        omitted: Omitted,
    ) -> Result<TopicChange, Rejection> {
        if resource.resource_type != RESOURCE_TOPIC {
            return Err(no_settings());
        }
        check_topic(permissions, AclOperation::AlterConfigs, &resource.resource_name)?;
        check_request(&resource.configs)?;
        let mut all = Vec::new();
        if omitted == Omitted::Reset {
            all.extend(Setting::ALL.iter().map(|setting| setting.reset()));
        }
        all.extend(edits(&resource.configs, self.cluster.majority())?);
        if all.iter().any(SettingEdit::enables_tiering) {
            require_bucket(&self.settings)?;
        }
        Ok(TopicChange { name: resource.resource_name.clone(), edits: all, ..TopicChange::default() })
    }

    /// Changes topic settings. It does a dry run first, because only the resulting settings can be validated.
    async fn alter_topic_settings(&self, changes: Results<TopicChange>, mode: AlterMode) -> Results<TopicDescription> {
        let check = |topic: TopicDescription| Ok(topic.settings.check().map(|()| topic)?);
        let tried = alter_topics(&self.router, changes.clone(), AlterMode::ValidateOnly)
            .await
            .into_iter()
            .map(|it| it.and_then(check));
        if mode == AlterMode::ValidateOnly {
            return tried.collect();
        }
        let valid: Results<_> = tried.zip(changes).map(|(tried, change)| tried.and(change)).collect();
        if valid.iter().all(Result::is_err) {
            return valid.into_iter().filter_map(Result::err).map(Err).collect();
        }
        alter_topics(&self.router, valid, AlterMode::Apply).await
    }
}

/// Fails if this member has no bucket for tiered storage. That is a local setting, so the queue cannot check it
/// when it applies a change.
pub(super) fn require_bucket(settings: &crate::config::Settings) -> Result<(), Rejection> {
    if settings.bucket.is_none() { Err(QueueError::NoBucket.into()) } else { Ok(()) }
}

/// Parses the settings of a new topic. As in Kafka, the last value of a duplicate name wins.
pub(super) fn parse(configs: &[CreatableTopicConfig], majority: usize) -> Result<Settings, Rejection> {
    let by_name: BTreeMap<_, _> = configs.iter().map(|config| (&config.name, config)).collect();
    let configs: Vec<_> = by_name.into_values().cloned().map(Into::into).collect();
    let settings = Settings::default().with(&edits(&configs, majority)?);
    Ok(settings.check().map(|()| settings)?)
}

/// Lists the settings for a CreateTopics response.
pub(super) fn of_new_topic(settings: &Settings) -> Vec<CreatableTopicConfigs> {
    let configs = describe(settings).into_iter().map(|Described { name, value, read_only, config_source, .. }| {
        CreatableTopicConfigs { name, value, read_only, config_source, is_sensitive: false }
    });
    configs.collect()
}

/// Checks the rules that apply to a change of any resource.
fn check_request(configs: &[AlterableConfig]) -> Result<(), Rejection> {
    let names: BTreeSet<_> = configs.iter().map(|config| &config.name).collect();
    let operations = AlterableConfig::SET..=AlterableConfig::SUBTRACT;
    let fault = if names.len() < configs.len() {
        "duplicate config key in request"
    } else if configs.iter().any(|it| !operations.contains(&it.config_operation)) {
        "unknown config operation"
    } else if configs.iter().any(|it| it.value.is_none() && it.config_operation != AlterableConfig::DELETE) {
        "a setting needs a value, unless it is deleted"
    } else {
        return Ok(());
    };
    Err(Rejection::new(ErrorCode::INVALID_REQUEST, fault))
}

/// Parses the change of one setting. The text of an error continues a sentence that starts with the setting's name.
///
/// `majority` is the number of replicas that acknowledge a record, so `min.insync.replicas` cannot promise more.
fn edit(setting: Setting, config: &AlterableConfig, majority: usize) -> Result<SettingEdit, String> {
    let edit = match (config.config_operation, &config.value) {
        (AlterableConfig::DELETE, _) => return Ok(setting.reset()),
        (_, None) => return Err("needs a value".into()),
        (_, Some(text))
            if setting == Setting::MinInsyncReplicas
                && text.trim().parse::<usize>().is_ok_and(|count| count > majority) =>
        {
            return Err(format!(
                "must be at most {majority}, because a majority of the replicas acknowledges each record"
            ));
        }
        (AlterableConfig::APPEND, Some(text)) => setting.append(text),
        (AlterableConfig::SUBTRACT, Some(text)) => setting.subtract(text),
        (_, Some(text)) => setting.set(text),
    };
    edit.map_err(|error| format!("must be {}", error.expected))
}

/// Describes one setting. `values` has the effective value, followed by the synonyms that it overrides.
fn described<'a>(name: &str, kind: Type, values: impl IntoIterator<Item = (&'a str, Source, String)>) -> Described {
    let synonym = |(name, source, value): (&str, Source, String)| DescribeConfigsSynonym {
        name: name.into(),
        value: Some(value),
        source: source as i8,
    };
    let synonyms: Vec<_> = values.into_iter().map(synonym).collect();
    let (value, config_source) =
        synonyms.first().map_or((None, Source::Default as i8), |it| (it.value.clone(), it.source));
    Described { name: name.into(), value, config_source, synonyms, config_type: kind as i8, ..Default::default() }
}

/// Describes a setting under the name that it has for a topic or for a broker.
fn describe_setting(name: &str, setting: Setting, settings: &Settings) -> Described {
    let own = settings.overrides(setting).then(|| (name, Source::Topic, settings.text(setting)));
    let source = if settings.inherits(setting) { Source::AllBrokers } else { Source::Default };
    let default =
        if own.is_some() { settings.clone().with(&[setting.reset()]).text(setting) } else { settings.text(setting) };
    let kind = match setting.kind() {
        settings::Kind::Int(..) => Type::Int,
        settings::Kind::Long(_) => Type::Long,
        settings::Kind::Ratio => Type::Double,
        settings::Kind::Boolean => Type::Boolean,
        settings::Kind::Choice(_) | settings::Kind::Topic => Type::String,
        settings::Kind::Policies | settings::Kind::Replicas => Type::List,
    };
    described(name, kind, own.into_iter().chain([(setting.broker_name().unwrap_or(name), source, default)]))
}

fn describe(settings: &Settings) -> Vec<Described> {
    Setting::ALL.iter().map(|setting| describe_setting(setting.name(), *setting, settings)).collect()
}

fn check_topic(permissions: &Permissions, operation: AclOperation, name: &str) -> Result<(), Rejection> {
    permissions.topic(operation, name)?;
    Ok(check_topic_name(name)?)
}

/// Parses the changes of a topic's settings.
///
/// Deleting an unknown setting is allowed: MirrorMaker deletes every one that its source has and does not override.
fn edits(configs: &[AlterableConfig], majority: usize) -> Result<Vec<SettingEdit>, Rejection> {
    let edits = configs.iter().filter_map(|config| {
        let edit = match Setting::named(&config.name) {
            Some(setting) => edit(setting, config, majority),
            None if config.config_operation == AlterableConfig::DELETE => return None,
            None => Err("is not a setting of a topic".into()),
        };
        Some(edit.map_err(|fault| Rejection::new(ErrorCode::INVALID_CONFIG, format!("{:.200} {fault}", config.name))))
    });
    edits.collect()
}

fn no_settings() -> Rejection {
    Rejection::new(ErrorCode::INVALID_REQUEST, "only topics, groups and brokers have settings")
}

/// The maximum number of resources that are described concurrently. Each share group and each broker takes a
/// linearizable read.
const CONCURRENT_READS_MAX: usize = 64;
