//! The four commit protocols: frames, the log records of every role, and the formats of the driver.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use bytes::Bytes;
use futures_util::FutureExt as _;
use triune_storage::{MemDisk, MemStore, StreamBatch, Table, Wal};
use triune_transport::{Nanos, NodeId};
use triune_txn::commit::{
    Address, Branch, Config, Effect, Effects, Frame, Input, Protocol, Recovered, Request, ResourceOp, ResourceResponse,
    Role, TxnId, Vote, Wire as _,
};
use triune_txn::driver::{DecisionLog as _, KvStore, KvWork, Promise, Resource as _, WalLog};
use triune_txn::e3pc::E3pc;
use triune_txn::paxos_commit::PaxosCommit;
use triune_txn::three_phase::ThreePhase;
use triune_txn::two_phase::TwoPhase;

use super::cap::Cap;
use super::files::{WAL_DIR, wal_config};
use super::{PAYLOAD, join, select, split, with_selector, zero_filled};

const NODES: [NodeId; 3] = [NodeId(1), NodeId(2), NodeId(3)];
const TXN: TxnId = TxnId::new(NODES[0], 1, 1);

// Selectors for the driver's formats. All others are protocol tags.
const KV: u8 = 0;
const CHECKPOINT: u8 = 0xff;

pub(super) fn message(input: &[u8]) -> bool {
    match select(input) {
        (TwoPhase::TAG, body) => round_trip::<TwoPhase>(body),
        (ThreePhase::TAG, body) => round_trip::<ThreePhase>(body),
        (E3pc::TAG, body) => round_trip::<E3pc>(body),
        (PaxosCommit::TAG, body) => round_trip::<PaxosCommit>(body),
        (KV, body) => Cap::BINARY.check(body.len(), || KvWork::decode(body)).is_ok(),
        _ => false,
    }
}

fn round_trip<P: Protocol>(body: Bytes) -> bool {
    let Ok(frame) = Cap::BINARY.check(body.len(), || Frame::decode::<P>(NODES[0], body)) else { return false };
    assert_eq!(Frame::decode::<P>(NODES[0], frame.encode::<P>()), Ok(frame));
    true
}

pub(super) fn log(input: &[u8]) -> bool {
    match select(input) {
        (TwoPhase::TAG, body) => recovers::<TwoPhase>(&body),
        (ThreePhase::TAG, body) => recovers::<ThreePhase>(&body),
        (E3pc::TAG, body) => recovers::<E3pc>(&body),
        (PaxosCommit::TAG, body) => recovers::<PaxosCommit>(&body),
        (KV, redo) => Cap::RECOVERY.check(redo.len(), || kv().recover(TXN, redo).now_or_never()).unwrap().is_ok(),
        (CHECKPOINT, body) => checkpoint(body),
        _ => false,
    }
}

/// The input is a role and its records.
fn recovers<P: Protocol>(input: &[u8]) -> bool {
    let (role, records) = select(input);
    let Some(role) = Role::from_u8(role) else { return false };
    let from = Recovered { records: split(&records), boot: 2, ..Recovered::default() };
    let ids: usize = from.records.iter().filter_map(|record| reserved_ids(record)).sum();
    let recover = || P::recover(role, config(NODES[0]), Nanos::ZERO, from, &mut Effects::default());
    // Large reservations are valid, but slow to recover, and they reach no new code.
    // Each id counts as 8 bytes of input.
    ids <= 1024 && Cap::RECOVERY.check(input.len() + 8 * ids, recover).is_ok()
}

/// One record of a Paxos Commit coordinator reserves up to 65,536 ids. Recovery tracks each id, so each counts as input.
fn reserved_ids(record: &[u8]) -> Option<usize> {
    // Such a record ends with the count, and then field 31 with the kind 2.
    let count = u64::from_le_bytes(*record.strip_suffix(&[0xf8, 0x01, 2])?.last_chunk()?);
    (count <= 65_536).then_some(count as usize)
}

fn checkpoint(state: Bytes) -> bool {
    let disk = Arc::new(MemDisk::new());
    let len = state.len();
    let (mut wal, _) = Wal::open(disk.clone(), WAL_DIR, wal_config()).unwrap();
    wal.append(&[StreamBatch { state: Some(state), ..StreamBatch::default() }]).unwrap();
    let mut log = WalLog::open(disk, WAL_DIR, wal_config()).unwrap();
    Cap::BINARY.check(len, || log.recover(Role::Coordinator)).is_ok()
}

