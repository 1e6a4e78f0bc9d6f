//! Which of the clusters at a URL is the current one: the one that a restore, a standby and a promotion use.
//!
//! ```text
//! never current ─ the first at its URL, a promoted standby, or `make_current` ─▶ current ◀─▶ former
//! ```
//! Each change adds an empty object `current/NUMBER-WALL_MS-cluster-ID`, and the last key counts. So one listing reads
//! the whole history, and an upload that arrives late cannot undo a later change.
//!
//! 1. Every cluster archives into its own directory, whether it is current or not.
//! 2. A cluster that never was current, such as a drill, has no effect on the others, and they do not delete it.
//! 3. A former cluster renews its object `running` for as long as it runs, because an idle one takes no cuts.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;

use bytes::Bytes;
use triune_storage::bucket::ObjectStore;
use triune_transport::ClusterId;

use super::catalog::{Catalog, Timeline};
use super::error::{ArchiveError, WallTime};
use super::objects::Archive;

/// The clusters that have been current at a URL, in order.
pub struct Succession {
    store: Arc<dyn ObjectStore>,
    changes: Vec<Change>,
}

/// The fields of one key.
#[derive(Clone, Copy, Debug)]
struct Change {
    number: u64,
    at: WallTime,
    cluster: ClusterId,
}

/// How a running cluster relates to the others at its URL.
#[derive(Clone, Copy, PartialEq, Eq, prost::Message)]
pub struct ClusterRole {
    /// The ID of this cluster.
    #[prost(fixed64, tag = "1")]
    pub own: u64,
    /// The ID of the current cluster, if the URL has one.
    #[prost(fixed64, optional, tag = "2")]
    pub current: Option<u64>,
    /// Whether this cluster was current, and has been replaced.
    #[prost(bool, tag = "3")]
    pub is_former: bool,
    /// If this cluster is current, a former one that has run in the last three minutes.
    #[prost(fixed64, optional, tag = "4")]
    pub running_former: Option<u64>,
}

impl Succession {
    /// Reads the history. That takes one listing.
    ///
    /// # Errors
    /// If the bucket fails.
    pub fn read(store: &Arc<dyn ObjectStore>) -> Result<Self, ArchiveError> {
        let keys = store.list(CURRENT, "");
        let keys = keys.map_err(|error| ArchiveError::Bucket { key: CURRENT.into(), cause: error.to_string() })?;
        let changes = Vec::from_iter(keys.iter().filter_map(|key| Change::parse(key)));
        Ok(Self { store: Arc::clone(store), changes })
    }

    /// Returns `None` if the URL has no record.
    pub fn current(&self) -> Option<ClusterId> {
        self.changes.last().map(|change| change.cluster)
    }

    /// Returns the cluster that the current one has replaced.
    pub fn previous(&self) -> Option<ClusterId> {
        self.changes.iter().map(|change| change.cluster).rfind(|cluster| Some(*cluster) != self.current())
    }

    /// Lists the former clusters, each with the time at which it was last replaced.
    pub fn former(&self) -> BTreeMap<ClusterId, WallTime> {
        let mut former = BTreeMap::new();
        for (change, next) in self.changes.iter().zip(self.changes.iter().skip(1)) {
            former.insert(change.cluster, next.at);
            former.remove(&next.cluster);
        }
        former
    }

    /// Returns the current cluster, if `cluster` is a former one.
    pub fn replacement_of(&self, cluster: ClusterId) -> Option<ClusterId> {
        self.current().filter(|_| self.former().contains_key(&cluster))
    }

    /// Opens the archive of the current cluster, or of the one that served at the time `at`.
    ///
    /// # Errors
    /// If the bucket fails, and [`ArchiveError::Unavailable`] if no cluster is current.
    pub fn choose(&self, at: Option<WallTime>) -> Result<Archive, ArchiveError> {
        let Some(current) = self.current() else {
            let timelines = Timeline::list(&self.store)?;
            for timeline in &timelines {
                timeline.archive.check_format()?;
            }
            let advice = if timelines.is_empty() { NO_ARCHIVE } else { NO_CURRENT };
            return Err(ArchiveError::Unavailable(advice.into()));
        };
        let Some(at) = at else { return Ok(self.archive(current)) };
        let position = self.changes.iter().rposition(|change| change.at <= at).unwrap_or(0);
        let Some([then, next, ..]) = self.changes.get(position..) else { return Ok(self.archive(current)) };

        // A restored cluster already serves for a while before the operator makes it current.
        let has_time = |cluster| Catalog::read(&self.archive(cluster)).map(|catalog| catalog.cut_at(at).is_ok());
        let is_next = has_time(next.cluster)? && !has_time(then.cluster)?;
        Ok(self.archive(if is_next { next.cluster } else { then.cluster }))
    }

