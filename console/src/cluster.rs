//! Combines the reports of all members into one [`Cluster`]. The console's first page, the admin API and `triune status`
//! all show that type.
//!
//! Several members usually notice the same problem or event, so each is listed once, with the names of all of them.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use serde::{Deserialize, Serialize};
use triune_cache::internal::service::Survey;
use triune_member::Topology;
use triune_member::system::MemberRecord;

use crate::alerts::Alert;
use crate::archive::Archive;
use crate::commits::{CommitCounts, sum_by_origin};
use crate::fault_tolerance::{FaultTolerance, lost_zones};
use crate::report::{Event, LOG, Lags, Point, Problem, Report, Restart, Role, Source};
use crate::sources::merge_lags;
use crate::text::{count, size};
use crate::{problems, settings};

/// The whole cluster, as seen by one member. Its JSON form is the response to `GET /api/status`.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
#[serde(default)]
pub struct Cluster {
    /// The cluster's ID in hexadecimal. All zeros until the member has joined a cluster.
    pub id: String,
    /// What `triune cluster-name` has set, or empty.
    pub name: String,
    /// The name of the member that polled the others.
    pub seen_from: String,
    /// When the members were polled, as Unix time in ms.
    pub at_ms: u64,
    /// The name of the leader of group 0, as far as `seen_from` knows.
    pub leader: Option<String>,
    /// The members, in the order in which they were added.
    pub members: Vec<Member>,
    /// The further failures that the cluster tolerates. `None` until `seen_from` knows its voters.
    pub fault_tolerance: Option<FaultTolerance>,
    /// The archive's state. `None` if archiving is disabled.
    pub archive: Option<Archive>,
    /// What needs attention now. Empty if the cluster is healthy.
    pub problems: Vec<Problem>,
    /// Recent events, newest first. Each member keeps its last hundred in memory.
    pub events: Vec<Event>,
    /// The cross-store transactions since each reachable member started. Omitted from the JSON form.
    #[serde(skip)]
    pub commits: Vec<CommitCounts>,
    /// Their recent rate, without failed ones and those of SQL sources. Omitted from the JSON form.
    #[serde(skip)]
    pub client_commits_per_s: f64,
    /// Whether a reachable member has a SQL source. Omitted from the JSON form.
    #[serde(skip)]
    pub has_sources: bool,
    /// The sources at the leader's last check. Omitted from the JSON form.
    #[serde(skip)]
    pub sources: Vec<Source>,
    /// By the name of a source, its longest lag in ms for each 20 seconds of Unix time. Omitted from the JSON form.
    #[serde(skip)]
    pub source_lags: Lags,
    /// Cache hits since each reachable member started.
    #[serde(skip)]
    pub cache_hits: u64,
    /// Cache misses over the same period.
    #[serde(skip)]
    pub cache_misses: u64,
}

/// One member of a [`Cluster`]. Its stats are `None` if it is unreachable.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
#[serde(default)]
pub struct Member {
    /// The member's name. Empty if it was added without a name and has not started.
    pub name: String,
    /// The `host:port` that other members connect to.
    pub peer_addr: String,
    /// The version of Triune that it last started with.
    pub version: String,
    /// The member's zone, if it has one.
    pub zone: Option<String>,
    /// The member's role in group 0.
    pub role: Role,
    /// How many groups it leads.
    pub groups_led: Option<u64>,
    /// The committed entries of its groups that it has not applied. Under load, this is rarely 0.
    pub lag: Option<u64>,
    /// Its response time to the status poll.
    pub response_ms: Option<u64>,
    /// The mean log sync latency over the last minute. Also `None` if there was none.
    pub sync_ms: Option<f32>,
    /// The resident memory of its process.
    pub memory_bytes: Option<u64>,
    /// The disk usage of the data directory, as `du` counts it.
    pub disk_used_bytes: Option<u64>,
    /// The free space in the file system of the member's data directory.
    pub disk_free_bytes: Option<u64>,
    /// The last hour of each port, of `commit` and of `log`, oldest first. Omitted from the JSON form.
    #[serde(skip)]
    pub series: BTreeMap<String, VecDeque<Point>>,
    /// The member's part of the cache. Omitted from the JSON form.
    #[serde(skip)]
    pub cache: Option<Survey>,
    /// When its process started, as Unix time in ms. Omitted from the JSON form.
    #[serde(skip)]
    pub started_at_ms: Option<u64>,
    /// The URL of its console. Omitted from the JSON form.
    #[serde(skip)]
    pub console_url: Option<String>,
}

