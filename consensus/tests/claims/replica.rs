//! A replica with an application, stepped manually without threads or clocks.
#![cfg(feature = "raft")]
#![allow(clippy::unwrap_used, clippy::panic, reason = "tests fail by panicking")]

use bytes::{Buf, BufMut, Bytes, BytesMut};
use triune_consensus::raft::{AppendOutcome, Raft, RaftDetail, RaftMsg};
use triune_consensus::replica::{App, AppError, Replica, ReplicaConfig, ReplicaOutput, ReplicaRequest, Token};
use triune_consensus::{
    Config, Configuration, Entry, EntryKind, Epoch, FRAME_HEADER_BYTES, FRAME_VERSION, Index, Machine as _,
    MachineEffect, MachineInput, Position, Recovered, RoundId, SnapshotDescriptor, SnapshotMeta, Wire as _,
};
use triune_transport::{Channel, GroupId, LinkSession, Nanos, NodeId};

const GROUP: GroupId = GroupId(0);
const LEADER: NodeId = NodeId(1);
const ME: NodeId = NodeId(3);
const TERM: Epoch = Epoch(1);

/// Every command applied, in order.
#[derive(Default)]
struct Journal(Vec<u64>);

impl App for Journal {
    type Response = usize;
    type Query = ();
    type QueryResult = Vec<u64>;

    fn apply(&mut self, entry: &Entry) -> usize {
        self.0.push(entry.head.clone().get_u64());
        self.0.len()
    }

    fn query(&self, (): ()) -> Vec<u64> {
        self.0.clone()
    }

    fn snapshot(&self) -> impl FnOnce() -> Bytes + Send + 'static {
        let journal = self.0.clone();
        move || journal.iter().flat_map(|n| n.to_be_bytes()).collect()
    }

    fn restore(&mut self, mut state: Bytes) -> Result<(), AppError> {
        self.0.clear();
        while state.has_remaining() {
            self.0.push(state.try_get_u64()?);
        }
        Ok(())
    }
}

type Output = ReplicaOutput<usize, Vec<u64>, RaftDetail>;

/// A follower with instant writes, and its outputs since the last check.
struct Follower {
    replica: Replica<Raft, Journal>,
    sent: Vec<RaftMsg>,
    outputs: Vec<Output>,
}

impl Follower {
    fn of(config: ReplicaConfig) -> Self {
        let formed = Some(Configuration::of([LEADER, NodeId(2), ME]));
        let recovered = Recovered { formed, ..Recovered::default() };
        let protocol = Config::new(GROUP, ME, 1);
        let replica = Replica::recover(protocol, config, Nanos::ZERO, recovered, Journal::default(), None).unwrap();
        Self { replica, sent: Vec::new(), outputs: Vec::new() }
    }

    fn step(&mut self, input: MachineInput<ReplicaRequest<()>>) {
        let (mut inputs, mut effects) = (vec![input], Vec::new());
        while let Some(input) = inputs.pop() {
            self.replica.step(Nanos::ZERO, input, &mut effects);
            self.replica.idle(Nanos::ZERO, &mut effects);
            for effect in effects.drain(..) {
                match effect {
                    MachineEffect::Persist(batch) => {
                        inputs.push(MachineInput::Persisted { group: GROUP, seq: batch.seq });
                    }
                    MachineEffect::Send { frame, .. } => {
                        self.sent.push(RaftMsg::decode(frame.into_bytes().slice(FRAME_HEADER_BYTES..)).unwrap());
                    }
                    MachineEffect::Output(ReplicaOutput::Role(_)) => {}
                    MachineEffect::Output(output) => self.outputs.push(output),
                    other => panic!("{other:?}"),
                }
            }
        }
    }

    fn inject(&mut self, msg: &RaftMsg) {
        let mut frame = BytesMut::new();
        frame.put_u16_le(FRAME_VERSION);
        frame.put_u16_le(0);
        frame.put_u32_le(GROUP.0);
        msg.encode(&mut frame);
        let (session, channel, frame) = (LinkSession(1), Channel::Log, frame.freeze());
        self.step(MachineInput::Frame { from: LEADER, session, channel, frame });
    }

    /// Submits the read `token`, to which the leader responds with `index`.
    fn read_waiting_for(&mut self, token: Token, index: Index) {
        let (commit, matched) = (Index::ZERO, Index::ZERO);
        let round = RoundId { boot: 1, count: 1 };
        self.inject(&RaftMsg::Heartbeat { term: TERM, commit, matched, round, lease: Nanos::ZERO });
        self.step(MachineInput::Request(ReplicaRequest::Read { token, query: () }));
        let asked = |msg: &RaftMsg| if let RaftMsg::ReadIndex { ctx, .. } = msg { Some(*ctx) } else { None };
        let ctx = self.sent.iter().find_map(asked).unwrap();
        self.sent.clear();
        self.inject(&RaftMsg::ReadIndexReply { ctx, index });
    }

