//! How stores and ports contribute to `/metrics`.
//!
//! Each adds a [`Collector`] to the member's [`Collectors`]. A scrape makes an empty [`Page`], and every collector
//! writes its current values to it. Nothing is global, so several members can run in one process.

use std::fmt;
use std::sync::Arc;

use async_trait::async_trait;
use parking_lot::Mutex;
use prometheus_client::encoding::{EncodeLabelSet, EncodeMetric, MetricEncoder, text};
use prometheus_client::metrics::counter::ConstCounter;
use prometheus_client::metrics::gauge::ConstGauge;
use prometheus_client::metrics::histogram::Histogram;
use prometheus_client::metrics::{MetricType, TypedMetric};
use prometheus_client::registry::{Metric, Registry};
use triune_member::api::{Header, Status};

/// A store or a port that has metrics.
#[async_trait]
pub trait Collector: Send + Sync {
    /// Adds the metrics to a scrape. `member` is `None` while the member does not respond.
    async fn collect(&self, page: &mut Page, member: Option<MemberStatus<'_>>);
}

/// The member's response to the status request of a scrape.
#[derive(Clone, Copy, Debug)]
pub struct MemberStatus<'a> {
    /// Identifies the member and its cluster.
    pub header: &'a Header,
    /// The member's role and progress, and the reports of its stores.
    pub status: &'a Status,
}

/// The collectors of one member. A clone shares them.
#[derive(Clone, Default)]
pub struct Collectors(Arc<Mutex<Vec<Arc<dyn Collector>>>>);

impl Collectors {
    /// Includes `collector` in all later scrapes.
    pub fn add(&self, collector: Arc<dyn Collector>) {
        self.0.lock().push(collector);
    }

    /// Calls each collector in turn, and returns the page that they have filled.
    pub async fn collect(&self, member: Option<MemberStatus<'_>>) -> Page {
        // The copy releases the lock before the first await.
        let collectors = self.0.lock().clone();
        let mut page = Page::default();
        for collector in collectors {
            collector.collect(&mut page, member).await;
        }
        page
    }
}

impl fmt::Debug for Collectors {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Collectors").finish_non_exhaustive()
    }
}

/// The metrics of one scrape.
#[derive(Debug, Default)]
pub struct Page(Registry);

impl Page {
    /// Adds a gauge. An integer must fit an `i64`.
    pub fn gauge<N>(&mut self, name: &str, help: &str, value: N)
    where
        ConstGauge<N>: Metric,
    {
        self.0.register(name, help, ConstGauge::new(value));
    }

    /// Adds a counter. The encoder appends `_total` to `name`.
    pub fn counter<N>(&mut self, name: &str, help: &str, value: N)
    where
        ConstCounter<N>: Metric,
    {
        self.0.register(name, help, ConstCounter::new(value));
    }

    /// Adds a histogram that is kept elsewhere.
    pub fn histogram(&mut self, name: &str, help: &str, histogram: &Histogram) {
        self.0.register(name, help, histogram.clone());
    }

    /// Adds a gauge that is always 1 and carries a text in its label.
    pub fn constant(&mut self, name: &str, help: &str, label: &'static str, value: &str) {
        self.family(name, help, [([(label, value.to_owned())], ConstGauge::new(1_i64))]);
    }

    /// Adds one series for each set of labels.
    pub fn family<L, M>(&mut self, name: &str, help: &str, series: impl IntoIterator<Item = (L, M)>)
    where
        L: EncodeLabelSet + fmt::Debug + Send + Sync + 'static,
        M: Metric + TypedMetric,
    {
        self.0.register(name, help, Series(series.into_iter().collect()));
    }

    /// Returns the page in the OpenMetrics text format.
    pub fn encode(&self) -> String {
        let mut page = String::new();
        text::encode(&mut page, &self.0).expect("integer gauges fit an i64, and writing to a String cannot fail");
        page
    }
}

/// The series of one metric, each with its labels. Unlike the library's `Family`, this holds metrics that are
/// owned elsewhere and updated without a label lookup.
#[derive(Debug)]
struct Series<L, M>(Vec<(L, M)>);

impl<L: EncodeLabelSet, M: EncodeMetric + TypedMetric> EncodeMetric for Series<L, M> {
    fn encode(&self, mut encoder: MetricEncoder<'_>) -> fmt::Result {
        for (labels, metric) in &self.0 {
            metric.encode(encoder.encode_family(labels)?)?;
        }
        Ok(())
    }

    fn metric_type(&self) -> MetricType {
        M::TYPE
    }
}
