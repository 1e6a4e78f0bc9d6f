//! Compares transfers between two stores under one workload: two-phase commit (presumed abort) with fsync, in memory
//! and over TCP between processes, and two PostgreSQL servers with `PREPARE TRANSACTION`.
//!
//! ```text
//! cargo bench -p triune-txn --bench load -- [--seconds 5] [--clients 1,16,64] [--rows mem,tcp] [--postgres P1,P2]
//! ```
//! Each client has its own account in both stores, so there is no lock contention. An account moves by one in each
//! store. For PostgreSQL (trusted TCP connections to database `postgres` as user `postgres`, table `account` created
//! here) a client holds one connection to each server, sends both `PREPARE`s concurrently and then both
//! `COMMIT PREPARED`s; it keeps no decision log, which spares that side one forced write.
//!
//! It first prints two baselines: the latency of an `fdatasync` after a small write, and that of one message.

#![allow(clippy::unwrap_used, clippy::indexing_slicing, clippy::print_stdout, reason = "a bench")]

use std::fs::OpenOptions;
use std::io::Write;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use triune_storage::{FileDisk, RedbConfig, RedbStore, Table, WalConfig};
use triune_transport::mem::{MemConfig, MemNetwork};
use triune_transport::tcp::{TcpConfig, TcpTransport};
use triune_transport::{Channel, Event, NodeId, Transport};
use triune_txn::commit::{Branch, Config, IoSeq, LogWrite, Outcome, Role};
use triune_txn::driver::{self, DecisionLog, DriverConfig, DriverHandle, KvOp, KvStore, KvWork, Resource, WalLog};
use triune_txn::two_phase::TwoPhase;

const COORDINATOR: NodeId = NodeId(3);
const NODES: [NodeId; 3] = [NodeId(1), NodeId(2), COORDINATOR];
/// The environment variable with a child process's node, ports and directory.
const ORDERS: &str = "TRIUNE_TXN_LOAD_SITE";

struct Options {
    seconds: u64,
    clients: Vec<u64>,
    postgres: Option<[u16; 2]>,
    rows: Vec<String>,
}

fn options() -> Options {
    let mut options = Options { seconds: 5, clients: vec![1, 16, 64], postgres: None, rows: vec![] };
    let words: Vec<String> = std::env::args().skip(1).collect();
    for pair in words.windows(2) {
        match pair[0].as_str() {
            "--seconds" => options.seconds = pair[1].parse().unwrap(),
            "--clients" => options.clients = pair[1].split(',').map(|n| n.parse().unwrap()).collect(),
            "--postgres" => {
                let ports: Vec<u16> = pair[1].split(',').map(|port| port.parse().unwrap()).collect();
                options.postgres = Some([ports[0], ports[1]]);
            }
            "--rows" => options.rows = pair[1].split(',').map(str::to_owned).collect(),
            _ => {}
        }
    }
    options
}

fn main() {
    let runtime = tokio::runtime::Builder::new_multi_thread().enable_all().build().unwrap();
    if let Ok(orders) = std::env::var(ORDERS) {
        return runtime.block_on(site(&orders));
    }
    // `cargo test --benches` only checks whether it runs.
    if std::env::args().any(|word| word == "--test") {
        return;
    }
    let options = options();
    let dir = std::env::temp_dir().join(format!("triune-load-{}", std::process::id()));
    std::fs::create_dir_all(&dir).unwrap();
    let sync = fdatasync(&dir.join("sync"));
    // The participants sync at the same time, here on one device.
    let two = std::thread::scope(|scope| {
        let paths = ["one", "two"].map(|name| dir.join(name));
        let threads = paths.map(|path| scope.spawn(move || fdatasync(&path)));
        threads.map(|thread| thread.join().unwrap())
    });
    let append = wal_commit(&dir.join("wal"));
    let (hop_mem, hop_tcp) = runtime.block_on(hops());
    let (two, append) = (two[0].max(two[1]), us(append));
    println!(
        "fdatasync p50 {:.0} µs, two concurrently {:.0} µs; one record into the log {append:.0} µs",
        us(sync),
        us(two)
    );
    println!("message p50 {:.0} µs in memory, {:.0} µs over TCP", us(hop_mem), us(hop_tcp));
    println!("| what | clients | commits/s | p50 µs | p99 µs | syncs/commit (coordinator) | bound µs |");
    println!("|--|--|--|--|--|--|--|");
    for clients in options.clients.iter().copied() {
        let limit = Duration::from_secs(options.seconds);
        // The critical path has two messages and two forced writes: the participants' (in parallel) and the
        // coordinator's.
        let bound = |hop: Duration| us(two + sync + hop * 2);
        let has = |row: &str| options.rows.is_empty() || options.rows.iter().any(|one| one == row);
        if has("mem") {
            // Sites have threads of their own: one more is enough for the clients.
            let clients_only = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
            clients_only.block_on(in_memory(&dir, clients, limit, bound(hop_mem)));
        }
        if has("tcp") {
            runtime.block_on(over_tcp(&dir, clients, limit, bound(hop_tcp)));
        }
        if let Some(ports) = options.postgres {
            runtime.block_on(postgres(ports, clients, limit));
        }
    }
    let _ = std::fs::remove_dir_all(&dir);
}

