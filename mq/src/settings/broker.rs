//! The dynamic broker settings. They are replicated with the topics.

use std::collections::BTreeMap;

use prost::Message;

use super::{SettingEdit, Settings};

/// The defaults for new topics, and settings that are only kept for the tools that set them.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct BrokerSettings {
    #[prost(message, required, tag = "1")]
    topic_defaults: Settings,
    #[prost(btree_map = "string, string", tag = "2")]
    stored: BTreeMap<String, String>,
}

/// A change of the [`BrokerSettings`].
#[derive(Clone, PartialEq, Eq, Message)]
pub struct BrokerChange {
    /// The changes of the defaults for new topics. Each must be for a setting that has a name for brokers.
    #[prost(message, repeated, tag = "1")]
    pub topic_defaults: Vec<SettingEdit>,
    /// New values of the settings that are only stored. An empty one removes its key. The caller must bound the keys.
    #[prost(btree_map = "string, string", tag = "2")]
    pub stored: BTreeMap<String, String>,
}

impl BrokerSettings {
    /// Returns `settings` with the defaults that a topic gets if it is created now.
    pub(crate) fn for_new_topic(&self, settings: Settings) -> Settings {
        Settings { broker_defaults: self.topic_defaults.overrides.clone(), ..settings }
    }

    /// Returns a value that the queue does not interpret.
    pub(crate) fn stored(&self, key: &str) -> Option<&str> {
        self.stored.get(key).map(String::as_str)
    }

    /// Returns the settings after the change.
    #[must_use]
    pub(crate) fn with(mut self, change: BrokerChange) -> Self {
        self.stored.extend(change.stored);
        self.stored.retain(|_, value| !value.is_empty());
        Self { topic_defaults: self.topic_defaults.with(&change.topic_defaults), ..self }
    }
}
