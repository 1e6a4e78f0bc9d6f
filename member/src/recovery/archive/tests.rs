//! A writer and readers of one archive in memory, with a log of one group that has only barriers.

use std::sync::Arc;

use triune_consensus::EntryKind;
use triune_storage::bucket::ObjectStore;
use triune_storage::testing::MemObjects;
use triune_storage::{
    Entry, Index, IoSeq, MemDisk, MemStore, OrderedStore, Position, StreamBatch, StreamId, Wal, WalConfig,
};
use triune_transport::{ClusterId, GroupId};

use super::*;
use crate::format::cut::{Cut, CutPoint};
use crate::format::time::Time;
use crate::machine::Replay;
use crate::store::list::StoreList;
use crate::system::initial_placement::RestoreScope;

const GROUP: GroupId = GroupId(0);
const START_MS: u64 = 1_800_000_000_000;
const DAY_MS: u64 = 86_400_000;
const CHAIN: ChainSettings = ChainSettings { base_interval_ms: 3_000, lag_ms_max: 0 };

/// A cluster of one group, and its archive.
struct Primary {
    bucket: Arc<MemObjects>,
    archive: Archive,
    chain: Chain,
    wal: Wal,
    state: Replay,
    rows: Arc<MemStore>,
    now_ms: u64,
    parent: u64,
}

impl Primary {
    fn new() -> Self {
        Self::in_bucket(Arc::default(), 1)
    }

    /// The first cluster at its URL, after its coordinator has recorded that.
    fn current() -> Self {
        let first = Self::new();
        first.role();
        first
    }

    fn in_bucket(bucket: Arc<MemObjects>, cluster: u64) -> Self {
        let config = WalConfig { segment_bytes: 64 << 10, ..WalConfig::default() };
        let rows = Arc::new(MemStore::new());
        let mut state = Replay::new(StoreList::default());
        state.open(GROUP, rows.clone()).unwrap();
        Self {
            archive: Archive::new(bucket.clone(), ClusterId(cluster)),
            bucket,
            chain: Chain::new(CHAIN, None, 0),
            wal: Wal::open(Arc::new(MemDisk::new()), "wal", config).unwrap().0,
            state,
            rows,
            now_ms: START_MS,
            parent: 0,
        }
    }

    fn index(&self) -> u64 {
        self.state.index(GROUP).unwrap()
    }

    /// Appends enough entries for several objects.
    fn write(&mut self) {
        let barrier = |index| Entry {
            position: Position::new(1, index),
            kind: EntryKind::Barrier as u8,
            head: vec![7; 500].into(),
            sections: vec!["section".into()],
        };
        let entries = Vec::from_iter((1..=5).map(|n| barrier(self.index() + n)));
        let batch = StreamBatch { seq: IoSeq(self.index() + 1), entries: entries.clone(), ..StreamBatch::default() };
        self.wal.append(&[batch]).unwrap();
        self.wal.sync().unwrap();
        self.state.apply(GROUP, entries).unwrap();
    }

    /// Lets a second pass, and archives the log.
    fn cut(&mut self) -> CutKey {
        self.now_ms += 1_000;
        let point = CutPoint { index: self.index(), digest: self.state.digest(GROUP).unwrap(), ..CutPoint::default() };
        let time = Time { log_ms: self.now_ms, wall_offset_ms: 0 };
        let cut = Cut { time, parent: self.parent, points: [(GROUP, point)].into(), ..Cut::default() };
        let objects =
            put_entries(&self.archive, &self.wal.reader(), &self.chain.wanted(&cut), self.now_ms, Upload::new(1));
        let manifest = self.chain.manifest(&cut, objects.unwrap());
        self.archive.put_manifest(&manifest).unwrap();
        self.chain.on_put(manifest);
        self.chain.last().unwrap().key
    }

    fn write_and_cut(&mut self) -> CutKey {
        self.write();
        self.cut()
    }

    fn put_due_base(&mut self) {
        let order = self.chain.due_base().unwrap();
        self.state.flush().unwrap();
        let tables = StoreList::default().state_tables();
        let base = put_base(&self.archive, &*self.rows.view().unwrap(), tables, order, Upload::new(1));
        self.chain.on_base(GROUP, base.unwrap());
    }

    /// Starts another cluster at the same URL, as a coordinator does, and takes its first cut.
    fn start_other(&self, cluster: u64, now_ms: u64) -> Self {
        let mut other = Self { now_ms, ..Self::in_bucket(self.bucket.clone(), cluster) };
        other.role();
        other.write_and_cut();
        other
    }

