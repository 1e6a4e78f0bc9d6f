//! Samples one member every two seconds, and keeps its recent rates, latencies and events in memory.
//!
//! Every member has a [`Recorder`]. For each status poll, it builds a [`Report`] of that history and of its current
//! state. Events are the differences between two samples, such as a new leader or a resolved problem.

use std::collections::{BTreeSet, VecDeque};
use std::sync::atomic::Ordering;
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use futures_util::future::{join, join3};
use parking_lot::Mutex;
use triune_cache::internal::service::CacheService;
use triune_listener::Listeners;
use triune_listener::login::{Issuer, Logins};
use triune_listener::requests::Requests;
use triune_listener::tls::Certificates;
use triune_member::api::{self, Consistency, RequestError, Status};
use triune_member::host::{Host, Metrics};
use triune_member::internal::process;
use triune_member::placement::FIRST_DATA_GROUP;
use triune_member::{MemberClient, Topology, calls};
use triune_mq::internal::api::Inspector;
use triune_mq::internal::corrupt_chunks;
use triune_mq::internal::store::requests;
use triune_txn::source::{self, Sources};

use crate::archive::Archive;
use crate::backlogs::{BACKLOGS_INTERVAL, Backlogs};
use crate::commits::{CommitStats, committed_by_clients};
use crate::fault_tolerance::FaultTolerance;
use crate::groups::Groups;
use crate::history::{History, Meter, Reading};
use crate::problems::{self, Local, StartCheck};
use crate::report::{COMMIT, Event, LOG, Problem, Report, Restart, Role, SAMPLE_INTERVAL};
use crate::settings::{Configuration, SharedSettings};
use crate::sources::SourceHistory;
use crate::start_checker::StartChecker;
use crate::trends::{Sample, Trends};

#[derive(Debug)]
pub(crate) struct Recorder {
    pub(crate) name: String,
    pub(crate) member_client: Arc<MemberClient>,
    disk: Arc<Metrics>,
    requests: Requests,
    cache: CacheService,
    commits: Arc<dyn CommitStats>,
    logins: Logins,
    certificates: Arc<Certificates>,
    settings: SharedSettings,
    start_checker: StartChecker,
    /// The problems at the last sample.
    pub(crate) sampled_problems: Mutex<Vec<Problem>>,
    trends: Mutex<Trends>,
    started_at: Instant,
    history: Mutex<History>,
    client_commits: Mutex<Meter>,
    events: Mutex<VecDeque<Event>>,
    /// The cluster's name at the last sample.
    pub(crate) cluster_name: Mutex<String>,
    pub(crate) console_url: OnceLock<String>,
    /// `None` if this member has no sources.
    source_history: Mutex<Option<SourceHistory>>,
    /// The latest state of the sources. Empty unless this member leads group 0.
    source_reports: Mutex<Vec<source::Report>>,
    /// The problems of consumer groups and share groups. Empty unless this member leads group 0.
    backlog_problems: Mutex<Vec<Problem>>,
}

/// What the events are derived from.
#[derive(Default)]
struct Observation {
    /// The name of group 0's leader, and its term.
    leader: Option<(String, u64)>,
    members: BTreeSet<String>,
    problems: BTreeSet<String>,
}

impl Recorder {
    pub(crate) fn new(
        host: &Host,
        listeners: &Listeners,
        cache: CacheService,
        commits: Arc<dyn CommitStats>,
        configuration: Configuration,
    ) -> Self {
        Self {
            name: host.settings().name.clone(),
            member_client: Arc::clone(host.member_client()),
            disk: Arc::clone(host.metrics()),
            requests: listeners.requests().clone(),
            cache,
            commits,
            logins: listeners.logins().clone(),
            certificates: Arc::clone(listeners.certificates()),
            start_checker: StartChecker::new(Arc::clone(listeners.certificates()), configuration.files),
            settings: configuration.shared,
            sampled_problems: Mutex::default(),
            trends: Mutex::default(),
            started_at: Instant::now(),
            history: Mutex::default(),
            client_commits: Mutex::default(),
            events: Mutex::default(),
            cluster_name: Mutex::default(),
            console_url: OnceLock::new(),
            source_history: Mutex::default(),
            source_reports: Mutex::default(),
            backlog_problems: Mutex::default(),
        }
    }

