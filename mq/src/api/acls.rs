//! CreateAcls, DescribeAcls and DeleteAcls, on the users and roles that all ports share.
//!
//! The ACLs of `User:ann` are the permissions of a role with that name, which is granted to the user `ann`.
//! DescribeAcls also lists what her other roles allow, but DeleteAcls cannot revoke that.
//!
//! A role has etcd's permissions: read, write or both, on a key or a prefix. Two kinds of key concern the queue.
//! `.triune/acl/<type>/<operation>/<name>` encodes one ACL. A key such as `.triune/mq/<topic>` is a general permission
//! on that name, and is described as the ACLs that it implies. `by` is the user that makes a change.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use triune_listener::login::Logins;
use triune_member::api::{AuthError, RequestError};
use triune_member::users::{Access, Accounts, Op, Permission, Principal, Role, User};

use super::Shared;
use super::auditing::{change_of_permissions, describe_acl};
use super::errors::Rejection;
use super::metrics::KafkaMetrics;
use super::permissions::{AclOperation, CLUSTER_NAME, Permissions};
use super::recording::record_changes;
use crate::store::permissions::{ACL_NAMESPACE, Acl, ResourceType};
use crate::wire::{
    AclBinding, AclDescription, AclFilter, AclResult, CreateAclsRequest, CreateAclsResponse, DeleteAclsFilterResult,
    DeleteAclsRequest, DeleteAclsResponse, DeletedAcl, DescribeAclsResource, DescribeAclsResponse, ErrorCode,
};

/// Translates between Kafka's ACLs and the roles of the user table.
#[derive(Debug)]
pub(super) struct AclsHandler {
    metrics: Arc<KafkaMetrics>,
    logins: Logins,
}

/// An ACL of one user.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
struct Entry<'a> {
    acl: Acl,
    user: &'a str,
    /// The role that grants the ACL, if DeleteAcls cannot revoke it: the role is not the user's own role for ACLs, or
    /// the ACL is only implied by a general permission.
    other_role: Option<&'a str>,
}

impl AclsHandler {
    pub(super) fn new(shared: &Shared) -> Self {
        Self { metrics: Arc::clone(&shared.metrics), logins: shared.logins.clone() }
    }

    pub(super) async fn create_acls(
        &self,
        permissions: &Permissions,
        by: &Principal,
        request: CreateAclsRequest,
    ) -> CreateAclsResponse {
        let mut by_user = BTreeMap::<&str, Vec<Permission>>::new();
        let mut checks = Vec::new();
        for binding in &request.creations {
            match self.check_new_acl(permissions, binding) {
                Ok((user, acl)) => {
                    by_user.entry(user).or_default().push(to_permission(&acl));
                    checks.push(Ok(user));
                }
                Err(rejection) => checks.push(Err(rejection)),
            }
        }

        let mut granted = BTreeMap::new();
        for (user, permissions) in by_user {
            granted.insert(user, self.grant_acls(by, user, permissions).await.map_err(Rejection::from));
        }

        let results = checks.into_iter().zip(&request.creations).map(|(user, binding)| {
            let (error_code, error_message) =
                self.metrics.outcome(user.and_then(|user| granted.get(user).cloned().unwrap_or(Ok(()))));
            audit(binding, error_code);
            AclResult { error_code, error_message }
        });
        CreateAclsResponse { throttle_time_ms: 0, results: results.collect() }
    }

    pub(super) async fn describe_acls(&self, permissions: &Permissions, filter: AclFilter) -> DescribeAclsResponse {
        let accounts = self.read_accounts(permissions, AclOperation::Describe).await;
        let mut resources = BTreeMap::<_, BTreeSet<_>>::new();
        for entry in accounts.iter().flat_map(|accounts| find(accounts, &filter)) {
            let AclBinding { resource_type, resource_name, pattern_type, principal, operation, .. } = entry.binding();
            resources.entry((resource_type, resource_name, pattern_type)).or_default().insert((principal, operation));
        }

        let resources = resources.into_iter().map(|((resource_type, resource_name, pattern_type), acls)| {
            let describe = |(principal, operation)| AclDescription {
                principal,
                host: "*".into(),
                operation,
                permission_type: ALLOW,
            };
            let acls = acls.into_iter().map(describe).collect();
            DescribeAclsResource { resource_type, resource_name, pattern_type, acls }
        });
        let (error_code, error_message) = self.metrics.outcome(accounts);
        DescribeAclsResponse { throttle_time_ms: 0, error_code, error_message, resources: resources.collect() }
    }

