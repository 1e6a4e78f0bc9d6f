//! Runs a [`Coordinator`] against a member. It makes the calls and reads the clocks, and decides nothing.
//!
//! If several groups hold cache keys, the coordinator may lock keys in them, and so runs in a separate task.

use std::hash::{BuildHasher as _, RandomState};
use std::mem;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::oneshot;
use tokio::time::{Instant, sleep, timeout};
use triune_member::api::{Call, Reply, RequestError, WaitPolicy};
use triune_member::users::Principal;
use triune_member::{DisconnectSignal, MemberClient, PendingCall, Stopwatch};

use super::coordinator::{Coordinator, Next, Now, is_for_data_group};
use super::{
    Committed, CursorQuery, CursorTxn, Cursors, Error, ForwardedCall, Once, Options, Recall, Splitter, Transaction,
    UsedId,
};

impl Transaction {
    /// Commits the transaction with the permissions of `principal`, or with all permissions. Returns once every client
    /// can see all of it.
    ///
    /// # Errors
    /// [`Error`] says whether the transaction may have taken effect.
    ///
    /// # Cancel safety
    /// Dropping the future ends the wait. The transaction then takes effect completely or not at all.
    pub async fn commit(
        self,
        member_client: &Arc<MemberClient>,
        principal: Option<Principal>,
    ) -> Result<Committed, Error> {
        self.commit_with(member_client, Options { principal, ..Options::default() }).await
    }

    /// Like [`Self::commit`], for a client that has a deadline.
    ///
    /// # Errors
    /// [`Error`] says whether the transaction may have taken effect.
    pub async fn commit_with(self, member_client: &Arc<MemberClient>, options: Options) -> Result<Committed, Error> {
        let recall = Recall::of(&self);
        let once = self.get::<CursorTxn>().and_then(|cursors| cursors.once.clone());
        let mut committed = match (self.try_commit(member_client, options).await, once) {
            (Err(Error::Rejected(rejection)), Some(once)) => {
                let rejection = prefer_used_id(member_client, *once, rejection).await?;
                recall.outcome(&rejection).ok_or(Error::Rejected(rejection))?
            }
            (result, _) => result?,
        };
        // The transaction is committed, so whatever fails from here on must not look like a rejection.
        for (kind, reply) in mem::take(&mut committed.replies) {
            let part = recall.0.iter().find(|part| part.kind == kind).expect("a reply belongs to a part");
            committed.replies.push((kind, (part.after_commit)(reply, member_client).await.map_err(Error::Unknown)?));
        }
        Ok(committed)
    }

    async fn try_commit(mut self, member_client: &Arc<MemberClient>, mut options: Options) -> Result<Committed, Error> {
        let began = Instant::now();
        let time_max = options.wait.timeout.map_or(Duration::MAX, Duration::from);
        let checked = timeout(time_max, self.check_parts(member_client)).await;
        checked.unwrap_or(Err(RequestError::NeverProposed)).map_err(Error::Rejected)?;
        options.wait.timeout = options.wait.timeout.map(|total| total.since(began.elapsed().into()));
        self.coordinate(member_client, options).await
    }

    async fn check_parts(&mut self, member_client: &MemberClient) -> Result<(), RequestError> {
        for part in &mut self.parts {
            part.before_commit(member_client).await?;
        }
        Ok(())
    }

    async fn coordinate(self, member_client: &Arc<MemberClient>, options: Options) -> Result<Committed, Error> {
        let splitter = self.parts.iter().find_map(|part| part.splitter());
        let is_spread = self.parts.iter().any(|part| part.is_spread(member_client));
        let require_leader = options.wait.require_leader;
        let coordinator = Coordinator::new(self, options, RandomState::new().hash_one(()), is_spread);

        let (client, result) = oneshot::channel();
        let run = run(coordinator, Arc::clone(member_client), splitter, require_leader, client);
        if is_spread {
            // The coordinator must outlive this future, to release its locks. `DisconnectSignal` ties its calls to the
            // client's connection, so that the member does not resend a decision after the client has disconnected.
            let mut stopwatch = Stopwatch::current();
            tokio::spawn(DisconnectSignal::current().scope(async move { stopwatch.time(pin!(run)).await }));
        } else {
            run.await;
        }
        let (result, stopwatch) = result.await.map_err(|_| Error::Unknown(RequestError::Ended))?;
        stopwatch.make_current();
        result
    }
}

/// Replaces `rejection` by a [`UsedId`] if the request has committed before.
///
/// A full disk, for example, rejects a repeat before its id is checked. Its client would conclude that nothing has changed.
async fn prefer_used_id(
    member_client: &MemberClient,
    request: Once,
    rejection: RequestError,
) -> Result<RequestError, Error> {
    if matches!(rejection, RequestError::Denied(_) | RequestError::Auth(_)) || rejection.as_own::<UsedId>().is_some() {
        return Ok(rejection);
    }
    let query = CursorQuery::Unused { request, now_ms: member_client.clock.now().log_ms };
    let Err(found) = member_client.execute(Call::read::<Cursors>(query)).await else { return Ok(rejection) };
    match found.as_own() {
        Some(UsedId::Repeat(_) | UsedId::ReplyDropped) => Ok(found),
        // The user's permission for the id may not have been checked.
        Some(UsedId::OtherRequest) => Ok(rejection),
        None => Err(Error::Unknown(RequestError::Unknown)),
    }
}

/// Steps the coordinator until it is done, and sends the result to `client`, with the time of its calls.
async fn run(
    mut coordinator: Coordinator,
    member_client: Arc<MemberClient>,
    splitter: Option<&'static dyn Splitter>,
    require_leader: bool,
    mut client: oneshot::Sender<(Result<Committed, Error>, Stopwatch)>,
) {
    let began = Instant::now();
    let mut responses = Vec::new();
    loop {
        let now = Now { elapsed: began.elapsed().into(), log_ms: member_client.clock.now().log_ms };
        let (calls, timeout, pause) = match coordinator.step(now, mem::take(&mut responses)) {
            Next::Calls { calls, timeout } => (calls, timeout, None),
            Next::Pause(time) => (Vec::new(), None, Some(Duration::from_nanos(time.0))),
            Next::Done(result) => {
                // The client may have disconnected.
                let _ = client.send((result, Stopwatch::current()));
                return;
            }
        };

        let mut round = pin!(async {
            let wait = WaitPolicy { timeout, require_leader, ..WaitPolicy::default() };
            let start = |call| match splitter.filter(|_| is_for_data_group(&call)) {
                Some(splitter) => Started::Forwarded(splitter.forward(&member_client, call, timeout)),
                None => Started::Local(member_client.call(call).wait_policy(wait).start()),
            };
            let started: Vec<_> = calls.into_iter().map(start).collect();
            for call in started {
                responses.push(match call {
                    Started::Local(call) => call.await.map_err(|error| error.rejection),
                    Started::Forwarded(call) => call.await,
                });
            }
            if let Some(time) = pause {
                sleep(time).await;
            }
        });
        tokio::select! {
            biased;
            // The client has disconnected. If keys may be locked, finish this round and continue, so that they are
            // released.
            () = client.closed() => {
                let may_have_locks = coordinator.abandon();
                if !may_have_locks {
                    return;
                }
                round.await;
            }
            () = &mut round => {}
        }
    }
}

/// A call of the current round.
enum Started<'a> {
    Local(PendingCall<'a, Reply>),
    Forwarded(ForwardedCall),
}