    /// The leader's state of `journal` at `index` arrives whole.
    fn receive(&mut self, journal: &Journal, index: Index) {
        let state = journal.snapshot()();
        let config = Configuration::of([LEADER, NodeId(2), ME]);
        let position = Position { epoch: TERM, index };
        let descriptor = SnapshotDescriptor { position, config, config_index: Index::ZERO };
        let meta = SnapshotMeta { descriptor, bytes: state.len() as u64, crc: crc32c::crc32c(&state) };
        self.inject(&RaftMsg::Offer { term: TERM, meta: Box::new(meta) });
        self.inject(&RaftMsg::Chunk { term: TERM, position, offset: 0, data: state });
    }

    /// Wins the election after `term`, and commits the barrier with the help of `LEADER`.
    fn lead_after(&mut self, term: Epoch) {
        let prev = self.replica.view().last;
        let commit = self.replica.view().commit;
        self.inject(&RaftMsg::Append { term, prev, commit, matched: commit, entries: Vec::new() });
        self.inject(&RaftMsg::TimeoutNow { term });
        self.inject(&RaftMsg::VoteReply { term: term.next(), granted: true });
        self.commit_all();
    }

    /// As the leader, commits one command. Discards its response.
    fn write(&mut self) {
        let head = Bytes::copy_from_slice(&[0; 8]);
        self.step(MachineInput::Request(ReplicaRequest::Propose { token: Token(0), head, sections: Vec::new() }));
        self.commit_all();
        self.outputs.retain(|output| !matches!(output, ReplicaOutput::Applied { .. }));
    }

    fn commit_all(&mut self) {
        let view = self.replica.view();
        self.inject(&RaftMsg::AppendReply { term: view.epoch, outcome: AppendOutcome::Matched(view.last.index) });
        assert_eq!(self.replica.applied(), view.last);
    }

    /// As the leader, gets a peer's request for a snapshot.
    fn ask_for_snapshot(&mut self) {
        self.inject(&RaftMsg::SnapshotRequest { term: self.replica.view().epoch, at_least: Index(1) });
    }

    /// Responds to the only output, a `Serialize`, and returns the snapshot that the peer is then offered.
    fn serialize(&mut self) -> SnapshotMeta {
        let outputs = self.outputs();
        let snapshot = match <[Output; 1]>::try_from(outputs) {
            Ok([ReplicaOutput::Serialize(snapshot)]) => snapshot,
            other => panic!("{other:?}"),
        };
        self.sent.clear();
        self.step(MachineInput::Request(ReplicaRequest::Serialized(snapshot.serialize())));
        let offered = |msg: &RaftMsg| if let RaftMsg::Offer { meta, .. } = msg { Some((**meta).clone()) } else { None };
        self.sent.iter().find_map(offered).unwrap()
    }

    fn outputs(&mut self) -> Vec<Output> {
        std::mem::take(&mut self.outputs)
    }

    fn base(&mut self) -> Index {
        self.replica.view().base.index
    }
}

#[test]
fn a_snapshot_is_output_for_saving_before_it_serves_a_read() {
    let mut follower = Follower::of(ReplicaConfig::default());
    follower.read_waiting_for(Token(7), Index(5));
    assert!(follower.outputs().is_empty(), "nothing is applied yet");
    follower.receive(&Journal(vec![1, 2]), Index(5));
    // Only the snapshot can serve the read. The state must be handed out before the response.
    match follower.outputs().as_slice() {
        [ReplicaOutput::Save(_), ReplicaOutput::QueryResult { token: Token(7), answer: Ok(journal) }] => {
            assert_eq!(journal, &[1, 2]);
        }
        other => panic!("{other:?}"),
    }
    assert_eq!(follower.base(), Index::ZERO, "what is not saved does not count");
    follower.step(MachineInput::Request(ReplicaRequest::Saved { bytes: 16 }));
    assert_eq!(follower.base(), Index(5));
}

#[test]
fn a_read_is_answered_by_an_unsaved_snapshot() {
    let mut follower = Follower::of(ReplicaConfig { durable: false, ..ReplicaConfig::default() });
    follower.read_waiting_for(Token(7), Index(5));
    follower.receive(&Journal(vec![1, 2]), Index(5));
    let outputs = follower.outputs();
    assert!(
        matches!(outputs.as_slice(), [ReplicaOutput::QueryResult { token: Token(7), answer: Ok(_) }]),
        "{outputs:?}"
    );
    assert_eq!(follower.base(), Index(5));
}

