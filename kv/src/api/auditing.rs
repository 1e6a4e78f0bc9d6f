//! Flags gRPC calls for the [audit log](triune_listener::requests::AuditLog), and describes what they change.
//!
//! A call is flagged before it runs, so a client cannot evade the audit log by disconnecting. Only authorized calls are
//! flagged. Otherwise an unauthorized caller could evict older entries with calls that fail for another reason.

use bytes::Bytes;
use prost::Message;
use tonic::{Request, Response, Status};
use triune_listener::login::Logins;
use triune_listener::requests::{AuditKind, Name, Record, Subject};
use triune_member::users::{Access, Account, Principal, Resource};

use super::large::Encoded;
use crate::pb::etcdserverpb::alarm_request::AlarmAction;
use crate::pb::etcdserverpb::request_op::Request as Step;
use crate::pb::etcdserverpb::response_op::Response as StepResult;
use crate::pb::etcdserverpb::{self as pb};

/// Flags a call that administers the cluster, or compacts its history. Each of them needs the role `root`.
pub(super) fn audit_change(record: &mut Record, logins: &Logins, request: &Request<Bytes>) {
    if let Some(target) = target_of(record.operation, request.get_ref())
        && is_allowed(logins, request, |_| false)
    {
        record.audit =
            Some(if record.operation == "Compact" { AuditKind::Deletion } else { AuditKind::Administration });
        record.subject = (!target.is_empty()).then(|| Subject::Text(Name::new(target.as_bytes())));
    }
}

/// Flags a request that can delete a range, and returns it.
pub(super) fn audit_deletion<M: Deletes>(record: &mut Record, logins: &Logins, request: Request<M>) -> Request<M> {
    if let Some(pb::DeleteRangeRequest { key, range_end, .. }) = request.get_ref().deleted_range()
        && is_allowed(logins, &request, |account| account.allows(Access::Write, Resource::Keys(key, range_end)))
    {
        record.audit = Some(AuditKind::Deletion);
        record.subject = Some(Subject::Key(None, Name::new(key)));
    }
    request
}

/// Clears the audit flag if the call deleted only a few keys, and returns its result.
pub(super) fn audit_only_bulk_deletion<M: HasDeleted>(
    record: &mut Record,
    result: Result<Response<M>, Status>,
) -> Result<Response<M>, Status> {
    // A large response is encoded already, and its message is empty.
    let is_small = |it: &Response<M>| it.extensions().get::<Encoded>().is_none() && it.get_ref().deleted() < KEYS_MIN;
    if record.audit.is_some() && result.as_ref().is_ok_and(is_small) {
        record.audit = None;
    }
    result
}

/// Whether the caller has the role `root`, or else passes `check`.
fn is_allowed<M>(logins: &Logins, request: &Request<M>, check: impl FnOnce(&Account) -> bool) -> bool {
    let anonymous = Principal::default();
    logins.accounts().authorize(request.extensions().get().unwrap_or(&anonymous), check).is_ok()
}

/// Describes what a method changes, without any password. Returns `None` for other methods and malformed requests.
fn target_of(method: &str, message: &Bytes) -> Option<String> {
    Some(match method {
        "AuthEnable" | "AuthDisable" | "Defragment" | "Snapshot" | "Downgrade" => String::new(),
        // The first field of these is the name. The others are not decoded.
        "UserAdd" | "UserDelete" | "UserChangePassword" | "RoleAdd" | "RoleDelete" => {
            parse::<pb::AuthNameRequest>(message)?.name
        }
        "UserGrantRole" | "UserRevokeRole" => {
            let pb::AuthUserGrantRoleRequest { user, role } = parse(message)?;
            // The role comes first, so that it survives truncation after a long user name.
            format!("role {role}, user {user}")
        }
        "RoleGrantPermission" => {
            let pb::AuthRoleGrantPermissionRequest { name, perm } = parse(message)?;
            let pb::Permission { perm_type, key, range_end } = perm?;
            let access = ["read", "write", "readwrite"].get(usize::try_from(perm_type).ok()?)?;
            format!("role {name}, {access} {}", range(&key, &range_end))
        }
        "RoleRevokePermission" => {
            let pb::AuthRoleRevokePermissionRequest { role, key, range_end } = parse(message)?;
            format!("role {role}, {}", range(&key, &range_end))
        }
        "MemberAdd" => parse::<pb::MemberAddRequest>(message)?.peer_ur_ls.join(","),
        // The first field of these is the member's ID.
        "MemberRemove" | "MemberUpdate" | "MemberPromote" | "MoveLeader" => {
            format!("{:016x}", parse::<pb::MemberRemoveRequest>(message)?.id)
        }
        "Alarm" => {
            let request = parse::<pb::AlarmRequest>(message).filter(|it| it.action() != AlarmAction::Get)?;
            format!("{:?} {:?}", request.action(), request.alarm())
        }
        "Compact" => format!("revision {}", parse::<pb::CompactionRequest>(message)?.revision),
        _ => return None,
    })
}

fn parse<M: Message + Default>(message: &Bytes) -> Option<M> {
    M::decode(message.clone()).ok()
}

fn range(key: &[u8], range_end: &[u8]) -> String {
    let key = String::from_utf8_lossy(key);
    if range_end.is_empty() { key.into_owned() } else { format!("{key} to {}", String::from_utf8_lossy(range_end)) }
}

/// A request that may delete keys.
pub(super) trait Deletes {
    /// Returns its first range deletion. Single-key deletions do not count.
    fn deleted_range(&self) -> Option<&pb::DeleteRangeRequest>;
}

impl Deletes for pb::DeleteRangeRequest {
    fn deleted_range(&self) -> Option<&pb::DeleteRangeRequest> {
        (!self.range_end.is_empty()).then_some(self)
    }
}

impl Deletes for pb::TxnRequest {
    fn deleted_range(&self) -> Option<&pb::DeleteRangeRequest> {
        self.success.iter().chain(&self.failure).find_map(|step| match step.request.as_ref()? {
            Step::RequestDeleteRange(deletion) => deletion.deleted_range(),
            Step::RequestTxn(nested) => nested.deleted_range(),
            Step::RequestRange(_) | Step::RequestPut(_) => None,
        })
    }
}

/// The response to a request that [`Deletes`].
pub(super) trait HasDeleted {
    /// Returns the number of deleted keys.
    fn deleted(&self) -> i64;
}

impl HasDeleted for pb::DeleteRangeResponse {
    fn deleted(&self) -> i64 {
        self.deleted
    }
}

impl HasDeleted for pb::TxnResponse {
    fn deleted(&self) -> i64 {
        let deleted_by = |step: &pb::ResponseOp| match &step.response {
            Some(StepResult::ResponseDeleteRange(deletion)) => deletion.deleted,
            Some(StepResult::ResponseTxn(nested)) => nested.deleted(),
            _ => 0,
        };
        self.responses.iter().map(deleted_by).sum()
    }
}

/// The threshold for a bulk delete.
const KEYS_MIN: i64 = 100;