/// A member's latest report.
pub(crate) struct PolledReport {
    pub(crate) report: Report,
    /// The response time. `None` if the member did not respond: the report is then stale, and only its history is used.
    pub(crate) took: Option<Duration>,
}

impl Cluster {
    /// Combines the responses that the member `own_name` has collected. They are in the order of the topology's
    /// members.
    pub(crate) fn new(own_name: &str, at_ms: u64, topology: &Topology, responses: &[PolledReport]) -> Self {
        let current = || responses.iter().filter(|response| response.took.is_some()).map(|response| &response.report);
        let members =
            topology.members.iter().zip(responses).map(|(record, it)| Member::new(record, it, responses, at_ms));
        let members = Vec::from_iter(members);
        // A member counts towards a quorum only if its replicas respond, its current disk is the voter, and that disk
        // is writable.
        let running = topology.members.iter().zip(&members).filter(|(record, member)| {
            let responses = !matches!(member.role, Role::Unreachable | Role::Unstarted | Role::Unknown);
            responses && record.joining_disk == 0 && !topology.stuck.contains(&record.node())
        });
        let running = Vec::from_iter(running.map(|(record, _)| record));
        let fault_tolerance = FaultTolerance::new(topology, &running);
        let mut problems = problems_of(own_name, &members, responses);
        problems.extend(lost_zones(topology, &running).into_iter().map(|zone| problems::lost_zone(own_name, zone)));
        decide_restarts(own_name, topology, &running, &mut problems);
        let leader = topology.members.iter().find(|member| Some(member.node()) == topology.leader);
        // A former leader may still have its last check of the sources.
        let leader_report = current().find(|report| report.role == Role::Leader);
        Self {
            id: format!("{:016x}", topology.cluster_id),
            name: current().map(|report| report.cluster_name.clone()).find(|it| !it.is_empty()).unwrap_or_default(),
            seen_from: own_name.into(),
            at_ms,
            leader: leader.map(|leader| leader.name.clone()),
            fault_tolerance,
            archive: Archive::best_informed(current().filter_map(|report| report.archive.as_ref())).cloned(),
            problems,
            events: merge_events(responses.iter().flat_map(|response| response.report.events.clone()).collect()),
            commits: sum_by_origin(current().flat_map(|report| &report.commits)),
            client_commits_per_s: current().map(|report| report.client_commits_per_s).sum(),
            has_sources: current().any(|report| report.has_sources),
            sources: leader_report.map(|report| report.sources.clone()).unwrap_or_default(),
            source_lags: merge_lags(responses.iter().map(|response| &response.report.source_lags)),
            cache_hits: current().map(|report| report.cache_hits).sum(),
            cache_misses: current().map(|report| report.cache_misses).sum(),
            members,
        }
    }

    /// Whether any one member can be restarted without stopping a group, and would start again.
    pub fn is_restart_safe(&self) -> bool {
        self.leader.is_some() && self.problems.iter().all(|problem| problem.restart == Restart::Safe)
    }

    /// Summarizes the cluster's name, leader, fault tolerance and archive lag.
    pub fn summary(&self) -> String {
        let leader = self.leader.as_ref().map_or("has no leader".into(), |name| format!("is led by {name}"));
        let name = if self.name.is_empty() { &self.id } else { &self.name };
        let fault_tolerance = self.fault_tolerance.as_ref().map(|it| format!("\n{}", it.summary())).unwrap_or_default();
        let archive = self.archive.as_ref().map_or("Continuous archiving is off.".into(), Archive::summary);
        format!("Cluster {name} {leader}, as seen from {}.{fault_tolerance}\n{archive}", self.seen_from)
    }
}