    fn role(&self) -> ClusterRole {
        self.archive.review_role(WallTime(self.now_ms)).unwrap()
    }

    fn succession(&self) -> Succession {
        Succession::read(self.archive.store()).unwrap()
    }

    fn make_current(&self) {
        self.succession().make_current(self.archive.cluster(), WallTime(self.now_ms)).unwrap();
    }

    /// Returns the cluster that a restore of this time uses.
    fn chosen(&self, at_ms: Option<u64>) -> u64 {
        self.succession().choose(at_ms.map(WallTime)).unwrap().cluster().0
    }

    fn keys(&self, directory: &str) -> Vec<String> {
        self.bucket.list(&format!("cluster-1/{directory}"), "").unwrap()
    }
}

/// Returns the index that a restore of this time reaches.
fn restore(archive: &Archive, at_ms: Option<u64>) -> Result<u64, ArchiveError> {
    let target = Catalog::read(archive)?.target(archive, at_ms.map(WallTime))?;
    let mut restorer = Restorer::new(archive.clone(), &StoreList::default(), RestoreScope::AllGroups);
    restorer.advance(&target, &mut |_| Ok(Arc::new(MemStore::new())), &mut |_| true)?;
    Ok(target.groups[0].index)
}

#[test]
fn a_time_gives_the_last_cut_before_it_and_a_time_outside_is_rejected() {
    let mut primary = Primary::new();
    primary.archive.concurrency = 3;
    let cuts = [(); 3].map(|()| primary.write_and_cut());
    let restore = |at_ms| restore(&primary.archive, at_ms);
    assert_eq!(restore(None), Ok(15));
    assert_eq!(restore(Some(cuts[1].wall_time_ms)), Ok(10));
    assert_eq!(restore(Some(cuts[1].wall_time_ms - 1)), Ok(5));
    assert!(restore(Some(cuts[0].wall_time_ms - 1)).unwrap_err().to_string().contains("too early"));
    assert!(restore(Some(cuts[2].wall_time_ms + 60_000)).unwrap_err().to_string().contains("too late"));
}

#[test]
fn no_missing_cut_or_corrupt_object_goes_unnoticed() {
    let mut primary = Primary::new();
    let cuts = [(); 4].map(|()| primary.write_and_cut());
    let catalog = Catalog::read(&primary.archive).unwrap();
    let newest = format!("cluster-1/{}", cuts[3]);
    for key in primary.keys("").iter().filter(|key| **key != newest) {
        let object = primary.bucket.get(key).unwrap();
        let mut flipped = object.to_vec();
        flipped[object.len() / 2] ^= 1;
        for corrupt in [Some(flipped.into()), Some(object.slice(..object.len() - 1)), None] {
            match corrupt {
                Some(corrupt) => primary.bucket.publish(key, corrupt).unwrap(),
                None => primary.bucket.delete(key).unwrap(),
            }
            let error = restore(&primary.archive, None).unwrap_err();
            assert!(error.to_string().contains(key), "{key}: {error}");
            // The time that the error message suggests must be restorable.
            if let Some(reachable) = catalog.last_before(error.bad_object_ms().unwrap()) {
                assert!(restore(&primary.archive, Some(reachable.wall_time_ms)).is_ok(), "{key}");
            }
        }
        primary.bucket.publish(key, object).unwrap();
    }

    primary.bucket.delete(&format!("cluster-1/{}", cuts[2])).unwrap();
    assert!(matches!(restore(&primary.archive, Some(cuts[2].wall_time_ms + 1)), Err(ArchiveError::Missing { .. })));
}

#[test]
fn a_wrong_digest_fails_the_restore() {
    let mut primary = Primary::new();
    let cut = primary.write_and_cut();
    primary.write_and_cut();
    let mut manifest = primary.archive.manifest(cut).unwrap();
    manifest.groups[0].digest ^= 1;
    primary.archive.put_manifest(&manifest).unwrap();
    assert!(matches!(restore(&primary.archive, None), Err(ArchiveError::Diverged { group: 0, .. })));
}

#[test]
fn a_restore_reads_the_cuts_of_several_hours() {
    let mut primary = Primary::new();
    primary.now_ms += objects::HOUR_MS - 2_500;
    for _ in 0..4 {
        primary.write_and_cut();
    }
    assert_eq!(primary.archive.directories("cuts/").unwrap().len(), 2);
    assert_eq!(restore(&primary.archive, None), Ok(20));
}

