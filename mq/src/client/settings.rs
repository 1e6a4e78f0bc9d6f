//! Changes the settings of topics, consumer groups and share groups, by Kafka's names.

use futures_util::future::BoxFuture;
use triune_listener::RequestKind;
use triune_member::Error;

use super::Client;
use super::errors::{check, code_of, only};
use crate::calls;
use crate::wire::{
    CreatableTopic, CreatableTopicConfig, CreateTopicsRequest, ErrorCode, RESOURCE_GROUP, RESOURCE_TOPIC,
};

/// A handle to the settings of a consumer group or a share group. The two kinds have one namespace.
#[derive(Clone, Debug)]
pub struct ConsumerGroup {
    pub(super) client: Client,
    pub(super) name: String,
}

impl ConsumerGroup {
    /// Changes one setting for the whole cluster, as in `set("share.delivery.count.limit", "10")`. The group need not
    /// exist yet. The book lists the settings under "Share groups and dead letters".
    ///
    /// # Errors
    /// [`Invalid`](triune_member::ErrorKind::Invalid) if the setting is unknown or the value is out of range. A retry
    /// is always safe.
    pub async fn set(&self, key: &str, value: &str) -> Result<(), Error> {
        let Self { client, name } = self;
        let config = CreatableTopicConfig { name: key.into(), value: Some(value.into()) };
        let attempt = |_| alter(client, RESOURCE_GROUP, name, &config);
        client.context.session.retry(RequestKind::IdempotentWrite, attempt).await
    }
}

/// Changes a setting of a topic, or creates the topic with it.
pub(super) fn set_for_topic<'a>(
    client: &'a Client,
    name: &'a str,
    config: &'a CreatableTopicConfig,
) -> BoxFuture<'a, Result<(), Error>> {
    let attempt = move |_| async move {
        match alter(client, RESOURCE_TOPIC, name, config).await {
            Err(error) if code_of(&error) == Some(ErrorCode::UNKNOWN_TOPIC_OR_PARTITION) => {
                create_with(client, name, config).await
            }
            result => result,
        }
    };
    Box::pin(client.context.session.retry(RequestKind::IdempotentWrite, attempt))
}

async fn create_with(client: &Client, name: &str, config: &CreatableTopicConfig) -> Result<(), Error> {
    let topic = CreatableTopic {
        name: name.into(),
        num_partitions: -1,
        replication_factor: -1,
        configs: vec![config.clone()],
        ..Default::default()
    };
    let request = CreateTopicsRequest { topics: vec![topic], ..Default::default() };
    let result = only(client.context.connect().call(&request).await?.topics)?;
    // Another client was faster.
    if result.error_code == ErrorCode::TOPIC_ALREADY_EXISTS {
        return alter(client, RESOURCE_TOPIC, name, config).await;
    }
    check(name, result.error_code, result.error_message)
}

async fn alter(client: &Client, resource_type: i8, name: &str, config: &CreatableTopicConfig) -> Result<(), Error> {
    let request = calls::alter_settings(resource_type, name, vec![config.clone().into()]);
    let result = only(client.context.connect().call(&request).await?.responses)?;
    check(name, result.error_code, result.error_message)
}
