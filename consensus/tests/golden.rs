//! The bytes of every message, which all members with one `PROTOCOL_VERSION` must send and read alike.
//!
//! Never change a line of `tests/golden/`. A new kind of message adds a line at the end. Within a message, no two
//! fields have the same value, so fields cannot change places unnoticed.

#![allow(clippy::unwrap_used, reason = "a test")]

use std::fmt::Debug;

use bytes::{Bytes, BytesMut};
use triune_consensus::paxos::{Accept, PaxosMsg};
use triune_consensus::raft::{AppendOutcome, RaftMsg};
use triune_consensus::zab::{HistorySummary, LeaderPhase, SyncId, ZabMsg};
use triune_consensus::{
    Configuration, Entry, Epoch, EpochRange, Index, Position, PullKind, RoundId, SnapshotDescriptor, SnapshotMeta, Wire,
};
use triune_transport::{Nanos, NodeId};

const EPOCH: Epoch = Epoch(9);
const PREV: Position = Position { epoch: Epoch(7), index: Index(40) };
const LAST: Position = Position { epoch: Epoch(8), index: Index(41) };
const COMMIT: Index = Index(38);
const MATCHED: Index = Index(39);
const ROUND: RoundId = RoundId { boot: 2, count: 3 };
const SYNC: SyncId = SyncId(RoundId { boot: 4, count: 5 });
const TIME: Nanos = Nanos(1000);
const REJECTED: AppendOutcome = AppendOutcome::Rejected { prev: MATCHED, hint: PREV };

fn entries() -> Vec<Entry> {
    vec![Entry { position: LAST, kind: 1, head: "head".into(), sections: vec!["section".into()] }]
}

fn config() -> Configuration {
    let [voters, outgoing, learners] = [11, 12, 13].map(|id| [NodeId(id)].into());
    Configuration { voters, outgoing, learners, ..Configuration::default() }
}

fn meta() -> Box<SnapshotMeta> {
    let descriptor = SnapshotDescriptor { position: PREV, config: config(), config_index: COMMIT };
    Box::new(SnapshotMeta { descriptor, bytes: 500, crc: 600 })
}

fn data() -> Bytes {
    "data".into()
}

/// Compares the messages with a file that has one in each line, in hexadecimal.
fn check<M: Wire + Debug + PartialEq>(golden: &str, messages: &[M]) {
    let mut lines = String::new();
    for message in messages {
        let mut bytes = BytesMut::new();
        message.encode(&mut bytes);
        lines += &format!("{bytes:x}\n");
        assert_eq!(M::decode(bytes.freeze()).unwrap(), *message);
    }
    assert!(lines == golden, "the messages are now:\n{lines}");
}

#[test]
fn raft_sends_the_released_bytes() {
    let term = EPOCH;
    let messages = [
        RaftMsg::PreVote { term, last: LAST },
        RaftMsg::PreVoteReply { term, granted: true },
        RaftMsg::Vote { term, last: LAST, transfer: true },
        RaftMsg::VoteReply { term, granted: true },
        RaftMsg::Append { term, prev: PREV, commit: COMMIT, matched: MATCHED, entries: entries() },
        RaftMsg::AppendReply { term, outcome: AppendOutcome::Matched(MATCHED) },
        RaftMsg::AppendReply { term, outcome: REJECTED },
        RaftMsg::Heartbeat { term, commit: COMMIT, matched: MATCHED, round: ROUND, lease: TIME },
        RaftMsg::HeartbeatReply { term, round: ROUND, vote_delay: TIME },
        RaftMsg::ReadIndex { term, ctx: ROUND },
        RaftMsg::ReadIndexReply { ctx: ROUND, index: COMMIT },
        RaftMsg::Quiesce { term, last: LAST },
        RaftMsg::TimeoutNow { term },
        RaftMsg::Offer { term, meta: meta() },
        RaftMsg::Chunk { term, position: PREV, offset: 100, data: data() },
        RaftMsg::ChunkReply { term, position: PREV, upto: 100 },
        RaftMsg::Suffix { term, last: LAST, ctx: 100, prev: PREV, entries: entries() },
        RaftMsg::SuffixRequest { term, at: PREV, ctx: 100, kind: PullKind::Probe },
        RaftMsg::SnapshotRequest { term, at_least: COMMIT },
    ];
    check(include_str!("golden/raft.hex"), &messages);
}