#[test]
fn a_late_manifest_of_another_log_of_the_group_is_ignored() {
    let mut primary = Primary::new();
    let cut = primary.write_and_cut();
    primary.write_and_cut();
    let mut late = primary.archive.manifest(cut).unwrap();
    late.key.log_ms += 1;
    late.groups[0].recovered_at ^= 1;
    late.groups[0].digest ^= 1;
    primary.archive.put_manifest(&late).unwrap();
    assert_eq!(restore(&primary.archive, None), Ok(10));
}

#[test]
fn a_new_restorer_continues_with_the_flushed_rows() {
    let mut primary = Primary::new();
    let rows = Arc::new(MemStore::new());
    let mut reached = None;
    for _ in 0..2 {
        primary.write_and_cut();
        let target = primary.chain.last().unwrap();
        let mut restorer =
            Restorer::new(primary.archive.clone(), &StoreList::default(), RestoreScope::AllGroups).resuming(reached);
        assert!(restorer.can_reach(target));
        restorer.advance(target, &mut |_| Ok(rows.clone()), &mut |_| true).unwrap();
        restorer.flush().unwrap();
        reached = restorer.reached();
        assert_eq!(reached, Some(target.key));
    }
}

#[test]
fn a_verification_finds_a_missing_base_that_its_replay_does_not_read() {
    let mut primary = Primary::new();
    while primary.chain.due_base().is_none() {
        primary.write_and_cut();
    }
    let mut restorer = Restorer::new(primary.archive.clone(), &StoreList::default(), RestoreScope::AllGroups);
    restorer.advance(primary.chain.last().unwrap(), &mut |_| Ok(Arc::new(MemStore::new())), &mut |_| true).unwrap();
    primary.put_due_base();
    primary.write_and_cut();
    restorer.advance(primary.chain.last().unwrap(), &mut |_| unreachable!(), &mut |_| true).unwrap();

    let check = |base| check_base(&primary.archive, base, StoreList::default().state_tables());
    assert_eq!(restorer.passed_bases().try_for_each(check), Ok(()));
    let key = primary.keys("bases/").remove(0);
    primary.bucket.delete(&key).unwrap();
    assert_eq!(restorer.passed_bases().try_for_each(check), Err(ArchiveError::Missing { key }));
}

#[test]
fn empty_rows_avoid_a_missing_object_only_if_it_precedes_the_base() {
    let mut primary = Primary::new();
    let cuts = [(); 4].map(|()| primary.write_and_cut());
    primary.put_due_base();
    let after = primary.write_and_cut();
    let target = primary.chain.last().unwrap();
    let missing = |cut| ArchiveError::Missing { key: format!("cluster-1/{cut}") };
    assert!(Restorer::can_avoid(&missing(cuts[3]), target));
    assert!(!Restorer::can_avoid(&missing(after), target));
}

#[test]
fn a_longer_retention_does_not_offer_expired_cuts_again() {
    let mut primary = Primary::new();
    let cuts = [(); 3].map(|()| primary.write_and_cut());
    prune(&primary.archive, cuts[1].log_ms).unwrap();
    prune(&primary.archive, cuts[0].log_ms).unwrap();
    assert_eq!(Catalog::read(&primary.archive).unwrap().cuts(), &cuts[1..]);
}

#[test]
fn a_gap_is_reported_and_ends_with_the_next_base() {
    let mut primary = Primary::new();
    let before = primary.write_and_cut();
    primary.write();
    primary.wal.release(StreamId(0), Index(7));
    assert!(!primary.cut().is_restorable());
    assert_eq!(restore(&primary.archive, None), Ok(5));

    primary.put_due_base();
    primary.write();
    primary.now_ms += 5_000;
    let after = primary.cut();
    assert_eq!(restore(&primary.archive, None), Ok(15));
    let last = primary.chain.last().unwrap();
    assert_eq!(
        (last.gaps, last.last_gap),
        (1, Some(Gap { from_wall_time_ms: before.wall_time_ms, to_wall_time_ms: Some(after.wall_time_ms) }))
    );
    assert!(restore(&primary.archive, Some(after.wall_time_ms - 1)).unwrap_err().to_string().contains("in a gap"));
    assert!(
        !Restorer::new(primary.archive.clone(), &StoreList::default(), RestoreScope::AllGroups)
            .resuming(Some(before))
            .can_reach(last)
    );
}

