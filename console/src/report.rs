//! A member's status report. It is sent as JSON for compatibility between versions.

use std::collections::{BTreeMap, VecDeque};
use std::fmt;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use triune_cache::internal::service::Survey;

use crate::archive::Archive;
use crate::commits::CommitCounts;
use crate::settings::SharedSettings;

#[derive(Clone, Debug, Default, Deserialize, Serialize)]
#[serde(default)]
pub(crate) struct Report {
    pub(crate) cluster_name: String,
    /// Where a browser reaches the member's console, if it serves one.
    pub(crate) console_url: Option<String>,
    pub(crate) role: Role,
    /// For each group that the member hosts, the last index that is known to be committed, and the last one applied.
    pub(crate) group_positions: BTreeMap<u32, (u64, u64)>,
    pub(crate) groups_led: u64,
    /// The resident memory of the process.
    pub(crate) memory_bytes: Option<u64>,
    /// `None` until the member has measured its data directory.
    pub(crate) disk_used_bytes: Option<u64>,
    pub(crate) disk_free_bytes: u64,
    /// `None` if the member has no archive.
    pub(crate) archive: Option<Archive>,
    pub(crate) problems: Vec<Problem>,
    pub(crate) settings: SharedSettings,
    pub(crate) events: VecDeque<Event>,
    pub(crate) series: Series,
    pub(crate) commits: Vec<CommitCounts>,
    /// The recent rate of committed cross-store transactions, without those of SQL sources.
    pub(crate) client_commits_per_s: f64,
    /// Whether the member has a `--source`.
    pub(crate) has_sources: bool,
    /// Empty unless the member leads group 0, or did so a few seconds ago.
    pub(crate) sources: Vec<Source>,
    pub(crate) source_lags: Lags,
    pub(crate) cache_hits: u64,
    pub(crate) cache_misses: u64,
    /// `None` if the member's replicas do not respond.
    pub(crate) cache: Option<Survey>,
    pub(crate) uptime_ms: u64,
}

impl Report {
    /// Returns the last index of the group that is known to be committed, if the member hosts it.
    pub(crate) fn commit(&self, group: u32) -> Option<u64> {
        self.group_positions.get(&group).map(|(commit, _)| *commit)
    }
}

/// The points of each port, of [`COMMIT`] and of the [`LOG`], oldest first.
pub(crate) type Series = BTreeMap<String, VecDeque<Point>>;

/// A member's role in group 0, which has the member table.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Deserialize, Serialize)]
#[serde(rename_all = "lowercase")]
#[non_exhaustive]
pub enum Role {
    /// Orders the writes.
    Leader,
    /// Votes, and follows the leader's log.
    Follower,
    /// Asks for votes.
    Candidate,
    /// Replicates the log, but does not vote.
    Learner,
    /// The member was added, but its process has never joined.
    Unstarted,
    /// The member has not responded within a second.
    Unreachable,
    /// The member's process responds, but its replicas do not.
    #[default]
    #[serde(other)]
    Unknown,
}

/// A condition that needs an operator's attention.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize, Serialize)]
pub struct Problem {
    /// The [name](crate::Alert::name) of its Prometheus alert, and of its section in the runbook.
    pub alert: String,
    /// Whether members can be restarted while it lasts.
    pub restart: Restart,
    /// What is wrong. It stays the same as long as the problem lasts.
    pub text: String,
    /// The consequence, and what to do.
    pub advice: String,
    /// The names of the members that report it.
    pub members: Vec<String>,
}

/// What a [`Problem`] means for the restart of any one member.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Deserialize, Serialize)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum Restart {
    /// The problem is a warning, and a restart may even cure it.
    Safe,
    /// One member does not count towards a quorum. In a [`Cluster`](crate::Cluster), this has become one of the others,
    /// depending on whether the remaining members tolerate another loss.
    IfTolerated,
    /// A group could lose its quorum, or the member could fail to start.
    #[serde(other)]
    Unsafe,
}

/// An election, a change of members, or the beginning or end of a [`Problem`].
#[derive(Clone, Debug, PartialEq, Eq, Deserialize, Serialize)]
pub struct Event {
    /// When it was noticed, as Unix time in ms. That may be two seconds late.
    pub at_ms: u64,
    /// One sentence, without a full stop.
    pub text: String,
    /// The names of the members that noticed it.
    pub members: Vec<String>,
}

/// One SQL source at the leader's last check.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
#[serde(default)]
pub struct Source {
    /// The source's name in the settings.
    pub name: String,
    /// One of [`triune_txn::source::Report::STATES`].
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

/// The operations of up to 20 seconds.
#[derive(Clone, Copy, Debug, PartialEq, Deserialize, Serialize)]
pub struct Point {
    /// The end of the interval, as Unix time in ms.
    pub at_ms: u64,
    /// Operations per second.
    pub rate: f32,
    /// The mean duration of an operation. `None` if there were none.
    pub mean_ms: Option<f32>,
    /// The median latency.
    pub p50_ms: Option<f32>,
    /// The 99th percentile latency.
    pub p99_ms: Option<f32>,
}

impl fmt::Display for Role {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&format!("{self:?}").to_lowercase())
    }
}

/// The name of the series of syncs.
pub(crate) const LOG: &str = "log";
/// The name of the series of cross-store transactions.
pub(crate) const COMMIT: &str = "commit";
/// The retention of the time series.
pub(crate) const HISTORY_MS: u64 = 3_600_000;
/// The time between two points.
pub(crate) const SLOT_MS: u64 = 20_000;
/// How often a member updates its latest point.
pub(crate) const SAMPLE_INTERVAL: Duration = Duration::from_secs(2);
