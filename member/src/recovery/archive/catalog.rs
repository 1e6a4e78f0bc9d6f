//! The contents of a bucket: which clusters have written to it, and which times can be restored.

use std::sync::Arc;

use triune_storage::bucket::ObjectStore;
use triune_transport::ClusterId;

use super::error::{ArchiveError, WallTime};
use super::manifest::{CutKey, Manifest};
use super::objects::Archive;

/// One cluster's history in a bucket. A restored or promoted cluster begins a new one, so none overwrites another.
#[derive(Clone, Debug)]
pub struct Timeline {
    /// Reads the cluster's objects.
    pub archive: Archive,
    /// The cluster's last cut.
    pub newest: CutKey,
    /// The cluster that this one was restored from, if any. It is unknown if the last manifest is corrupt.
    pub parent: Option<ClusterId>,
}

impl Timeline {
    /// Lists the clusters that have a cut in the bucket. The one with the newest cut comes last.
    ///
    /// # Errors
    /// If the bucket fails.
    pub fn list(store: &Arc<dyn ObjectStore>) -> Result<Vec<Self>, ArchiveError> {
        let directories = store.directories("");
        let directories =
            directories.map_err(|error| ArchiveError::Bucket { key: "/".into(), cause: error.to_string() })?;
        let mut timelines = Vec::new();
        for cluster in directories.iter().filter_map(|directory| Archive::cluster_of(directory)) {
            let archive = Archive::new(Arc::clone(store), cluster);
            let Some(newest) = archive.newest_cut(|_| true)? else { continue };
            let parent = match archive.manifest(newest) {
                Ok(manifest) => (manifest.parent != 0).then_some(ClusterId(manifest.parent)),
                Err(error @ ArchiveError::Bucket { .. }) => return Err(error),
                Err(_) => None,
            };
            timelines.push(Self { archive, newest, parent });
        }
        timelines.sort_by_key(|timeline| timeline.newest.wall_time_ms);
        Ok(timelines)
    }
}

/// The cuts of one cluster that have not expired.
#[derive(Clone, Debug)]
pub struct Catalog {
    cuts: Vec<CutKey>,
}

/// A recovery window: a period in which every second can be restored. There is a gap between two spans.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Span {
    /// The earliest cut that can be restored.
    pub first: CutKey,
    /// The latest.
    pub last: CutKey,
}

impl Catalog {
    /// Lists all cuts. A server needs one request for a thousand.
    ///
    /// # Errors
    /// If the bucket fails.
    pub fn read(archive: &Archive) -> Result<Self, ArchiveError> {
        Ok(Self { cuts: archive.cuts_after(archive.start_ms()?.saturating_sub(1))? })
    }

    /// Returns the cuts in order, also those that cannot be restored.
    pub fn cuts(&self) -> &[CutKey] {
        &self.cuts
    }

    /// Lists the spans in order, from the keys alone.
    pub fn spans(&self) -> Vec<Span> {
        let mut spans = Vec::<Span>::new();
        for cut in self.restorable() {
            match spans.last_mut() {
                // A late manifest of an earlier leader can claim an older span.
                Some(span) if cut.since_ms <= span.last.log_ms => span.last = cut,
                _ => spans.push(Span { first: cut, last: cut }),
            }
        }
        spans
    }

    /// Like [`Self::spans`], without the times whose oldest objects are missing, as after a lifecycle rule.
    /// It [checks](Archive::still_has) the ends of each span. Only a replay finds every missing object.
    ///
    /// # Errors
    /// If the bucket fails.
    pub fn checked_spans(&self, archive: &Archive) -> Result<Vec<Span>, ArchiveError> {
        let mut spans = Vec::new();
        for Span { first, last } in self.spans() {
            let cuts = self.restorable().filter(|cut| (first..=last).contains(cut));
            match (is_intact(archive, first)?, is_intact(archive, last)?) {
                (true, true) => spans.push(Span { first, last }),
                (true, false) => spans.push(Span { first, last: last_intact(archive, first, &Vec::from_iter(cuts))? }),
                (false, true) => {
                    spans.push(Span { first: last_intact(archive, last, &Vec::from_iter(cuts.rev()))?, last });
                }
                (false, false) => {}
            }
        }
        Ok(spans)
    }

