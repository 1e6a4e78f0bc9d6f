//! Raft's messages and their encoding: a kind byte, then the fields in little-endian order.
//!
//! | message | channel | source | deviation |
//! |--|--|--|--|
//! | `PreVote` | vote | thesis 9.6 | |
//! | `Vote` | vote | figure 2 | `transfer` lifts the voters' stickiness (thesis 4.2.3, 3.10) |
//! | `Quiesce` | heartbeat | ours: an idle group stops its timers | |
//! | `SnapshotRequest` | heartbeat | – | from a follower that has lost its state |
//! | `TimeoutNow` | vote | thesis 3.10 | |
//! | `Append` | log | figure 2 | carries the leader's match index, to detect a disk that lost data |
//! | `Heartbeat` | heartbeat | thesis 6.4 | separate from `Append`, so that it does not wait behind entries |
//! | `ReadIndex` | heartbeat | thesis 6.4 | carries the term, and so counts as a `HeartbeatReply` |
//! | `Suffix`, `SuffixRequest` | log | ours: log transfer outside replication | |
//! | `Offer`, `Chunk` | bulk | figure 5.3 | the receiver chooses the offset |
//!
//! All protocols share the field encodings in `parts::wire`.
//!
//! Sections and figure 5.3 refer to Ongaro's thesis (2014), and figure 2 to the Raft paper.

use bytes::{BufMut, Bytes, BytesMut};
use triune_storage::{Entry, Epoch, Index, Position};
use triune_transport::Nanos;

use crate::parts::{
    AppendOutcome, Cursor, RoundId, SMALL_BYTES_MAX, entries_len, put_bytes, put_entries, put_head, put_meta,
    put_position, put_round,
};
use crate::{PullKind, SnapshotMeta, Wire, WireError};

