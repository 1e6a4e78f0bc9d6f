//! Components shared by Raft, Multi-Paxos and Zab.
//!
//! Each protocol's replica has these components as fields and calls them from its `step`. A component owns its state,
//! takes its context as arguments and emits effects. None depends on a protocol, decides commits or elects leaders.
//! Steps that span several components are provided methods of [`Replicates`], [`InstallsSnapshots`] and
//! [`ServesReads`].
//!
//! | module | responsibility |
//! |--|--|
//! | `log`, `configs` | the epochs of all entries, the recent entries, and the configurations among them |
//! | `io` | what a step must make durable, and which write covers which index |
//! | `replication` | appending, truncating and applying, across those components |
//! | `progress` | what a leader knows of a peer's log, and flow control towards that peer |
//! | `batching` | when a message to a peer may wait for the next one |
//! | `append_outcome` | append responses and their effect on `progress` |
//! | `uncommitted` | the limit on bytes that are proposed and not yet committed |
//! | `apply` | passing committed entries to the state machine |
//! | `reads` | linearizable reads: heartbeat rounds and leases |
//! | `thrift` | which peers a round of reads goes to |
//! | `lease` | which lease a leader requests |
//! | `failover` | leader stickiness, lease promises, and the election after a crash hint |
//! | `snapshots`, `install` | sending, receiving and installing snapshots |
//! | `recovery` | rebuilding the log and its configurations after a restart |
//! | `repair` | recovery from a corrupt log |
//! | `membership` | the configuration that results from a change |
//! | `force` | turning a stopped replica into a single-member cluster |
//! | `transfer`, `timer` | leadership transfer; the election timer |
//! | `pull` | requests for entries outside normal replication |
//! | `send_context` | the context for sending messages in one step |
//! | `explain` | the wording of the election logs |
//! | `bugs` | the switch for injected bugs |
//! | `wire`, `hard_state` | the encoding of messages and of durable state |
//! | `hash` | state hashing for exhaustive search |
//!
//! Labels such as G7, R9, P5 and Z4 name the invariants that the module `invariants` checks in simulations.

#[cfg(any(feature = "raft", feature = "paxos"))]
mod append_outcome;
mod apply;
mod batching;
mod bugs;
mod configs;
pub(crate) mod explain;
mod failover;
mod force;
mod hard_state;
#[cfg(feature = "check")]
mod hash;
mod install;
mod io;
mod lease;
mod log;
mod membership;
mod progress;
mod pull;
mod reads;
mod recovery;
mod repair;
mod replication;
mod send_context;
mod snapshots;
mod thrift;
#[cfg(any(feature = "raft", feature = "zab"))]
mod timer;
mod transfer;
mod uncommitted;
mod wire;

#[cfg(any(feature = "raft", feature = "paxos"))]
pub use append_outcome::{AppendOutcome, PeerDetail};
pub(crate) use apply::{Applying, Fetched};
pub(crate) use batching::LogEnds;
pub(crate) use bugs::has_bug;
pub(crate) use configs::{ConfigStack, release};
pub(crate) use failover::Failover;
pub use force::Forced;
#[cfg(test)]
pub(crate) use force::written;
pub(crate) use force::{PriorState, force};
pub(crate) use hard_state::StateFormat;
#[cfg(feature = "check")]
pub use hash::{Hashed, StateHash};
pub(crate) use install::InstallsSnapshots;
pub(crate) use io::{Batch, Fetches, Io};
pub(crate) use lease::LeaseDemand;
pub(crate) use log::{Log, cost};
pub(crate) use membership::config_after;
pub(crate) use progress::{Progress, Sending, State};
pub use pull::PullKind;
pub(crate) use reads::{ReadMsg, ReadRole, Reads, Rounds, ServesReads, lease_until};
pub(crate) use recovery::{check_state, recover_applied, recover_configs, recover_log};
pub(crate) use repair::{Intact, Repair, intact};
pub(crate) use replication::{LogParts, Replicates};
pub(crate) use send_context::{SendContext, report_role};
pub(crate) use snapshots::{Receiver, SnapshotMsg, Snapshots};
pub(crate) use thrift::Audience;
#[cfg(any(feature = "raft", feature = "zab"))]
pub(crate) use timer::ElectionTimer;
#[cfg(any(feature = "raft", feature = "zab"))]
pub(crate) use transfer::CampaignKind;
pub(crate) use transfer::{Transfer, respond_to_step_down};
pub(crate) use uncommitted::{Uncommitted, reject, reject_stopped};
pub use wire::RoundId;
#[cfg(feature = "zab")]
pub(crate) use wire::put_configs;
pub(crate) use wire::{
    Cursor, SMALL_BYTES_MAX, entries_len, put_bytes, put_entries, put_head, put_meta, put_position, put_round,
};
