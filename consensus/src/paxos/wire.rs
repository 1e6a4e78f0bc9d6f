//! Multi-Paxos messages and their encoding: a kind byte, then the fields in little-endian order.
//!
//! | message | channel | named in | deviation |
//! |--|--|--|--|
//! | `BeatRequest`, `BeatReply` | heartbeat | Omni-Paxos 5.2 | the reply also says whether a leader is heard from |
//! | `Prepare` | vote | 1a; Sequence Paxos | `transfer` ends the vote delay that the acceptors owe that leader |
//! | `Promise` | vote | 1b; Sequence Paxos | identifies its log; only the best one is fetched |
//! | `Pull`, `Suffix` | log | – | the fetch; the suffix travels once, in batches, not with every promise |
//! | `Pull` to a leader | log | – | a corrupt log is repaired; the response is an `Accept` |
//! | `NotAccepted` | vote | Omni-Paxos 4 | also reports where a configuration ended |
//! | `Missing`, `Decided` | log | Omni-Paxos 6.1 | decided entries, from any replica |
//! | `Accept` | log | 2a; `AcceptSync`, `Accept` and `Decide` in one | names the entry before it, so that a lost frame is seen |
//! | `Accepted` | log | 2b | says where the logs may agree, when they do not |
//! | `Heartbeat` | heartbeat | – | rounds for reads and leases; carries the decided index |
//! | `SnapshotRequest` | heartbeat | – | from a follower that has lost its state |
//! | `Lead` | vote | – | for a transfer, and from a leader that is removed |
//! | `ReadIndex` | heartbeat | – | |
//! | `Offer`, `Chunk` | bulk | – | |
//!
//! All protocols share the field encodings in `parts::wire`.

use bytes::{BufMut, Bytes, BytesMut};
use triune_storage::{Entry, Epoch, Index, Position};
use triune_transport::Nanos;

use crate::parts::{
    AppendOutcome, Cursor, RoundId, SMALL_BYTES_MAX, entries_len, put_bytes, put_entries, put_head, put_meta,
    put_position, put_round,
};
use crate::{PullKind, SnapshotMeta, Wire, WireError};

/// Phase 2a: accept these entries after `prev`.
#[derive(Clone, Debug, PartialEq)]
pub struct Accept {
    /// The leader's ballot.
    pub ballot: Epoch,
    /// The end of the log that the leader adopted. An acceptor that reaches it accepts the ballot.
    pub synced: Index,
    /// The position before the first entry, which the acceptor's log must contain.
    pub prev: Position,
    /// The leader's decided index.
    pub decided: Index,
    /// The last index that the acceptor acknowledged. A shorter log means that its disk lost data.
    pub matched: Index,
    /// Requests a response even if there are no entries.
    pub probe: bool,
    /// Contiguous entries after `prev`.
    pub entries: Vec<Entry>,
}

