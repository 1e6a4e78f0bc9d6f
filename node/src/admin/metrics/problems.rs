//! The metrics from which Prometheus learns what `triune status` reports: a member's problems and its shared settings.

use prometheus_client::metrics::gauge::ConstGauge;
use triune_console::{Alert, Console, SharedSettings};
use triune_listener::metrics::{Collector, MemberStatus, Page};

pub(crate) struct ProblemMetrics {
    pub(crate) console: Console,
    pub(crate) settings: SharedSettings,
}

#[tonic::async_trait]
impl Collector for ProblemMetrics {
    async fn collect(&self, page: &mut Page, _: Option<MemberStatus<'_>>) {
        let problems = self.console.own_problems();
        let counts = Alert::ALL.iter().map(|alert| {
            let count = problems.iter().filter(|problem| problem.alert == alert.name()).count();
            ([("alert", alert.name())], ConstGauge::new(count))
        });
        page.family("triune_problems", "Problems that this member reports, by their alert", counts);

        let settings = self.settings.iter().map(|(flag, setting)| {
            let labels = [
                ("setting", flag.clone()),
                ("value", setting.value.clone()),
                ("derived", setting.is_derived.to_string()),
            ];
            (labels, ConstGauge::new(1_i64))
        });
        page.family("triune_setting_info", "The settings that all members should share", settings);
    }
}
