//! Exports the traced requests of a member over OTLP, if the `OTEL_` variables name a collector.
//!
//! ```text
//! ports ─▶ Traces (a bounded queue) ─ batch ─▶ spans.rs ─▶ collector.rs ─ gRPC or HTTP ─▶ the collector
//! ```
//! The ports measure each request anyway, so its spans are made afterwards from its record, and not by a tracer. The
//! SDK's batch processor is not used either: it wakes an idle process, and does not report how much it has dropped.

mod collector;
mod spans;
mod variables;

use std::time::Duration;

use opentelemetry_otlp::SpanExporter;
use opentelemetry_sdk::trace::SpanExporter as _;
use tokio::sync::watch;
use tokio::time::timeout;
use triune_listener::requests::{TracedRequest, Traces};

use self::variables::Variables;

/// Sends one member's traced requests to the collector.
pub(crate) struct TraceExporter {
    traces: Traces,
    collector: SpanExporter,
    /// Whether the last batch was dropped. Only a change of this is logged.
    is_failing: bool,
}

impl TraceExporter {
    /// Reads the variables of this process. Returns `None` if they do not enable tracing, and with a warning if they name no
    /// usable collector. It does not connect yet.
    pub(crate) fn of_environment(member: &str) -> Option<Self> {
        let variables = Variables::of_process();
        if !variables.is_export_enabled() {
            return None;
        }
        match collector::connect(&variables, member) {
            Ok(collector) => {
                Some(Self { traces: Traces::new(variables.trace_settings()), collector, is_failing: false })
            }
            Err(error) => {
                tracing::warn!(
                    error = format!("{error:#}"),
                    "traces are not exported; check the OTEL_EXPORTER_OTLP_ variables"
                );
                None
            }
        }
    }

    /// Returns the queue that the ports must fill.
    pub(crate) fn traces(&self) -> Traces {
        self.traces.clone()
    }

    /// Exports until `closing`, and then briefly flushes the queue.
    pub(crate) async fn run(mut self, mut closing: watch::Receiver<bool>) {
        let mut exporting = std::pin::pin!(self.export_until(closing.clone()));
        tokio::select! {
            () = &mut exporting => return,
            _ = closing.wait_for(|closing| *closing) => {}
        }
        let _is_too_slow = timeout(CLOSING_TIME_MAX, exporting).await;
    }

    async fn export_until(&mut self, mut closing: watch::Receiver<bool>) {
        loop {
            let batch = tokio::select! {
                batch = self.traces.next_batch() => batch,
                _ = closing.wait_for(|closing| *closing) => self.traces.take_batch(),
            };
            if batch.is_empty() {
                return;
            }
            self.export(&batch).await;
        }
    }

    /// The library retries a failed attempt within the configured timeout. After that, the batch is lost.
    async fn export(&mut self, batch: &[TracedRequest]) {
        let result = self.collector.export(spans::of_requests(batch)).await;
        match &result {
            Ok(()) => self.traces.count_exported(batch.len()),
            Err(_) => self.traces.count_dropped(batch.len()),
        }
        match &result {
            Ok(()) if self.is_failing => tracing::info!("trace export resumed"),
            Err(error) if !self.is_failing => {
                tracing::warn!(%error, "traces are dropped; check the collector, OTEL_EXPORTER_OTLP_ENDPOINT and OTEL_EXPORTER_OTLP_PROTOCOL");
            }
            _ => {}
        }
        self.is_failing = result.is_err();
    }
}

/// A collector that is down delays a shutdown by at most this time.
const CLOSING_TIME_MAX: Duration = Duration::from_secs(1);
