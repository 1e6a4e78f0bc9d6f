//! Connects the server to the member's [request recorder](triune_listener::requests).
//!
//! The server is a state machine, and knows only when a command began and ended. So the tasks that call the log for it
//! measure the stages, and pass them to the server with the result.

use std::pin::Pin;

use triune_listener::requests::{AuditKind, Caller, Load, Name, Outcome, Record, Recorder, Subject, TraceContext};
use triune_member::Stopwatch;

use crate::api::server::{ChangeKind, CommandSink, DurableResult, Input, KeyKind, ServedBatch};

impl CommandSink for Recorder {
    fn served(&mut self, batch: &ServedBatch<'_>) {
        self.record(&record_of(batch), batch.traceparent.and_then(TraceContext::parse));
    }

    fn changed(&mut self, command: &ServedBatch<'_>, kind: ChangeKind, target: &str) {
        let kind = match kind {
            ChangeKind::Administration => AuditKind::Administration,
            ChangeKind::Deletion => AuditKind::Deletion,
        };
        let subject = (!target.is_empty()).then(|| Subject::Text(Name::new(target.as_bytes())));
        self.audit(kind, &Record { subject, ..record_of(command) });
    }

    fn sampled(&mut self, db: u8, key: &[u8], commands: u64) {
        // The replies of a batch are not measured individually.
        self.count_use(&Subject::Key(Some(db), Name::new(key)), Load { requests: commands, bytes: 0 });
    }
}

fn record_of(batch: &ServedBatch<'_>) -> Record {
    let caller = Caller {
        user: Name::new(batch.user.unwrap_or_default().as_bytes()),
        addr: batch.remote.parse().unwrap_or_else(|_| Caller::default().addr),
        name: Name::new(batch.client_name.as_bytes()),
    };
    let (outcome, outcome_count) = match batch.errors {
        _ if !batch.is_answered => (Outcome::Unanswered, batch.count),
        0 => (Outcome::Ok, batch.count),
        errors if batch.is_denied => (Outcome::Denied, errors),
        errors => (Outcome::Failed, errors),
    };
    Record {
        operation: batch.command,
        caller,
        subject: batch.key.map(|(kind, key)| match kind {
            KeyKind::Cache(db) => Subject::Key(Some(db), Name::new(key)),
            KeyKind::KeyValue => Subject::Key(None, Name::new(key)),
            KeyKind::Topic => Subject::Topic(Name::new(key)),
        }),
        count: batch.count,
        outcome_count,
        outcome,
        bytes: batch.bytes,
        began_at: batch.began_at,
        duration: batch.duration,
        stages: batch.stages,
        is_long_poll: batch.is_blocking,
        audit: None,
    }
}

/// Waits for the result of the server's `call`, and returns it with its stages.
pub(super) async fn timed(call: u64, result: Pin<&mut impl Future<Output = DurableResult>>) -> Input {
    let mut stopwatch = Stopwatch::default();
    let result = stopwatch.time(result).await;
    Input::TimedDurable(call, result, stopwatch.stages())
}
