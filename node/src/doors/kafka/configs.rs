//! The settings of topics, and DescribeConfigs. All topics have the same settings, and none can be changed.

use triune_mq::wire::{
    CreatableTopicConfig, CreatableTopicConfigs, DescribeConfigsRequest, DescribeConfigsResource,
    DescribeConfigsResourceResult, DescribeConfigsResponse, DescribeConfigsResult, ErrorCode,
};

use super::KafkaDoor;
use super::errors::Rejection;
use super::rights::Rights;

struct Setting {
    topic_key: &'static str,
    broker_key: &'static str,
    value: &'static str,
    kind: Type,
}

/// The numbers are the protocol's.
#[derive(Clone, Copy)]
enum Type {
    String = 2,
    Int = 3,
    Long = 5,
    List = 7,
}

const SETTINGS: [Setting; 6] = [
    setting("cleanup.policy", "log.cleanup.policy", "delete", Type::List),
    setting("compression.type", "compression.type", "producer", Type::String),
    setting("max.message.bytes", "message.max.bytes", "1048588", Type::Int),
    setting("message.timestamp.type", "log.message.timestamp.type", "CreateTime", Type::String),
    setting("retention.bytes", "log.retention.bytes", "-1", Type::Long),
    setting("retention.ms", "log.retention.ms", "-1", Type::Long),
];
const _: () = assert!(triune_mq::BATCH_BYTES_MAX == 1_048_588);

impl KafkaDoor {
    pub(super) async fn describe_configs(
        &self,
        rights: &Rights,
        request: DescribeConfigsRequest,
    ) -> DescribeConfigsResponse {
        let topics = request.resources.iter().filter(|resource| resource.resource_type == TOPIC);
        let names: Vec<_> = topics.map(|resource| resource.resource_name.clone()).collect();
        let mut topics = self.find_topics(rights, &names, false).await.into_iter();
        let results = request.resources.into_iter().map(|resource| {
            let rejection = match resource.resource_type {
                TOPIC => topics.next().and_then(Result::err),
                BROKER => rights.cluster().err().map(Rejection::from),
                _ => Some(Rejection::new(ErrorCode::INVALID_REQUEST, "only topics and brokers have settings")),
            };
            let (code, error_message) = rejection.map(|rejection| (rejection.code, rejection.message)).unzip();
            DescribeConfigsResult {
                configs: if code.is_none() { describe(&resource) } else { Vec::new() },
                error_code: self.metrics.count(code.unwrap_or_default()),
                error_message,
                resource_type: resource.resource_type,
                resource_name: resource.resource_name,
            }
        });
        DescribeConfigsResponse { throttle_time_ms: 0, results: results.collect() }
    }
}

/// Accepts a setting for a new topic only if the topic will behave that way.
pub(super) fn check(config: &CreatableTopicConfig) -> Result<(), Rejection> {
    let message = match SETTINGS.iter().find(|setting| setting.topic_key == config.name) {
        Some(setting) if config.value.as_deref() == Some(setting.value) => return Ok(()),
        Some(setting) => format!("the only supported value of {} is {}", config.name, setting.value),
        None => format!("the topic setting {} is not supported", config.name),
    };
    Err(Rejection::new(ErrorCode::INVALID_CONFIG, message))
}

pub(super) fn of_new_topic() -> Vec<CreatableTopicConfigs> {
    let configs = SETTINGS.iter().map(|setting| CreatableTopicConfigs {
        name: setting.topic_key.into(),
        value: Some(setting.value.into()),
        read_only: true,
        config_source: SOURCE_DEFAULT,
        is_sensitive: false,
    });
    configs.collect()
}

fn describe(resource: &DescribeConfigsResource) -> Vec<DescribeConfigsResourceResult> {
    let wanted = resource.configuration_keys.as_deref().unwrap_or_default();
    let all = SETTINGS.iter().map(|setting| DescribeConfigsResourceResult {
        name: if resource.resource_type == TOPIC { setting.topic_key } else { setting.broker_key }.into(),
        value: Some(setting.value.into()),
        read_only: true,
        config_source: SOURCE_DEFAULT,
        config_type: setting.kind as i8,
        ..Default::default()
    });
    all.filter(|config| wanted.is_empty() || wanted.contains(&config.name)).collect()
}

const fn setting(topic_key: &'static str, broker_key: &'static str, value: &'static str, kind: Type) -> Setting {
    Setting { topic_key, broker_key, value, kind }
}

const TOPIC: i8 = 2;
const BROKER: i8 = 4;
const SOURCE_DEFAULT: i8 = 5;