/// A message between Multi-Paxos replicas.
#[derive(Clone, Debug, PartialEq)]
#[non_exhaustive]
#[expect(missing_docs, reason = "the field names are self-explanatory")]
pub enum PaxosMsg {
    /// A connectivity probe for leader election (`HBRequest`).
    BeatRequest {
        /// Echoed in the reply.
        round: RoundId,
    },
    /// The reply to a connectivity probe (`HBReply`).
    BeatReply {
        /// Copied from the request.
        round: RoundId,
        /// The highest ballot that the sender has picked.
        ballot: Epoch,
        /// The sender was quorum-connected in its last round.
        connected: bool,
        /// The sender hears from a leader and rejects other candidates.
        led: bool,
    },
    /// Phase 1a: requests a promise.
    Prepare {
        ballot: Epoch,
        /// The ballot of the leader that requested this campaign, if one did.
        transfer: Option<Epoch>,
    },
    /// Phase 1b: a durable promise, which describes the accepted log.
    Promise {
        ballot: Epoch,
        /// The ballot whose log the sender has accepted.
        accepted: Epoch,
        /// The end of the sender's log.
        last: Position,
    },
    /// Reports the sender's promise, usually to reject a lower ballot.
    NotAccepted {
        promised: Epoch,
        /// Whether the promised ballot has a known leader.
        led: bool,
        /// The sender's last decided stop-sign, or its log's base. Everything up to here is decided.
        stopped: Position,
    },
    /// Requests the decided entries after the sender's own.
    Missing {
        /// The requester's last decided position.
        after: Position,
    },
    /// Decided entries, in reply to `Missing`.
    Decided {
        /// The position before the first entry.
        prev: Position,
        /// The sender's decided index.
        decided: Index,
        /// Contiguous after `prev`.
        entries: Vec<Entry>,
    },
    /// Requests a log suffix from an acceptor that promised, or from the leader during a repair.
    Pull {
        ballot: Epoch,
        /// A position decided at both replicas, or the end of the requester's intact log.
        after: Position,
        kind: PullKind,
    },
    /// One batch of the requested suffix.
    Suffix {
        ballot: Epoch,
        /// The position before the first entry.
        prev: Position,
        /// The end of the log.
        last: Position,
        /// Contiguous after `prev`.
        entries: Vec<Entry>,
    },
    /// Phase 2a: replicates entries.
    Accept(Accept),
    /// Phase 2b: the response to an `Accept`. The entries that it acknowledges are durable.
    Accepted {
        /// The leader's ballot.
        ballot: Epoch,
        outcome: AppendOutcome,
    },
    /// Asserts leadership and starts a read round.
    Heartbeat {
        /// The leader's ballot.
        ballot: Epoch,
        /// The leader's decided index, capped at `matched`.
        decided: Index,
        /// The acceptor's acknowledged index. A shorter log means that its disk lost data.
        matched: Index,
        round: RoundId,
        /// The promise that the leader requests, or zero if it needs no lease.
        lease: Nanos,
    },
    /// Confirms that the sender has not promised a higher ballot.
    HeartbeatReply {
        /// The leader's ballot.
        ballot: Epoch,
        /// Copied from the request.
        round: RoundId,
        /// How long after this round the sender rejects other candidates.
        vote_delay: Nanos,
    },
    /// A follower requests a read index. It has promised nothing after `ballot`.
    ReadIndex { ballot: Epoch, ctx: RoundId },
    /// The confirmed read index. A rejected request gets no reply.
    ReadIndexReply { ctx: RoundId, index: Index },
    /// Asks the leader for a snapshot, because the sender has its log but has lost its state.
    SnapshotRequest {
        /// The leader's ballot.
        ballot: Epoch,
        /// The sender's log starts after this index.
        at_least: Index,
    },
    /// Asks the receiver to campaign immediately.
    Lead {
        /// The leader's ballot.
        ballot: Epoch,
    },
    /// Offers a snapshot. The receiver replies with the offset that it needs.
    Offer {
        /// The leader's ballot, or zero if the snapshot's sender does not lead.
        ballot: Epoch,
        meta: Box<SnapshotMeta>,
    },
    /// A chunk of the offered snapshot.
    Chunk {
        /// The leader's ballot, or zero if the snapshot's sender does not lead.
        ballot: Epoch,
        position: Position,
        /// The chunk's byte offset.
        offset: u64,
        data: Bytes,
    },
    /// Acknowledges snapshot bytes.
    ChunkReply {
        /// The leader's ballot, or zero if the snapshot's sender does not lead.
        ballot: Epoch,
        position: Position,
        /// The number of bytes stored.
        upto: u64,
    },
}

