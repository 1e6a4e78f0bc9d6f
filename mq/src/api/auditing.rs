//! Finds what a request changes, for the [audit log](triune_listener::requests::AuditLog).
//!
//! One request can name many topics, of which the user may change only some. So most changes are taken from the
//! operations that go to the log, which have passed the check of the rights. Only the changes of users are taken from
//! the request, because they need the role `root` as a whole.

use triune_listener::requests::{AuditKind, Outcome};
use triune_member::api::{Call, Refusal};
use triune_member::store::Ops;

use crate::store::rights::{Need, Target};
use crate::store::{Op, QueueReply};
use crate::wire::Request;
use crate::{TopicChange, consumer_group, share};

/// One entry for the audit log.
pub(super) struct Change {
    pub(super) kind: AuditKind,
    /// The topic, the consumer group or whatever else it changes.
    pub(super) target: String,
    /// `None` if it is that of the whole request.
    pub(super) outcome: Option<Outcome>,
}

/// Lists the changes of users and rights in a request, without their secrets. Any other request has none.
pub(super) fn changes_of_request(request: &Request) -> Vec<Change> {
    match request {
        Request::CreateAcls(request) => {
            administration(request.creations.iter().map(|acl| {
                describe_acl(Some(&acl.principal), acl.operation, acl.resource_type, Some(&acl.resource_name))
            }))
        }
        Request::DeleteAcls(request) => administration(request.filters.iter().map(|acl| {
            describe_acl(acl.principal.as_ref(), acl.operation, acl.resource_type, acl.resource_name.as_ref())
        })),
        Request::AlterUserScramCredentials(request) => {
            let deletions = request.deletions.iter().map(|it| format!("{}: delete the password", it.name));
            administration(
                deletions.chain(request.upsertions.iter().map(|it| format!("{}: set the password", it.name))),
            )
        }
        _ => Vec::new(),
    }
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

/// Describes an ACL, or a filter of ACLs, in which a missing part matches any.
fn describe_acl(principal: Option<&String>, operation: i8, resource_type: i8, name: Option<&String>) -> String {
    let need = Need::ALL.into_iter().find(|(need, _)| *need as i8 == operation).map_or("any", |(_, word)| word);
    let target = Target::ALL.into_iter().find(|(it, _)| *it as i8 == resource_type).map_or("any", |(_, word)| word);
    let [principal, name] = [principal, name].map(|part| part.map_or("any", String::as_str));
    format!("{principal}: {need} on {target} {name}")
}
