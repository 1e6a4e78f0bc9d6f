//! What the user of a request may do with topics, groups and transactional ids.
//!
//! Each handler checks a name before it looks the name up, so a refusal does not tell whether the resource exists.

use std::sync::Arc;

use triune_mq::wire::{ApiKey, ErrorCode};

use crate::member::stores::auth::{Access, Account, Namespace, Resource};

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
            || matches!(api, Produce | InitProducerId | Fetch | ListOffsets)
            || matches!(api, Metadata | FindCoordinator | CreateTopics | DeleteTopics | DescribeConfigs)
            || matches!(api, AlterConfigs | IncrementalAlterConfigs)
            || matches!(api, CreatePartitions | DeleteRecords | OffsetForLeaderEpoch)
            || matches!(api, JoinGroup | SyncGroup | Heartbeat | LeaveGroup | OffsetCommit | OffsetFetch | OffsetDelete)
            || matches!(api, AddPartitionsToTxn | AddOffsetsToTxn | TxnOffsetCommit | EndTxn)
            || matches!(api, DescribeTransactions | ListTransactions | DescribeProducers)
            || matches!(
                api,
                ListGroups | DescribeGroups | DeleteGroups | ConsumerGroupHeartbeat | ConsumerGroupDescribe
            )
            || matches!(api, DescribeUserScramCredentials | AlterUserScramCredentials)
    }

    pub(super) fn topic(&self, need: Need, name: &str) -> Result<(), ErrorCode> {
        self.check(need, Resource::Topic(name), ErrorCode::TOPIC_AUTHORIZATION_FAILED)
    }

    pub(super) fn group(&self, need: Need, id: &str) -> Result<(), ErrorCode> {
        self.check(need, Resource::Group(id), ErrorCode::GROUP_AUTHORIZATION_FAILED)
    }

    pub(super) fn transactional_id(&self, need: Need, id: &str) -> Result<(), ErrorCode> {
        self.check(need, Resource::TransactionalId(id), ErrorCode::TRANSACTIONAL_ID_AUTHORIZATION_FAILED)
    }

    pub(super) const fn cluster(&self) -> Result<(), ErrorCode> {
        if matches!(self, Self::All) { Ok(()) } else { Err(ErrorCode::CLUSTER_AUTHORIZATION_FAILED) }
    }

    /// An idempotent producer needs the right to write to some topic (KIP-679).
    pub(super) fn producer_id(&self) -> Result<(), ErrorCode> {
        match self {
            Self::Of(account) if account.patterns(Access::Write, Namespace::Topic).next().is_some() => Ok(()),
            _ => self.cluster(),
        }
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
