//! Atomic commit: the machines alone, and commits per second of each protocol through the driver, over links in
//! memory, with logs in memory and on disk.

#![allow(clippy::unwrap_used, clippy::indexing_slicing, reason = "a bench")]

use std::collections::{BTreeMap, VecDeque};
use std::hint::black_box;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};

use criterion::{BenchmarkId, Criterion, Throughput, criterion_group, criterion_main};
use tokio::runtime::Runtime;
use triune_storage::{FileDisk, MemStore, Table, WalConfig};
use triune_transport::mem::{MemConfig, MemNetwork};
use triune_transport::{Nanos, NodeId};
use triune_txn::commit::{
    Address, Branch, Config, Effect, Effects, Input, Outcome, Presumption, Protocol, Recovered, Redo, Request,
    ResourceOp, ResourceResponse, Role, TxnId, Vote,
};
use triune_txn::driver::{self, DecisionLog, DriverConfig, DriverHandle, KvStore, KvWork, MemLog, WalLog};
use triune_txn::e3pc::E3pc;
use triune_txn::paxos_commit::PaxosCommit;
use triune_txn::three_phase::ThreePhase;
use triune_txn::two_phase::TwoPhase;

const COORDINATOR: NodeId = NodeId(100);
const ACCEPTORS: [NodeId; 3] = [NodeId(101), NodeId(102), NodeId(103)];
const LEADER: NodeId = NodeId(104);

/// A protocol with its options.
#[derive(Clone, Copy)]
struct Variant {
    name: &'static str,
    change: fn(&mut Config),
}

const PRESUMED_ABORT: Variant = Variant { name: "two-phase", change: |_| () };
const PRESUMED_COMMIT: Variant =
    Variant { name: "two-phase-presumed-commit", change: |config| config.two_phase.presumption = Presumption::Commit };
const THREE_PHASE: Variant = Variant { name: "three-phase", change: |_| () };
const E3PC: Variant = Variant { name: "e3pc", change: |_| () };
const PAXOS: Variant = Variant { name: "paxos-commit", change: |_| () };
const FASTER_PAXOS: Variant = Variant { name: "paxos-commit-faster", change: |config| config.paxos.faster = true };

impl Variant {
    fn config(self, node: NodeId) -> Config {
        let mut config = Config::new(node);
        config.paxos.acceptors = ACCEPTORS.into();
        config.paxos.leaders = vec![LEADER];
        (self.change)(&mut config);
        config
    }
}

/// Every machine of `P` with this many participants, each on a separate node.
fn sites<P: Protocol>(participants: u64) -> Vec<Address> {
    let nodes = |role| match role {
        Role::Coordinator => vec![COORDINATOR],
        Role::Participant => (1..=participants).map(NodeId).collect(),
        Role::Acceptor => ACCEPTORS.into(),
        Role::Leader | Role::Recovery => vec![LEADER],
    };
    P::ROLES.iter().flat_map(|role| nodes(*role).into_iter().map(|node| Address { node, role: *role })).collect()
}

/// A protocol's machines connected by a loop, with logs and resources that respond instantly.
struct Loop<P: Protocol> {
    machines: BTreeMap<Address, P>,
    inputs: VecDeque<(Address, Input<P::Msg>)>,
    out: Effects<P::Msg>,
    branches: Vec<Branch>,
    seq: u64,
    steps: u64,
}

impl<P: Protocol> Loop<P> {
    fn new(variant: Variant, participants: u64) -> Self {
        let mut machines = BTreeMap::new();
        for at in sites::<P>(participants) {
            let (config, boot) = (Arc::new(variant.config(at.node)), Recovered { boot: 1, ..Recovered::default() });
            let machine = P::recover(at.role, config, Nanos::ZERO, boot, &mut Effects::default());
            machines.insert(at, machine.unwrap());
        }
        let branches = (1..=participants).map(|n| Branch { node: NodeId(n), body: "some work to do".into() });
        let branches = branches.collect();
        Self { machines, inputs: VecDeque::new(), out: Effects::default(), branches, seq: 0, steps: 0 }
    }

    fn commit(&mut self) {
        self.seq += 1;
        let request = Request { txn: TxnId::new(COORDINATOR, 1, self.seq), branches: self.branches.clone() };
        self.inputs.push_back((Address::coordinator(COORDINATOR), Input::Commit(request)));
        while let Some((at, input)) = self.inputs.pop_front() {
            self.machines.get_mut(&at).unwrap().step(Nanos::ZERO, input, &mut self.out);
            self.steps += 1;
            for effect in self.out.drain() {
                match effect {
                    Effect::Persist(write) => self.inputs.push_back((at, Input::Persisted(write.seq))),
                    Effect::Send { to, msg, .. } => self.inputs.push_back((to, Input::Message { from: at, msg })),
                    Effect::Resource { op, .. } => {
                        let answer = match op {
                            ResourceOp::Prepare { txn, .. } => {
                                ResourceResponse::Prepared { txn, vote: Vote::Yes, redo: Redo::new() }
                            }
                            ResourceOp::Finish { txn, .. } => ResourceResponse::Finished { txn, is_done: true },
                            _ => ResourceResponse::Flushed { is_done: true },
                        };
                        self.inputs.push_back((at, Input::Resource(answer)));
                    }
                    other => drop(black_box(other)),
                }
            }
        }
    }
}

