//! Looks topics up in the topic table of group 0, and changes them, for the handlers of all families.
//!
//! `topic_ids.rs` looks them up by id.

use std::collections::BTreeSet;

use super::assignments::DEFAULT;
use super::errors::{Kind, Rejection, Results, check_writable, merge, passed, topics_of};
use super::frames::Closed;
use super::permissions::{AclOperation, Permissions};
use super::routing::Router;
use crate::store::requests;
use crate::wire::ErrorCode;
use crate::{AUDIT_TOPIC, NewTopic, OFFSETS_TOPIC, Replication, TopicChange, TopicDescription, check_topic_name};

/// Whether a request makes its changes, or only checks them.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum AlterMode {
    Apply,
    ValidateOnly,
}

impl AlterMode {
    /// Converts a request's field of that name.
    pub(super) const fn from_validate_only(validate_only: bool) -> Self {
        if validate_only { Self::ValidateOnly } else { Self::Apply }
    }
}

/// Looks topics up locally. A missing one is confirmed with a linearizable read, because this replica may lag.
pub(super) async fn find_topics(
    router: &Router,
    permissions: &Permissions,
    names: &[String],
) -> Results<TopicDescription> {
    find_or_create_topics(router, permissions, names, None).await
}

/// Like [`find_topics`], and creates the missing topics if `create_with` gives their replication.
pub(super) async fn find_or_create_topics(
    router: &Router,
    permissions: &Permissions,
    names: &[String],
    create_with: Option<Replication>,
) -> Results<TopicDescription> {
    let query = |names: &[String]| requests::describe_topics(names.to_vec());
    let mut results = topics_of(router.read_local(query(names)).await, names.len(), Kind::Metadata);
    let mut missing = Vec::new();
    let mut slots = Vec::new();
    for (name, result) in names.iter().zip(&mut results) {
        if let Err(code) = permissions.topic(AclOperation::Describe, name) {
            *result = Err(code.into());
        } else if let Err(error) = check_topic_name(name) {
            *result = Err(error.into());
        } else if result.is_err() {
            missing.push(name.clone());
            slots.push(result);
        }
    }

    if missing.is_empty() {
        return results;
    }
    let found = if let Some(replication) = create_with {
        let to_new = |name: &String| -> Result<NewTopic, Rejection> {
            permissions.topic(AclOperation::Create, name)?;
            Ok(NewTopic { replication: replication.clone(), ..NewTopic::new(name, DEFAULT) })
        };
        let (checks, new) = passed(missing.iter().map(to_new).collect());
        let reply = router.write(requests::create_topics(new)).await;
        let created = merge(checks, topics_of(reply, missing.len(), Kind::Metadata));
        // Another client may have created a topic first.
        let found = topics_of(router.read_local(query(&missing)).await, missing.len(), Kind::Metadata);
        found.into_iter().zip(created).map(|(found, created)| found.or(created)).collect()
    } else {
        topics_of(router.read(query(&missing)).await, missing.len(), Kind::Metadata)
    };
    for (slot, found) in slots.into_iter().zip(found) {
        *slot = found;
    }
    results
}

/// Like [`all_topics`], with the views at the end.
pub(super) async fn all_topics_and_view(
    router: &Router,
    permissions: &Permissions,
) -> Result<Vec<TopicDescription>, Closed> {
    let mut topics = all_topics(router, permissions).await?;
    if permissions.topic(AclOperation::Describe, OFFSETS_TOPIC).is_ok() {
        topics.push(TopicDescription::of_offsets());
    }
    // Superusers must request it by name, so that a tool that copies every topic skips it.
    if matches!(permissions, Permissions::Of(_)) && permissions.topic(AclOperation::Describe, AUDIT_TOPIC).is_ok() {
        topics.push(TopicDescription::of_audit_log());
    }
    Ok(topics)
}

/// Lists the stored topics that the user may describe.
///
/// A failure closes the connection. Metadata has no field for that error, and an empty list would tell clients that
/// their topics are gone.
pub(super) async fn all_topics(router: &Router, permissions: &Permissions) -> Result<Vec<TopicDescription>, Closed> {
    let mut topics = router.read_local(requests::list_topics()).await.map_err(Closed::Rejected)?;
    topics.retain(|topic| permissions.topic(AclOperation::Describe, &topic.name).is_ok());
    Ok(topics)
}

pub(super) async fn topic_names(router: &Router, permissions: &Permissions) -> Result<Vec<String>, Closed> {
    Ok(all_topics_and_view(router, permissions).await?.into_iter().map(|topic| topic.name).collect())
}

/// Makes the changes that have passed the API's checks, unless two of them name the same topic.
pub(super) async fn alter_topics(
    router: &Router,
    changes: Results<TopicChange>,
    mode: AlterMode,
) -> Results<TopicDescription> {
    let mut seen = BTreeSet::new();
    let mut repeated = BTreeSet::new();
    // `lookup_name` has replaced each invalid name by the empty one. Those are not duplicates.
    for TopicChange { name, .. } in changes.iter().flatten().filter(|change| !change.name.is_empty()) {
        if !seen.insert(name) {
            repeated.insert(name.clone());
        }
    }
    let changes = changes.into_iter().map(|change| match change? {
        change if repeated.contains(&change.name) => {
            Err(Rejection::new(ErrorCode::INVALID_REQUEST, "duplicate topic in request"))
        }
        change => check_writable(&change.name).and(Ok(change)),
    });
    let (checks, valid) = passed(changes.collect());

    let count = valid.len();
    // Without a valid change there is nothing to log.
    let reply = if mode == AlterMode::ValidateOnly || count == 0 {
        router.read(requests::validate_changes(valid)).await
    } else {
        router.write(requests::alter_topics(valid)).await
    };
    merge(checks, topics_of(reply, count, Kind::Admin)).collect()
}

/// Removes duplicate names, which would let a small request cause a huge response.
pub(super) fn distinct(names: impl IntoIterator<Item = String>) -> Vec<String> {
    let mut seen = BTreeSet::new();
    names.into_iter().filter(|name| seen.insert(name.clone())).collect()
}
