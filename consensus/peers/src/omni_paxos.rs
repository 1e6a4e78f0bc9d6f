//! omnipaxos: its `OmniPaxos` over its own `MemoryStorage`.
//!
//! It ships no driver either (its `async_runtime` is a feature for messages). In `driver` each node is a task that
//! drains its channel, handles the inputs and sends the resulting messages, as its examples do (which sleep 1 to 10 ms
//! a turn; this one waits for the channel). Messages travel as Rust values; nothing is encoded. Settings: the defaults,
//! which put no more than one append into a batch of their own, but join appends that leave in one turn; ticks of 100
//! ms, so that the election timeout matches the other libraries'. The log is trimmed by the leader, as the library
//! requires.

use std::collections::VecDeque;
use std::time::{Duration, Instant};

use bytes::Bytes;
use omnipaxos::messages::Message;
use omnipaxos::storage::{Entry, NoSnapshot};
use omnipaxos::util::LogEntry;
use omnipaxos::{ClusterConfig, OmniPaxos, ServerConfig};
use omnipaxos_storage::memory_storage::MemoryStorage;
use tokio::sync::{mpsc, oneshot};

use crate::load::{COMPACT_EVERY, Cluster, Stats, closed_loop, cpu_time, histogram, payload};
use crate::{WARM_UP, two_workers};

const NODES: usize = 3;
const TICK: Duration = Duration::from_millis(100);
/// A round of heartbeats takes a second, and an election follows if the leader has missed it.
const ELECTION_TICKS: u64 = 10;

/// A command: its payload is shared by clones.
#[derive(Clone, Debug)]
struct Command(Bytes);

impl Entry for Command {
    type Snapshot = NoSnapshot;
}

/// A node, its log and its state machine, which counts.
struct Node {
    paxos: OmniPaxos<Command, MemoryStorage<Command>>,
    applied: usize,
    trimmed: usize,
    count: u64,
}

impl Node {
    fn new(pid: u64) -> Self {
        let cluster = ClusterConfig { configuration_id: 1, nodes: vec![1, 2, 3], flexible_quorum: None };
        // Every ballot begins with the same number: by its priority the first node's stays the highest.
        let leader_priority = u32::from(pid == 1);
        let server =
            ServerConfig { pid, leader_priority, election_tick_timeout: ELECTION_TICKS, ..ServerConfig::default() };
        let paxos = cluster.build_for_server(server, MemoryStorage::default()).expect("the settings are valid");
        Self { paxos, applied: 0, trimmed: 0, count: 0 }
    }

    fn leads(&self) -> bool {
        self.paxos.get_current_leader() == Some((self.paxos.get_pid(), true))
    }

    fn propose(&mut self, payload: Bytes) {
        self.paxos.append(Command(payload)).expect("the benchmark never reconfigures");
    }

    /// Applies the decided commands, and returns their number.
    fn apply(&mut self) -> usize {
        if self.paxos.get_decided_idx() == self.applied {
            return 0;
        }
        let decided = self.paxos.read_decided_suffix(self.applied).unwrap_or_default();
        for entry in &decided {
            if let LogEntry::Decided(Command(payload)) = entry {
                std::hint::black_box(payload);
                self.count += 1;
            }
        }
        self.applied += decided.len();
        if self.leads() && self.applied >= self.trimmed + 2 * COMPACT_EVERY as usize {
            let upto = self.applied - COMPACT_EVERY as usize;
            // Fails while a follower lags behind this index. The next apply retries.
            if self.paxos.trim(Some(upto)).is_ok() {
                self.trimmed = upto;
            }
        }
        decided.len()
    }
}

