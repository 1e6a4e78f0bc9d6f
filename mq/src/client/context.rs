//! What the client's tasks share: the user, typed requests, and the signal to shut down.

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::watch;
use tokio::task::JoinHandle;
use triune_listener::LocalSession;
use triune_member::api::FIRST_GROUP;
use triune_member::host::Host;
use triune_member::users::ROOT;
use triune_member::{Error, ErrorKind};
use triune_transport::GroupId;

use crate::api::{Endpoint, Link, RoutedRequest};
use crate::calls;
use crate::wire::{Api, ApiKey, decode_response};

/// One user's access to the queue.
#[derive(Clone)]
pub(super) struct Context {
    pub(super) endpoint: Arc<Endpoint>,
    pub(super) user: Arc<str>,
    /// Has the timeout, and knows when the ports close.
    pub(super) session: LocalSession,
    /// Becomes true when a graceful shutdown begins, which is before the ports close.
    leaving: watch::Sender<bool>,
}

/// The topic that a consumer or a worker reads, and its consumer group or share group.
pub(super) struct Subscription {
    pub(super) context: Arc<Context>,
    pub(super) topic: Arc<str>,
    pub(super) group: String,
}

/// Sends one request at a time, and reconnects when necessary.
pub(super) struct Connection {
    context: Arc<Context>,
    link: Link,
}

/// Delays a graceful shutdown, so that its owner can hand its partitions or jobs to other members.
pub(super) struct ShutdownGuard {
    leaving: watch::Receiver<bool>,
    session: LocalSession,
}

/// A task that is cancelled when this is dropped.
pub(super) struct ScopedTask(pub(super) JoinHandle<()>);

impl Context {
    pub(super) fn new(host: &mut Host, endpoint: Endpoint, session: LocalSession) -> Self {
        let leaving = watch::Sender::new(false);
        let guards = leaving.clone();
        host.before_stop(async move {
            guards.send_replace(true);
            guards.closed().await;
        });
        Self { endpoint: Arc::new(endpoint), user: ROOT.into(), session, leaving }
    }

    pub(super) fn as_user(&self, name: &str) -> Self {
        Self { user: name.into(), session: self.session.as_user(name), ..self.clone() }
    }

    pub(super) fn with_timeout(&self, timeout: Duration) -> Self {
        Self { session: self.session.with_timeout(timeout), ..self.clone() }
    }

    pub(super) fn connect(self: &Arc<Self>) -> Connection {
        Connection { context: Arc::clone(self), link: Link::default() }
    }

    pub(super) fn shutdown_guard(&self) -> ShutdownGuard {
        ShutdownGuard { leaving: self.leaving.subscribe(), session: self.session.clone() }
    }

    pub(super) fn is_stopping(&self) -> bool {
        *self.leaving.borrow() || self.session.is_closed()
    }
}

impl Connection {
    /// Sends a request that is not about records to this member.
    pub(super) async fn call<A: Api>(&mut self, request: &A) -> Result<A::Response, Error> {
        self.call_in(FIRST_GROUP, request).await
    }

    /// Sends a request to a member that stores the partitions of `group`.
    pub(super) async fn call_in<A: Api>(&mut self, group: GroupId, request: &A) -> Result<A::Response, Error> {
        let version = match A::KEY {
            // These identify the topic by its id, so that no offset is applied to a later topic of the same name.
            ApiKey::Fetch | ApiKey::OffsetCommit => *A::KEY.versions().end(),
            key => key.version_by_name(),
        };
        let wait = if matches!(A::KEY, ApiKey::Fetch | ApiKey::ShareFetch) { LONG_POLL } else { Duration::ZERO };
        let request = RoutedRequest { group, frame: calls::encode(request, version), wait };
        let frame = self.context.endpoint.exchange(&mut self.link, &self.context.user, request).await?;
        match decode_response::<A>(frame, version) {
            Ok((_, response)) => Ok(response),
            Err(error) => Err(Error::new(ErrorKind::OutcomeUnknown, error)),
        }
    }
}

impl ShutdownGuard {
    /// Waits until the member begins to stop, gracefully or not.
    pub(super) async fn stopping(&mut self) {
        tokio::select! {
            _ = self.leaving.wait_for(|leaving| *leaving) => {}
            () = self.session.closed() => {}
        }
    }
}

impl Drop for ScopedTask {
    fn drop(&mut self) {
        self.0.abort();
    }
}

/// How long a request waits for records.
pub(super) const LONG_POLL: Duration = Duration::from_secs(5);