impl Member {
    /// The headings of [`Self::cells`].
    pub const COLUMNS: [&str; 12] = [
        "Name",
        "Role",
        "Zone",
        "Version",
        "Groups led",
        "Lag",
        "Response time",
        "Log sync",
        "Memory",
        "Disk used",
        "Disk free",
        "Peer address",
    ];

    fn new(record: &MemberRecord, response: &PolledReport, all: &[PolledReport], now_ms: u64) -> Self {
        // The report of an unreachable member is stale, so its stats are not shown.
        let report = response.took.map(|_| &response.report);
        // Compare only with members that responded at about the same time or earlier. A later response has higher
        // indexes, and would make this member look behind.
        let peers = all.iter().filter(|peer| match (peer.took, response.took) {
            (Some(peer_took), Some(own_took)) => peer_took <= own_took + SAME_MOMENT,
            _ => false,
        });
        // A member's lag is measured against the highest commit index that any replica of the group has reported.
        let commit = |group| peers.clone().filter_map(|it| it.report.commit(group)).max();
        let lag = |report: &Report| {
            let groups = report.group_positions.iter();
            groups
                .map(|(group, (_, applied))| commit(*group).unwrap_or(0).saturating_sub(*applied))
                .reduce(u64::saturating_add)
        };
        let silent = if record.is_started() { Role::Unreachable } else { Role::Unstarted };
        Self {
            name: record.name.clone(),
            peer_addr: record.peer_addr.clone(),
            version: record.version.clone(),
            zone: record.zone().map(str::to_owned),
            console_url: report.and_then(|report| report.console_url.clone()),
            role: report.map_or(silent, |report| report.role),
            groups_led: report.map(|report| report.groups_led),
            lag: report.and_then(lag),
            response_ms: response.took.map(|took| took.as_millis() as u64),
            sync_ms: report.and_then(|report| mean_ms(report.series.get(LOG)?, now_ms.saturating_sub(60_000))),
            memory_bytes: report.and_then(|report| report.memory_bytes),
            disk_used_bytes: report.and_then(|report| report.disk_used_bytes),
            disk_free_bytes: report.filter(|report| report.role != Role::Unknown).map(|report| report.disk_free_bytes),
            series: response.report.series.clone(),
            cache: report.and_then(|report| report.cache.clone()),
            started_at_ms: report.map(|report| now_ms.saturating_sub(report.uptime_ms)),
        }
    }

    /// Returns the member's table row.
    pub fn cells(&self) -> [String; 12] {
        let text = |text: &String| Some(text.clone()).filter(|text| !text.is_empty());
        let cells = [
            text(&self.name),
            Some(self.role.to_string()),
            self.zone.clone(),
            text(&self.version),
            self.groups_led.map(count),
            self.lag.map(count),
            self.response_ms.map(|ms| format!("{ms} ms")),
            self.sync_ms.map(|ms| format!("{ms:.1} ms")),
            self.memory_bytes.map(size),
            self.disk_used_bytes.map(size),
            self.disk_free_bytes.map(size),
            text(&self.peer_addr),
        ];
        cells.map(|cell| cell.unwrap_or_else(|| "-".into()))
    }
}

/// Returns the mean duration of the operations since `since_ms`, or `None` if there were none.
fn mean_ms(points: &VecDeque<Point>, since_ms: u64) -> Option<f32> {
    let mut weighted_ms = 0.0;
    let mut rates = 0.0;
    for point in points.iter().filter(|point| point.at_ms >= since_ms) {
        if let Some(mean_ms) = point.mean_ms {
            weighted_ms += mean_ms * point.rate;
            rates += point.rate;
        }
    }
    (rates > 0.0).then(|| weighted_ms / rates)
}

