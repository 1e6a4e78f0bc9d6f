//! Typed calls to one store. They go through the [`MemberClient`], and are retried when that is safe.

use std::marker::PhantomData;
use std::sync::Arc;
use std::time::Duration;

use tokio::time::{Instant, sleep};
use triune_transport::GroupId;

use super::MemberClient;
use crate::api::{Call, FIRST_GROUP, RequestError};
use crate::store::Engine;
use crate::users::Principal;

/// Calls the store `E` in one group, through any member. A clone is cheap.
///
/// It has all permissions. For a call on behalf of a client, use [`Self::by`].
///
/// A call that has certainly had no effect, because the member is busy or has no leader, is retried for up to 10 s.
///
/// # Errors
/// Each call returns the store's own rejection or the member's. After [`RequestError::TimedOut`],
/// [`RequestError::Unknown`] and [`RequestError::Ended`], a write may or may not have taken effect.
///
/// # Cancel safety
/// Dropping a call cancels the wait. A write in flight may still be applied.
#[derive(Debug)]
pub struct Handle<E> {
    member_client: Arc<MemberClient>,
    group: GroupId,
    principal: Option<Principal>,
    store: PhantomData<fn() -> E>,
}

impl<E: Engine> Handle<E> {
    /// Addresses group 0.
    pub const fn new(member_client: Arc<MemberClient>) -> Self {
        Self { member_client, group: FIRST_GROUP, principal: None, store: PhantomData }
    }

    /// Addresses another group.
    #[must_use]
    pub fn in_group(&self, group: GroupId) -> Self {
        Self { group, ..self.clone() }
    }

    /// Makes the member check the permissions of `principal` for each write and read. See
    /// [`Engine::may_apply`].
    #[must_use]
    pub fn by(&self, principal: Principal) -> Self {
        Self { principal: Some(principal), ..self.clone() }
    }

    /// Applies `op` at most once, and returns when a quorum has it on disk and this member has applied it.
    pub async fn write(&self, op: E::Op) -> Result<E::Reply, RequestError> {
        self.call(Call::write(op)).await
    }

    /// Does a linearizable read, which sees every write previously acknowledged by any member.
    pub async fn read(&self, query: E::Query) -> Result<E::Reply, RequestError> {
        self.call(Call::read::<E>(query)).await
    }

    /// Reads this member's state, which may be stale. It needs no leader.
    pub async fn read_local(&self, query: E::Query) -> Result<E::Reply, RequestError> {
        self.call(Call::read_local::<E>(query)).await
    }

    /// Sends a request to the group's leader. See [`Engine::request`].
    pub async fn leader_request(&self, request: impl prost::Message) -> Result<E::Reply, RequestError> {
        let call = Call::leader_request::<E>(&request);
        self.call(call).await
    }

    async fn call(&self, call: Call) -> Result<E::Reply, RequestError> {
        let mut call = call.in_group(self.group);
        if let Some(principal) = &self.principal {
            call = call.by(principal.clone());
        }

        let deadline = Instant::now() + TIMEOUT;
        loop {
            match self.member_client.execute(call.clone()).await {
                Ok(reply) => return Ok(reply.downcast().expect("a store replies with its own type")),
                Err(RequestError::Busy | RequestError::NoLeader | RequestError::NeverProposed)
                    if Instant::now() < deadline => {}
                Err(error) => return Err(error),
            }
            sleep(RETRY_PAUSE).await;
        }
    }
}

impl<E> Clone for Handle<E> {
    fn clone(&self) -> Self {
        Self {
            member_client: Arc::clone(&self.member_client),
            group: self.group,
            principal: self.principal.clone(),
            store: PhantomData,
        }
    }
}

/// How long a call without effect is retried. It is longer than an election.
pub(super) const TIMEOUT: Duration = Duration::from_secs(10);
pub(super) const RETRY_PAUSE: Duration = Duration::from_millis(10);
