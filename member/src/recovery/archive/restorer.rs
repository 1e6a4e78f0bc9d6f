//! Brings the rows of a member's groups to a cut: imports the base snapshots, and applies the entries after them.
//!
//! A restore does that once. A standby, and `triune archive verify`, then continue to later cuts.
//!
//! The manifests are read in the order of their times. A late one of an earlier leader may be among them, so entries that
//! were applied already are skipped, and those that do not connect are left for a later manifest.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use triune_storage::{Entry, OrderedStore, Table};
use triune_transport::GroupId;

use super::base::import_base;
use super::entries::get_entries;
use super::error::ArchiveError;
use super::manifest::{Base, CutKey, EntriesObject, EntryRange, GroupManifest, Manifest};
use super::objects::Archive;
use super::parallel::in_order;
use crate::error::StateError;
use crate::machine::Replay;
use crate::store::list::StoreList;
use crate::system::initial_placement::RestoreScope;

/// Opens the rows of a group, or creates empty ones.
pub type OpenRows<'a> = dyn FnMut(GroupId) -> Result<Arc<dyn OrderedStore>, StateError> + 'a;

/// The progress of one call of [`Restorer::advance`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[expect(missing_docs, reason = "each variant describes its fields")]
pub enum Progress {
    /// The bytes of the base snapshots that are imported, and their total size.
    Bases { done: u64, total: u64 },
    /// The cuts that are applied, and their total number.
    Cuts { done: u64, total: u64 },
}

/// Replays an archive into the groups of one member.
pub struct Restorer {
    archive: Archive,
    tables: BTreeSet<Table>,
    scope: RestoreScope,
    replay: Replay,
    /// The last cut that all groups have reached. After a failure, some may be further.
    reached: Option<CutKey>,
    /// The base snapshots that the manifests of the last `advance` have named, by their directories.
    passed_bases: BTreeMap<String, Base>,
}

/// The part of one group's log that a call of [`Restorer::advance`] applies.
struct Goal<'a> {
    target: &'a GroupManifest,
    /// The cuts up to this time have nothing that the group needs.
    after_ms: u64,
}

type Goals<'a> = BTreeMap<GroupId, Goal<'a>>;

/// One step of a replay, with what it has downloaded.
enum Step<'a> {
    Apply(&'a Manifest, &'a EntriesObject, Vec<Vec<Entry>>),
    Check(&'a Manifest),
}

impl Restorer {
    /// Prepares to fill empty rows.
    pub fn new(archive: Archive, stores: &StoreList, scope: RestoreScope) -> Self {
        let replay = Replay::new(stores.clone());
        Self { archive, tables: stores.state_tables(), scope, replay, reached: None, passed_bases: BTreeMap::new() }
    }

    /// Continues with rows that were flushed when an earlier restorer had [reached](Self::reached) this cut.
    #[must_use]
    pub fn resuming(self, reached: Option<CutKey>) -> Self {
        Self { reached, ..self }
    }

    /// Returns the last cut that was reached.
    pub const fn reached(&self) -> Option<CutKey> {
        self.reached
    }

    /// Lists the base snapshots from which the cuts of the last [`Self::advance`] would be restored.
    pub fn passed_bases(&self) -> impl Iterator<Item = &Base> + Clone {
        self.passed_bases.values()
    }

    /// Whether the entries since the last cut lead to `target`. If not, it needs empty rows and a new restorer.
    pub fn can_reach(&self, target: &Manifest) -> bool {
        self.reached.is_none_or(|reached| self.own_groups(target).all(|group| group.gap_ms <= reached.log_ms))
    }

    /// Whether empty rows may reach `target` without this error.
    pub fn can_avoid(error: &ArchiveError, target: &Manifest) -> bool {
        // If the clocks go back while all members are down, a late manifest can sort after a cut that has more entries.
        // Rows that follow the archive then pass their target, or miss entries. A restore from the base snapshots does
        // neither.
        matches!(error, ArchiveError::Diverged { .. })
            || error.bad_object_ms().is_some_and(|log_ms| log_ms <= target.horizon_ms())
    }

