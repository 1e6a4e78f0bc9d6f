//! Hosted replicas of each protocol: restarts, snapshots, membership, power loss, and directories that must not open.
#![allow(clippy::unwrap_used, clippy::indexing_slicing, reason = "tests fail by panicking")]

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use bytes::{Buf, Bytes};
use tokio::sync::oneshot;
use triune_consensus::driver::{CallError, ExitError, Hosted, HostedConfig, OpenError, Start};
use triune_consensus::replica::{App, AppError};
use triune_consensus::{
    ConfigChange, Configuration, Entry, Protocol, Role, RoleChange, paxos::Paxos, raft::Raft, zab::Zab,
};
use triune_sim::{Rng, cancel_at};
use triune_storage::{Disk, Fate, LockError, MemDisk};
use triune_transport::mem::{MemConfig, MemNetwork};
use triune_transport::{GroupId, Nanos, NodeId, Transport};

const FRAME_BYTES: usize = 4 << 10;
const COMMAND_BYTES: usize = 1 << 10;
/// The size of one number in a snapshot. From 33 numbers on, a snapshot is larger than a frame.
const RECORD_BYTES: usize = 128;

trait Tested: Protocol<Msg: Send, Detail: Send> + Send + 'static {}
impl<P: Protocol<Msg: Send, Detail: Send> + Send + 'static> Tested for P {}

#[derive(Default)]
struct History {
    /// The numbers of all applied commands.
    numbers: Vec<u64>,
    probe: Arc<Probe>,
}

/// What a test shares with a replica's application.
#[derive(Default)]
struct Probe {
    /// Runs once, at the start of the next serialization.
    hook: Mutex<Option<Box<dyn FnOnce() + Send>>>,
    restores: AtomicUsize,
}

impl App for History {
    type Response = u64;
    type Query = ();
    type QueryResult = Vec<u64>;

    fn apply(&mut self, entry: &Entry) -> u64 {
        let number = entry.head.clone().get_u64();
        self.numbers.push(number);
        number
    }

    fn query(&self, (): ()) -> Vec<u64> {
        self.numbers.clone()
    }

    fn snapshot(&self) -> impl FnOnce() -> Bytes + Send + 'static {
        let numbers = self.numbers.clone();
        let probe = Arc::clone(&self.probe);
        move || {
            let hook = probe.hook.lock().unwrap().take();
            if let Some(hook) = hook {
                hook();
            }
            numbers.iter().map(|number| padded(*number, RECORD_BYTES)).collect::<Vec<_>>().concat().into()
        }
    }

    fn restore(&mut self, state: Bytes) -> Result<(), AppError> {
        self.numbers = state.chunks(RECORD_BYTES).map(|mut record| record.get_u64()).collect();
        self.probe.restores.fetch_add(1, Ordering::Relaxed);
        Ok(())
    }
}

fn padded(number: u64, bytes: usize) -> Vec<u8> {
    number.to_be_bytes().repeat(bytes / 8)
}

fn config(id: u64, start: Start) -> HostedConfig {
    let mut config = HostedConfig::new(NodeId(id), start);
    config.timeout = Duration::from_secs(1);
    config.command_bytes_max = COMMAND_BYTES;
    config.snapshot_after_bytes = 4 << 10;
    config.segment_bytes = 16 << 10;
    config.protocol.heartbeat = Nanos::from_millis(20);
    config.protocol.election_min = Nanos::from_millis(150);
    config.protocol.election_max = Nanos::from_millis(300);
    config.protocol.keep_bytes = 200;
    config.protocol.append_bytes_max = FRAME_BYTES / 2;
    config.protocol.chunk_bytes_max = FRAME_BYTES / 2;
    config
}

fn bootstrap(voters: u64) -> Start {
    Start::Bootstrap((1..=voters).map(NodeId).collect())
}

async fn pause() {
    tokio::time::sleep(Duration::from_millis(5)).await;
}

/// A serialization that blocks until this is dropped.
struct Blocked {
    began: oneshot::Receiver<()>,
    _release: oneshot::Sender<()>,
}

impl Blocked {
    fn has_begun(&self) -> bool {
        !self.began.is_empty()
    }
}