    pub(super) async fn delete_acls(
        &self,
        permissions: &Permissions,
        by: &Principal,
        request: DeleteAclsRequest,
    ) -> DeleteAclsResponse {
        let accounts = self.read_accounts(permissions, AclOperation::Alter).await;
        let matching = |filter| accounts.iter().flat_map(|accounts| find(accounts, filter)).collect();
        let found: Vec<Vec<_>> = request.filters.iter().map(matching).collect();
        let mut by_user = BTreeMap::<_, BTreeSet<_>>::new();
        for entry in found.iter().flatten().filter(|entry| entry.other_role.is_none()) {
            by_user.entry(entry.user).or_default().insert(&entry.acl);
        }

        let mut revoked = BTreeMap::new();
        for (user, acls) in by_user {
            let role = Role { name: role_of(user), permissions: acls.into_iter().map(to_permission).collect() };
            let result = self.logins.change(by, Op::Revoke(role)).await;
            revoked.insert(user, result.map(drop).map_err(Rejection::from));
        }

        let deleted = |entry: &Entry<'_>| {
            let (error_code, error_message) = self.metrics.outcome(match entry.other_role {
                Some(role) => Err(Rejection::new(
                    ErrorCode::INVALID_REQUEST,
                    format!("this ACL is granted by role {role}; change the role, or revoke it from the user"),
                )),
                None => revoked.get(entry.user).cloned().unwrap_or(Ok(())),
            });
            let binding = entry.binding();
            audit(&binding, error_code);
            let AclBinding { resource_type, resource_name, pattern_type, principal, host, operation, permission_type } =
                binding;
            DeletedAcl {
                error_code,
                error_message,
                resource_type,
                resource_name,
                pattern_type,
                principal,
                host,
                operation,
                permission_type,
            }
        };

        let results = found.iter().map(|entries| {
            let (error_code, error_message) = self.metrics.outcome(accounts.clone());
            DeleteAclsFilterResult { error_code, error_message, matching_acls: entries.iter().map(deleted).collect() }
        });
        DeleteAclsResponse { throttle_time_ms: 0, filter_results: results.collect() }
    }

    /// Returns the user and the ACL that `binding` creates.
    fn check_new_acl<'a>(
        &self,
        permissions: &Permissions,
        binding: &'a AclBinding,
    ) -> Result<(&'a str, Acl), Rejection> {
        self.check_acl_access(permissions, AclOperation::Alter)?;
        to_acl(binding).map_err(|reason| Rejection::new(ErrorCode::INVALID_REQUEST, reason))
    }

    /// Checks the cluster permission, and that authentication is enabled.
    fn check_acl_access(&self, permissions: &Permissions, operation: AclOperation) -> Result<(), ErrorCode> {
        permissions.cluster(operation)?;
        // Kafka gives the same response when it has no authorizer. MirrorMaker then skips copying ACLs.
        if self.logins.accounts().is_enabled() { Ok(()) } else { Err(ErrorCode::SECURITY_DISABLED) }
    }

    async fn read_accounts(
        &self,
        permissions: &Permissions,
        operation: AclOperation,
    ) -> Result<Arc<Accounts>, Rejection> {
        self.check_acl_access(permissions, operation)?;
        Ok(self.logins.read().await?.1)
    }

    /// Adds `permissions` to the user's role for ACLs. Each step is idempotent.
    ///
    /// As in Kafka, an ACL may come before the user's password, so a missing user is created.
    async fn grant_acls(&self, by: &Principal, user: &str, permissions: Vec<Permission>) -> Result<(), RequestError> {
        let logins = &self.logins;
        let name = role_of(user);
        let (_, accounts) = logins.read().await?;
        let has_role = accounts.user(user).is_some_and(|account| account.has_role(&name));
        if !has_role {
            match logins.change(by, Op::AddRole(name.clone())).await {
                Ok(_) | Err(RequestError::Auth(AuthError::RoleExists)) => {}
                Err(error) => return Err(error),
            }
            let add_role = |user: &mut User| {
                user.roles.push(name.clone());
                Ok::<_, RequestError>(())
            };
            logins.edit_user(by, user, add_role).await?;
        }
        logins.change(by, Op::Grant(Role { name, permissions })).await.map(drop)
    }
}

