//! How a [`Node`] administers its cluster: as the user `root`, with retries, and with an audit entry for each change.

use std::time::Duration;

use triune_listener::RequestKind;
use triune_listener::requests::{AuditKind, AuditLog, Caller, Name, Outcome, Record, Subject};
use triune_member::api::{Call, Reply};
use triune_member::calls::TypedCall;
use triune_member::clock::boot_time;
use triune_member::{Error, ErrorKind};

use super::Node;

/// A call that changes the cluster, with its description in the audit log.
pub(super) struct Change {
    /// The name of the same request on the etcd port.
    pub(super) operation: &'static str,
    pub(super) target: String,
    pub(super) call: Call,
}

impl Node {
    pub(super) async fn read<T>(&self, typed: TypedCall<T>) -> Result<T, Error> {
        self.call(RequestKind::Read, typed.call).await.map(typed.response)
    }

    pub(super) async fn change(&self, change: Change) -> Result<(), Error> {
        let entry = self.audit(change.operation, &change.target);
        let result = self.call(RequestKind::Write, change.call).await.map(drop);
        entry.finish(result)
    }

    pub(super) fn audit(&self, operation: &'static str, target: &str) -> OpenEntry {
        let caller = Caller { user: Name::new(&self.services.session.principal().name), ..Caller::default() };
        let subject = Some(Subject::Text(Name::new(target.as_bytes())));
        let record = Record { subject, outcome: Outcome::Unanswered, ..Record::new(operation, caller, boot_time()) };
        OpenEntry { log: self.services.admin.logins.audit_log().clone(), record }
    }

    async fn call(&self, kind: RequestKind, call: Call) -> Result<Reply, Error> {
        let session = &self.services.session;
        let call = call.by(session.principal());
        session.retry(kind, move |timeout| self.attempt(call.clone(), timeout)).await
    }

    async fn attempt(&self, call: Call, timeout: Duration) -> Result<Reply, Error> {
        match self.services.admin.logins.member_client().call(call).timeout(timeout).await {
            Ok((_, reply)) => Ok(reply),
            Err(error) => Err(error.rejection.into()),
        }
    }
}

/// The audit entry of a running request. It is added on drop, so also if the caller drops its future.
pub(super) struct OpenEntry {
    log: AuditLog,
    record: Record,
}

impl OpenEntry {
    /// Records the result, and returns it.
    pub(super) fn finish(mut self, result: Result<(), Error>) -> Result<(), Error> {
        self.record.outcome = match result.as_ref().map_err(Error::kind) {
            Ok(()) => Outcome::Ok,
            Err(ErrorKind::OutcomeUnknown) => Outcome::Unanswered,
            Err(_) => Outcome::Failed,
        };
        drop(self);
        result
    }
}

impl Drop for OpenEntry {
    fn drop(&mut self) {
        self.log.add(AuditKind::Administration, None, &self.record);
    }
}
