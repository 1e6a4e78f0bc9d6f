//! ShareAcknowledge, the acknowledgements in a ShareFetch, and the end of a session.
//!
//! Acknowledgements are logged in their partition's group, which releases the acquisition locks. A record that has
//! failed permanently goes to the dead-letter topic. What one entry could not finish is returned as a remainder and
//! logged again, with copies of the records if their dead letters need them.

use std::collections::BTreeMap;
use std::time::Duration;

use futures_util::future::join_all;
use tokio::time::timeout;
use triune_member::api::{Consistency, FIRST_GROUP, RequestError};
use triune_transport::GroupId;

use super::sessions::{CLOSE, Change, Consumer, Name, OPEN};
use super::{ShareHandler, share_settings, write_share};
use crate::api::errors::{Kind, Rejection, Results, all_rejected};
use crate::api::permissions::{AclOperation, Permissions};
use crate::api::session::ConnectionId;
use crate::api::topic_ids::topics_by_id;
use crate::api::{LEADER_WAIT_MAX, embedded};
use crate::names::dead_letter_topic;
use crate::share::{
    Ack, Acknowledge, AcknowledgeType, Copies, Op, Partition, PartitionAcks, Remainder, Rules, ShareReply,
};
use crate::store::requests;
use crate::tasks::reads::finish;
use crate::wire::{
    AcknowledgementBatch, ErrorCode, ShareAcknowledgeRequest, ShareAcknowledgeResponse, ShareAcknowledgedPartition,
    ShareAcknowledgedTopic, ShareTopic,
};
use crate::{BATCH_BYTES_DEFAULT, NewTopic, QueueError, Setting, SettingEdit, Settings, TopicChange, TopicDescription};

/// Whether a consumer's session continues after its acknowledgements. Closing a session releases its remaining locks.
#[derive(Clone, Copy, PartialEq)]
enum SessionState {
    Open,
    Ended,
}

/// The topics of one request by their ids.
pub(super) struct Topics(BTreeMap<u128, Result<TopicDescription, ErrorCode>>);

impl Topics {
    /// Returns an empty name for an unknown id.
    pub(super) fn name(&self, id: u128) -> &str {
        self.0.get(&id).and_then(|topic| topic.as_ref().ok()).map_or("", |topic| &topic.name)
    }

    /// Returns the replicated group of a partition that exists and that the user may read.
    pub(super) fn group_of(&self, permissions: &Permissions, (id, index): Partition) -> Result<GroupId, ErrorCode> {
        let topic = self.0.get(&id).ok_or(ErrorCode::UNKNOWN_TOPIC_ID)?.as_ref().map_err(|code| *code)?;
        permissions.topic(AclOperation::Read, &topic.name)?;
        let group = (0..topic.partitions).contains(&index).then(|| GroupId(topic.placement.group_of(index)));
        group.ok_or(ErrorCode::UNKNOWN_TOPIC_OR_PARTITION)
    }
}

impl ShareHandler {
    pub(in crate::api) async fn share_acknowledge(
        &self,
        permissions: &Permissions,
        request: ShareAcknowledgeRequest,
    ) -> ShareAcknowledgeResponse {
        self.try_share_acknowledge(permissions, request).await.unwrap_or_else(|code| ShareAcknowledgeResponse {
            error_code: self.metrics.count(code),
            error_message: Some(code.to_string()),
            ..Default::default()
        })
    }

    /// Closes the share sessions of a connection that has closed. A lock that is not released in time expires.
    pub(in crate::api) async fn close_share_sessions(&self, connection: ConnectionId) {
        let names = self.sessions.of_connection(connection);
        let mut consumers = Vec::new();
        for name in names {
            if let Some(consumer) = self.sessions.close(name) {
                consumers.push(consumer);
            }
        }
        // A typed worker still holds its jobs, and renews them through its next connection.
        if embedded::is_caller() {
            return;
        }
        let release = async {
            for consumer in &consumers {
                self.release_locks(consumer).await;
            }
        };
        _ = timeout(RELEASE_WAIT_MAX, release).await;
    }