/// Replicas on disks in memory, and the result of each command.
struct Group<P: Tested> {
    network: MemNetwork,
    disks: BTreeMap<u64, MemDisk>,
    replicas: BTreeMap<u64, Hosted<P, History>>,
    probes: BTreeMap<u64, Arc<Probe>>,
    /// Changes the settings of each replica that is opened.
    configure: fn(&mut HostedConfig),
    /// By the command's number.
    results: Vec<Result<u64, CallError>>,
}

impl<P: Tested> Group<P> {
    async fn of(voters: u64) -> Self {
        let network = MemNetwork::new(MemConfig { frame_bytes_max: FRAME_BYTES, ..MemConfig::default() });
        let mut group = Self {
            network,
            disks: BTreeMap::new(),
            replicas: BTreeMap::new(),
            probes: BTreeMap::new(),
            configure: |_| {},
            results: Vec::new(),
        };
        for id in 1..=voters {
            group.open(id, bootstrap(voters)).await.unwrap();
        }
        group
    }

    async fn open(&mut self, id: u64, start: Start) -> Result<(), OpenError> {
        let disk = Arc::new(self.disks.entry(id).or_default().clone());
        let transport = Arc::new(self.network.join(NodeId(id)).unwrap());
        let app = History { numbers: Vec::new(), probe: Arc::clone(self.probes.entry(id).or_default()) };
        let mut config = config(id, start);
        (self.configure)(&mut config);
        self.replicas.insert(id, Hosted::open_on(disk, config, app, transport).await?);
        Ok(())
    }

    fn on_serialization(&self, id: u64, hook: impl FnOnce() + Send + 'static) {
        *self.probes[&id].hook.lock().unwrap() = Some(Box::new(hook));
    }

    /// Makes the replica's next serialization block.
    fn block(&self, id: u64) -> Blocked {
        let (begin, began) = oneshot::channel();
        let (release, released) = oneshot::channel();
        self.on_serialization(id, || {
            let _test_has_ended = begin.send(());
            released.blocking_recv().unwrap_err();
        });
        Blocked { began, _release: release }
    }

    /// Writes until the replica is blocked in a serialization.
    async fn write_until_blocked(&mut self, id: u64) -> Blocked {
        let blocked = self.block(id);
        while !blocked.has_begun() {
            self.write(1).await;
        }
        blocked
    }

    async fn stop(&mut self, id: u64) -> Result<(), ExitError> {
        self.replicas.remove(&id).unwrap().stop().await
    }

    /// Proposes one command on each replica, and returns how many were acknowledged.
    async fn propose_everywhere(&mut self) -> usize {
        let mut acknowledged = 0;
        for replica in self.replicas.values() {
            let result = replica.propose(padded(self.results.len() as u64, COMMAND_BYTES)).await;
            acknowledged += usize::from(result.is_ok());
            self.results.push(result);
        }
        if acknowledged == 0 {
            pause().await;
        }
        acknowledged
    }

    async fn write(&mut self, commands: usize) {
        let mut acknowledged = 0;
        while acknowledged < commands {
            acknowledged += self.propose_everywhere().await;
        }
    }

    /// Writes until no running replica has any of the present entries in its log.
    async fn compact(&mut self) {
        self.write(1).await;
        let replicas = self.replicas.clone();
        for replica in replicas.values() {
            read(replica).await;
            let last = replica.view().await.unwrap().last.index;
            while replica.view().await.unwrap().base.index < last {
                self.write(1).await;
            }
        }
    }

    async fn change(&self, change: ConfigChange, is_made: impl Fn(&Configuration) -> bool) {
        for replica in self.replicas.values().cycle() {
            let result = replica.change(change.clone()).await;
            // After an unknown outcome, the leader rejects the repetition as invalid.
            if let Ok(()) | Err(CallError::Admin(triune_consensus::AdminError::Invalid(_))) = result {
                assert!(is_made(&replica.view().await.unwrap().config), "{change:?}: {result:?}");
                return;
            }
            pause().await;
        }
    }

    /// Checks that all replicas have one history, and that it agrees with each result.
    async fn check(&mut self) {
        // This decides the commands whose outcome is unknown.
        self.write(1).await;
        let history = read(self.replicas.values().next().unwrap()).await;
        for replica in self.replicas.values() {
            let other = read(replica).await;
            assert!(other.starts_with(&history), "{other:?} after {history:?}");
        }
        let applied = BTreeSet::from_iter(&history);
        assert_eq!(applied.len(), history.len(), "a command is repeated: {history:?}");
        for (number, result) in (0..).zip(&self.results) {
            match result {
                Ok(response) => assert!(*response == number && applied.contains(&number), "{number} is lost"),
                Err(CallError::Unknown) => {}
                Err(error) => assert!(!applied.contains(&number), "{number} is applied despite {error:?}"),
            }
        }
    }
}

