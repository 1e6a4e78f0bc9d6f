//! Share groups. The rules are in [`crate::share`].
//!
//! A group's members and settings are in the group of its name, and its locks are with each partition. A member that
//! serves the partition has both, so it reads the settings and puts them into each operation on records.

mod acknowledge;
mod admin;
mod fetch;
mod sessions;
mod settings;

use triune_member::api::{Call, Refusal};
use triune_transport::GroupId;

pub(super) use self::sessions::Sessions;
use super::errors::{Kind, code_of};
use super::{KafkaApi, LEADER_WAIT_MAX, unexpected};
use crate::share::{self, GroupSettings};
use crate::store::{MqStore, Op, Query, QueueReply, ShareQuery};
use crate::wire::ErrorCode;

/// The requests of share groups.
#[derive(Clone, Copy)]
pub(super) struct ShareApi<'a> {
    pub(super) kafka: &'a KafkaApi,
}

impl ShareApi<'_> {
    async fn write_share(self, group: GroupId, op: share::Op) -> Result<share::ShareReply, Refusal> {
        self.kafka.call_in(group, Call::write(Op::from(op)), LEADER_WAIT_MAX).await.map(share_answer)
    }

    /// Logs an operation in the group that coordinates the share group.
    async fn coordinate(self, op: share::Op) -> share::ShareReply {
        let outcome = self.write_share(self.kafka.group_of_name(op.group_id()), op).await;
        outcome.unwrap_or_else(|refusal| share::ShareReply::Code(code_of(&refusal, Kind::ConsumerGroup)))
    }

    async fn read_share(self, group: GroupId, query: ShareQuery, linearizable: bool) -> Result<QueueReply, Refusal> {
        self.kafka
            .call_in(group, Call::read::<MqStore>(Query::Share(query.into()), linearizable), LEADER_WAIT_MAX)
            .await
    }

    /// Also returns whether the group exists.
    async fn share_settings(self, id: &str, linearizable: bool) -> Result<(GroupSettings, bool), Refusal> {
        let query = ShareQuery::State(share::Query::Settings(id.into()));
        match share_answer(self.read_share(self.kafka.group_of_name(id), query, linearizable).await?) {
            share::ShareReply::Settings(settings, exists) => Ok((settings, exists)),
            other => unexpected(&other),
        }
    }
}

fn share_answer(answer: QueueReply) -> share::ShareReply {
    match answer {
        QueueReply::Share(answer) => *answer,
        other => unexpected(&other),
    }
}

fn code_in(answer: &share::ShareReply) -> ErrorCode {
    match answer {
        share::ShareReply::Code(code) => *code,
        other => unexpected(other),
    }
}
