//! An async interface to a replica on a driver: the simplest way to replicate an [`App`].
//!
//! 1. Each call completes exactly once, even if the driver exits while it waits.
//! 2. A dropped call is not undone: its command may be applied.
//!
//! Each call registers a reply channel under a new token, and sends the token with its request. The replica's output
//! carries the same token, which selects the channel.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use bytes::Bytes;
use tokio::sync::{oneshot, watch};
use triune_transport::{NodeId, Transport};

use super::{Driver, DriverConfig, DriverExit, DriverHandle, DriverLog};
use crate::replica::{App, OutputOf, RejectedError, Replica, ReplicaOutput, ReplicaRequest, Token};
use crate::{AdminError, AdminOp, Protocol, ReadError, RoleChange};

/// Why a call failed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum CallError {
    /// The command was rejected and not applied. Usually it must be sent to the leader instead.
    #[error(transparent)]
    Rejected(#[from] RejectedError),
    /// The command was lost with its leader, and is not applied. Propose it again.
    #[error("the command was dropped in a leader change; retry it")]
    Lost,
    /// The command may or may not have been applied.
    #[error("outcome unknown: the command may or may not have been applied")]
    Unknown,
    /// The read was rejected. Retry it.
    #[error(transparent)]
    Read(#[from] ReadError),
    /// The administrative request failed.
    #[error(transparent)]
    Admin(#[from] AdminError),
    /// The replica has stopped. A command in progress may have been applied.
    #[error("the replica has stopped")]
    Stopped,
}

/// A running replica. Clones share it; dropping all of them does not stop it.
///
/// Only for replicas without saved state ([`crate::replica::ReplicaConfig::durable`] is false). To save state, handle
/// the outputs of a [`Replica`] directly.
pub struct Hosted<P: Protocol, A: App> {
    handle: DriverHandle<ReplicaRequest<A::Query>>,
    waiting: Arc<Mutex<Waiting<A>>>,
    role: watch::Receiver<Option<RoleChange>>,
    protocol: std::marker::PhantomData<fn() -> P>,
}

type Reply<T> = oneshot::Sender<Result<T, CallError>>;

/// The calls that wait for a response.
struct Waiting<A: App> {
    /// The last token that was issued.
    token: u64,
    /// Whether the driver has stopped, so that new calls fail.
    is_stopped: bool,
    commands: BTreeMap<Token, Reply<A::Response>>,
    queries: BTreeMap<Token, Reply<A::QueryResult>>,
    changes: BTreeMap<Token, Reply<()>>,
}

impl<A: App> Default for Waiting<A> {
    fn default() -> Self {
        Self {
            token: 0,
            is_stopped: false,
            commands: BTreeMap::new(),
            queries: BTreeMap::new(),
            changes: BTreeMap::new(),
        }
    }
}

impl<P: Protocol + Send + 'static, A: App> Hosted<P, A>
where
    P::Msg: Send,
    P::Detail: Send,
{
    /// Starts the replica's threads, and pumps `transport` on the current tokio runtime.
    ///
    /// # Errors
    /// If a thread cannot be spawned.
    ///
    /// # Panics
    /// Outside a tokio runtime.
    pub fn spawn(
        replica: Replica<P, A>,
        log: DriverLog,
        transport: Arc<dyn Transport>,
        config: DriverConfig,
    ) -> std::io::Result<Self> {
        let waiting: Arc<Mutex<Waiting<A>>> = Arc::default();
        let (report_role, role) = watch::channel(None);
        let answers = Arc::clone(&waiting);
        let sink = move |output: OutputOf<P, A>| match output {
            ReplicaOutput::Role(change) => drop(report_role.send(Some(change))),
            output => lock(&answers).answer(output),
        };
        let handle = Driver::spawn(replica, log, transport, sink, config)?;
        let driver = handle.clone();
        let unanswered = Arc::clone(&waiting);
        tokio::spawn(async move {
            driver.exited().await;
            lock(&unanswered).end();
        });
        Ok(Self { handle, waiting, role, protocol: std::marker::PhantomData })
    }

    /// Replicates a command, applies it locally and returns the response. Call it on the leader ([`Hosted::leader`]).
    ///
    /// # Errors
    /// [`CallError`] says whether it may have been applied.
    ///
    /// # Cancel safety
    /// A cancelled call may still be applied.
    pub async fn propose(&self, command: impl Into<Bytes>) -> Result<A::Response, CallError> {
        let head = command.into();
        let request = |token| ReplicaRequest::Propose { token, head, sections: Vec::new() };
        self.call(|waiting| &mut waiting.commands, request).await
    }

    /// Runs a linearizable query. Works on any replica.
    ///
    /// # Errors
    /// If the read is rejected. A retry is always safe.
    ///
    /// # Cancel safety
    /// Cancel safe.
    pub async fn read(&self, query: A::Query) -> Result<A::QueryResult, CallError> {
        self.call(|waiting| &mut waiting.queries, |token| ReplicaRequest::Read { token, query }).await
    }

    /// Changes the configuration or transfers leadership.
    ///
    /// # Errors
    /// If the request was rejected, or its outcome is unknown.
    ///
    /// # Cancel safety
    /// A cancelled call may still be executed.
    pub async fn admin(&self, op: AdminOp) -> Result<(), CallError> {
        self.call(|waiting| &mut waiting.changes, |token| ReplicaRequest::Admin { token, op }).await
    }

    /// Waits until this replica knows a leader. The leader can change at any time afterwards.
    ///
    /// # Errors
    /// [`CallError::Stopped`].
    ///
    /// # Cancel safety
    /// Cancel safe.
    pub async fn leader(&self) -> Result<NodeId, CallError> {
        let mut role = self.role.clone();
        let known = role.wait_for(|role| role.as_ref().is_some_and(|role| role.leader.is_some())).await;
        known.ok().and_then(|role| role.as_ref()?.leader).ok_or(CallError::Stopped)
    }

    /// Stops the replica, and waits until everything that it accepted is durable.
    pub async fn stop(&self) -> DriverExit {
        self.handle.stop();
        self.handle.exited().await
    }

    /// The underlying driver.
    pub const fn handle(&self) -> &DriverHandle<ReplicaRequest<A::Query>> {
        &self.handle
    }

    async fn call<T>(
        &self,
        queue: impl FnOnce(&mut Waiting<A>) -> &mut BTreeMap<Token, Reply<T>>,
        request: impl FnOnce(Token) -> ReplicaRequest<A::Query>,
    ) -> Result<T, CallError> {
        let (reply, answer) = oneshot::channel();
        let token = lock(&self.waiting).register(queue, reply)?;
        self.handle.request_wait(request(token)).await.map_err(|_| CallError::Stopped)?;
        answer.await.unwrap_or(Err(CallError::Stopped))
    }
}

impl<A: App> Waiting<A> {
    /// Registers a call in the map that `queue` selects, and returns its token.
    fn register<T>(
        &mut self,
        queue: impl FnOnce(&mut Self) -> &mut BTreeMap<Token, Reply<T>>,
        reply: Reply<T>,
    ) -> Result<Token, CallError> {
        if self.is_stopped {
            return Err(CallError::Stopped);
        }
        self.token += 1;
        let token = Token(self.token);
        queue(self).insert(token, reply);
        Ok(token)
    }

    fn answer<D>(&mut self, output: ReplicaOutput<A::Response, A::QueryResult, D>) {
        match output {
            ReplicaOutput::Applied { token, response, .. } => reply(&mut self.commands, token, Ok(response)),
            ReplicaOutput::Rejected { token, error } => reply(&mut self.commands, token, Err(error.into())),
            ReplicaOutput::Lost { token } => reply(&mut self.commands, token, Err(CallError::Lost)),
            ReplicaOutput::Unknown { token } => reply(&mut self.commands, token, Err(CallError::Unknown)),
            ReplicaOutput::QueryResult { token, answer } => {
                reply(&mut self.queries, token, answer.map_err(CallError::from));
            }
            ReplicaOutput::Admin { token, outcome } => {
                reply(&mut self.changes, token, outcome.map_err(CallError::from));
            }
            ReplicaOutput::View { .. } | ReplicaOutput::Role(_) | ReplicaOutput::Save(_) | ReplicaOutput::LogLost => {}
        }
    }

    /// Drops the reply channels, so that waiting callers get an error.
    fn end(&mut self) {
        *self = Self { token: self.token, is_stopped: true, ..Self::default() };
    }
}

fn reply<T>(waiting: &mut BTreeMap<Token, Reply<T>>, token: Token, outcome: Result<T, CallError>) {
    if let Some(reply) = waiting.remove(&token) {
        // The caller may have been cancelled.
        let _ = reply.send(outcome);
    }
}

/// Locks the waiting calls. Ignores poisoning, because each change is a single insert or remove.
fn lock<A: App>(waiting: &Mutex<Waiting<A>>) -> MutexGuard<'_, Waiting<A>> {
    waiting.lock().unwrap_or_else(PoisonError::into_inner)
}

impl<P: Protocol, A: App> Clone for Hosted<P, A> {
    fn clone(&self) -> Self {
        Self {
            handle: self.handle.clone(),
            waiting: Arc::clone(&self.waiting),
            role: self.role.clone(),
            protocol: std::marker::PhantomData,
        }
    }
}

impl<P: Protocol, A: App> fmt::Debug for Hosted<P, A> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Hosted").field("role", &*self.role.borrow()).finish_non_exhaustive()
    }
}
