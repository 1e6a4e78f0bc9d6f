//! The lag and the rate of each SQL source, which a member records while it leads group 0.

use std::collections::BTreeMap;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use triune_txn::source::Report;

use crate::history::Meter;
use crate::report::{HISTORY_MS, SLOT_MS};

/// One SQL source at the leader's last check.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
#[serde(default)]
pub struct Source {
    /// The source's name in the settings.
    pub name: String,
    /// One of [`Report::STATES`].
    pub state: String,
    /// The age of the oldest transaction that is not applied yet, or 0. `None` if the database did not respond.
    pub lag_ms: Option<u64>,
    /// The number of such transactions. `None` if the database did not respond.
    pub backlog: Option<u64>,
    /// The recent rate of applied SQL transactions. `None` after this member's first check.
    pub applied_per_s: Option<f64>,
}

/// By the name of a source, its longest lag in ms in each slot of time. A slot's number is its Unix time divided by
/// [`SLOT_MS`].
pub(crate) type Lags = BTreeMap<String, BTreeMap<u64, u64>>;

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