async fn read<P: Tested>(replica: &Hosted<P, History>) -> Vec<u64> {
    loop {
        match replica.read(()).await {
            Ok(history) => return history,
            Err(CallError::Stopped) => panic!("{:?}", replica.stopped().await),
            Err(_) => pause().await,
        }
    }
}

struct TempDir(PathBuf);

impl TempDir {
    fn new(name: &str) -> Self {
        Self(Path::new(env!("CARGO_TARGET_TMPDIR")).join(format!("hosted-{name}-{}", std::process::id())))
    }

    async fn open<P: Tested>(&self, config: HostedConfig) -> Result<Hosted<P, History>, OpenError> {
        let transport = lone_transport(config.protocol.node);
        Hosted::open(&self.0, config, History::default(), transport).await
    }

    fn log_bytes(&self) -> u64 {
        let files = fs::read_dir(self.0.join("wal")).unwrap();
        files.filter_map(|file| file.unwrap().metadata().ok()).map(|file| file.len()).sum()
    }
}

impl Drop for TempDir {
    fn drop(&mut self) {
        let _absent = fs::remove_dir_all(&self.0);
    }
}

fn lone_transport(node: NodeId) -> Arc<dyn Transport> {
    Arc::new(MemNetwork::default().join(node).unwrap())
}

/// Declares a test for each function and protocol.
macro_rules! tests {
    ($module:ident, $protocol:ident: $($test:ident)*) => {
        mod $module {$(
            #[tokio::test]
            async fn $test() {
                // Spawning proves that the futures are `Send`.
                let test = tokio::spawn(super::$test::<super::$protocol>());
                tokio::time::timeout(super::Duration::from_secs(180), test).await.unwrap().unwrap();
            }
        )*}
    };
    ($($test:ident)*) => {
        tests!(raft, Raft: $($test)*);
        tests!(paxos, Paxos: $($test)*);
        tests!(zab, Zab: $($test)*);
    };
}

tests! {
    compaction_shrinks_the_files
    a_lagging_replica_gets_a_snapshot_larger_than_a_frame
    a_wiped_replica_is_rejected_and_can_be_replaced
    a_rewound_replica_stops_for_good
    a_corrupt_snapshot_is_rejected_and_can_be_fetched_again
    power_loss_keeps_every_acknowledged_command
    a_command_without_a_quorum_has_an_unknown_outcome
    writes_continue_in_the_same_epoch_during_a_serialization
    writes_continue_during_a_serialization_for_a_new_replica
    a_stop_waits_for_a_serialization_and_saves_the_copied_state
    a_snapshot_is_installed_during_the_serialization_of_an_older_one
    a_panic_during_a_serialization_is_reported_and_loses_nothing
    a_watch_reports_the_current_leader_once
    a_watch_reports_the_next_leader_and_the_stop
}

// These do not depend on the protocol.
tests! { any, Raft:
    a_directory_opens_only_for_its_owner
    invalid_settings_are_rejected
    an_interrupted_first_start_can_be_repeated
    a_snapshot_waits_for_disk_space
    a_snapshot_that_waits_for_disk_space_does_not_delay_one_for_a_peer
    dropped_calls_repeat_nothing_and_unlock_the_directory
    a_panic_of_the_application_is_reported
}

async fn compaction_shrinks_the_files<P: Tested>() {
    let dir = TempDir::new(P::NAME);
    let mut group = Group::<P>::of(0).await;
    let mut uncompacted = config(1, bootstrap(1));
    uncompacted.snapshot_after_bytes = u64::MAX;
    group.replicas.insert(1, dir.open(uncompacted).await.unwrap());
    group.write(200).await;
    group.stop(1).await.unwrap();
    let before = dir.log_bytes();

    group.replicas.insert(1, dir.open(config(1, Start::Restart)).await.unwrap());
    while dir.log_bytes() > before / 2 {
        group.write(1).await;
    }
    // The stopped handle still exists, and must not hold the lock.
    group.replicas[&1].stop().await.unwrap();
    group.replicas.insert(1, dir.open(config(1, Start::Restart)).await.unwrap());
    group.check().await;
}

