//! In steady state, a command causes no allocation in the cores of three replicas. With encoding, only the blocks that
//! hold the frames are allocated. Counting starts after the buffers have warmed up.
#![allow(clippy::unwrap_used, clippy::indexing_slicing, reason = "a test")]
#![allow(unsafe_code, reason = "a counting allocator is one")]
#![cfg(any(feature = "raft", feature = "paxos", feature = "zab"))]

use std::alloc::{GlobalAlloc, Layout, System};
use std::cell::Cell;
use std::collections::VecDeque;

use bytes::Bytes;
use triune_consensus::{
    BufferedReplica, Config, Configuration, Effect, Effects, Entry, Input, Proposal, ProposalId, Protocol, Recovered,
    Role, Wire,
};
use triune_transport::{FrameParts, GroupId, LinkSession, Nanos, NodeId};

struct Counting;

thread_local! {
    /// Allocations of this thread: tests run concurrently.
    static ALLOCATIONS: Cell<u64> = const { Cell::new(0) };
}

fn count() {
    // A thread that ends may allocate after its counter is gone.
    let _ = ALLOCATIONS.try_with(|made| made.set(made.get() + 1));
}

// SAFETY: every call goes to the system allocator unchanged.
unsafe impl GlobalAlloc for Counting {
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        count();
        // SAFETY: the caller keeps `alloc`'s contract.
        unsafe { System.alloc(layout) }
    }

    unsafe fn realloc(&self, at: *mut u8, layout: Layout, size: usize) -> *mut u8 {
        count();
        // SAFETY: the caller keeps `realloc`'s contract.
        unsafe { System.realloc(at, layout, size) }
    }

    unsafe fn dealloc(&self, at: *mut u8, layout: Layout) {
        // SAFETY: the caller keeps `dealloc`'s contract.
        unsafe { System.dealloc(at, layout) }
    }
}

#[global_allocator]
static ALLOCATOR: Counting = Counting;

const NODES: [NodeId; 3] = [NodeId(1), NodeId(2), NodeId(3)];
const NOW: Nanos = Nanos::from_secs(3);
const LINK: LinkSession = LinkSession(1);
const PAYLOAD: usize = 128;

/// Commands proposed while allocations are counted.
const WINDOW: u64 = 10_000;

fn config(id: NodeId) -> Config {
    // Small enough that the window evicts and releases many times over.
    Config { cache_bytes_max: 256 << 10, keep_bytes: 64 << 10, ..Config::new(GroupId(0), id, id.0) }
}

fn formed() -> Recovered {
    Recovered { formed: Some(Configuration::of(NODES)), ..Recovered::default() }
}

/// Three replicas, bare or buffered, with a shared harness.
trait Trio {
    fn propose(&mut self, proposals: u64);
    fn applied(&self) -> u64;
}

/// Allocations made by `WINDOW` commands, `batch` at a time, once everything is warm.
fn allocations(trio: &mut impl Trio, batch: u64) -> u64 {
    let rounds = WINDOW.div_ceil(batch);
    for _ in 0..rounds {
        trio.propose(batch);
    }
    let (before, applied) = (ALLOCATIONS.get(), trio.applied());
    for _ in 0..rounds {
        trio.propose(batch);
    }
    let made = ALLOCATIONS.get() - before;
    assert_eq!(trio.applied() - applied, 3 * rounds * batch, "all three applied everything");
    made
}

/// Cores that pass messages as values; their writes complete instantly.
struct Cores<P: Protocol> {
    replicas: [P; 3],
    /// Shared: what a follower persists came in the leader's message.
    out: Effects<P::Msg>,
    inputs: VecDeque<(usize, Input<P::Msg>)>,
    spent: Vec<Vec<Entry>>,
    applied: u64,
    payload: Bytes,
}

impl<P: Protocol> Cores<P> {
    /// Makes the first replica the leader.
    fn led(campaign: Input<P::Msg>) -> Self {
        let mut cores = Self {
            replicas: NODES.map(|id| P::recover(config(id), Nanos::ZERO, formed()).unwrap()),
            out: Effects::default(),
            inputs: VecDeque::from([(0, campaign)]),
            spent: Vec::new(),
            applied: 0,
            payload: Bytes::copy_from_slice(&[7; PAYLOAD]),
        };
        cores.run();
        assert_eq!(cores.replicas[0].view().role, Role::Leader);
        cores
    }

