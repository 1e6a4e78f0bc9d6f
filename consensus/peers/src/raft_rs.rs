//! raft-rs: its `RawNode` over its own `MemStorage`.
//!
//! It ships no driver. In `driver` each node is a task that drains its channel, steps the inputs, and handles one
//! `Ready`, as its five-node example does (which sleeps 10 ms a turn; this one waits for the channel). Messages travel
//! as Rust values; nothing is encoded. Settings as TiKV's: 1 MiB a message, 256 in flight, pre-vote, check-quorum; and
//! `batch_append`, without which every proposal of a batch is a message. It runs twice: sending the commit index
//! immediately, as its default is and as ours and openraft do, and with the next append (`skip_bcast_commit`), as TiKV
//! does.

use std::collections::VecDeque;
use std::time::{Duration, Instant};

use bytes::Bytes;
use raft::eraftpb::{Entry, Message};
use raft::storage::MemStorage;
use raft::{Config, RawNode, StateRole};
use tokio::sync::{mpsc, oneshot};

use crate::load::{COMPACT_EVERY, Cluster, PAYLOAD, Stats, closed_loop, cpu_time, histogram};
use crate::{WARM_UP, two_workers};

const NODES: usize = 3;
const TICK: Duration = Duration::from_millis(100);

/// A node, its log and its state machine, which counts.
struct Node {
    raw: RawNode<MemStorage>,
    applied: u64,
    compacted: u64,
    count: u64,
}

impl Node {
    /// With `prompt`, followers get the commit index immediately (the default); otherwise with the next append, as in
    /// TiKV.
    fn new(id: u64, prompt: bool) -> Self {
        let config = Config {
            id,
            election_tick: 10,
            heartbeat_tick: 2,
            max_size_per_msg: 1 << 20,
            max_inflight_msgs: 256,
            check_quorum: true,
            pre_vote: true,
            skip_bcast_commit: !prompt,
            batch_append: true,
            ..Config::default()
        };
        let storage = MemStorage::new_with_conf_state((vec![1, 2, 3], vec![]));
        let logger = slog::Logger::root(slog::Discard, slog::o!());
        let raw = RawNode::new(&config, storage, &logger).expect("the settings are valid");
        Self { raw, applied: 0, compacted: 0, count: 0 }
    }

    fn leads(&self) -> bool {
        self.raw.raft.state == StateRole::Leader
    }

    /// Handles one `Ready`; `send` takes its messages, `applied` the index of each entry applied.
    fn ready(&mut self, mut send: impl FnMut(Message), mut applied: impl FnMut(u64)) {
        if !self.raw.has_ready() {
            return;
        }
        let mut ready = self.raw.ready();
        ready.take_messages().into_iter().for_each(&mut send);
        self.apply(ready.take_committed_entries(), &mut applied);
        if !ready.entries().is_empty() {
            self.raw.mut_store().wl().append(ready.entries()).expect("the log takes entries");
        }
        if let Some(state) = ready.hs() {
            self.raw.mut_store().wl().set_hardstate(state.clone());
        }
        ready.take_persisted_messages().into_iter().for_each(&mut send);
        let mut light = self.raw.advance(ready);
        if let Some(commit) = light.commit_index() {
            self.raw.mut_store().wl().mut_hard_state().commit = commit;
        }
        light.take_messages().into_iter().for_each(&mut send);
        self.apply(light.take_committed_entries(), &mut applied);
        self.raw.advance_apply();
        if self.applied >= self.compacted + 2 * COMPACT_EVERY {
            self.compacted = self.applied - COMPACT_EVERY;
            self.raw.mut_store().wl().compact(self.compacted).expect("applied entries can be compacted");
        }
    }

    fn apply(&mut self, entries: Vec<Entry>, applied: &mut impl FnMut(u64)) {
        for entry in entries {
            self.applied = entry.index;
            if !entry.data.is_empty() {
                std::hint::black_box(&entry.data);
                self.count += 1;
            }
            applied(entry.index);
        }
    }
}

/// Three nodes on one thread, exchanging messages until none remain.
pub fn cores(proposers: usize, time: Duration) -> Stats {
    cores_of([1, 2, 3].map(|id| Node::new(id, true)), proposers, time)
}

pub fn lazy_cores(proposers: usize, time: Duration) -> Stats {
    cores_of([1, 2, 3].map(|id| Node::new(id, false)), proposers, time)
}