/// Combines the problems that the members report with those that only a poll shows.
fn problems_of(own_name: &str, members: &[Member], responses: &[PolledReport]) -> Vec<Problem> {
    let current = || members.iter().zip(responses).filter(|(_, response)| response.took.is_some());
    // Members report a peer as unreachable only if its connection is down. A process that hangs keeps its connections,
    // so the missing response is the only indication.
    let silent = members.iter().filter(|member| member.role == Role::Unreachable);
    let silent = Vec::from_iter(silent.map(|member| problems::unreachable(own_name, &member.name)));
    let slow = members.iter().filter(|member| member.response_ms.is_some_and(|ms| ms >= SLOW_MS));
    let slow = slow.map(|member| problems::slow(own_name, &member.name));
    let reported = current().flat_map(|(_, response)| response.report.problems.clone());
    let shared = Vec::from_iter(current().map(|(member, response)| (member.name.as_str(), &response.report.settings)));
    let differing = problems::of_settings(own_name, &settings::differences(&shared));

    let misplaced = current().filter_map(|(member, _)| problems::of_sharding(&member.name, member.cache.as_ref()?));

    let mut merged = merge_problems(reported.chain(silent.clone()).chain(slow).chain(differing).chain(misplaced));
    // A silent member is missing from the fault tolerance, which therefore decides.
    for problem in merged.iter_mut().filter(|problem| silent.iter().any(|it| it.text == problem.text)) {
        problem.restart = Restart::IfTolerated;
    }
    merged
}

/// Replaces each [`Restart::IfTolerated`], depending on whether the members without such a problem tolerate a loss. If
/// they do not, some problem says so afterwards.
fn decide_restarts(own_name: &str, topology: &Topology, running: &[&MemberRecord], problems: &mut Vec<Problem>) {
    // The members that report an unreachable peer are not out themselves.
    let makes_reporter_out = |it: &&Problem| it.restart == Restart::IfTolerated && it.alert != Alert::MemberDown.name();
    let out = Vec::from_iter(problems.iter().filter(makes_reporter_out).flat_map(|problem| &problem.members));
    let serving = Vec::from_iter(running.iter().copied().filter(|record| !out.contains(&&record.name)));
    let tolerance = FaultTolerance::new(topology, &serving);

    let is_tolerated = tolerance.as_ref().is_some_and(FaultTolerance::tolerates_a_loss);
    for problem in problems.iter_mut().filter(|problem| problem.restart == Restart::IfTolerated) {
        problem.restart = if is_tolerated { Restart::Safe } else { Restart::Unsafe };
    }
    if problems.iter().all(|problem| problem.restart == Restart::Safe) {
        let started = topology.members.iter().filter(|record| record.is_started()).count();
        problems.extend(tolerance.and_then(|it| problems::of_fault_tolerance(own_name, &it, started)));
    }
}

fn merge_problems(problems: impl Iterator<Item = Problem>) -> Vec<Problem> {
    let mut merged = Vec::<Problem>::new();
    for problem in problems {
        match merged.iter_mut().find(|known| known.text == problem.text) {
            Some(known) => add_names(&mut known.members, problem.members),
            None => merged.push(problem),
        }
    }
    merged
}

/// Lists each event once, newest first.
///
/// Members notice the same thing within moments of each other. If one of them notices it twice, it has happened twice.
fn merge_events(mut events: Vec<Event>) -> Vec<Event> {
    events.sort_by_key(|event| event.at_ms);
    let mut merged = Vec::<Event>::new();
    for event in events {
        let mut recent = merged.iter_mut().rev().take_while(|known| event.at_ms - known.at_ms < SAME_EVENT_MS);
        let known = recent.find(|known| known.text == event.text);
        // A member that is already listed has noticed it a second time, so this is a new event.
        match known.filter(|known| event.members.iter().all(|name| !known.members.contains(name))) {
            Some(known) => add_names(&mut known.members, event.members),
            None => merged.push(event),
        }
    }
    merged.reverse();
    merged
}

fn add_names(names: &mut Vec<String>, more: Vec<String>) {
    names.extend(more);
    names.sort();
    names.dedup();
}

/// Equal texts from different members are one event if they are less than this far apart.
const SAME_EVENT_MS: u64 = 10_000;
/// How much later another response may arrive and still count for the lag of a member.
const SAME_MOMENT: Duration = Duration::from_millis(50);
/// The response time at which a member is reported as slow.
const SLOW_MS: u64 = 250;

#[cfg(test)]
mod tests {
    use super::*;

    fn cluster(responses: &[PolledReport]) -> Cluster {
        let record = |disk: u64| {
            let mut record = MemberRecord::default();
            (record.name, record.disk) = (format!("m{disk}"), disk);
            record
        };
        let mut topology = Topology::default();
        topology.members.extend((1..=responses.len() as u64).map(record));
        Cluster::new("m1", 0, &topology, responses)
    }

