//! What the Kafka port counts. `/metrics` names and describes the figures.

use std::collections::BTreeMap;

use parking_lot::Mutex;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::metrics::histogram::{Histogram, exponential_buckets};
use tokio::time::Instant;
use triune_mq::wire::{ApiKey, ErrorCode};

#[derive(Debug, Default)]
pub(crate) struct KafkaMetrics {
    pub(crate) connections: Gauge,
    pub(crate) bad_requests: Counter,
    pub(crate) received_bytes: Counter,
    pub(crate) sent_bytes: Counter,
    pub(crate) throttled_requests: Counter,
    pub(crate) shortened_fetches: Counter,
    pub(crate) seconds: Mutex<BTreeMap<ApiKey, Histogram>>,
    pub(crate) errors: Mutex<BTreeMap<ErrorCode, Counter>>,
}

impl KafkaMetrics {
    pub(super) fn served(&self, api: ApiKey, requests: usize, began: Instant) {
        let (elapsed, mut seconds) = (began.elapsed().as_secs_f64(), self.seconds.lock());
        let histogram = seconds.entry(api).or_insert_with(|| Histogram::new(exponential_buckets(0.000_25, 2.0, 17)));
        (0..requests).for_each(|_| histogram.observe(elapsed));
    }

    /// Counts the code if it is an error, and returns it.
    pub(super) fn count(&self, code: ErrorCode) -> ErrorCode {
        if code != ErrorCode::NONE {
            self.errors.lock().entry(code).or_default().inc();
        }
        code
    }
}
