//! Passes produced batches through their topic's [`Admission`], and remembers the topics' settings for that.
//!
//! The settings are those of the local replica of group 0, so a change takes effect a moment later on a member that
//! lags. But only current settings reject a batch, because producers do not repeat it then.

use std::collections::BTreeMap;

use parking_lot::Mutex;
use triune_member::Observer;
use triune_member::api::{Call, Output};

use super::produce::DECODERS;
use super::topics::distinct;
use super::{KafkaApi, LEADER_WAIT_MAX};
use crate::batch::Rejected;
use crate::store::{Event, MqStore, Query, QueueReply};
use crate::tasks::reads::blocking;
use crate::{Admission, Append, BATCH_BYTES_DEFAULT, Batch, Settings};

/// The settings of the topics that were produced to since any topic last changed. Saves each Produce a call.
#[derive(Debug, Default)]
pub(super) struct TopicSettings(Mutex<Known>);

#[derive(Debug, Default)]
struct Known {
    /// Counts the changes, so that an answer from before one is not remembered after it.
    generation: u64,
    by_name: ByName,
}

type ByName = BTreeMap<String, Settings>;

impl Observer for TopicSettings {
    fn observe(&self, output: Output) -> Option<Output> {
        if matches!(&output, Output::Store { event, .. } if event.get::<MqStore>() == Some(&Event::TopicsChanged)) {
            let known = &mut *self.0.lock();
            *known = Known { generation: known.generation + 1, by_name: ByName::new() };
        }
        Some(output)
    }
}

impl TopicSettings {
    fn are_known_not_to_concern(&self, appends: &[Append]) -> bool {
        let known = self.0.lock();
        appends.iter().all(|Append { topic, batch, .. }| {
            known.by_name.get(topic).is_some_and(|settings| !Admission { settings, now_ms: 0 }.concerns(batch))
        })
    }
}

/// Admits the batches of one run of requests. It takes them one by one, because each can grow to its topic's limit.
pub(super) struct Admitter<'a> {
    kafka: &'a KafkaApi,
    topics: Vec<String>,
    settings: ByName,
    /// A quorum has been asked for the settings.
    are_current: bool,
}

impl Admitter<'_> {
    /// Replaces the batch with the one to log.
    pub(super) async fn admit(&mut self, append: &mut Append) {
        let mut admitted = self.admitted(append).await;
        if admitted.is_rejected()
            && !std::mem::replace(&mut self.are_current, true)
            && let Some(current) = self.kafka.settings_of(&self.topics, true).await
        {
            self.settings = current;
            admitted = self.admitted(append).await;
        }
        append.batch = admitted;
    }

    async fn admitted(&self, Append { topic, batch, .. }: &Append) -> Batch {
        let (batch, now_ms) = (batch.clone(), self.kafka.bridge.clock.now().day_ms());
        match self.settings.get(topic) {
            Some(settings) if (Admission { settings, now_ms }).concerns(&batch) => {
                let settings = settings.clone();
                blocking(&DECODERS, move || Admission { settings: &settings, now_ms }.admit(&batch)).await
            }
            None if batch.bytes().len() > BATCH_BYTES_DEFAULT => batch.rejected(Rejected::NoTopic),
            _ => batch,
        }
    }
}

impl KafkaApi {
    /// Returns `None` if all these batches are logged as they are.
    pub(super) async fn admitter(&self, appends: &[Append]) -> Option<Admitter<'_>> {
        if self.topic_settings.are_known_not_to_concern(appends) {
            return None;
        }
        let topics = distinct(appends.iter().map(|append| append.topic.clone()));
        let settings = Box::pin(self.settings_of(&topics, false)).await.unwrap_or_default();
        Some(Admitter { kafka: self, topics, settings, are_current: false })
    }

    /// Leaves out the topics that do not exist.
    async fn settings_of(&self, topics: &[String], linearizable: bool) -> Option<ByName> {
        let generation = self.topic_settings.0.lock().generation;
        let query = Query::Topics(Some(topics.to_vec()));
        let answer = self.call(Call::read::<MqStore>(query, linearizable), LEADER_WAIT_MAX).await;
        let Ok(QueueReply::Topics(topics)) = answer else { return None };
        let found: ByName = topics.into_iter().flatten().map(|topic| (topic.name, topic.settings)).collect();
        let mut known = self.topic_settings.0.lock();
        if known.generation == generation {
            known.by_name.extend(found.clone());
        }
        Some(found)
    }
}