impl PaxosMsg {
    /// The ballot that the sender has durably promised, if the message carries it.
    pub const fn ballot(&self) -> Option<Epoch> {
        match self {
            Self::Prepare { ballot, .. }
            | Self::Promise { ballot, .. }
            | Self::NotAccepted { promised: ballot, .. }
            | Self::Pull { ballot, .. }
            | Self::Suffix { ballot, .. }
            | Self::Accept(Accept { ballot, .. })
            | Self::Accepted { ballot, .. }
            | Self::Heartbeat { ballot, .. }
            | Self::HeartbeatReply { ballot, .. }
            | Self::Lead { ballot }
            | Self::SnapshotRequest { ballot, .. }
            | Self::Offer { ballot, .. }
            | Self::Chunk { ballot, .. }
            | Self::ChunkReply { ballot, .. } => Some(*ballot),
            Self::BeatRequest { .. }
            | Self::BeatReply { .. }
            | Self::Missing { .. }
            | Self::Decided { .. }
            | Self::ReadIndex { .. }
            | Self::ReadIndexReply { .. } => None,
        }
    }
}

const BEAT_REQUEST: u8 = 1;
const BEAT_REPLY: u8 = 2;
const PREPARE: u8 = 3;
const PROMISE: u8 = 4;
const NOT_ACCEPTED: u8 = 5;
const PULL: u8 = 6;
const SUFFIX: u8 = 7;
const ACCEPT: u8 = 8;
const ACCEPTED: u8 = 9;
const HEARTBEAT: u8 = 10;
const HEARTBEAT_REPLY: u8 = 11;
const READ_INDEX: u8 = 12;
const READ_INDEX_REPLY: u8 = 13;
const LEAD: u8 = 14;
const OFFER: u8 = 15;
const CHUNK: u8 = 16;
const CHUNK_REPLY: u8 = 17;
const MISSING: u8 = 18;
const DECIDED: u8 = 19;
const SNAPSHOT_REQUEST: u8 = 20;

impl Wire for PaxosMsg {
    fn encode_with(&self, buf: &mut BytesMut, put_section: &mut dyn FnMut(&mut BytesMut, &Bytes)) {
        match self {
            Self::BeatRequest { round } => {
                buf.put_u8(BEAT_REQUEST);
                put_round(buf, *round);
            }
            Self::BeatReply { round, ballot, connected, led } => {
                put_head(buf, BEAT_REPLY, *ballot);
                put_round(buf, *round);
                buf.put_u8(u8::from(*connected));
                buf.put_u8(u8::from(*led));
            }
            Self::Prepare { ballot, transfer } => {
                put_head(buf, PREPARE, *ballot);
                buf.put_u8(u8::from(transfer.is_some()));
                if let Some(requester) = transfer {
                    buf.put_u64_le(requester.0);
                }
            }
            Self::Promise { ballot, accepted, last } => {
                put_head(buf, PROMISE, *ballot);
                buf.put_u64_le(accepted.0);
                put_position(buf, *last);
            }
            Self::NotAccepted { promised, led, stopped } => {
                put_head(buf, NOT_ACCEPTED, *promised);
                buf.put_u8(u8::from(*led));
                put_position(buf, *stopped);
            }
            Self::Missing { after } => {
                buf.put_u8(MISSING);
                put_position(buf, *after);
            }
            Self::Decided { prev, decided, entries } => {
                buf.put_u8(DECIDED);
                put_position(buf, *prev);
                buf.put_u64_le(decided.0);
                put_entries(buf, entries, put_section);
            }
            Self::Pull { ballot, after, kind } => {
                put_head(buf, PULL, *ballot);
                put_position(buf, *after);
                buf.put_u8(*kind as u8);
            }
            Self::Suffix { ballot, prev, last, entries } => {
                put_head(buf, SUFFIX, *ballot);
                put_position(buf, *prev);
                put_position(buf, *last);
                put_entries(buf, entries, put_section);
            }
            Self::Accept(Accept { ballot, synced, prev, decided, matched, probe, entries }) => {
                put_head(buf, ACCEPT, *ballot);
                buf.put_u64_le(synced.0);
                put_position(buf, *prev);
                buf.put_u64_le(decided.0);
                buf.put_u64_le(matched.0);
                buf.put_u8(u8::from(*probe));
                put_entries(buf, entries, put_section);
            }
            Self::Accepted { ballot, outcome } => {
                put_head(buf, ACCEPTED, *ballot);
                outcome.put(buf);
            }
            Self::Heartbeat { ballot, decided, matched, round, lease } => {
                put_head(buf, HEARTBEAT, *ballot);
                buf.put_u64_le(decided.0);
                buf.put_u64_le(matched.0);
                put_round(buf, *round);
                buf.put_u64_le(lease.0);
            }
            Self::HeartbeatReply { ballot, round, vote_delay } => {
                put_head(buf, HEARTBEAT_REPLY, *ballot);
                put_round(buf, *round);
                buf.put_u64_le(vote_delay.0);
            }
            Self::ReadIndex { ballot, ctx } => {
                buf.put_u8(READ_INDEX);
                buf.put_u64_le(ballot.0);
                put_round(buf, *ctx);
            }
            Self::ReadIndexReply { ctx, index } => {
                buf.put_u8(READ_INDEX_REPLY);
                put_round(buf, *ctx);
                buf.put_u64_le(index.0);
            }
            Self::Lead { ballot } => put_head(buf, LEAD, *ballot),
            Self::SnapshotRequest { ballot, at_least } => {
                put_head(buf, SNAPSHOT_REQUEST, *ballot);
                buf.put_u64_le(at_least.0);
            }
            Self::Offer { ballot, meta } => {
                put_head(buf, OFFER, *ballot);
                put_meta(buf, meta);
            }
            Self::Chunk { ballot, position, offset, data } => {
                put_head(buf, CHUNK, *ballot);
                put_position(buf, *position);
                buf.put_u64_le(*offset);
                put_bytes(buf, data);
            }
            Self::ChunkReply { ballot, position, upto } => {
                put_head(buf, CHUNK_REPLY, *ballot);
                put_position(buf, *position);
                buf.put_u64_le(*upto);
            }
        }
    }

