//! The decision under random interleavings, and the whole command against models of both clusters.

use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use triune_sim::Rng;
use triune_storage::ListedMember;
use triune_storage::bucket::{ObjectError, ObjectStore};
use triune_storage::testing::MemObjects;
use triune_transport::ClusterId;

use super::*;
use crate::format::cut::Fence;
use crate::placement::FIRST_DATA_GROUP;
use crate::recovery::archive::{Archive, CutKey, GroupManifest, Manifest};
use crate::version::ClusterVersion;

#[test]
fn an_attempt_has_one_decision_whatever_races_crashes_or_arrives_late() {
    let mut promotions = 0;
    for seed in 0..500 {
        let world = World::new(seed);
        world.0.lock().failure_percent = 10;
        world.0.lock().is_up = [false; 4];
        let unreliable = Archive::new(world.clone(), CLUSTER);
        let archive = world.0.lock().archive.clone();
        archive.put_fence(1).unwrap();

        let propose = |id: u64| Proposer::new(1, id, (id & 1 == 0).then(|| End { standby: id, ..End::default() }));
        let mut proposers = [(); 3].map(|()| propose(world.random()));
        let mut decisions = Vec::new();
        while decisions.len() < 3 {
            let proposer = &mut proposers[world.random() as usize % 3];
            for _ in 0..=world.random() % 4 {
                let _retried_later = proposer.step(&unreliable);
            }
            let has_crashed = world.random() % 100 < 10;
            if proposer.is_done() || has_crashed {
                let ended = std::mem::replace(proposer, propose(world.random()));
                if ended.is_chosen() {
                    decisions.push(ended.into_decision());
                }
            }
        }
        assert!(decisions.iter().all(|decision| *decision == decisions[0]), "seed {seed}: {decisions:?}");
        assert!(archive.end().unwrap().is_none() || archive.is_fenced().unwrap(), "seed {seed}");
        promotions += u32::from(decisions[0].is_some());
    }
    assert!((100..400).contains(&promotions), "{promotions}");
}

#[test]
fn after_any_interruptions_a_repeated_switchover_succeeds_and_loses_nothing() {
    let mut outcomes = Vec::new();
    for seed in 0..150 {
        let world = World::new(seed);
        for _ in 0..3 {
            world.0.lock().draw_faults();
            let is_abort = world.random() % 100 < 25;
            outcomes.push(world.switchover(
                |promotion| {
                    if is_abort { promotion.abort() } else { promotion.run().map(drop) }
                },
            ));
        }
        world.0.lock().heal();
        // The first run may have to finish an abort.
        let run = || world.switchover(|promotion| promotion.run());
        let end = run().or_else(|_| run()).unwrap_or_else(|error| panic!("seed {seed}: {error}"));

        let mut state = world.0.lock();
        state.run_primary();
        assert!(end.is_lossless, "seed {seed}");
        assert_eq!(state.archive.manifest(end.cut).unwrap().groups[0].index, state.writes, "seed {seed}");
    }
    assert!(outcomes.iter().any(|outcome| matches!(outcome, Err(PromotionError::Rejected(_)))));
    assert!(outcomes.iter().any(|outcome| matches!(outcome, Err(PromotionError::Aborted(_)))));
    assert!(outcomes.iter().any(|outcome| matches!(outcome, Err(PromotionError::Undecided(_)))));
}

#[test]
fn earlier_answers_do_not_count_and_a_failed_check_pauses_nothing() {
    for is_up in [[true, true, true, false], [true, false, false, true]] {
        let world = World::new(1);
        assert_eq!(world.switchover(|promotion| promotion.dry_run()), Ok(0));
        world.0.lock().is_up = is_up;
        let error = world.switchover(|promotion| promotion.run()).unwrap_err();
        assert!(error.to_string().contains("does not respond"), "{error}");
        assert_eq!(world.0.lock().archive.fence(None), Ok(None));
    }
}