#[test]
fn a_long_time_without_a_cut_is_a_gap_unless_the_cluster_was_idle() {
    for is_idle in [true, false] {
        let mut primary = Primary::new();
        primary.write_and_cut();
        primary.now_ms += 600_000;
        if is_idle {
            primary.chain.on_unchanged(Time { log_ms: primary.now_ms, wall_offset_ms: 0 });
        }
        primary.write_and_cut();
        assert_eq!(restore(&primary.archive, Some(START_MS + 300_000)).ok(), is_idle.then_some(5));
        assert_eq!(restore(&primary.archive, None), Ok(10));
    }
}

#[test]
fn old_objects_go_only_when_a_base_precedes_the_whole_window() {
    let mut primary = Primary::new();
    let mut cuts = Vec::new();
    for _ in 0..12 {
        cuts.push(primary.write_and_cut());
        if primary.chain.due_base().is_some() {
            primary.put_due_base();
        }
    }
    for (n, start) in cuts.iter().enumerate() {
        prune(&primary.archive, start.log_ms).unwrap();
        for (m, cut) in cuts.iter().enumerate() {
            assert_eq!(restore(&primary.archive, Some(cut.wall_time_ms)).ok(), (m >= n).then_some(5 * m as u64 + 5));
        }
    }
    assert!(primary.keys("cuts/").len() <= 4 && primary.archive.directories("bases/").unwrap().len() <= 2);
}

#[test]
fn the_late_manifest_of_a_deposed_leader_does_not_expire_what_its_successor_needs() {
    let mut primary = Primary::new();
    while primary.chain.due_base().is_none() {
        primary.write_and_cut();
    }
    let successor = Chain::new(CHAIN, primary.chain.last().cloned(), 0);
    primary.put_due_base();
    let late = primary.write_and_cut();
    primary.chain = successor;
    primary.write_and_cut();

    prune(&primary.archive, late.log_ms).unwrap();
    assert_eq!(restore(&primary.archive, None), Ok(primary.index()));
}

#[test]
fn a_late_manifest_with_the_log_time_of_its_successor_expires_nothing() {
    let mut primary = Primary::new();
    while primary.chain.due_base().is_none() {
        primary.write_and_cut();
    }
    let successor = Chain::new(CHAIN, primary.chain.last().cloned(), 0);
    primary.put_due_base();
    // The clocks of both leaders are behind the last cut.
    primary.now_ms -= 1_100;
    let late = primary.cut();
    primary.chain = successor;
    primary.now_ms -= 1_100;
    assert_eq!(primary.cut().log_ms, late.log_ms);
    primary.write_and_cut();

    prune(&primary.archive, late.log_ms).unwrap();
    assert_eq!(restore(&primary.archive, None), Ok(primary.index()));
}

#[test]
fn entries_are_encrypted_and_need_the_right_key() {
    let xor = |key: u8| -> Codec {
        Arc::new(move |bytes| {
            let is_plain = bytes.windows(7).any(|window| window == b"section");
            let changed = Vec::from_iter(bytes.iter().map(|byte| byte ^ key));
            if is_plain || key == 1 { Ok(changed) } else { Err("wrong key".into()) }
        })
    };
    let mut primary = Primary::new();
    primary.archive.encrypt = Some(xor(1));
    primary.write_and_cut();
    let has_plain_text = |key: &String| primary.bucket.get(key).unwrap().windows(7).any(|window| window == b"section");
    assert!(!primary.keys("").iter().any(has_plain_text));
    for decrypt in [None, Some(xor(2))] {
        primary.archive.decrypt = decrypt;
        assert!(matches!(restore(&primary.archive, None), Err(ArchiveError::Encrypted { .. })));
    }
    primary.archive.decrypt = Some(xor(1));
    assert_eq!(restore(&primary.archive, None), Ok(5));
}

#[test]
fn a_drill_never_replaces_production() {
    let mut production = Primary::new();
    assert!(production.role().is_current());
    production.write_and_cut();
    assert_eq!(production.chosen(None), 1);
    let drill = production.start_other(2, START_MS + 60_000);
    assert_eq!([None, Some(drill.now_ms)].map(|at_ms| drill.chosen(at_ms)), [1, 1]);
    assert_eq!(drill.role(), ClusterRole { own: 2, current: Some(1), ..ClusterRole::default() });
    assert_eq!(production.role(), ClusterRole { own: 1, current: Some(1), ..ClusterRole::default() });
}

