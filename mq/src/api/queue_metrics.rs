//! The metrics of the queue.
//!
//! Offsets and consumer lag have the names of `kafka_exporter`. Only the leader of group 0 exports them, so that sums
//! over all members count each series once. Every topic and consumer group has its totals. Only the series of single
//! partitions are limited. Share groups have the series of consumer groups, so one query or alert covers both.

use prometheus_client::metrics::counter::ConstCounter;
use prometheus_client::metrics::gauge::ConstGauge;
use triune_listener::metrics::{Collector, MemberStatus, Page};
use triune_member::api::Role;
use triune_transport::{Channel, ServiceId};

use super::monitor::Monitor;
use crate::consumer_group::{LagReport, PartitionLag, TopicLag};
use crate::tasks::{BucketStats, Tasks};
use crate::{QueueStats, RepairStats};

/// Adds the queue's metrics to each scrape.
pub(super) struct QueueMetrics {
    pub(super) monitor: Monitor,
    pub(super) tasks: Tasks,
}

#[async_trait::async_trait]
impl Collector for QueueMetrics {
    async fn collect(&self, page: &mut Page, member: Option<MemberStatus<'_>>) {
        export_repair(page, self.tasks.repair_stats());
        export_bucket(page, self.tasks.bucket_stats());
        // The status is missing if the member did not respond.
        let Some(MemberStatus { status, .. }) = member else { return };
        export_queue(page, &status.reports.get());
        if status.role == Role::Leader
            && let Some(report) = self.monitor.lag().await
        {
            // There can be a hundred thousand series, and the member shares this runtime.
            let mut longer = std::mem::take(page);
            let export = move || {
                export_lag(&mut longer, &report.complete());
                longer
            };
            *page = tokio::task::spawn_blocking(export).await.expect("exporting does not panic");
        }
    }
}

fn export_queue(page: &mut Page, stats: &QueueStats) {
    page.gauge("triune_mq_topics", "Topics in the queue", stats.topics);
    page.gauge("triune_mq_partitions", "Partitions of all topics", stats.partitions);
    page.gauge("triune_mq_producer_states", "Idempotent producers, counted once per partition", stats.producers);
    page.counter(
        "triune_mq_evicted_producer_states",
        "Producer states evicted at their limit",
        stats.evicted_producers,
    );
    page.gauge("triune_mq_stored_bytes", "Size of the local record batches of all topics", stats.stored_bytes);
    page.gauge("triune_mq_tiered_bytes", "Size of the record batches in the bucket", stats.tiered_bytes);
    page.gauge("triune_mq_tiered_objects", "Objects in the bucket, including unused ones", stats.objects);
    page.gauge("triune_mq_unwritten_bytes", "Record batches not yet in segment files", stats.unwritten_bytes);
    page.counter("triune_mq_records", "Records appended since the cluster was bootstrapped", stats.records_total);
}

fn export_bucket(page: &mut Page, stats: BucketStats) {
    page.counter(
        "triune_mq_bucket_uploaded_bytes",
        "Bytes uploaded to the bucket by this member",
        stats.uploaded_bytes,
    );
    let downloads = [("fetch", stats.fetched_bytes), ("check", stats.checked_bytes)];
    let downloads = downloads.map(|(purpose, bytes)| ([("purpose", purpose)], ConstCounter::new(bytes)));
    page.family("triune_mq_bucket_downloaded_bytes", "Bytes downloaded from the bucket by this member", downloads);
    page.counter("triune_mq_bucket_errors", "Requests to the bucket that failed or timed out", stats.errors);
    page.counter("triune_mq_bucket_lost_reads", "Reads of missing or corrupt objects", stats.lost_reads);
}

fn export_repair(page: &mut Page, stats: RepairStats) {
    page.gauge("triune_mq_corrupt_chunks", "Corrupt chunks awaiting repair", stats.corrupt);
    page.counter("triune_mq_chunks_found_corrupt", "Chunks of records that failed their checksum", stats.found);
    page.counter("triune_mq_chunks_repaired", "Chunks of records replaced with another member's copy", stats.repaired);
    page.counter("triune_mq_scrubbed_bytes", "Record bytes verified by scrubbing", stats.scrubbed_bytes);
    page.counter("triune_mq_scrubs", "Completed scrub passes over all records", stats.scrubs);
}

