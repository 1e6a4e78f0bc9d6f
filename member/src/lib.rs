//! A member of a cluster: it replicates the stores that you give it, without depending on their types.
//!
//! A store defines how an operation changes its state. The member does the rest: it forms the cluster, sends each write
//! to the leader and applies it exactly once, serves linearizable reads, writes the state to disk, brings lagging
//! members up to date, changes the membership, and keeps users and their permissions.
//!
//! ```text
//! your code ─ Handle, MemberClient ─▶ Member ◀─ host: data directory, log, state files, transport
//!                                 │
//!                      groups, each with your stores
//! ```
//! | to | read |
//! |---|---|
//! | write a store | [`store::PlainStore`] and `examples/map.rs`; for more, [`store`] |
//! | run a member | [`host`] |
//! | call it | [`Handle`] for one store, [`MemberClient`] with [`calls`] and [`api`] for everything |
//! | know which member has which group | [`placement`] |
//! | back it up, archive its logs, restore it, or run a standby | [`recovery`] |
//! | simulate it | the module `testing`, behind the feature of that name |
//!
//! It serves no clients: `triune-listener` has the ports, and each store's crate its protocol.

pub mod api;
pub mod codec;
mod error;
pub mod format;
mod handle;
pub mod host;
mod ids;
#[doc(hidden)]
pub mod internal;
pub mod limits;
#[cfg_attr(not(feature = "testing"), allow(unreachable_pub, reason = "`testing` exports it"))]
mod machine;
#[cfg(feature = "mutants")]
mod mutants;
pub mod placement;
mod random;
pub mod recovery;
pub mod settings;
mod state_files;
pub mod store;
pub mod system;
#[cfg(feature = "testing")]
pub mod testing;
pub mod users;
mod value;
mod version;

pub use triune_storage as storage;
pub use triune_transport as transport;

pub use error::BoxError;
pub use handle::error::{DecodeError, Error, ErrorKind};
pub use handle::{
    CallBuilder, CallError, ClientStream, DisconnectSignal, Gauges, Handle, MemberClient, Observer, PendingCall,
    PlainHandle, Port, PortError, Pulse, Stages, Stopwatch, Topology, View, Watchdog, calls, clock,
};
pub use machine::protocols::{ProtocolKind, Protocols};
#[cfg(feature = "mutants")]
pub use mutants::Mutant;
pub use store::list::{StoreList, StoredState};
pub use version::ClusterVersion;

#[cfg(doctest)]
#[doc = include_str!("../README.md")]
struct Readme;
