//! One site as a process: a coordinator, or a participant with its store. It executes one command per line of standard
//! input, and kills itself at the configured step.

use std::collections::BTreeMap;
use std::io::Write;
use std::path::PathBuf;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};

use async_trait::async_trait;
use bytes::{Buf, Bytes};
use tokio::task::JoinHandle;
use triune_storage::{DiskMode, FileDisk, RedbConfig, RedbStore, Table, WalConfig};
use triune_transport::tcp::{TcpConfig, TcpTransport};
use triune_transport::{Channel, Event, Nanos, NodeId, SendError, Transport};
use triune_txn::commit::{
    Advice, Branch, Config, LogWrite, Outcome, Phase, Presumption, Protocol, Recovered, Role, TxnId,
};
use triune_txn::driver::{
    self, CommitFailure, DecisionLog, DriverConfig, DriverHandle, KvStore, KvWork, LogError, Resource, WalLog,
};
use triune_txn::e3pc::E3pc;
use triune_txn::paxos_commit::PaxosCommit;
use triune_txn::three_phase::ThreePhase;
use triune_txn::two_phase::TwoPhase;

/// The environment variable with a child's settings: node, ports, directory, disk mode, protocol, step to die at.
pub(super) const SETTINGS: &str = "TRIUNE_TXN_SITE";
/// Before each line that is for the parent.
pub(super) const REPLY_PREFIX: &str = "site says: ";

const ACCOUNT: &str = "account";
/// Starts a frame that the test sends to flush a link. The round number follows.
const MARKER: &[u8] = b"marker";

/// How many sites a protocol runs on: participants, and the coordinator as the last.
pub(super) fn sites(protocol: &str) -> u64 {
    // E3PC's quorums include the coordinator. With four sites, a quorum is more than a pair.
    if protocol == "e3pc" { 4 } else { 3 }
}

/// Counts steps, and kills the process at one of them.
struct KillSwitch {
    steps: AtomicU64,
    die_at: u64,
    note: PathBuf,
}

impl KillSwitch {
    fn step(&self) {
        if self.steps.fetch_add(1, Ordering::SeqCst) + 1 == self.die_at {
            std::fs::write(&self.note, "").unwrap();
            let pid = std::process::id().to_string();
            let _ = std::process::Command::new("kill").args(["-9", &pid]).status();
            loop {
                std::thread::park();
            }
        }
    }
}

struct KillableLog(WalLog, Arc<KillSwitch>);

impl DecisionLog for KillableLog {
    fn recover(&mut self, role: Role) -> Result<Recovered, LogError> {
        self.0.recover(role)
    }

    fn commit(&mut self, writes: &[(Role, LogWrite)]) -> Result<(), LogError> {
        self.1.step();
        self.0.commit(writes)?;
        self.1.step();
        Ok(())
    }
}

struct KillableTransport {
    tcp: TcpTransport,
    kill_switch: Arc<KillSwitch>,
    /// The round of the last marker from each peer.
    markers: Mutex<BTreeMap<NodeId, u64>>,
}

#[async_trait]
impl Transport for KillableTransport {
    fn local(&self) -> NodeId {
        self.tcp.local()
    }

    fn send(&self, to: NodeId, channel: Channel, frame: Bytes) -> Result<(), SendError> {
        self.kill_switch.step();
        self.tcp.send(to, channel, frame)
    }

    async fn recv(&self) -> Option<Event> {
        loop {
            match self.tcp.recv().await? {
                Event::Frame { from, frame, .. } if frame.starts_with(MARKER) => {
                    self.markers.lock().unwrap().insert(from, frame.slice(MARKER.len()..).get_u64());
                }
                event => return Some(event),
            }
        }
    }

    async fn shutdown(&self, drain_ms: u64) {
        self.tcp.shutdown(drain_ms).await;
    }
}

fn reply(text: &str) {
    let mut out = std::io::stdout().lock();
    writeln!(out, "{REPLY_PREFIX}{text}").and_then(|()| out.flush()).unwrap();
}

