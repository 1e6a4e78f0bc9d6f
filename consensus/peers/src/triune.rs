//! Triune, with any protocol: its core in a loop, and `consensus::driver` with `MemLog` and the mem transport.
//!
//! In `cores` messages travel as Rust values, as raft-rs's do. In `driver` every message is encoded into a frame and
//! decoded again, as between processes: payloads are copied once into each frame, and decoded without a copy.

use std::collections::VecDeque;
use std::fmt::Display;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use bytes::Bytes;
use tokio::sync::{mpsc, oneshot};
use triune_consensus::driver::{Driver, DriverConfig, DriverHandle, MemLog, OutputSink};
use triune_consensus::replica::{
    App, AppError, Replica, ReplicaConfig, ReplicaOutput, ReplicaRequest, SnapshotToSend, Token,
};
use triune_consensus::{
    Config, Configuration, ENTRY_OVERHEAD_BYTES, Effect, Effects, Entry, Gate, Input, Proposal, ProposalId, Protocol,
    Recovered, Role,
};
use triune_transport::mem::{MemConfig, MemNetwork};
use triune_transport::{GroupId, LinkSession, Nanos, NodeId};

use crate::load::{COMPACT_EVERY, Cluster, PAYLOAD, Stats, closed_loop, cpu_time, histogram, payload};
use crate::{WARM_UP, two_workers};

const NODES: [NodeId; 3] = [NodeId(1), NodeId(2), NodeId(3)];

fn formed() -> Recovered {
    Recovered { formed: Some(Configuration::of(NODES)), ..Recovered::default() }
}

fn config(node: NodeId) -> Config {
    let keep_bytes = COMPACT_EVERY * (PAYLOAD + ENTRY_OVERHEAD_BYTES) as u64;
    Config { keep_bytes, ..Config::new(GroupId(0), node, node.0) }
}

/// A core behind its gate, its log and its state machine, which counts.
struct Node<P: Protocol> {
    id: NodeId,
    core: P,
    gate: Gate<P::Msg>,
    effects: Effects<P::Msg>,
    released: Vec<Effect<P::Msg>>,
    inputs: VecDeque<Input<P::Msg>>,
    log: VecDeque<Entry>,
    compacted: u64,
    count: u64,
}

impl<P: Protocol> Node<P> {
    fn new(id: NodeId) -> Self {
        let core = P::recover(config(id), Nanos::ZERO, formed()).expect("the settings are valid");
        Self {
            id,
            core,
            gate: Gate::default(),
            effects: Effects::default(),
            released: Vec::new(),
            inputs: VecDeque::new(),
            log: VecDeque::new(),
            compacted: 0,
            count: 0,
        }
    }

    /// Steps; `send` takes its messages, `applied` each entry applied.
    fn step(
        &mut self,
        now: Nanos,
        input: Input<P::Msg>,
        send: &mut impl FnMut(NodeId, NodeId, P::Msg),
        applied: &mut impl FnMut(&Entry),
    ) {
        self.inputs.push_back(input);
        while let Some(input) = self.inputs.pop_front() {
            if let Input::Persisted(seq) = input {
                self.gate.persisted(seq, &mut self.released);
            }
            self.core.step(now, input, &mut self.effects);
            self.gate.admit(&mut self.effects, &mut self.released);
            for effect in self.released.drain(..) {
                match effect {
                    Effect::Persist(mut batch) => {
                        self.log.extend(batch.entries.drain(..));
                        self.effects.recycle(batch.entries);
                        self.inputs.push_back(Input::Persisted(batch.seq));
                    }
                    Effect::Send { to, msg, .. } => send(self.id, to, msg),
                    Effect::Apply { entries, .. } => {
                        for entry in &entries {
                            std::hint::black_box(&entry.head);
                            self.count += 1;
                            applied(entry);
                        }
                        let upto = entries.last().expect("an apply of something").position.index;
                        self.effects.recycle(entries);
                        self.inputs.push_back(Input::Applied { upto });
                        if upto.0 >= self.compacted + COMPACT_EVERY {
                            self.compacted = upto.0;
                            self.inputs.push_back(Input::Compact { upto });
                        }
                    }
                    Effect::Release { upto } => {
                        while self.log.pop_front_if(|entry| entry.position.index <= upto).is_some() {}
                    }
                    _ => {}
                }
            }
        }
    }
}

type Mail<M> = VecDeque<(NodeId, NodeId, M)>;