#[test]
fn paxos_sends_the_released_bytes() {
    let ballot = EPOCH;
    let accept = Accept {
        ballot,
        synced: Index(37),
        prev: PREV,
        decided: COMMIT,
        matched: MATCHED,
        probe: true,
        entries: entries(),
    };
    let messages = [
        PaxosMsg::BeatRequest { round: ROUND },
        PaxosMsg::BeatReply { round: ROUND, ballot, connected: true, led: false },
        PaxosMsg::Prepare { ballot, transfer: None },
        PaxosMsg::Prepare { ballot, transfer: Some(Epoch(6)) },
        PaxosMsg::Promise { ballot, accepted: Epoch(6), last: LAST },
        PaxosMsg::NotAccepted { promised: ballot, led: true, stopped: LAST },
        PaxosMsg::Missing { after: PREV },
        PaxosMsg::Decided { prev: PREV, decided: COMMIT, entries: entries() },
        PaxosMsg::Pull { ballot, after: PREV, kind: PullKind::Probe },
        PaxosMsg::Suffix { ballot, prev: PREV, last: LAST, entries: entries() },
        PaxosMsg::Accept(accept),
        PaxosMsg::Accepted { ballot, outcome: AppendOutcome::Matched(MATCHED) },
        PaxosMsg::Accepted { ballot, outcome: REJECTED },
        PaxosMsg::Heartbeat { ballot, decided: COMMIT, matched: MATCHED, round: ROUND, lease: TIME },
        PaxosMsg::HeartbeatReply { ballot, round: ROUND, vote_delay: TIME },
        PaxosMsg::ReadIndex { ballot, ctx: ROUND },
        PaxosMsg::ReadIndexReply { ctx: ROUND, index: COMMIT },
        PaxosMsg::Lead { ballot },
        PaxosMsg::Offer { ballot, meta: meta() },
        PaxosMsg::Chunk { ballot, position: PREV, offset: 100, data: data() },
        PaxosMsg::ChunkReply { ballot, position: PREV, upto: 100 },
        PaxosMsg::SnapshotRequest { ballot, at_least: COMMIT },
    ];
    check(include_str!("golden/paxos.hex"), &messages);
}

#[test]
fn zab_sends_the_released_bytes() {
    let (epoch, sync, round) = (EPOCH, SYNC, ROUND);
    let summary = Box::new(HistorySummary {
        current: LAST.epoch,
        last: LAST,
        committed: PREV,
        runs: vec![EpochRange { epoch: LAST.epoch, first: LAST.index, last: LAST.index }],
        configs: vec![(COMMIT, config())],
    });
    let messages = [
        ZabMsg::Look { round, transfer: true },
        ZabMsg::Cepoch { round, accepted: epoch, in_force: Box::new((COMMIT, config())) },
        ZabMsg::NewEpoch { epoch, lifted: true },
        ZabMsg::AckEpoch { epoch, sync, promised: true, repairing: MATCHED, summary },
        ZabMsg::Outdated { accepted: epoch },
        ZabMsg::Pull { epoch, after: PREV, kind: PullKind::Probe },
        ZabMsg::History { epoch, prev: PREV, entries: entries() },
        ZabMsg::Trunc { epoch, sync, to: PREV },
        ZabMsg::Diff { epoch, sync, prev: PREV, entries: entries() },
        ZabMsg::NewLeader { epoch, sync, last: LAST, round: 100 },
        ZabMsg::AckLeader { epoch, sync, last: MATCHED },
        ZabMsg::UpToDate { epoch, sync, commit: COMMIT },
        ZabMsg::Propose { epoch, sync, prev: PREV, commit: COMMIT, entries: entries() },
        ZabMsg::Inform { epoch, sync, prev: PREV, entries: entries() },
        ZabMsg::Ack { epoch, sync, index: MATCHED },
        ZabMsg::Commit { epoch, sync, commit: COMMIT },
        ZabMsg::Ping { epoch, leader_phase: LeaderPhase::Established, round, sync, matched: MATCHED, lease: TIME },
        ZabMsg::Pong { epoch, round, vote_delay: TIME, commit: COMMIT },
        ZabMsg::Sync { epoch, ctx: round },
        ZabMsg::SyncReply { ctx: round, index: COMMIT },
        ZabMsg::Lead { epoch },
        ZabMsg::Offer { epoch, meta: meta() },
        ZabMsg::Chunk { epoch, position: PREV, offset: 100, data: data() },
        ZabMsg::ChunkReply { epoch, position: PREV, upto: 100 },
        ZabMsg::SnapshotRequest { epoch, at_least: COMMIT },
    ];
    check(include_str!("golden/zab.hex"), &messages);
}