#[test]
fn after_the_loss_of_the_record_no_cluster_is_chosen_until_one_is_named() {
    let mut first = Primary::new();
    let mut second = Primary::in_bucket(first.bucket.clone(), 2);
    first.write_and_cut();
    second.write_and_cut();
    assert!(second.succession().choose(None).unwrap_err().to_string().contains("make-current"));
    second.make_current();
    assert_eq!(first.chosen(None), 2);
}

#[test]
fn an_archive_of_an_earlier_build_is_rejected_and_never_deleted() {
    let mut earlier = Primary::current();
    let cut = earlier.write_and_cut();
    for key in earlier.keys("") {
        let mut object = earlier.bucket.get(&key).unwrap().to_vec();
        object.truncate(object.len() - size_of::<u32>());
        object[..8].copy_from_slice(b"TRIUNEA1");
        let own_key = key.strip_prefix("cluster-1/").unwrap();
        object.extend(crc32c::crc32c_append(crc32c::crc32c(own_key.as_bytes()), &object).to_le_bytes());
        earlier.bucket.publish(&key, object.into()).unwrap();
    }
    let objects = || Vec::from_iter(earlier.keys("").into_iter().map(|key| (earlier.bucket.get(&key).unwrap(), key)));
    let before = objects();
    for error in [earlier.archive.check_format().unwrap_err(), earlier.archive.manifest(cut).unwrap_err()] {
        assert!(error.to_string().contains("earlier build"), "{error}");
    }

    let later = earlier.start_other(2, START_MS + 60_000);
    later.make_current();
    prune_former(&later.archive, WallTime(START_MS + 10 * DAY_MS), DAY_MS).unwrap();
    assert!(objects() == before, "the archive was changed");
}

#[test]
fn a_time_chooses_the_cluster_that_served_then() {
    let mut first = Primary::current();
    first.write_and_cut();
    let mut wrong = first.start_other(2, START_MS + 60_000);
    let not_yet_current_ms = wrong.now_ms;
    wrong.write_and_cut();
    wrong.make_current();
    let right = first.start_other(3, START_MS + 120_000);
    right.make_current();
    let times = [first.now_ms, not_yet_current_ms, wrong.now_ms, right.now_ms];
    assert_eq!(times.map(|at_ms| first.chosen(Some(at_ms))), [1, 2, 2, 3]);
    assert_eq!(first.chosen(None), 3);
    assert_eq!(first.succession().previous(), Some(ClusterId(2)));
    assert_eq!(first.succession().replacement_of(ClusterId(1)), Some(ClusterId(3)));

    // The order of the changes does not depend on the clocks.
    first.make_current();
    assert_eq!(first.chosen(None), 1);
    assert_eq!(first.succession().replacement_of(ClusterId(1)), None);
}

#[test]
fn only_the_promoted_standby_succeeds_a_cluster_that_has_ended() {
    let mut old = Primary::current();
    old.write_and_cut();
    let end = End::default();
    old.archive.put_end(&end).unwrap();
    assert!(!old.start_other(2, old.now_ms).role().is_current());
    let promoted = old.start_other(end.successor().0, old.now_ms);
    assert!(promoted.role().is_current());
    assert!(old.role().is_former);
    assert_eq!(promoted.role().running_former, None, "the old cluster is about to stop");
}

#[test]
fn a_corrupt_end_of_the_current_cluster_stops_no_other() {
    let mut old = Primary::current();
    old.write_and_cut();
    old.bucket.publish("cluster-1/end", "corrupt".into()).unwrap();
    assert_eq!(old.start_other(2, old.now_ms).role().current, Some(1));
}

#[test]
fn a_former_cluster_that_runs_is_reported_on_both_sides() {
    let mut old = Primary::current();
    old.write_and_cut();
    let mut new = old.start_other(2, START_MS + 60_000);
    new.make_current();
    assert_eq!(new.role().running_former, None);
    assert!(old.role().is_former);
    assert_eq!(new.role().running_former, Some(1));
    new.now_ms += succession::RUNNING_MS_MAX;
    assert_eq!(new.role().running_former, None);
}

#[test]
fn a_former_cluster_is_deleted_once_it_has_been_down_for_its_own_retention() {
    let mut old = Primary::current();
    old.write_and_cut();
    old.archive.put_manifest(&Manifest { retention_ms: 7 * DAY_MS, ..old.chain.last().unwrap().clone() }).unwrap();
    let drill = old.start_other(2, START_MS);
    let new = old.start_other(3, START_MS);
    new.make_current();
    old.now_ms += 3 * DAY_MS;
    old.role();

    let prune_on_day = |by: &Primary, day: u64| prune_former(&by.archive, WallTime(START_MS + day * DAY_MS), DAY_MS);
    prune_on_day(&new, 9).unwrap();
    prune_on_day(&drill, 11).unwrap();
    assert_eq!(restore(&old.archive, None), Ok(5));
    prune_on_day(&new, 11).unwrap();
    assert_eq!(old.keys(""), ["cluster-1/running", "cluster-1/start"]);
    assert_eq!([&drill, &new].map(|other| restore(&other.archive, None)), [Ok(5), Ok(5)]);
}

