//! The metrics of the SQL sources. Only the leader of group 0 exports them, so that each database is queried once per
//! scrape.

use prometheus_client::metrics::counter::ConstCounter;
use prometheus_client::metrics::gauge::ConstGauge;
use triune_listener::metrics::{Collector, MemberStatus, Page};
use triune_member::api::Role;
use triune_txn::source::{Report, Sources};

pub(super) struct SourceMetrics(pub(super) Sources);

#[tonic::async_trait]
impl Collector for SourceMetrics {
    async fn collect(&self, page: &mut Page, member: Option<MemberStatus<'_>>) {
        // If the reports fail, as when no leader responds in time, this scrape has no metrics of sources.
        if member.is_some_and(|member| member.status.role == Role::Leader)
            && let Ok(reports) = self.0.reports().await
        {
            export(page, &reports);
        }
    }
}

fn export(page: &mut Page, reports: &[Report]) {
    let label = |report: &Report| [("source", report.name.clone())];
    // `state` returns the name of the state and its reason.
    let states = reports.iter().flat_map(|report| {
        Report::STATES.map(|state| {
            let labels = [("source", report.name.clone()), ("state", state.to_owned())];
            (labels, ConstGauge::new(i64::from(report.state().0 == state)))
        })
    });
    page.family("triune_source_state", "Whether the source is in this state", states);

    let cursors = || reports.iter().filter_map(|report| Some((label(report), report.cursor.as_ref()?)));
    let applied = cursors().map(|(label, cursor)| (label, ConstCounter::new(cursor.applied)));
    page.family("triune_source_applied", "SQL transactions applied", applied);
    // `rejected` counts all rejections so far. `rejections` below counts those still in the database's table.
    let rejected = cursors().map(|(label, cursor)| (label, ConstCounter::new(cursor.rejected)));
    page.family("triune_source_rejected", "SQL transactions rejected", rejected);

    let backlogs = || reports.iter().filter_map(|report| Some((label(report), report.backlog.as_ref()?)));
    let waiting = backlogs().map(|(label, backlog)| (label, ConstGauge::new(backlog.transactions as f64)));
    page.family("triune_source_backlog", "Committed SQL transactions not yet applied", waiting);
    let oldest = backlogs().map(|(label, backlog)| (label, ConstGauge::new(backlog.oldest_ms as f64 / 1_000.0)));
    page.family("triune_source_oldest_seconds", "Age of the oldest pending SQL transaction", oldest);
    let rejections = backlogs().map(|(label, backlog)| (label, ConstGauge::new(backlog.rejected as f64)));
    page.family("triune_source_rejections", "Transactions in the table triune.rejected", rejections);
}
