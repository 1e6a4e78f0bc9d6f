//! Builds the spans of a request: one for the whole, and below it one for each stage that has taken time.
//!
//! ```text
//! the caller's span  ████████████████████████
//!   etcd Txn           ████████████████████
//!     wait             ██
//!     sync               ████████
//!     replicate                  ███████
//!     apply                             ███
//! ```
//! A record has only the sum of each stage. For a request with several log entries, the order is therefore nominal.

use std::borrow::Cow;
use std::time::{Duration, SystemTime};

use opentelemetry::trace::{SpanContext, SpanId, SpanKind, Status, TraceFlags, TraceId, TraceState};
use opentelemetry::{InstrumentationScope, KeyValue};
use opentelemetry_sdk::trace::{IdGenerator as _, RandomIdGenerator, SpanData, SpanEvents, SpanLinks};
use triune_listener::requests::{Outcome, TracedRequest};
use triune_member::Stages;
use triune_member::clock::boot_time;

pub(super) fn of_requests(requests: &[TracedRequest]) -> Vec<SpanData> {
    let boot = SystemTime::now() - Duration::from(boot_time());
    let mut spans = Vec::with_capacity(5 * requests.len());
    for request in requests {
        add_request(&mut spans, request, boot + Duration::from(request.began_at));
    }
    spans
}

fn add_request(spans: &mut Vec<SpanData>, request: &TracedRequest, start_time: SystemTime) {
    let (trace_id, caller_id) = match request.parent {
        Some(parent) => (TraceId::from(parent.trace_id), SpanId::from(parent.span_id)),
        None => (RandomIdGenerator::default().new_trace_id(), SpanId::INVALID),
    };
    let name = format!("{} {}", request.port, request.operation);
    let whole = span(name.into(), trace_id, caller_id, start_time);

    let Stages { replicating, syncing, applying } = request.stages;
    let stages = [("wait", request.waiting), ("sync", syncing), ("replicate", replicating), ("apply", applying)];
    let mut end_time = start_time;
    for (name, duration) in stages.into_iter().filter(|(_, duration)| duration.0 > 0) {
        let stage = span(name.into(), trace_id, whole.span_context.span_id(), end_time);
        end_time += Duration::from(duration);
        spans.push(SpanData { end_time, ..stage });
    }

    spans.push(SpanData {
        parent_span_is_remote: request.parent.is_some(),
        span_kind: SpanKind::Server,
        end_time,
        attributes: attributes(request),
        status: if request.outcome == Outcome::Ok { Status::Unset } else { Status::error(request.outcome.name()) },
        ..whole
    });
}

/// Returns a span that takes no time and has no attributes.
fn span(name: Cow<'static, str>, trace_id: TraceId, parent_span_id: SpanId, start_time: SystemTime) -> SpanData {
    let span_id = RandomIdGenerator::default().new_span_id();
    SpanData {
        span_context: SpanContext::new(
            trace_id,
            span_id,
            TraceFlags::SAMPLED,
            /* is_remote */ false,
            TraceState::default(),
        ),
        parent_span_id,
        parent_span_is_remote: false,
        span_kind: SpanKind::Internal,
        name,
        start_time,
        end_time: start_time,
        attributes: Vec::new(),
        dropped_attributes_count: 0,
        events: SpanEvents::default(),
        links: SpanLinks::default(),
        status: Status::Unset,
        instrumentation_scope: InstrumentationScope::builder("triune").build(),
    }
}

fn attributes(request: &TracedRequest) -> Vec<KeyValue> {
    let mut attributes = vec![KeyValue::new("triune.requests", request.count.cast_signed())];
    if !request.client.ip().is_unspecified() {
        attributes.push(KeyValue::new("client.address", request.client.ip().to_string()));
        attributes.push(KeyValue::new("client.port", i64::from(request.client.port())));
    }
    attributes
}