    fn run(&mut self) {
        while let Some((at, input)) = self.inputs.pop_front() {
            self.replicas[at].step(NOW, input, &mut self.out);
            for effect in self.out.drain() {
                match effect {
                    Effect::Persist(batch) => {
                        self.inputs.push_back((at, Input::Persisted(batch.seq)));
                        self.spent.push(batch.entries);
                    }
                    Effect::Send { to, msg, .. } => {
                        let input = Input::Message { from: NODES[at], link: LINK, msg };
                        self.inputs.push_back((to.0 as usize - 1, input));
                    }
                    Effect::Apply { entries, .. } => {
                        let upto = entries.last().unwrap().position.index;
                        self.applied += entries.len() as u64;
                        self.inputs.push_back((at, Input::Applied { upto }));
                        self.inputs.push_back((at, Input::Compact { upto }));
                        self.spent.push(entries);
                    }
                    _ => {}
                }
            }
            self.spent.drain(..).for_each(|entries| self.out.recycle(entries));
        }
    }
}

impl<P: Protocol> Trio for Cores<P> {
    fn propose(&mut self, count: u64) {
        let mut proposals = self.out.spare_proposals();
        let proposal = |id| Proposal { id: ProposalId(id), head: self.payload.clone(), sections: Vec::new() };
        proposals.extend((0..count).map(proposal));
        self.inputs.push_back((0, Input::Propose(proposals)));
        self.run();
    }

    fn applied(&self) -> u64 {
        self.applied
    }
}

/// Buffered replicas that exchange frames.
struct Replicas<P: Protocol> {
    replicas: [BufferedReplica<P>; 3],
    inputs: VecDeque<(usize, Turn<P::Msg>)>,
    out: Vec<Effect<FrameParts>>,
    applied: u64,
    frame_bytes: usize,
    /// The part of `frame_bytes` that was `payload` itself, and not a copy.
    shared_bytes: usize,
    payload: Bytes,
}

enum Turn<M> {
    Input(Input<M>),
    Frame(NodeId, Bytes),
}

impl<P: Protocol<Msg: Wire>> Replicas<P> {
    /// Makes the first replica the leader.
    fn led(campaign: Input<P::Msg>) -> Self {
        let mut replicas = Self {
            replicas: NODES.map(|id| BufferedReplica::recover(config(id), Nanos::ZERO, formed()).unwrap()),
            inputs: VecDeque::from([(0, Turn::Input(campaign))]),
            out: Vec::new(),
            applied: 0,
            frame_bytes: 0,
            shared_bytes: 0,
            payload: Bytes::copy_from_slice(&[7; PAYLOAD]),
        };
        replicas.run();
        assert_eq!(replicas.replicas[0].view().role, Role::Leader);
        replicas
    }

    fn run(&mut self) {
        while let Some((at, turn)) = self.inputs.pop_front() {
            match turn {
                Turn::Input(input) => self.replicas[at].step(NOW, input, &mut self.out),
                Turn::Frame(from, frame) => self.replicas[at].receive(NOW, from, LINK, frame, &mut self.out).unwrap(),
            }
            for effect in self.out.drain(..) {
                match effect {
                    Effect::Persist(batch) => {
                        self.inputs.push_back((at, Turn::Input(Input::Persisted(batch.seq))));
                        self.replicas[at].recycle(batch.entries);
                    }
                    Effect::Send { to, msg, .. } => {
                        self.frame_bytes += msg.len();
                        let is_shared = |slice: &&[u8]| slice.as_ptr() == self.payload.as_ptr();
                        self.shared_bytes += msg.slices().filter(is_shared).map(<[u8]>::len).sum::<usize>();
                        self.inputs.push_back((to.0 as usize - 1, Turn::Frame(NODES[at], msg.into_bytes())));
                    }
                    Effect::Apply { entries, .. } => {
                        let upto = entries.last().unwrap().position.index;
                        self.applied += entries.len() as u64;
                        self.inputs.push_back((at, Turn::Input(Input::Applied { upto })));
                        self.inputs.push_back((at, Turn::Input(Input::Compact { upto })));
                        self.replicas[at].recycle(entries);
                    }
                    _ => {}
                }
            }
        }
    }
}

