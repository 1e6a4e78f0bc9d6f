//! Deterministic simulation: virtual time, faulty networks and disks, crashes, and history checkers.
//!
//! Bugs in replicated systems often need one rare ordering of messages, crashes and disk delays. A simulation that
//! depends only on a seed explores such orderings quickly and reproduces them exactly.
//!
//! This crate is not a runtime or scheduler, and it does not define nodes or messages. It provides independent, pure
//! components from which to build a simulation.
//!
//! | component | purpose |
//! |---|---|
//! | [`Rng`] | the only source of randomness, stable across releases |
//! | [`EventQueue`], [`Clock`] | virtual time, true and as each node sees it |
//! | [`Net`], [`Topology`] | frame delay and loss, link sessions, full and partial partitions |
//! | [`SimDisk`] | live and durable bytes and names, power cuts, faults; a `storage::Disk` |
//! | [`Executor`], [`SimIo`] | polls `async` tasks, and turns their I/O into requests |
//! | [`Swarm`], [`Chaos`], [`Fault`] | a schedule of survivable faults for each seed |
//! | [`Trace`], [`Counters`] | a 128-bit hash of all events, and coverage counters |
//! | [`Plan`], [`Summary`] | runs many seeds and reports how to replay the first failure |
//! | [`checker`] | checks histories for linearizability and against a watch's order |
//! | [`explore`] | visits every state of a small model, and gives a shortest trace to a violation |
//!
//! **What the caller must do.**
//! 1. Draw everything from one [`Rng`], [forked](Rng::fork) by label; use no other source, no clock, and no `HashMap`
//!    whose iteration order is observable.
//! 2. Put every [`Delivery`] into the queue and hand it to [`Net::arrive`] when due; treat it as opaque.
//! 3. Give a machine its own [`Clock`]'s time, and set its timer at [`Clock::true_time_of`] its deadline.
//! 4. Complete a write at the virtual time at which `sync` is called on its [`SimDisk`], not before.
//! 5. Execute every [`Fault`], and call [`Chaos::repaired`] when a corrupt node has recovered.
//! 6. Check invariants after every step; record every event in the [`Trace`].
//!
//! **Guarantees.** Equal seeds give equal traces on any machine. At most a minority of disks is corrupt at a time.
//! **Limits.** A seed may stop reproducing a bug when the code changes, so also keep a reduced test.
//!
//! # Example
//! This toy leader counts acknowledgements without checking their sender. A duplicated frame counts twice, so it
//! commits a write that only one follower has.
//! ```
//! use std::collections::BTreeSet;
//!
//! use triune_sim::{EventQueue, Net, NetConfig, NetEvent, Plan, Ppm, Rng, SeedRun, Trace};
//! use triune_transport::{Channel, Nanos, NodeId};
//!
//! fn one_seed(seed: u64) -> Result<SeedRun, String> {
//!     let lossy = NetConfig { loss: Ppm::percent(20), duplication: Ppm::percent(5), ..NetConfig::default() };
//!     let mut net = Net::new(NetConfig { sessions: false, ..lossy }, &Rng::new(seed));
//!     let mut out = Vec::new();
//!     for node in 0..5 {
//!         net.start(Nanos::ZERO, NodeId(node), &mut out);
//!     }
//!     for follower in 1..5 {
//!         net.send(Nanos::ZERO, NodeId(0), NodeId(follower), Channel::Log, "write", &mut out).unwrap();
//!     }
//!
//!     let mut queue = EventQueue::new();
//!     let mut trace = Trace::new();
//!     let mut have_the_write = BTreeSet::new();
//!     let mut acks = 0;
//!     loop {
//!         for delivery in out.drain(..) {
//!             queue.push(delivery.at, delivery);
//!         }
//!         let Some((now, delivery)) = queue.pop() else { break };
//!         let Some(arrival) = net.arrive(now, delivery, &mut out) else { continue };
//!         trace.event(now, arrival.to, "arrive", &arrival);
//!         match arrival.event {
//!             NetEvent::Frame { frame: "write", .. } => {
//!                 have_the_write.insert(arrival.to);
//!                 let _ = net.send(now, arrival.to, NodeId(0), Channel::Log, "ack", &mut out);
//!             }
//!             _ => acks += 1, // The bug: it ignores the sender.
//!         }
//!         if acks == 2 && have_the_write.len() < 2 {
//!             return Err("committed without a quorum".into());
//!         }
//!     }
//!     Ok(SeedRun { steps: trace.events(), hash: trace.hash(), ..SeedRun::default() })
//! }
//!
//! let plan = Plan { first_seed: 0, seeds: 10_000, steps_max: 0, replay: "cargo run -- --seed {seed}".into() };
//! let failure = plan.run(one_seed).failure.expect("a seed finds the bug");
//! assert_eq!(failure.message, "committed without a quorum");
//! // The same seed fails the same way, and a seed that passes has one trace.
//! assert_eq!(one_seed(failure.seed), Err(failure.message));
//! assert_eq!(one_seed(0).map(|run| run.hash), one_seed(0).map(|run| run.hash));
//! ```
#![forbid(unsafe_code)]

mod cancel;
pub mod checker;
mod clock;
mod counters;
mod disk;
mod executor;
pub mod explore;
mod faults;
mod net;
mod queue;
mod rng;
mod runner;
mod threads;
mod trace;

pub use cancel::cancel_at;
pub use clock::Clock;
pub use counters::{Counters, NeverHappened};
pub use disk::{DiskFaults, DiskOp, DiskStats, SimDisk};
pub use executor::{Executor, SimIo};
pub use faults::{Chaos, Fault, FaultClass, Swarm};
pub use net::{Arrival, Delivery, Net, NetConfig, NetEvent, NetStats, Rejected, Topology};
pub use queue::EventQueue;
pub use rng::{Ppm, Rng};
pub use runner::{Plan, SeedFailure, SeedRun, Summary};
pub use trace::{Trace, TraceHash};

#[cfg(doctest)]
#[doc = include_str!("../README.md")]
struct Readme;