fn export_lag(page: &mut Page, report: &LagReport) {
    page.gauge(
        "triune_mq_lag_truncated",
        "Whether topics are omitted because a data group did not respond",
        u64::from(report.is_truncated),
    );
    let mut detail = Detail::default();
    let mut partitions = Vec::new();
    let mut oldest = Vec::new();
    let mut newest = Vec::new();
    for (topic, offsets) in &report.topics {
        partitions.push(series(&[("topic", topic)], offsets.len() as i64));
        if !detail.admits(offsets.len()) {
            continue;
        }
        for (index, offsets) in offsets.iter().enumerate() {
            let labels = [("partition", &index.to_string()), ("topic", topic)];
            oldest.push(series(&labels, offsets.start));
            newest.push(series(&labels, offsets.end));
        }
    }

    page.family("kafka_topic_partitions", "Partitions of a topic", partitions);
    page.family("kafka_topic_partition_oldest_offset", "The first offset of a partition", oldest);
    page.family("kafka_topic_partition_current_offset", "The next offset of a partition", newest);
    let omitted = detail.omitted + export_consumer_groups(page, report);
    page.gauge("triune_mq_lag_omitted_partitions", "Partitions and committed offsets that are only in totals", omitted);
}

/// Returns the number of committed offsets that are only in the sums.
fn export_consumer_groups(page: &mut Page, report: &LagReport) -> u64 {
    let mut detail = Detail::default();
    let mut members = Vec::new();
    let mut offsets = Vec::new();
    let mut offset_sums = Vec::new();
    let mut lags = Vec::new();
    let mut lag_sums = Vec::new();
    let mut discarded = Vec::new();
    let mut deleted = Vec::new();
    // Abandoned consumer groups lose their detail first.
    let (active, idle): (Vec<_>, Vec<_>) = report.groups.iter().partition(|group| group.members > 0);
    for consumer_group in active.into_iter().chain(idle) {
        let id = ("consumergroup", &consumer_group.id);
        members.push(series(&[id], consumer_group.members as i64));
        for topic @ TopicLag { name, lag, started } in &consumer_group.topics {
            let count = if consumer_group.is_share_group { started.len() } else { report.offsets(name).len() };
            let detailed = if detail.admits(count) { report.partitions(consumer_group, topic) } else { Vec::new() };
            for PartitionLag { partition, committed, lag, .. } in detailed {
                let labels = [id, ("partition", &partition.to_string()), ("topic", name)];
                // As in Kafka's protocol, -1 means that there is no offset.
                offsets.push(series(&labels, committed.unwrap_or(-1)));
                lags.push(series(&labels, lag));
            }
            let labels = [id, ("topic", name)];
            offset_sums
                .push(series(&labels, started.iter().filter_map(|at| at.committed).fold(0, i64::saturating_add)));
            lag_sums.push(series(&labels, *lag));
            let lost = started.iter().map(|at| at.discarded).fold(0, u64::saturating_add);
            if consumer_group.is_share_group {
                discarded.push((labels.map(|(label, text)| (label, text.clone())), ConstCounter::new(lost)));
            } else if lost > 0 {
                deleted.push(series(&labels, lost.try_into().unwrap_or(i64::MAX)));
            }
        }
    }

    page.family("kafka_consumergroup_members", "Members of a consumer group", members);
    page.family("kafka_consumergroup_current_offset", "The committed offset in a partition", offsets);
    page.family("kafka_consumergroup_current_offset_sum", "Sum of the committed offsets in a topic", offset_sums);
    page.family("kafka_consumergroup_lag", "Consumer group lag in a partition", lags);
    page.family("kafka_consumergroup_lag_sum", "Consumer group lag, summed over a topic's partitions", lag_sums);
    page.family("triune_mq_discarded_records", "Records that a share group neither processed nor kept", discarded);
    page.family("triune_mq_deleted_unread_records", "Records deleted ahead of a committed offset", deleted);
    detail.omitted
}

/// Limits the series of single partitions. A topic has them for all of its partitions or for none.
#[derive(Default)]
struct Detail {
    exported: usize,
    omitted: u64,
}

impl Detail {
    /// Counts the partitions as exported if they fit, and otherwise as omitted.
    const fn admits(&mut self, partitions: usize) -> bool {
        let fits = self.exported + partitions <= DETAILED_PARTITIONS_MAX;
        if fits {
            self.exported += partitions;
        } else {
            self.omitted += partitions as u64;
        }
        fits
    }
}

fn series(labels: &[(&'static str, &String)], value: i64) -> (Vec<(&'static str, String)>, ConstGauge) {
    (labels.iter().map(|&(name, text)| (name, text.clone())).collect(), ConstGauge::new(value))
}

/// The most partitions, and the most committed offsets, that have series of their own.
const DETAILED_PARTITIONS_MAX: usize = 20_000;

pub(super) const SERVICE: ServiceId = ServiceId { number: 0x110, channel: Channel::Service };
