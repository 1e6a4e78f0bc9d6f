//! The decisions of the member that writes the manifests: which entries a cut needs, where a gap is, and when a base
//! snapshot is due.
//!
//! ```text
//! cut ─ `wanted` ─ the leaders upload entries ─ `manifest` ─ upload ─ `on_put`
//!                                               ▲
//!       `due_base` ─ a leader uploads a base ─ `on_base`
//! ```
//! A chain lasts for one term of group 0's leader. It must begin with the newest manifest, read in that term, and only
//! one cut is in progress at a time. So at most one late manifest of an earlier leader can appear concurrently.

use std::collections::BTreeMap;

use triune_transport::GroupId;

use super::base::BaseRequest;
use super::manifest::{Base, CutKey, EntriesObject, EntryRange, Gap, GroupManifest, Manifest};
use crate::format::cut::{Cut, CutPoint};
use crate::format::time::Time;

/// The operator's settings.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ChainSettings {
    /// The shortest time between two base snapshots of a group that has no gap.
    pub base_interval_ms: u64,
    /// See [`Manifest::lag_ms_max`].
    pub lag_ms_max: u64,
}

/// The tail of an archive, as its writer knows it.
#[derive(Clone, Debug)]
pub struct Chain {
    settings: ChainSettings,
    last: Option<Manifest>,
    /// The last log time at which the logs are known to have ended as in `last`.
    current_at_ms: u64,
    /// The complete base snapshots that no manifest names yet.
    new_bases: BTreeMap<GroupId, Base>,
    /// An object that later cuts would need is lost.
    is_broken: bool,
}

impl Chain {
    /// Continues after the manifest `last`. `current_at_ms` is the last log time at which an earlier leader has found the
    /// archive up to date, or 0. Without it, the idle time before a change of leader would look like a gap.
    pub fn new(settings: ChainSettings, last: Option<Manifest>, current_at_ms: u64) -> Self {
        let current_at_ms = last.as_ref().map_or(0, |last| last.key.log_ms.max(current_at_ms));
        Self { settings, last, current_at_ms, new_bases: BTreeMap::new(), is_broken: false }
    }

    /// Returns the newest manifest.
    pub const fn last(&self) -> Option<&Manifest> {
        self.last.as_ref()
    }

    /// Returns the last log time at which the archive had all entries, or 0.
    pub const fn current_at_ms(&self) -> u64 {
        self.current_at_ms
    }

    /// Returns the last archived entry of each group.
    pub fn indexes(&self) -> BTreeMap<GroupId, u64> {
        self.last.iter().flat_map(|last| &last.groups).map(|group| (GroupId(group.group), group.index)).collect()
    }

    /// Returns the argument of [`Call::Cut`](crate::api::Call::Cut). A new base snapshot needs a manifest even in an
    /// idle cluster.
    pub fn unless_at(&self) -> BTreeMap<GroupId, u64> {
        if self.new_bases.is_empty() && !self.is_broken { self.indexes() } else { BTreeMap::new() }
    }

    /// Records that the logs still ended at the last cut at this time.
    pub fn on_unchanged(&mut self, time: Time) {
        self.current_at_ms = self.current_at_ms.max(time.log_ms);
    }

    /// Records that the bucket has lost an object. The next cut has a gap in all groups, which then get new base
    /// snapshots.
    pub const fn on_object_lost(&mut self) {
        self.is_broken = true;
    }

    /// Returns the log time under which a cut is archived. Two leaders' clocks can differ by a message delay.
    pub fn log_ms_of(&self, cut: &Cut) -> u64 {
        cut.time.log_ms.max(self.last.as_ref().map_or(0, |last| last.key.log_ms) + 1)
    }

    /// Lists the entries between the last cut and this one.
    pub fn wanted(&self, cut: &Cut) -> Vec<EntryRange> {
        let range = |point: &CutPoint| {
            let first = self.archived_index(point)? + 1;
            (first <= point.index).then_some(EntryRange { group: point.group, first, last: point.index, bytes: 0 })
        };
        cut.points.values().filter_map(range).collect()
    }

