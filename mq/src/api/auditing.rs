//! Finds what a request changes, for the [audit log](triune_listener::requests::AuditLog).
//!
//! One request can name many topics, of which the user may change only some. So most changes are taken from the
//! operations that go to the log, which have passed the check of the rights. The handlers for users and ACLs
//! report their changes themselves.

use triune_listener::requests::{AuditKind, Outcome};
use triune_member::api::{Call, Refusal};
use triune_member::store::Ops;

use crate::consumer_group::ConsumerGroupReply;
use crate::share::ShareReply;
use crate::store::rights::{Need, Target};
use crate::store::{Op, QueueReply};
use crate::wire::ErrorCode;
use crate::{TopicChange, consumer_group, share};

/// One entry for the audit log.
pub(super) struct Change {
    pub(super) kind: AuditKind,
    /// The topic, the consumer group or whatever else it changes.
    pub(super) target: String,
    /// `None` if it is that of the whole request.
    pub(super) outcome: Option<Outcome>,
}

/// Describes a change of a user or an ACL that was answered with `code`. A denied one only makes its request a refusal.
pub(super) fn change_of_rights(target: String, code: ErrorCode) -> Option<Change> {
    let outcome = match code {
        ErrorCode::NONE => Outcome::Ok,
        ErrorCode::CLUSTER_AUTHORIZATION_FAILED => return None,
        ErrorCode::REQUEST_TIMED_OUT => Outcome::Unanswered,
        _ => Outcome::Failed,
    };
    Some(Change { kind: AuditKind::Administration, target, outcome: Some(outcome) })
}

/// Describes an ACL. The name of a prefix ends with `*`.
pub(super) fn describe_acl(principal: &str, operation: i8, resource_type: i8, name: &str, is_prefix: bool) -> String {
    let need = Need::ALL.into_iter().find(|(need, _)| *need as i8 == operation).map_or("unknown", |(_, word)| word);
    let target = Target::ALL.into_iter().find(|(it, _)| *it as i8 == resource_type).map_or("unknown", |(_, word)| word);
    format!("{need} on {target} {name}{} for {principal}", if is_prefix { "*" } else { "" })
}

/// Lists the changes in a call to the member. It allocates nothing for a call without any.
pub(super) fn changes_of_call(call: &Call) -> Vec<Change> {
    let Call::Write { ops: Ops::One(op), .. } = call else { return Vec::new() };
    match op.get::<Op>() {
        Some(Op::CreateTopics(topics)) => administration(topics.iter().map(|topic| topic.name.clone())),
        Some(Op::DeleteTopics(names)) => administration(names.iter().cloned()),
        Some(Op::AlterTopics(changes)) => administration(changes.iter().map(describe_topic_change)),
        Some(Op::AlterQuotas(changes)) => administration(changes.iter().map(|change| {
            let entity = &change.key.entity;
            let parts = [("user", &entity.user), ("client", &entity.client_id)];
            let parts = parts.into_iter().filter_map(|(word, name)| Some(format!("{word} {}", name.as_ref()?)));
            Vec::from_iter(parts).join(", ")
        })),
        Some(Op::AlterBrokers(change)) => {
            let defaults = change.topic_defaults.iter().filter_map(|edit| edit.setting_name());
            administration([Vec::from_iter(defaults.chain(change.stored.keys().map(String::as_str))).join(", ")])
        }
        Some(Op::DeleteRecords(deletions)) => {
            let change = |target| Change { kind: AuditKind::Deletion, target, outcome: None };
            deletions.iter().map(|it| change(it.topic.clone())).collect()
        }
        Some(Op::ConsumerGroup(op)) => match &**op {
            consumer_group::Op::Delete(id) => administration([id.clone()]),
            consumer_group::Op::DeleteOffsets(request) => administration([request.group_id.clone()]),
            _ => Vec::new(),
        },
        Some(Op::Share(op)) => match &**op {
            share::Op::Delete(id) => administration([id.clone()]),
            share::Op::Configure(configure) => administration([configure.group_id.clone()]),
            share::Op::Reset(reset) => administration([reset.group_id.clone()]),
            _ => Vec::new(),
        },
        _ => Vec::new(),
    }
}

/// Gives the changes of a call their outcomes. Those that the queue has rejected are left out, because many programs
/// try to create their topics at each start.
pub(super) fn with_outcomes(
    changes: Vec<Change>,
    result: &Result<QueueReply, Refusal>,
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
            Err(refusal) if refusal.is_outcome_unknown() => Some(Outcome::Unanswered),
            Err(_) => Some(Outcome::Failed),
        };
        outcome.map(|outcome| Change { outcome: Some(outcome), ..change })
    })
}

fn administration(targets: impl IntoIterator<Item = String>) -> Vec<Change> {
    targets.into_iter().map(|target| Change { kind: AuditKind::Administration, target, outcome: None }).collect()
}

fn describe_topic_change(change: &TopicChange) -> String {
    let mut parts = Vec::from_iter(change.edits.iter().filter_map(|edit| edit.setting_name()));
    parts.extend(change.partitions.map(|_| "partitions"));
    parts.extend(change.assignments.first().map(|_| "replicas"));
    format!("{}: {}", change.name, parts.join(", "))
}
