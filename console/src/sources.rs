//! The lag and the rate of each SQL source, which a member records while it leads group 0.

use std::collections::BTreeMap;
use std::time::Duration;

use triune_txn::source::Report;

use crate::history::Meter;
use crate::report::{HISTORY_MS, Lags, SLOT_MS, Source};

/// What one member knows of the sources.
#[derive(Debug, Default)]
pub(crate) struct SourceHistory {
    /// Empty unless this member leads group 0.
    pub(crate) latest: Vec<Source>,
    /// The last hour, for the times at which this member has led.
    pub(crate) lags: Lags,
    meters: BTreeMap<String, Meter>,
}

impl SourceHistory {
    /// Records one check. A member that could not check the sources has no `reports`.
    pub(crate) fn add(&mut self, at_ms: u64, uptime: Duration, reports: &[Report]) {
        self.meters.retain(|name, _| reports.iter().any(|report| report.name == *name));
        self.latest.clear();
        for report in reports {
            let meter = self.meters.entry(report.name.clone()).or_default();
            meter.add(uptime, report.cursor.as_ref().map_or(0, |cursor| cursor.applied));
            let lag_ms = report.backlog.as_ref().map(|backlog| backlog.oldest_ms);
            if let Some(lag_ms) = lag_ms {
                raise(&mut self.lags, &report.name, at_ms / SLOT_MS, lag_ms);
            }
            self.latest.push(Source {
                name: report.name.clone(),
                state: report.state().0.into(),
                lag_ms,
                backlog: report.backlog.as_ref().map(|backlog| backlog.transactions),
                applied_per_s: meter.rate(),
            });
        }

        let first_slot = at_ms.saturating_sub(HISTORY_MS) / SLOT_MS;
        for slots in self.lags.values_mut() {
            slots.retain(|slot, _| *slot >= first_slot);
        }
        self.lags.retain(|_, slots| !slots.is_empty());
    }
}

/// Joins the lags that successive leaders have recorded.
pub(crate) fn merge_lags<'a>(all: impl Iterator<Item = &'a Lags>) -> Lags {
    let mut merged = Lags::new();
    for (source, slots) in all.flatten() {
        for (slot, lag_ms) in slots {
            raise(&mut merged, source, *slot, *lag_ms);
        }
    }
    merged
}

fn raise(lags: &mut Lags, source: &str, slot: u64, lag_ms: u64) {
    let longest = lags.entry(source.to_owned()).or_default().entry(slot).or_default();
    *longest = lag_ms.max(*longest);
}