fn machine_step<P: Protocol>(c: &mut Criterion, variant: Variant) {
    let mut group = c.benchmark_group("machine_step");
    for participants in [2, 3] {
        let mut machines = Loop::<P>::new(variant, participants);
        machines.commit();
        // A step is one input given to one machine.
        group.throughput(Throughput::Elements(machines.steps));
        group.bench_function(BenchmarkId::new(variant.name, participants), |b| b.iter(|| machines.commit()));
    }
    group.finish();
}

/// Where a site's log is.
#[derive(Clone)]
enum Logs {
    Memory,
    File(PathBuf),
}

impl Logs {
    fn open(&self, node: NodeId) -> Box<dyn DecisionLog> {
        match self {
            Self::Memory => Box::new(MemLog::new()),
            Self::File(dir) => {
                let disk = Arc::new(FileDisk::open(dir.join(node.0.to_string())).unwrap());
                Box::new(WalLog::open(disk, "txn", WalConfig::default()).unwrap())
            }
        }
    }
}

/// Starts every site; the coordinator's driver comes first.
async fn start<P>(variant: Variant, participants: u64, logs: &Logs) -> Vec<DriverHandle>
where
    P: Protocol<Msg: Send> + Send + 'static,
{
    let network = MemNetwork::new(MemConfig::default());
    let mut drivers = Vec::new();
    for Address { node, role } in sites::<P>(participants) {
        let config = DriverConfig { roles: vec![role], ..DriverConfig::new(variant.config(node)) };
        let store = Arc::new(KvStore::new(Arc::new(MemStore::new()), Table(1)));
        let transport = Arc::new(network.join(node).unwrap());
        drivers.push(driver::spawn::<P>(config, logs.open(node), Some(store), transport).await.unwrap());
    }
    drivers
}

/// Commits `count` transactions with `clients` concurrent clients.
async fn commits(coordinator: &DriverHandle, participants: u64, clients: u64, count: u64) {
    let mut tasks = tokio::task::JoinSet::new();
    for client in 0..clients {
        let coordinator = coordinator.clone();
        tasks.spawn(async move {
            let body = KvWork::new().put(format!("key{client}"), "value").body();
            let branches: Vec<_> = (1..=participants).map(|n| Branch { node: NodeId(n), body: body.clone() }).collect();
            let own = count / clients + u64::from(client < count % clients);
            for _ in 0..own {
                // The previous transaction releases its locks just after its outcome is reported, so this one may
                // abort.
                while coordinator.commit(coordinator.begin(), branches.clone()).await != Ok(Outcome::Commit) {}
            }
        });
    }
    tasks.join_all().await;
}

fn driver_commits<P>(c: &mut Criterion, variant: Variant)
where
    P: Protocol<Msg: Send> + Send + 'static,
{
    let runtime = Runtime::new().unwrap();
    let dir = std::env::temp_dir().join(format!("triune-bench-{}", std::process::id()));
    for (name, logs) in [("memory_log", Logs::Memory), ("file_log", Logs::File(dir.clone()))] {
        let mut group = c.benchmark_group(format!("commit_{name}"));
        group.sample_size(10).warm_up_time(Duration::from_millis(500)).measurement_time(Duration::from_secs(2));
        group.throughput(Throughput::Elements(1));
        for participants in [2, 3] {
            for clients in [1, 16, 64] {
                let _ = std::fs::remove_dir_all(&dir);
                let drivers = runtime.block_on(start::<P>(variant, participants, &logs));
                let id = BenchmarkId::new(variant.name, format!("{participants}p_{clients}c"));
                group.bench_function(id, |b| {
                    b.iter_custom(|count| {
                        let begun = Instant::now();
                        runtime.block_on(commits(&drivers[0], participants, clients, count));
                        begun.elapsed()
                    });
                });
                runtime.block_on(async {
                    for driver in &drivers {
                        driver.stop().await;
                    }
                });
            }
        }
        group.finish();
    }
    let _ = std::fs::remove_dir_all(&dir);
}

fn every_protocol(c: &mut Criterion) {
    machine_step::<TwoPhase>(c, PRESUMED_ABORT);
    machine_step::<TwoPhase>(c, PRESUMED_COMMIT);
    machine_step::<ThreePhase>(c, THREE_PHASE);
    machine_step::<E3pc>(c, E3PC);
    machine_step::<PaxosCommit>(c, PAXOS);
    machine_step::<PaxosCommit>(c, FASTER_PAXOS);
    driver_commits::<TwoPhase>(c, PRESUMED_ABORT);
    driver_commits::<TwoPhase>(c, PRESUMED_COMMIT);
    driver_commits::<ThreePhase>(c, THREE_PHASE);
    driver_commits::<E3pc>(c, E3PC);
    driver_commits::<PaxosCommit>(c, PAXOS);
    driver_commits::<PaxosCommit>(c, FASTER_PAXOS);
}

criterion_group!(commit, every_protocol);
criterion_main!(commit);
