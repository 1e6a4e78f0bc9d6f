//! Raft, Multi-Paxos and Zab as pure state machines behind one trait, with one driver.
//!
//! Use this crate to replicate a state machine over unreliable disks and networks, without depending on one algorithm,
//! runtime or storage engine.
//!
//! It does not include a key-value store, a network or a disk format. See `triune-transport` and `triune-storage`.
//!
//! Start with `driver::Hosted` (feature `driver`): a complete replica with a log on disk, snapshots and membership
//! changes. The README has an example.
//!
//! The protocols also run without it. Here are three replicas connected by a loop,
//! with instant writes and a reliable network:
//!
//! ```
//! # #[cfg(feature = "raft")] {
//! use triune_consensus::{Config, Configuration, Effect, Effects, Input, Protocol, Recovered, Role, raft::Raft};
//! use triune_transport::{GroupId, LinkSession, Nanos, NodeId};
//!
//! let ids = [1, 2, 3].map(NodeId);
//! let formed = || Recovered { formed: Some(Configuration::of(ids)), ..Recovered::default() };
//! let config = |id: NodeId| Config::new(GroupId(0), id, 7 + id.0);
//! let mut replicas = ids.map(|id| Raft::recover(config(id), Nanos::ZERO, formed()).unwrap());
//! let mut inputs = std::collections::VecDeque::from([(ids[0], Input::Timeout)]);
//! while let Some((at, input)) = inputs.pop_front() {
//!     let mut out = Effects::default();
//!     replicas[at.0 as usize - 1].step(Nanos::from_secs(3), input, &mut out);
//!     for effect in out.drain() {
//!         match effect {
//!             Effect::Persist(batch) => inputs.push_front((at, Input::Persisted(batch.seq))),
//!             Effect::Send { to, msg, .. } => inputs.push_back((to, Input::Message { from: at, link: LinkSession(1), msg })),
//!             _ => {}
//!         }
//!     }
//! }
//! assert_eq!(replicas[0].view().role, Role::Leader);
//! # }
//! ```
//!
//! **Duties of the application**, if it runs replicas itself rather than with the driver:
//! 1. Recover each replica from its disk: [`Recovered`].
//! 2. Read `now` after dequeuing the input, then call [`Protocol::step`].
//! 3. Execute effects in order, each only after the write in its `after` field is durable. [`Gate`] does this.
//! 4. Call with [`Input::Timeout`] at [`Protocol::next_deadline`].
//! 5. After a failed write, step with [`Input::IoFailed`] and stop the replica. Never retry a sync.
//!
//! **Guarantees.** All replicas apply commands in the same order. An acknowledged command survives the failure of a
//! minority and a power loss on all members. Reads are linearizable on any replica. **Limits.** Progress needs a
//! quorum. A proposal that got no response may still be applied.

// On macOS, the driver reads its clock through libc.
#![cfg_attr(not(target_os = "macos"), forbid(unsafe_code))]

mod buffered_replica;
mod config;
#[cfg(feature = "driver")]
pub mod driver;
mod gate;
pub mod heartbeat;
#[cfg(feature = "check")]
pub mod invariants;
mod machine;
#[cfg(any(feature = "raft", feature = "paxos", feature = "zab"))]
mod parts;
#[cfg(feature = "paxos")]
pub mod paxos;
mod protocol;
mod quorum;
#[cfg(feature = "raft")]
pub mod raft;
pub mod replica;
pub mod session;
mod types;
mod wire;
#[cfg(all(feature = "world", any(feature = "raft", feature = "paxos", feature = "zab")))]
pub mod world;
#[cfg(feature = "zab")]
pub mod zab;

#[cfg(feature = "mutants")]
mod mutants;
#[cfg(feature = "mutants")]
pub use mutants::{Mutant, MutantSpec};

pub use buffered_replica::{BufferedReplica, FRAME_HEADER_BYTES, FRAME_VERSION, frame_group};
pub use config::{Config, ConfigError, ENTRY_OVERHEAD_BYTES, ReadMode};
pub use gate::Gate;
pub use machine::{Machine, MachineEffect, MachineInput};
#[cfg(any(feature = "raft", feature = "paxos", feature = "zab"))]
pub use parts::{Forced, PullKind, RoundId};
#[cfg(all(feature = "check", any(feature = "raft", feature = "paxos", feature = "zab")))]
pub use parts::{Hashed, StateHash};
pub use protocol::Protocol;
pub use quorum::{ConfigChange, ConfigEntry, Configuration, QuorumError, QuorumSystem, Quorums, Zone};
pub use triune_storage::{Entry, Epoch, EpochRange, Index, IoSeq, Position, StreamBatch};
pub use types::{
    AdminError, AdminId, AdminOp, Effect, Effects, EntryKind, FetchId, Input, LEASE_RENEWED_FOR, Proposal, ProposalId,
    ProposeError, ProposeOutcome, ReadError, ReadId, RecoverError, Recovered, Role, RoleChange, SnapshotDescriptor,
    SnapshotEvent, SnapshotMeta, SnapshotOp, View, Wake,
};
pub use wire::{Wire, WireError};

#[cfg(all(doctest, feature = "driver", feature = "raft"))]
#[doc = include_str!("../README.md")]
struct Readme;
