//! The metrics of the Kafka port.

use super::page::Page;
use crate::doors::kafka::KafkaMetrics;

pub(super) fn export(page: &mut Page, metrics: &KafkaMetrics) {
    let KafkaMetrics {
        connections,
        bad_requests,
        received_bytes,
        sent_bytes,
        shortened_fetches,
        throttled_requests,
        seconds,
        errors,
    } = metrics;
    page.gauge("triune_kafka_connections", "Open connections", connections.get());
    page.counter("triune_kafka_bad_requests", "Connections closed for an undecodable request", bad_requests.get());
    page.counter("triune_kafka_received_bytes", "Bytes of requests", received_bytes.get());
    page.counter("triune_kafka_sent_bytes", "Bytes of responses", sent_bytes.get());
    page.counter("triune_kafka_shortened_fetches", "Responses limited for lack of memory", shortened_fetches.get());
    page.counter("triune_kafka_throttled_requests", "Requests that exceeded a client quota", throttled_requests.get());
    let seconds = seconds.lock().clone().into_iter().map(|(api, histogram)| ([("api", format!("{api:?}"))], histogram));
    page.family("triune_kafka_request_duration_seconds", "Time to answer a request, including long polls", seconds);
    let errors = errors.lock().clone().into_iter().map(|(code, counter)| ([("error", format!("{code:?}"))], counter));
    page.family("triune_kafka_errors", "Error codes in responses", errors);
}