/// A message between Raft replicas.
#[derive(Clone, Debug, PartialEq)]
#[non_exhaustive]
#[expect(missing_docs, reason = "the field names are self-explanatory")]
pub enum RaftMsg {
    /// Asks whether the sender could win in `term`, without changing state.
    PreVote {
        /// The term the candidate would campaign in.
        term: Epoch,
        /// The end of the sender's log.
        last: Position,
    },
    /// Grants or rejects a pre-vote.
    PreVoteReply {
        /// Granted: the term requested; rejected: the voter's own.
        term: Epoch,
        granted: bool,
    },
    /// Requests a vote (`RequestVote`).
    Vote {
        /// The candidate's term.
        term: Epoch,
        /// The end of the sender's log.
        last: Position,
        /// Whether the leader asked the sender to campaign.
        transfer: bool,
    },
    /// Grants or rejects a vote. A granted vote is durable before this is sent.
    VoteReply {
        /// The voter's term.
        term: Epoch,
        granted: bool,
    },
    /// Replicates entries after `prev` (`AppendEntries`).
    Append {
        /// The leader's term.
        term: Epoch,
        /// The position before the first entry, which the follower's log must contain.
        prev: Position,
        commit: Index,
        /// The follower's acknowledged index. A shorter log means that its disk lost data.
        matched: Index,
        /// Contiguous entries after `prev`. If empty, the message only carries the commit index and is answered only on
        /// a mismatch.
        entries: Vec<Entry>,
    },
    /// The response to an `Append`. The entries that it acknowledges are durable.
    AppendReply {
        /// The follower's term.
        term: Epoch,
        outcome: AppendOutcome,
    },
    /// Asserts leadership and starts a read round.
    Heartbeat {
        /// The leader's term.
        term: Epoch,
        /// The leader's commit index, capped at `matched`.
        commit: Index,
        /// The follower's acknowledged index. A shorter log means that its disk lost data.
        matched: Index,
        round: RoundId,
        /// The promise that the leader requests, or zero if it needs no lease.
        lease: Nanos,
    },
    /// The response to a `Heartbeat`. With round zero, it reports the newer term to a deposed leader, or wakes a
    /// quiescent one.
    HeartbeatReply {
        /// The follower's term.
        term: Epoch,
        /// Copied from the heartbeat.
        round: RoundId,
        /// How long after this round the follower rejects other candidates.
        vote_delay: Nanos,
    },
    /// A follower requests a read index. It has promised nothing after `term`.
    ReadIndex { term: Epoch, ctx: RoundId },
    /// The confirmed read index. A rejected request gets no reply.
    ReadIndexReply { ctx: RoundId, index: Index },
    /// The leader is quiescing with a fully committed log. A follower with the same log quiesces too.
    Quiesce {
        /// The leader's term.
        term: Epoch,
        /// The end of the sender's log.
        last: Position,
    },
    /// Asks the leader for a snapshot, because the sender has its log but has lost its state.
    SnapshotRequest {
        /// The leader's term.
        term: Epoch,
        /// The sender's log starts after this index.
        at_least: Index,
    },
    /// Asks the receiver to campaign immediately.
    TimeoutNow {
        /// The leader's term.
        term: Epoch,
    },
    /// Offers a snapshot. The receiver replies with the offset that it needs.
    Offer {
        /// The leader's term.
        term: Epoch,
        meta: Box<SnapshotMeta>,
    },
    /// A chunk of the offered snapshot.
    Chunk {
        /// The leader's term.
        term: Epoch,
        position: Position,
        /// The chunk's byte offset.
        offset: u64,
        data: Bytes,
    },
    /// Entries from a voter to a candidate with an older log, or from the leader to a replica that repairs a corrupt
    /// log. A candidate copies only a more up-to-date log, which has all its committed entries.
    Suffix {
        /// The sender's term.
        term: Epoch,
        /// The end of the sender's log.
        last: Position,
        /// Copied from the `SuffixRequest`. 0 if a voter sends it unsolicited, with its rejection of a vote.
        ctx: u64,
        /// The position before the first entry, which the receiver's log must contain.
        prev: Position,
        /// Contiguous entries after `prev`, with their original terms.
        entries: Vec<Entry>,
    },
    /// Requests the entries after a position where both logs may match.
    SuffixRequest {
        /// The sender's term.
        term: Epoch,
        /// The end of the requester's log, or an earlier position after a mismatch.
        at: Position,
        /// Echoed in the reply: the boot of a replica that repairs its log, else 0.
        ctx: u64,
        kind: PullKind,
    },
    /// Acknowledges snapshot bytes.
    ChunkReply {
        /// The follower's term.
        term: Epoch,
        position: Position,
        /// The number of bytes stored.
        upto: u64,
    },
}

impl RaftMsg {
    /// The term that the receiver adopts if it is newer. That of a `ReadIndex` never is, because it goes to its leader.
    pub const fn term(&self) -> Option<Epoch> {
        match self {
            Self::PreVote { term, .. }
            | Self::PreVoteReply { term, .. }
            | Self::Vote { term, .. }
            | Self::VoteReply { term, .. }
            | Self::Append { term, .. }
            | Self::AppendReply { term, .. }
            | Self::Heartbeat { term, .. }
            | Self::HeartbeatReply { term, .. }
            | Self::TimeoutNow { term }
            | Self::Quiesce { term, .. }
            | Self::SnapshotRequest { term, .. }
            | Self::Offer { term, .. }
            | Self::Chunk { term, .. }
            | Self::Suffix { term, .. }
            | Self::SuffixRequest { term, .. }
            | Self::ChunkReply { term, .. } => Some(*term),
            Self::ReadIndex { .. } | Self::ReadIndexReply { .. } => None,
        }
    }
}

const PRE_VOTE: u8 = 1;
const PRE_VOTE_REPLY: u8 = 2;
const VOTE: u8 = 3;
const VOTE_REPLY: u8 = 4;
const APPEND: u8 = 5;
const APPEND_REPLY: u8 = 6;
const HEARTBEAT: u8 = 7;
const HEARTBEAT_REPLY: u8 = 8;
const READ_INDEX: u8 = 9;
const READ_INDEX_REPLY: u8 = 10;
const TIMEOUT_NOW: u8 = 11;
const OFFER: u8 = 12;
const CHUNK: u8 = 13;
const CHUNK_REPLY: u8 = 14;
const QUIESCE: u8 = 15;
const SUFFIX: u8 = 16;
const SUFFIX_REQUEST: u8 = 17;
const SNAPSHOT_REQUEST: u8 = 18;

