//! The `Protocol` trait: one replica of one group, whichever algorithm agrees.
//!
//! After each `step`, execute all its effects, in order per line, each only when the write named by its `after` is
//! durable. Nothing else is asked of the embedder, and nothing less is safe.

use std::fmt;

use bytes::{Bytes, BytesMut};
use triune_storage::Entry;
use triune_transport::Nanos;

use crate::{Config, Effects, Input, RecoverError, Recovered, View};

/// A message between replicas of one protocol, as bytes.
pub trait Wire: Sized + Clone + fmt::Debug + PartialEq {
    /// Appends the encoding to `buf`.
    fn encode(&self, buf: &mut BytesMut);

    /// About how many bytes [`Wire::encode`] will append: so much room is made at once.
    fn encoded_len(&self) -> usize;

    /// Reads what [`Wire::encode`] wrote; payloads share `frame`'s memory. Entries go into the vector of `spare`.
    ///
    /// # Errors
    /// When the bytes are not a message of this protocol. The frame is dropped, the peer logged.
    fn decode_into(frame: Bytes, spare: impl FnOnce() -> Vec<Entry>) -> Result<Self, WireError>;

    /// As [`Wire::decode_into`], with a new vector.
    ///
    /// # Errors
    /// As there.
    fn decode(frame: Bytes) -> Result<Self, WireError> {
        Self::decode_into(frame, Vec::new)
    }

    /// The vector of entries in it, if it has one, to be filled again.
    fn into_entries(self) -> Option<Vec<Entry>>;
}

/// Bytes from a peer that are not a message.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum WireError {
    /// The bytes end before the message does.
    #[error("message truncated")]
    Truncated,
    /// A field holds what it must not.
    #[error("malformed {field}")]
    Malformed {
        /// Which field.
        field: &'static str,
    },
    /// Made by a newer version.
    #[error("unknown message kind {kind}")]
    UnknownKind {
        /// The kind's number.
        kind: u8,
    },
}

/// One replica of one group: a pure state machine.
///
/// It owns no file, socket, thread or clock. Time comes in as `now`, randomness as [`Config::boot`], and everything it
/// wants done goes out as effects. `Clone` is for exhaustive search.
pub trait Protocol: Sized + Clone {
    /// What its replicas say to each other.
    type Msg: Wire;
    /// What it shows of itself beyond [`View`]'s common part.
    type Detail: Clone + fmt::Debug;

    /// The name in configuration files and data directories: `raft`, `paxos`, `zab`.
    const NAME: &'static str;

    /// Rebuilds a replica from what its disk holds.
    ///
    /// # Errors
    /// When the disk holds what this protocol cannot have written. The member must not start.
    fn recover(cfg: Config, now: Nanos, from: Recovered) -> Result<Self, RecoverError>;

    /// Takes one input and appends what must be done to `out`. Never waits, never fails: bad messages are dropped.
    fn step(&mut self, now: Nanos, input: Input<Self::Msg>, out: &mut Effects<Self::Msg>);

    /// When to call `step(Timeout)` next, if nothing else happens. `None`: never.
    fn next_deadline(&self) -> Option<Nanos>;

    /// Whether it is idle and asleep: it has no timer, and hears of its leader's node only by [`Input::Wake`], which
    /// [`crate::beat::Beat`] gives. Never, where [`Config::sleep_after`] is 0.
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

    /// What everybody may know of this replica. Cheap.
    fn view(&self) -> View<Self::Detail>;

    /// A hash of everything that decides what it does next, for exhaustive search: without timers, random state and
    /// used-up numbers, moments as ages.
    fn fingerprint(&self) -> u128;
}