    pub(super) async fn close_share_session(&self, name: Name) {
        if let Some(consumer) = self.sessions.close(name) {
            self.release_locks(&consumer).await;
        }
    }

    /// Looks up the topics with these ids, which may repeat.
    pub(super) async fn share_topics(&self, ids: impl Iterator<Item = u128>) -> Topics {
        let mut ids: Vec<_> = ids.collect();
        ids.sort_unstable();
        ids.dedup();
        let found =
            topics_by_id(&self.router, &ids).await.into_iter().map(|it| it.or(Err(ErrorCode::UNKNOWN_TOPIC_ID)));
        Topics(ids.into_iter().zip(found).collect())
    }

    /// Applies the acknowledgements in `topics`, and returns a result for each partition that has any.
    pub(super) async fn acknowledge(
        &self,
        consumer: &Consumer,
        group_of: impl Fn(Partition) -> Result<GroupId, ErrorCode>,
        topics: Vec<ShareTopic>,
    ) -> BTreeMap<Partition, Result<(), Rejection>> {
        let mut batches = BTreeMap::<_, Vec<_>>::new();
        for ShareTopic { topic_id, partitions } in topics {
            for it in partitions.into_iter().filter(|it| !it.acknowledgement_batches.is_empty()) {
                batches.entry((topic_id, it.partition_index)).or_default().extend(it.acknowledgement_batches);
            }
        }
        let mut results = BTreeMap::new();
        let mut parts = BTreeMap::<_, Vec<_>>::new();
        for (partition, batches) in batches {
            match group_of(partition).and_then(|group| Ok((group, parse_acks(&batches)?))) {
                Ok((group, acks)) => {
                    parts.entry(group).or_default().push(PartitionAcks { partition, acks, copies: Copies::new() })
                }
                Err(code) => {
                    results.insert(partition, Err(code.into()));
                }
            }
        }

        let calls = parts.into_iter().map(|(group, acknowledgements)| async move {
            let partitions: Vec<_> = acknowledgements.iter().map(|it| it.partition).collect();
            partitions.into_iter().zip(self.apply_acks(consumer, group, acknowledgements, SessionState::Open).await)
        });
        results.extend(join_all(calls).await.into_iter().flatten());
        results
    }

    /// Moves exhausted records to the dead-letter topic. After a failure, the next fetch finds them again.
    pub(super) async fn archive_exhausted(&self, consumer: &Consumer, group: GroupId, partitions: Vec<Partition>) {
        self.apply_acks(consumer, group, without_acks(partitions), SessionState::Open).await;
    }

    /// Creates the default dead-letter topic of a typed worker, unless it exists. That needs no permission, because the
    /// name follows from the share group's. After a failure the records keep waiting, and the next one tries again.
    ///
    /// A reader may have created it as an ordinary topic. It then gets those settings that nobody has chosen.
    pub(super) async fn create_dead_letter_topic(&self, group_id: &str, rules: &Rules) {
        let name = &rules.dead_letter_topic;
        if !embedded::is_caller() || *name != dead_letter_topic(group_id) {
            return;
        }
        let Ok(found) = self.router.read_local(requests::describe_topics(vec![name.clone()])).await else { return };
        let Some(Ok(existing)) = found.first() else {
            let settings = Settings::default().with(&dead_letter_edits(&Settings::default()));
            let topic = NewTopic { settings, ..NewTopic::new(name, 1) };
            _ = self.router.write(requests::create_topics(vec![topic])).await;
            return;
        };
        if !existing.settings.overrides(Setting::TakesDeadLetters) {
            let edits = dead_letter_edits(&existing.settings);
            let change = TopicChange { name: name.clone(), edits, ..TopicChange::default() };
            _ = self.router.write(requests::alter_topics(vec![change])).await;
        }
    }