/// Records the result of creating or deleting an ACL for the audit log.
fn audit(binding: &AclBinding, code: ErrorCode) {
    let AclBinding { principal, operation, resource_type, resource_name, pattern_type, .. } = binding;
    let target = describe_acl(principal, *operation, *resource_type, resource_name, *pattern_type == PREFIXED);
    record_changes(change_of_permissions(target, code));
}

impl Entry<'_> {
    fn binding(&self) -> AclBinding {
        let Acl { target, ref name, is_prefix, operation } = self.acl;
        // Kafka's wildcard, the literal name `*`, is stored as the empty prefix.
        let is_any = is_prefix && name.is_empty();
        AclBinding {
            resource_type: target as i8,
            resource_name: if is_any { "*".into() } else { name.clone() },
            pattern_type: if is_prefix && !is_any { PREFIXED } else { LITERAL },
            principal: role_of(self.user),
            host: "*".into(),
            operation: operation as i8,
            permission_type: ALLOW,
        }
    }

    fn matches(&self, filter: &AclFilter) -> bool {
        let own = self.binding();
        let is = |wanted: i8, own: i8| wanted == ANY || wanted == own;
        let equals = |wanted: &Option<String>, own: &String| wanted.as_ref().is_none_or(|wanted| wanted == own);
        let has_name = match filter.pattern_type {
            MATCH => filter.resource_name.as_ref().is_none_or(|name| self.acl.covers(name)),
            wanted => is(wanted, own.pattern_type) && equals(&filter.resource_name, &own.resource_name),
        };
        has_name
            && is(filter.resource_type, own.resource_type)
            && is(filter.operation, own.operation)
            && is(filter.permission_type, own.permission_type)
            && equals(&filter.principal, &own.principal)
            && equals(&filter.host, &own.host)
    }
}

/// Lists the ACLs that match `filter`. A role for ACLs outlives its user, as ACLs do in Kafka, and is listed even then.
fn find<'a>(accounts: &'a Accounts, filter: &AclFilter) -> BTreeSet<Entry<'a>> {
    let own = accounts.roles().filter_map(|role| Some((role.name.strip_prefix(USER)?, role)));
    let granted = accounts.users().flat_map(|account| {
        account.user.roles.iter().filter_map(|role| Some((account.user.name.as_str(), accounts.role(role)?)))
    });
    let entries = own.chain(granted).flat_map(|(user, role)| {
        role.permissions.iter().flat_map(move |permission| {
            let (acls, is_acl) = to_acls(permission);
            let is_revocable = is_acl && role.name.strip_prefix(USER) == Some(user);
            let other_role = if is_revocable { None } else { Some(role.name.as_str()) };
            acls.into_iter().map(move |acl| Entry { acl, user, other_role })
        })
    });
    entries.filter(|entry| entry.matches(filter)).collect()
}

