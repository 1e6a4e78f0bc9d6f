//! Zab's messages and their encoding: a kind byte, then the fields in little-endian order.
//!
//! | message | channel | source | deviation |
//! |--|--|--|--|
//! | `Look` | vote | the leader oracle, left open in the paper | a pre-vote; changes nothing |
//! | `Cepoch` | vote | f.1.1, l.3.3 | responds to a `Look`, or a leader's `Ping` |
//! | `NewEpoch` | vote | l.1.1 | `lifted`: promises to the previous leader do not apply |
//! | `AckEpoch` | vote | f.1.2 | carries a summary of the history; the leader pulls what it is missing |
//! | `Outdated` | vote | – | deposes the leader of an older epoch |
//! | `Pull`, `History` | vote, log | l.1.2 | the best history, in batches, if the leader's own is not the best |
//! | `Trunc`, `Diff` | log | ZooKeeper | the difference between the histories, instead of the whole history |
//! | `Offer`, `Chunk` | bulk | ZooKeeper's SNAP | in chunks, resumable |
//! | `NewLeader` | log | l.2.1 | follows the DIFF on the same channel |
//! | `AckLeader` | log | f.2.1 | |
//! | `UpToDate` | log | l.2.2, COMMIT-LD | carries the newest commit (Z7) |
//! | `Propose`, `Ack`, `Commit` | log | l.3.1, f.3.2, l.3.2 | many transactions per message; `Ack` and `Commit` are cumulative |
//! | `Inform` | log | ZooKeeper | a committed transaction for an observer |
//! | `Ping`, `Pong` | heartbeat | section 5 | carry a round, for reads and leases |
//! | `Sync`, `SyncReply` | heartbeat | ZooKeeper's sync | |
//! | `SnapshotRequest` | heartbeat | – | from a follower that has lost its state |
//! | `Lead` | vote | – | leadership transfer |
//!
//! `sync` identifies one synchronization of one follower. The follower chooses it in `AckEpoch`, so stale messages can
//! always be recognised.
//!
//! Labels such as l.1.1 and f.2.1 are the steps of the leader and the follower in the Zab paper (DSN 2011).

use bytes::{BufMut, Bytes, BytesMut};
use triune_storage::{Entry, Epoch, EpochRange, Index, Position};
use triune_transport::Nanos;

use crate::parts::{
    Cursor, SMALL_BYTES_MAX, entries_len, put_bytes, put_configs, put_entries, put_head, put_meta, put_position,
    put_round,
};
use crate::{Configuration, PullKind, RoundId, SnapshotMeta, Wire, WireError};

/// Identifies one synchronization. It is never reused, even after a restart.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
pub struct SyncId(pub RoundId);

/// The limit on epoch ranges in a [`HistorySummary`].
pub(super) const SUMMARY_RANGES_MAX: usize = 64;

/// A follower's summary of its history (f.1.2: f.a and h_f).
#[derive(Clone, Debug, PartialEq, Eq, Default)]
pub struct HistorySummary {
    /// The epoch whose history the follower has adopted (f.a).
    pub current: Epoch,
    /// The end of the follower's history.
    pub last: Position,
    /// The follower's last committed position. Every leader's history contains it.
    pub committed: Position,
    /// The epochs of the history above `committed`, ascending. Only the newest if there are many.
    pub runs: Vec<EpochRange>,
    /// The follower's active configuration and all later ones, with their indexes. Never empty.
    pub configs: Vec<(Index, Configuration)>,
}

/// The phase that a leader has reached.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
#[repr(u8)]
pub enum LeaderPhase {
    /// The leader requests promises of its epoch.
    #[default]
    Prospective = 0,
    /// A quorum has promised, so no other replica can lead this epoch.
    Elected = 1,
    /// A quorum has adopted the leader's history, so it can broadcast.
    Established = 2,
}

