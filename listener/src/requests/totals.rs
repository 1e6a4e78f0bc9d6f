//! The sums of a port's records since the start, and their metrics.

use std::collections::HashMap;

use prometheus_client::metrics::counter::ConstCounter;
use triune_member::host::Timings;
use triune_transport::Nanos;

use super::record::{Name, Outcome, Record};
use crate::metrics::Page;

/// The counters of one port.
#[derive(Clone, Debug)]
pub(super) struct Totals {
    /// The first [`USERS_MAX`] users. The empty name represents clients without a login.
    by_user: HashMap<Name, UserTotals>,
    other_users: UserTotals,
    /// The requests that are not long polls.
    pub(super) timed: Timings,
    /// Their time in each of [`STAGES`], in seconds. In nanoseconds, a port with long pipelines could overflow.
    stage_seconds: [f64; 4],
    pub(super) slow: u64,
}

#[derive(Clone, Copy, Debug, Default)]
struct UserTotals {
    /// In the order of [`Outcome::ALL`].
    requests: [u64; 4],
    bytes: u64,
}

impl Totals {
    pub(super) fn new() -> Self {
        let by_user = HashMap::with_capacity(USERS_MAX + 1);
        Self {
            by_user,
            other_users: UserTotals::default(),
            timed: Timings::default(),
            stage_seconds: [0.0; 4],
            slow: 0,
        }
    }

    pub(super) fn add(&mut self, record: &Record) {
        let has_room = self.by_user.len() < USERS_MAX;
        match self.by_user.get_mut(&record.caller.user) {
            Some(user) => user.add(record),
            None if has_room => self.by_user.entry(record.caller.user).or_default().add(record),
            None => self.other_users.add(record),
        }
        if record.is_long_poll {
            return;
        }
        self.timed.add(record.count, record.duration.into());
        let times = [record.waiting(), record.stages.replicating, record.stages.syncing, record.stages.applying];
        for (sum, Nanos(time)) in self.stage_seconds.iter_mut().zip(times) {
            // Each request of a batch has taken the time of the whole batch.
            *sum += time as f64 * 1e-9 * record.count as f64;
        }
    }

    /// Lists the users by their labels.
    fn users(&self) -> impl Iterator<Item = (String, UserTotals)> {
        let others = (self.by_user.len() == USERS_MAX).then(|| ("(other)".to_owned(), self.other_users));
        self.by_user.iter().map(|(name, totals)| (label_of(name), *totals)).chain(others)
    }
}

impl UserTotals {
    fn add(&mut self, record: &Record) {
        let successes = record.count.saturating_sub(record.outcome_count);
        for (outcome, count) in [(Outcome::Ok, successes), (record.outcome, record.outcome_count)] {
            if let Some(requests) = self.requests.get_mut(outcome as usize) {
                *requests += count;
            }
        }
        self.bytes += record.bytes;
    }
}

/// Adds the counters of all ports to a scrape.
pub(super) fn export(page: &mut Page, ports: &[(&'static str, Totals)]) {
    let mut requests = Vec::new();
    let mut bytes = Vec::new();
    let mut stages = Vec::new();
    for (port, totals) in ports {
        for (user, totals) in totals.users() {
            let labels = [("port", (*port).to_owned()), ("user", user)];
            for (outcome, count) in Outcome::ALL.into_iter().zip(totals.requests) {
                requests.push(((labels.clone(), [("outcome", outcome.name())]), ConstCounter::new(count)));
            }
            bytes.push((labels, ConstCounter::new(totals.bytes)));
        }
        for (stage, seconds) in STAGES.into_iter().zip(totals.stage_seconds) {
            stages.push(([("port", *port), ("stage", stage)], ConstCounter::new(seconds)));
        }
    }
    let by_port = |count: fn(&Totals) -> u64| {
        ports.iter().map(move |(port, totals)| ([("port", *port)], ConstCounter::new(count(totals))))
    };
    page.family("triune_user_requests", "Completed requests", requests);
    page.family("triune_user_bytes", "Size of the requests and their responses", bytes);
    page.family("triune_timed_requests", "Requests that are not long polls", by_port(|totals| totals.timed.count()));
    page.family("triune_request_stage_seconds", "Total time that timed requests spent in each stage", stages);
    page.family("triune_slow_requests", "Timed requests that were slow", by_port(|totals| totals.slow));
}

/// Returns a user's name as the value of a label. No user can take the label of a group of users, in parentheses.
fn label_of(user: &Name) -> String {
    if user.is_empty() { "(anonymous)".to_owned() } else { user.to_string().replace('(', "\\(") }
}

const STAGES: [&str; 4] = ["waiting", "replicating", "syncing", "applying"];
/// The maximum number of users of one port that have series of their own.
const USERS_MAX: usize = 100;

#[cfg(test)]
mod tests {
    use super::*;
    use crate::requests::record::Caller;

    fn record_of(user: &str) -> Record {
        Record::new("get", Caller { user: Name::new(user.as_bytes()), ..Caller::default() }, Nanos::ZERO)
    }

    fn page_of(totals: Totals) -> String {
        let mut page = Page::default();
        export(&mut page, &[("redis", totals)]);
        page.encode()
    }

    #[test]
    fn many_users_share_one_label() {
        let mut totals = Totals::new();
        for number in 0..1000 {
            totals.add(&record_of(&format!("user{number}")));
        }
        let page = page_of(totals);
        assert_eq!(page.matches("triune_user_bytes_total{").count(), USERS_MAX + 1);
        assert!(page.contains(r#"triune_user_requests_total{port="redis",user="(other)",outcome="ok"} 900"#), "{page}");
    }

    #[test]
    fn a_batch_counts_each_outcome_under_a_harmless_label() {
        let mut totals = Totals::new();
        totals.add(&Record { count: 16, outcome_count: 3, outcome: Outcome::Denied, ..record_of("(a\"\n") });
        let page = page_of(totals);
        assert!(page.contains(r#"user="\\(a\"\\x0a",outcome="ok"} 13"#), "{page}");
        assert!(page.contains(r#"user="\\(a\"\\x0a",outcome="denied"} 3"#), "{page}");
    }
}
