//! The metrics of the Kafka port: connections, bytes, latencies and error codes. `queue_metrics.rs` has the queue's
//! own.

use std::collections::BTreeMap;

use parking_lot::Mutex;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::metrics::histogram::{Histogram, exponential_buckets};
use tokio::time::Instant;
use triune_listener::metrics::{Collector, MemberStatus, Page};

use super::errors::Rejection;
use super::recording;
use crate::wire::{ApiKey, ErrorCode};

/// The metrics of one member's Kafka port.
#[derive(Debug, Default)]
pub(super) struct KafkaMetrics {
    pub(super) connections: Gauge,
    pub(super) bad_requests: Counter,
    pub(super) received_bytes: Counter,
    pub(super) sent_bytes: Counter,
    pub(super) throttled_requests: Counter,
    pub(super) shortened_fetches: Counter,
    /// The latency of each kind of request.
    pub(super) seconds: Mutex<BTreeMap<ApiKey, Histogram>>,
    pub(super) errors: Mutex<BTreeMap<ErrorCode, Counter>>,
}

impl KafkaMetrics {
    /// Records that `requests` requests, which started together at `began`, have completed.
    pub(super) fn served(&self, api: ApiKey, requests: usize, began: Instant) {
        let elapsed = began.elapsed();
        let mut seconds = self.seconds.lock();
        let histogram = seconds.entry(api).or_insert_with(|| Histogram::new(exponential_buckets(0.000_25, 2.0, 17)));
        for _ in 0..requests {
            histogram.observe(elapsed.as_secs_f64());
        }
    }

    /// Counts the code if it is an error, and returns it.
    pub(super) fn count(&self, code: ErrorCode) -> ErrorCode {
        if code != ErrorCode::NONE {
            self.errors.lock().entry(code).or_default().inc();
            recording::record_error(code);
        }
        code
    }

    /// Counts an error, and returns it as the two fields of a response.
    pub(super) fn outcome<T>(&self, result: Result<T, Rejection>) -> (ErrorCode, Option<String>) {
        match result {
            Ok(_) => (ErrorCode::NONE, None),
            Err(Rejection { code, message }) => (self.count(code), Some(message)),
        }
    }

    /// Adds these metrics to a scrape.
    fn export(&self, page: &mut Page) {
        let Self {
            connections,
            bad_requests,
            received_bytes,
            sent_bytes,
            shortened_fetches,
            throttled_requests,
            seconds,
            errors,
        } = self;
        page.gauge("triune_kafka_connections", "Open connections", connections.get());
        page.counter("triune_kafka_bad_requests", "Connections closed for an undecodable request", bad_requests.get());
        page.counter("triune_kafka_received_bytes", "Bytes of requests", received_bytes.get());
        page.counter("triune_kafka_sent_bytes", "Bytes of responses", sent_bytes.get());
        page.counter(
            "triune_kafka_shortened_fetches",
            "Fetch responses truncated for lack of memory",
            shortened_fetches.get(),
        );
        page.counter(
            "triune_kafka_throttled_requests",
            "Requests that exceeded a client quota",
            throttled_requests.get(),
        );
        let seconds =
            seconds.lock().clone().into_iter().map(|(api, histogram)| ([("api", format!("{api:?}"))], histogram));
        page.family("triune_kafka_request_duration_seconds", "Request latency, including long polls", seconds);
        let errors =
            errors.lock().clone().into_iter().map(|(code, counter)| ([("error", format!("{code:?}"))], counter));
        page.family("triune_kafka_errors", "Error codes in responses", errors);
    }
}

#[async_trait::async_trait]
impl Collector for KafkaMetrics {
    async fn collect(&self, page: &mut Page, _: Option<MemberStatus<'_>>) {
        self.export(page);
    }
}