    fn entries(&self) -> &[Entry] {
        match self {
            Self::Accept(Accept { entries, .. }) | Self::Suffix { entries, .. } | Self::Decided { entries, .. } => {
                entries
            }
            _ => &[],
        }
    }

    fn encoded_len(&self) -> usize {
        let chunk_len = match self {
            Self::Chunk { data, .. } => data.len(),
            _ => 0,
        };
        // Only an estimate, for reserving the buffer. A large configuration exceeds it, and the buffer grows.
        SMALL_BYTES_MAX + entries_len(self.entries()) + chunk_len
    }

    fn into_entries(self) -> Option<Vec<Entry>> {
        match self {
            Self::Accept(Accept { entries, .. }) | Self::Suffix { entries, .. } | Self::Decided { entries, .. } => {
                Some(entries)
            }
            _ => None,
        }
    }

    fn decode_into(frame: Bytes, spare: impl FnOnce() -> Vec<Entry>) -> Result<Self, WireError> {
        let mut cursor = Cursor::new(frame);
        let msg = match cursor.u8()? {
            BEAT_REQUEST => Self::BeatRequest { round: cursor.round()? },
            BEAT_REPLY => Self::BeatReply {
                ballot: cursor.epoch()?,
                round: cursor.round()?,
                connected: cursor.bool("connected")?,
                led: cursor.bool("led")?,
            },
            PREPARE => {
                let ballot = cursor.epoch()?;
                let transfer = if cursor.bool("transfer")? { Some(cursor.epoch()?) } else { None };
                Self::Prepare { ballot, transfer }
            }
            PROMISE => Self::Promise { ballot: cursor.epoch()?, accepted: cursor.epoch()?, last: cursor.position()? },
            NOT_ACCEPTED => {
                Self::NotAccepted { promised: cursor.epoch()?, led: cursor.bool("led")?, stopped: cursor.position()? }
            }
            MISSING => Self::Missing { after: cursor.position()? },
            DECIDED => {
                let prev = cursor.position()?;
                let decided = cursor.index()?;
                Self::Decided { prev, decided, entries: cursor.entries(prev, spare)? }
            }
            PULL => {
                Self::Pull { ballot: cursor.epoch()?, after: cursor.position()?, kind: PullKind::read(&mut cursor)? }
            }
            SUFFIX => {
                let ballot = cursor.epoch()?;
                let prev = cursor.position()?;
                let last = cursor.position()?;
                Self::Suffix { ballot, prev, last, entries: cursor.entries(prev, spare)? }
            }
            ACCEPT => {
                let ballot = cursor.epoch()?;
                let synced = cursor.index()?;
                let prev = cursor.position()?;
                let decided = cursor.index()?;
                let matched = cursor.index()?;
                let probe = cursor.bool("probe")?;
                let entries = cursor.entries(prev, spare)?;
                Self::Accept(Accept { ballot, synced, prev, decided, matched, probe, entries })
            }
            ACCEPTED => {
                let ballot = cursor.epoch()?;
                let outcome = AppendOutcome::read(&mut cursor, "accept outcome")?;
                Self::Accepted { ballot, outcome }
            }
            HEARTBEAT => Self::Heartbeat {
                ballot: cursor.epoch()?,
                decided: cursor.index()?,
                matched: cursor.index()?,
                round: cursor.round()?,
                lease: Nanos(cursor.u64()?),
            },
            HEARTBEAT_REPLY => Self::HeartbeatReply {
                ballot: cursor.epoch()?,
                round: cursor.round()?,
                vote_delay: Nanos(cursor.u64()?),
            },
            READ_INDEX => Self::ReadIndex { ballot: cursor.epoch()?, ctx: cursor.round()? },
            READ_INDEX_REPLY => Self::ReadIndexReply { ctx: cursor.round()?, index: cursor.index()? },
            LEAD => Self::Lead { ballot: cursor.epoch()? },
            SNAPSHOT_REQUEST => Self::SnapshotRequest { ballot: cursor.epoch()?, at_least: cursor.index()? },
            OFFER => Self::Offer { ballot: cursor.epoch()?, meta: Box::new(cursor.meta()?) },
            CHUNK => Self::Chunk {
                ballot: cursor.epoch()?,
                position: cursor.position()?,
                offset: cursor.u64()?,
                data: cursor.bytes()?,
            },
            CHUNK_REPLY => {
                Self::ChunkReply { ballot: cursor.epoch()?, position: cursor.position()?, upto: cursor.u64()? }
            }
            kind => return Err(WireError::UnknownKind { kind }),
        };
        cursor.end()?;
        Ok(msg)
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use triune_transport::NodeId;

    use super::*;
    use crate::{Configuration, SnapshotDescriptor};

    fn position() -> impl Strategy<Value = Position> {
        (0..1_u64 << 60, 0..1_u64 << 40).prop_map(|(ballot, index)| Position::new(ballot, index))
    }

    fn bytes() -> impl Strategy<Value = Bytes> {
        prop::collection::vec(any::<u8>(), 0..40).prop_map(Bytes::from)
    }

    fn entries() -> impl Strategy<Value = (Position, Vec<Entry>)> {
        let entry = (any::<u8>(), bytes(), prop::collection::vec(bytes(), 0..4));
        (position(), prop::collection::vec(entry, 0..5)).prop_map(|(prev, entries)| {
            let entries = entries.into_iter().zip(prev.index.0 + 1..).map(|((kind, head, sections), index)| Entry {
                position: Position { epoch: prev.epoch, index: Index(index) },
                kind,
                head,
                sections,
            });
            (prev, entries.collect())
        })
    }

    fn large() -> impl Strategy<Value = PaxosMsg> {
        (entries(), 0..4_u8, any::<bool>(), bytes()).prop_map(|((prev, entries), which, probe, data)| {
            let (ballot, index) = (prev.epoch.next(), prev.index);
            match which {
                0 => PaxosMsg::Suffix { ballot, prev, last: prev, entries },
                1 => PaxosMsg::Decided { prev, decided: index, entries },
                2 => PaxosMsg::Chunk { ballot, position: prev, offset: index.0, data },
                _ => {
                    let (decided, matched, synced) = (index, Index(0), index.next());
                    PaxosMsg::Accept(Accept { ballot, synced, prev, decided, matched, probe, entries })
                }
            }
        })
    }

    fn offer() -> impl Strategy<Value = PaxosMsg> {
        let nodes = || prop::collection::btree_set((1..9_u64).prop_map(NodeId), 0..5);
        (position(), nodes(), nodes(), any::<u64>()).prop_map(|(position, voters, learners, n)| {
            let config = Configuration { voters, learners, ..Configuration::default() };
            let descriptor = SnapshotDescriptor { position, config, config_index: position.index };
            PaxosMsg::Offer { ballot: position.epoch, meta: Box::new(SnapshotMeta { descriptor, bytes: n, crc: 7 }) }
        })
    }

    fn small() -> impl Strategy<Value = PaxosMsg> {
        (0..15_u8, position(), any::<bool>(), any::<u64>()).prop_map(|(which, last, flag, n)| {
            let (ballot, index, round) = (last.epoch, last.index, RoundId { boot: n, count: n / 2 });
            match which {
                0 => PaxosMsg::BeatRequest { round },
                1 => PaxosMsg::BeatReply { round, ballot, connected: flag, led: !flag },
                2 => PaxosMsg::Prepare { ballot, transfer: flag.then_some(ballot) },
                3 => PaxosMsg::Promise { ballot, accepted: ballot, last },
                4 => PaxosMsg::NotAccepted { promised: ballot, led: flag, stopped: last },
                5 => PaxosMsg::Pull { ballot, after: last, kind: PullKind::Probe },
                6 => PaxosMsg::Missing { after: last },
                7 => PaxosMsg::Accepted { ballot, outcome: AppendOutcome::Matched(index) },
                8 => PaxosMsg::Accepted { ballot, outcome: AppendOutcome::Rejected { prev: index, hint: last } },
                9 => PaxosMsg::Heartbeat { ballot, decided: index, matched: index, round, lease: Nanos(n) },
                10 => PaxosMsg::HeartbeatReply { ballot, round, vote_delay: Nanos(n) },
                11 => PaxosMsg::ReadIndex { ballot, ctx: round },
                12 => PaxosMsg::ReadIndexReply { ctx: round, index },
                13 => PaxosMsg::Lead { ballot },
                _ => PaxosMsg::ChunkReply { ballot, position: last, upto: n },
            }
        })
    }

    fn encoded(msg: &PaxosMsg) -> Bytes {
        let mut buf = BytesMut::new();
        msg.encode(&mut buf);
        buf.freeze()
    }

    proptest! {
        #[test]
        fn encoding_round_trips(msg in prop_oneof![large(), offer(), small()]) {
            prop_assert_eq!(PaxosMsg::decode(encoded(&msg)), Ok(msg));
        }

        #[test]
        fn a_truncated_message_is_rejected(msg in prop_oneof![large(), offer(), small()], cut in any::<prop::sample::Index>()) {
            let bytes = encoded(&msg);
            prop_assert!(PaxosMsg::decode(bytes.slice(..cut.index(bytes.len()))).is_err());
        }

        #[test]
        fn garbage_never_panics(kind in 0..21_u8, garbage in prop::collection::vec(any::<u8>(), 0..200)) {
            let mut bytes = vec![kind];
            bytes.extend(garbage);
            let _ = PaxosMsg::decode(Bytes::from(bytes));
        }
    }
}