pub(super) fn message_seeds() -> Vec<Vec<u8>> {
    // The densest list, at a length just past a power of two.
    let deletes = (0..1025).fold(KvWork::default(), |work, _| work.delete(""));
    let mut seeds = vec![with_selector(KV, work()), with_selector(KV, deletes.to_bytes())];
    for Trace { tag, frames, .. } in traces() {
        seeds.extend(frames.iter().map(|frame| with_selector(tag, frame)));
        // A frame ends with its kind, and many kinds have the same fields.
        let as_kind = |kind: u8, frame: &Bytes| with_selector(tag, [&frame[..frame.len() - 1], &[kind]].concat());
        let of_kind = |kind| frames.iter().map(|frame| as_kind(kind, frame)).find(|seed| message(seed));
        seeds.extend((0..32).filter_map(of_kind));
    }
    seeds
}

pub(super) fn log_seeds() -> Vec<Vec<u8>> {
    let Some(Ok(Promise::Yes { redo })) = kv().prepare(TXN, work()).now_or_never() else { panic!("a put prepares") };
    // The zeros complete a checkpoint that begins with the byte 2.
    let mut seeds = vec![with_selector(KV, redo), zero_filled(&[CHECKPOINT, 2], log).unwrap()];
    for Trace { tag, logs, .. } in traces() {
        for (role, records) in logs {
            let prefix = |len| with_selector(tag, with_selector(role as u8, join(&records[..len])));
            seeds.extend((1..=records.len()).map(prefix));
        }
    }
    seeds
}

/// The frames of one committed transaction, and what the first node logged for it.
#[derive(Default)]
struct Trace {
    tag: u8,
    frames: Vec<Bytes>,
    logs: BTreeMap<Role, Vec<Bytes>>,
}

fn traces() -> [Trace; 4] {
    [trace::<TwoPhase>(), trace::<ThreePhase>(), trace::<E3pc>(), trace::<PaxosCommit>()]
}

fn trace<P: Protocol>() -> Trace {
    let mut trace = Trace { tag: P::TAG, ..Trace::default() };
    let mut machines = BTreeMap::new();
    let mut inputs = VecDeque::new();
    let mut out = Effects::default();
    for at in P::ROLES.iter().flat_map(|&role| NODES.map(|node| Address { node, role })) {
        let blank = Recovered { boot: 1, ..Recovered::default() };
        machines.insert(at, P::recover(at.role, config(at.node), Nanos::ZERO, blank, &mut out).unwrap());
        inputs.extend(out.drain().filter_map(|effect| trace.execute::<P>(at, effect)));
    }
    let branches = NODES.map(|node| Branch { node, body: PAYLOAD.into() }).into();
    inputs.push_back((Address::coordinator(NODES[0]), Input::Commit(Request { txn: TXN, branches })));
    while let Some((at, input)) = inputs.pop_front() {
        machines.get_mut(&at).unwrap().step(Nanos::ZERO, input, &mut out);
        inputs.extend(out.drain().filter_map(|effect| trace.execute::<P>(at, effect)));
    }
    assert!(trace.logs.contains_key(&Role::Participant), "{} did not prepare", P::NAME);
    trace
}

impl Trace {
    /// Records an effect and returns the input that it causes.
    fn execute<P: Protocol>(&mut self, at: Address, effect: Effect<P::Msg>) -> Option<(Address, Input<P::Msg>)> {
        Some(match effect {
            Effect::Send { to, msg, .. } => {
                self.frames.push(Frame { from: at, to: to.role, msg: msg.clone() }.encode::<P>());
                (to, Input::Message { from: at, msg })
            }
            Effect::Persist(write) => {
                if at.node == NODES[0] {
                    self.logs.entry(at.role).or_default().extend(write.records);
                }
                (at, Input::Persisted(write.seq))
            }
            Effect::Resource { op: ResourceOp::Prepare { txn, body }, .. } => {
                (at, Input::Resource(ResourceResponse::Prepared { txn, vote: Vote::Yes, redo: body }))
            }
            Effect::Resource { op: ResourceOp::Finish { txn, .. }, .. } => {
                (at, Input::Resource(ResourceResponse::Finished { txn, is_done: true }))
            }
            _ => return None,
        })
    }
}

fn config(node: NodeId) -> Arc<Config> {
    let mut config = Config::new(node);
    config.paxos.acceptors = NODES.into();
    config.paxos.leaders = NODES.into();
    config.paxos.reserve = 2;
    Arc::new(config)
}

fn kv() -> KvStore {
    KvStore::new(Arc::new(MemStore::new()), Table(1))
}

fn work() -> Bytes {
    KvWork::default().put("a", PAYLOAD).delete("b").to_bytes()
}
