//! Offsets and consumer lag, under the names of `kafka_exporter`. Only the leader of group 0 exports them, so that
//! sums over all members count each series once.

use std::time::Duration;

use prometheus_client::metrics::gauge::ConstGauge;
use triune_listener::metrics::Page;
use triune_member::Bridge;
use triune_member::api::Call;
use triune_mq::group::{LagReport, PartitionLag};
use triune_mq::store::{Answer, MqStore, Query};
use triune_transport::GroupId;

pub(super) async fn read(bridge: &Bridge) -> Option<LagReport> {
    let Answer::Shard(shard) = ask(bridge, 0, Query::Shard).await? else { return None };
    let mut reports = Vec::new();
    for group in 0..shard?.count {
        let Answer::Lag(report) = ask(bridge, group, Query::Lag).await? else { return None };
        reports.push(*report);
    }
    tokio::task::spawn_blocking(|| LagReport::merge(reports)).await.ok()
}

async fn ask(bridge: &Bridge, group: u32, query: Query) -> Option<Answer> {
    let call =
        bridge.call(Call::read::<MqStore>(query, false).in_group(GroupId(group)), Some(READ_TIMEOUT.into()), false);
    tokio::time::timeout(READ_TIMEOUT, call).await.ok()?.ok()?.1.answer()
}

pub(super) fn export(page: &mut Page, report: &LagReport) {
    page.gauge("triune_mq_lag_truncated", "Whether some topics or groups are left out", u64::from(report.is_truncated));
    let [mut partitions, mut oldest, mut newest] = [const { Vec::new() }; 3];
    for (topic, offsets) in &report.topics {
        partitions.push(series(&[("topic", topic)], offsets.len() as i64));
        for (index, offsets) in offsets.iter().enumerate() {
            let labels = [("partition", &index.to_string()), ("topic", topic)];
            oldest.push(series(&labels, offsets.start));
            newest.push(series(&labels, offsets.end));
        }
    }
    page.family("kafka_topic_partitions", "Partitions of a topic", partitions);
    page.family("kafka_topic_partition_oldest_offset", "The first offset of a partition", oldest);
    page.family("kafka_topic_partition_current_offset", "The next offset of a partition", newest);
    export_groups(page, report);
}

fn export_groups(page: &mut Page, report: &LagReport) {
    let [mut members, mut offsets, mut offset_sums, mut lags, mut lag_sums] = [const { Vec::new() }; 5];
    for group in &report.groups {
        let id = ("consumergroup", &group.id);
        members.push(series(&[id], group.members as i64));
        for (topic, partitions) in &group.topics {
            for PartitionLag { partition, committed, lag } in partitions {
                let labels = [id, ("partition", &partition.to_string()), ("topic", topic)];
                offsets.push(series(&labels, *committed));
                lags.push(series(&labels, *lag));
            }
            let sum = |value: fn(&PartitionLag) -> i64| partitions.iter().map(value).fold(0, i64::saturating_add);
            offset_sums.push(series(&[id, ("topic", topic)], sum(|partition| partition.committed)));
            lag_sums.push(series(&[id, ("topic", topic)], sum(|partition| partition.lag)));
        }
    }
    page.family("kafka_consumergroup_members", "Members of a consumer group", members);
    page.family("kafka_consumergroup_current_offset", "The committed offset in a partition", offsets);
    page.family("kafka_consumergroup_current_offset_sum", "The committed offsets in a topic, added up", offset_sums);
    page.family("kafka_consumergroup_lag", "Offsets from the committed one to the end of a partition", lags);
    page.family("kafka_consumergroup_lag_sum", "The lag in all partitions of a topic", lag_sums);
}

fn series(labels: &[(&'static str, &String)], value: i64) -> (Vec<(&'static str, String)>, ConstGauge) {
    (labels.iter().map(|&(name, text)| (name, text.clone())).collect(), ConstGauge::new(value))
}

/// A scrape is answered without the lag after this.
const READ_TIMEOUT: Duration = Duration::from_secs(2);
