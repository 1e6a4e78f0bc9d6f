//! The rights that each operation and query needs. Anything not named here needs the role `root`.
//!
//! A write is checked when it is applied, and a read when it is answered. So a revocation also stops the requests
//! that are already on their way. These rules decide the result of an entry: they are part of the log's format.

use triune_txn::mvcc::{self, Request};

use super::auth::Access::{self, Read, Write};
use super::auth::{self, Account, AuthStore, Principal, Resource};
use super::kv::KvStore;
use super::{Op, Query, Stores, cache, kv, mq, system};
use crate::member::error::{AuthError, Refusal};

impl Stores {
    pub(crate) fn authorize_ops(&self, principal: &Principal, ops: &[Op]) -> Result<(), Refusal> {
        self.authorize(principal, |user| ops.iter().all(|op| user.may_apply(op)))
    }

    pub(crate) fn authorize_query(&self, principal: &Principal, query: &Query) -> Result<(), Refusal> {
        // Only an authorized query yields a continuation.
        if query.is_continuation() { Ok(()) } else { self.authorize(principal, |user| user.may_read(query)) }
    }

    fn authorize(&self, principal: &Principal, allowed: impl FnOnce(Checker<'_>) -> bool) -> Result<(), Refusal> {
        let (auth, kv) = self.get::<AuthStore>().zip(self.get::<KvStore>()).ok_or(AuthError::PermissionDenied)?;
        Ok(auth.accounts.authorize(principal, |account| allowed(Checker { account, store: &kv.store }))?)
    }
}

struct Checker<'a> {
    account: &'a Account,
    store: &'a mvcc::Store,
}

impl Checker<'_> {
    fn may_apply(&self, op: &Op) -> bool {
        match op {
            Op::Kv(kv::Op::Put(op)) => self.put(op),
            Op::Kv(kv::Op::DeleteRange(op)) => self.change(&op.key, &op.range_end, op.prev_kv),
            Op::Kv(kv::Op::Txn(op) | kv::Op::UnlimitedTxn(op)) => self.txn(op),
            Op::Kv(kv::Op::LeaseGrant(_)) => true,
            Op::Kv(kv::Op::LeaseRevoke(op)) => self.lease(Write, op.id),
            Op::Cache(cache::Op::Txn(txn)) => txn.is_allowed_by(self.account.cache_rules()),
            Op::Mq(mq::Op::Txn(txn)) => txn
                .success
                .iter()
                .chain(&txn.failure)
                .all(|step| self.account.allows(Write, Resource::Topic(&step.topic))),
            _ => false,
        }
    }

    fn may_read(&self, query: &Query) -> bool {
        match query {
            Query::Kv(kv::Query::Range(op)) => self.keys(Read, &op.key, &op.range_end),
            Query::Kv(kv::Query::Txn(op)) => self.txn(op),
            Query::Kv(kv::Query::Leases) => self.store.leases().iter().all(|lease| self.lease(Read, lease.id)),
            Query::Auth(auth::Query::CheckLease(access, id)) => self.lease(*access, *id),
            Query::System(system::Query::MemberList | system::Query::Alarms { .. }) => true,
            _ => false,
        }
    }

    /// As in etcd, both branches need their rights.
    fn txn(&self, txn: &mvcc::TxnOp) -> bool {
        let mut steps = txn.success.iter().chain(&txn.failure).filter_map(|step| step.request.as_ref());
        txn.compares.iter().all(|compare| self.keys(Read, &compare.key, &compare.range_end))
            && steps.all(|step| match step {
                Request::Range(op) => self.keys(Read, &op.key, &op.range_end),
                Request::Put(op) => self.put(op),
                Request::DeleteRange(op) => self.change(&op.key, &op.range_end, op.prev_kv),
                Request::Txn(nested) => self.txn(nested),
            })
    }

    /// A key on another user's lease would keep that user from renewing or revoking it.
    fn put(&self, op: &mvcc::PutOp) -> bool {
        self.change(&op.key, &[], op.prev_kv) && self.lease(Write, op.lease)
    }

    fn change(&self, key: &[u8], range_end: &[u8], returns_previous: bool) -> bool {
        self.keys(Write, key, range_end) && (!returns_previous || self.keys(Read, key, range_end))
    }

    /// The cost is linear in the granted ranges that the lease's keys fall into, not in the keys.
    fn lease(&self, access: Access, id: mvcc::LeaseId) -> bool {
        self.store.leases().get(id).is_none_or(|lease| self.account.allows_each(access, &lease.keys))
    }

    fn keys(&self, access: Access, key: &[u8], range_end: &[u8]) -> bool {
        self.account.allows(access, Resource::Keys(key, range_end))
    }
}
