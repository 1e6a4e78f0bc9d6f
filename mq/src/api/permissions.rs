//! What the user of a request may do with topics, consumer groups and transactional ids.
//!
//! Each handler checks a name before it looks the name up, so a denial does not reveal whether the resource exists.
//!
//! A user is authorized through an ACL, or through a permission on a key in the target's namespace, such as
//! `.triune/mq/<topic>`. `store/permissions.rs` evaluates both.

use std::sync::Arc;

use triune_listener::requests::{Name, Subject};
use triune_member::users::{Access, Account};

pub(super) use crate::store::permissions::AclOperation;
use crate::store::permissions::{self, ResourceType};
use crate::wire::{ApiKey, ErrorCode};

/// The permissions of one request. Each check fails with the code that Kafka uses for its kind of resource.
#[derive(Clone, Debug)]
pub(super) enum Permissions {
    /// Authentication is off, or the user has the role `root`.
    All,
    /// The permissions of this user's roles.
    Of(Arc<Account>),
}

impl Permissions {
    /// Whether the user may send `api`. An API is listed once its handler checks permissions. Until then it needs
    /// `root`.
    pub(super) const fn may_call(&self, api: ApiKey) -> bool {
        use ApiKey::*;
        matches!(self, Self::All)
            || matches!(api, Produce | InitProducerId | Fetch | ListOffsets)
            || matches!(api, Metadata | FindCoordinator | CreateTopics | DeleteTopics | DescribeConfigs)
            || matches!(api, DescribeCluster | DescribeTopicPartitions | DescribeLogDirs | ListConfigResources)
            || matches!(api, ElectLeaders | AlterPartitionReassignments | ListPartitionReassignments | DescribeQuorum)
            || matches!(api, DescribeAcls | CreateAcls | DeleteAcls)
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

    /// Checks a permission on a topic. Permission to create on the cluster covers every topic.
    pub(super) fn topic(&self, operation: AclOperation, name: &str) -> Result<(), ErrorCode> {
        let allowed = self.allows(operation, ResourceType::Topic, name)
            || (operation == AclOperation::Create && self.cluster(operation).is_ok());
        require(allowed, ErrorCode::TOPIC_AUTHORIZATION_FAILED).inspect_err(|_| record(Subject::Topic, name))
    }

    /// Checks a permission on a consumer group or a share group.
    pub(super) fn consumer_group(&self, operation: AclOperation, id: &str) -> Result<(), ErrorCode> {
        let allowed = self.allows(operation, ResourceType::Group, id);
        require(allowed, ErrorCode::GROUP_AUTHORIZATION_FAILED).inspect_err(|_| record(Subject::Text, id))
    }

    pub(super) fn transactional_id(&self, operation: AclOperation, id: &str) -> Result<(), ErrorCode> {
        let allowed = self.allows(operation, ResourceType::TransactionalId, id);
        require(allowed, ErrorCode::TRANSACTIONAL_ID_AUTHORIZATION_FAILED).inspect_err(|_| record(Subject::Text, id))
    }

    pub(super) fn cluster(&self, operation: AclOperation) -> Result<(), ErrorCode> {
        require(self.allows(operation, ResourceType::Cluster, CLUSTER_NAME), ErrorCode::CLUSTER_AUTHORIZATION_FAILED)
    }

    /// Checks permission to get a producer id, which follows from permission to write to any topic (KIP-679).
    pub(super) fn producer_id(&self) -> Result<(), ErrorCode> {
        let Self::Of(account) = self else { return Ok(()) };
        let has_topic_permission =
            ResourceType::Topic.namespace().is_some_and(|it| account.names(Access::Write, it).next().is_some());
        if has_topic_permission || permissions::acls(account, AclOperation::Write, ResourceType::Topic).next().is_some()
        {
            return Ok(());
        }
        self.cluster(AclOperation::IdempotentWrite)
    }

    /// Whether the user may describe any resource of this kind.
    pub(super) fn covers_any(&self, target: ResourceType) -> bool {
        let Self::Of(account) = self else { return true };
        let has_names = |access| target.namespace().is_some_and(|it| account.names(access, it).next().is_some());
        has_names(Access::Read)
            || has_names(Access::Write)
            || permissions::acls(account, AclOperation::Describe, target).next().is_some()
    }

    /// Returns a bit for each of Kafka's operations that is allowed (KIP-430).
    pub(super) fn topic_operations(&self, name: &str) -> i32 {
        use AclOperation::*;
        bits([Read, Write, Create, Delete, Alter, Describe, DescribeConfigs, AlterConfigs], |it| self.topic(it, name))
    }

    pub(super) fn group_operations(&self, id: &str) -> i32 {
        use AclOperation::*;
        bits([Read, Delete, Describe, DescribeConfigs, AlterConfigs], |operation| self.consumer_group(operation, id))
    }

    pub(super) fn cluster_operations(&self) -> i32 {
        use AclOperation::*;
        bits([Create, Alter, Describe, ClusterAction, DescribeConfigs, AlterConfigs], |operation| {
            self.cluster(operation)
        }) | bits([IdempotentWrite], |_| self.producer_id())
    }

    fn allows(&self, operation: AclOperation, target: ResourceType, name: &str) -> bool {
        match self {
            Self::All => true,
            Self::Of(account) => permissions::allows(account, operation, target, name),
        }
    }
}

fn record(subject: fn(Name) -> Subject, name: &str) {
    super::recording::record_denied(|| subject(Name::new(name.as_bytes())));
}

const fn require(is_allowed: bool, denial: ErrorCode) -> Result<(), ErrorCode> {
    if is_allowed { Ok(()) } else { Err(denial) }
}

fn bits<const N: usize>(needs: [AclOperation; N], check: impl Fn(AclOperation) -> Result<(), ErrorCode>) -> i32 {
    needs.into_iter().filter(|operation| check(*operation).is_ok()).map(|operation| 1 << operation as i32).sum()
}

/// The only name that the cluster has in an ACL.
pub(super) const CLUSTER_NAME: &str = "kafka-cluster";
