//! Cluster-wide invariants, checked after every step of a simulation.
//!
//! [`Observer`] checks the invariants common to all protocols, and a [`Watch`] checks those of one protocol. A
//! [`Model`] is a specification that every step must match.

#[cfg(any(feature = "raft", feature = "paxos", feature = "zab"))]
mod fingerprint;
mod image;
#[cfg(any(feature = "raft", feature = "paxos", feature = "zab"))]
mod ledger;
#[cfg(any(feature = "raft", feature = "paxos", feature = "zab"))]
mod model;
#[cfg(any(feature = "raft", feature = "paxos", feature = "zab"))]
mod observer;
#[cfg(feature = "paxos")]
mod paxos;
#[cfg(feature = "paxos")]
mod paxos_model;
#[cfg(feature = "raft")]
mod raft;
#[cfg(feature = "raft")]
mod raft_model;
#[cfg(any(feature = "raft", feature = "paxos", feature = "zab"))]
mod subject;
#[cfg(feature = "zab")]
mod zab;
#[cfg(feature = "zab")]
mod zab_model;

pub use image::Image;
#[cfg(any(feature = "raft", feature = "paxos", feature = "zab"))]
pub use ledger::Ledger;
#[cfg(any(feature = "raft", feature = "paxos", feature = "zab"))]
pub use model::Model;
#[cfg(any(feature = "raft", feature = "paxos", feature = "zab"))]
pub use observer::Observer;
#[cfg(feature = "paxos")]
pub use paxos::PaxosWatch;
#[cfg(feature = "paxos")]
pub use paxos_model::PaxosModel;
#[cfg(feature = "raft")]
pub use raft::RaftWatch;
#[cfg(feature = "raft")]
pub use raft_model::RaftModel;
#[cfg(any(feature = "raft", feature = "paxos", feature = "zab"))]
pub use subject::{Claim, Cluster, State, Subject, Watch};
#[cfg(feature = "zab")]
pub use zab::ZabWatch;