    /// Brings all groups to `target`, which is restorable. Call [`Self::flush`] to write the rows.
    ///
    /// `on_progress` can cancel the work by returning `false`.
    ///
    /// # Errors
    /// If an object is missing or corrupt, a digest differs, or the bucket or the rows fail. If the bucket has failed
    /// and a cut had been reached before, the call can be retried.
    pub fn advance(
        &mut self,
        target: &Manifest,
        open: &mut OpenRows<'_>,
        on_progress: &mut dyn FnMut(Progress) -> bool,
    ) -> Result<(), ArchiveError> {
        let mut report = |progress| if on_progress(progress) { Ok(()) } else { Err(ArchiveError::Interrupted) };
        let goals = self.open_groups(target, open, &mut report)?;
        let after_ms = goals.values().map(|goal| goal.after_ms).min().unwrap_or(0);
        let mut cuts = self.archive.cuts_after(after_ms)?;
        cuts.retain(|cut| cut.log_ms <= target.key.log_ms);

        let total = cuts.len() as u64;
        let mut done = 0;
        let mut missing = None;
        self.passed_bases.clear();
        for batch in cuts.chunks(MANIFESTS_MAX) {
            let manifests = self.read_manifests(batch)?;
            let is_missing = |cut: &CutKey| cut.log_ms > after_ms && cuts.binary_search(cut).is_err();
            missing = missing.or_else(|| manifests.iter().filter_map(|manifest| manifest.previous).find(is_missing));
            for base in manifests.iter().flat_map(|manifest| &manifest.groups).flat_map(|group| &group.base) {
                if !self.passed_bases.contains_key(&base.directory) {
                    self.passed_bases.insert(base.directory.clone(), base.clone());
                }
            }
            self.replay_cuts(&manifests, &goals, &mut || {
                done += 1;
                report(Progress::Cuts { done, total })
            })?;
        }

        if let Some((id, _)) = goals.iter().find(|(id, goal)| self.replay.index(**id) != Some(goal.target.index)) {
            return Err(match missing {
                Some(cut) => ArchiveError::Missing { key: self.archive.full(&cut.to_string()) },
                None => ArchiveError::Diverged { key: self.archive.full(&target.key.to_string()), group: id.0 },
            });
        }
        self.check_digests(target, &goals)?;
        self.reached = Some(target.key);
        Ok(())
    }

    /// Writes all changes to the rows, durably.
    ///
    /// # Errors
    /// If the rows fail.
    pub fn flush(&mut self) -> Result<(), ArchiveError> {
        Ok(self.replay.flush()?)
    }

