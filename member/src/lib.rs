//! A member of a cluster: it replicates the stores that you give it, without depending on their types.
//!
//! A [`PlainStore`](store::PlainStore) defines how an operation changes its rows, and a [`PlainHandle`] calls it on any
//! member. This test starts three members:
//!
//! ```no_run
//! use triune_member::host::LocalCluster;
//! use triune_member::store::{PlainStore, RowError, Rows};
//!
//! struct Sum;
//!
//! impl PlainStore for Sum {
//!     type Op = u64;
//!     type Query = ();
//!     type Reply = u64;
//!     type Error = RowError;
//!
//!     fn apply(rows: &mut Rows, amount: u64) -> Result<u64, RowError> {
//!         let sum = Self::read(rows, ())? + amount;
//!         rows.insert_json("sum", &sum)?;
//!         Ok(sum)
//!     }
//!
//!     fn read(rows: &Rows, (): ()) -> Result<u64, RowError> {
//!         Ok(rows.get_json("sum")?.unwrap_or(0))
//!     }
//! }
//!
//! # async fn run() -> Result<(), Box<dyn std::error::Error>> {
//! let cluster = LocalCluster::start(async |host| Ok(host.add_plain_store::<Sum>())).await?;
//! cluster.client(0).write(5).await?;
//! assert_eq!(cluster.client(1).read(()).await?, 5);
//! cluster.stop().await;
//! # Ok(())
//! # }
//! ```
//!
//! The member does the rest: it forms the cluster, sends each write to the leader and applies it exactly once, serves
//! linearizable reads, writes the state to disk, brings lagging members up to date, changes the membership, and keeps
//! users and their permissions.
//!
//! ```text
//! your code ─ Handle, MemberClient ─▶ Member ◀─ host: data directory, log, state files, transport
//!                                 │
//!                      groups, each with your stores
//! ```
//! | to | read |
//! |---|---|
//! | write a store that does not fit into memory, or has timers or events | [`store`] |
//! | run a member in each process of a real cluster | [`host`] |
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
    PlainHandle, Port, PortError, Pulse, Reader, Reservation, ResponsePool, ResponseTooLarge, Stages, Stopwatch,
    Topology, View, Watchdog, calls, clock,
};
pub use machine::protocols::{ProtocolKind, Protocols};
#[cfg(feature = "mutants")]
pub use mutants::Mutant;
pub use store::list::{StoreList, StoredState};
pub use version::ClusterVersion;

#[cfg(doctest)]
#[doc = include_str!("../README.md")]
struct Readme;
