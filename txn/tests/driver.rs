//! The driver over real queues: any protocol's machines, the log on disk, resources that misbehave.

#![allow(clippy::unwrap_used, clippy::indexing_slicing, reason = "a test")]

use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use triune_storage::{Disk, MemDisk, MemStore, OpenMode, OrderedStore, Table, WalConfig};
use triune_transport::mem::{MemConfig, MemNetwork};
use triune_transport::{Nanos, NodeId};
use triune_txn::commit::{
    Advice, Branch, CommitError, Config, Event, LogWrite, Outcome, Phase, Protocol, Recovered, Redo, ResolveError,
    Role, TxnId,
};
use triune_txn::driver::{
    self, Closures, CommitFailure, DecisionLog, DriverConfig, DriverExit, DriverHandle, KvStore, KvWork, LogError,
    MemLog, Promise, Resource, ResourceError, StartError, WalLog,
};
use triune_txn::e3pc::E3pc;
use triune_txn::paxos_commit::PaxosCommit;
use triune_txn::three_phase::ThreePhase;
use triune_txn::two_phase::TwoPhase;

const COORDINATOR: NodeId = NodeId(9);
/// A participant with a short resource timeout. The others have a long one, so that a slow machine causes no abort.
const IMPATIENT: NodeId = NodeId(7);

type Events = Arc<Mutex<Vec<Event>>>;

fn config(node: NodeId, role: Role, events: &Events) -> DriverConfig {
    let mut machine = Config::new(node);
    machine.resend = Nanos::from_millis(20);
    machine.inquire = Nanos::from_millis(20);
    machine.resource_timeout = if node == IMPATIENT { Nanos::from_millis(100) } else { Nanos::from_secs(60) };
    machine.checkpoint_records = 32;
    machine.limits.remembered_max = 64;
    machine.paxos.acceptors = vec![COORDINATOR];
    machine.paxos.leaders = vec![COORDINATOR];
    let seen = Arc::clone(events);
    DriverConfig {
        roles: vec![role],
        on_event: Arc::new(move |_, event| seen.lock().unwrap().push(event.clone())),
        ..DriverConfig::new(machine)
    }
}

struct Cluster {
    network: MemNetwork,
    events: Events,
    /// How often a vote is requested; see [`IMPATIENT`].
    vote_attempts: u32,
}

impl Cluster {
    fn new() -> Self {
        Self { network: MemNetwork::new(MemConfig::default()), events: Events::default(), vote_attempts: 10_000 }
    }

    /// Uses a short vote timeout.
    fn hasty() -> Self {
        Self { vote_attempts: 10, ..Self::new() }
    }

    async fn start(&self, node: NodeId, log: impl DecisionLog, resource: Option<Arc<dyn Resource>>) -> DriverHandle {
        self.try_start::<TwoPhase>(node, log, resource).await.unwrap()
    }

    /// A participant if there is a resource, else all other roles.
    async fn try_start<P: Protocol<Msg: Send> + Send + 'static>(
        &self,
        node: NodeId,
        log: impl DecisionLog,
        resource: Option<Arc<dyn Resource>>,
    ) -> Result<DriverHandle, StartError> {
        let is_participant = |role: &Role| *role == Role::Participant;
        let roles = P::ROLES.iter().copied().filter(|role| is_participant(role) == resource.is_some()).collect();
        let mut config = DriverConfig { roles, ..config(node, Role::Participant, &self.events) };
        let mut machine = Config { vote_attempts: self.vote_attempts, ..(*config.machine).clone() };
        if P::NAME == ThreePhase::NAME {
            // The protocol assumes that live sites never time out.
            machine.inquire = Nanos::from_secs(60);
        }
        config.machine = Arc::new(machine);
        // The name is free again when the driver that had it has ended.
        let transport = loop {
            match self.network.join(node) {
                Some(transport) => break Arc::new(transport),
                None => tokio::task::yield_now().await,
            }
        };
        driver::spawn::<P>(config, Box::new(log), resource, transport).await
    }

    async fn until(&self, event: &Event) {
        while !self.events.lock().unwrap().contains(event) {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    }

    async fn participants(&self, banks: &[Arc<KvStore>; 2]) -> [DriverHandle; 2] {
        let [one, two] = banks.clone();
        [self.start(NodeId(1), MemLog::new(), Some(one)).await, self.start(NodeId(2), MemLog::new(), Some(two)).await]
    }

    fn resource_events(&self) -> usize {
        self.events.lock().unwrap().iter().filter(|event| matches!(event, Event::Resource { .. })).count()
    }
}

fn kv() -> Arc<KvStore> {
    Arc::new(KvStore::new(Arc::new(MemStore::new()), Table(1)))
}

fn work(node: u64, work: KvWork) -> Branch {
    Branch { node: NodeId(node), body: work.body() }
}

fn put(node: u64, key: &'static str) -> Branch {
    work(node, KvWork::new().put(key, "x"))
}

