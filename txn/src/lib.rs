//! Atomic commit across resources: two-phase commit, three-phase commit, E3PC and Paxos Commit, with one driver.
//!
//! An application that updates two stores needs both updates or neither, despite crashes. Each node runs
//! [`driver::spawn`] with its store and a log. Any node's [`DriverHandle`](driver::DriverHandle) then commits:
//!
//! ```
//! use std::sync::Arc;
//!
//! use triune_storage::{MemStore, Table};
//! use triune_transport::NodeId;
//! use triune_transport::mem::{MemConfig, MemNetwork};
//! use triune_txn::commit::{Branch, Config, Outcome};
//! use triune_txn::driver::{self, DriverConfig, KvStore, KvWork, MemLog};
//! use triune_txn::two_phase::TwoPhase;
//!
//! # #[tokio::main]
//! # async fn main() -> Result<(), Box<dyn std::error::Error>> {
//! let network = MemNetwork::new(MemConfig::default());
//! let mut banks = Vec::new();
//! for id in [NodeId(1), NodeId(2)] {
//!     let config = DriverConfig::new(Config::new(id));
//!     let accounts = Arc::new(KvStore::new(Arc::new(MemStore::default()), Table(1)));
//!     let transport = Arc::new(network.join(id).ok_or("the id is in use")?);
//!     banks.push(driver::spawn::<TwoPhase>(config, Box::new(MemLog::new()), Some(accounts), transport).await?);
//! }
//!
//! // `add` votes no if an account would fall below 0.
//! let add = |node, account: &'static str, amount| Branch {
//!     node: NodeId(node),
//!     body: KvWork::new().add(account, amount).body(),
//! };
//! let commit = |branches| banks[0].commit(banks[0].begin(), branches);
//! assert_eq!(commit(vec![add(1, "anna", 100)]).await?, Outcome::Commit);
//! assert_eq!(commit(vec![add(1, "anna", -70), add(2, "ben", 70)]).await?, Outcome::Commit);
//! assert_eq!(commit(vec![add(1, "anna", -70), add(2, "ben", 70)]).await?, Outcome::Abort);
//! # Ok(())
//! # }
//! ```
//!
//! | to | read |
//! |---|---|
//! | choose a protocol | [`two_phase`], [`three_phase`], [`e3pc`], [`paxos_commit`]; `docs/commit-costs.md` compares their costs |
//! | make your own store a participant | [`driver::Resource`], or [`postgres`] for PostgreSQL |
//! | keep decisions on disk | [`driver::WalLog`] |
//! | use your own threads, network and disk | [`commit::Protocol`], a pure state machine |
//! | commit across the stores of a `triune-member` | [`global`] |
//! | apply the outbox of a SQL database exactly once | [`source`] |
//!
//! The `triune` binary uses only the last two. [`global`] has a two-phase commit of its own, on replicated logs.
//!
//! # Guarantees
//! A transaction has one outcome, unless an operator or a configured heuristic overrides it. An override is reported at
//! that site and, in two-phase commit, at the coordinator, and is kept with its author until resolved. Each id is
//! executed once and always returns the same outcome, or "no longer stored" below the low-water mark.
//!
//! # Limits
//! Two-phase commit blocks while its coordinator is down, and E3PC and Paxos Commit without a majority. Three-phase
//! commit can decide both ways in a partition. The coordinator's log is not replicated, except through the acceptors of
//! Paxos Commit. There is no isolation: each resource keeps its own locks from the prepare to the outcome.
//!
//! # Features
//! | feature | adds |
//! |---|---|
//! | `two-phase`, `three-phase`, `e3pc`, `paxos-commit` (all default) | the protocol, and [`commit`], which they share |
//! | `driver` | [`driver`]: tokio, logs in memory and on disk, resources |
//! | `global` | [`global`] |
//! | `source` | [`source`] |
//! | `postgres` | [`postgres`]: PostgreSQL as a source with `source`, and as a resource with `driver` |
//! | `mariadb` | [`mariadb`]: MariaDB as a source |
//! | `testing` | `global::Coordinator`, so that a simulator can run it step by step |
//! | `mutants` | injected bugs, for mutation testing; never in production |

#![forbid(unsafe_code)]
#![cfg_attr(
    not(all(feature = "driver", feature = "mariadb", feature = "postgres")),
    allow(rustdoc::broken_intra_doc_links, reason = "links to optional modules")
)]

#[cfg(feature = "commit")]
pub mod commit;
#[cfg(feature = "driver")]
pub mod driver;
#[cfg(feature = "e3pc")]
pub mod e3pc;
#[cfg(feature = "global")]
pub mod global;
#[cfg(feature = "mariadb")]
pub mod mariadb;
#[cfg(feature = "paxos-commit")]
pub mod paxos_commit;
#[cfg(feature = "postgres")]
pub mod postgres;
#[cfg(feature = "source")]
pub mod source;
#[cfg(feature = "three-phase")]
pub mod three_phase;
#[cfg(feature = "two-phase")]
pub mod two_phase;
#[cfg(any(feature = "postgres", feature = "mariadb"))]
mod url;

#[cfg(any(feature = "postgres", feature = "mariadb"))]
pub use url::UrlError;

#[cfg(all(doctest, feature = "driver", feature = "two-phase"))]
#[doc = include_str!("../README.md")]
struct Readme;