    /// Returns the newest cut that can be restored, and precedes this log time.
    pub fn last_before(&self, log_ms: u64) -> Option<CutKey> {
        self.restorable().rfind(|cut| cut.log_ms < log_ms)
    }

    /// Reads the manifest of the last cut up to the time `at`, or of the newest that can be restored.
    ///
    /// # Errors
    /// If that time cannot be restored, or its manifest is missing or corrupt.
    pub fn target(&self, archive: &Archive, at: Option<WallTime>) -> Result<Manifest, ArchiveError> {
        let cut = match at {
            Some(at) => self.cut_at(at)?,
            None => self.last_before(u64::MAX).ok_or_else(nothing_yet)?,
        };
        // The time belongs to a later cut if that is missing. Only the one after it can tell.
        if let Some(next) = self.cuts.iter().find(|next| next.log_ms > cut.log_ms)
            && let Ok(Manifest { previous: Some(previous), .. }) = archive.manifest(*next)
            && previous.log_ms > cut.log_ms
            && at.is_none_or(|at| cut.wall_time_ms < at.0)
        {
            return Err(ArchiveError::Missing { key: archive.full(&previous.to_string()) });
        }
        archive.manifest(cut)
    }

    pub(super) fn cut_at(&self, at: WallTime) -> Result<CutKey, ArchiveError> {
        let spans = self.spans();
        let (Some(oldest), Some(newest)) = (spans.first(), spans.last()) else { return Err(nothing_yet()) };
        let is_inside =
            |span: &&Span| (span.first.wall_time_ms..=span.last.wall_time_ms + CUT_AGE_MS_MAX).contains(&at.0);
        if let Some(span) = spans.iter().rfind(is_inside) {
            let cut = self.restorable().rfind(|cut| cut.log_ms <= span.last.log_ms && cut.wall_time_ms <= at.0);
            return Ok(cut.unwrap_or(span.first));
        }

        let before =
            spans.iter().rfind(|span| span.last.wall_time_ms < at.0).map(|span| WallTime(span.last.wall_time_ms));
        let after =
            spans.iter().find(|span| span.first.wall_time_ms > at.0).map(|span| WallTime(span.first.wall_time_ms));
        Err(ArchiveError::Unavailable(match (before, after) {
            (Some(before), Some(after)) => format!("{at} is in a gap; the nearest times are {before} and {after}"),
            (None, _) => format!("{at} is too early; the archive begins at {}", WallTime(oldest.first.wall_time_ms)),
            (_, None) => format!(
                "{at} is too late; the archive ends at {}, which for an idle cluster is its last write. Use that time, \
                 or leave out --at",
                WallTime(newest.last.wall_time_ms)
            ),
        }))
    }

    fn restorable(&self) -> impl DoubleEndedIterator<Item = CutKey> {
        self.cuts.iter().copied().filter(|cut| cut.is_restorable())
    }
}

fn is_intact(archive: &Archive, cut: CutKey) -> Result<bool, ArchiveError> {
    archive.intact_manifest(cut)?.map_or(Ok(false), |manifest| archive.still_has(&manifest))
}

/// Bisects `cuts`, which begin with the `intact` one, for the last before the damage.
fn last_intact(archive: &Archive, mut intact: CutKey, mut cuts: &[CutKey]) -> Result<CutKey, ArchiveError> {
    while let (before, [middle, after @ ..]) = cuts.split_at(cuts.len() / 2) {
        if is_intact(archive, *middle)? {
            intact = *middle;
            cuts = after;
        } else {
            cuts = before;
        }
    }
    Ok(intact)
}

fn nothing_yet() -> ArchiveError {
    ArchiveError::Unavailable("nothing can be restored yet, because the first base snapshots are not complete".into())
}

/// A cut covers times up to this long after it, even if no cut follows.
const CUT_AGE_MS_MAX: u64 = 2_000;