    /// Creates the manifest of a cut. Each group whose wanted entries are not all in `objects` has a gap.
    pub fn manifest(&self, cut: &Cut, objects: Vec<EntriesObject>) -> Manifest {
        let log_ms = self.log_ms_of(cut);
        let lacking = remaining(self.wanted(cut), &objects);
        let mut bytes = BTreeMap::<u32, u64>::new();
        for range in objects.iter().flat_map(|object| &object.ranges) {
            *bytes.entry(range.group).or_default() += range.bytes;
        }
        // An old base snapshot of a quiet group also keeps the other groups' entries in the bucket, so it bears a share
        // of them.
        let weight_min = (bytes.values().sum::<u64>() / cut.points.len().max(1) as u64).max(CUT_WEIGHT_MIN);
        let group = |point: &CutPoint| {
            let has_gap = self.archived_index(point).is_none() || lacking.iter().any(|it| it.group == point.group);
            let weight = bytes.get(&point.group).map_or(weight_min, |own| weight_min.max(*own));
            self.group_manifest(cut, point, (!has_gap).then_some(weight))
        };

        let last = self.last.as_ref();
        let mut manifest = Manifest {
            key: CutKey { log_ms, wall_time_ms: cut.time.wall_time_ms(), since_ms: 0 },
            previous: last.map(|last| last.key),
            groups: cut.points.values().map(group).collect(),
            objects,
            version: cut.version.0.into(),
            // A member that has joined a recovered cluster may not know its parent.
            parent: last.map(|last| last.parent).filter(|parent| *parent != 0).unwrap_or(cut.parent),
            lag_ms_max: self.settings.lag_ms_max,
            last_gap: last.and_then(|last| last.last_gap),
            gaps: last.map_or(0, |last| last.gaps),
            retention_ms: 0,
            recipients_crc: crc32c::crc32c(cut.recipients.as_bytes()),
        };
        self.record_span(&mut manifest);
        manifest
    }

    /// Records that the manifest is in the bucket.
    pub fn on_put(&mut self, manifest: Manifest) {
        self.new_bases.retain(|id, base| {
            manifest.group(*id).is_some_and(|group| group.gap_ms <= base.after_ms && group.index < base.index)
        });
        self.is_broken &= manifest.groups.iter().any(|group| group.gap_ms != manifest.key.log_ms);
        self.current_at_ms = manifest.key.log_ms;
        self.last = Some(manifest);
    }

    /// Returns the most urgent base snapshot, if one is due.
    pub fn due_base(&self) -> Option<BaseRequest> {
        let last = self.last.as_ref()?;
        let is_due = |group: &&GroupManifest| {
            let Some(base) = &group.base else { return true };
            let is_old = last.key.log_ms.saturating_sub(base.after_ms) >= self.settings.base_interval_ms;
            // A later release may no longer read the formats of the version before. And an idle group would stay in
            // plaintext, or readable with a retired key, for good.
            let is_outdated = base.version < last.version || base.recipients_crc != last.recipients_crc;
            (is_old && group.weight > base.bytes) || is_outdated
        };
        let candidates = last.groups.iter().filter(|group| !self.new_bases.contains_key(&GroupId(group.group)));
        let group = candidates.filter(is_due).min_by_key(|group| group.base.as_ref().map(|base| base.after_ms))?;
        Some(BaseRequest {
            group: group.group,
            index_min: group.index,
            after_ms: last.key.log_ms,
            version: last.version,
        })
    }

    /// Records that a base snapshot is complete. The first cut that reaches its index names it.
    pub fn on_base(&mut self, group: GroupId, base: Base) {
        self.new_bases.insert(group, base);
    }

    /// Returns how far a group's log is archived. `None` if it cannot continue there, as when the log has gone back.
    fn archived_index(&self, point: &CutPoint) -> Option<u64> {
        match self.last_of(point) {
            _ if self.is_broken => None,
            Some(last) => (last.recovered_at == point.recovered_at && last.index <= point.index).then_some(last.index),
            None => Some(0),
        }
    }

    fn last_of(&self, point: &CutPoint) -> Option<&GroupManifest> {
        self.last.as_ref()?.group(GroupId(point.group))
    }