fn cores_of(mut nodes: [Node; NODES], proposers: usize, time: Duration) -> Stats {
    let mut mail = VecDeque::new();
    nodes[0].raw.campaign().expect("a voter campaigns");
    settle(&mut nodes, &mut mail, &mut |_| {});
    assert!(nodes[0].leads());
    let begin = Instant::now() + WARM_UP;
    let end = begin + time;
    let mut latencies = histogram();
    let mut waiting = VecDeque::with_capacity(proposers);
    let mut free = proposers;
    let mut before = None;
    loop {
        let now = Instant::now();
        if now >= begin && before.is_none() {
            before = Some(cpu_time());
        }
        if now >= end {
            break;
        }
        for _ in 0..free {
            waiting.push_back(Instant::now());
            nodes[0].raw.propose(Vec::new(), vec![7; PAYLOAD]).expect("the leader accepts the proposal");
        }
        free = 0;
        settle(&mut nodes, &mut mail, &mut |_| {
            free += 1;
            if let Some(asked) = waiting.pop_front()
                && asked >= begin
            {
                latencies.saturating_record(asked.elapsed().as_nanos() as u64);
            }
        });
    }
    Stats::of(&latencies, time, cpu_time() - before.unwrap_or_default())
}

fn settle(nodes: &mut [Node; NODES], mail: &mut VecDeque<Message>, applied: &mut impl FnMut(u64)) {
    loop {
        for (at, node) in nodes.iter_mut().enumerate() {
            while node.raw.has_ready() {
                node.ready(
                    |msg| mail.push_back(msg),
                    |index| {
                        if at == 0 {
                            applied(index)
                        }
                    },
                );
            }
        }
        if mail.is_empty() {
            return;
        }
        for msg in mail.drain(..) {
            let to = msg.to as usize - 1;
            nodes[to].raw.step(msg).expect("a peer's message is valid");
        }
    }
}

enum Input {
    Propose(Vec<u8>, oneshot::Sender<u64>),
    Message(Message),
}

#[derive(Clone)]
struct Leader(mpsc::UnboundedSender<Input>);

impl Cluster for Leader {
    async fn propose(&self, payload: Bytes) {
        let (answer, applied) = oneshot::channel();
        // Its entries own their bytes: the fresh payload becomes theirs without another copy.
        let sent = self.0.send(Input::Propose(payload.into(), answer));
        sent.expect("the node runs");
        applied.await.expect("the leader stays");
    }
}

pub fn driver(proposers: usize, time: Duration) -> Stats {
    drive(true, proposers, time)
}

pub fn lazy_driver(proposers: usize, time: Duration) -> Stats {
    drive(false, proposers, time)
}

fn drive(prompt: bool, proposers: usize, time: Duration) -> Stats {
    let runtime = two_workers();
    let (senders, receivers): (Vec<_>, Vec<_>) = (0..NODES).map(|_| mpsc::unbounded_channel()).unzip();
    let (leads, mut led) = mpsc::channel(1);
    let leader = Leader(senders[0].clone());
    for (id, receiver) in (1..).zip(receivers) {
        runtime.spawn(serve(Node::new(id, prompt), receiver, senders.clone(), leads.clone()));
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
    let mut waiting = VecDeque::<(u64, oneshot::Sender<u64>)>::new();
    let mut ticks = tokio::time::interval(TICK);
    let mut said = false;
    if node.raw.raft.id == 1 {
        node.raw.campaign().expect("a voter campaigns");
    }
    loop {
        while node.raw.has_ready() {
            let mut answers = Vec::new();
            let send = |msg: Message| drop(peers[msg.to as usize - 1].send(Input::Message(msg)));
            let applied = |index| {
                if waiting.front().is_some_and(|(at, _)| *at == index) {
                    answers.extend(waiting.pop_front());
                }
            };
            node.ready(send, applied);
            for (_, answer) in answers {
                let _ = answer.send(node.count);
            }
        }
        if node.leads() && !std::mem::replace(&mut said, true) {
            let _ = leads.try_send(());
        }
        tokio::select! {
            taken = inputs.recv_many(&mut batch, 1024) => if taken == 0 { return },
            _ = ticks.tick() => {
                node.raw.tick();
                continue;
            }
        }
        for input in batch.drain(..) {
            match input {
                Input::Message(msg) => node.raw.step(msg).expect("a peer's message is valid"),
                Input::Propose(data, answer) => {
                    node.raw.propose(Vec::new(), data).expect("the leader accepts the proposal");
                    waiting.push_back((node.raw.raft.raft_log.last_index(), answer));
                }
            }
        }
    }
}
