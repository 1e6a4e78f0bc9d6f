//! Finds what a request changes, for the [audit log](triune_listener::requests::AuditLog).
//!
//! One request can name many topics, of which the user may change only some. So most changes are taken from the
//! operations that go to the log, which have passed the permission check. The handlers for users, ACLs and offsets
//! report their changes themselves.

use std::collections::HashMap;
use std::time::Duration;

use base64::prelude::{BASE64_URL_SAFE_NO_PAD, Engine as _};
use tokio::time::Instant;
use triune_listener::requests::{AuditKind, Name, Outcome};
use triune_member::api::{Call, RequestError};
use triune_member::store::Ops;

use crate::consumer_group::ConsumerGroupReply;
use crate::share::ShareReply;
use crate::store::permissions::{AclOperation, ResourceType};
use crate::store::{Op, QueueReply};
use crate::wire::{ErrorCode, OffsetCommitRequest, OffsetCommitResponseTopic};
use crate::{DeleteRecords, NewTopic, QuotaChange, Setting, SettingEdit, TopicChange, consumer_group, share};

/// What a request has changed of one topic, consumer group or user.
pub(super) struct Change {
    pub(super) kind: AuditKind,
    /// The changed resource, such as a topic or consumer group.
    target: String,
    /// The new values, as in `retention.ms=1`.
    values: Vec<String>,
    /// `None` if the outcome of the whole request applies.
    pub(super) outcome: Option<Outcome>,
}

/// Finds the offset resets among one connection's commits.
///
/// A reset is a commit from outside the consumer group. A consumer that assigns its own partitions sends the same
/// request every few seconds, so a commit does not count if it only advances offsets that the connection has committed.
#[derive(Default)]
pub(super) struct OffsetResets {
    /// The last accepted offset and its time, by consumer group and topic, and then by partition.
    series: HashMap<(Name, Name), Series>,
}

type Series = HashMap<i32, (i64, Instant)>;

impl Change {
    const fn new(target: String, values: Vec<String>) -> Self {
        Self { kind: AuditKind::Administration, target, values, outcome: None }
    }

    /// Returns the targets of the change's entries. Values that do not fit into one entry continue in the next.
    pub(super) fn entries(&self) -> Vec<String> {
        if self.values.is_empty() {
            return vec![self.target.clone()];
        }
        let mut entries = Vec::<String>::new();
        for value in &self.values {
            match entries.last_mut() {
                Some(last) if last.len() + ", ".len() + value.len() <= Name::BYTES_MAX => last.extend([", ", value]),
                _ => entries.push(format!("{}: {value}", shorten(&self.target))),
            }
        }
        entries
    }
}

impl OffsetResets {
    /// Lists the resets in a commit. `results` are in the order of its topics.
    pub(super) fn find(&mut self, request: &OffsetCommitRequest, results: &[OffsetCommitResponseTopic]) -> Vec<Change> {
        let mut changes = Vec::new();
        if request.generation_id >= 0 {
            return changes;
        }
        for (topic, result) in request.topics.iter().zip(results) {
            let has_code = |code| result.partitions.iter().any(|partition| partition.error_code == code);
            let outcome = if has_code(ErrorCode::NONE) {
                Outcome::Ok
            } else if has_code(ErrorCode::NOT_COORDINATOR) {
                // A commit that has timed out gets this code too.
                Outcome::Unanswered
            } else {
                continue;
            };
            let series = self.series_of(&request.group_id, &topic.name);
            let mut is_reset = false;
            let mut offsets = Vec::new();
            for (partition, reply) in topic.partitions.iter().zip(&result.partitions) {
                let offset = partition.committed_offset;
                let last = if reply.error_code == ErrorCode::NONE {
                    series.insert(partition.partition_index, (offset, Instant::now()))
                } else if reply.error_code == ErrorCode::NOT_COORDINATOR {
                    series.get(&partition.partition_index).copied()
                } else {
                    continue;
                };
                is_reset |= last.is_none_or(|(previous, at)| offset < previous || at.elapsed() > SERIES_GAP_MAX);
                offsets.push((partition.partition_index, offset));
            }
            if is_reset {
                let target = format!("group {}, topic {}", request.group_id, topic.name);
                let offsets = offsets.iter().map(|(partition, offset)| format!("{partition}={offset}"));
                changes.push(Change { outcome: Some(outcome), ..Change::new(target, offsets.collect()) });
            }
        }
        changes
    }

    fn series_of(&mut self, group: &str, topic: &str) -> &mut Series {
        // Forgetting a series only causes another entry.
        if self.series.len() > SERIES_MAX || self.series.values().map(Series::len).sum::<usize>() > OFFSETS_MAX {
            self.series.clear();
        }
        self.series.entry((Name::new(group.as_bytes()), Name::new(topic.as_bytes()))).or_default()
    }
}

