//! The requests of share groups. The rules are in [`crate::share`].
//!
//! A share group's members and settings are in group 0. Its locks on records are in the group of each partition. A member
//! that serves the partition has both, so it reads the settings and puts them into each operation on records.

mod acknowledge;
mod admin;
mod fetch;
mod sessions;
mod settings;

use triune_member::api::{Consistency, FIRST_GROUP, RequestError};
use triune_transport::GroupId;

pub(super) use self::sessions::Sessions;
use super::errors::{Kind, code_of};
use super::{KafkaApi, LEADER_WAIT_MAX, embedded, unexpected};
use crate::share::{self, GroupSettings};
use crate::store::requests;
use crate::wire::ErrorCode;

impl KafkaApi {
    async fn write_share(&self, group: GroupId, op: share::Op) -> Result<share::ShareReply, RequestError> {
        self.call_in(group, requests::change_share_group(op), LEADER_WAIT_MAX).await
    }

    /// Logs an operation in group 0, which coordinates the share group.
    async fn coordinate(&self, op: share::Op) -> share::ShareReply {
        let outcome = self.write_share(FIRST_GROUP, op).await;
        outcome.unwrap_or_else(|error| share::ShareReply::Code(coordinator_code(error)))
    }

    /// Returns the settings of a share group, and whether it exists.
    async fn share_settings(&self, id: &str, consistency: Consistency) -> Result<(GroupSettings, bool), RequestError> {
        let call = requests::share_settings(id.into()).with_consistency(consistency);
        let (mut settings, exists) = self.call_in(FIRST_GROUP, call, LEADER_WAIT_MAX).await?;
        if embedded::is_caller() {
            settings.use_worker_defaults();
        }
        Ok((settings, exists))
    }
}

/// Returns the code with which a coordinator reports `error`.
fn coordinator_code(error: RequestError) -> ErrorCode {
    code_of(&error, Kind::ConsumerGroup)
}

fn code_in(reply: &share::ShareReply) -> ErrorCode {
    match reply {
        share::ShareReply::Code(code) => *code,
        other => unexpected(other),
    }
}