#[test]
fn the_loss_of_the_oldest_object_is_noticed_and_its_times_are_not_listed() {
    let spans = |archive: &Archive| Catalog::read(archive).unwrap().checked_spans(archive).unwrap();
    for directory in ["cuts/", "entries/"] {
        let mut primary = Primary::new();
        let cuts = [(); 4].map(|()| primary.write_and_cut());
        assert_eq!(spans(&primary.archive), [Span { first: cuts[0], last: cuts[3] }]);
        primary.bucket.delete(&primary.keys(directory)[0]).unwrap();
        assert_eq!(primary.archive.still_has(primary.chain.last().unwrap()), Ok(false), "{directory}");
        assert!(spans(&primary.archive).is_empty(), "{directory}");

        primary.put_due_base();
        let later = [(); 4].map(|()| primary.write_and_cut());
        assert_eq!(spans(&primary.archive), [Span { first: later[0], last: later[3] }]);
        assert_eq!(restore(&primary.archive, Some(later[0].wall_time_ms)), Ok(25));
    }
}

#[test]
fn the_times_after_a_lost_base_are_not_listed() {
    let mut primary = Primary::new();
    let cuts = [(); 4].map(|()| primary.write_and_cut());
    primary.put_due_base();
    primary.write_and_cut();
    primary.bucket.delete(&primary.keys("bases/")[0]).unwrap();
    let spans = Catalog::read(&primary.archive).unwrap().checked_spans(&primary.archive);
    assert_eq!(spans, Ok(vec![Span { first: cuts[0], last: cuts[3] }]));
}

#[test]
fn a_leader_that_does_not_know_the_parent_keeps_it() {
    let mut primary = Primary { parent: 7, ..Primary::new() };
    primary.write_and_cut();
    primary.parent = 0;
    primary.write_and_cut();
    assert_eq!(primary.chain.last().unwrap().parent, 7);
}

#[test]
fn a_spool_has_only_whole_cuts_whichever_object_is_missing() {
    let mut primary = Primary::new();
    let cuts = [(); 4].map(|()| primary.write_and_cut());
    let of_third = primary.keys("").into_iter().filter(|key| key.contains(&format!("/{:014}-", cuts[2].log_ms)));
    let of_third = Vec::from_iter(of_third);
    assert!(of_third.len() > 2);
    for key in of_third {
        let disk = Arc::new(MemObjects::default());
        let spool = Spool::new(disk.clone(), primary.archive.cluster());
        let object = primary.bucket.get(&key).unwrap();
        primary.bucket.delete(&key).unwrap();
        let listed = primary.archive.recent_cuts_after(0).unwrap();
        let fetched = spool.fetch(&primary.archive, CutKey::default(), &listed);
        assert_eq!(fetched, Err(ArchiveError::Missing { key: key.clone() }));
        assert_eq!(restore(spool.archive(), None), Ok(10));

        primary.bucket.publish(&key, object).unwrap();
        spool.fetch(&primary.archive, cuts[1], &cuts[2..]).unwrap();
        assert_eq!(restore(spool.archive(), None), Ok(20));
        spool.release(cuts[2]).unwrap();
        assert_eq!(spool.archive().cuts_after(0).unwrap(), [cuts[3]]);
        spool.release(cuts[3]).unwrap();
        assert!(disk.list("", "").unwrap().is_empty());
    }
}

#[test]
fn an_emptied_bucket_is_noticed_and_gets_a_new_base() {
    let mut primary = Primary::new();
    primary.write_and_cut();
    assert_eq!(primary.archive.still_has(primary.chain.last().unwrap()), Ok(true));
    for key in primary.keys("") {
        primary.bucket.delete(&key).unwrap();
    }
    assert_eq!(primary.archive.still_has(primary.chain.last().unwrap()), Ok(false));

    primary.chain.on_object_lost();
    assert!(!primary.write_and_cut().is_restorable());
    primary.put_due_base();
    primary.write_and_cut();
    assert_eq!(restore(&primary.archive, None), Ok(15));
}
