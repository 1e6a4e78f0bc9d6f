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
use crate::cut::{Cut, CutPoint};
use crate::list::StoreList;
use crate::machine::Replay;
use crate::system::initial_placement::RestoreScope;
use crate::time::Time;

const GROUP: GroupId = GroupId(0);
const START_MS: u64 = 1_800_000_000_000;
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

    fn in_bucket(bucket: Arc<MemObjects>, cluster: u64) -> Self {
        let config = WalConfig { segment_bytes: 64 << 10, ..WalConfig::default() };
        let rows = Arc::new(MemStore::new());
        let mut state = Replay::new(StoreList::default());
        state.open(GROUP, 1, rows.clone()).unwrap();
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
fn of_two_clusters_only_a_successor_is_chosen_without_being_named() {
    let choose = |parent, start_ms| {
        let mut first = Primary::new();
        first.now_ms += 10_000;
        first.write_and_cut();
        let mut second = Primary { parent, now_ms: start_ms, ..Primary::in_bucket(first.bucket.clone(), 2) };
        second.write_and_cut();
        second.now_ms += 20_000;
        second.write_and_cut();
        let timelines = Timeline::list(&(first.bucket as _)).unwrap();
        Timeline::choose(timelines, None).ok().map(|timeline| timeline.archive.cluster().0)
    };
    assert_eq!(choose(1, START_MS + 15_000), Some(2));
    assert_eq!(choose(0, START_MS + 15_000), None, "unrelated");
    assert_eq!(choose(1, START_MS), None, "a copy beside its original");
}

#[test]
fn a_time_chooses_the_cluster_that_ran_then() {
    let mut first = Primary::new();
    let mut second = Primary { parent: 1, now_ms: START_MS + 60_000, ..Primary::in_bucket(first.bucket.clone(), 2) };
    let cuts = [first.write_and_cut(), second.write_and_cut()];
    let timelines = Timeline::list(&(first.bucket as _)).unwrap();
    let choose = |cut: CutKey| Timeline::choose(timelines.clone(), Some(WallTime(cut.wall_time_ms))).unwrap();
    assert_eq!(cuts.map(|cut| choose(cut).archive.cluster().0), [1, 2]);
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
fn each_step_of_a_promotion_is_visible_in_the_bucket() {
    let archive = Primary::new().archive;
    assert_eq!(archive.is_fenced(), Ok(false));
    archive.put_fence().unwrap();
    assert_eq!(archive.is_fenced(), Ok(true));

    let end = End { cut: CutKey::default(), standby: 7 };
    archive.put_end(&end).unwrap();
    assert_eq!(archive.end(), Ok(Some(end)));

    archive.put_promoted("a").unwrap();
    assert_eq!(["a", "b"].map(|member| archive.is_promoted(member).unwrap()), [true, false]);
}

#[test]
fn only_another_running_process_is_a_duplicate_of_a_standby() {
    let archive = Primary::new().archive;
    let own = StandbyRecord { member: "a".into(), process: 1, ..StandbyRecord::default() };
    for (process, is_duplicate) in [(0, false), (1, false), (2, true)] {
        let record = StandbyRecord { process, ..own.clone() };
        archive.put_standby(&record).unwrap();
        assert_eq!(archive.has_duplicate_process(&own), Ok(is_duplicate), "{process}");
        assert_eq!(archive.standbys(), Ok(vec![record]));
    }
}

#[test]
fn only_one_promotion_has_the_claim_until_that_runs_out() {
    let archive = Primary::new().archive;
    assert_eq!(archive.try_lock_promotion(1, 0, 100), Ok(true));
    assert_eq!(archive.try_lock_promotion(2, 50, 150), Ok(false));
    assert_eq!(archive.try_lock_promotion(3, 101, 200), Ok(true));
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

#[test]
fn a_standby_is_ready_only_while_all_its_members_follow() {
    let ready = StandbyRecord { cut: Some(CutKey::default()), initial_members: 2, ..StandbyRecord::default() };
    let not_ready_reason =
        |other: StandbyRecord, now_ms| StandbyRecord::not_ready_reason(&[ready.clone(), other], now_ms);
    assert_eq!(not_ready_reason(ready.clone(), 1_000), None);
    assert!(not_ready_reason(ready.clone(), 600_000).unwrap().contains("has not reported"));
    assert!(not_ready_reason(StandbyRecord { cut: None, ..ready.clone() }, 0).unwrap().contains("importing"));
    assert!(not_ready_reason(StandbyRecord { error: Some("why".into()), ..ready.clone() }, 0).unwrap().contains("why"));
    assert!(StandbyRecord::not_ready_reason(&[ready], 0).unwrap().contains("1 of its 2"));
}
