//! Cluster-wide invariants, checked after every step of a simulation.
//!
//! A simulation reports each write, message and step to an [`Observer`], and a violation panics with the invariant's
//! label. The observer checks the invariants common to all protocols (G1, G2, …). A [`Watch`] adds those of Raft (R),
//! Multi-Paxos (P) or Zab (Z). A [`Model`] is a specification that every step must match. A protocol takes part by
//! implementing [`Subject`], and an [`Image`] represents a replica's disk.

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
pub use subject::{Cluster, DurabilityRequirement, State, Subject, Watch};
#[cfg(feature = "zab")]
pub use zab::ZabWatch;