pub(super) fn run(settings: &str) {
    let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build().unwrap();
    runtime.block_on(async {
        match settings.split(' ').nth(4).unwrap() {
            "three-phase" => serve::<ThreePhase>(settings).await,
            "e3pc" => serve::<E3pc>(settings).await,
            "paxos-commit" | "paxos-commit-faster" => serve::<PaxosCommit>(settings).await,
            _ => serve::<TwoPhase>(settings).await,
        }
    });
}

/// The machines' configuration, and the roles played here.
fn config<P: Protocol>(node: NodeId, protocol: &str) -> (Config, Vec<Role>) {
    let coordinator = NodeId(sites(protocol));
    let mut machine = Config::new(node);
    (machine.resend, machine.inquire) = (Nanos::from_millis(50), Nanos::from_millis(50));
    machine.checkpoint_records = 4;
    machine.paxos.acceptors = vec![NodeId(1), NodeId(2), NodeId(3)];
    machine.paxos.leaders = vec![coordinator, NodeId(1)];
    machine.paxos.faster = protocol == "paxos-commit-faster";
    if protocol == "presumed-commit" {
        machine.two_phase.presumption = Presumption::Commit;
    }
    let plays = |role: &Role| match role {
        Role::Coordinator => node == coordinator,
        Role::Participant => node != coordinator,
        Role::Acceptor => machine.paxos.acceptors.contains(&node),
        Role::Leader | Role::Recovery => machine.paxos.leaders.contains(&node),
    };
    let roles = P::ROLES.iter().copied().filter(plays).collect();
    (machine, roles)
}

async fn serve<P: Protocol<Msg: Send> + Send + 'static>(settings: &str) {
    let [node, ports, dir, disk, protocol, die_at] = settings.split(' ').collect::<Vec<_>>()[..] else {
        panic!("settings: {settings}")
    };
    let (node, die_at) = (NodeId(node.parse().unwrap()), die_at.parse().unwrap());
    let ports: Vec<u16> = ports.split(',').map(|port| port.parse().unwrap()).collect();
    let note = PathBuf::from(dir).join(format!("died-{die_at}"));
    let kill_switch = Arc::new(KillSwitch { steps: AtomicU64::new(0), die_at, note });

    let mut tcp = TcpConfig::new(node);
    tcp.listen = ([127, 0, 0, 1], ports[node.0 as usize - 1]).into();
    (tcp.backoff_ms_min, tcp.backoff_ms_max) = (2, 10);
    let transport = TcpTransport::bind(tcp).await.unwrap();
    for (n, port) in (1..).zip(&ports) {
        transport.set_peer(NodeId(n), format!("127.0.0.1:{port}"));
    }
    let disk = disk.parse::<DiskMode>().unwrap_or_default().wrap(Arc::new(FileDisk::open(dir).unwrap()));
    let wal = WalConfig { segment_bytes: 256 << 10, ..WalConfig::default() };
    let log = KillableLog(WalLog::open(Arc::clone(&disk), "txn", wal).unwrap(), Arc::clone(&kill_switch));

    let (machine, roles) = config::<P>(node, protocol);
    let mut store = None;
    if roles.contains(&Role::Participant) {
        let redb = RedbStore::open(&*disk, "store", RedbConfig { cache_bytes: 1 << 20 }).unwrap();
        store = Some(Arc::new(KvStore::new(Arc::new(redb), Table(1))));
    }
    let now_ms = Arc::new(AtomicU64::new(0));
    let clock_ms = Arc::clone(&now_ms);
    let clock = Arc::new(move || Nanos::from_millis(clock_ms.load(Ordering::SeqCst)));
    let config = DriverConfig { roles, clock, ..DriverConfig::new(machine) };
    let resource = store.clone().map(|store| store as Arc<dyn Resource>);
    let transport = Arc::new(KillableTransport { tcp: transport, kill_switch, markers: Mutex::default() });
    let handle = driver::spawn::<P>(config, Box::new(log), resource, transport.clone()).await.unwrap();
    reply("ready");

    let mut site = Site { handle, store, transport, now_ms, transfer: None };
    // Blocking is harmless here: tasks run on the runtime's worker, and the driver has its own thread.
    for line in std::io::stdin().lines() {
        reply(&site.execute(&line.unwrap()).await);
    }
}