    async fn try_share_acknowledge(
        &self,
        permissions: &Permissions,
        request: ShareAcknowledgeRequest,
    ) -> Result<ShareAcknowledgeResponse, ErrorCode> {
        let name = name_of(permissions, request.group_id, request.member_id)?;
        let epoch = request.share_session_epoch;
        if epoch == OPEN {
            return Err(ErrorCode::INVALID_SHARE_SESSION_EPOCH);
        }
        let consumer = self.sessions.advance(name, Change { epoch, ..Change::default() })?;

        let known = self.share_topics(request.topics.iter().map(|topic| topic.topic_id)).await;
        let mut results: BTreeMap<_, _> = partitions_of(&request.topics).into_iter().map(|it| (it, Ok(()))).collect();
        results.extend(self.acknowledge(&consumer, |it| known.group_of(permissions, it), request.topics).await);
        let (settings, _) =
            share_settings(&self.router, &consumer.name.0, Consistency::Local).await.unwrap_or_default();
        if epoch == CLOSE {
            self.close_share_session(consumer.name).await;
        }

        let results = results.into_iter().map(|((topic_id, partition_index), result)| {
            let (error_code, error_message) = self.metrics.outcome(result);
            (topic_id, ShareAcknowledgedPartition { partition_index, error_code, error_message, ..Default::default() })
        });
        let responses = by_topic(results).map(|(topic_id, partitions)| ShareAcknowledgedTopic { topic_id, partitions });
        Ok(ShareAcknowledgeResponse {
            acquisition_lock_timeout_ms: settings.rules().lock_ms,
            responses: responses.collect(),
            ..Default::default()
        })
    }

    /// Releases the remaining locks of a consumer whose session has closed.
    async fn release_locks(&self, consumer: &Consumer) {
        let known = self.share_topics(consumer.partitions.iter().map(|(id, _)| *id)).await;
        let mut parts = BTreeMap::<_, Vec<_>>::new();
        for partition in &consumer.partitions {
            if let Ok(group) = known.group_of(&Permissions::All, *partition) {
                parts.entry(group).or_default().push(*partition);
            }
        }
        let release = |(group, all)| self.apply_acks(consumer, group, without_acks(all), SessionState::Ended);
        join_all(parts.into_iter().map(release)).await;
    }

    /// Logs the acknowledgements in `group`, finishes their remainders, and wakes the consumers that wait for records.
    async fn apply_acks(
        &self,
        consumer: &Consumer,
        group: GroupId,
        acknowledgements: Vec<PartitionAcks>,
        session: SessionState,
    ) -> Results<()> {
        // With old settings, a failed record could miss a dead-letter topic that was just configured.
        let may_fail = acknowledgements.iter().any(PartitionAcks::may_fail);
        let rules = match share_settings(&self.router, &consumer.name.0, Consistency::linearizable_if(may_fail)).await {
            Ok((settings, _)) if may_fail => settings.rules(),
            // No record can fail here, so the dead-letter topic is omitted. An operation that names one may send to
            // other groups, and would have to wait while too many such messages are undelivered.
            Ok((settings, _)) => Rules { dead_letter_topic: String::new(), ..settings.rules() },
            Err(error) => return all_rejected(acknowledgements.len(), &error, Kind::Read),
        };

        let group_id = consumer.name.0.clone();
        self.create_dead_letter_topic(&group_id, &rules).await;
        let holder = consumer.holder;
        let ends_session = session == SessionState::Ended;
        // All entries for these acknowledgements have these fields in common.
        let template = Acknowledge { group_id, holder, rules, ends_session, acknowledgements: Vec::new() };
        let partitions = acknowledgements.iter().map(|it| it.partition).collect::<Vec<_>>();
        let mut results = Vec::new();
        let rests = self.log_acknowledge(group, Acknowledge { acknowledgements, ..template.clone() }).await;
        for (partition, rest) in partitions.into_iter().zip(rests) {
            results.push(match rest {
                Ok(rest) => self.acknowledge_remainder(group, &template, partition, rest).await,
                Err(rejection) => Err(rejection),
            });
        }
        consumer.peers.acknowledged.notify_waiters();
        results
    }

