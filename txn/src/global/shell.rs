//! Runs a [`Coordinator`] against a member. It makes the calls and reads the clocks, and decides nothing.

use std::hash::{BuildHasher as _, RandomState};
use std::mem;
use std::time::Duration;

use tokio::time::{Instant, sleep};
use triune_member::Bridge;
use triune_member::users::Principal;

use super::coordinator::{Coordinator, Next, Now};
use super::{Committed, Error, Options, Transaction};

impl Transaction {
    /// Commits the transaction with the rights of `principal`, or with all rights.
    ///
    /// # Errors
    /// [`Error`] says whether the transaction may have taken effect.
    ///
    /// # Cancel safety
    /// Dropping the future ends the wait. The transaction then takes effect completely or not at all. Its keys in
    /// other groups than group 0 may stay held for about a second.
    pub async fn commit(self, bridge: &Bridge, principal: Option<Principal>) -> Result<Committed, Error> {
        self.commit_with(bridge, Options { principal, ..Options::default() }).await
    }

    /// Like [`Self::commit`], for a client that has a deadline.
    ///
    /// # Errors
    /// The same.
    pub async fn commit_with(self, bridge: &Bridge, options: Options) -> Result<Committed, Error> {
        let (needs_leader, has_groups) = (options.needs_leader, !bridge.topology().borrow().other_leaders.is_empty());
        let mut coordinator = Coordinator::new(self, options, RandomState::new().hash_one(()), has_groups);
        let (began, mut answers) = (Instant::now(), Vec::new());
        loop {
            let now = Now { elapsed: began.elapsed().into(), log_ms: bridge.clock.now().log_ms };
            match coordinator.step(now, mem::take(&mut answers)) {
                Next::Calls(calls, within) => {
                    let started: Vec<_> = calls.into_iter().map(|it| bridge.start(it, within, needs_leader)).collect();
                    for call in started {
                        answers.push(call.await.map_err(|error| error.refusal));
                    }
                }
                Next::Pause(time) => sleep(Duration::from_nanos(time.0)).await,
                Next::Done(result) => return result,
            }
        }
    }
}