    fn own_groups<'a>(&self, manifest: &'a Manifest) -> impl Iterator<Item = &'a GroupManifest> + use<'a> {
        let scope = self.scope;
        manifest.groups.iter().filter(move |group| scope.has(GroupId(group.group)))
    }

    /// Loads the groups that are not open yet. Empty rows get their base snapshots first.
    fn open_groups<'a>(
        &mut self,
        target: &'a Manifest,
        open: &mut OpenRows<'_>,
        report: &mut dyn FnMut(Progress) -> Result<(), ArchiveError>,
    ) -> Result<Goals<'a>, ArchiveError> {
        let total = self.own_groups(target).flat_map(|group| &group.base).map(|base| base.bytes).sum();
        let mut done = 0;
        let mut goals = Goals::new();
        for group in self.own_groups(target) {
            let id = GroupId(group.group);
            let base = group.base.as_ref().ok_or_else(|| self.archive.corrupt(&target.key.to_string(), "no base"))?;
            if self.replay.index(id).is_none() {
                let rows = open(id)?;
                // A group that was added after the last cut has its whole log in the later ones.
                if self.reached.is_none() {
                    import_base(&self.archive, base, self.tables.clone(), &*rows, |bytes| {
                        done += bytes;
                        report(Progress::Bases { done, total })
                    })?;
                }
                self.replay.open(id, rows)?;
            }
            goals.insert(id, Goal { target: group, after_ms: self.reached.map_or(base.after_ms, |cut| cut.log_ms) });
        }
        Ok(goals)
    }

    fn read_manifests(&self, cuts: &[CutKey]) -> Result<Vec<Manifest>, ArchiveError> {
        let archive = &self.archive;
        let mut manifests = Vec::new();
        let keep = |manifest: Result<_, _>| manifest.map(|manifest| manifests.push(manifest));
        in_order(archive.concurrency, cuts, |cut| archive.manifest(*cut), keep)?;
        Ok(manifests)
    }

    /// Applies the entries of these cuts, while the next objects are downloaded.
    fn replay_cuts(
        &mut self,
        manifests: &[Manifest],
        goals: &Goals<'_>,
        on_cut: &mut dyn FnMut() -> Result<(), ArchiveError>,
    ) -> Result<(), ArchiveError> {
        let mut steps = Vec::new();
        for manifest in manifests {
            let is_needed = |object: &&EntriesObject| {
                let is_new = |range: &&EntryRange| self.replay.index(GroupId(range.group)) < Some(range.last);
                object.ranges.iter().filter(is_new).any(|range| goal_in(goals, manifest, range.group).is_some())
            };
            let objects = manifest.objects.iter().filter(is_needed);
            steps.extend(objects.map(|object| Step::Apply(manifest, object, Vec::new())));
            steps.push(Step::Check(manifest));
        }

        let archive = self.archive.clone();
        in_order(
            archive.concurrency,
            steps,
            |step| step.download(&archive),
            |step| match step? {
                Step::Apply(manifest, object, entries) => {
                    for (range, entries) in object.ranges.iter().zip(entries) {
                        if let Some(goal) = goal_in(goals, manifest, range.group) {
                            self.apply(range, entries, goal.target.index)?;
                        }
                    }
                    Ok(())
                }
                Step::Check(manifest) => {
                    self.check_digests(manifest, goals)?;
                    on_cut()
                }
            },
        )
    }

    /// Applies the entries up to `index_max`, if they continue the group's log.
    fn apply(&mut self, range: &EntryRange, mut entries: Vec<Entry>, index_max: u64) -> Result<(), ArchiveError> {
        let id = GroupId(range.group);
        if self.replay.index(id).is_some_and(|index| range.first <= index + 1) {
            entries.retain(|entry| entry.position.index.0 <= index_max);
            self.replay.apply(id, entries)?;
        }
        Ok(())
    }

    /// Compares the digests of the groups that are exactly at this cut.
    fn check_digests(&self, manifest: &Manifest, goals: &Goals<'_>) -> Result<(), ArchiveError> {
        let differs = |group: &&GroupManifest| {
            let id = GroupId(group.group);
            let is_same_log = goals.get(&id).is_some_and(|goal| goal.continues(manifest, group));
            is_same_log && self.replay.index(id) == Some(group.index) && self.replay.digest(id) != Some(group.digest)
        };
        match manifest.groups.iter().find(differs) {
            Some(group) => {
                Err(ArchiveError::Diverged { key: self.archive.full(&manifest.key.to_string()), group: group.group })
            }
            None => Ok(()),
        }
    }
}

impl std::fmt::Debug for Restorer {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Restorer").field("reached", &self.reached).finish_non_exhaustive()
    }
}

impl Goal<'_> {
    /// Whether the group's entries in this manifest belong to the same log as the target's. Before a gap they may not.
    fn continues(&self, manifest: &Manifest, group: &GroupManifest) -> bool {
        manifest.key.log_ms >= self.after_ms && group.recovered_at == self.target.recovered_at
    }
}

impl Step<'_> {
    fn download(self, archive: &Archive) -> Result<Self, ArchiveError> {
        match self {
            Self::Apply(manifest, object, _) => Ok(Self::Apply(manifest, object, get_entries(archive, object)?)),
            Self::Check(_) => Ok(self),
        }
    }
}

/// Returns the goal of a group, if this manifest can have entries for it.
fn goal_in<'a>(goals: &'a Goals<'a>, manifest: &Manifest, group: u32) -> Option<&'a Goal<'a>> {
    let listed = manifest.group(GroupId(group))?;
    goals.get(&GroupId(group)).filter(|goal| goal.continues(manifest, listed))
}

/// How many manifests are in memory at a time.
const MANIFESTS_MAX: usize = 256;