#[tokio::test]
async fn money_moves_whole_or_not_at_all_and_many_transactions_share_a_sync() {
    let cluster = Cluster::new();
    let banks = [kv(), kv()];
    let logs = cluster.participants(&banks).await;
    let coordinator = cluster.start(COORDINATOR, MemLog::new(), None).await;
    for account in 0..8 {
        let deposit = work(1, KvWork::new().add(format!("a{account}"), 100));
        assert_eq!(coordinator.commit(coordinator.begin(), vec![deposit]).await, Ok(Outcome::Commit));
    }
    let mut tasks = tokio::task::JoinSet::new();
    for account in 0..8 {
        let coordinator = coordinator.clone();
        tasks.spawn(async move {
            let mut committed = 0;
            for _ in 0..25 {
                let branches = vec![
                    work(1, KvWork::new().add(format!("a{account}"), -7)),
                    work(2, KvWork::new().add(format!("b{account}"), 7)),
                ];
                let outcome = coordinator.commit(coordinator.begin(), branches).await.unwrap();
                committed += i64::from(outcome == Outcome::Commit);
            }
            committed
        });
    }
    let committed: i64 = tasks.join_all().await.into_iter().sum();
    // 100 = 14 × 7 + 2: the fifteenth is rejected.
    assert_eq!(committed, 8 * 14);
    let total =
        |bank: &KvStore, side: &str| (0..8).map(|n| bank.number(format!("{side}{n}").as_bytes()).unwrap()).sum();
    let (left, right): (i64, i64) = (total(&banks[0], "a"), total(&banks[1], "b"));
    assert_eq!((left, right), (800 - 7 * committed, 7 * committed));
    assert!(coordinator.stats().syncs() < coordinator.stats().writes(), "every write had a sync of its own");
    for driver in logs.iter().chain([&coordinator]) {
        assert!(matches!(driver.stop().await, DriverExit::Stopped));
    }
}

/// A participant on disk dies with outcomes its store has not flushed; the log replays them.
#[tokio::test]
async fn a_participant_on_disk_comes_back_with_everything_it_promised() {
    let cluster = Cluster::new();
    let disk: Arc<dyn Disk> = Arc::new(MemDisk::new());
    let store: Arc<dyn OrderedStore> = Arc::new(MemStore::new());
    let log = || {
        let config = WalConfig { segment_bytes: 64 << 10, ..WalConfig::default() };
        WalLog::open(Arc::clone(&disk), "txn", config).unwrap()
    };
    let coordinator = cluster.start(COORDINATOR, MemLog::new(), None).await;
    let other = kv();
    let _other = cluster.start(NodeId(2), MemLog::new(), Some(other.clone())).await;
    for round in 0..6 {
        let bank = Arc::new(KvStore::new(Arc::clone(&store), Table(1)));
        let participant = cluster.start(NodeId(1), log(), Some(bank.clone())).await;
        for n in 0..20 {
            assert_eq!(bank.number(b"n").unwrap(), round * 20 + n);
            let branches = vec![work(1, KvWork::new().add("n", 1)), work(2, KvWork::new().add("n", 1))];
            // On a slow machine, a participant in doubt asks its peer before that has voted, and the peer aborts.
            while coordinator.commit(coordinator.begin(), branches.clone()).await.unwrap() == Outcome::Abort {
                assert_eq!([&bank, &other].map(|store| store.number(b"n").unwrap()), [round * 20 + n; 2]);
            }
            // The client is acknowledged before the participants apply the commit, so wait for both.
            while bank.number(b"n").unwrap() != round * 20 + n + 1 || other.prepared() > 0 {
                tokio::task::yield_now().await;
            }
        }
        participant.stop().await;
        // What the store has is at most what was flushed: the rest is in the log.
        assert!(KvStore::new(Arc::clone(&store), Table(1)).number(b"n").unwrap() <= (round + 1) * 20);
        // The overlay died with the handle; the transport's name is free again once it is dropped.
        while cluster.network.join(NodeId(1)).is_none() {
            tokio::task::yield_now().await;
        }
    }
    assert_eq!(other.number(b"n").unwrap(), 120);
}

/// A resource with injectable faults.
#[derive(Default)]
struct FaultyResource {
    panics: AtomicBool,
    hangs: AtomicBool,
    /// How often it was asked to prepare.
    asked: AtomicUsize,
    fails_to_commit: AtomicUsize,
    committed: AtomicUsize,
    aborted: AtomicUsize,
    fails_to_flush: AtomicBool,
    flushes: AtomicUsize,
    /// Releases the hanging calls.
    release: tokio::sync::Notify,
    /// The error that it returns from `recover`.
    recovers: Mutex<Option<ResourceError>>,
}