async fn a_lagging_replica_gets_a_snapshot_larger_than_a_frame<P: Tested>() {
    let mut group = Group::<P>::of(3).await;
    group.write(2).await;
    group.stop(3).await.unwrap();
    group.write(2 * FRAME_BYTES / RECORD_BYTES).await;
    group.compact().await;
    group.open(3, Start::Restart).await.unwrap();
    group.check().await;
}

async fn a_wiped_replica_is_rejected_and_can_be_replaced<P: Tested>() {
    let mut group = Group::<P>::of(3).await;
    group.compact().await;
    group.stop(3).await.unwrap();
    group.disks.remove(&3);
    assert!(matches!(group.open(3, Start::Restart).await, Err(OpenError::Empty)));

    let new = NodeId(4);
    group.open(4, Start::Join).await.unwrap();
    group.change(ConfigChange::AddLearner(new), |config| config.contains(new)).await;
    group.change(ConfigChange::Replace { old: NodeId(3), new }, |config| config.is_voter(new)).await;
    group.compact().await;
    for id in [1, 2, 4] {
        group.stop(id).await.unwrap();
    }
    // These are a quorum only if they remember the change, which their logs no longer have.
    for id in [2, 4] {
        group.open(id, Start::Restart).await.unwrap();
    }
    group.check().await;
}

async fn a_rewound_replica_stops_for_good<P: Tested>() {
    // Only the leader that got the acknowledgements can notice, so an election makes an attempt void.
    loop {
        let mut group = Group::<P>::of(3).await;
        group.check().await;
        let id = group.replicas[&1].leader().await.unwrap().0 % 3 + 1;
        let copy = group.disks[&id].power_loss(&mut |_| Fate::Kept);
        group.compact().await;
        group.stop(id).await.unwrap();
        group.disks.insert(id, copy);
        group.open(id, Start::Restart).await.unwrap();
        while !matches!(group.replicas[&id].read(()).await, Ok(_) | Err(CallError::Stopped)) {
            pause().await;
        }
        if let Err(error) = group.stop(id).await {
            assert!(matches!(error, ExitError::DataLost), "{error}");
            assert!(matches!(group.open(id, Start::Restart).await, Err(OpenError::DataLost(_))));
            return;
        }
    }
}

async fn a_corrupt_snapshot_is_rejected_and_can_be_fetched_again<P: Tested>() {
    let mut group = Group::<P>::of(3).await;
    group.compact().await;
    group.stop(3).await.unwrap();
    // Each field of the header, and the start of the state.
    for offset in (0..80).step_by(4) {
        assert!(group.disks[&3].flip("snapshot", offset, 1));
        assert!(matches!(group.open(3, Start::Restart).await, Err(OpenError::CorruptSnapshot)), "byte {offset}");
        group.disks[&3].flip("snapshot", offset, 1);
    }
    group.disks[&3].remove("snapshot").unwrap();
    group.open(3, Start::Restart).await.unwrap();
    group.check().await;
}

/// The seed chooses the disk operation at which each replica fails, and the unsynced sectors that survive. It does not
/// control the threads.
async fn power_loss_keeps_every_acknowledged_command<P: Tested>() {
    let env = |name, default: u64| std::env::var(name).map_or(default, |text| text.parse().unwrap());
    let mut runs = Vec::new();
    for seed in (env("SEED", 1)..).take(8) {
        runs.push((seed, tokio::spawn(lose_power::<P>(seed))));
    }
    for (seed, run) in runs {
        assert!(run.await.is_ok(), "SEED={seed}");
    }
}

async fn lose_power<P: Tested>(seed: u64) {
    let mut rng = Rng::new(seed);
    // A single voter has no peer whose copy could hide a loss.
    let voters = if seed.is_multiple_of(2) { 1 } else { 3 };
    let mut group = Group::<P>::of(voters).await;
    group.write(1).await;
    for _ in 0..3 {
        for disk in group.disks.values() {
            disk.cut_power_after(rng.below(80));
        }
        // Replicas that failed early in the last round now install a snapshot.
        group.propose_everywhere().await;
        while group.propose_everywhere().await > 0 {}
        for id in 1..=voters {
            group.disks[&id].cut_power_after(0);
            let exit = group.stop(id).await;
            assert!(matches!(exit, Err(ExitError::Log(_) | ExitError::Snapshot(_))), "{exit:?}");
        }
        for id in 1..=voters {
            let disk = group.disks[&id].power_loss(&mut |_| *rng.pick(&[Fate::Lost, Fate::Kept, Fate::Torn]).unwrap());
            group.disks.insert(id, disk);
            group.open(id, Start::Restart).await.unwrap();
        }
    }
    group.check().await;
}