    /// Runs until it is dropped.
    pub(crate) async fn run(self: Arc<Self>) {
        self.record_event(format!("{} started, version {}", self.name, env!("CARGO_PKG_VERSION")));
        let mut facts = Observation::default();
        let started = Instant::now();
        self.read_timers(Duration::ZERO);
        loop {
            tokio::time::sleep(SAMPLE_INTERVAL).await;
            self.read_timers(started.elapsed());

            let (status, groups, start) =
                join3(self.member_client.status(), self.placed_groups(), self.start_checker.check(&self.member_client))
                    .await;
            if let Some((_, status)) = &status {
                self.cluster_name.lock().clone_from(&status.cluster_name);
                self.trends.lock().add(Sample {
                    uptime: started.elapsed(),
                    leader_changes: status.leader_changes,
                    disk_free_bytes: self.disk.disk_free_bytes.load(Ordering::Relaxed),
                    log_syncs: self.disk.wal_sync_timer.read(),
                });
            }
            let problems = self.problems(status.as_ref().map(|(_, status)| &**status), groups.as_ref(), start.as_ref());
            self.sampled_problems.lock().clone_from(&problems);
            let now = Observation::new(&self.member_client.topology().borrow(), problems);
            for text in now.changes_since(&facts) {
                self.record_event(text);
            }
            facts = now;
        }
    }

    /// Polls the state of the sources while this member leads group 0. It runs until it is dropped.
    ///
    /// This is a separate task, because an unresponsive database blocks it for seconds.
    pub(crate) async fn watch_sources(self: Arc<Self>, sources: Sources) {
        *self.source_history.lock() = Some(SourceHistory::default());
        loop {
            tokio::time::sleep(SOURCES_INTERVAL).await;
            let reports = if self.is_leader() { sources.reports().await } else { Ok(Vec::new()) };
            if let Some(history) = self.source_history.lock().as_mut() {
                history.add(self.now_ms(), self.started_at.elapsed(), reports.as_deref().unwrap_or_default());
            }
            if let Ok(reports) = reports {
                self.keep_source_reports(reports);
            }
        }
    }

    /// Samples the lag of consumers while this member leads group 0. It runs until it is dropped.
    pub(crate) async fn watch_backlogs(self: Arc<Self>, queue: Arc<Inspector>) {
        let mut backlogs = Backlogs::default();
        loop {
            tokio::time::sleep(BACKLOGS_INTERVAL).await;
            if !self.is_leader() {
                backlogs = Backlogs::default();
                self.backlog_problems.lock().clear();
            } else if let Some(problems) = backlogs.check(&queue, &self.name, self.started_at.elapsed()).await {
                *self.backlog_problems.lock() = problems;
            }
        }
    }

    pub(crate) async fn report(&self) -> Report {
        // The member's own loop times out its calls, so a stalled member never completes them. The report is then sent
        // without their results, before the poll times out after a second.
        let calls =
            join3(self.member_client.status(), self.member_client.execute(calls::groups()), self.placed_groups());
        let (responses, start) =
            join(tokio::time::timeout(RESPONSE_TIMEOUT, calls), self.start_checker.check(&self.member_client)).await;
        let (status, hosted, groups) = match responses {
            Ok((Some((_, status)), Ok(hosted), groups)) => (Some(status), hosted, groups),
            _ => (None, Vec::new(), None),
        };
        let role = status.as_ref().map_or(Role::Unknown, |status| match status.role {
            api::Role::Leader => Role::Leader,
            api::Role::Follower => Role::Follower,
            api::Role::PreCandidate | api::Role::Candidate => Role::Candidate,
            api::Role::Learner => Role::Learner,
        });
        let (cache_hits, cache_misses) = status.as_ref().map_or((0, 0), |status| self.cache.hits_and_misses(status));
        let sources = self.source_history.lock().as_ref().map(|it| (it.latest.clone(), it.lags.clone()));
        let has_sources = sources.is_some();
        let (sources, source_lags) = sources.unwrap_or_default();
        Report {
            cluster_name: status.as_ref().map(|status| status.cluster_name.clone()).unwrap_or_default(),
            console_url: self.console_url.get().cloned(),
            role,
            group_positions: hosted.iter().map(|group| (group.group, (group.commit, group.applied))).collect(),
            groups_led: status.as_ref().map_or(0, |status| status.groups_led),
            memory_bytes: process::resident_bytes(),
            disk_used_bytes: self
                .disk
                .disk_used_bytes()
                .into_iter()
                .map(|(_, bytes)| bytes)
                .reduce(u64::saturating_add),
            archive: self.archive(),
            disk_free_bytes: self.disk.disk_free_bytes.load(Ordering::Relaxed),
            problems: self.problems(status.as_deref(), groups.as_ref(), start.as_ref()),
            settings: self.settings.clone(),
            events: self.events.lock().clone(),
            series: self.history.lock().series(),
            commits: self.commits.counts(),
            client_commits_per_s: self.client_commits.lock().rate().unwrap_or(0.0),
            has_sources,
            sources,
            source_lags,
            cache_hits,
            cache_misses,
            cache: status.as_ref().map(|status| self.cache.survey(status)),
            uptime_ms: self.started_at.elapsed().as_millis() as u64,
        }
    }

