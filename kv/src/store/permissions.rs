//! The permissions that each operation and query needs. Anything not named here needs the role `root`.
//!
//! These rules decide the result of an entry: they are part of the log's format.

use std::collections::BTreeSet;

use triune_member::api::{AuthError, RequestError};
use triune_member::users::Access::{Read, Write};
use triune_member::users::{Access, Account, Resource};

use super::messages::{Op, Query};
use crate::mvcc::{self, Request};

/// Checks one user's permissions against the current state of the store.
pub(super) struct Checker<'a> {
    pub(super) account: &'a Account,
    pub(super) store: &'a mvcc::Store,
}

impl Checker<'_> {
    pub(super) fn may_apply(&self, op: &Op) -> Result<(), RequestError> {
        match op {
            Op::Put(op) => self.put(op),
            Op::DeleteRange(op) => self.change(&op.key, &op.range_end, op.prev_kv),
            Op::Txn(op) | Op::Sequence(op) => self.txn(op),
            Op::LeaseGrant(_) => Ok(()),
            Op::LeaseRevoke(op) => self.lease(Write, op.id),
            Op::Compact(_) | Op::LeaseCheckpoint(_) => Err(AuthError::PermissionDenied.into()),
        }
    }

    pub(super) fn may_read(&self, query: &Query) -> Result<(), RequestError> {
        match query {
            Query::Range(op) | Query::RangeWithin(op, _) => self.keys(Read, &op.key, &op.range_end),
            Query::Txn(op) | Query::TxnWithin(op, _) => self.txn(op),
            Query::Leases => self.store.leases().iter().try_for_each(|lease| self.lease(Read, lease.id)),
            Query::CheckLease(access, id) => self.lease(*access, *id),
            // The member does not authorize a `RangeRest`, because the range's first query has passed this check.
            Query::RangeRest(_) | Query::HashKv(_) => Err(AuthError::PermissionDenied.into()),
        }
    }

    /// As in etcd, both branches need their permissions.
    fn txn(&self, txn: &mvcc::TxnOp) -> Result<(), RequestError> {
        for compare in &txn.compares {
            self.keys(Read, &compare.key, &compare.range_end)?;
        }
        for step in txn.success.iter().chain(&txn.failure) {
            match &step.request {
                Some(Request::Range(op)) => self.keys(Read, &op.key, &op.range_end)?,
                Some(Request::Put(op)) => self.put(op)?,
                Some(Request::DeleteRange(op)) => self.change(&op.key, &op.range_end, op.prev_kv)?,
                Some(Request::Txn(nested)) => self.txn(nested)?,
                None => {}
            }
        }
        Ok(())
    }

    /// Checks the key and its lease. A key on another user's lease would keep that user from renewing or revoking it.
    fn put(&self, op: &mvcc::PutOp) -> Result<(), RequestError> {
        self.change(&op.key, &[], op.prev_kv)?;
        self.lease(Write, op.lease)
    }

    fn change(&self, key: &[u8], range_end: &[u8], returns_previous: bool) -> Result<(), RequestError> {
        self.keys(Write, key, range_end)?;
        if returns_previous { self.keys(Read, key, range_end) } else { Ok(()) }
    }

    /// Checks every key of a lease. The cost is linear in the granted ranges that the keys fall into, not in the keys.
    fn lease(&self, access: Access, id: mvcc::LeaseId) -> Result<(), RequestError> {
        let leases = self.store.leases();
        let Some(lease) = leases.get(id) else { return Ok(()) };
        if self.account.allows_each(access, &lease.keys) {
            return Ok(());
        }
        // Members remove deleted keys from a lease at different times, so such keys must not cause a denial.
        if leases.has_stale() {
            let attached: BTreeSet<_> =
                lease.keys.iter().filter(|key| self.store.lease_of(key) == id).cloned().collect();
            if self.account.allows_each(access, &attached) {
                return Ok(());
            }
        }
        // The user has not named these keys, and must not learn their names.
        Err(RequestError::Denied(format!("use the lease {id:x}, which has other keys").into()))
    }

    fn keys(&self, access: Access, key: &[u8], range_end: &[u8]) -> Result<(), RequestError> {
        self.account.require(access, Resource::Keys(key, range_end))
    }
}