async fn a_command_without_a_quorum_has_an_unknown_outcome<P: Tested>() {
    let mut group = Group::<P>::of(2).await;
    // The leader may step down before the command arrives.
    while !group.results.contains(&Err(CallError::Unknown)) {
        group.write(1).await;
        let follower = 3 - group.replicas[&1].leader().await.unwrap().0;
        group.stop(follower).await.unwrap();
        assert_eq!(group.propose_everywhere().await, 0);
        group.open(follower, Start::Restart).await.unwrap();
    }
    group.check().await;
}

async fn writes_continue_in_the_same_epoch_during_a_serialization<P: Tested>() {
    // A loaded machine can cause an election by itself, which makes an attempt void. A blocked leader voids them all.
    loop {
        let mut group = Group::<P>::of(3).await;
        let mut blocked = Vec::new();
        for id in 1..=3 {
            blocked.push(group.write_until_blocked(id).await);
        }
        let before = group.replicas[&1].view().await.unwrap();
        // A follower that hears no leader for this long starts an election.
        let election_at = Instant::now() + config(1, Start::Restart).protocol.election_max.into();
        while Instant::now() < election_at {
            group.write(20).await;
        }
        group.check().await;
        let after = group.replicas[&1].view().await.unwrap();

        drop(blocked);
        group.compact().await;
        group.check().await;
        if after.epoch == before.epoch {
            return;
        }
    }
}

async fn writes_continue_during_a_serialization_for_a_new_replica<P: Tested>() {
    let mut group = Group::<P>::of(1).await;
    group.compact().await;
    // Without saves, the next serialization is the one for the learner.
    group.stop(1).await.unwrap();
    group.configure = |config| config.snapshot_after_bytes = u64::MAX;
    group.open(1, Start::Restart).await.unwrap();
    let blocked = group.block(1);
    group.change(ConfigChange::AddLearner(NodeId(2)), |config| config.contains(NodeId(2))).await;
    group.open(2, Start::Join).await.unwrap();
    // It is not among the replicas that get commands, because each would wait for a leader.
    let learner = group.replicas.remove(&2).unwrap();
    while !blocked.has_begun() {
        pause().await;
    }
    group.write(20).await;
    assert_eq!(learner.view().await.unwrap().applied.0, 0);

    // The learner would repeat these 20 commands if the snapshot had them.
    drop(blocked);
    group.replicas.insert(2, learner);
    group.check().await;
    assert_eq!(read(&group.replicas[&2]).await, read(&group.replicas[&1]).await);
}

async fn a_stop_waits_for_a_serialization_and_saves_the_copied_state<P: Tested>() {
    let mut group = Group::<P>::of(1).await;
    let blocked = group.write_until_blocked(1).await;
    group.write(20).await;
    let replica = group.replicas.remove(&1).unwrap();
    let mut watch = replica.watch_leader();
    let stop = tokio::spawn(async move { replica.stop().await });
    while watch.next().await.is_some() {}
    pause().await;
    assert!(!stop.is_finished());
    assert!(!has_snapshot(&group.disks[&1]));

    drop(blocked);
    stop.await.unwrap().unwrap();
    assert!(has_snapshot(&group.disks[&1]));
    // The replica would repeat the last 20 commands if the snapshot had them.
    group.open(1, Start::Restart).await.unwrap();
    group.check().await;
}

fn has_snapshot(disk: &MemDisk) -> bool {
    disk.list("").unwrap().iter().any(|name| name == "snapshot")
}