/// Returns what a permission allows in the queue, and whether it is an ACL itself.
fn to_acls(Permission { kind, key, range_end }: &Permission) -> (Vec<Acl>, bool) {
    let key_within = |namespace: &str| key.strip_prefix(format!(".triune/{namespace}/").as_bytes());
    // A permission allows an access unless it is for the other access only.
    let has = |access| *kind != if access == Access::Read { Permission::WRITE } else { Permission::READ };
    let is_prefix = !range_end.is_empty();
    // An encoded ACL is stored as permission to read its key, whatever operation it allows.
    if let Some(rest) = key_within(ACL_NAMESPACE) {
        return (Acl::parse(rest, is_prefix).into_iter().filter(|_| has(Access::Read)).collect(), true);
    }

    let named = ResourceType::ALL.into_iter().find_map(|(target, _)| Some((target, key_within(target.namespace()?)?)));
    let Some((target, name)) = named else { return (Vec::new(), false) };
    let operations: &[AclOperation] = match target {
        _ if *kind == Permission::READ_WRITE => &[AclOperation::All],
        ResourceType::Topic => {
            &[AclOperation::Read, AclOperation::Write, AclOperation::Create, AclOperation::DescribeConfigs]
        }
        ResourceType::Group => &[AclOperation::Read, AclOperation::Delete, AclOperation::DescribeConfigs],
        _ => &[AclOperation::Write, AclOperation::Describe],
    };
    let operations = operations.iter().filter(|operation| target.follows_from(**operation, has));
    (
        operations
            .map(|&operation| Acl { target, name: String::from_utf8_lossy(name).into(), is_prefix, operation })
            .collect(),
        false,
    )
}

/// Returns the user and the ACL, or why it cannot be honoured.
fn to_acl(binding: &AclBinding) -> Result<(&str, Acl), &'static str> {
    let AclBinding { resource_name: name, pattern_type, .. } = binding;
    let target = ResourceType::ALL.into_iter().find(|(target, _)| *target as i8 == binding.resource_type);
    let (target, _) = target.ok_or("an ACL must be for a topic, a group, a transactional id or the cluster")?;
    let operation = AclOperation::ALL.into_iter().find(|(it, _)| *it as i8 == binding.operation);
    let (operation, _) = operation.ok_or("the operation is not supported")?;
    let user = binding.principal.strip_prefix(USER).filter(|user| !user.is_empty());
    let user = user.ok_or("the principal must have the form User:<name>")?;

    let rejections = [
        (binding.permission_type != ALLOW, "only ALLOW is supported; everything else is denied by default"),
        (binding.host != "*", "only the host * is supported, because permissions do not depend on a client's address"),
        (user == "*", "User:* is not supported; create the ACL for each user"),
        (user.contains("CN="), "a certificate's user is its common name alone, as in User:ann"),
        (![LITERAL, PREFIXED].contains(pattern_type), "the pattern type must be LITERAL or PREFIXED"),
        (name.is_empty(), "the name of the resource is empty"),
        (target == ResourceType::Cluster && name != CLUSTER_NAME, "the name of the cluster is kafka-cluster"),
        (!target.takes(operation), "this operation on the cluster needs the role root; grant it with etcdctl"),
    ];
    if let Some((_, reason)) = rejections.into_iter().find(|(applies, _)| *applies) {
        return Err(reason);
    }

    let is_any = *pattern_type == LITERAL && name == "*";
    let name = if is_any { String::new() } else { name.clone() };
    Ok((user, Acl { target, name, is_prefix: is_any || *pattern_type == PREFIXED, operation }))
}

/// Encodes an ACL as a permission on the key `.triune/<namespace>/<target>/<operation>/<name>`, or on that prefix.
fn to_permission(Acl { target, name, is_prefix, operation }: &Acl) -> Permission {
    let target = ResourceType::ALL.iter().find(|(it, _)| it == target).map_or("", |(_, word)| word);
    let operation = AclOperation::ALL.iter().find(|(it, _)| it == operation).map_or("", |(_, word)| word);
    let key = format!(".triune/{ACL_NAMESPACE}/{target}/{operation}/{name}").into_bytes();
    // No byte of UTF-8 is 255, so the addition cannot overflow.
    let successor = key.split_last().map(|(last, rest)| [rest, &[last + 1]].concat());
    Permission { kind: Permission::READ, range_end: successor.filter(|_| *is_prefix).unwrap_or_default(), key }
}

/// Returns the name of the user's role for ACLs, which is also the user's principal in Kafka.
pub(super) fn role_of(user: &str) -> String {
    format!("{USER}{user}")
}

const USER: &str = "User:";
// The protocol's numbers for patterns and permissions.
const ANY: i8 = 1;
const MATCH: i8 = 2;
const LITERAL: i8 = 3;
const PREFIXED: i8 = 4;
const ALLOW: i8 = 3;