/// A message between Zab replicas.
#[derive(Clone, Debug, PartialEq)]
#[non_exhaustive]
#[expect(missing_docs, reason = "the field names are self-explanatory")]
pub enum ZabMsg {
    /// Asks whether the receiver would follow the sender, like a pre-vote.
    Look {
        round: RoundId,
        /// Whether the leader asked the sender to take over.
        transfer: bool,
    },
    /// Agrees to follow (CEPOCH).
    Cepoch {
        /// Copied from the `Look`. Zero if this is sent to an active leader.
        round: RoundId,
        /// The newest epoch the follower promised.
        accepted: Epoch,
        /// The configuration in effect as far as the follower knows, and its index.
        in_force: Box<(Index, Configuration)>,
    },
    /// Requests a promise for this epoch.
    NewEpoch {
        /// Later than every epoch a quorum had promised.
        epoch: Epoch,
        /// Overrides the follower's lease promise: the old leader is transferring, or a quorum already promised this
        /// epoch.
        lifted: bool,
    },
    /// Promises the epoch (ACK-E). Durable before it is sent.
    AckEpoch {
        epoch: Epoch,
        /// Names the synchronization that may follow.
        sync: SyncId,
        /// False if the epoch was promised to another leader. The reply then counts for no quorum of promises.
        promised: bool,
        /// During a repair, the last index before the corruption; otherwise zero.
        repairing: Index,
        /// Describes the follower's history.
        summary: Box<HistorySummary>,
    },
    /// Notifies a leader that the sender has promised a later epoch.
    Outdated {
        /// The later epoch.
        accepted: Epoch,
    },
    /// Requests the history after a position.
    Pull {
        epoch: Epoch,
        /// The last position that the two histories are known to share.
        after: Position,
        kind: PullKind,
    },
    /// A batch of the best history.
    History {
        epoch: Epoch,
        /// The position before the first entry: the requested one, or the base of a sender that has no snapshot.
        prev: Position,
        /// Contiguous entries after `prev`. The response to a probe has none.
        entries: Vec<Entry>,
    },
    /// Truncate the history after this position (TRUNC).
    Trunc {
        /// The leader's epoch.
        epoch: Epoch,
        sync: SyncId,
        /// The end of what the two histories share.
        to: Position,
    },
    /// Append these entries to the history (DIFF).
    Diff {
        /// The leader's epoch.
        epoch: Epoch,
        sync: SyncId,
        /// The position before the first entry.
        prev: Position,
        /// Contiguous after `prev`.
        entries: Vec<Entry>,
    },
    /// The histories now match; accept the epoch (NEWLEADER).
    NewLeader {
        /// The leader's epoch.
        epoch: Epoch,
        sync: SyncId,
        last: Position,
        /// The newest ping round when it was sent.
        round: u64,
    },
    /// The history and epoch are durable (ACK-LD).
    AckLeader {
        /// The leader's epoch.
        epoch: Epoch,
        sync: SyncId,
        last: Index,
    },
    /// A quorum accepted the history; deliver it (COMMIT-LD).
    UpToDate {
        /// The leader's epoch.
        epoch: Epoch,
        sync: SyncId,
        commit: Index,
    },
    /// Transactions to accept, in this order.
    Propose {
        /// The leader's epoch.
        epoch: Epoch,
        sync: SyncId,
        /// The position before the first entry.
        prev: Position,
        commit: Index,
        /// Contiguous after `prev`.
        entries: Vec<Entry>,
    },
    /// Committed transactions, for an observer.
    Inform {
        /// The leader's epoch.
        epoch: Epoch,
        sync: SyncId,
        /// The position before the first entry.
        prev: Position,
        /// Contiguous after `prev`.
        entries: Vec<Entry>,
    },
    /// Acknowledges that everything up to `index` is durable (ACK).
    Ack {
        /// The leader's epoch.
        epoch: Epoch,
        sync: SyncId,
        index: Index,
    },
    /// Announces that everything up to `commit` is committed (COMMIT).
    Commit {
        /// The leader's epoch.
        epoch: Epoch,
        sync: SyncId,
        commit: Index,
    },
    /// A heartbeat from a leader or prospective leader.
    Ping {
        /// The leader's epoch.
        epoch: Epoch,
        /// The phase that the sender has reached.
        leader_phase: LeaderPhase,
        round: RoundId,
        /// This follower's synchronization as the leader knows it. Zero if it must begin one.
        sync: SyncId,
        /// The follower's acknowledged index. A shorter log means that its disk lost data.
        matched: Index,
        /// The promise that the leader requests, or zero if it needs no lease.
        lease: Nanos,
    },
    /// The reply to a ping.
    Pong {
        /// The leader's epoch.
        epoch: Epoch,
        /// Copied from the ping.
        round: RoundId,
        /// How long after this round the follower rejects other candidates.
        vote_delay: Nanos,
        /// The follower's commit index.
        commit: Index,
    },
    /// A follower requests a read index. It has promised nothing after `epoch`.
    Sync { epoch: Epoch, ctx: RoundId },
    /// The confirmed read index. A rejected request gets no reply.
    SyncReply { ctx: RoundId, index: Index },
    /// Asks the leader for a snapshot, because the sender has its log but has lost its state.
    SnapshotRequest {
        /// The leader's epoch.
        epoch: Epoch,
        /// The sender's log starts after this index.
        at_least: Index,
    },
    /// Asks the receiver to campaign immediately.
    Lead {
        /// The leader's epoch.
        epoch: Epoch,
    },
    /// Offers a snapshot. The receiver replies with the offset that it needs.
    Offer {
        /// The sender's epoch.
        epoch: Epoch,
        meta: Box<SnapshotMeta>,
    },
    /// A chunk of the offered snapshot.
    Chunk {
        /// The sender's epoch.
        epoch: Epoch,
        position: Position,
        /// The chunk's byte offset.
        offset: u64,
        data: Bytes,
    },
    /// Acknowledges snapshot bytes.
    ChunkReply {
        /// The receiver's epoch.
        epoch: Epoch,
        position: Position,
        /// The number of bytes stored.
        upto: u64,
    },
}

