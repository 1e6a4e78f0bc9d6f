//! The `Protocol` trait: one replica of one group, independent of the consensus algorithm.
//!
//! After each `step`, execute all effects in order per line, each only after the write in its `after` field is durable.
//! Safety depends on this rule.

use std::fmt;

use bytes::{Bytes, BytesMut};
use triune_storage::Entry;
use triune_transport::Nanos;

use crate::{Config, Effects, Input, RecoverError, Recovered, View};

/// A message between replicas of one protocol, as bytes.
pub trait Wire: Sized + Clone + fmt::Debug + PartialEq {
    /// Appends the encoding to `buf`.
    fn encode(&self, buf: &mut BytesMut);

    /// Estimates how many bytes [`Wire::encode`] appends, so that the buffer is allocated once.
    fn encoded_len(&self) -> usize;

    /// Reads what [`Wire::encode`] wrote; payloads share `frame`'s memory. Entries go into the vector of `spare`.
    ///
    /// # Errors
    /// When the bytes are not a message of this protocol. The frame is dropped, the peer logged.
    fn decode_into(frame: Bytes, spare: impl FnOnce() -> Vec<Entry>) -> Result<Self, WireError>;

    /// As [`Wire::decode_into`], with a new vector.
    ///
    /// # Errors
    /// See [`Wire::decode_into`].
    fn decode(frame: Bytes) -> Result<Self, WireError> {
        Self::decode_into(frame, Vec::new)
    }

    /// Returns the message's entry vector, if any, for reuse.
    fn into_entries(self) -> Option<Vec<Entry>>;
}

/// Why a peer's message cannot be decoded.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
#[expect(missing_docs, reason = "the field names are self-explanatory")]
pub enum WireError {
    /// The bytes end before the message does.
    #[error("message truncated")]
    Truncated,
    /// A field has an invalid value.
    #[error("malformed {field}")]
    Malformed { field: &'static str },
    /// Made by a newer version.
    #[error("unknown message kind {kind}")]
    UnknownKind { kind: u8 },
}

/// One replica of one group: a pure state machine.
///
/// It owns no file, socket, thread or clock. Time comes from `now` and randomness from [`Config::boot`]. All I/O is
/// returned as effects. Exhaustive search needs `Clone`.
pub trait Protocol: Sized + Clone {
    /// The messages that replicas exchange.
    type Msg: Wire;
    /// Protocol-specific status in a [`View`].
    type Detail: Clone + fmt::Debug;

    /// The name in configuration files and data directories: `raft`, `paxos`, `zab`.
    const NAME: &'static str;

    /// Rebuilds a replica from what its disk holds.
    ///
    /// # Errors
    /// If the stored state is invalid for this protocol. The member must not start.
    fn recover(cfg: Config, now: Nanos, from: Recovered) -> Result<Self, RecoverError>;

    /// Handles one input and appends its effects to `out`. Never blocks or fails; invalid messages are dropped.
    fn step(&mut self, now: Nanos, input: Input<Self::Msg>, out: &mut Effects<Self::Msg>);

    /// When to call `step(Timeout)` next, if nothing else happens. `None`: never.
    fn next_deadline(&self) -> Option<Nanos>;

    /// Whether the replica is asleep. It then has no timer and relies on [`Input::Wake`] from [`crate::heartbeat::HeartbeatBatcher`].
    /// Always false if [`Config::sleep_after`] is 0.
    fn is_asleep(&self) -> bool {
        false
    }

    /// Returns [`View::lease`] without the cost of a whole view.
    ///
    /// A leadership transfer ends the lease early. An embedder that uses the lease on another thread must read it after
    /// each step and revoke it there before it sends that step's messages.
    fn lease(&self) -> Option<Nanos> {
        self.view().lease
    }

    /// Returns the replica's current status.
    fn view(&self) -> View<Self::Detail>;

    /// Hashes the state that determines future behaviour, for exhaustive search. Excludes timers, random state and
    /// spent counters; hashes times as ages.
    fn fingerprint(&self) -> u128;
}
