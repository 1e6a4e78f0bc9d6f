//! The requests of share groups. The rules are in [`crate::share`].
//!
//! A share group's members and settings are in group 0. Its locks on records are in the group of each partition. A member
//! that serves the partition has both, so it reads the settings and puts them into each operation on records.

mod acknowledge;
mod admin;
mod fetch;
mod sessions;

use std::sync::Arc;

use triune_member::MemberClient;
use triune_member::api::{Consistency, FIRST_GROUP, RequestError};
use triune_transport::GroupId;

pub(super) use self::admin::ShareAdminHandler;
use self::sessions::Sessions;
use super::errors::{Kind, code_of};
use super::metrics::KafkaMetrics;
use super::routing::Router;
use super::{LEADER_WAIT_MAX, Shared, embedded, unexpected};
use crate::share::{self, GroupSettings};
use crate::store::{limits, requests};
use crate::wire::ErrorCode;

/// Serves ShareFetch (`fetch.rs`) and ShareAcknowledge (`acknowledge.rs`), and keeps their sessions.
#[derive(Debug)]
pub(super) struct ShareHandler {
    member_client: Arc<MemberClient>,
    router: Arc<Router>,
    metrics: Arc<KafkaMetrics>,
    sessions: Sessions,
}

impl ShareHandler {
    pub(super) fn new(shared: &Shared) -> Self {
        Self {
            member_client: Arc::clone(&shared.member_client),
            router: Arc::clone(&shared.router),
            metrics: Arc::clone(&shared.metrics),
            sessions: Sessions::new(shared.member_client.gauges().max(limits::SHARE_SESSION_BYTES)),
        }
    }

    /// Returns the memory that the sessions use.
    pub(super) fn session_bytes(&self) -> usize {
        self.sessions.bytes()
    }
}

pub(super) async fn write_share(
    router: &Router,
    group: GroupId,
    op: share::Op,
) -> Result<share::ShareReply, RequestError> {
    router.call_in(group, requests::change_share_group(op), LEADER_WAIT_MAX).await
}

/// Returns the settings of a share group, and whether it exists.
pub(super) async fn share_settings(
    router: &Router,
    id: &str,
    consistency: Consistency,
) -> Result<(GroupSettings, bool), RequestError> {
    let call = requests::share_settings(id.into()).with_consistency(consistency);
    let (mut settings, exists) = router.call_in(FIRST_GROUP, call, LEADER_WAIT_MAX).await?;
    if embedded::is_caller() {
        settings.use_worker_defaults(id);
    }
    Ok((settings, exists))
}

/// Returns the code with which a coordinator reports `error`.
pub(super) fn coordinator_code(error: RequestError) -> ErrorCode {
    code_of(&error, Kind::ConsumerGroup)
}

pub(super) fn code_in(reply: &share::ShareReply) -> ErrorCode {
    match reply {
        share::ShareReply::Code(code) => *code,
        other => unexpected(other),
    }
}
