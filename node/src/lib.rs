//! A replicated key-value store, locks, a cache, a queue and one transaction across them, within your own program.
//!
//! Each process of your service runs a [`Node`], and together they form a cluster. There is no server to install.
//!
//! ```no_run
//! use triune_node::{Config, Node};
//!
//! # async fn run() -> Result<(), triune_node::Error> {
//! let node = Node::builder(Config::new("a", "data/a")).start().await?;
//! let stock = node.client().kv::<u32>("stock/");
//! stock.put("tea", &3).await?;
//! node.shutdown().await
//! # }
//! ```
//!
//! | to | read |
//! |---|---|
//! | form a cluster, open ports, enable TLS | [`Config`] |
//! | read and write | [`Client`], and [`ErrorKind`] for what a failure means |
//! | change several stores atomically | [`Txn`] |
//! | replicate a state machine of your own | [`PlainStore`] |
//! | change members and users, take a backup, serve the console | [`Node`] |
//! | restore a backup or an archive | [`Restore`] |
//! | test with crashes and partitions | [`LocalClusterBuilder`] |
//!
//! A node installs no signal handler, log subscriber, panic hook or allocator, and never exits the process. It logs
//! through `tracing`. The default feature `cli` adds the `triune` binary; turn it off for a shorter build.

// The private modules:
//
// | `cli`, `config` | the command line and the settings
// | `stores`, `run` | which stores a member has; assembling and running it
// | `client`        | the typed client of all stores
// | `all_stores`    | wires up the next three, which need all three stores
// | `commit`        | one transaction across the stores
// | `sources`       | the outboxes of SQL databases
// | `backup`        | the formats of backups, serving them and restoring them
// | `encryption`    | keys and files in the age format
// | `admin`         | the admin API, the health checks and the metrics
// | `traces`        | exporting traces over OTLP

mod admin;
mod all_stores;
mod backup;
#[cfg(feature = "cli")]
mod cli;
mod client;
mod commit;
mod config;
mod encryption;
#[cfg(feature = "cli")]
mod log_level;
mod permissions;
#[cfg(feature = "cli")]
mod printable;
#[cfg(feature = "cli")]
mod progress;
mod run;
#[cfg(feature = "cli")]
mod shell;
mod sources;
#[cfg(feature = "cli")]
mod stderr;
mod stores;
#[cfg(feature = "testing")]
pub mod testing;
mod traces;

pub use client::{Client, FailedGuard, Outcome, Store, Txn};
pub use config::Config;
pub use permissions::Permissions;
pub use run::node::{LocalClusterBuilder, Member, Node, NodeBuilder, Restore};
pub use triune_cache::{self as cache, Cache};
pub use triune_kv::{self as kv, Change, Entry, Kv, KvStream, Leader, Lock};
pub use triune_member::host::{CountingAllocator, End, LocalCluster};
pub use triune_member::store::{PlainStore, RowError, Rows};
pub use triune_member::users::Account;
pub use triune_member::{BoxError, DecodeError, Error, ErrorKind, codec};
pub use triune_mq::{self as mq, Consumer, ConsumerGroup, Job, Record, Topic, Worker};

/// What the binary needs. It is not a stable API.
#[cfg(feature = "cli")]
#[doc(hidden)]
pub mod internal {
    pub use crate::cli::main;
}

#[cfg(doctest)]
#[doc = include_str!("../README.md")]
struct Readme;

#[cfg(doctest)]
#[doc = include_str!("../../docs/using/rust.md")]
struct Book;