    /// `weight` is what this cut adds for the group, or `None` if it has a gap.
    fn group_manifest(&self, cut: &Cut, point: &CutPoint, weight: Option<u64>) -> GroupManifest {
        let log_ms = self.log_ms_of(cut);
        let CutPoint { group, index, digest, is_fenced, fence_attempt, recovered_at, .. } = *point;
        let mut next =
            GroupManifest { group, index, digest, is_fenced, fence_attempt, recovered_at, ..GroupManifest::default() };
        match (weight, self.last_of(point)) {
            (None, _) => next.gap_ms = log_ms,
            (Some(weight), Some(last)) => {
                next.base.clone_from(&last.base);
                next.gap_ms = last.gap_ms;
                next.weight = last.weight + weight;
            }
            // This cut has the group's log from its first entry on.
            (Some(weight), None) => {
                let version = crate::ClusterVersion::NEWEST.0.into();
                let empty = Base { after_ms: log_ms - 1, version, ..Base::default() };
                next.base = Some(empty.with_recipients(&cut.recipients));
                next.weight = weight;
            }
        }

        let is_usable = |base: &&Base| next.gap_ms <= base.after_ms && base.index <= index;
        if let Some(base) = self.new_bases.get(&GroupId(group)).filter(is_usable) {
            next.base = Some(base.clone());
            next.weight = 0;
        }
        // An idle group needs none of the cuts so far. It gets no new base snapshot, and still lets them be deleted.
        if let Some(base) = next.base.as_mut().filter(|base| base.index == index) {
            base.after_ms = log_ms;
            next.weight = 0;
        }
        next
    }

    /// Sets since when every second can be restored, and records the beginning or the end of a gap.
    fn record_span(&self, manifest: &mut Manifest) {
        let CutKey { log_ms, wall_time_ms, .. } = manifest.key;
        let is_restorable = manifest.groups.iter().all(|group| group.base.is_some());
        if let Some(previous) = manifest.previous.filter(|previous| previous.is_restorable()) {
            if is_restorable && log_ms.saturating_sub(self.current_at_ms) <= PAUSE_MS_MAX {
                manifest.key.since_ms = previous.since_ms;
                return;
            }
            let from_wall_time_ms = previous.wall_time_ms + (self.current_at_ms - previous.log_ms);
            manifest.last_gap = Some(Gap { from_wall_time_ms, to_wall_time_ms: None });
            manifest.gaps += 1;
        }
        if is_restorable {
            manifest.key.since_ms = log_ms;
            if let Some(gap) = &mut manifest.last_gap {
                gap.to_wall_time_ms.get_or_insert(wall_time_ms);
            }
        }
    }
}

/// Returns what is left of the `wanted` ranges after `objects`, which have the beginnings of some.
pub fn remaining(wanted: Vec<EntryRange>, objects: &[EntriesObject]) -> Vec<EntryRange> {
    let mut wanted = BTreeMap::from_iter(wanted.into_iter().map(|range| (range.group, range)));
    for found in objects.iter().flat_map(|object| &object.ranges) {
        if let Some(range) = wanted.get_mut(&found.group).filter(|range| found.first <= range.first) {
            range.first = range.first.max(found.last + 1);
        }
    }
    wanted.into_values().filter(|range| range.first <= range.last).collect()
}