#[async_trait]
impl Resource for FaultyResource {
    async fn prepare(&self, _: TxnId, body: Bytes) -> Result<Promise, ResourceError> {
        self.asked.fetch_add(1, Ordering::SeqCst);
        assert!(!self.panics.load(Ordering::SeqCst), "the resource panics");
        if self.hangs.load(Ordering::SeqCst) {
            self.release.notified().await;
        }
        if body == "fail" {
            return Err(ResourceError::Failed { why: "out of luck".into() });
        }
        Ok(Promise::Yes { redo: Redo::new() })
    }

    async fn recover(&self, _: TxnId, _: Redo) -> Result<(), ResourceError> {
        self.recovers.lock().unwrap().clone().map_or(Ok(()), Err)
    }

    async fn commit(&self, _: TxnId) -> Result<(), ResourceError> {
        let left = self.fails_to_commit.load(Ordering::SeqCst);
        if left > 0 {
            self.fails_to_commit.store(left - 1, Ordering::SeqCst);
            return Err(ResourceError::Failed { why: "not now".into() });
        }
        self.committed.fetch_add(1, Ordering::SeqCst);
        Ok(())
    }

    async fn abort(&self, _: TxnId) -> Result<(), ResourceError> {
        self.aborted.fetch_add(1, Ordering::SeqCst);
        Ok(())
    }

    async fn flush(&self) -> Result<(), ResourceError> {
        self.flushes.fetch_add(1, Ordering::SeqCst);
        match self.fails_to_flush.load(Ordering::SeqCst) {
            true => Err(ResourceError::Failed { why: "read-only file system".into() }),
            false => Ok(()),
        }
    }
}

#[tokio::test]
async fn a_resource_that_errs_hangs_or_panics_aborts_its_own_transaction_and_no_other() {
    let cluster = Cluster::new();
    let (faulty, bank) = (Arc::new(FaultyResource::default()), kv());
    let _one = cluster.start(NodeId(1), MemLog::new(), Some(faulty.clone())).await;
    let _two = cluster.start(NodeId(2), MemLog::new(), Some(bank.clone())).await;
    let coordinator = cluster.start(COORDINATOR, MemLog::new(), None).await;
    let both = |body: &'static str, key| vec![Branch { node: NodeId(1), body: body.into() }, put(2, key)];

    assert_eq!(coordinator.commit(coordinator.begin(), both("fail", "a")).await, Ok(Outcome::Abort));
    faulty.panics.store(true, Ordering::SeqCst);
    assert_eq!(coordinator.commit(coordinator.begin(), both("", "b")).await, Ok(Outcome::Abort));
    faulty.panics.store(false, Ordering::SeqCst);
    let hangs = Arc::new(FaultyResource { hangs: AtomicBool::new(true), ..FaultyResource::default() });
    let _impatient = cluster.start(IMPATIENT, MemLog::new(), Some(hangs.clone())).await;
    let impatient = |key| vec![Branch { node: IMPATIENT, body: Bytes::new() }, put(2, key)];
    let hanging = coordinator.commit(coordinator.begin(), impatient("c"));
    // While one hangs, others continue.
    let other = coordinator.commit(coordinator.begin(), vec![put(2, "d")]);
    assert_eq!(tokio::join!(hanging, other), (Ok(Outcome::Abort), Ok(Outcome::Commit)));
    // A failed commit is retried until it succeeds.
    hangs.hangs.store(false, Ordering::SeqCst);
    hangs.fails_to_commit.store(3, Ordering::SeqCst);
    while coordinator.commit(coordinator.begin(), impatient("e")).await != Ok(Outcome::Commit) {}
    while hangs.committed.load(Ordering::SeqCst) == 0 {
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
    let kept: Vec<_> =
        ["a", "b", "c", "d", "e"].iter().map(|key| bank.get(key.as_bytes()).unwrap().is_some()).collect();
    assert_eq!(kept, [false, false, false, true, true]);
    assert_eq!(bank.prepared(), 0);
    assert!(cluster.resource_events() >= 4, "{:?}", cluster.events.lock().unwrap());
}

/// If a resource cannot flush, its redo data stays in the log and the flush is retried. Transactions continue.
async fn continues_despite_failed_flushes<P: Protocol<Msg: Send> + Send + 'static>() {
    let cluster = Cluster::new();
    let faulty = Arc::new(FaultyResource::default());
    faulty.fails_to_flush.store(true, Ordering::SeqCst);
    let _one = cluster.try_start::<P>(NodeId(1), MemLog::new(), Some(faulty.clone())).await.unwrap();
    let _two = cluster.try_start::<P>(NodeId(2), MemLog::new(), Some(kv())).await.unwrap();
    let coordinator = cluster.try_start::<P>(COORDINATOR, MemLog::new(), None).await.unwrap();
    for _ in 0..100 {
        let branches = vec![Branch { node: NodeId(1), body: Bytes::new() }, put(2, "k")];
        let outcome = coordinator.commit_within(Duration::from_secs(30), coordinator.begin(), branches).await;
        // The other may still hold the key.
        assert!(outcome.is_ok(), "{}: {outcome:?}", P::NAME);
    }
    let flushes = faulty.flushes.load(Ordering::SeqCst);
    assert!((1..100).contains(&flushes), "{}: asked {flushes} times", P::NAME);
}