async fn a_snapshot_is_installed_during_the_serialization_of_an_older_one<P: Tested>() {
    let mut group = Group::<P>::of(3).await;
    let blocked = group.write_until_blocked(3).await;
    let isolated = group.replicas.remove(&3).unwrap();
    for peer in [1, 2] {
        group.network.cut(NodeId(3), NodeId(peer));
    }
    group.compact().await;
    let missed = isolated.view().await.unwrap().last.index.next();
    let restores = || group.probes[&3].restores.load(Ordering::Relaxed);
    let restores_before = restores();
    for peer in [1, 2] {
        group.network.heal(NodeId(3), NodeId(peer));
    }
    while restores() == restores_before {
        pause().await;
    }

    drop(blocked);
    while isolated.view().await.unwrap().base.index < missed {
        pause().await;
    }
    // Without peers, the replica has only what it saved last, which must be the newer snapshot.
    group.replicas.insert(3, isolated);
    for id in 1..=3 {
        group.stop(id).await.unwrap();
    }
    group.open(3, Start::Restart).await.unwrap();
    assert!(group.replicas[&3].view().await.unwrap().applied >= missed);
    group.open(1, Start::Restart).await.unwrap();
    group.check().await;
}

async fn a_panic_during_a_serialization_is_reported_and_loses_nothing<P: Tested>() {
    let mut group = Group::<P>::of(1).await;
    group.compact().await;
    group.on_serialization(1, || panic!("cannot serialize"));
    while group.results.last() != Some(&Err(CallError::Stopped)) {
        group.propose_everywhere().await;
    }
    let exit = group.stop(1).await;
    assert!(matches!(&exit, Err(ExitError::Panicked(message)) if message == "cannot serialize"), "{exit:?}");
    group.open(1, Start::Restart).await.unwrap();
    group.check().await;
}

async fn a_watch_reports_the_current_leader_once<P: Tested>() {
    let mut group = Group::<P>::of(1).await;
    group.write(1).await;
    let mut watch = group.replicas[&1].watch_leader();
    let epoch = group.replicas[&1].view().await.unwrap().epoch;
    assert_eq!(watch.next().await, Some(RoleChange { role: Role::Leader, leader: Some(NodeId(1)), epoch }));
    group.write(1).await;
    assert_eq!(cancel_at(0, watch.next()).await, None);
}

async fn a_watch_reports_the_next_leader_and_the_stop<P: Tested>() {
    let mut group = Group::<P>::of(3).await;
    group.check().await;
    let old = group.replicas[&1].leader().await.unwrap();
    let mut old_watch = group.replicas[&old.0].watch_leader();
    let mut watch = group.replicas[&(old.0 % 3 + 1)].watch_leader();

    group.stop(old.0).await.unwrap();
    assert_eq!(old_watch.next().await, None);
    assert_eq!(old_watch.next().await, None);
    let mut last = watch.next().await.unwrap();
    while last.leader.is_none_or(|leader| leader == old) {
        last = watch.next().await.unwrap();
    }

    // The last replica is no quorum, so it loses its leader.
    let other = (old.0 + 1) % 3 + 1;
    group.stop(other).await.unwrap();
    while last.leader.is_some() {
        last = watch.next().await.unwrap();
    }
    assert_ne!(last.role, Role::Leader);
}

async fn a_directory_opens_only_for_its_owner<P: Tested>() {
    let dir = TempDir::new("owner");
    let restart = || config(1, Start::Restart);
    let replica = dir.open::<P>(config(1, bootstrap(3))).await.unwrap();
    assert!(matches!(dir.open::<P>(restart()).await, Err(OpenError::Lock(LockError::InUse { .. }))));
    replica.stop().await.unwrap();

    let mut other_group = restart();
    other_group.protocol.group = GroupId(1);
    assert!(matches!(dir.open::<P>(other_group).await, Err(OpenError::Mismatch { .. })));
    assert!(matches!(dir.open::<P>(config(2, Start::Restart)).await, Err(OpenError::Mismatch { .. })));
    assert!(matches!(dir.open::<Zab>(restart()).await, Err(OpenError::Mismatch { .. })));
    for start in [bootstrap(3), Start::Join] {
        assert!(matches!(dir.open::<P>(config(1, start)).await, Err(OpenError::Exists)));
    }
    for name in ["wal", "identity"] {
        fs::rename(dir.0.join(name), dir.0.join("aside")).unwrap();
        assert!(matches!(dir.open::<P>(restart()).await, Err(OpenError::DataLost(_))));
        fs::rename(dir.0.join("aside"), dir.0.join(name)).unwrap();
    }
    dir.open::<P>(restart()).await.unwrap().stop().await.unwrap();
}

