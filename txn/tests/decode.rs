//! Frames, messages and records against arbitrary and nearly valid bytes, under an allocation cap of 16 × the input.
//!
//! The cap is measured, not trusted: this binary's allocator counts what the running thread holds.

#![cfg(all(
    feature = "driver",
    feature = "two-phase",
    feature = "three-phase",
    feature = "e3pc",
    feature = "paxos-commit"
))]
#![allow(clippy::unwrap_used, clippy::indexing_slicing, reason = "a test")]
#![expect(unsafe_code, reason = "counting allocations takes an allocator of our own, which only forwards")]

use std::alloc::{GlobalAlloc, Layout, System};
use std::cell::Cell;

use bytes::Bytes;
use triune_sim::Rng;
use triune_transport::NodeId;
use triune_txn::commit::{Base, Frame, LowWaterMark, Outcome, Presumption, Protocol, TxnId, Vote, Wire};
use triune_txn::driver::KvWork;
use triune_txn::e3pc::{self, E3pc};
use triune_txn::paxos_commit::PaxosCommit;
use triune_txn::three_phase::ThreePhase;
use triune_txn::two_phase::{Mode, Msg, TwoPhase, TxnStatus};

struct Counting;

thread_local! {
    static LIVE: Cell<isize> = const { Cell::new(0) };
    static PEAK: Cell<isize> = const { Cell::new(0) };
}

fn count(bytes: isize) {
    LIVE.set(LIVE.get() + bytes);
    PEAK.set(PEAK.get().max(LIVE.get()));
}

// SAFETY: every call is forwarded unchanged to the system's allocator; counting touches no memory of the caller, and
// the cells are const-initialised and have no destructor, so they allocate nothing themselves.
unsafe impl GlobalAlloc for Counting {
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        count(layout.size() as isize);
        // SAFETY: the caller upholds the same contract.
        unsafe { System.alloc(layout) }
    }

    unsafe fn dealloc(&self, at: *mut u8, layout: Layout) {
        count(-(layout.size() as isize));
        // SAFETY: the caller upholds the same contract.
        unsafe { System.dealloc(at, layout) }
    }
}

#[global_allocator]
static ALLOCATOR: Counting = Counting;

/// What shared bytes and a small vector cost, whatever the input.
const FREE_BYTES: usize = 512;
const ROUNDS: u64 = 60_000;

fn within_cap<T>(input: &Bytes, decode: impl FnOnce(Bytes) -> T) -> T {
    let before = LIVE.get();
    PEAK.set(before);
    let out = decode(input.clone());
    let used = usize::try_from(PEAK.get() - before).unwrap();
    assert!(used <= 16 * input.len() + FREE_BYTES, "{used} bytes held for {} bytes of input: {input:?}", input.len());
    out
}

fn garbage(rng: &mut Rng) -> Vec<u8> {
    let len = rng.below(300);
    // Small numbers are the interesting ones: kinds, counts, lengths, flags.
    (0..len).map(|_| if rng.below(3) > 0 { rng.below(8) as u8 } else { rng.below(256) as u8 }).collect()
}

fn attack<P: Protocol>(rng: &mut Rng) -> u64 {
    let mut decoded = 0;
    for _ in 0..ROUNDS {
        let mut bytes = vec![1, P::TAG, rng.below(6) as u8, rng.below(6) as u8];
        bytes.extend(garbage(rng));
        let frame = within_cap(&Bytes::from(bytes), |bytes| Frame::decode::<P>(NodeId(1), bytes));
        // A decoded frame survives a round trip.
        if let Ok(frame) = frame {
            decoded += 1;
            assert_eq!(Frame::decode::<P>(NodeId(1), frame.encode::<P>()).unwrap(), frame);
        }
    }
    decoded
}

#[test]
fn garbage_is_rejected_or_read_within_the_cap_by_every_protocol() {
    let seed = 11;
    println!("seed {seed}");
    let mut rng = Rng::new(seed);
    attack::<TwoPhase>(&mut rng);
    attack::<ThreePhase>(&mut rng);
    attack::<E3pc>(&mut rng);
    attack::<PaxosCommit>(&mut rng);
    for _ in 0..ROUNDS {
        let bytes = Bytes::from(garbage(&mut rng));
        let _ = within_cap(&bytes, KvWork::decode);
    }
}

#[test]
fn the_densest_lists_are_read_within_the_cap() {
    let txn = TxnId::new(NodeId(1), 0, 0);
    // Just past a power of two, where a vector that doubles wastes most.
    let work = (0..1_025).fold(KvWork::new(), |work, _| work.delete(""));
    assert_eq!(within_cap(&work.to_bytes(), KvWork::decode), Ok(work));
    let collect = Base::Collect { mark: txn.position(), outcomes: vec![(txn, Outcome::Abort); 1_025] };
    let participants = (1..=1_025).map(NodeId).collect();
    for msg in
        [collect, Base::Prepare { txn, mark: txn.position(), participants, body: Bytes::new() }].map(e3pc::Msg::Base)
    {
        assert_eq!(within_cap(&msg.to_bytes(), e3pc::Msg::decode), Ok(msg));
    }
}

#[test]
fn one_changed_byte_is_rejected_or_another_message() {
    let txn = TxnId::new(NodeId(9), 2, 7);
    let mode = Mode { presumption: Presumption::Commit, read_only: true, cooperative: false, decides: true };
    let mark = LowWaterMark { incarnation: 2, seq: 3 };
    let msgs = [
        Msg::Prepare { txn, mark, mode, peers: vec![NodeId(1), NodeId(2)], body: vec![7; 100].into() },
        Msg::Vote { txn, vote: Vote::Yes },
        Msg::Decision { txn, mark, outcome: Outcome::Commit, ack: true },
        Msg::Ack { txn, heuristic: Some(Outcome::Abort) },
        Msg::Inquire { txn, presumption: Presumption::Nothing },
        Msg::Answer { txn, answer: TxnStatus::Unknown },
    ];
    let mut rejected = 0;
    for msg in msgs {
        let bytes = msg.to_bytes();
        for at in 0..bytes.len() {
            for bit in 0..8 {
                let mut changed = bytes.to_vec();
                changed[at] ^= 1 << bit;
                match within_cap(&Bytes::from(changed), Msg::decode) {
                    Ok(other) => assert_ne!(other, msg),
                    Err(_) => rejected += 1,
                }
            }
        }
    }
    assert!(rejected > 100);
}