#[test]
fn a_run_that_cannot_read_the_bucket_does_not_report_a_paused_primary_as_unchanged() {
    let world = World::new(1);
    world.0.lock().archive.put_fence(1).unwrap();
    world.0.lock().requests_left = 0;
    assert!(matches!(world.switchover(|promotion| promotion.run()), Err(PromotionError::Unknown(_))));
    assert!(matches!(world.switchover(|promotion| promotion.abort()), Err(PromotionError::Unknown(_))));
}

#[test]
fn each_setting_that_a_member_lacks_is_a_warning() {
    let world = World::new(1);
    world.0.lock().is_up = [false; 4];
    let archive = world.0.lock().archive.clone();
    let complete = |n| StandbyRecord { has_archive: true, sources: vec!["shop".into()], ..record(n, 3) };
    archive.put_standby(&complete(0)).unwrap();
    archive.put_standby(&StandbyRecord { has_archive: false, ..complete(1) }).unwrap();
    archive.put_standby(&StandbyRecord { sources: Vec::new(), ..complete(2) }).unwrap();
    let warnings = world.switchover(|promotion| promotion.warnings()).unwrap();
    assert_eq!(warnings.len(), 2, "{warnings:?}");
    assert!(warnings[0].starts_with("m1 has no --archive"), "{warnings:?}");
    assert!(warnings[1].starts_with("m2 has no --source shop="), "{warnings:?}");
}

#[test]
fn a_member_that_would_not_serve_is_a_warning() {
    let mut records = [0, 1, 2].map(|n| record(n, 3));
    assert!(quorum::failing_members(&records).is_empty());
    records[0].error = Some("its port is in use".into());
    records[0].members[2].disk = 0;
    assert_eq!(quorum::failing_members(&records), [("m0", "its port is in use")]);
    records[1].members[2].disk = 0;
    assert_eq!(quorum::failing_members(&records)[1], ("m2", "the other members do not reach it"));
}

#[test]
fn an_unknown_standby_is_rejected_with_the_command_that_lists_them() {
    let error = World::new(1).switchover(|promotion| Promotion { standby: Some(7), ..promotion }.run()).unwrap_err();
    assert!(error.to_string().contains("`triune archive list`"), "{error}");
}

#[test]
fn force_is_not_suggested_for_a_member_that_reaches_no_majority() {
    let world = World::new(1);
    world.0.lock().is_up = [false, false, false, true];
    let cut = Some(CutKey::default());
    let mut survivor = StandbyRecord { cut, error: Some("why".into()), roll_call: u64::MAX, ..record(0, 3) };
    for (lost, is_suggested) in [(1, true), (2, false)] {
        survivor.members[lost].disk = 0;
        world.0.lock().archive.put_standby(&survivor).unwrap();
        let error = world.switchover(|promotion| promotion.dry_run()).unwrap_err();
        assert_eq!(error.to_string().contains("--force"), is_suggested, "{error}");
    }
}

#[test]
fn each_group_needs_a_connected_majority_of_its_own_voters() {
    let groups = [0, FIRST_DATA_GROUP.0].map(|group| GroupManifest { group, ..GroupManifest::default() });
    let cut = Manifest { groups: groups.to_vec(), ..Manifest::default() };
    let check = |records: &[StandbyRecord]| quorum::check(records, &cut, &|_| None);
    // The data group is on the first three of five.
    assert!(check(&[0, 3, 4].map(|n| record(n, 5))).is_err());
    let mut records = [0, 1, 4].map(|n| record(n, 5));
    assert_eq!(Vec::from_iter(check(&records).unwrap().iter().map(|member| member.disk)), [1, 2, 0, 0, 5]);

    for disk in [0, 77] {
        records[0].members[1].disk = disk;
        assert!(check(&records).unwrap_err().to_string().contains("m0 cannot reach the peer port of m1"));
    }
}