    /// Returns the verdict of each problem. Each letter is a member: `.` is healthy, `x` is down, `b` is behind, and `p`
    /// cannot reach m1.
    fn restarts(members: &str) -> Vec<Restart> {
        let response = |(state, number): (char, u32)| {
            let name = format!("m{number}");
            let problem = match state {
                'b' => Some(problems::behind(&name)),
                'p' => Some(problems::unreachable(&name, "m1")),
                _ => None,
            };
            let report = Report { role: Role::Follower, problems: Vec::from_iter(problem), ..Report::default() };
            PolledReport { report, took: (state != 'x').then_some(Duration::ZERO) }
        };
        let found = cluster(&Vec::from_iter(members.chars().zip(1..).map(response)));
        found.problems.iter().map(|problem| problem.restart).collect()
    }

    #[test]
    fn a_restart_is_unsafe_unless_the_other_serving_members_are_a_quorum() {
        assert_eq!(restarts("..."), []);
        assert_eq!(restarts("."), []);
        assert_eq!(restarts(".."), [Restart::Unsafe]);
        assert_eq!(restarts("..x"), [Restart::Unsafe]);
        assert_eq!(restarts("..b"), [Restart::Unsafe]);
        assert_eq!(restarts("..p"), [Restart::Unsafe]);
        assert_eq!(restarts("....x"), [Restart::Safe]);
        assert_eq!(restarts("....b"), [Restart::Safe]);
        assert_eq!(restarts("...bx"), [Restart::Unsafe; 2]);
    }

    #[test]
    fn lag_counts_all_groups_and_ignores_what_a_silent_member_said_earlier() {
        let response = |positions: [(u64, u64); 2], took_ms: Option<u64>| PolledReport {
            report: Report {
                role: Role::Follower,
                group_positions: [0, 2000].into_iter().zip(positions).collect(),
                ..Report::default()
            },
            took: took_ms.map(Duration::from_millis),
        };
        let found = cluster(&[
            response([(10, 10), (7, 7)], Some(0)),
            response([(8, 6), (9, 9)], Some(1)),
            response([(99, 0); 2], None),
        ]);
        assert_eq!(Vec::from_iter(found.members.iter().map(|member| member.lag)), [Some(2), Some(4), None]);
        assert_eq!(found.problems, [problems::unreachable("m1", "m3")]);

        let found = cluster(&[
            response([(5, 5); 2], Some(0)),
            response([(9, 9); 2], Some(600)),
            response([(5, 5); 2], Some(1)),
        ]);
        assert!(found.members.iter().all(|member| member.lag == Some(0)), "a late response must not show as lag");
        assert_eq!(found.problems, [problems::slow("m1", "m2")]);
    }

    #[test]
    fn lag_compares_a_data_group_only_with_its_other_replicas() {
        let response = |group, index| PolledReport {
            report: Report { group_positions: [(group, (index, index))].into(), ..Report::default() },
            took: Some(Duration::ZERO),
        };
        let found = cluster(&[response(2000, 5), response(2001, 90), response(2000, 7)]);
        assert_eq!(Vec::from_iter(found.members.iter().map(|member| member.lag)), [Some(2), Some(0), Some(0)]);
    }

    #[test]
    fn an_event_is_listed_once_for_all_members_but_again_if_it_repeats() {
        let response = |name: &str, times: &[u64]| {
            let events = times.iter().map(|&at_ms| Event { at_ms, text: "it".into(), members: vec![name.into()] });
            PolledReport {
                report: Report { events: events.collect(), ..Report::default() },
                took: Some(Duration::ZERO),
            }
        };
        let found = cluster(&[response("m1", &[0, 4_000]), response("m2", &[1_000]), response("m3", &[60_000])]);
        let events = Vec::from_iter(found.events.iter().map(|event| (event.at_ms, event.members.join(" "))));
        assert_eq!(events, [(60_000, "m3".into()), (4_000, "m1".into()), (0, "m1 m2".into())]);
    }
}