/// Three nodes on one thread, exchanging messages until none remain.
pub fn cores<P: Protocol>(proposers: usize, time: Duration) -> Stats {
    let mut nodes = NODES.map(Node::<P>::new);
    let mut mail = Mail::new();
    let led_at = lead(&mut nodes, &mut mail);
    let start = Instant::now();
    let clock = move || led_at.after(start.elapsed().into());
    let begin = Instant::now() + WARM_UP;
    let end = begin + time;
    let mut latencies = histogram();
    let mut waiting = VecDeque::with_capacity(proposers);
    let mut free = proposers;
    let mut before = None;
    let mut id = 0;
    loop {
        let now = Instant::now();
        if now >= begin && before.is_none() {
            before = Some(cpu_time());
        }
        if now >= end {
            break;
        }
        let proposals = (0..free).map(|_| {
            waiting.push_back(Instant::now());
            id += 1;
            Proposal { id: ProposalId(id), head: payload(), sections: Vec::new() }
        });
        let mut batch = nodes[0].effects.spare_proposals();
        batch.extend(proposals);
        free = 0;
        let mut applied = |_: &Entry| {
            free += 1;
            if let Some(asked) = waiting.pop_front()
                && asked >= begin
            {
                latencies.saturating_record(asked.elapsed().as_nanos() as u64);
            }
        };
        let now = clock();
        step(&mut nodes, 0, now, Input::Propose(batch), &mut mail, &mut applied);
        settle(&mut nodes, now, &mut mail, &mut applied);
        for at in 0..nodes.len() {
            if nodes[at].core.next_deadline().is_some_and(|deadline| deadline <= now) {
                step(&mut nodes, at, now, Input::Timeout, &mut mail, &mut applied);
            }
        }
        settle(&mut nodes, now, &mut mail, &mut applied);
    }
    Stats::of(&latencies, time, cpu_time() - before.unwrap_or_default())
}

/// Fires the first node's timer until it leads, and returns that time.
fn lead<P: Protocol>(nodes: &mut [Node<P>; 3], mail: &mut Mail<P::Msg>) -> Nanos {
    let mut now = Nanos::ZERO;
    for _ in 0..100 {
        if nodes[0].core.view().role == Role::Leader {
            return now;
        }
        now = nodes[0].core.next_deadline().expect("a replica that does not lead waits for something").max(now);
        step(nodes, 0, now, Input::Timeout, mail, &mut |_| {});
        settle(nodes, now, mail, &mut |_| {});
    }
    panic!("the first node was not elected");
}

fn settle<P: Protocol>(
    nodes: &mut [Node<P>; 3],
    now: Nanos,
    mail: &mut Mail<P::Msg>,
    applied: &mut impl FnMut(&Entry),
) {
    while let Some((from, to, msg)) = mail.pop_front() {
        let input = Input::Message { from, link: LinkSession(1), msg };
        step(nodes, to.0 as usize - 1, now, input, mail, applied);
    }
}

fn step<P: Protocol>(
    nodes: &mut [Node<P>; 3],
    at: usize,
    now: Nanos,
    input: Input<P::Msg>,
    mail: &mut Mail<P::Msg>,
    applied: &mut impl FnMut(&Entry),
) {
    let mut send = |from, to, msg| mail.push_back((from, to, msg));
    nodes[at].step(now, input, &mut send, &mut |entry| {
        if at == 0 {
            applied(entry)
        }
    });
}

// The driver.

/// Counts commands.
struct Count(u64);

impl App for Count {
    type Response = u64;
    type Query = ();
    type QueryResult = u64;

    fn apply(&mut self, entry: &Entry) -> u64 {
        std::hint::black_box(&entry.head);
        self.0 += 1;
        self.0
    }

    fn query(&self, (): ()) -> u64 {
        self.0
    }

    fn snapshot(&self) -> impl FnOnce() -> Bytes + Send + 'static {
        let count = self.0;
        move || Bytes::copy_from_slice(&count.to_le_bytes())
    }

    fn restore(&mut self, state: Bytes) -> Result<(), AppError> {
        self.0 = u64::from_le_bytes(state.as_ref().try_into()?);
        Ok(())
    }
}

/// The waiting caller of each token.
#[derive(Default)]
struct Waiters {
    places: Vec<Option<oneshot::Sender<u64>>>,
    free: Vec<usize>,
}

impl Waiters {
    fn enter(&mut self, answer: oneshot::Sender<u64>) -> Token {
        let at = self.free.pop().unwrap_or(self.places.len());
        if at == self.places.len() {
            self.places.push(None);
        }
        self.places[at] = Some(answer);
        Token(at as u64)
    }

    fn leave(&mut self, token: Token) -> Option<oneshot::Sender<u64>> {
        self.free.push(token.0 as usize);
        self.places[token.0 as usize].take()
    }
}

/// Responds to a turn's proposers together.
struct Sink {
    waiters: Arc<Mutex<Waiters>>,
    applied: Vec<(Token, u64)>,
    answers: Vec<(oneshot::Sender<u64>, u64)>,
    leads: mpsc::Sender<usize>,
    snapshots: mpsc::UnboundedSender<SnapshotToSend>,
    at: usize,
}