impl ZabMsg {
    /// The epoch that this message commits its sender to, if any.
    pub const fn epoch(&self) -> Option<Epoch> {
        match self {
            Self::Look { .. } | Self::Sync { .. } | Self::SyncReply { .. } => None,
            Self::Cepoch { accepted: epoch, .. }
            | Self::NewEpoch { epoch, .. }
            | Self::AckEpoch { epoch, .. }
            | Self::Outdated { accepted: epoch }
            | Self::Pull { epoch, .. }
            | Self::History { epoch, .. }
            | Self::Trunc { epoch, .. }
            | Self::Diff { epoch, .. }
            | Self::NewLeader { epoch, .. }
            | Self::AckLeader { epoch, .. }
            | Self::UpToDate { epoch, .. }
            | Self::Propose { epoch, .. }
            | Self::Inform { epoch, .. }
            | Self::Ack { epoch, .. }
            | Self::Commit { epoch, .. }
            | Self::Ping { epoch, .. }
            | Self::Pong { epoch, .. }
            | Self::Lead { epoch }
            | Self::SnapshotRequest { epoch, .. }
            | Self::Offer { epoch, .. }
            | Self::Chunk { epoch, .. }
            | Self::ChunkReply { epoch, .. } => Some(*epoch),
        }
    }
}

const LOOK: u8 = 1;
const CEPOCH: u8 = 2;
const NEW_EPOCH: u8 = 3;
const ACK_EPOCH: u8 = 4;
const OUTDATED: u8 = 5;
const PULL: u8 = 6;
const HISTORY: u8 = 7;
const TRUNC: u8 = 8;
const DIFF: u8 = 9;
const NEW_LEADER: u8 = 10;
const ACK_LEADER: u8 = 11;
const UP_TO_DATE: u8 = 12;
const PROPOSE: u8 = 13;
const INFORM: u8 = 14;
const ACK: u8 = 15;
const COMMIT: u8 = 16;
const PING: u8 = 17;
const PONG: u8 = 18;
const SYNC: u8 = 19;
const SYNC_REPLY: u8 = 20;
const LEAD: u8 = 21;
const OFFER: u8 = 22;
const CHUNK: u8 = 23;
const CHUNK_REPLY: u8 = 24;
const SNAPSHOT_REQUEST: u8 = 25;

/// A flag of `AckEpoch`: the epoch was promised to the receiver.
const FLAG_PROMISED: u8 = 1;
/// A flag of `AckEpoch`: a repair target follows.
const FLAG_REPAIRING: u8 = 2;

/// The encoded size of an epoch range: epoch, first and last index.
const RUN_BYTES: usize = 3 * 8;