    pub(crate) async fn groups(&self) -> Result<Groups, RequestError> {
        // Read the members from this member's applied state, which needs no leader. `MemberClient::topology` is a copy of
        // that table and may lag, so a client that waits for a removal could see an older table there.
        let calls = join3(
            self.member_client.execute(calls::placement()),
            self.member_client.execute(calls::list_members(Consistency::Local)),
            requests::layout().local().send(&self.member_client),
        );
        let (status, members, queue) =
            tokio::time::timeout(GROUPS_TIMEOUT, calls).await.or(Err(RequestError::TimedOut))?;
        let status = status?;
        let mut members = members?;
        members.sort_by_key(|member| member.ordinal);
        // The queue learns of an added group shortly after the placement table.
        let first_unknown = FIRST_DATA_GROUP.0 + queue?.data_count;
        let in_use = status.groups.iter().filter(|placed| (1..first_unknown).contains(&placed.group.0)).count();
        Ok(Groups::new(&status, &members, in_use as u32))
    }

    /// Returns the groups if the cluster has data groups. Without them, the member's own status covers all groups.
    async fn placed_groups(&self) -> Option<Groups> {
        let has_data_groups = self.member_client.topology().borrow().placement.has_data_groups();
        if has_data_groups { self.groups().await.ok() } else { None }
    }

    /// The cluster's Unix time in ms, so that the points of all members line up.
    pub(crate) fn now_ms(&self) -> u64 {
        self.member_client.clock.now().wall_time_ms()
    }

    fn problems(&self, status: Option<&Status>, groups: Option<&Groups>, start: Option<&StartCheck>) -> Vec<Problem> {
        let mut usage = status.map(|status| status.usage.clone()).unwrap_or_default();
        self.member_client.gauges().report(&mut usage);
        let mut problems = problems::of_member(&self.name, status, groups, &usage);
        problems
            .extend(self.member_client.recent_failures().into_iter().map(|what| problems::failure(&self.name, what)));
        problems.extend(self.disk.archive().iter().flat_map(|status| problems::of_archive(&self.name, status)));
        problems.extend(self.source_reports.lock().iter().flat_map(|report| problems::of_source(&self.name, report)));
        if status.is_some_and(|status| self.cache.has_open_import(status)) {
            problems.push(problems::open_import(&self.name));
        }
        problems.extend(self.backlog_problems.lock().iter().cloned());

        let topology = self.member_client.topology().borrow().clone();
        // The other problems that affect a quorum also make the member fall behind, and explain why.
        let is_explained = problems.iter().any(|problem| problem.restart != Restart::Safe);
        let is_catching_up = self.member_client.lagging_group().is_some() || !topology.not_following.is_empty();
        if is_catching_up && !is_explained {
            problems.push(problems::behind(&self.name));
        }
        if groups.is_none() && topology.placement.has_data_groups() && !is_explained {
            problems.push(problems::groups_unknown(&self.name));
        }
        problems.extend(self.problems_of_peers(&topology));
        problems.extend(problems::of_start(&self.name, start));
        let local = Local {
            now_ms: self.now_ms(),
            trends: &self.trends.lock(),
            purge_overdue_s: self.disk.purge_overdue_s.load(Ordering::Relaxed),
            corrupt_chunks: corrupt_chunks(&self.member_client),
            lacks_issuer_keys: self.logins.issuer().is_some_and(Issuer::is_stale),
            certificates: self.certificates.validities(),
        };
        problems.extend(problems::of_local(&self.name, &local));
        problems
    }