fn us(span: Duration) -> f64 {
    span.as_secs_f64() * 1e6
}

fn median(mut samples: Vec<Duration>) -> Duration {
    samples.sort_unstable();
    samples[samples.len() / 2]
}

/// A small write into a preallocated file, and its `fdatasync`: what the log does.
fn fdatasync(path: &Path) -> Duration {
    let file = OpenOptions::new().write(true).create(true).truncate(true).open(path).unwrap();
    (&file).write_all(&vec![0; 1 << 20]).unwrap();
    file.sync_all().unwrap();
    let samples = (0..500_u64).map(|n| {
        let begun = Instant::now();
        file.write_all_at(&[1; 256], n * 512).unwrap();
        file.sync_data().unwrap();
        begun.elapsed()
    });
    median(samples.collect())
}

/// One record of a transaction into the log the driver uses.
fn wal_commit(dir: &Path) -> Duration {
    let mut log = WalLog::open(Arc::new(FileDisk::open(dir).unwrap()), "txn", WalConfig::default()).unwrap();
    let samples = (1..500).map(|seq| {
        let records = vec![Bytes::from_static(&[7; 100])];
        let write = LogWrite { seq: IoSeq(seq), force: true, may_wait: false, replaces: false, records };
        let begun = Instant::now();
        log.commit(&[(Role::Participant, write)]).unwrap();
        begun.elapsed()
    });
    median(samples.collect())
}

/// Half a round trip between two tasks.
async fn hops() -> (Duration, Duration) {
    let network = MemNetwork::new(MemConfig::default());
    let ends = [1, 2].map(|n| Arc::new(network.join(NodeId(n)).unwrap()) as Arc<dyn Transport>);
    let in_memory = hop(ends).await;
    let mut ends = Vec::new();
    for node in [NodeId(1), NodeId(2)] {
        ends.push(TcpTransport::bind(TcpConfig::new(node)).await.unwrap());
    }
    ends[0].set_peer(NodeId(2), ends[1].local_addr().to_string());
    ends[1].set_peer(NodeId(1), ends[0].local_addr().to_string());
    let ends: Vec<Arc<dyn Transport>> = ends.into_iter().map(|end| Arc::new(end) as Arc<dyn Transport>).collect();
    (in_memory, hop([Arc::clone(&ends[0]), Arc::clone(&ends[1])]).await)
}

/// Half a round trip between two threads with a runtime each, as drivers have: sent, woken up, received.
async fn hop([near, far]: [Arc<dyn Transport>; 2]) -> Duration {
    let alone = || tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    let echo = std::thread::spawn(move || {
        alone().block_on(async move {
            while let Some(event) = far.recv().await {
                if let Event::Frame { from, channel, frame, .. } = event {
                    let _ = far.send(from, channel, frame);
                }
            }
        });
    });
    let asking = std::thread::spawn(move || {
        let mut samples = Vec::new();
        alone().block_on(async {
            while samples.len() < 500 {
                // As in a transaction, each end has been asleep for as long as a forced write takes.
                tokio::time::sleep(Duration::from_millis(1)).await;
                let begun = Instant::now();
                if near.send(NodeId(2), Channel::Log, Bytes::from_static(&[7; 100])).is_err() {
                    continue;
                }
                while !matches!(near.recv().await, Some(Event::Frame { .. })) {}
                samples.push(begun.elapsed() / 2);
            }
        });
        (near, samples)
    });
    let (near, samples) = tokio::task::spawn_blocking(|| asking.join().unwrap()).await.unwrap();
    near.shutdown(0).await;
    drop((near, echo));
    median(samples)
}