impl Wire for ZabMsg {
    fn encode_with(&self, buf: &mut BytesMut, put_section: &mut dyn FnMut(&mut BytesMut, &Bytes)) {
        match self {
            Self::Look { round, transfer } => {
                buf.put_u8(LOOK);
                put_round(buf, *round);
                buf.put_u8(u8::from(*transfer));
            }
            Self::Cepoch { round, accepted, in_force } => {
                put_head(buf, CEPOCH, *accepted);
                put_round(buf, *round);
                buf.put_u64_le(in_force.0.0);
                in_force.1.put(buf);
            }
            Self::NewEpoch { epoch, lifted } => {
                put_head(buf, NEW_EPOCH, *epoch);
                buf.put_u8(u8::from(*lifted));
            }
            Self::AckEpoch { epoch, sync, promised, repairing, summary } => {
                put_head(buf, ACK_EPOCH, *epoch);
                put_round(buf, sync.0);
                let corrupt = *repairing > Index::ZERO;
                let promised_flag = if *promised { FLAG_PROMISED } else { 0 };
                let repairing_flag = if corrupt { FLAG_REPAIRING } else { 0 };
                buf.put_u8(promised_flag | repairing_flag);
                if corrupt {
                    buf.put_u64_le(repairing.0);
                }
                put_summary(buf, summary);
            }
            Self::Outdated { accepted } => put_head(buf, OUTDATED, *accepted),
            Self::Pull { epoch, after, kind } => {
                put_head(buf, PULL, *epoch);
                put_position(buf, *after);
                buf.put_u8(*kind as u8);
            }
            Self::History { epoch, prev, entries } => {
                put_head(buf, HISTORY, *epoch);
                put_position(buf, *prev);
                put_entries(buf, entries, put_section);
            }
            Self::Trunc { epoch, sync, to } => {
                put_sync(buf, TRUNC, *epoch, *sync);
                put_position(buf, *to);
            }
            Self::Diff { epoch, sync, prev, entries } => {
                put_sync(buf, DIFF, *epoch, *sync);
                put_position(buf, *prev);
                put_entries(buf, entries, put_section);
            }
            Self::NewLeader { epoch, sync, last, round } => {
                put_sync(buf, NEW_LEADER, *epoch, *sync);
                put_position(buf, *last);
                buf.put_u64_le(*round);
            }
            Self::AckLeader { epoch, sync, last: index } => put_indexed(buf, ACK_LEADER, *epoch, *sync, *index),
            Self::UpToDate { epoch, sync, commit: index } => put_indexed(buf, UP_TO_DATE, *epoch, *sync, *index),
            Self::Propose { epoch, sync, prev, commit, entries } => {
                put_indexed(buf, PROPOSE, *epoch, *sync, *commit);
                put_position(buf, *prev);
                put_entries(buf, entries, put_section);
            }
            Self::Inform { epoch, sync, prev, entries } => {
                put_sync(buf, INFORM, *epoch, *sync);
                put_position(buf, *prev);
                put_entries(buf, entries, put_section);
            }
            Self::Ack { epoch, sync, index } => put_indexed(buf, ACK, *epoch, *sync, *index),
            Self::Commit { epoch, sync, commit: index } => put_indexed(buf, COMMIT, *epoch, *sync, *index),
            Self::Ping { epoch, leader_phase, round, sync, matched, lease } => {
                put_indexed(buf, PING, *epoch, *sync, *matched);
                put_round(buf, *round);
                buf.put_u64_le(lease.0);
                buf.put_u8(*leader_phase as u8);
            }
            Self::Pong { epoch, round, vote_delay, commit } => {
                put_head(buf, PONG, *epoch);
                put_round(buf, *round);
                buf.put_u64_le(vote_delay.0);
                buf.put_u64_le(commit.0);
            }
            Self::Sync { epoch, ctx } => {
                buf.put_u8(SYNC);
                buf.put_u64_le(epoch.0);
                put_round(buf, *ctx);
            }
            Self::SyncReply { ctx, index } => {
                buf.put_u8(SYNC_REPLY);
                put_round(buf, *ctx);
                buf.put_u64_le(index.0);
            }
            Self::Lead { epoch } => put_head(buf, LEAD, *epoch),
            Self::SnapshotRequest { epoch, at_least } => {
                put_head(buf, SNAPSHOT_REQUEST, *epoch);
                buf.put_u64_le(at_least.0);
            }
            Self::Offer { epoch, meta } => {
                put_head(buf, OFFER, *epoch);
                put_meta(buf, meta);
            }
            Self::Chunk { epoch, position, offset, data } => {
                put_head(buf, CHUNK, *epoch);
                put_position(buf, *position);
                buf.put_u64_le(*offset);
                put_bytes(buf, data);
            }
            Self::ChunkReply { epoch, position, upto } => {
                put_head(buf, CHUNK_REPLY, *epoch);
                put_position(buf, *position);
                buf.put_u64_le(*upto);
            }
        }
    }