#[test]
fn a_read_beyond_a_snapshot_waits_for_its_entry() {
    let mut follower = Follower::of(ReplicaConfig::default());
    follower.read_waiting_for(Token(7), Index(6));
    follower.receive(&Journal(vec![1, 2]), Index(5));
    let outputs = follower.outputs();
    assert!(matches!(outputs.as_slice(), [ReplicaOutput::Save(_)]), "{outputs:?}");
    follower.step(MachineInput::Request(ReplicaRequest::Saved { bytes: 16 }));
    assert!(follower.outputs().is_empty());
    let (prev, next) = (Position { epoch: TERM, index: Index(5) }, Position { epoch: TERM, index: Index(6) });
    let head = Bytes::copy_from_slice(&3_u64.to_be_bytes());
    let entries = vec![Entry { position: next, kind: EntryKind::Command as u8, head, sections: Vec::new() }];
    follower.inject(&RaftMsg::Append { term: TERM, prev, commit: Index(6), matched: Index(5), entries });
    match follower.outputs().as_slice() {
        [ReplicaOutput::QueryResult { token: Token(7), answer: Ok(journal) }] => assert_eq!(journal, &[1, 2, 3]),
        other => panic!("{other:?}"),
    }
}

#[test]
fn a_peer_is_offered_the_state_at_its_request_and_no_save_overtakes_that() {
    let mut replica = Follower::of(ReplicaConfig { save_every: 3, ..ReplicaConfig::default() });
    replica.lead_after(TERM);
    replica.write();
    replica.ask_for_snapshot();
    // A save is due from here on.
    replica.write();
    let offered = replica.serialize();
    assert_eq!((offered.descriptor.position.index, offered.bytes), (Index(2), 8));
    let outputs = replica.outputs();
    assert!(matches!(outputs[..], [ReplicaOutput::Save(_)]), "{outputs:?}");
}

#[test]
fn a_save_that_comes_due_during_another_needs_no_further_write() {
    let mut replica = Follower::of(ReplicaConfig { save_every: 1, ..ReplicaConfig::default() });
    replica.lead_after(TERM);
    replica.write();
    assert!(matches!(replica.outputs()[..], [ReplicaOutput::Save(_)]));
    replica.step(MachineInput::Request(ReplicaRequest::Saved { bytes: 0 }));
    assert!(matches!(replica.outputs()[..], [ReplicaOutput::Save(_)]));
    replica.step(MachineInput::Request(ReplicaRequest::Saved { bytes: 8 }));
    assert!(replica.outputs().is_empty());
}

#[test]
fn a_serialization_serves_a_later_leadership_too() {
    let mut replica = Follower::of(ReplicaConfig::default());
    for term in [1, 3, 5] {
        replica.lead_after(Epoch(term));
        replica.ask_for_snapshot();
    }
    assert_eq!(replica.serialize().descriptor.position, Position::new(2, 1));
}

#[test]
fn a_large_state_is_saved_after_as_many_bytes_of_log() {
    let mut replica = Follower::of(ReplicaConfig { save_bytes: 1, ..ReplicaConfig::default() });
    replica.lead_after(TERM);
    assert!(matches!(replica.outputs()[..], [ReplicaOutput::Save(_)]));
    // Each command counts as 520 bytes.
    replica.step(MachineInput::Request(ReplicaRequest::Saved { bytes: 1_000 }));
    replica.write();
    assert!(replica.outputs().is_empty());
    replica.write();
    assert!(matches!(replica.outputs()[..], [ReplicaOutput::Save(_)]));
}

/// Figure 8 of the Raft paper: an entry that was overwritten here can still be committed from a peer's log.
#[test]
fn a_command_whose_index_is_reused_has_an_unknown_outcome() {
    let mut replica = Follower::of(ReplicaConfig::default());
    // The replica leads twice. Its first commands get the indexes 3 and 4, and its last one gets 4 again.
    for (term, prev, tokens) in [(1, Position::ZERO, 1..=2), (3, Position::new(1, 1), 3..=3)] {
        let next_term = Epoch(term + 1);
        let term = Epoch(term);
        let position = Position { epoch: term, index: prev.index.next() };
        let entries = vec![Entry { position, kind: EntryKind::Barrier as u8, ..Entry::default() }];
        replica.inject(&RaftMsg::Append { term, prev, commit: Index::ZERO, matched: Index::ZERO, entries });
        replica.inject(&RaftMsg::TimeoutNow { term });
        replica.inject(&RaftMsg::VoteReply { term: next_term, granted: true });
        for token in tokens.map(Token) {
            let request = ReplicaRequest::Propose { token, head: Bytes::new(), sections: Vec::new() };
            replica.step(MachineInput::Request(request));
        }
    }
    let outputs = replica.outputs();
    assert!(matches!(outputs[..], [ReplicaOutput::Unknown { token: Token(2) }]), "{outputs:?}");
}