/// Describes a user or ACL change with the result `code`. A denied change only marks its request as denied.
pub(super) fn change_of_permissions(target: String, code: ErrorCode) -> Option<Change> {
    let outcome = match code {
        ErrorCode::NONE => Outcome::Ok,
        ErrorCode::CLUSTER_AUTHORIZATION_FAILED => return None,
        ErrorCode::REQUEST_TIMED_OUT => Outcome::Unanswered,
        _ => Outcome::Failed,
    };
    Some(Change { outcome: Some(outcome), ..Change::new(target, Vec::new()) })
}

/// Describes an ACL. The name of a prefix ends with `*`.
pub(super) fn describe_acl(principal: &str, operation: i8, resource_type: i8, name: &str, is_prefix: bool) -> String {
    let operation =
        AclOperation::ALL.into_iter().find(|(it, _)| *it as i8 == operation).map_or("unknown", |(_, word)| word);
    let target =
        ResourceType::ALL.into_iter().find(|(it, _)| *it as i8 == resource_type).map_or("unknown", |(_, word)| word);
    format!("{operation} on {target} {name}{} for {principal}", if is_prefix { "*" } else { "" })
}

/// Lists the changes in a call to the member. It allocates nothing for a call without any.
pub(super) fn changes_of_call(call: &Call) -> Vec<Change> {
    let Call::Write { ops: Ops::One(op), .. } = call else { return Vec::new() };
    match op.get::<Op>() {
        Some(Op::CreateTopics(topics)) => topics.iter().map(describe_new_topic).collect(),
        Some(Op::DeleteTopics(names)) => deletions(names.iter().cloned()),
        Some(Op::AlterTopics(changes)) => changes.iter().map(describe_topic_change).collect(),
        Some(Op::AlterQuotas(changes)) => changes.iter().map(describe_quota).collect(),
        Some(Op::AlterBrokers(change)) => {
            let defaults = describe_edits(&change.topic_defaults).into_iter();
            let stored = change.stored.iter().map(|(name, value)| format!("{name}={value}"));
            vec![Change::new("brokers".into(), defaults.chain(stored).collect())]
        }
        Some(Op::DeleteRecords(ranges)) => ranges.iter().map(describe_deletion).collect(),
        Some(Op::ConsumerGroup(op)) => match &**op {
            consumer_group::Op::Delete(id) => deletions([id.clone()]),
            consumer_group::Op::DeleteOffsets(request) => {
                vec![Change::new(request.group_id.clone(), request.topics.iter().map(|it| it.name.clone()).collect())]
            }
            _ => Vec::new(),
        },
        Some(Op::Share(op)) => match &**op {
            share::Op::Delete(id) => deletions([id.clone()]),
            share::Op::Configure(configure) => {
                let edits = configure.edits.iter();
                let values = edits.map(|(name, value)| format!("{name}={}", value.as_deref().unwrap_or("(default)")));
                vec![Change::new(configure.group_id.clone(), values.collect())]
            }
            share::Op::Reset(reset) => vec![describe_share_reset(reset)],
            _ => Vec::new(),
        },
        _ => Vec::new(),
    }
}

/// Sets the outcomes of a call's changes. Those that the queue has rejected are omitted, because many applications try
/// to create their topics at each start.
pub(super) fn with_outcomes(
    changes: Vec<Change>,
    result: &Result<QueueReply, RequestError>,
) -> impl Iterator<Item = Change> {
    changes.into_iter().enumerate().filter_map(move |(at, change)| {
        let outcome = match result {
            Ok(QueueReply::Topics(results)) => results.get(at)?.is_ok().then_some(Outcome::Ok),
            Ok(QueueReply::StartOffsets(results)) => results.get(at)?.is_ok().then_some(Outcome::Ok),
            Ok(QueueReply::ConsumerGroup(reply)) if let ConsumerGroupReply::Code(code) = **reply => {
                (code == ErrorCode::NONE).then_some(Outcome::Ok)
            }
            Ok(QueueReply::Share(reply)) if let ShareReply::Code(code) = **reply => {
                (code == ErrorCode::NONE).then_some(Outcome::Ok)
            }
            Ok(_) => return Some(change),
            Err(error) if error.is_outcome_unknown() => Some(Outcome::Unanswered),
            Err(_) => Some(Outcome::Failed),
        };
        outcome.map(|outcome| Change { outcome: Some(outcome), ..change })
    })
}

fn deletions(targets: impl IntoIterator<Item = String>) -> Vec<Change> {
    targets.into_iter().map(|target| Change { kind: AuditKind::Deletion, ..Change::new(target, Vec::new()) }).collect()
}

fn describe_new_topic(NewTopic { name, settings, .. }: &NewTopic) -> Change {
    let chosen = Setting::ALL.iter().filter(|setting| settings.overrides(**setting));
    Change::new(name.clone(), chosen.map(|setting| format!("{}={}", setting.name(), settings.text(*setting))).collect())
}