    fn entries(&self) -> &[Entry] {
        match self {
            Self::Propose { entries, .. }
            | Self::Inform { entries, .. }
            | Self::Diff { entries, .. }
            | Self::History { entries, .. } => entries,
            _ => &[],
        }
    }

    fn encoded_len(&self) -> usize {
        let variable_len = match self {
            Self::Chunk { data, .. } => data.len(),
            Self::AckEpoch { summary, .. } => summary.runs.len() * RUN_BYTES,
            _ => 0,
        };
        // Only an estimate, for reserving the buffer. A large configuration exceeds it, and the buffer grows.
        SMALL_BYTES_MAX + entries_len(self.entries()) + variable_len
    }

    fn into_entries(self) -> Option<Vec<Entry>> {
        match self {
            Self::Propose { entries, .. }
            | Self::Inform { entries, .. }
            | Self::Diff { entries, .. }
            | Self::History { entries, .. } => Some(entries),
            _ => None,
        }
    }

    fn decode_into(frame: Bytes, spare: impl FnOnce() -> Vec<Entry>) -> Result<Self, WireError> {
        let mut cursor = Cursor::new(frame);
        let kind = cursor.u8()?;
        let msg = match kind {
            LOOK => Self::Look { round: cursor.round()?, transfer: cursor.bool("transfer")? },
            SYNC => Self::Sync { epoch: cursor.epoch()?, ctx: cursor.round()? },
            SYNC_REPLY => Self::SyncReply { ctx: cursor.round()?, index: cursor.index()? },
            // The ranges rely on the order of the kind numbers above.
            TRUNC..=NEW_LEADER | ACK_LEADER..=PING => decode_synced(kind, &mut cursor, spare)?,
            CEPOCH..=HISTORY | PONG | LEAD..=SNAPSHOT_REQUEST => decode_epoch(kind, &mut cursor, spare)?,
            kind => return Err(WireError::UnknownKind { kind }),
        };
        cursor.end()?;
        Ok(msg)
    }
}

/// Decodes the messages that start with an epoch and belong to no synchronization.
fn decode_epoch(kind: u8, cursor: &mut Cursor, spare: impl FnOnce() -> Vec<Entry>) -> Result<ZabMsg, WireError> {
    let epoch = cursor.epoch()?;
    Ok(match kind {
        CEPOCH => {
            let round = cursor.round()?;
            ZabMsg::Cepoch { accepted: epoch, round, in_force: Box::new((cursor.index()?, cursor.configuration()?)) }
        }
        NEW_EPOCH => ZabMsg::NewEpoch { epoch, lifted: cursor.bool("lifted")? },
        ACK_EPOCH => {
            let sync = SyncId(cursor.round()?);
            let flags = cursor.u8()?;
            if flags & !(FLAG_PROMISED | FLAG_REPAIRING) != 0 {
                return Err(WireError::Malformed { field: "promised" });
            }
            let promised = flags & FLAG_PROMISED != 0;
            let repairing = if flags & FLAG_REPAIRING == 0 { Index::ZERO } else { cursor.index()? };
            ZabMsg::AckEpoch { epoch, sync, promised, repairing, summary: Box::new(take_summary(cursor)?) }
        }
        OUTDATED => ZabMsg::Outdated { accepted: epoch },
        PULL => ZabMsg::Pull { epoch, after: cursor.position()?, kind: PullKind::read(cursor)? },
        HISTORY => {
            let prev = cursor.position()?;
            ZabMsg::History { epoch, prev, entries: cursor.entries(prev, spare)? }
        }
        PONG => {
            let round = cursor.round()?;
            let vote_delay = Nanos(cursor.u64()?);
            ZabMsg::Pong { epoch, round, vote_delay, commit: cursor.index()? }
        }
        LEAD => ZabMsg::Lead { epoch },
        SNAPSHOT_REQUEST => ZabMsg::SnapshotRequest { epoch, at_least: cursor.index()? },
        OFFER => ZabMsg::Offer { epoch, meta: Box::new(cursor.meta()?) },
        CHUNK => {
            let position = cursor.position()?;
            let offset = cursor.u64()?;
            ZabMsg::Chunk { epoch, position, offset, data: cursor.bytes()? }
        }
        CHUNK_REPLY => ZabMsg::ChunkReply { epoch, position: cursor.position()?, upto: cursor.u64()? },
        kind => return Err(WireError::UnknownKind { kind }),
    })
}