impl Sink {
    /// Makes the proposer end the run with an error, instead of waiting forever.
    fn fail(&self, token: Token, reason: &dyn Display) {
        eprintln!("a command has failed at replica {}: {reason}", self.at);
        drop(self.waiters.lock().expect("the lock is not poisoned").leave(token));
    }
}

impl<D> OutputSink<ReplicaOutput<u64, u64, D>> for Sink {
    fn output(&mut self, output: ReplicaOutput<u64, u64, D>) {
        match output {
            ReplicaOutput::Applied { token, response, .. } => self.applied.push((token, response)),
            ReplicaOutput::Role(change) if change.role == Role::Leader => drop(self.leads.try_send(self.at)),
            ReplicaOutput::Serialize(snapshot) => drop(self.snapshots.send(snapshot)),
            ReplicaOutput::Rejected { token, error } => self.fail(token, &error),
            ReplicaOutput::Lost { token } => self.fail(token, &"a new leader has replaced it"),
            ReplicaOutput::Unknown { token } => self.fail(token, &"its outcome is unknown"),
            _ => {}
        }
    }

    fn turn_end(&mut self) {
        let mut waiters = self.waiters.lock().expect("the lock is not poisoned");
        let answers = self.applied.drain(..).filter_map(|(token, count)| Some((waiters.leave(token)?, count)));
        self.answers.extend(answers);
        drop(waiters);
        for (answer, count) in self.answers.drain(..) {
            let _ = answer.send(count);
        }
    }
}

#[derive(Clone)]
struct Leader {
    handle: DriverHandle<ReplicaRequest<()>>,
    waiters: Arc<Mutex<Waiters>>,
}

impl Cluster for Leader {
    async fn propose(&self, payload: Bytes) {
        let (answer, applied) = oneshot::channel();
        let token = self.waiters.lock().expect("the lock is not poisoned").enter(answer);
        let request = ReplicaRequest::Propose { token, head: payload, sections: Vec::new() };
        self.handle.request_wait(request).await.expect("the driver runs");
        applied.await.expect("the leader stays");
    }
}

pub fn driver<P>(proposers: usize, time: Duration) -> Stats
where
    P: Protocol + Send + 'static,
    P::Msg: Send,
    P::Detail: Send,
{
    let runtime = two_workers();
    let network = MemNetwork::new(MemConfig::default());
    let (leads, mut led) = mpsc::channel(NODES.len());
    let waiters = NODES.map(|_| Arc::new(Mutex::new(Waiters::default())));
    let mut handles = Vec::new();
    for (at, node) in NODES.into_iter().enumerate() {
        let limits = ReplicaConfig { durable: false, save_every: COMPACT_EVERY, ..ReplicaConfig::default() };
        let replica = Replica::<P, _>::recover(config(node), limits, Nanos::ZERO, formed(), Count(0), None);
        // The first replica's clock is ahead, so only its election timeout is over at once. A rival could depose the
        // first leader.
        let head_start = if at == 0 { config(node).election_max } else { Nanos::ZERO };
        let clock = DriverConfig::default().clock;
        let clock = Arc::new(move || clock().after(head_start));
        let driver = Driver::new(DriverConfig { clock, ..DriverConfig::default() });
        let transport = Arc::new(network.join(node).expect("a new end"));
        transport.deliver_to(Arc::new(driver.event_sink()));
        let room = Arc::downgrade(&transport);
        driver.on_capacity(move || room.upgrade().iter().for_each(|transport| transport.resume()));
        let (snapshots, to_serialize) = mpsc::unbounded_channel();
        let sink = Sink {
            waiters: Arc::clone(&waiters[at]),
            applied: Vec::new(),
            answers: Vec::new(),
            leads: leads.clone(),
            snapshots,
            at,
        };
        let replica = replica.expect("the settings are valid");
        let handle = driver.start_on(runtime.handle(), replica, MemLog::new().open(), transport, sink);
        let handle = handle.expect("threads can be spawned");
        runtime.spawn(serialize(to_serialize, handle.clone()));
        handles.push(handle);
    }
    runtime.block_on(async {
        let at = led.recv().await.expect("a leader is elected");
        let leader = Leader { handle: handles[at].clone(), waiters: Arc::clone(&waiters[at]) };
        let stats = closed_loop(leader, proposers, WARM_UP, time).await;
        for handle in &handles {
            handle.abort();
            handle.exited().await;
        }
        stats
    })
}

/// Serializes snapshots for a follower that lags behind the log. Otherwise that follower would drop out of the run.
async fn serialize(mut snapshots: mpsc::UnboundedReceiver<SnapshotToSend>, handle: DriverHandle<ReplicaRequest<()>>) {
    while let Some(snapshot) = snapshots.recv().await {
        let _stopped = handle.request_wait(ReplicaRequest::Serialized(snapshot.serialize())).await;
    }
}
