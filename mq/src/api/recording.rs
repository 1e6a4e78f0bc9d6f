//! Fills in the [record](triune_listener::requests) of a request, or of a pipeline of Produce requests that are served
//! together.
//!
//! Kafka has no status for a whole request: each topic or partition has an error code of its own. So a handler collects
//! task-local annotations while it runs, and [`serve`] turns them into the record's outcome and subject.

use std::cell::RefCell;
use std::pin::{Pin, pin};

use triune_listener::requests::{Caller, Load, Name, OpenRequest, Outcome, Record, Recorder, Subject, TraceContext};

use super::auditing::Change;
use super::frames::Closed;
use crate::Compression;
use crate::batch::BatchView;
use crate::wire::{ApiKey, ErrorCode, ProduceRequest};

/// What a handler has reported about its request.
#[derive(Default)]
struct Annotations {
    /// The error codes in the response.
    errors: u64,
    is_denied: bool,
    first_topic: Option<Subject>,
    /// The first name for which the user lacked a permission.
    first_denied: Option<Subject>,
    changes: Vec<Change>,
}

tokio::task_local! {
    static ANNOTATIONS: RefCell<Annotations>;
}

/// Begins the record of a request that has this size.
pub(super) fn open(recorder: &Recorder, api: ApiKey, caller: Caller, bytes: usize) -> OpenRequest<'_> {
    let mut request = recorder.open(api.name(), caller);
    request.record.bytes = bytes as u64;
    request.record.is_long_poll = may_wait_long(api);
    request
}

/// Finds the trace contexts in the headers of a request's records. A trace is not worth decompressing a batch twice, so
/// compressed batches have none.
pub(super) fn trace_contexts(request: &ProduceRequest) -> impl Iterator<Item = TraceContext> {
    let partitions = request.topic_data.iter().flat_map(|topic| &topic.partition_data);
    let batches = partitions.flat_map(|partition| BatchView::all(&partition.records));
    let records =
        batches.filter(|batch| batch.compression() == Compression::None).flat_map(|batch| batch.records().flatten());
    records.filter_map(|record| TraceContext::parse(record.header(TraceContext::HEADER)?))
}

/// Runs the handler of a request, and gives the record its outcome.
pub(super) async fn serve(
    request: &mut OpenRequest<'_>,
    handler: Pin<&mut impl Future<Output = Result<(), Closed>>>,
) -> Result<(), Closed> {
    let annotated = ANNOTATIONS.scope(RefCell::default(), async { (handler.await, ANNOTATIONS.with(RefCell::take)) });
    let (result, annotations) = request.stopwatch.time(pin!(annotated)).await;

    let record = &mut request.record;
    // A request that only filters a list is not denied.
    record.subject = annotations.first_denied.filter(|_| annotations.is_denied).or(annotations.first_topic);
    record.outcome = match &result {
        Err(Closed::Unauthorized(_) | Closed::LoginFailed(_)) => Outcome::Denied,
        Ok(()) | Err(Closed::UnacknowledgedFailure) if annotations.is_denied => Outcome::Denied,
        Ok(()) | Err(Closed::UnacknowledgedFailure) if annotations.errors > 0 => Outcome::Failed,
        Ok(()) => Outcome::Ok,
        Err(_) => Outcome::Unanswered,
    };
    // The annotations do not show which requests of a pipeline have the errors. This is exact if each request has one
    // partition.
    record.outcome_count = if result.is_ok() { annotations.errors.min(record.count) } else { record.count };
    audit(request, annotations.changes);
    result
}

/// Writes an audit log entry for each change of a completed request.
fn audit(request: &OpenRequest<'_>, changes: Vec<Change>) {
    for change in changes {
        // These changes were allowed, even if another part of the request was not.
        let of_request =
            if request.record.outcome == Outcome::Denied { Outcome::Failed } else { request.record.outcome };
        let outcome = change.outcome.unwrap_or(of_request);
        for target in change.entries() {
            let subject = Some(Subject::Text(Name::new(target.as_bytes())));
            request.recorder.audit(change.kind, &Record { subject, outcome, outcome_count: 1, ..request.record });
        }
    }
}

/// Records changes that the current request has sent to the log.
pub(super) fn record_changes(changes: impl IntoIterator<Item = Change>) {
    let _outside_a_request = ANNOTATIONS.try_with(|annotations| annotations.borrow_mut().changes.extend(changes));
}

/// Records an error code in the response to the current request.
pub(super) fn record_error(code: ErrorCode) {
    let _outside_a_request = ANNOTATIONS.try_with(|annotations| {
        let mut annotations = annotations.borrow_mut();
        annotations.errors += 1;
        annotations.is_denied |= DENIALS.contains(&code);
    });
}

/// Counts that the current request writes or reads this many bytes of a topic's records.
pub(super) fn record_topic(recorder: &Recorder, topic: &str, bytes: usize) {
    let subject = Subject::Topic(Name::new(topic.as_bytes()));
    recorder.count_use(&subject, Load { requests: 1, bytes: bytes as u64 });
    let _outside_a_request = ANNOTATIONS.try_with(|annotations| {
        annotations.borrow_mut().first_topic.get_or_insert(subject);
    });
}

/// Records a name for which the user lacks a permission, so that a denial in the audit log has it.
pub(super) fn record_denied(subject: impl FnOnce() -> Subject) {
    let _outside_a_request = ANNOTATIONS.try_with(|annotations| {
        annotations.borrow_mut().first_denied.get_or_insert_with(subject);
    });
}

/// Whether the request waits for records, or for the other members of its consumer group.
pub(super) const fn may_wait_long(api: ApiKey) -> bool {
    matches!(api, ApiKey::Fetch | ApiKey::ShareFetch | ApiKey::JoinGroup | ApiKey::SyncGroup)
}

const DENIALS: [ErrorCode; 5] = [
    ErrorCode::TOPIC_AUTHORIZATION_FAILED,
    ErrorCode::GROUP_AUTHORIZATION_FAILED,
    ErrorCode::CLUSTER_AUTHORIZATION_FAILED,
    ErrorCode::TRANSACTIONAL_ID_AUTHORIZATION_FAILED,
    ErrorCode::SASL_AUTHENTICATION_FAILED,
];