fn describe_topic_change(change: &TopicChange) -> Change {
    let mut values = describe_edits(&change.edits);
    values.extend(change.partitions.map(|count| format!("partitions={count}")));
    values.extend(change.assignments.first().map(|_| "replicas".to_owned()));
    Change::new(change.name.clone(), values)
}

fn describe_edits(edits: &[SettingEdit]) -> Vec<String> {
    // The older AlterConfigs first resets every setting.
    let resets = Vec::from_iter(Setting::ALL.iter().map(|setting| setting.reset()));
    let (mut values, rest) = match edits.strip_prefix(resets.as_slice()) {
        Some(rest) => (vec!["*=(default)".to_owned()], rest),
        None => (Vec::new(), edits),
    };
    values.extend(rest.iter().filter_map(SettingEdit::describe));
    values
}

fn describe_quota(QuotaChange { key, bytes_per_second }: &QuotaChange) -> Change {
    let parts = [("user", &key.entity.user), ("client", &key.entity.client_id)];
    let parts = parts.into_iter().filter_map(|(word, name)| Some(format!("{word} {}", name.as_ref()?)));
    let name = if key.consumes { "consumer_byte_rate" } else { "producer_byte_rate" };
    let rate = if *bytes_per_second == 0 { "(default)".to_owned() } else { bytes_per_second.to_string() };
    Change::new(Vec::from_iter(parts).join(", "), vec![format!("{name}={rate}")])
}

/// The operation has only the ids of its topics. They are written as Kafka's tools show them.
fn describe_share_reset(reset: &share::Reset) -> Change {
    let id = |topic: u128| BASE64_URL_SAFE_NO_PAD.encode(topic.to_be_bytes());
    let starts = reset.starts.iter().map(|((topic, index), offset)| format!("{}/{index}={offset}", id(*topic)));
    Change::new(reset.group_id.clone(), starts.chain(reset.forgotten.iter().copied().map(id)).collect())
}

fn describe_deletion(DeleteRecords { topic, partition, below }: &DeleteRecords) -> Change {
    let extent = below.map_or_else(|| "all".to_owned(), |offset| format!("below {offset}"));
    Change { kind: AuditKind::Deletion, ..Change::new(topic.clone(), vec![format!("partition {partition}, {extent}")]) }
}

/// Truncates a long name, which would otherwise push the value out of its entry.
fn shorten(name: &str) -> String {
    let (kept, rest) = name.split_at(name.floor_char_boundary(NAME_BYTES_MAX));
    if rest.is_empty() { kept.to_owned() } else { format!("{kept}...") }
}

const NAME_BYTES_MAX: usize = 80;
/// The maximum number of series of commits that a connection remembers.
const SERIES_MAX: usize = 400;
/// The maximum number of offsets in all of them.
const OFFSETS_MAX: usize = 10_000;
/// The longest time between two commits of a series.
const SERIES_GAP_MAX: Duration = Duration::from_secs(600);

#[cfg(test)]
mod tests {
    use super::*;
    use crate::wire::{OffsetCommitRequestPartition, OffsetCommitRequestTopic};

    #[test]
    fn an_offset_reset_does_not_list_rejected_partitions() {
        let partition = |partition_index| OffsetCommitRequestPartition {
            partition_index,
            committed_offset: 7,
            ..Default::default()
        };
        let partitions = (0..3).map(partition).collect();
        let topics = vec![OffsetCommitRequestTopic { topic_id: 0, name: "orders".into(), partitions }];
        let request = OffsetCommitRequest { group_id: "billing".into(), topics, ..Default::default() };
        let results = request.results(|_, partition| match partition.partition_index {
            1 => ErrorCode::NONE,
            _ => ErrorCode::UNKNOWN_TOPIC_OR_PARTITION,
        });
        let changes = OffsetResets::default().find(&request, &results);
        assert_eq!(changes[0].entries(), ["group billing, topic orders: 1=7"]);
    }

    #[test]
    fn the_reset_of_a_share_group_has_its_offsets() {
        let reset = share::Reset { group_id: "jobs".into(), starts: [((1, 2), 30)].into(), forgotten: Vec::new() };
        assert_eq!(describe_share_reset(&reset).entries(), ["jobs: AAAAAAAAAAAAAAAAAAAAAQ/2=30"]);
    }

    #[tokio::test(start_paused = true)]
    async fn a_commit_is_a_reset_after_a_pause_of_more_than_10_minutes() {
        let partitions = vec![OffsetCommitRequestPartition::default()];
        let topics = vec![OffsetCommitRequestTopic { topic_id: 0, name: "orders".into(), partitions }];
        let request = OffsetCommitRequest { group_id: "billing".into(), topics, ..Default::default() };
        let results = request.results(|_, _| ErrorCode::NONE);
        let mut resets = OffsetResets::default();
        for (pause_secs, entries) in [(0, 1), (599, 0), (601, 1)] {
            tokio::time::advance(Duration::from_secs(pause_secs)).await;
            assert_eq!(resets.find(&request, &results).len(), entries);
        }
    }
}
