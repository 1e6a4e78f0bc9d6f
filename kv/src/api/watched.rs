//! The ranges that one stream watches, so that they can be checked again when the user table changes.

use std::collections::{BTreeMap, VecDeque};

use triune_member::api::AuthError;
use triune_member::users::{Access, Accounts, Principal, Resource};

use crate::mvcc::{WatchCreate, WatchResponse};

#[derive(Debug)]
pub(super) struct Watched {
    principal: Principal,
    /// Requests to create a watch that have no response yet. Clients match responses to them by their order.
    pending: VecDeque<Result<Range, AuthError>>,
    active: BTreeMap<i64, Range>,
}

/// Copies, because a slice would pin the connection's read buffer.
type Range = (Vec<u8>, Vec<u8>);

impl Watched {
    pub(super) const fn new(principal: Principal) -> Self {
        Self { principal, pending: VecDeque::new(), active: BTreeMap::new() }
    }

    pub(super) fn check(&self, accounts: &Accounts, create: &WatchCreate) -> Result<(), AuthError> {
        let range = Resource::Keys(&create.key, &create.range_end);
        accounts.authorize(&self.principal, |account| account.allows(Access::Read, range))
    }

    pub(super) fn check_all(&self, accounts: &Accounts) -> Result<(), AuthError> {
        let mut ranges = self.pending.iter().flatten().chain(self.active.values());
        accounts.authorize(&self.principal, |account| {
            ranges.all(|(key, end)| account.allows(Access::Read, Resource::Keys(key, end)))
        })
    }

    pub(super) fn on_request(&mut self, create: &WatchCreate, verdict: Result<(), AuthError>) {
        self.pending.push_back(verdict.map(|()| (create.key.to_vec(), create.range_end.to_vec())));
    }

    pub(super) fn on_response(&mut self, response: &WatchResponse) {
        match (response.created.then(|| self.pending.pop_front()).flatten(), response.canceled) {
            (Some(Ok(range)), None) => _ = self.active.insert(response.watch_id, range),
            (None, Some(_)) => _ = self.active.remove(&response.watch_id),
            _ => {}
        }
    }

    /// Returns a refusal whose turn has come.
    pub(super) fn next_refusal(&mut self) -> Option<AuthError> {
        self.pending.pop_front_if(|request| request.is_err())?.err()
    }
}
