//! What Raft, Multi-Paxos and Zab are made of: each part is one concern that no protocol owns.
//!
//! A part keeps its own state, is told what it needs, pushes effects and gives small answers. None knows which protocol
//! it serves, and none decides what is committed or who leads.
//!
//! | part | keeps |
//! |--|--|
//! | `log`, `configs` | the entries' epochs, the recent entries, the configurations above the base |
//! | `io` | what a step must make durable, and which write stands for which index |
//! | `progress` | what a leader knows of a peer's log, and the windows to it |
//! | `answer` | nothing: what a peer answers to entries, and what follows for `progress` |
//! | `uncommitted` | how much is proposed and not yet held by a quorum |
//! | `apply` | what was handed to the state machine |
//! | `reads` | which reads are linearizable, rounds and leases |
//! | `snapshots` | how a replica far behind catches up |
//! | `mend` | a damaged log, until it is whole again |
//! | `membership` | what configuration follows from a change |
//! | `force` | nothing: what makes a stopped replica a cluster of its own |
//! | `transfer`, `timer` | a leadership on its way; when to campaign |
//! | `voice` | with what a replica speaks in one step |
//! | `explain` | nothing: the wording of the election logs |
//! | `wire`, `hash` | the layout of messages; what an exhaustive search must know |

#[cfg(any(feature = "raft", feature = "paxos"))]
mod answer;
mod apply;
mod configs;
#[cfg(any(feature = "raft", feature = "paxos", feature = "zab"))]
pub(crate) mod explain;
mod force;
mod hash;
mod io;
mod log;
mod membership;
#[cfg(any(feature = "raft", feature = "paxos", feature = "zab"))]
mod mend;
mod progress;
mod reads;
mod snapshots;
#[cfg(any(feature = "raft", feature = "zab"))]
mod timer;
mod transfer;
mod uncommitted;
mod voice;
mod wire;

#[cfg(any(feature = "raft", feature = "paxos"))]
pub use answer::AppendOutcome;
pub(crate) use apply::{Applying, Fetched};
pub(crate) use configs::{ConfigStack, release};
pub use force::Forced;
#[cfg(test)]
pub(crate) use force::written;
pub(crate) use force::{Known, force};
pub use hash::{Hashed, StateHash};
pub(crate) use io::{Batch, Fetches, Io};
pub(crate) use log::{Log, cost};
pub(crate) use membership::changed;
#[cfg(any(feature = "raft", feature = "paxos", feature = "zab"))]
pub(crate) use mend::{Intact, Mend, intact};
pub(crate) use progress::{Progress, Sending, State};
pub(crate) use reads::{Question, ReadMsg, Reads, Rounds, Standing, by_own_clock, lease_until};
pub(crate) use snapshots::{Receiver, SnapshotMsg, Snapshots};
#[cfg(any(feature = "raft", feature = "zab"))]
pub(crate) use timer::ElectionTimer;
pub(crate) use transfer::Transfer;
pub(crate) use uncommitted::{Uncommitted, refuse, refuse_stopped};
pub(crate) use voice::{Voice, say_role};
pub use wire::RoundId;
pub(crate) use wire::{
    Cursor, SMALL_BYTES_MAX, decode_tagged, entries_len, put_bytes, put_configs, put_entries, put_head, put_meta,
    put_position, put_round,
};