impl Wire for RaftMsg {
    fn encode_with(&self, buf: &mut BytesMut, put_section: &mut dyn FnMut(&mut BytesMut, &Bytes)) {
        match self {
            Self::PreVote { term, last } => {
                put_head(buf, PRE_VOTE, *term);
                put_position(buf, *last);
            }
            Self::PreVoteReply { term, granted } => {
                put_head(buf, PRE_VOTE_REPLY, *term);
                buf.put_u8(u8::from(*granted));
            }
            Self::Vote { term, last, transfer } => {
                put_head(buf, VOTE, *term);
                put_position(buf, *last);
                buf.put_u8(u8::from(*transfer));
            }
            Self::VoteReply { term, granted } => {
                put_head(buf, VOTE_REPLY, *term);
                buf.put_u8(u8::from(*granted));
            }
            Self::Append { term, prev, commit, matched, entries } => {
                put_head(buf, APPEND, *term);
                put_position(buf, *prev);
                buf.put_u64_le(commit.0);
                buf.put_u64_le(matched.0);
                put_entries(buf, entries, put_section);
            }
            Self::AppendReply { term, outcome } => {
                put_head(buf, APPEND_REPLY, *term);
                outcome.put(buf);
            }
            Self::Heartbeat { term, commit, matched, round, lease } => {
                put_head(buf, HEARTBEAT, *term);
                buf.put_u64_le(commit.0);
                buf.put_u64_le(matched.0);
                put_round(buf, *round);
                buf.put_u64_le(lease.0);
            }
            Self::HeartbeatReply { term, round, vote_delay } => {
                put_head(buf, HEARTBEAT_REPLY, *term);
                put_round(buf, *round);
                buf.put_u64_le(vote_delay.0);
            }
            Self::ReadIndex { term, ctx } => {
                buf.put_u8(READ_INDEX);
                buf.put_u64_le(term.0);
                put_round(buf, *ctx);
            }
            Self::ReadIndexReply { ctx, index } => {
                buf.put_u8(READ_INDEX_REPLY);
                put_round(buf, *ctx);
                buf.put_u64_le(index.0);
            }
            Self::TimeoutNow { term } => put_head(buf, TIMEOUT_NOW, *term),
            Self::Quiesce { term, last } => {
                put_head(buf, QUIESCE, *term);
                put_position(buf, *last);
            }
            Self::SnapshotRequest { term, at_least } => {
                put_head(buf, SNAPSHOT_REQUEST, *term);
                buf.put_u64_le(at_least.0);
            }
            Self::Offer { term, meta } => {
                put_head(buf, OFFER, *term);
                put_meta(buf, meta);
            }
            Self::Chunk { term, position, offset, data } => {
                put_head(buf, CHUNK, *term);
                put_position(buf, *position);
                buf.put_u64_le(*offset);
                put_bytes(buf, data);
            }
            Self::Suffix { term, last, ctx, prev, entries } => {
                put_head(buf, SUFFIX, *term);
                put_position(buf, *last);
                buf.put_u64_le(*ctx);
                put_position(buf, *prev);
                put_entries(buf, entries, put_section);
            }
            Self::SuffixRequest { term, at, ctx, kind } => {
                put_head(buf, SUFFIX_REQUEST, *term);
                put_position(buf, *at);
                buf.put_u64_le(*ctx);
                buf.put_u8(*kind as u8);
            }
            Self::ChunkReply { term, position, upto } => {
                put_head(buf, CHUNK_REPLY, *term);
                put_position(buf, *position);
                buf.put_u64_le(*upto);
            }
        }
    }