    /// Logs the remainder again, with copies of its records if the dead letters need them.
    async fn acknowledge_remainder(
        &self,
        group: GroupId,
        template: &Acknowledge,
        partition: Partition,
        mut rest: Remainder,
    ) -> Result<(), Rejection> {
        while !rest.offsets.is_empty() {
            let copies = if template.rules.copies_records {
                self.read_copies(group, partition, &rest).await?
            } else {
                Copies::new()
            };
            let acknowledgements = vec![PartitionAcks { partition, acks: rest.acks.clone(), copies }];
            let next =
                self.log_acknowledge(group, Acknowledge { acknowledgements, ..template.clone() }).await.remove(0)?;
            // Without progress, this loop would never end.
            if next == rest {
                return Err(QueueError::Storage.into());
            }
            rest = next;
        }
        Ok(())
    }

    async fn read_copies(&self, group: GroupId, partition: Partition, rest: &Remainder) -> Result<Copies, Rejection> {
        let call = requests::share_copies(partition, rest.offsets.clone()).local();
        match self.router.call_in(group, call, LEADER_WAIT_MAX).await {
            Ok(plan) => Ok(finish(plan).await.remove(0)?),
            Err(error) => Err(Rejection::rejected(&error, Kind::Read)),
        }
    }

    async fn log_acknowledge(&self, group: GroupId, ack_op: Acknowledge) -> Results<Remainder> {
        let count = ack_op.acknowledgements.len();
        let group_id = ack_op.group_id.clone();
        let topic = ack_op.rules.dead_letter_topic.clone();

        // A second attempt is prepared for a full disk. It needs an operation that does not ask for copies already.
        let fallback = (!ack_op.rules.copies_records).then(|| ack_op.clone());
        let mut outcome = write_share(&self.router, group, Op::Acknowledge(ack_op)).await;
        if let (Err(RequestError::NoSpace | RequestError::NoMemory), Some(mut ack_op)) = (&outcome, fallback) {
            // A full disk rejects an operation that can append dead letters. So ask for copies without supplying any:
            // the failed records are then left as the remainder, nothing is appended, and all other records are
            // acknowledged.
            ack_op.rules.copies_records = true;
            outcome = write_share(&self.router, group, Op::Acknowledge(ack_op)).await;
            if let Ok(ShareReply::Acknowledged(rests)) = &mut outcome {
                for rest in rests.iter_mut().filter(|rest| rest.as_ref().is_ok_and(|it| !it.offsets.is_empty())) {
                    *rest = Err(ErrorCode::KAFKA_STORAGE_ERROR);
                }
            }
        }
        match outcome {
            Ok(ShareReply::Acknowledged(rests)) => {
                let mut results = Vec::with_capacity(count);
                for rest in rests {
                    results.push(match rest {
                        Err(ErrorCode::INVALID_CONFIG) => Err(self.explain_unusable(group, &group_id, &topic).await),
                        rest => rest.map_err(Rejection::from),
                    });
                }
                results
            }
            Ok(other) => vec![Err(super::code_in(&other).into()); count],
            Err(error) => all_rejected(count, &error, Kind::Produce),
        }
    }

    /// Returns the error for a record that the dead-letter `topic` has not accepted in `group`.
    async fn explain_unusable(&self, group: GroupId, group_id: &str, topic: &str) -> Rejection {
        // A typed worker's topic is created when its first job fails, and a data group learns of it later than group 0.
        if group != FIRST_GROUP && embedded::is_caller() && self.takes_dead_letters(topic).await {
            return ErrorCode::UNKNOWN_TOPIC_OR_PARTITION.into();
        }
        tracing::warn!(group = group_id, topic, "{UNUSABLE}");
        Rejection::new(ErrorCode::INVALID_CONFIG, format!("{topic}: {UNUSABLE}"))
    }

