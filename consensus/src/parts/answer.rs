//! Append responses and how a leader handles them. Shared by Raft and Multi-Paxos; Zab relies on ordered links instead.
//!
//! 1. A rejection of an already acknowledged index, or of an older probe, is stale and ignored.
//! 2. `matched` never decreases.

use bytes::{BufMut, BytesMut};
use triune_storage::{Index, Position};
use triune_transport::{Nanos, NodeId};

use super::{Cursor, Log, Progress, State, put_position};
use crate::{Config, WireError};

/// The response of a follower or acceptor to an append.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AppendOutcome {
    /// Its log equals the leader's up to here, durably.
    Matched(Index),
    /// It has no such previous entry.
    Rejected {
        /// The previous index it was asked for.
        prev: Index,
        /// The last position where the two logs can agree.
        hint: Position,
    },
}

impl AppendOutcome {
    /// The last position where that peer's log and this one can agree.
    pub(crate) fn agreed(&self, log: &Log) -> Index {
        match self {
            Self::Rejected { hint, .. } if hint.index >= log.base().index => {
                log.last_at_most(hint.index, hint.epoch).index
            }
            Self::Rejected { hint, .. } => hint.index,
            Self::Matched(index) => *index,
        }
    }

    pub(crate) fn put(&self, buf: &mut BytesMut) {
        match self {
            Self::Matched(index) => {
                buf.put_u8(0);
                buf.put_u64_le(index.0);
            }
            Self::Rejected { prev, hint } => {
                buf.put_u8(1);
                buf.put_u64_le(prev.0);
                put_position(buf, *hint);
            }
        }
    }

    /// Decodes the output of [`AppendOutcome::put`].
    pub(crate) fn read(cursor: &mut Cursor, field: &'static str) -> Result<Self, WireError> {
        match cursor.u8()? {
            0 => Ok(Self::Matched(cursor.index()?)),
            1 => Ok(Self::Rejected { prev: cursor.index()?, hint: cursor.position()? }),
            _ => Err(WireError::Malformed { field }),
        }
    }
}

/// What a leader knows of one peer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PeerDetail {
    /// The peer's disk id.
    pub node: NodeId,
    /// Its log equals the leader's up to here, durably.
    pub matched: Index,
    /// It is being sent a snapshot.
    pub snapshot: bool,
    /// When it was last heard, by the leader's clock.
    pub heard_at: Nanos,
}

impl Progress {
    pub(crate) fn detail(&self, node: NodeId) -> PeerDetail {
        PeerDetail { node, matched: self.matched, snapshot: self.state == State::Snapshot, heard_at: self.heard_at }
    }

    /// Handles a response. The logs may agree up to `agreed`, and ours ends at `last`. Returns whether `matched`
    /// advanced.
    pub(crate) fn answered(
        &mut self,
        from: NodeId,
        outcome: AppendOutcome,
        (agreed, last): (Index, Index),
        now: Nanos,
    ) -> bool {
        self.heard_at = now;
        match outcome {
            AppendOutcome::Matched(index) if index > last => {
                tracing::warn!(peer = %from, "a peer acknowledged entries beyond the end of the leader's log");
                false
            }
            AppendOutcome::Matched(index) => self.confirm(index, now),
            AppendOutcome::Rejected { prev, .. } => {
                let late = match self.state {
                    State::Probe => prev.next() != self.next,
                    State::Replicate => prev <= self.matched,
                    State::Snapshot => true,
                };
                if !late {
                    self.probe(agreed.min(prev.prev()).next());
                }
                false
            }
        }
    }

    /// Returns to probing when messages in flight seem lost. A probe times out sooner than a window.
    pub(crate) fn probe_if_stalled(&mut self, now: Nanos, cfg: &Config) {
        let quick = Nanos(cfg.heartbeat.0 * 2);
        let timeout = if self.state == State::Probe { quick } else { Nanos(cfg.election_min.0 / 2).max(quick) };
        if self.stalled(now, timeout) {
            let next = if self.state == State::Probe { self.next } else { self.matched.next() };
            self.probe(next);
        }
    }

    /// Whether the peer answered this leader recently. A new leader grants no grace period, because a configuration
    /// that needs a dead voter would block the log.
    pub(crate) fn is_alive(&self, now: Nanos, cfg: &Config) -> bool {
        self.matched > Index::ZERO && now.since(self.heard_at) < cfg.election_min
    }

    /// Whether the peer is alive and lags little enough to become a voter.
    pub(crate) fn is_caught_up(&self, commit: Index, now: Nanos, cfg: &Config) -> bool {
        self.is_alive(now, cfg) && self.matched.0 + cfg.promote_lag_max >= commit.0
    }
}