#[tokio::test]
async fn a_failed_flush_is_retried_periodically() {
    continues_despite_failed_flushes::<TwoPhase>().await;
    continues_despite_failed_flushes::<ThreePhase>().await;
    continues_despite_failed_flushes::<E3pc>().await;
    continues_despite_failed_flushes::<PaxosCommit>().await;
}

/// A log whose n-th write fails.
struct Failing(MemLog, usize);

impl DecisionLog for Failing {
    fn recover(&mut self, role: Role) -> Result<Recovered, LogError> {
        self.0.recover(role)
    }

    fn commit(&mut self, writes: &[(Role, LogWrite)]) -> Result<(), LogError> {
        self.1 -= 1;
        if self.1 == 0 {
            return Err(LogError::Corrupt { what: "a test".into() });
        }
        self.0.commit(writes)
    }
}

#[tokio::test]
async fn a_log_that_fails_ends_the_driver_and_the_same_id_has_one_outcome_after_it_is_back() {
    let cluster = Cluster::new();
    let banks = [kv(), kv()];
    let _parts = cluster.participants(&banks).await;
    let log = MemLog::new();
    let coordinator = cluster.start(COORDINATOR, Failing(log.clone(), 1), None).await;
    let txn = coordinator.begin();
    let failure = coordinator.commit(txn, vec![put(1, "k"), put(2, "k")]).await.unwrap_err();
    assert_eq!(failure, CommitFailure::Rejected(CommitError::Stopped));
    assert_eq!(failure.advice(), Advice::Wait);
    assert!(matches!(coordinator.exit().await, DriverExit::LogFailed(_)));
    let again = cluster.start(COORDINATOR, log, None).await;
    assert_eq!(again.commit(txn, vec![put(1, "k"), put(2, "k")]).await, Ok(Outcome::Abort));
    while banks.iter().any(|bank| bank.prepared() > 0) {
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
    assert_eq!(banks[0].get(b"k").unwrap(), None);
}

/// A log that can be full. It records the size of the batches that it is given.
#[derive(Clone, Default)]
struct Full {
    log: MemLog,
    is_full: Arc<AtomicBool>,
    bytes_most: Arc<AtomicUsize>,
}

impl DecisionLog for Full {
    fn recover(&mut self, role: Role) -> Result<Recovered, LogError> {
        self.log.recover(role)
    }

    fn commit(&mut self, writes: &[(Role, LogWrite)]) -> Result<(), LogError> {
        let bytes = writes.iter().flat_map(|(_, write)| &write.records).map(Bytes::len).sum();
        self.bytes_most.fetch_max(bytes, Ordering::SeqCst);
        if self.is_full.load(Ordering::SeqCst) { Err(LogError::NoSpace) } else { self.log.commit(writes) }
    }
}

#[tokio::test]
async fn a_full_disk_queues_a_bounded_backlog_and_resumes_when_there_is_room() {
    const REDO_BYTES_MAX: usize = 32 << 10;
    let cluster = Cluster::hasty();
    let log = Full::default();
    let mut config = config(NodeId(1), Role::Participant, &cluster.events);
    let mut machine = (*config.machine).clone();
    machine.limits.request_bytes_max = REDO_BYTES_MAX / 2;
    machine.limits.redo_bytes_max = REDO_BYTES_MAX;
    config.machine = Arc::new(machine);
    let transport = Arc::new(cluster.network.join(NodeId(1)).unwrap());
    let bank = kv();
    let _one = driver::spawn::<TwoPhase>(config, Box::new(log.clone()), Some(bank.clone()), transport).await.unwrap();
    let coordinator = cluster.start(COORDINATOR, MemLog::new(), None).await;
    let _two = cluster.start(NodeId(2), MemLog::new(), Some(kv())).await;
    log.is_full.store(true, Ordering::SeqCst);
    for _ in 0..15 {
        let mut tasks = tokio::task::JoinSet::new();
        for n in 0..20 {
            let coordinator = coordinator.clone();
            let large = KvWork::new().put(format!("k{n}"), vec![0; REDO_BYTES_MAX / 8]);
            let branches = vec![work(1, large), work(2, KvWork::new().put(format!("k{n}"), "x"))];
            tasks.spawn(async move { coordinator.commit(coordinator.begin(), branches).await });
        }
        assert!(tasks.join_all().await.into_iter().all(|outcome| outcome == Ok(Outcome::Abort)));
    }
    let bytes = log.bytes_most.load(Ordering::SeqCst);
    assert!((REDO_BYTES_MAX / 8..REDO_BYTES_MAX * 3).contains(&bytes), "{bytes} bytes wait");
    log.is_full.store(false, Ordering::SeqCst);
    while coordinator.commit(coordinator.begin(), vec![put(1, "k"), put(2, "k")]).await != Ok(Outcome::Commit) {}
}

/// Both machines of a node share a log, on a disk of three segments, one of them the reserve.
async fn fills_its_disk<P: Protocol<Msg: Send> + Send + 'static>() {
    const SEGMENT_BYTES: u64 = 64 << 10;
    let cluster = Cluster::new();
    let disk = MemDisk::new();
    let wal = WalConfig { segment_bytes: SEGMENT_BYTES, ..WalConfig::default() };
    let log = Box::new(WalLog::open(Arc::new(disk.clone()), "txn", wal).unwrap());
    disk.set_capacity(Some(3 * SEGMENT_BYTES));
    let mut config = config(NodeId(1), Role::Participant, &cluster.events);
    config.roles = vec![Role::Coordinator, Role::Participant];
    // A long timeout, because freeing space takes time.
    let inquire = Nanos::from_secs(60);
    config.machine = Arc::new(Config { vote_attempts: cluster.vote_attempts, inquire, ..(*config.machine).clone() });
    let transport = Arc::new(cluster.network.join(NodeId(1)).unwrap());
    let one = driver::spawn::<P>(config, log, Some(kv()), transport).await.unwrap();
    let _two = cluster.try_start::<P>(NodeId(2), MemLog::new(), Some(kv())).await.unwrap();
    for n in 0..200 {
        let put = |value: Vec<u8>| KvWork::new().put(format!("k{n}"), value);
        let branches = || vec![work(1, put(vec![0; 4 << 10])), work(2, put(vec![0]))];
        // In protocols that time out silent sites, freeing space may cause an abort.
        while one.commit(one.begin(), branches()).await != Ok(Outcome::Commit) {}
    }
}

