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
    /// The follower's log durably equals the leader's up to this index.
    Matched(Index),
    /// The follower's log does not contain the position before the new entries.
    Rejected {
        /// The index before the new entries, copied from the append.
        prev: Index,
        /// The last position where the two logs can agree.
        hint: Position,
    },
}

impl AppendOutcome {
    /// The last index at which the peer's log and the leader's `log` can agree.
    fn agreed(&self, log: &Log) -> Index {
        match self {
            Self::Rejected { hint, .. } if hint.index >= log.base().index => {
                log.last_at_most(hint.index, hint.epoch).index
            }
            // The leader has compacted its log beyond the hint. Probing there makes it send a snapshot.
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
    /// The peer's log durably equals the leader's up to this index.
    pub matched: Index,
    /// Whether the peer is being sent a snapshot.
    pub snapshot: bool,
    /// When the peer's last message arrived, by the leader's clock.
    pub heard_at: Nanos,
}

impl Progress {
    pub(crate) fn detail(&self, node: NodeId) -> PeerDetail {
        PeerDetail { node, matched: self.matched, snapshot: self.state == State::Snapshot, heard_at: self.heard_at }
    }

    /// Handles the peer's response to an append. `log` is the leader's. Returns whether `matched` advanced.
    pub(crate) fn on_append_outcome(&mut self, from: NodeId, outcome: AppendOutcome, log: &Log, now: Nanos) -> bool {
        self.heard_at = now;
        match outcome {
            AppendOutcome::Matched(index) if index > log.last().index => {
                tracing::warn!(peer = %from, "a peer acknowledged entries beyond the end of the leader's log");
                false
            }
            AppendOutcome::Matched(index) => self.confirm(index, now),
            AppendOutcome::Rejected { prev, .. } => {
                let is_stale = match self.state {
                    State::Probe => prev.next() != self.next,
                    State::Replicate => prev <= self.matched,
                    State::Snapshot => true,
                };
                if !is_stale {
                    // The hint skips whole epochs. Go back at least one entry, so that probing always ends.
                    let agreed = outcome.agreed(log).min(prev.prev());
                    self.probe(agreed.next());
                }
                false
            }
        }
    }

    /// If the appends in flight are overdue, returns the position for an empty append that finds out whether they were
    /// lost. A single append is overdue sooner than a window.
    pub(crate) fn begin_loss_probe(&mut self, log: &Log, now: Nanos, cfg: &Config) -> Option<Position> {
        let probe_timeout = Nanos(cfg.heartbeat.0 * 2);
        let window_timeout = Nanos(cfg.election_min.0 / 2).max(probe_timeout);
        let timeout = if self.state == State::Probe { probe_timeout } else { window_timeout };
        if !self.is_stalled(now, timeout) {
            return None;
        }
        let Some(prev) = log.position_at(self.next.prev()) else {
            // The log was compacted meanwhile, so the peer needs a snapshot in any case.
            self.probe_again();
            return None;
        };
        if self.state == State::Probe {
            self.probed_at = Some(now);
        } else {
            self.progressed_at = now;
        }
        Some(prev)
    }

    /// Treats the appends in flight as lost, and probes from the first of them. A snapshot continues.
    pub(crate) fn probe_again(&mut self) {
        match self.state {
            // `matched` is 0 until the peer first responds to this leader. Going back there would read the log from its
            // start, or send a needless snapshot.
            State::Probe => self.probe(self.next),
            State::Replicate => self.probe(self.matched.next()),
            State::Snapshot => {}
        }
    }

    /// Whether the peer responded to this leader recently. A new leader grants no grace period, because a configuration
    /// that needs a dead voter would block the log.
    pub(crate) fn is_alive(&self, now: Nanos, cfg: &Config) -> bool {
        self.matched > Index::ZERO && now.since(self.heard_at) < cfg.election_min
    }

    /// Whether the peer is alive and lags little enough to become a voter.
    pub(crate) fn is_caught_up(&self, commit: Index, now: Nanos, cfg: &Config) -> bool {
        self.is_alive(now, cfg) && self.matched.0 + cfg.promote_lag_max >= commit.0
    }
}