#[test]
fn a_repeated_failover_does_not_lead_the_standby_past_its_end() {
    let failover = |promotion: Promotion<'_>| Promotion { mode: PromotionMode::Failover, ..promotion }.run();
    for requests in 1..150 {
        let world = World::new(requests);
        world.0.lock().requests_left = requests;
        let _killed = world.switchover(failover);
        let mut state = world.0.lock();
        state.heal();
        state.late.clear();
        state.run_all();
        let archive = state.archive.clone();
        drop(state);

        let end = world.switchover(failover).unwrap();
        assert_eq!(archive.target(1).unwrap().unwrap().cut, end.cut, "killed after {requests} requests");
    }
}

/// The bucket and the clocks of the command. The clusters take their steps between its requests.
struct World(Mutex<State>);

struct State {
    rng: Rng,
    now: Duration,
    bucket: Arc<MemObjects>,
    /// The clusters' access, which never fails.
    archive: Archive,
    failure_percent: u64,
    /// All later requests fail, which is what the others see of a killed command.
    requests_left: u64,
    /// Puts that have failed, and will still arrive.
    late: Vec<(String, Bytes)>,
    /// Whether each member of the standby, and then the primary, runs and reaches the bucket.
    is_up: [bool; 4],
    /// The step at which some of them fail.
    outage_at: Option<PromotionStep>,
    /// What the primary has logged.
    fence: Option<Fence>,
    /// How many writes it has acknowledged.
    writes: u64,
    cuts: u64,
}

impl World {
    fn new(seed: u64) -> Arc<Self> {
        let bucket = Arc::new(MemObjects::default());
        let mut state = State {
            rng: Rng::new(seed),
            now: Duration::ZERO,
            archive: Archive::new(bucket.clone(), CLUSTER),
            bucket,
            failure_percent: 0,
            requests_left: u64::MAX,
            late: Vec::new(),
            is_up: [true; 4],
            outage_at: None,
            fence: None,
            writes: 0,
            cuts: 0,
        };
        state.run_all();
        Arc::new(Self(Mutex::new(state)))
    }

    fn switchover<T>(self: &Arc<Self>, run: impl FnOnce(Promotion<'_>) -> T) -> T {
        let archive = Archive::new(self.clone(), CLUSTER);
        run(Promotion {
            archive: &archive,
            io: &**self,
            mode: PromotionMode::Switchover,
            standby: None,
            timeout: Duration::from_secs(1),
        })
    }

    fn connect(&self) -> Result<Arc<MemObjects>, ObjectError> {
        let mut state = self.0.lock();
        let actor = state.rng.below(16) as usize;
        state.run(actor);
        state.requests_left = state.requests_left.saturating_sub(1);
        if state.requests_left == 0 || state.rng.below(100) < state.failure_percent {
            return Err(ObjectError::Failed("no response".into()));
        }
        Ok(Arc::clone(&state.bucket))
    }
}

impl State {
    fn draw_faults(&mut self) {
        self.is_up = [true; 4];
        self.failure_percent = 3;
        self.requests_left = self.rng.range(1, 200);
        let steps = [PromotionStep::RollCall, PromotionStep::Fence, PromotionStep::CatchUp, PromotionStep::Decide];
        self.outage_at = self.rng.pick(&steps).copied();
    }

    fn heal(&mut self) {
        self.is_up = [true, true, false, true];
        self.failure_percent = 0;
        self.requests_left = u64::MAX;
        self.outage_at = None;
    }

    fn run_all(&mut self) {
        for actor in 0..=PRIMARY {
            self.run(actor);
        }
    }

    fn run(&mut self, actor: usize) {
        match actor {
            0..PRIMARY if self.is_up[actor] => self.run_standby(actor),
            PRIMARY => self.run_primary(),
            NETWORK => {
                if let Some(at) = self.rng.index(self.late.len()) {
                    let (key, object) = self.late.swap_remove(at);
                    self.bucket.publish(&key, object).unwrap();
                }
            }
            _ => {}
        }
    }

