//! Atomic commit across resources, by the protocol of your choice; and one commit across replicated stores.
//!
//! An application that updates two stores needs both updates or neither, despite crashes. Each commit protocol has its
//! own cost and failure modes. This crate implements them as pure state machines behind [`commit::Protocol`], with a
//! driver, a durable log and ready-made resources.
//!
//! The `triune` binary uses none of these protocols (2PC, 3PC, E3PC, Paxos Commit), nor their driver. It uses `global`,
//! which commits across replicated stores with a two-phase commit of its own, and `source`, which reads SQL databases.
//!
//! The crate does not replicate the coordinator's log, except through the acceptors of Paxos Commit. It does not
//! provide isolation: each resource keeps its own locks from the prepare to the outcome.
//!
//! The page "What atomic commit costs" of the book compares the protocols, with measured messages and log writes.
//!
//! # Commit
//! Three machines connected by a loop, with instant writes and a reliable network:
//!
//! ```
//! # #[cfg(feature = "two-phase")] {
//! use std::collections::{BTreeMap, VecDeque};
//! use std::sync::Arc;
//! use triune_transport::{Nanos, NodeId};
//! use triune_txn::commit::{
//!     Address, Branch, Config, Effect, Effects, Input, Outcome, Protocol, Recovered, Redo, Request, ResourceResponse,
//!     ResourceOp, TxnId, Vote,
//! };
//! use triune_txn::two_phase::TwoPhase;
//!
//! let sites = [Address::coordinator(NodeId(3)), Address::participant(NodeId(1)), Address::participant(NodeId(2))];
//! let mut machines: BTreeMap<_, _> = sites.map(|at| {
//!     let config = Arc::new(Config::new(at.node));
//!     let boot = Recovered { boot: 1, ..Recovered::default() };
//!     (at, TwoPhase::recover(at.role, config, Nanos::ZERO, boot, &mut Effects::default()).unwrap())
//! }).into();
//! let txn = TxnId::new(NodeId(3), 1, 1);
//! let branches = [1, 2].map(|n| Branch { node: NodeId(n), body: "buy tea".into() }).into();
//! let mut inputs = VecDeque::from([(sites[0], Input::Commit(Request { txn, branches }))]);
//! let mut answer = None;
//! while let Some((at, input)) = inputs.pop_front() {
//!     let mut out = Effects::default();
//!     machines.get_mut(&at).unwrap().step(Nanos::ZERO, input, &mut out);
//!     for effect in out.drain() {
//!         match effect {
//!             Effect::Persist(write) => inputs.push_back((at, Input::Persisted(write.seq))),
//!             Effect::Send { to, msg, .. } => inputs.push_back((to, Input::Message { from: at, msg })),
//!             Effect::Resource { op: ResourceOp::Prepare { txn, .. }, .. } => {
//!                 let yes = ResourceResponse::Prepared { txn, vote: Vote::Yes, redo: Redo::new() };
//!                 inputs.push_back((at, Input::Resource(yes)));
//!             }
//!             Effect::Resource { op: ResourceOp::Finish { txn, .. }, .. } => {
//!                 inputs.push_back((at, Input::Resource(ResourceResponse::Finished { txn, is_done: true })));
//!             }
//!             Effect::Reply { result, .. } => answer = Some(result),
//!             _ => {}
//!         }
//!     }
//! }
//! assert_eq!(answer, Some(Ok(Outcome::Commit)));
//! # }
//! ```
//! With the driver, call `driver::spawn` at each node and `DriverHandle::commit` at the coordinator's: see
//! `examples/transfer.rs`, `examples/durable.rs` and `examples/nonblocking.rs`.
//!
//! **Duties of the application**, if it runs machines itself rather than with the driver:
//! 1. Recover each machine from its own log, and execute the resulting effects.
//! 2. Take `now` after the input was dequeued, then call [`commit::Protocol::step`].
//! 3. Execute each effect only when the write named by its `after` is durable, in order per transaction and receiver.
//!    [`commit::Gate`] does it.
//! 4. Call with [`commit::Input::Timeout`] at [`commit::Protocol::next_deadline`].
//! 5. Respond to every resource call. Report an error or panic as a no vote for *prepare*, and as "not done" for an
//!    outcome.
//! 6. After a failed write: [`commit::Input::IoFailed`], then stop the machine. Never retry a sync. While the log has
//!    no space: [`commit::Input::NoSpace`] once, and retry.
//! 7. Increase [`commit::Recovered::boot`] each time the log is opened. Unique transaction ids depend on it.
//!
//! **Guarantees.** A transaction has one outcome, unless an operator or a configured heuristic overrides it. An
//! override is reported at that site and, in two-phase commit, at the coordinator, and is kept with its author until
//! resolved. Each id is executed once and always returns the same outcome, or "no longer stored" below the low-water
//! mark. **Limits.** A transaction can block while a required site is down; see the table.
//!
//! # Features
//! | feature | adds |
//! |---|---|
//! | `two-phase` (default) | [`two_phase`], and with it [`commit`], which the protocols share |
//! | `three-phase` | `three_phase`: with its termination protocol; where sites fail by stopping |
//! | `e3pc` | `e3pc`: by quorums of coordinator and participants |
//! | `paxos-commit` | `paxos_commit`: classic and faster, with acceptors |
//! | `driver` | `driver`: tokio, logs in memory and on disk, resources |
//! | `global` | `global`: one transaction across the stores of a `triune-member` |
//! | `source` | `source`: a transactional outbox for SQL databases |
//! | `postgres` | `postgres`: PostgreSQL as a source with `source`, and as a resource with `driver` |
//! | `mariadb` | `mariadb`: MariaDB as a source |
//! | `testing` | `global::Coordinator`, so that a simulator can run it step by step |
//! | `mutants` | injected bugs, for mutation testing; never in production |

#![forbid(unsafe_code)]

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