    async fn takes_dead_letters(&self, topic: &str) -> bool {
        let found = self.router.read_local(requests::describe_topics(vec![topic.into()])).await;
        found.is_ok_and(|found| matches!(found.first(), Some(Ok(it)) if it.settings.takes_dead_letters()))
    }
}

/// Returns the edits that keep each dead letter with its copy, whatever the defaults of the brokers are. They leave
/// the overrides of `current` alone.
fn dead_letter_edits(current: &Settings) -> Vec<SettingEdit> {
    let values = [
        (Setting::TakesDeadLetters, "true"),
        (Setting::CleanupPolicy, "delete"),
        // A letter is larger than its record.
        (Setting::MaxMessageBytes, &(2 * BATCH_BYTES_DEFAULT).to_string()),
    ];
    let unset = values.into_iter().filter(|(setting, _)| !current.overrides(*setting));
    unset.map(|(setting, text)| setting.set(text).expect("the value is valid")).collect()
}

/// Checks the two ids of a request, and the permission on its share group.
pub(super) fn name_of(
    permissions: &Permissions,
    group_id: Option<String>,
    member_id: Option<String>,
) -> Result<Name, ErrorCode> {
    let name = group_id.zip(member_id).ok_or(ErrorCode::INVALID_REQUEST)?;
    permissions.consumer_group(AclOperation::Read, &name.0)?;
    if crate::share::are_valid_ids(&name.0, &name.1) { Ok(name) } else { Err(ErrorCode::INVALID_REQUEST) }
}

pub(super) fn partitions_of(topics: &[ShareTopic]) -> Vec<Partition> {
    topics.iter().flat_map(|topic| topic.partitions.iter().map(|it| (topic.topic_id, it.partition_index))).collect()
}

pub(super) fn by_topic<T>(items: impl Iterator<Item = (u128, T)>) -> impl Iterator<Item = (u128, Vec<T>)> {
    let mut topics = BTreeMap::<_, Vec<_>>::new();
    for (topic_id, item) in items {
        topics.entry(topic_id).or_default().push(item);
    }
    topics.into_iter()
}

/// On the port, [`AcknowledgeType::Undo`] is an unknown type, as it is in Kafka.
fn parse_acks(batches: &[AcknowledgementBatch]) -> Result<Vec<Ack>, ErrorCode> {
    let acks = Ack::parse(batches)?;
    if !embedded::is_caller() && acks.iter().any(|ack| ack.ack_type == AcknowledgeType::Undo) {
        return Err(ErrorCode::INVALID_REQUEST);
    }
    Ok(acks)
}

fn without_acks(partitions: Vec<Partition>) -> Vec<PartitionAcks> {
    partitions.into_iter().map(|partition| PartitionAcks { partition, ..Default::default() }).collect()
}

/// The time limit for releasing a closed connection's locks. It is short, because a stopping member waits for it.
const RELEASE_WAIT_MAX: Duration = Duration::from_secs(2);
const UNUSABLE: &str = "the dead-letter topic cannot accept a failed record; it must exist, have \
    errors.deadletterqueue.group.enable=true, and not be compacted";

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn only_the_typed_client_undoes_a_delivery() {
        let acknowledge_types = vec![AcknowledgeType::Undo as i8];
        let batches = [AcknowledgementBatch { first_offset: 0, last_offset: 0, acknowledge_types }];
        assert_eq!(parse_acks(&batches), Err(ErrorCode::INVALID_REQUEST));
        assert!(embedded::scope(async { parse_acks(&batches) }).await.is_ok());
    }
}
