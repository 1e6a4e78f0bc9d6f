//! The cost of one proposal on three directly connected replicas of each protocol: nanoseconds, steps and allocations.
//!
//! `CORE_STEP_BATCH=1` measures only that batch size. With `-- --test`, only the measurement window runs, so that
//! `valgrind --tool=callgrind` can count the instructions per step independently of machine load.
#![allow(missing_docs, clippy::unwrap_used, clippy::indexing_slicing, clippy::print_stdout, reason = "a bench")]
#![allow(unsafe_code, reason = "a counting allocator is one")]

use std::alloc::{GlobalAlloc, Layout, System};
use std::collections::VecDeque;
use std::hint::black_box;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Instant;

use bytes::Bytes;
use criterion::{BenchmarkId, Criterion, Throughput, criterion_group, criterion_main};
use triune_consensus::{
    Config, Configuration, Effect, Effects, Entry, Input, Proposal, ProposalId, Protocol, Recovered, Role,
};
use triune_transport::{GroupId, LinkSession, Nanos, NodeId};

struct Counting;

static ALLOCATIONS: AtomicU64 = AtomicU64::new(0);

// SAFETY: every call goes to the system allocator unchanged.
unsafe impl GlobalAlloc for Counting {
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        ALLOCATIONS.fetch_add(1, Ordering::Relaxed);
        // SAFETY: the caller keeps `alloc`'s contract.
        unsafe { System.alloc(layout) }
    }

    unsafe fn dealloc(&self, at: *mut u8, layout: Layout) {
        // SAFETY: the caller keeps `dealloc`'s contract.
        unsafe { System.dealloc(at, layout) }
    }
}

#[global_allocator]
static ALLOCATOR: Counting = Counting;

struct Trio<P: Protocol> {
    replicas: Vec<P>,
    inputs: VecDeque<(NodeId, Input<P::Msg>)>,
    out: Effects<P::Msg>,
    steps: u64,
    payload: Bytes,
    /// The entry vectors of executed effects, for reuse.
    spent: Vec<Vec<Entry>>,
}

impl<P: Protocol> Trio<P> {
    /// Makes the first replica the leader.
    fn led(stand: Input<P::Msg>) -> Self {
        let ids = [1, 2, 3].map(NodeId);
        let replica = |id| {
            let from = Recovered { formed: Some(Configuration::of(ids)), ..Recovered::default() };
            let cfg = Config { cache_bytes_max: 1 << 20, ..Config::new(GroupId(0), id, id.0) };
            P::recover(cfg, Nanos::ZERO, from).unwrap()
        };
        let mut trio = Self {
            replicas: ids.map(replica).into(),
            inputs: VecDeque::new(),
            out: Effects::default(),
            steps: 0,
            payload: Bytes::copy_from_slice(&[7; 128]),
            spent: Vec::new(),
        };
        trio.inputs.push_back((NodeId(1), stand));
        trio.run();
        assert_eq!(trio.replicas[0].view().role, Role::Leader);
        trio
    }

    fn run(&mut self) {
        while let Some((at, input)) = self.inputs.pop_front() {
            self.steps += 1;
            self.replicas[at.0 as usize - 1].step(Nanos::from_secs(3), input, &mut self.out);
            for effect in self.out.drain() {
                match effect {
                    Effect::Persist(batch) => {
                        self.inputs.push_back((at, Input::Persisted(batch.seq)));
                        self.spent.push(batch.entries);
                    }
                    Effect::Send { to, msg, .. } => {
                        self.inputs.push_back((to, Input::Message { from: at, link: LinkSession(1), msg }));
                    }
                    Effect::Apply { entries, .. } => {
                        let upto = entries.last().unwrap().position.index;
                        self.inputs.push_back((at, Input::Applied { upto }));
                        self.spent.push(entries);
                    }
                    other => drop(black_box(other)),
                }
            }
            self.spent.drain(..).for_each(|entries| self.out.recycle(entries));
        }
    }

    fn propose(&mut self, count: u64) {
        let proposal = |id| Proposal { id: ProposalId(id), head: self.payload.clone(), sections: Vec::new() };
        let mut proposals = self.out.spare_proposals();
        proposals.extend((0..count).map(proposal));
        self.inputs.push_back((NodeId(1), Input::Propose(proposals)));
        self.run();
    }
}

/// The number of measured proposals. As many run first, to warm up caches and buffers.
const WINDOW: u64 = 20_000;

fn proposals<P: Protocol>(c: &mut Criterion, stand: impl Fn() -> Input<P::Msg>) {
    let name = format!("{}: three replicas, one batch proposed, committed and applied everywhere", P::NAME);
    let mut group = c.benchmark_group(name);
    let only = std::env::var("CORE_STEP_BATCH").ok().map(|batch| batch.parse().unwrap());
    for batch in [1, 64, 1024].into_iter().filter(|batch| only.is_none_or(|only: u64| only == *batch)) {
        let mut trio = Trio::<P>::led(stand());
        let rounds = WINDOW.div_ceil(batch);
        for _ in 0..rounds {
            trio.propose(batch);
        }
        let (allocations, steps, began) = (ALLOCATIONS.load(Ordering::Relaxed), trio.steps, Instant::now());
        for _ in 0..rounds {
            trio.propose(batch);
        }
        let nanos = began.elapsed().as_nanos() as f64;
        let made = ALLOCATIONS.load(Ordering::Relaxed) - allocations;
        let steps = trio.steps - steps;
        println!(
            "{}, batch {batch}: {} steps, {:.0} ns a step, {:.0} ns and {:.3} allocations a proposal over all three replicas",
            P::NAME,
            steps / rounds,
            nanos / steps as f64,
            nanos / (rounds * batch) as f64,
            made as f64 / (rounds * batch) as f64
        );
        group.throughput(Throughput::Elements(batch));
        group.bench_function(BenchmarkId::from_parameter(batch), |b| b.iter(|| trio.propose(batch)));
    }
    group.finish();
}

fn each_protocol(c: &mut Criterion) {
    proposals::<triune_consensus::raft::Raft>(c, || Input::Timeout);
    #[cfg(feature = "paxos")]
    proposals::<triune_consensus::paxos::Paxos>(c, || {
        // Simulates a leadership transfer, because a timeout alone does not make a replica pick a ballot.
        let msg = triune_consensus::paxos::PaxosMsg::Lead { ballot: triune_consensus::Epoch::ZERO };
        Input::Message { from: NodeId(2), link: LinkSession(1), msg }
    });
    #[cfg(feature = "zab")]
    proposals::<triune_consensus::zab::Zab>(c, || Input::Timeout);
}

criterion_group!(benches, each_protocol);
criterion_main!(benches);