async fn spawn_site(node: NodeId, dir: &Path, transport: Arc<dyn Transport>) -> DriverHandle {
    let disk = Arc::new(FileDisk::open(dir.join(node.0.to_string())).unwrap());
    let log = WalLog::open(disk.clone(), "txn", WalConfig::default()).unwrap();
    let role = if node == COORDINATOR { Role::Coordinator } else { Role::Participant };
    let store = RedbStore::open(&*disk, "store", RedbConfig::default()).unwrap();
    let store: Arc<dyn Resource> = Arc::new(KvStore::new(Arc::new(store), Table(1)));
    let config = DriverConfig { roles: vec![role], ..DriverConfig::new(Config::new(node)) };
    driver::spawn::<TwoPhase>(config, Box::new(log), Some(store), transport).await.unwrap()
}

async fn in_memory(dir: &Path, clients: u64, limit: Duration, bound: f64) {
    let dir = fresh(dir, "mem");
    let network = MemNetwork::new(MemConfig::default());
    let mut drivers = Vec::new();
    for node in NODES {
        drivers.push(spawn_site(node, &dir, Arc::new(network.join(node).unwrap())).await);
    }
    load("2PC, links in memory", &drivers[2], clients, limit, bound).await;
    for driver in drivers {
        driver.stop().await;
    }
}

