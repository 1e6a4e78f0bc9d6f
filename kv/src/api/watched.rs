//! The ranges that one stream watches, so that they can be checked again when the user table changes.
//!
//! The stream's task in `watch.rs` reports each request to create a watch, and each response. A request that it rejects
//! itself never reaches the member, but its rejection must still be sent in the order of the requests.

use std::collections::{BTreeMap, VecDeque};

use triune_listener::login::has_expired;
use triune_member::api::AuthError;
use triune_member::users::{Access, Accounts, Principal, Resource};

use crate::mvcc::{WatchCreate, WatchResponse};

/// The user of one watch stream, and the ranges that it has requested.
#[derive(Debug)]
pub(super) struct Watched {
    principal: Principal,
    /// Requests to create a watch that have no response yet: the range of each that was passed on, or the reason why it
    /// was rejected. Clients match responses to them by their order.
    pending: VecDeque<Result<Range, AuthError>>,
    /// The ranges of the running watches, by watch id.
    active: BTreeMap<i64, Range>,
}

/// A key and a range end. They are copies, because a slice would pin the connection's read buffer.
type Range = (Vec<u8>, Vec<u8>);

impl Watched {
    pub(super) const fn new(principal: Principal) -> Self {
        Self { principal, pending: VecDeque::new(), active: BTreeMap::new() }
    }

    /// Whether the user's OIDC token has expired.
    pub(super) fn has_expired(&self) -> bool {
        has_expired(&self.principal)
    }

    /// Checks the user's permission to read the range of a new watch.
    pub(super) fn check(&self, accounts: &Accounts, create: &WatchCreate) -> Result<(), AuthError> {
        let range = Resource::Keys(&create.key, &create.range_end);
        accounts.authorize(&self.principal, |account| account.allows(Access::Read, range))
    }

    /// Checks the user's login, and its permission to read every range of the stream.
    pub(super) fn check_all(&self, accounts: &Accounts) -> Result<(), AuthError> {
        let mut ranges = self.pending.iter().flatten().chain(self.active.values());
        accounts.authorize(&self.principal, |account| {
            ranges.all(|(key, end)| account.allows(Access::Read, Resource::Keys(key, end)))
        })
    }

    /// Records a request to create a watch, which was allowed or rejected.
    pub(super) fn on_request(&mut self, create: &WatchCreate, verdict: Result<(), AuthError>) {
        self.pending.push_back(verdict.map(|()| (create.key.to_vec(), create.range_end.to_vec())));
    }

    /// Records a response of the member, which may create or cancel a watch.
    pub(super) fn on_response(&mut self, response: &WatchResponse) {
        let request = if response.created { self.pending.pop_front() } else { None };
        match (request, response.canceled) {
            (Some(Ok(range)), None) => {
                self.active.insert(response.watch_id, range);
            }
            (None, Some(_)) => {
                self.active.remove(&response.watch_id);
            }
            _ => {}
        }
    }

    /// Returns the rejection of the oldest pending request, if it was rejected. Later ones must wait, to keep the
    /// order.
    pub(super) fn next_rejection(&mut self) -> Option<AuthError> {
        self.pending.pop_front_if(|request| request.is_err())?.err()
    }
}
