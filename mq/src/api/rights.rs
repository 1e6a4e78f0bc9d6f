//! What the user of a request may do with topics, groups and transactional ids.
//!
//! Each handler checks a name before it looks the name up, so a refusal does not tell whether the resource exists.

use std::sync::Arc;

use triune_member::users::{Access, Account, Resource};

use crate::store::rights::{GROUP, TOPIC, TRANSACTIONAL_ID};
use crate::wire::{ApiKey, ErrorCode};

#[derive(Clone, Debug)]
pub(super) enum Rights {
    /// Authentication is off, or the user has the role `root`.
    All,
    Of(Arc<Account>),
}

/// The access that a request needs.
#[derive(Clone, Copy, Debug)]
pub(super) enum Need {
    /// Read or write.
    Describe,
    Read,
    Write,
    /// Read and write, so that a producer cannot destroy the records of others.
    Manage,
}

impl Rights {
    /// An API is listed here once its handler checks rights. Until then it needs the role `root`.
    pub(super) const fn may_call(&self, api: ApiKey) -> bool {
        use ApiKey::*;
        matches!(self, Self::All)
            || matches!(api, Produce | InitProducerId | Fetch | FetchOrder | ListOffsets)
            || matches!(api, Metadata | FindCoordinator | CreateTopics | DeleteTopics | DescribeConfigs)
            || matches!(api, DescribeCluster | DescribeTopicPartitions | DescribeLogDirs | ListConfigResources)
            || matches!(api, ElectLeaders | ListPartitionReassignments | DescribeAcls)
            || matches!(api, DescribeClientQuotas | AlterClientQuotas)
            || matches!(api, AlterConfigs | IncrementalAlterConfigs)
            || matches!(api, CreatePartitions | DeleteRecords | OffsetForLeaderEpoch)
            || matches!(api, JoinGroup | SyncGroup | Heartbeat | LeaveGroup | OffsetCommit | OffsetFetch | OffsetDelete)
            || matches!(api, AddPartitionsToTxn | AddOffsetsToTxn | TxnOffsetCommit | EndTxn)
            || matches!(api, DescribeTransactions | ListTransactions | DescribeProducers)
            || matches!(
                api,
                ListGroups | DescribeGroups | DeleteGroups | ConsumerGroupHeartbeat | ConsumerGroupDescribe
            )
            || matches!(api, ShareGroupHeartbeat | ShareGroupDescribe | ShareFetch | ShareAcknowledge)
            || matches!(api, DescribeShareGroupOffsets | AlterShareGroupOffsets | DeleteShareGroupOffsets)
            || matches!(api, DescribeUserScramCredentials | AlterUserScramCredentials)
    }

    pub(super) fn topic(&self, need: Need, name: &str) -> Result<(), ErrorCode> {
        self.check(need, Resource::Named(TOPIC, name), ErrorCode::TOPIC_AUTHORIZATION_FAILED)
    }

    pub(super) fn group(&self, need: Need, id: &str) -> Result<(), ErrorCode> {
        self.check(need, Resource::Named(GROUP, id), ErrorCode::GROUP_AUTHORIZATION_FAILED)
    }

    pub(super) fn transactional_id(&self, need: Need, id: &str) -> Result<(), ErrorCode> {
        self.check(need, Resource::Named(TRANSACTIONAL_ID, id), ErrorCode::TRANSACTIONAL_ID_AUTHORIZATION_FAILED)
    }

    pub(super) const fn cluster(&self) -> Result<(), ErrorCode> {
        if matches!(self, Self::All) { Ok(()) } else { Err(ErrorCode::CLUSTER_AUTHORIZATION_FAILED) }
    }

    /// An idempotent producer needs the right to write to some topic (KIP-679).
    pub(super) fn producer_id(&self) -> Result<(), ErrorCode> {
        match self {
            Self::Of(account) if account.names(Access::Write, TOPIC).next().is_some() => Ok(()),
            _ => self.cluster(),
        }
    }

    /// Returns a bit for each of Kafka's operations that is allowed (KIP-430).
    pub(super) fn topic_operations(&self, name: &str) -> i32 {
        let all = [
            (Need::Describe, DESCRIBE | DESCRIBE_CONFIGS),
            (Need::Read, READ),
            (Need::Write, WRITE | CREATE),
            (Need::Manage, DELETE | ALTER | ALTER_CONFIGS),
        ];
        all.into_iter().filter(|(need, _)| self.topic(*need, name).is_ok()).map(|(_, bits)| bits).sum()
    }

    pub(super) fn group_operations(&self, id: &str) -> i32 {
        let all = [(Need::Describe, DESCRIBE), (Need::Read, READ), (Need::Write, DELETE)];
        all.into_iter().filter(|(need, _)| self.group(*need, id).is_ok()).map(|(_, bits)| bits).sum()
    }

    pub(super) fn cluster_operations(&self) -> i32 {
        self.cluster().map_or(0, |()| CREATE | ALTER | DESCRIBE | DESCRIBE_CONFIGS | ALTER_CONFIGS)
            | self.producer_id().map_or(0, |()| IDEMPOTENT_WRITE)
    }

    fn check(&self, need: Need, resource: Resource<'_>, otherwise: ErrorCode) -> Result<(), ErrorCode> {
        let Self::Of(account) = self else { return Ok(()) };
        let has = |access| account.allows(access, resource);
        let allowed = match need {
            Need::Describe => has(Access::Read) || has(Access::Write),
            Need::Read => has(Access::Read),
            Need::Write => has(Access::Write),
            Need::Manage => has(Access::Read) && has(Access::Write),
        };
        if allowed { Ok(()) } else { Err(otherwise) }
    }
}

const READ: i32 = 1 << 3;
const WRITE: i32 = 1 << 4;
const CREATE: i32 = 1 << 5;
const DELETE: i32 = 1 << 6;
const ALTER: i32 = 1 << 7;
const DESCRIBE: i32 = 1 << 8;
const DESCRIBE_CONFIGS: i32 = 1 << 10;
const ALTER_CONFIGS: i32 = 1 << 11;
const IDEMPOTENT_WRITE: i32 = 1 << 12;