/// A restore needs a request for each cut, which takes as long as reading this many bytes.
const CUT_WEIGHT_MIN: u64 = 256 << 10;
/// A longer time without a cut counts as a gap. An election does not.
const PAUSE_MS_MAX: u64 = 10_000;

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ids::FIRST_DATA_GROUP;

    const GROUP: GroupId = GroupId(0);

    fn at(index: u64) -> CutPoint {
        CutPoint { index, ..CutPoint::default() }
    }

    /// Returns a chain with one cut, which has the entries up to 10.
    fn chain() -> Chain {
        let mut chain = Chain::new(ChainSettings { base_interval_ms: 5_000, lag_ms_max: 0 }, None, 0);
        put_cut(&mut chain, 1_000, &[at(10)]);
        chain
    }

    /// Adds a cut for which all wanted entries were uploaded.
    fn put_cut(chain: &mut Chain, log_ms: u64, points: &[CutPoint]) -> Manifest {
        let points = points.iter().map(|point| (GroupId(point.group), *point)).collect();
        let cut = Cut { time: Time { log_ms, wall_offset_ms: 0 }, points, ..Cut::default() };
        let manifest = chain.manifest(&cut, vec![EntriesObject { key: String::new(), ranges: chain.wanted(&cut) }]);
        chain.on_put(manifest.clone());
        manifest
    }

    #[test]
    fn a_manifest_records_each_group_and_is_final_when_all_are_fenced() {
        let mut chain = chain();
        let fenced = CutPoint { group: FIRST_DATA_GROUP.0, digest: 7, is_fenced: true, recovered_at: 3, ..at(20) };
        let mut points = [at(10), fenced, CutPoint { group: FIRST_DATA_GROUP.0 + 1, ..fenced }];
        let manifest = put_cut(&mut chain, 2_000, &points);
        let group = manifest.group(FIRST_DATA_GROUP).unwrap();
        assert_eq!([group.index, group.digest, group.recovered_at], [20, 7, 3]);
        assert!(!manifest.is_final(0));
        points[0].is_fenced = true;
        assert!(put_cut(&mut chain, 3_000, &points).is_final(0));
        points[0].fence_attempt = 1;
        assert!(!put_cut(&mut chain, 4_000, &points).is_final(1), "the other fences may be lifted");
    }

    #[test]
    fn a_cut_sorts_after_the_last_one_even_if_the_clock_is_behind() {
        assert_eq!(put_cut(&mut chain(), 900, &[at(20)]).key.log_ms, 1_001);
    }

    #[test]
    fn a_log_that_went_back_or_was_recovered_by_force_has_a_gap() {
        let is_restorable = |point| put_cut(&mut chain(), 2_000, &[point]).key.is_restorable();
        assert!(is_restorable(at(20)));
        assert!(!is_restorable(at(9)));
        assert!(!is_restorable(CutPoint { recovered_at: 1, ..at(20) }));
    }

    #[test]
    fn a_base_waits_for_the_first_cut_that_reaches_its_index() {
        let mut chain = chain();
        chain.on_base(GROUP, Base { index: 25, after_ms: 1_000, ..Base::default() });
        let base_index = |manifest: Manifest| manifest.groups[0].base.as_ref().unwrap().index;
        assert_eq!(base_index(put_cut(&mut chain, 2_000, &[at(20)])), 0);
        assert_eq!(base_index(put_cut(&mut chain, 3_000, &[at(30)])), 25);
    }

    #[test]
    fn a_base_from_before_a_gap_does_not_end_it() {
        let mut chain = chain();
        chain.on_object_lost();
        put_cut(&mut chain, 2_000, &[at(20)]);
        chain.on_base(GROUP, Base { index: 10, after_ms: 1_000, ..Base::default() });
        assert!(!put_cut(&mut chain, 3_000, &[at(30)]).key.is_restorable());
    }

    #[test]
    fn a_base_is_due_after_the_interval_or_an_upgrade() {
        let mut chain = chain();
        let mut upgraded = put_cut(&mut chain, 5_000, &[at(20)]);
        assert_eq!(chain.due_base(), None);
        put_cut(&mut chain, 6_000, &[at(30)]);
        assert!(chain.due_base().is_some());

        upgraded.version = u32::from(crate::ClusterVersion::NEWEST.0) + 1;
        assert!(Chain::new(chain.settings, Some(upgraded), 0).due_base().is_some());
    }

    #[test]
    fn an_idle_group_gets_one_new_base_when_the_recipients_change() {
        let mut chain = chain();
        let cut = Cut { points: [(GROUP, at(10))].into(), recipients: "age1new".into(), ..Cut::default() };
        chain.on_put(chain.manifest(&cut, Vec::new()));
        let BaseRequest { after_ms, version, .. } = chain.due_base().unwrap();
        chain.on_base(GROUP, Base { index: 10, after_ms, version, ..Base::default() }.with_recipients(&cut.recipients));
        chain.on_put(chain.manifest(&cut, Vec::new()));
        assert_eq!(chain.due_base(), None);
    }

    #[test]
    fn an_idle_cluster_needs_a_cut_only_for_a_new_base_or_a_lost_object() {
        let mut chain = chain();
        chain.on_base(GROUP, Base { index: 10, after_ms: 1_000, ..Base::default() });
        assert!(chain.unless_at().is_empty());
        put_cut(&mut chain, 2_000, &[at(10)]);
        assert_eq!(chain.unless_at(), [(GROUP, 10)].into());
        chain.on_object_lost();
        assert!(chain.unless_at().is_empty());
    }
}