async fn over_tcp(dir: &Path, clients: u64, limit: Duration, bound: f64) {
    let dir = fresh(dir, "tcp");
    let listeners = NODES.map(|_| std::net::TcpListener::bind("127.0.0.1:0").unwrap());
    let ports = listeners.map(|listener| listener.local_addr().unwrap().port());
    let mut children = [NodeId(1), NodeId(2)].map(|node| child(node, ports, &dir));
    let transport = tcp(COORDINATOR, ports).await;
    while ![1, 2].into_iter().all(|n| transport.is_connected(NodeId(n))) {
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
    let coordinator = spawn_site(COORDINATOR, &dir, Arc::new(transport)).await;
    load("2PC, TCP, three processes", &coordinator, clients, limit, bound).await;
    coordinator.stop().await;
    for child in &mut children {
        child.kill().unwrap();
        child.wait().unwrap();
    }
}

fn child(node: NodeId, ports: [u16; 3], dir: &Path) -> Child {
    let ports = ports.map(|port| port.to_string()).join(",");
    let orders = format!("{} {ports} {}", node.0, dir.display());
    let mut command = Command::new(std::env::current_exe().unwrap());
    command.env(ORDERS, orders).stdout(Stdio::null()).spawn().unwrap()
}

async fn site(orders: &str) {
    let [node, ports, dir] = orders.split(' ').collect::<Vec<_>>()[..] else { panic!("orders: {orders}") };
    let ports: Vec<u16> = ports.split(',').map(|port| port.parse().unwrap()).collect();
    let node = NodeId(node.parse().unwrap());
    let transport = tcp(node, [ports[0], ports[1], ports[2]]).await;
    spawn_site(node, Path::new(dir), Arc::new(transport)).await.exit().await;
}

async fn tcp(node: NodeId, ports: [u16; 3]) -> TcpTransport {
    let mut config = TcpConfig::new(node);
    config.listen = ([127, 0, 0, 1], ports[node.0 as usize - 1]).into();
    let transport = TcpTransport::bind(config).await.unwrap();
    for (n, port) in (1..).zip(ports) {
        transport.set_peer(NodeId(n), format!("127.0.0.1:{port}"));
    }
    transport
}

fn fresh(dir: &Path, name: &str) -> PathBuf {
    let dir = dir.join(name);
    let _ = std::fs::remove_dir_all(&dir);
    std::fs::create_dir_all(&dir).unwrap();
    dir
}

async fn load(what: &str, coordinator: &DriverHandle, clients: u64, limit: Duration, bound: f64) {
    let syncs = coordinator.stats().syncs();
    let mut tasks = tokio::task::JoinSet::new();
    let begun = Instant::now();
    for client in 0..clients {
        let coordinator = coordinator.clone();
        tasks.spawn(async move {
            let branches = [(1, -1), (2, 1)].map(|(node, delta)| {
                let ops = vec![KvOp::Add { key: format!("account{client}").into(), delta, min: i64::MIN }];
                Branch { node: NodeId(node), body: KvWork { ops }.body() }
            });
            let mut latencies = Vec::new();
            while begun.elapsed() < limit {
                let asked = Instant::now();
                // The outcome arrives before the locks are released, so the next transaction may need a retry. That
                // cost is included.
                while coordinator.commit(coordinator.begin(), branches.to_vec()).await.unwrap() != Outcome::Commit {}
                latencies.push(asked.elapsed());
            }
            latencies
        });
    }
    let latencies = tasks.join_all().await.concat();
    let syncs = coordinator.stats().syncs() - syncs;
    report(what, clients, latencies, begun.elapsed(), Some((syncs, bound)));
}

fn report(what: &str, clients: u64, mut latencies: Vec<Duration>, took: Duration, ours: Option<(u64, f64)>) {
    latencies.sort_unstable();
    let count = latencies.len();
    let at = |percent: usize| us(latencies[(count * percent / 100).min(count - 1)]);
    let rate = count as f64 / took.as_secs_f64();
    let (syncs, bound) = match ours {
        Some((syncs, bound)) => (format!("{:.2}", syncs as f64 / count as f64), format!("{bound:.0}")),
        None => ("–".to_owned(), "–".to_owned()),
    };
    println!("| {what} | {clients} | {rate:.0} | {:.0} | {:.0} | {syncs} | {bound} |", at(50), at(99));
}

/// A minimal client for PostgreSQL's simple query protocol.
struct Postgres(TcpStream);

impl Postgres {
    async fn connect(port: u16) -> Self {
        let mut stream = TcpStream::connect(("127.0.0.1", port)).await.unwrap();
        stream.set_nodelay(true).unwrap();
        let body = b"\x00\x03\x00\x00user\x00postgres\x00database\x00postgres\x00\x00";
        let mut start = (body.len() as u32 + 4).to_be_bytes().to_vec();
        start.extend_from_slice(body);
        stream.write_all(&start).await.unwrap();
        let mut this = Self(stream);
        this.ready().await;
        this
    }

    async fn send(&mut self, sql: &str) {
        let mut msg = vec![b'Q'];
        msg.extend_from_slice(&(sql.len() as u32 + 5).to_be_bytes());
        msg.extend_from_slice(sql.as_bytes());
        msg.push(0);
        self.0.write_all(&msg).await.unwrap();
    }

    /// Reads until the server is ready again.
    async fn ready(&mut self) {
        loop {
            let kind = self.0.read_u8().await.unwrap();
            let len = self.0.read_u32().await.unwrap() as usize - 4;
            let mut body = vec![0; len];
            self.0.read_exact(&mut body).await.unwrap();
            match kind {
                b'E' => panic!("postgres: {}", String::from_utf8_lossy(&body)),
                b'Z' => return,
                _ => {}
            }
        }
    }
}

async fn both(pair: &mut [Postgres; 2], sql: [&str; 2]) {
    let [one, two] = pair;
    tokio::join!(one.send(sql[0]), two.send(sql[1]));
    tokio::join!(one.ready(), two.ready());
}

async fn postgres(ports: [u16; 2], clients: u64, limit: Duration) {
    for port in ports {
        let mut server = Postgres::connect(port).await;
        server.send("CREATE TABLE IF NOT EXISTS account (id int PRIMARY KEY, v bigint NOT NULL)").await;
        server.ready().await;
        server.send("INSERT INTO account SELECT n, 0 FROM generate_series(0, 255) n ON CONFLICT DO NOTHING").await;
        server.ready().await;
    }
    let mut pairs = Vec::new();
    for _ in 0..clients {
        pairs.push([Postgres::connect(ports[0]).await, Postgres::connect(ports[1]).await]);
    }
    let mut tasks = tokio::task::JoinSet::new();
    let begun = Instant::now();
    for (client, mut pair) in (0..clients).zip(pairs) {
        tasks.spawn(async move {
            let mut latencies = Vec::new();
            for n in 0.. {
                if begun.elapsed() >= limit {
                    break;
                }
                let work = |delta: i32| {
                    format!(
                        "BEGIN; UPDATE account SET v = v + {delta} WHERE id = {client}; PREPARE TRANSACTION 'c{client}n{n}'"
                    )
                };
                let commit = format!("COMMIT PREPARED 'c{client}n{n}'");
                let asked = Instant::now();
                both(&mut pair, [&work(-1), &work(1)]).await;
                both(&mut pair, [&commit, &commit]).await;
                latencies.push(asked.elapsed());
            }
            latencies
        });
    }
    let latencies = tasks.join_all().await.concat();
    report("PostgreSQL pair", clients, latencies, begun.elapsed(), None);
}