/// Three nodes on one thread, exchanging messages until none remain.
pub fn cores(proposers: usize, time: Duration) -> Stats {
    let mut nodes = [1, 2, 3].map(Node::new);
    let mut mail = Vec::new();
    nodes[0].paxos.try_become_leader();
    settle(&mut nodes, &mut mail, &mut |_| {});
    assert!(nodes[0].leads());
    let begin = Instant::now() + WARM_UP;
    let end = begin + time;
    let mut latencies = histogram();
    let mut waiting = VecDeque::with_capacity(proposers);
    let mut free = proposers;
    let mut before = None;
    let mut tick_at = Instant::now() + TICK;
    loop {
        let now = Instant::now();
        if now >= begin && before.is_none() {
            before = Some(cpu_time());
        }
        if now >= end {
            break;
        }
        if now >= tick_at {
            tick_at = now + TICK;
            nodes.iter_mut().for_each(|node| node.paxos.tick());
        }
        for _ in 0..std::mem::take(&mut free) {
            waiting.push_back(Instant::now());
            nodes[0].propose(payload());
        }
        settle(&mut nodes, &mut mail, &mut |applied| {
            free += applied;
            for asked in waiting.drain(..applied) {
                if asked >= begin {
                    latencies.saturating_record(asked.elapsed().as_nanos() as u64);
                }
            }
        });
    }
    assert!(nodes[0].leads(), "one leader from the first to the last command");
    Stats::of(&latencies, time, cpu_time() - before.unwrap_or_default())
}

fn settle(nodes: &mut [Node; NODES], mail: &mut Vec<Message<Command>>, applied: &mut impl FnMut(usize)) {
    loop {
        for (at, node) in nodes.iter_mut().enumerate() {
            node.paxos.take_outgoing_messages(mail);
            let count = node.apply();
            if at == 0 {
                applied(count);
            }
        }
        if mail.is_empty() {
            return;
        }
        for msg in mail.drain(..) {
            nodes[msg.get_receiver() as usize - 1].paxos.handle_incoming(msg);
        }
    }
}

enum Input {
    Propose(Bytes, oneshot::Sender<u64>),
    Message(Message<Command>),
}

#[derive(Clone)]
struct Leader(mpsc::UnboundedSender<Input>);

impl Cluster for Leader {
    async fn propose(&self, payload: Bytes) {
        let (answer, applied) = oneshot::channel();
        let sent = self.0.send(Input::Propose(payload, answer));
        sent.expect("the node runs");
        applied.await.expect("the leader stays");
    }
}

pub fn driver(proposers: usize, time: Duration) -> Stats {
    let runtime = two_workers();
    let (senders, receivers): (Vec<_>, Vec<_>) = (0..NODES).map(|_| mpsc::unbounded_channel()).unzip();
    let (leads, mut led) = mpsc::channel(1);
    let leader = Leader(senders[0].clone());
    for (pid, receiver) in (1..).zip(receivers) {
        runtime.spawn(serve(Node::new(pid), receiver, senders.clone(), leads.clone()));
    }
    drop(senders);
    runtime.block_on(async {
        led.recv().await;
        closed_loop(leader, proposers, WARM_UP, time).await
    })
}

async fn serve(
    mut node: Node,
    mut inputs: mpsc::UnboundedReceiver<Input>,
    peers: Vec<mpsc::UnboundedSender<Input>>,
    leads: mpsc::Sender<()>,
) {
    let mut batch = Vec::with_capacity(1024);
    let mut outgoing = Vec::new();
    let mut waiting = VecDeque::<oneshot::Sender<u64>>::new();
    let mut ticks = tokio::time::interval(TICK);
    let mut said = false;
    if node.paxos.get_pid() == 1 {
        node.paxos.try_become_leader();
    }
    loop {
        node.paxos.take_outgoing_messages(&mut outgoing);
        for msg in outgoing.drain(..) {
            let _ = peers[msg.get_receiver() as usize - 1].send(Input::Message(msg));
        }
        let applied = node.apply();
        for answer in waiting.drain(..applied.min(waiting.len())) {
            let _ = answer.send(node.count);
        }
        if node.leads() && !std::mem::replace(&mut said, true) {
            let _ = leads.try_send(());
        }
        tokio::select! {
            taken = inputs.recv_many(&mut batch, 1024) => if taken == 0 { return },
            _ = ticks.tick() => {
                node.paxos.tick();
                continue;
            }
        }
        for input in batch.drain(..) {
            match input {
                Input::Message(msg) => node.paxos.handle_incoming(msg),
                Input::Propose(payload, answer) => {
                    node.propose(payload);
                    waiting.push_back(answer);
                }
            }
        }
    }
}
