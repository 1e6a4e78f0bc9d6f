//! Raft, Multi-Paxos and Zab as pure state machines behind one trait, with one driver.
//!
//! [`Hosted`](driver::Hosted) replicates your state machine, an [`App`](replica::App). It adds a log on disk, snapshots
//! and membership changes. Each of three processes runs this at its first start:
//!
//! ```no_run
//! use std::error::Error;
//! use std::sync::Arc;
//!
//! use triune_consensus::driver::{Hosted, HostedConfig, Start};
//! use triune_consensus::raft::Raft;
//! use triune_consensus::replica::App;
//! use triune_transport::NodeId;
//! use triune_transport::tcp::{TcpConfig, TcpTransport};
//!
//! async fn run(id: NodeId, counter: impl App<Query = (), QueryResult = u64>) -> Result<(), Box<dyn Error>> {
//!     let voters = [1, 2, 3].map(NodeId);
//!     let addr = |id: NodeId| format!("127.0.0.1:{}", 7100 + id.0);
//!     let transport = TcpTransport::bind(TcpConfig { listen: addr(id).parse()?, ..TcpConfig::new(id) }).await?;
//!     for peer in voters {
//!         transport.set_peer(peer, addr(peer));
//!     }
//!
//!     let config = HostedConfig::new(id, Start::Bootstrap(voters.into()));
//!     let replica = Hosted::<Raft, _>::open(format!("data/{id}"), config, counter, Arc::new(transport)).await?;
//!     if replica.leader().await? == id {
//!         replica.propose("add 5").await?;
//!     }
//!     println!("{}", replica.read(()).await?);
//!     Ok(replica.stopped().await?)
//! }
//! ```
//!
//! | to | read |
//! |---|---|
//! | write the state machine | [`replica::App`]; `examples/counter.rs` is a whole program |
//! | choose a protocol | [`raft`], [`paxos`], [`zab`] |
//! | restart a replica, or add one | [`driver::Start`], [`Hosted::change`](driver::Hosted::change) |
//! | keep your own state, snapshots and requests | [`Machine`] and [`BufferedReplica`], run by [`driver::Driver`] |
//! | use your own threads, network and disk | [`Protocol`] |
//!
//! The network is that of `triune-transport`, and the log that of `triune-storage`. For writes on any member and a
//! state on disk, use `triune-member`.
//!
//! # Guarantees
//! All replicas apply commands in the same order. An acknowledged command survives the failure of a minority and a
//! power loss on all members. Reads are linearizable on any replica. Progress needs a quorum, and a proposal that got
//! no response may still be applied.
//!
//! # Features
//! Each protocol is a feature, and only `raft` is a default. The example needs `driver`, and `tcp` of
//! `triune-transport`.

// On macOS, the driver reads its clock through libc.
#![cfg_attr(not(target_os = "macos"), forbid(unsafe_code))]
#![cfg_attr(
    not(all(feature = "driver", feature = "paxos", feature = "raft", feature = "zab")),
    allow(rustdoc::broken_intra_doc_links, reason = "links to optional modules")
)]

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