    fn problems_of_peers(&self, topology: &Topology) -> Vec<Problem> {
        let Some(transport) = self.member_client.transport() else { return Vec::new() };
        let started = Vec::from_iter(topology.members.iter().filter(|member| member.is_started()));
        // A node ID belongs to a disk. After this member's disk was replaced, its own row can still have the old ID.
        let peers = started.iter().filter(|member| member.node() != topology.node && member.name != self.name);
        let lost = peers.filter(|peer| !transport.is_connected(peer.node()));
        let mut problems = Vec::from_iter(lost.map(|peer| problems::unreachable(&self.name, &peer.name)));
        // Even with all members running, a group may have too few voters.
        let at_best = FaultTolerance::new(topology, &started);
        problems.extend(at_best.and_then(|it| problems::of_fault_tolerance(&self.name, &it, started.len())));
        problems
    }

    fn archive(&self) -> Option<Archive> {
        self.disk.archive().as_ref().map(Archive::new)
    }

    fn is_leader(&self) -> bool {
        let topology = self.member_client.topology();
        let topology = topology.borrow();
        topology.leader == Some(topology.node)
    }

    fn keep_source_reports(&self, mut reports: Vec<source::Report>) {
        let mut kept = self.source_reports.lock();
        // A database that has not responded keeps its last backlog. Otherwise its problems would count as resolved.
        for report in reports.iter_mut().filter(|report| report.backlog.is_none()) {
            report.backlog = kept.iter().find(|old| old.name == report.name).and_then(|old| old.backlog.clone());
        }
        *kept = reports;
    }

    fn read_timers(&self, uptime: Duration) {
        let at_ms = self.now_ms();
        let others = [(COMMIT, self.commits.timings()), (LOG, self.disk.wal_sync_timer.read())];
        for (name, timings) in self.requests.timings().into_iter().chain(others) {
            self.history.lock().add(name, Reading { at_ms, uptime, timings });
        }
        self.client_commits.lock().add(uptime, committed_by_clients(&self.commits.counts()));
    }

    fn record_event(&self, text: String) {
        let event = Event { at_ms: self.now_ms(), text, members: vec![self.name.clone()] };
        let mut events = self.events.lock();
        if events.len() == EVENTS_MAX {
            events.pop_front();
        }
        events.push_back(event);
    }
}

impl Observation {
    fn new(topology: &Topology, problems: Vec<Problem>) -> Self {
        let leader = topology.members.iter().find(|member| Some(member.node()) == topology.leader);
        let started = topology.members.iter().filter(|member| member.is_started());
        Self {
            leader: leader.map(|leader| (leader.name.clone(), topology.epoch)),
            members: started.map(|member| member.name.clone()).collect(),
            problems: problems.into_iter().map(|problem| problem.text).collect(),
        }
    }

    fn changes_since(&self, before: &Self) -> Vec<String> {
        let mut texts = Vec::new();
        if let Some((name, term)) = self.leader.as_ref().filter(|_| self.leader != before.leader) {
            texts.push(format!("{name} is the leader in term {term}"));
        }
        // The first member table that a process sees is no change.
        if !before.members.is_empty() {
            texts.extend(self.members.difference(&before.members).map(|name| format!("{name} joined")));
            texts.extend(before.members.difference(&self.members).map(|name| format!("{name} was removed")));
        }
        texts.extend(self.problems.difference(&before.problems).cloned());
        texts.extend(before.problems.difference(&self.problems).map(|text| format!("Resolved: {text}")));
        texts
    }
}

const GROUPS_TIMEOUT: Duration = Duration::from_secs(2);
/// The polling interval for sources. Each poll costs a query in every database.
const SOURCES_INTERVAL: Duration = Duration::from_secs(5);
const EVENTS_MAX: usize = 100;
const RESPONSE_TIMEOUT: Duration = Duration::from_millis(700);