/// Decodes the messages that start with an epoch and a synchronization id.
fn decode_synced(kind: u8, cursor: &mut Cursor, spare: impl FnOnce() -> Vec<Entry>) -> Result<ZabMsg, WireError> {
    let epoch = cursor.epoch()?;
    let sync = SyncId(cursor.round()?);
    Ok(match kind {
        TRUNC => ZabMsg::Trunc { epoch, sync, to: cursor.position()? },
        DIFF => {
            let prev = cursor.position()?;
            ZabMsg::Diff { epoch, sync, prev, entries: cursor.entries(prev, spare)? }
        }
        NEW_LEADER => ZabMsg::NewLeader { epoch, sync, last: cursor.position()?, round: cursor.u64()? },
        ACK_LEADER => ZabMsg::AckLeader { epoch, sync, last: cursor.index()? },
        UP_TO_DATE => ZabMsg::UpToDate { epoch, sync, commit: cursor.index()? },
        PROPOSE => {
            let commit = cursor.index()?;
            let prev = cursor.position()?;
            ZabMsg::Propose { epoch, sync, prev, commit, entries: cursor.entries(prev, spare)? }
        }
        INFORM => {
            let prev = cursor.position()?;
            ZabMsg::Inform { epoch, sync, prev, entries: cursor.entries(prev, spare)? }
        }
        ACK => ZabMsg::Ack { epoch, sync, index: cursor.index()? },
        COMMIT => ZabMsg::Commit { epoch, sync, commit: cursor.index()? },
        PING => {
            let matched = cursor.index()?;
            let round = cursor.round()?;
            let lease = Nanos(cursor.u64()?);
            ZabMsg::Ping { epoch, leader_phase: take_leader_phase(cursor)?, round, sync, matched, lease }
        }
        kind => return Err(WireError::UnknownKind { kind }),
    })
}

fn take_leader_phase(cursor: &mut Cursor) -> Result<LeaderPhase, WireError> {
    match cursor.u8()? {
        0 => Ok(LeaderPhase::Prospective),
        1 => Ok(LeaderPhase::Elected),
        2 => Ok(LeaderPhase::Established),
        _ => Err(WireError::Malformed { field: "standing" }),
    }
}

fn put_sync(buf: &mut BytesMut, kind: u8, epoch: Epoch, sync: SyncId) {
    put_head(buf, kind, epoch);
    put_round(buf, sync.0);
}

fn put_indexed(buf: &mut BytesMut, kind: u8, epoch: Epoch, sync: SyncId, index: Index) {
    put_sync(buf, kind, epoch, sync);
    buf.put_u64_le(index.0);
}

fn put_summary(buf: &mut BytesMut, summary: &HistorySummary) {
    let HistorySummary { current, last, committed, runs, configs } = summary;
    buf.put_u64_le(current.0);
    put_position(buf, *last);
    put_position(buf, *committed);
    buf.put_u16_le(u16::try_from(runs.len()).expect("a summary names few runs"));
    for EpochRange { epoch, first, last } in runs {
        buf.put_u64_le(epoch.0);
        buf.put_u64_le(first.0);
        buf.put_u64_le(last.0);
    }
    put_configs(buf, configs);
}

fn take_summary(cursor: &mut Cursor) -> Result<HistorySummary, WireError> {
    let current = cursor.epoch()?;
    let last = cursor.position()?;
    let committed = cursor.position()?;
    let count = usize::from(cursor.u16()?);
    if count > SUMMARY_RANGES_MAX {
        return Err(WireError::Malformed { field: "runs" });
    }

    let mut runs: Vec<EpochRange> = Vec::with_capacity(count);
    for _ in 0..count {
        let run = EpochRange { epoch: cursor.epoch()?, first: cursor.index()?, last: cursor.index()? };
        let before = runs.last().map_or(committed, |run| Position { epoch: run.epoch, index: run.last });
        if run.first <= before.index || run.last < run.first || run.epoch < before.epoch {
            return Err(WireError::Malformed { field: "runs" });
        }
        runs.push(run);
    }

    let configs = cursor.configs()?;
    if configs.is_empty() {
        return Err(WireError::Malformed { field: "configurations" });
    }
    Ok(HistorySummary { current, last, committed, runs, configs })
}

#[cfg(test)]
mod tests;
