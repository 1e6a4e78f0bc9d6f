//! Runs the calls that no store's own client serves: transactions, and those to plain stores.
//!
//! Each call makes one record under the port `embedded`, however often it is retried. The record feeds the metrics, the
//! slow request log, the audit log and the traces.

use std::pin::pin;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use triune_listener::requests::{Caller, Load, Name, Outcome, Recorder, Requests, Subject, TraceContext};
use triune_listener::{Listeners, LocalSession, RequestKind};
use triune_member::{Error, ErrorKind};

use crate::commit::Commits;

/// A user's connection to the member. A clone is cheap.
#[derive(Clone, Debug)]
pub(super) struct Connection {
    pub(super) session: LocalSession,
    pub(super) commits: Arc<Commits>,
    requests: Requests,
    /// Added at the first call, so that a member without an embedding program does not report the port.
    recorder: Arc<OnceLock<Recorder>>,
}

/// What is known of a call before it runs.
pub(super) struct Request {
    pub(super) operation: &'static str,
    pub(super) kind: RequestKind,
    pub(super) subject: Option<Subject>,
    pub(super) bytes: usize,
    pub(super) trace: Option<TraceContext>,
}

impl Connection {
    pub(super) fn new(listeners: &Listeners, commits: Arc<Commits>) -> Self {
        Self {
            session: listeners.local_session().clone(),
            commits,
            requests: listeners.requests().clone(),
            recorder: Arc::default(),
        }
    }

    pub(super) fn with_session(&self, session: LocalSession) -> Self {
        Self { session, ..self.clone() }
    }

    /// Runs `attempt` as [`LocalSession::retry`] does. The call is recorded even if the future is dropped.
    pub(super) async fn call<T, F>(&self, request: Request, attempt: impl FnMut(Duration) -> F) -> Result<T, Error>
    where
        F: Future<Output = Result<T, Error>>,
    {
        let recorder = self.recorder.get_or_init(|| self.requests.add_port("embedded"));
        let mut open = recorder.open(request.operation, self.caller());
        open.record.subject = request.subject;
        open.record.bytes = request.bytes as u64;
        open.join_traces(request.trace);
        if let Some(subject @ (Subject::Key(..) | Subject::Topic(_))) = &request.subject {
            recorder.count_use(subject, Load { requests: 1, bytes: open.record.bytes });
        }

        let attempts = pin!(self.session.retry(request.kind, attempt));
        let result = open.stopwatch.time(attempts).await;
        open.record.outcome = match result.as_ref().map_err(Error::kind) {
            // As on the ports, a request whose condition is false has been served.
            Ok(_) | Err(ErrorKind::Conflict) => Outcome::Ok,
            Err(ErrorKind::PermissionDenied) => Outcome::Denied,
            Err(_) => Outcome::Failed,
        };
        result
    }

    fn caller(&self) -> Caller {
        let user = Name::new(&self.session.principal().name);
        Caller { user, addr: self.session.client().remote, name: Name::default() }
    }
}