#[tokio::test]
async fn a_log_that_fills_its_disk_makes_room_by_a_checkpoint() {
    fills_its_disk::<TwoPhase>().await;
    fills_its_disk::<ThreePhase>().await;
    fills_its_disk::<E3pc>().await;
}

#[tokio::test]
async fn an_in_doubt_transaction_is_resolved_manually_and_the_damage_reported() {
    let cluster = Cluster::hasty();
    let banks = [kv(), kv()];
    let parts = cluster.participants(&banks).await;
    let coordinator = cluster.start(COORDINATOR, MemLog::new(), None).await;
    for n in [1, 2] {
        cluster.network.cut_one_way(NodeId(n), COORDINATOR);
    }
    let txn = coordinator.begin();
    let (client, branches) = (coordinator.clone(), vec![put(1, "k"), put(2, "k")]);
    let asked = tokio::spawn(async move { client.commit(txn, branches).await });
    while banks.iter().any(|bank| bank.prepared() == 0) {
        tokio::time::sleep(Duration::from_millis(1)).await;
    }
    cluster.network.cut(NodeId(1), NodeId(2));
    let view = parts[0].view().await.unwrap();
    assert_eq!(view[0].txn(txn).map(|view| view.phase), Some(Phase::Prepared));
    assert_eq!(parts[0].resolve(Role::Participant, txn, Outcome::Commit, "anna: freeing locks").await, Ok(Ok(())));
    assert_eq!(banks[0].get(b"k").unwrap(), Some("x".into()));
    assert_eq!(asked.await.unwrap(), Ok(Outcome::Abort));
    for n in [1, 2] {
        cluster.network.heal(NodeId(n), COORDINATOR);
    }
    let damage = Event::Damage { txn, node: NodeId(1), taken: Outcome::Commit, decided: Outcome::Abort };
    while !cluster.events.lock().unwrap().contains(&damage) {
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
    assert_eq!(parts[0].forget(Role::Participant, txn).await, Ok(Ok(())));
}

#[tokio::test]
async fn closures_form_a_resource_whose_orphaned_branches_are_rolled_back() {
    let cluster = Cluster::new();
    let held: Arc<Mutex<Vec<TxnId>>> = Arc::default();
    let orphan = TxnId::new(COORDINATOR, 1, 999);
    held.lock().unwrap().push(orphan);
    let (prepare, commit, rollback, list) = (held.clone(), held.clone(), held.clone(), held.clone());
    let database = Closures::new(
        move |txn, _| {
            prepare.lock().unwrap().push(txn);
            Ok(Promise::Yes { redo: Redo::new() })
        },
        move |txn| {
            commit.lock().unwrap().retain(|held| *held != txn);
            Ok(())
        },
        move |txn| {
            rollback.lock().unwrap().retain(|held| *held != txn);
            Ok(())
        },
    )
    .with_list_prepared(move || Ok(list.lock().unwrap().clone()));
    let _one = cluster.start(NodeId(1), MemLog::new(), Some(Arc::new(database))).await;
    let bank = kv();
    let _two = cluster.start(NodeId(2), MemLog::new(), Some(bank.clone())).await;
    let coordinator = cluster.start(COORDINATOR, MemLog::new(), None).await;
    let branches = vec![Branch { node: NodeId(1), body: Bytes::new() }, put(2, "k")];
    assert_eq!(coordinator.commit(coordinator.begin(), branches).await, Ok(Outcome::Commit));
    while !held.lock().unwrap().is_empty() {
        tokio::time::sleep(Duration::from_millis(1)).await;
    }
}

#[tokio::test]
async fn a_corrupt_log_and_a_missing_resource_are_start_errors() {
    let cluster = Cluster::new();
    let transport = Arc::new(cluster.network.join(NodeId(1)).unwrap());
    let cfg = config(NodeId(1), Role::Participant, &cluster.events);
    let none = driver::spawn::<TwoPhase>(cfg.clone(), Box::new(MemLog::new()), None, transport.clone()).await;
    assert!(matches!(none, Err(StartError::NoResource)));
    let mut log = MemLog::new();
    let write = LogWrite {
        seq: triune_txn::commit::IoSeq(1),
        force: true,
        may_wait: false,
        replaces: false,
        records: vec!["?".into()],
    };
    log.commit(&[(Role::Participant, write)]).unwrap();
    let corrupt = driver::spawn::<TwoPhase>(cfg, Box::new(log), Some(kv()), transport).await;
    assert!(matches!(corrupt, Err(StartError::Recover { role: Role::Participant, .. })));
}

#[tokio::test]
async fn different_work_under_a_used_id_fails_only_its_own_client() {
    let cluster = Cluster::new();
    let banks = [kv(), kv()];
    let parts = cluster.participants(&banks).await;
    let coordinator = cluster.start(COORDINATOR, MemLog::new(), None).await;
    cluster.network.cut_one_way(NodeId(1), COORDINATOR);
    let txn = coordinator.begin();
    let client = coordinator.clone();
    let first = tokio::spawn(async move { client.commit(txn, vec![put(1, "k"), put(2, "k")]).await });
    while banks.iter().any(|bank| bank.prepared() == 0) {
        tokio::task::yield_now().await;
    }
    let commit = |key| coordinator.commit(txn, vec![put(1, key), put(2, key)]);
    // The driver takes requests in order, so it has seen both commits when it returns the view.
    let heal = async {
        coordinator.view().await.unwrap();
        cluster.network.heal(NodeId(1), COORDINATOR);
    };
    let (other, again, ()) = tokio::join!(biased; commit("other"), commit("k"), heal);
    assert_eq!(first.await.unwrap(), Ok(Outcome::Commit));
    assert_eq!(again, Ok(Outcome::Commit));
    let conflict = other.unwrap_err();
    assert_eq!(conflict, CommitFailure::Rejected(CommitError::Conflict));
    assert_eq!(conflict.advice(), Advice::DoNotRetry);
    // Another coordinator's id, and a node that coordinates nothing.
    let foreign = Err(CommitFailure::Rejected(CommitError::Foreign));
    assert_eq!(coordinator.commit(TxnId::new(NodeId(77), 1, 1), vec![put(1, "k")]).await, foreign);
    assert_eq!(parts[0].commit(txn, vec![put(1, "k")]).await, foreign);
}

#[tokio::test]
async fn calls_that_hang_are_bounded_and_new_work_is_rejected_until_one_comes_back() {
    let cluster = Cluster::new();
    let faulty = Arc::new(FaultyResource::default());
    let mut config = config(IMPATIENT, Role::Participant, &cluster.events);
    let mut machine = (*config.machine).clone();
    machine.limits.transactions_max = 2;
    config.machine = Arc::new(machine);
    let transport = Arc::new(cluster.network.join(IMPATIENT).unwrap());
    let log = Box::new(MemLog::new());
    let _one = driver::spawn::<TwoPhase>(config, log, Some(faulty.clone()), transport).await.unwrap();
    let coordinator = cluster.start(COORDINATOR, MemLog::new(), None).await;
    let work = || vec![Branch { node: IMPATIENT, body: Bytes::new() }];
    faulty.hangs.store(true, Ordering::SeqCst);
    for _ in 0..2 {
        assert_eq!(coordinator.commit(coordinator.begin(), work()).await, Ok(Outcome::Abort));
    }
    // It would work again, but two calls have not returned.
    faulty.hangs.store(false, Ordering::SeqCst);
    assert_eq!(coordinator.commit(coordinator.begin(), work()).await, Ok(Outcome::Abort));
    faulty.release.notify_waiters();
    while faulty.aborted.load(Ordering::SeqCst) < 2 {
        tokio::task::yield_now().await;
    }
    // Eventually it responds in time.
    while coordinator.commit(coordinator.begin(), work()).await != Ok(Outcome::Commit) {}
}

#[tokio::test]
async fn a_lost_branch_is_a_heuristic_abort_and_an_unrecoverable_one_prevents_startup() {
    let cluster = Cluster::new();
    let (faulty, bank, log) = (Arc::new(FaultyResource::default()), kv(), MemLog::new());
    let one = cluster.start(NodeId(1), log.clone(), Some(faulty.clone())).await;
    let _two = cluster.start(NodeId(2), MemLog::new(), Some(bank.clone())).await;
    let coordinator = cluster.start(COORDINATOR, MemLog::new(), None).await;
    let txn = coordinator.begin();
    let (client, branches) = (coordinator.clone(), vec![Branch { node: NodeId(1), body: Bytes::new() }, put(2, "k")]);
    faulty.hangs.store(true, Ordering::SeqCst);
    let asked = tokio::spawn(async move { client.commit(txn, branches).await });
    while faulty.asked.load(Ordering::SeqCst) == 0 {
        tokio::task::yield_now().await;
    }
    // Cut its incoming links just before it votes.
    cluster.network.cut_one_way(COORDINATOR, NodeId(1));
    cluster.network.cut_one_way(NodeId(2), NodeId(1));
    faulty.release.notify_one();
    assert_eq!(asked.await.unwrap(), Ok(Outcome::Commit));
    assert_eq!(faulty.committed.load(Ordering::SeqCst), 0);
    one.stop().await;
    *faulty.recovers.lock().unwrap() = Some(ResourceError::Failed { why: "not up yet".into() });
    let rejected = cluster.try_start::<TwoPhase>(NodeId(1), log.clone(), Some(faulty.clone())).await.unwrap_err();
    assert!(matches!(rejected, StartError::Resource { txn: of, .. } if of == txn), "{rejected}");
    assert_eq!(rejected.advice(), Advice::Wait);
    *faulty.recovers.lock().unwrap() = Some(ResourceError::Rejected { why: "never heard of it".into() });
    let one = cluster.start(NodeId(1), log, Some(faulty)).await;
    for node in [COORDINATOR, NodeId(2)] {
        cluster.network.heal(node, NodeId(1));
    }
    let damage = Event::Damage { txn, node: NodeId(1), taken: Outcome::Abort, decided: Outcome::Commit };
    cluster.until(&damage).await;
    let views = one.view().await.unwrap();
    let view = views[0].txn(txn).unwrap();
    assert_eq!((view.heuristic, view.outcome), (Some(Outcome::Abort), Some(Outcome::Commit)));
    assert_eq!(view.resolved_by, "the resource has lost the branch");
    // At the other end too.
    while coordinator.view().await.unwrap()[0].txn(txn).and_then(|view| view.heuristic) != Some(Outcome::Abort) {
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
    assert_eq!(one.forget(Role::Participant, txn).await, Ok(Ok(())));
    assert_eq!(coordinator.forget(Role::Coordinator, txn).await, Ok(Ok(())));
}

/// An isolated participant's in-doubt branch is resolved manually, survives a crash and is cleared.
async fn resolve_manually<P: Protocol<Msg: Send> + Send + 'static>() {
    let cluster = Cluster::hasty();
    let (bank, log) = (kv(), MemLog::new());
    let one = cluster.try_start::<P>(NodeId(1), log.clone(), Some(bank.clone())).await.unwrap();
    let _two = cluster.try_start::<P>(NodeId(2), MemLog::new(), Some(kv())).await.unwrap();
    let coordinator = cluster.try_start::<P>(COORDINATOR, MemLog::new(), None).await.unwrap();
    for node in [COORDINATOR, NodeId(2)] {
        cluster.network.cut_one_way(NodeId(1), node);
    }
    let txn = coordinator.begin();
    let (client, branches) = (coordinator.clone(), vec![put(1, "k"), put(2, "k")]);
    let asked = tokio::spawn(async move { client.commit(txn, branches).await });
    while bank.prepared() == 0 {
        tokio::task::yield_now().await;
    }
    for node in [COORDINATOR, NodeId(2)] {
        cluster.network.cut(NodeId(1), node);
    }
    while one.view().await.unwrap()[0].txn(txn).is_none_or(|view| !view.phase.is_in_doubt()) {
        tokio::task::yield_now().await;
    }
    assert_eq!(one.resolve(Role::Participant, txn, Outcome::Commit, "anna: freeing locks").await, Ok(Ok(())));
    while bank.prepared() > 0 {
        tokio::task::yield_now().await;
    }
    assert_eq!(bank.get(b"k").unwrap(), Some("x".into()));
    let again = one.resolve(Role::Participant, txn, Outcome::Abort, "ben").await.unwrap();
    assert_eq!(again, Err(ResolveError::Decided { outcome: Outcome::Commit }));
    assert_eq!(one.forget(Role::Participant, txn).await.unwrap(), Err(ResolveError::NotInDoubt));
    one.stop().await;

    let bank = kv();
    let one = cluster.try_start::<P>(NodeId(1), log, Some(bank.clone())).await.unwrap();
    assert_eq!(bank.get(b"k").unwrap(), Some("x".into()), "carried out again");
    assert_eq!(asked.await.unwrap(), Ok(Outcome::Abort));
    for node in [COORDINATOR, NodeId(2)] {
        cluster.network.heal(NodeId(1), node);
    }
    cluster.until(&Event::Damage { txn, node: NodeId(1), taken: Outcome::Commit, decided: Outcome::Abort }).await;
    let views = one.view().await.unwrap();
    let view = views[0].txn(txn).unwrap();
    assert_eq!((view.heuristic, view.outcome), (Some(Outcome::Commit), Some(Outcome::Abort)));
    assert_eq!(view.resolved_by, "anna: freeing locks");
    assert_eq!(one.forget(Role::Participant, txn).await, Ok(Ok(())));
}

#[tokio::test]
async fn every_protocol_audits_a_manual_decision() {
    resolve_manually::<TwoPhase>().await;
    resolve_manually::<E3pc>().await;
    resolve_manually::<PaxosCommit>().await;
}

/// Two coordinators write one key, the one with the greater id first; the participant crashes before its store has
/// anything on disk.
async fn last_writer_wins_again<P: Protocol<Msg: Send> + Send + 'static>() {
    let cluster = Cluster::new();
    let log = MemLog::new();
    let resources = [kv(), kv()];
    let one = cluster.try_start::<P>(NodeId(1), log.clone(), Some(resources[0].clone())).await.unwrap();
    let _two = cluster.try_start::<P>(NodeId(2), MemLog::new(), Some(resources[1].clone())).await.unwrap();
    for (coordinator, value) in [(COORDINATOR, "first"), (NodeId(5), "second")] {
        let handle = cluster.try_start::<P>(coordinator, MemLog::new(), None).await.unwrap();
        let branches = vec![work(1, KvWork::new().put("k", value)), put(2, "k")];
        assert_eq!(handle.commit(handle.begin(), branches).await, Ok(Outcome::Commit), "{}", P::NAME);
        while resources[0].get(b"k").unwrap() != Some(value.into()) || resources[1].prepared() > 0 {
            tokio::task::yield_now().await;
        }
    }
    one.stop().await;
    let fresh = kv();
    let _one = cluster.try_start::<P>(NodeId(1), log, Some(fresh.clone())).await.unwrap();
    assert_eq!(fresh.get(b"k").unwrap(), Some("second".into()), "{}", P::NAME);
}