async fn invalid_settings_are_rejected<P: Tested>() {
    let disk = Arc::new(MemDisk::new());
    let open = |config| Hosted::<P, _>::open_on(disk.clone(), config, History::default(), lone_transport(NodeId(1)));
    let mut invalid = vec![config(1, bootstrap(1)); 7];
    invalid[0].protocol.node = NodeId(0);
    invalid[1].protocol.node = NodeId(2);
    invalid[2].protocol.quiesce_after = 1;
    invalid[3].start = bootstrap(0);
    invalid[4].start = Start::Bootstrap([NodeId(0), NodeId(1)].into());
    invalid[5].driver.requests_max = usize::MAX;
    invalid[6].segment_bytes = 1;
    for config in invalid {
        assert!(matches!(open(config).await, Err(OpenError::Config(_) | OpenError::Log(_))));
    }
    let replica = open(config(1, bootstrap(1))).await.unwrap();
    assert_eq!(replica.propose(vec![0; FRAME_BYTES]).await, Err(CallError::TooLarge { bytes_max: COMMAND_BYTES }));
}

async fn an_interrupted_first_start_can_be_repeated<P: Tested>() {
    for operations in 0.. {
        let mut rng = Rng::new(operations);
        let mut group = Group::<P>::of(0).await;
        group.disks.entry(1).or_default().cut_power_after(operations);
        if group.open(1, bootstrap(1)).await.is_ok() {
            return;
        }
        let disk = group.disks[&1].power_loss(&mut |_| *rng.pick(&[Fate::Lost, Fate::Kept]).unwrap());
        group.disks.insert(1, disk);
        match group.open(1, bootstrap(1)).await {
            Err(OpenError::Exists) => group.open(1, Start::Restart).await.unwrap(),
            opened => opened.unwrap(),
        }
        group.check().await;
    }
}

async fn a_snapshot_waits_for_disk_space<P: Tested>() {
    let mut group = Group::<P>::of(1).await;
    let disk = group.disks[&1].clone();
    disk.set_capacity(Some(disk.used()));
    while !matches!(group.results.last(), Some(Err(CallError::Rejected(_)))) {
        group.propose_everywhere().await;
    }
    disk.set_capacity(None);
    group.compact().await;
    group.check().await;
}

async fn a_snapshot_that_waits_for_disk_space_does_not_delay_one_for_a_peer<P: Tested>() {
    let mut group = Group::<P>::of(1).await;
    group.compact().await;
    let blocked = group.write_until_blocked(1).await;
    group.change(ConfigChange::AddLearner(NodeId(2)), |config| config.contains(NodeId(2))).await;
    let disk = group.disks[&1].clone();
    disk.set_capacity(Some(0));
    drop(blocked);

    group.open(2, Start::Join).await.unwrap();
    while group.probes[&2].restores.load(Ordering::Relaxed) == 0 {
        pause().await;
    }
    disk.set_capacity(None);
    group.check().await;
}

async fn dropped_calls_repeat_nothing_and_unlock_the_directory<P: Tested>() {
    let dir = TempDir::new("dropped");
    let mut group = Group::<P>::of(0).await;
    group.replicas.insert(1, dir.open(config(1, bootstrap(1))).await.unwrap());
    for point in 0..6 {
        let replica = group.replicas.remove(&1).unwrap();
        let result = cancel_at(point, replica.propose(padded(group.results.len() as u64, 8))).await;
        group.results.push(result.unwrap_or(Err(CallError::Unknown)));
        drop(replica);
        reopen::<P>(&dir).await.stop().await.unwrap();
        cancel_at(point, dir.open::<P>(config(1, Start::Restart))).await;
        group.replicas.insert(1, reopen(&dir).await);
        group.check().await;
    }
}

/// Restarts replica 1 as soon as its directory is unlocked.
async fn reopen<P: Tested>(dir: &TempDir) -> Hosted<P, History> {
    loop {
        match dir.open(config(1, Start::Restart)).await {
            Err(OpenError::Lock(LockError::InUse { .. })) => pause().await,
            opened => return opened.unwrap(),
        }
    }
}

async fn a_panic_of_the_application_is_reported<P: Tested>() {
    let mut group = Group::<P>::of(1).await;
    group.write(1).await;
    let replica = &group.replicas[&1];
    assert_eq!(replica.propose("short").await, Err(CallError::Unknown));
    assert!(matches!(replica.stopped().await, Err(ExitError::Panicked(_))));
    assert_eq!(replica.propose(padded(0, 8)).await, Err(CallError::Stopped));
    assert_eq!(replica.leader().await, Err(CallError::Stopped));
}
