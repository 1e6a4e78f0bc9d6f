//! What a user may do in the queue. The Kafka API checks each request, and the store checks each cross-store
//! transaction.
//!
//! A user's roles hold permissions to read or write keys. Those below `.triune/` grant access to the queue, in either
//! of two ways:
//!
//! | key of the permission                     | grants                                                    |
//! |-------------------------------------------|-----------------------------------------------------------|
//! | `.triune/<namespace>/<name>`              | the operations that go with reading, writing or both      |
//! | `.triune/acl/<target>/<operation>/<name>` | one of Kafka's operations, with what that implies in Kafka |
//!
//! An ACL is not translated into the first form, which is coarser: reading and writing a topic would allow deleting it.

use triune_member::api::RequestError;
use triune_member::users::{Access, Account, Resource};

/// Kafka's resource types, with their numbers.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum ResourceType {
    Topic = 2,
    /// A consumer group or a share group.
    Group = 3,
    Cluster = 4,
    TransactionalId = 5,
}

/// Kafka's ACL operations, with their numbers.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum AclOperation {
    All = 2,
    Read = 3,
    Write = 4,
    Create = 5,
    Delete = 6,
    Alter = 7,
    Describe = 8,
    ClusterAction = 9,
    DescribeConfigs = 10,
    AlterConfigs = 11,
    IdempotentWrite = 12,
}

/// Allows one operation on one name, or on all names with a prefix.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Acl {
    pub(crate) target: ResourceType,
    pub(crate) name: String,
    pub(crate) is_prefix: bool,
    pub(crate) operation: AclOperation,
}

impl ResourceType {
    /// Each target with its word in the key of an ACL.
    pub(crate) const ALL: [(Self, &str); 4] = [
        (Self::Topic, "topic"),
        (Self::Group, "group"),
        (Self::Cluster, "cluster"),
        (Self::TransactionalId, "transaction"),
    ];

    /// Returns the target's namespace in the first form of key. The cluster has none: only root and ACLs give access to
    /// it.
    pub(crate) const fn namespace(self) -> Option<&'static str> {
        match self {
            Self::Topic => Some("mq"),
            Self::Group => Some("group"),
            Self::Cluster => None,
            Self::TransactionalId => Some("transaction"),
        }
    }

    /// Whether an ACL can allow the operation on this target. Changing the cluster includes changing permissions, which
    /// only root may do.
    pub(crate) const fn takes(self, operation: AclOperation) -> bool {
        !matches!(self, Self::Cluster)
            || matches!(
                operation,
                AclOperation::Create
                    | AclOperation::Describe
                    | AclOperation::DescribeConfigs
                    | AclOperation::IdempotentWrite
            )
    }

    /// Whether the permissions to read and to write a name allow the operation.
    pub(crate) fn follows_from(self, operation: AclOperation, has: impl Fn(Access) -> bool) -> bool {
        match (self, operation) {
            (_, AclOperation::Describe | AclOperation::DescribeConfigs) => has(Access::Read) || has(Access::Write),
            (_, AclOperation::Read) => has(Access::Read),
            (_, AclOperation::Write | AclOperation::Create) | (Self::Group, AclOperation::Delete) => has(Access::Write),
            // All else needs both permissions, so that a producer cannot destroy the records of others.
            _ => has(Access::Read) && has(Access::Write),
        }
    }
}

impl AclOperation {
    /// Each operation with its word in the key of an ACL.
    pub(crate) const ALL: [(Self, &str); 11] = [
        (Self::All, "all"),
        (Self::Read, "read"),
        (Self::Write, "write"),
        (Self::Create, "create"),
        (Self::Delete, "delete"),
        (Self::Alter, "alter"),
        (Self::Describe, "describe"),
        (Self::ClusterAction, "cluster-action"),
        (Self::DescribeConfigs, "describe-configs"),
        (Self::AlterConfigs, "alter-configs"),
        (Self::IdempotentWrite, "idempotent-write"),
    ];

    /// Whether an ACL for this operation also allows `other`, by Kafka's rules.
    fn implies(self, other: Self) -> bool {
        match (self, other) {
            (Self::All, _) | (Self::AlterConfigs, Self::DescribeConfigs) => true,
            (Self::Read | Self::Write | Self::Delete | Self::Alter, Self::Describe) => true,
            _ => self == other,
        }
    }
}

impl Acl {
    /// Reads the part of a permission's key behind `.triune/acl/`.
    pub(crate) fn parse(key: &[u8], is_prefix: bool) -> Option<Self> {
        let (target, rest) = str::from_utf8(key).ok()?.split_once('/')?;
        let (operation, name) = rest.split_once('/')?;
        let (target, _) = ResourceType::ALL.into_iter().find(|(_, word)| *word == target)?;
        let (operation, _) = AclOperation::ALL.into_iter().find(|(_, word)| *word == operation)?;
        target.takes(operation).then(|| Self { target, name: name.to_owned(), is_prefix, operation })
    }

    pub(crate) fn covers(&self, name: &str) -> bool {
        if self.is_prefix { name.starts_with(&self.name) } else { name == self.name }
    }
}

/// Lists the user's ACLs that allow the operation on some name.
pub(crate) fn acls(account: &Account, operation: AclOperation, target: ResourceType) -> impl Iterator<Item = &Acl> {
    let all: &Vec<Acl> = account.derived(|account| {
        account.names(Access::Read, ACL_NAMESPACE).filter_map(|it| Acl::parse(&it.name, it.is_prefix)).collect()
    });
    all.iter().filter(move |acl| acl.target == target && acl.operation.implies(operation))
}

/// Whether the user may do the operation on this name, by either form of key.
pub(crate) fn allows(account: &Account, operation: AclOperation, target: ResourceType, name: &str) -> bool {
    // A permission on all topics, which many applications have, must not include the audit log.
    if target == ResourceType::Topic && name == crate::AUDIT_TOPIC {
        return account.has_role(AUDITOR_ROLE)
            && matches!(operation, AclOperation::Read | AclOperation::Describe | AclOperation::DescribeConfigs);
    }
    let has = |access| target.namespace().is_some_and(|space| account.allows(access, Resource::Named(space, name)));
    target.follows_from(operation, has) || acls(account, operation, target).any(|acl| acl.covers(name))
}

/// Like [`allows`] for reading or writing, with an error that names the missing permission.
pub(super) fn require(
    account: &Account,
    operation: AclOperation,
    target: ResourceType,
    name: &str,
) -> Result<(), RequestError> {
    if allows(account, operation, target, name) {
        return Ok(());
    }
    let access = if operation == AclOperation::Read { Access::Read } else { Access::Write };
    account.require(access, Resource::Named(target.namespace().unwrap_or_default(), name))
}

/// The role that may read the audit log.
const AUDITOR_ROLE: &str = "auditor";
pub(crate) const ACL_NAMESPACE: &str = "acl";