#[tokio::test]
async fn outcomes_are_replayed_in_their_original_order() {
    last_writer_wins_again::<TwoPhase>().await;
    last_writer_wins_again::<ThreePhase>().await;
    last_writer_wins_again::<E3pc>().await;
}

#[tokio::test]
async fn a_log_with_a_changed_byte_is_corrupt_and_nothing_starts_on_it() {
    let cluster = Cluster::new();
    let disk: Arc<dyn Disk> = Arc::new(MemDisk::new());
    let open = || WalLog::open(Arc::clone(&disk), "txn", WalConfig { segment_bytes: 64 << 10, ..WalConfig::default() });
    let banks = [kv(), kv()];
    let _two = cluster.start(NodeId(2), MemLog::new(), Some(banks[1].clone())).await;
    let coordinator = cluster.start(COORDINATOR, MemLog::new(), None).await;
    let one = cluster.start(NodeId(1), open().unwrap(), Some(banks[0].clone())).await;
    for _ in 0..5 {
        let outcome = coordinator.commit(coordinator.begin(), vec![put(1, "key of a record"), put(2, "k")]).await;
        assert_eq!(outcome, Ok(Outcome::Commit));
        while banks.iter().any(|bank| bank.prepared() > 0) {
            tokio::task::yield_now().await;
        }
    }
    one.stop().await;
    // The first record that names the key was acknowledged long ago.
    let segment = disk.list("txn").unwrap().into_iter().find_map(|name| {
        let file = disk.open(&format!("txn/{name}"), OpenMode::Write).unwrap();
        let mut bytes = vec![0; file.len().unwrap() as usize];
        file.read_at(0, &mut bytes).unwrap();
        let at = bytes.windows(15).position(|bytes| bytes == b"key of a record")?;
        Some((file, at as u64))
    });
    let (file, at) = segment.unwrap();
    file.write_at(at, b"K").unwrap();
    file.sync().unwrap();
    let error = cluster.try_start::<TwoPhase>(NodeId(1), open().unwrap(), Some(kv())).await.unwrap_err();
    assert!(matches!(error, StartError::Log { source: LogError::Corrupt { .. }, .. }), "{error}");
    assert_eq!(error.advice(), Advice::DoNotRetry);
    // Other transactions are unaffected.
    assert_eq!(coordinator.commit(coordinator.begin(), vec![put(2, "k")]).await, Ok(Outcome::Commit));
}
