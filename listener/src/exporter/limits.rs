//! The metrics of the limits that all clients share, such as the number of connections, and the warning before one is
//! reached.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use prometheus_client::metrics::gauge::ConstGauge;
use triune_member::MemberClient;
use triune_member::api::Status;
use triune_member::limits::{Level, Usage};

use crate::metrics::Page;

/// Logs each limit when its use reaches 80 %, and again when it has fallen below 70 %. Never returns.
pub(crate) async fn warn_near_limits(member_client: Arc<MemberClient>, setting_of_limit: fn(&str) -> String) {
    // The limits with an active warning. The two thresholds provide hysteresis.
    let mut near = BTreeSet::new();
    loop {
        tokio::time::sleep(CHECK_INTERVAL).await;
        let member = member_client.status().await;
        let usage = usage(&member_client, member.as_ref().map(|(_, status)| &**status));
        for (limit, level @ Level { used, max }) in usage.iter() {
            if level.reaches_percent(80) && !near.contains(limit) {
                near.insert(limit);
                let setting = setting_of_limit(limit);
                tracing::warn!(
                    limit,
                    used,
                    max,
                    setting,
                    "at least 80% of a limit is in use; reduce usage or raise the limit"
                );
            } else if !level.reaches_percent(70) && near.contains(limit) {
                near.remove(limit);
                tracing::info!(limit, used, max, "usage is back below 70% of the limit");
            }
        }
    }
}

/// Returns the use of all limits: those that the member reports in its `status`, and those that the ports measure.
pub(super) fn usage(member_client: &MemberClient, status: Option<&Status>) -> Usage {
    let mut usage = status.map(|status| status.usage.clone()).unwrap_or_default();
    member_client.gauges().report(&mut usage);
    usage
}

pub(super) fn export(page: &mut Page, usage: &Usage) {
    // As floats: the encoder rejects integers above `i64::MAX`.
    let series = |value: fn(Level) -> u64| {
        usage.iter().map(move |(limit, level)| ([("limit", limit)], ConstGauge::new(value(level) as f64)))
    };
    page.family("triune_limit_used", "Current usage of a limit that all clients share", series(|level| level.used));
    page.family("triune_limit_max", "Maximum of a limit that all clients share", series(|level| level.max));
}

const CHECK_INTERVAL: Duration = Duration::from_secs(2);