struct Site {
    handle: DriverHandle,
    store: Option<Arc<KvStore>>,
    transport: Arc<KillableTransport>,
    now_ms: Arc<AtomicU64>,
    transfer: Option<JoinHandle<Result<Outcome, CommitFailure>>>,
}

impl Site {
    async fn execute(&mut self, line: &str) -> String {
        let mut words = line.split_whitespace();
        let command = words.next().unwrap();
        match (command, &words.map(|word| word.parse().unwrap()).collect::<Vec<u64>>()[..]) {
            ("begin", []) => {
                let txn = self.handle.begin();
                format!("{} {}", txn.incarnation, txn.seq)
            }
            ("transfer", &[incarnation, seq]) => self.poll_transfer(incarnation, seq).await,
            ("balance", []) => self.balance().await,
            ("advance", &[ms]) => self.now_ms.fetch_add(ms, Ordering::SeqCst).to_string(),
            ("flush", [round, nodes @ ..]) => self.flush(*round, nodes).to_string(),
            ("steps", []) => {
                // A view is taken before the driver's turn. The second one therefore follows a complete turn.
                self.handle.view().await.unwrap();
                self.handle.view().await.unwrap();
                self.transport.kill_switch.steps.load(Ordering::SeqCst).to_string()
            }
            _ => panic!("unknown command: {line}"),
        }
    }

    /// Submits the transfer unless it is in progress. Node 1 pays 10, and every other participant receives 10.
    async fn poll_transfer(&mut self, incarnation: u64, seq: u64) -> String {
        let (handle, coordinator) = (self.handle.clone(), self.transport.local());
        let work = (1..coordinator.0).map(|node| {
            let (delta, min) = if node == 1 { (-10, -100) } else { (10, 0) };
            let ops = vec![driver::KvOp::Add { key: ACCOUNT.into(), delta, min }];
            Branch { node: NodeId(node), body: KvWork { ops }.body() }
        });
        let txn = TxnId::new(coordinator, incarnation, seq);
        self.transfer.get_or_insert_with(|| tokio::spawn(async move { handle.commit(txn, work.collect()).await }));
        let Some(finished) = self.transfer.take_if(|task| task.is_finished()) else { return "wait".to_owned() };
        match finished.await.unwrap() {
            Ok(Outcome::Commit) => "commit".to_owned(),
            Ok(Outcome::Abort) => "abort".to_owned(),
            Err(error) if error.advice() != Advice::DoNotRetry => "wait".to_owned(),
            Err(error) => format!("error: {error}"),
        }
    }

    /// Returns the balance and the number of unfinished branches.
    async fn balance(&self) -> String {
        let store = self.store.as_ref().unwrap();
        let views = self.handle.view().await.unwrap().into_iter().filter(|view| view.role == Role::Participant);
        let held =
            views.flat_map(|view| view.txns).filter(|txn| txn.phase != Phase::Finished).count() + store.prepared();
        format!("{} {held}", store.number(ACCOUNT.as_bytes()).unwrap())
    }

    /// Sends this round's marker to `nodes`, on the driver's channel. Returns whether all their markers have arrived.
    fn flush(&self, round: u64, nodes: &[u64]) -> bool {
        let mut peers = nodes.iter().copied().map(NodeId).filter(|node| *node != self.transport.local());
        for peer in peers.clone() {
            let _ = self.transport.tcp.send(peer, Channel::Log, [MARKER, &round.to_be_bytes()].concat().into());
        }
        let markers = self.transport.markers.lock().unwrap();
        peers.all(|peer| markers.get(&peer) == Some(&round))
    }
}