    fn entries(&self) -> &[Entry] {
        match self {
            Self::Append { entries, .. } | Self::Suffix { entries, .. } => entries,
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
            Self::Append { entries, .. } | Self::Suffix { entries, .. } => Some(entries),
            _ => None,
        }
    }

    fn decode_into(frame: Bytes, spare: impl FnOnce() -> Vec<Entry>) -> Result<Self, WireError> {
        let mut cursor = Cursor::new(frame);
        let msg = match cursor.u8()? {
            PRE_VOTE => Self::PreVote { term: cursor.epoch()?, last: cursor.position()? },
            PRE_VOTE_REPLY => Self::PreVoteReply { term: cursor.epoch()?, granted: cursor.bool("granted")? },
            VOTE => Self::Vote { term: cursor.epoch()?, last: cursor.position()?, transfer: cursor.bool("transfer")? },
            VOTE_REPLY => Self::VoteReply { term: cursor.epoch()?, granted: cursor.bool("granted")? },
            APPEND => {
                let term = cursor.epoch()?;
                let prev = cursor.position()?;
                let commit = cursor.index()?;
                let matched = cursor.index()?;
                Self::Append { term, prev, commit, matched, entries: cursor.entries(prev, spare)? }
            }
            APPEND_REPLY => {
                let term = cursor.epoch()?;
                let outcome = AppendOutcome::read(&mut cursor, "append outcome")?;
                Self::AppendReply { term, outcome }
            }
            HEARTBEAT => Self::Heartbeat {
                term: cursor.epoch()?,
                commit: cursor.index()?,
                matched: cursor.index()?,
                round: cursor.round()?,
                lease: Nanos(cursor.u64()?),
            },
            HEARTBEAT_REPLY => {
                Self::HeartbeatReply { term: cursor.epoch()?, round: cursor.round()?, vote_delay: Nanos(cursor.u64()?) }
            }
            READ_INDEX => Self::ReadIndex { term: cursor.epoch()?, ctx: cursor.round()? },
            READ_INDEX_REPLY => Self::ReadIndexReply { ctx: cursor.round()?, index: cursor.index()? },
            TIMEOUT_NOW => Self::TimeoutNow { term: cursor.epoch()? },
            QUIESCE => Self::Quiesce { term: cursor.epoch()?, last: cursor.position()? },
            SNAPSHOT_REQUEST => Self::SnapshotRequest { term: cursor.epoch()?, at_least: cursor.index()? },
            OFFER => Self::Offer { term: cursor.epoch()?, meta: Box::new(cursor.meta()?) },
            CHUNK => Self::Chunk {
                term: cursor.epoch()?,
                position: cursor.position()?,
                offset: cursor.u64()?,
                data: cursor.bytes()?,
            },
            SUFFIX => {
                let term = cursor.epoch()?;
                let last = cursor.position()?;
                let ctx = cursor.u64()?;
                let prev = cursor.position()?;
                Self::Suffix { term, last, ctx, prev, entries: cursor.entries(prev, spare)? }
            }
            SUFFIX_REQUEST => Self::SuffixRequest {
                term: cursor.epoch()?,
                at: cursor.position()?,
                ctx: cursor.u64()?,
                kind: PullKind::read(&mut cursor)?,
            },
            CHUNK_REPLY => {
                Self::ChunkReply { term: cursor.epoch()?, position: cursor.position()?, upto: cursor.u64()? }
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
        (0..1_u64 << 40, 0..1_u64 << 40).prop_map(|(epoch, index)| Position::new(epoch, index))
    }

    fn bytes() -> impl Strategy<Value = Bytes> {
        prop::collection::vec(any::<u8>(), 0..40).prop_map(Bytes::from)
    }

    fn append() -> impl Strategy<Value = RaftMsg> {
        let entry = (any::<u8>(), bytes(), prop::collection::vec(bytes(), 0..4));
        (position(), prop::collection::vec(entry, 0..5)).prop_map(|(prev, entries)| {
            let entries = entries.into_iter().zip(prev.index.0 + 1..).map(|((kind, head, sections), index)| Entry {
                position: Position { epoch: prev.epoch, index: Index(index) },
                kind,
                head,
                sections,
            });
            let (term, commit) = (prev.epoch.next(), prev.index);
            RaftMsg::Append { term, prev, commit, matched: Index(0), entries: entries.collect() }
        })
    }

    fn offer() -> impl Strategy<Value = RaftMsg> {
        let nodes = || prop::collection::btree_set((1..9_u64).prop_map(NodeId), 0..5);
        (position(), nodes(), nodes(), nodes(), any::<u64>()).prop_map(|(position, voters, outgoing, learners, n)| {
            let config = Configuration { voters, outgoing, learners, ..Configuration::default() };
            let descriptor = SnapshotDescriptor { position, config, config_index: position.index };
            RaftMsg::Offer { term: position.epoch, meta: Box::new(SnapshotMeta { descriptor, bytes: n, crc: 7 }) }
        })
    }

    fn small() -> impl Strategy<Value = RaftMsg> {
        (0..13_u8, position(), any::<bool>(), any::<u64>(), bytes()).prop_map(|(which, last, flag, n, data)| {
            let (term, index, round) = (last.epoch, last.index, RoundId { boot: n, count: n / 2 });
            match which {
                0 => RaftMsg::PreVote { term, last },
                1 => RaftMsg::PreVoteReply { term, granted: flag },
                2 => RaftMsg::Vote { term, last, transfer: flag },
                3 => RaftMsg::VoteReply { term, granted: flag },
                4 => RaftMsg::AppendReply { term, outcome: AppendOutcome::Rejected { prev: index, hint: last } },
                5 => RaftMsg::AppendReply { term, outcome: AppendOutcome::Matched(index) },
                6 => RaftMsg::Heartbeat { term, commit: index, matched: index, round, lease: Nanos(index.0) },
                7 => RaftMsg::ReadIndexReply { ctx: round, index },
                8 => RaftMsg::TimeoutNow { term },
                11 => RaftMsg::Quiesce { term, last },
                9 => RaftMsg::Chunk { term, position: last, offset: n, data },
                12 => RaftMsg::SuffixRequest { term, at: last, ctx: n, kind: PullKind::Probe },
                _ => RaftMsg::ChunkReply { term, position: last, upto: n },
            }
        })
    }

    fn encoded(msg: &RaftMsg) -> Bytes {
        let mut buf = BytesMut::new();
        msg.encode(&mut buf);
        buf.freeze()
    }

    proptest! {
        #[test]
        fn encoding_round_trips(msg in prop_oneof![append(), offer(), small()]) {
            prop_assert_eq!(RaftMsg::decode(encoded(&msg)), Ok(msg));
        }

        #[test]
        fn a_truncated_message_is_rejected(msg in prop_oneof![append(), offer(), small()], cut in any::<prop::sample::Index>()) {
            let bytes = encoded(&msg);
            prop_assert!(RaftMsg::decode(bytes.slice(..cut.index(bytes.len()))).is_err());
        }

        #[test]
        fn garbage_never_panics(kind in 0..19_u8, garbage in prop::collection::vec(any::<u8>(), 0..200)) {
            let mut bytes = vec![kind];
            bytes.extend(garbage);
            let _ = RaftMsg::decode(Bytes::from(bytes));
        }
    }

    #[test]
    fn a_count_beyond_the_input_allocates_nothing() {
        let msg = RaftMsg::Append {
            term: Epoch(1),
            prev: Position::ZERO,
            commit: Index(0),
            matched: Index(0),
            entries: Vec::new(),
        };
        let mut bytes = encoded(&msg).to_vec();
        let at = bytes.len() - 4;
        bytes.truncate(at);
        bytes.extend_from_slice(&u32::MAX.to_le_bytes());
        assert_eq!(RaftMsg::decode(Bytes::from(bytes)), Err(WireError::Truncated));
    }
}
