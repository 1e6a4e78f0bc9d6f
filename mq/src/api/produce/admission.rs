//! Validates produced batches with their topic's [`Admission`], and caches the topic settings for that.
//!
//! A rejected batch is still logged, as a header that has the reason and the producer's sequence numbers but no
//! records. `mod.rs` gets an `Admitter` and passes each batch through it.
//!
//! The settings come from the local replica of group 0, so a change takes effect slightly later on a lagging member.
//! Producers do not retry a rejected batch, so a rejection is first confirmed with a linearizable read of the settings.
//! If that read fails, the rejection stands.

use std::collections::BTreeMap;

use parking_lot::Mutex;
use triune_member::api::{Consistency, FIRST_GROUP, Output};
use triune_member::{MemberClient, Observer};
use triune_transport::GroupId;

use super::DECODERS;
use crate::api::LEADER_WAIT_MAX;
use crate::api::catalog::distinct;
use crate::api::cluster::Cluster;
use crate::api::errors::{Rejection, Results};
use crate::api::routing::Router;
use crate::batch::Rejected;
use crate::store::{Event, MqStore, requests};
use crate::tasks::reads::blocking;
use crate::wire::ErrorCode;
use crate::{Admission, Append, BATCH_BYTES_DEFAULT, Batch, Setting, Settings};

/// A cache of topic settings, which saves each Produce a call. Any topic change invalidates it.
#[derive(Debug, Default)]
pub(super) struct TopicSettings(Mutex<SettingsCache>);

#[derive(Debug, Default)]
struct SettingsCache {
    /// Counts invalidations, so that a response from before one is not cached after it.
    generation: u64,
    by_name: ByName,
}

type ByName = BTreeMap<String, Settings>;

impl Observer for TopicSettings {
    fn observe(&self, output: Output) -> Option<Output> {
        if matches!(&output, Output::Store { event, .. } if event.get::<MqStore>() == Some(&Event::TopicsChanged)) {
            let known = &mut *self.0.lock();
            known.generation += 1;
            known.by_name.clear();
        }
        Some(output)
    }
}

impl TopicSettings {
    /// Returns the admitter for these batches, or `None` if they are all logged as they are.
    pub(super) async fn admitter<'a>(
        &'a self,
        router: &'a Router,
        member_client: &'a MemberClient,
        appends: &[Append],
    ) -> Option<Admitter<'a>> {
        if self.are_known_not_to_concern(appends) {
            return None;
        }
        let topics = distinct(appends.iter().map(|append| append.topic.clone()));
        let settings = Box::pin(self.settings_of(router, &topics, Consistency::Local)).await.unwrap_or_default();
        Some(Admitter { cache: self, router, member_client, topics, settings, are_current: false })
    }

    /// Rejects each batch whose topic's `min.insync.replicas` exceeds a majority of `group`. The value was validated
    /// when it was set, but the group may have fewer voters now.
    pub(super) async fn check_replicas(
        &self,
        router: &Router,
        cluster: &Cluster,
        group: GroupId,
        appends: &[Append],
    ) -> Results<()> {
        let needed: Vec<i64> = if let Some(needed) = self.replicas_needed(appends) {
            needed
        } else {
            let topics = distinct(appends.iter().map(|append| append.topic.clone()));
            let settings = Box::pin(self.settings_of(router, &topics, Consistency::Local)).await.unwrap_or_default();
            let of = |append: &Append| settings.get(&append.topic).map_or(1, |it| it.get(Setting::MinInsyncReplicas));
            appends.iter().map(of).collect()
        };
        let majority = i64::try_from(cluster.majority_in(group)).unwrap_or(i64::MAX);
        let rejection = || Rejection::from(ErrorCode::NOT_ENOUGH_REPLICAS);
        needed.into_iter().map(|count| if count <= majority { Ok(()) } else { Err(rejection()) }).collect()
    }

    /// Reads and caches the settings of those `topics` that exist. Returns `None` if the read fails.
    async fn settings_of(&self, router: &Router, topics: &[String], consistency: Consistency) -> Option<ByName> {
        let generation = self.0.lock().generation;
        let query = requests::describe_topics(topics.to_vec());
        let topics = router.call_in(FIRST_GROUP, query.with_consistency(consistency), LEADER_WAIT_MAX).await.ok()?;
        let found: ByName = topics.into_iter().flatten().map(|topic| (topic.name, topic.settings)).collect();

        let mut known = self.0.lock();
        if known.generation == generation {
            known.by_name.extend(found.clone());
        }
        Some(found)
    }

    /// The `min.insync.replicas` of each batch's topic, if all are known.
    fn replicas_needed(&self, appends: &[Append]) -> Option<Vec<i64>> {
        let known = self.0.lock();
        appends.iter().map(|it| Some(known.by_name.get(&it.topic)?.get(Setting::MinInsyncReplicas))).collect()
    }

    /// Whether the settings of all these topics are known, and none of them needs to inspect its batch.
    fn are_known_not_to_concern(&self, appends: &[Append]) -> bool {
        let known = self.0.lock();
        appends.iter().all(|Append { topic, batch, .. }| {
            // `concerns` does not read the time, so 0 will do.
            known.by_name.get(topic).is_some_and(|settings| !Admission { settings, now_ms: 0 }.concerns(batch))
        })
    }
}

/// Admits the batches of one pipeline. It processes them one at a time, because recompressing with the topic's codec
/// can grow each to its topic's limit.
pub(super) struct Admitter<'a> {
    cache: &'a TopicSettings,
    router: &'a Router,
    member_client: &'a MemberClient,
    topics: Vec<String>,
    settings: ByName,
    /// Whether a linearizable read of the settings was tried.
    are_current: bool,
}

impl Admitter<'_> {
    /// Replaces the batch with the one to log.
    pub(super) async fn admit(&mut self, append: &mut Append) {
        let mut admitted = self.admitted(append).await;
        // This replica's settings may be stale, so a rejection is confirmed once with the current ones.
        if admitted.is_rejected() && !self.are_current {
            self.are_current = true;
            if let Some(current) = self.cache.settings_of(self.router, &self.topics, Consistency::Linearizable).await {
                self.settings = current;
                admitted = self.admitted(append).await;
            }
        }
        append.batch = admitted;
    }

    async fn admitted(&self, Append { topic, batch, .. }: &Append) -> Batch {
        let batch = batch.clone();
        let now_ms = self.member_client.clock.now().wall_time_ms();
        match self.settings.get(topic) {
            Some(settings) if (Admission { settings, now_ms }).concerns(&batch) => {
                let settings = settings.clone();
                // Decompressing is slow, so it runs on another thread. `DECODERS` bounds the number of these threads.
                blocking(&DECODERS, move || Admission { settings: &settings, now_ms }.admit(&batch)).await
            }
            // The topic is unknown here, and only its settings could allow a batch above the default size. A smaller
            // batch goes to the log, and the queue rejects it there if the topic does not exist.
            None if batch.bytes().len() > BATCH_BYTES_DEFAULT => batch.rejected(Rejected::NoTopic),
            _ => batch,
        }
    }
}
