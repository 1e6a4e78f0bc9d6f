//! Checks a call's permissions: the user table finds the account, and each store says what that account may do.

use super::user_store::UserStore;
use crate::error::{AuthError, RequestError};
use crate::store::list::Stores;
use crate::store::{Op, Query};
use crate::users::{Account, Principal};

impl Stores {
    /// Checks a user's permissions for a write. That happens at apply, so a revocation also stops the writes in flight.
    pub(crate) fn authorize_ops<'a>(
        &self,
        principal: &Principal,
        ops: impl IntoIterator<Item = &'a Op>,
    ) -> Result<(), RequestError> {
        let mut verdict = Ok(());
        let authorized = self.authorize(principal, |account| {
            verdict = self.may_apply(account, ops);
            verdict.is_ok()
        });
        // A store's own rejection names the resource, so it takes precedence.
        verdict?;
        authorized
    }

    pub(crate) fn authorize_query(&self, principal: &Principal, query: &Query) -> Result<(), RequestError> {
        // A continuation fetches the next part of a read, whose first query has passed this check.
        if query.is_continuation() {
            return Ok(());
        }
        self.authorize(principal, |account| self.may_read(account, query))
    }

    /// Checks a principal against the user table, which only group 0 has.
    fn authorize(&self, principal: &Principal, allowed: impl FnOnce(&Account) -> bool) -> Result<(), RequestError> {
        Ok(self.get::<UserStore>().ok_or(AuthError::PermissionDenied)?.accounts.authorize(principal, allowed)?)
    }
}