    /// Archives its state, and only then reads the fence. So its last manifest can show a fence that it has lifted.
    fn run_primary(&mut self) {
        if self.is_up[PRIMARY] {
            self.cuts += 1;
            let group = GroupManifest {
                index: self.writes,
                is_fenced: self.fence.is_some_and(Fence::is_raised),
                fence_attempt: self.fence.map_or(0, |fence| fence.attempt),
                ..GroupManifest::default()
            };
            let key = CutKey { log_ms: self.cuts, wall_time_ms: self.cuts, since_ms: 1 };
            let version = ClusterVersion::NEWEST.0.into();
            self.archive.put_manifest(&Manifest { key, version, groups: vec![group], ..Manifest::default() }).unwrap();
            let roll_call = self.archive.roll_call().unwrap();
            let sources = vec!["shop".into()];
            self.archive
                .put_primary(&PrimaryRecord { roll_call, allows_standby: true, is_archiving: true, sources })
                .unwrap();
            self.fence = self.archive.fence(self.fence).unwrap();
        }
        if !self.fence.is_some_and(Fence::is_raised) {
            self.writes += 1;
        }
    }

    fn run_standby(&self, n: usize) {
        let archive = &self.archive;
        if archive.end().unwrap().is_some() {
            archive.put_serving().unwrap();
            return;
        }
        let open = archive.fence(None).unwrap().filter(|fence| fence.is_raised());
        let settled = open.and_then(|fence| archive.target(fence.attempt).unwrap());
        let cut = Some(settled.unwrap_or_default().cut);
        let roll_call = archive.roll_call().unwrap();
        archive.put_standby(&StandbyRecord { cut, settled, roll_call, ..record(n, 3) }).unwrap();
    }
}

impl PromotionIo for World {
    fn now(&self) -> Duration {
        self.0.lock().now
    }

    fn wall_ms(&self) -> u64 {
        self.now().as_millis() as u64
    }

    fn sleep(&self, duration: Duration) {
        let mut state = self.0.lock();
        state.now += duration;
        state.run_all();
    }

    fn random(&self) -> u64 {
        self.0.lock().rng.next_u64()
    }

    fn on_step(&self, step: PromotionStep) {
        let mut state = self.0.lock();
        if state.outage_at == Some(step) {
            let is_up = [(); 4].map(|()| state.rng.coin());
            state.is_up = is_up;
        }
    }
}

impl ObjectStore for World {
    fn put(&self, key: &str, object: Bytes) -> Result<(), ObjectError> {
        self.publish(key, object)
    }

    fn publish(&self, key: &str, object: Bytes) -> Result<(), ObjectError> {
        let bucket = self.connect();
        let mut state = self.0.lock();
        if bucket.is_err() && state.rng.coin() && state.late.iter().all(|(late, _)| late != key) {
            state.late.push((key.to_owned(), object.clone()));
        }
        bucket?.publish(key, object)
    }

    fn get_range(&self, key: &str, range: Range<u64>) -> Result<Bytes, ObjectError> {
        self.connect()?.get_range(key, range)
    }

    fn get(&self, key: &str) -> Result<Bytes, ObjectError> {
        self.connect()?.get(key)
    }

    fn size(&self, key: &str) -> Result<u64, ObjectError> {
        self.connect()?.size(key)
    }

    fn delete(&self, key: &str) -> Result<(), ObjectError> {
        self.connect()?.delete(key)
    }

    fn list(&self, directory: &str, after: &str) -> Result<Vec<String>, ObjectError> {
        self.connect()?.list(directory, after)
    }

    fn directories(&self, directory: &str) -> Result<Vec<String>, ObjectError> {
        self.connect()?.directories(directory)
    }
}

/// The record of a member that reaches all others.
fn record(n: usize, size: u64) -> StandbyRecord {
    let members = (0..size).map(|n| ListedMember { name: format!("m{n}"), disk: n + 1 }).collect();
    StandbyRecord { member: format!("m{n}"), members, ..StandbyRecord::default() }
}

const CLUSTER: ClusterId = ClusterId(1);
// The actors after the three members of the standby.
const PRIMARY: usize = 3;
const NETWORK: usize = 4;