impl<P: Protocol<Msg: Wire>> Trio for Replicas<P> {
    fn propose(&mut self, count: u64) {
        let mut proposals = self.replicas[0].spare_proposals();
        let proposal = |id| Proposal { id: ProposalId(id), head: self.payload.clone(), sections: Vec::new() };
        proposals.extend((0..count).map(proposal));
        self.inputs.push_back((0, Turn::Input(Input::Propose(proposals))));
        self.run();
    }

    fn applied(&self) -> u64 {
        self.applied
    }
}

fn a_command_allocates_nothing<P: Protocol>(campaign: impl Fn() -> Input<P::Msg>) {
    for batch in [1, 64] {
        let mut cores = Cores::<P>::led(campaign());
        assert_eq!(allocations(&mut cores, batch), 0, "{}: {WINDOW} commands, {batch} at a time", P::NAME);
    }
}

fn frames_cost_their_blocks_and_nothing_else<P: Protocol<Msg: Wire>>(campaign: impl Fn() -> Input<P::Msg>) {
    for batch in [1, 64] {
        let mut replicas = Replicas::<P>::led(campaign());
        let made = allocations(&mut replicas, batch);
        // A block and its count of references, for each 32 KiB of all frames so far; the warm-up made half of them.
        let blocks = replicas.frame_bytes as u64 / (32 << 10) + 3;
        assert!(made <= 2 * blocks, "{made} allocations for {WINDOW} commands, {batch} at a time, {blocks} blocks");
    }
}

fn a_large_section_is_sent_without_a_copy<P: Protocol<Msg: Wire>>(campaign: Input<P::Msg>) {
    let mut replicas = Replicas::<P>::led(campaign);
    replicas.payload = vec![7; 100_000].into();
    let sections = vec!["small".into(), replicas.payload.clone(), replicas.payload.clone(), "small".into()];
    let (proposal, applied) = (Proposal { id: ProposalId(1), head: "head".into(), sections }, replicas.applied);
    replicas.inputs.push_back((0, Turn::Input(Input::Propose(vec![proposal]))));
    replicas.run();
    assert!(replicas.applied > applied, "{}: the entry is committed", P::NAME);
    assert_eq!(replicas.shared_bytes, 4 * replicas.payload.len(), "{}: two sections for two followers", P::NAME);
}

#[cfg(feature = "raft")]
mod raft {
    use triune_consensus::Input;
    use triune_consensus::raft::Raft;

    #[test]
    fn the_cores_allocate_nothing_for_a_command() {
        super::a_command_allocates_nothing::<Raft>(|| Input::Timeout);
    }

    #[test]
    fn frames_cost_their_blocks_and_nothing_else() {
        super::frames_cost_their_blocks_and_nothing_else::<Raft>(|| Input::Timeout);
    }

    #[test]
    fn a_large_section_is_sent_without_a_copy() {
        super::a_large_section_is_sent_without_a_copy::<Raft>(Input::Timeout);
    }
}

#[cfg(feature = "paxos")]
mod paxos {
    use triune_consensus::paxos::{Paxos, PaxosMsg};
    use triune_consensus::{Epoch, Input};

    use super::{LINK, NODES};

    /// Simulates a leadership transfer, because a timeout alone does not make a replica pick a ballot.
    fn lead() -> Input<PaxosMsg> {
        Input::Message { from: NODES[1], link: LINK, msg: PaxosMsg::Lead { ballot: Epoch::ZERO } }
    }

    #[test]
    fn the_cores_allocate_nothing_for_a_command() {
        super::a_command_allocates_nothing::<Paxos>(lead);
    }

    #[test]
    fn frames_cost_their_blocks_and_nothing_else() {
        super::frames_cost_their_blocks_and_nothing_else::<Paxos>(lead);
    }

    #[test]
    fn a_large_section_is_sent_without_a_copy() {
        super::a_large_section_is_sent_without_a_copy::<Paxos>(lead());
    }
}

#[cfg(feature = "zab")]
mod zab {
    use triune_consensus::Input;
    use triune_consensus::zab::Zab;

    #[test]
    fn the_cores_allocate_nothing_for_a_command() {
        super::a_command_allocates_nothing::<Zab>(|| Input::Timeout);
    }

    #[test]
    fn frames_cost_their_blocks_and_nothing_else() {
        super::frames_cost_their_blocks_and_nothing_else::<Zab>(|| Input::Timeout);
    }

    #[test]
    fn a_large_section_is_sent_without_a_copy() {
        super::a_large_section_is_sent_without_a_copy::<Zab>(Input::Timeout);
    }
}