    /// Records that `cluster` is current from `now` on, unless the record says so already.
    ///
    /// # Errors
    /// If the bucket fails. The change may then be recorded or not.
    pub fn make_current(&mut self, cluster: ClusterId, now: WallTime) -> Result<(), ArchiveError> {
        let last = self.changes.last();
        if last.is_some_and(|last| last.cluster == cluster) {
            return Ok(());
        }
        let number = last.map_or(1, |last| last.number.saturating_add(1));
        let key = format!("{CURRENT}{number:010}-{:014}-{}", now.0, self.archive(cluster).directory());
        let published = self.store.publish(&key, Bytes::new());
        published.map_err(|error| ArchiveError::Bucket { key, cause: error.to_string() })?;
        self.changes.push(Change { number, at: now, cluster });
        Ok(())
    }

    pub(super) fn archive(&self, cluster: ClusterId) -> Archive {
        Archive::new(Arc::clone(&self.store), cluster)
    }

    /// Makes the changes that need no operator, on behalf of the running cluster `own`.
    fn advance(&mut self, own: ClusterId, now: WallTime) -> Result<(), ArchiveError> {
        let Some(current) = self.current() else { return self.make_current(own, now) };
        if current != own && self.archive(current).successor()? == Some(own) {
            self.make_current(own, now)?;
        }
        Ok(())
    }

    fn find_running_former(&self, now: WallTime) -> Result<Option<ClusterId>, ArchiveError> {
        for (cluster, replaced_at) in self.former() {
            let running_at = self.archive(cluster).running_at()?;
            if running_at >= replaced_at && now.0.saturating_sub(running_at.0) < RUNNING_MS_MAX {
                return Ok(Some(cluster));
            }
        }
        Ok(None)
    }
}

impl fmt::Debug for Succession {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Succession").field("changes", &self.changes).finish_non_exhaustive()
    }
}

impl Change {
    fn parse(key: &str) -> Option<Self> {
        let mut fields = key.strip_prefix(CURRENT)?.splitn(3, '-');
        Some(Self {
            number: fields.next()?.parse().ok()?,
            at: WallTime(fields.next()?.parse().ok()?),
            cluster: Archive::cluster_of(fields.next()?)?,
        })
    }
}

impl ClusterRole {
    /// Whether restores and standbys use this cluster.
    pub fn is_current(self) -> bool {
        self.current == Some(self.own)
    }
}

impl Archive {
    /// Does a running cluster's part in the succession. Call it before the first cut, and then several times a minute.
    pub(crate) fn review_role(&self, now: WallTime) -> Result<ClusterRole, ArchiveError> {
        let own = self.cluster();
        let mut succession = Succession::read(self.store())?;
        succession.advance(own, now)?;
        let replaced_at = succession.former().remove(&own);
        if let Some(replaced_at) = replaced_at {
            self.renew_running(replaced_at, now)?;
        }
        let current = succession.current();
        let running_former = if current == Some(own) { succession.find_running_former(now)? } else { None };
        Ok(ClusterRole {
            own: own.0,
            current: current.map(|cluster| cluster.0),
            is_former: replaced_at.is_some(),
            running_former: running_former.map(|cluster| cluster.0),
        })
    }

    /// Returns when this cluster last ran as a former one, or the time 0.
    pub(super) fn running_at(&self) -> Result<WallTime, ArchiveError> {
        match self.find_message(RUNNING) {
            // A cluster that runs replaces the object. One that does not must not stop the current cluster's cuts.
            Err(ArchiveError::Corrupt { .. } | ArchiveError::Older { .. }) => Ok(WallTime(0)),
            found => Ok(WallTime(found?.unwrap_or(0))),
        }
    }

    /// Returns the standby that has taken over. A corrupt `end` must not stop the cuts of a cluster that is restored.
    fn successor(&self) -> Result<Option<ClusterId>, ArchiveError> {
        match self.end() {
            Err(ArchiveError::Corrupt { .. } | ArchiveError::Older { .. }) => Ok(None),
            found => Ok(found?.map(|end| end.successor())),
        }
    }

    fn renew_running(&self, replaced_at: WallTime, now: WallTime) -> Result<(), ArchiveError> {
        let is_recent = |time: WallTime| now.0.saturating_sub(time.0) < RENEWAL_MS;
        // After a promotion, the old members need a few seconds to stop. They serve no clients meanwhile.
        let is_stopping = is_recent(replaced_at) && self.successor()?.is_some();
        if is_stopping || is_recent(self.running_at()?) {
            return Ok(());
        }
        self.put_message(RUNNING, &now.max(replaced_at).0)
    }
}

const CURRENT: &str = "current/";
const RUNNING: &str = "running";
const RENEWAL_MS: u64 = 60_000;
/// A former cluster counts as running for this long after a renewal. It includes a margin for clock skew.
pub(super) const RUNNING_MS_MAX: u64 = 3 * RENEWAL_MS;

const NO_ARCHIVE: &str = "there is no archive; check the URL, and that the members have --archive";
const NO_CURRENT: &str = "no cluster at this URL is recorded as current; see `triune archive list`. \
                          Run `triune archive make-current`, or add a cluster's directory to the URL";
