//! Deterministic simulation: virtual time, faulty networks and disks, crashes, and history checkers.
//!
//! Bugs in replicated systems often need one rare ordering of messages, crashes and disk delays. A simulation that
//! depends only on a seed explores such orderings quickly and reproduces them exactly. Here a [`Net`] duplicates a
//! payment for some seeds:
//!
//! ```
//! use triune_sim::{EventQueue, Net, NetConfig, NetEvent, Ppm, Rng};
//! use triune_transport::{Channel, Nanos, NodeId};
//!
//! fn payments_received(seed: u64) -> u32 {
//!     let config = NetConfig { sessions: false, duplication: Ppm::percent(5), ..NetConfig::default() };
//!     let mut net = Net::new(config, &Rng::new(seed));
//!     let mut out = Vec::new();
//!     net.start(Nanos::ZERO, NodeId(1), &mut out);
//!     net.start(Nanos::ZERO, NodeId(2), &mut out);
//!     net.send(Nanos::ZERO, NodeId(1), NodeId(2), Channel::Log, "pay", &mut out).unwrap();
//!
//!     let mut queue = EventQueue::new();
//!     let mut payments = 0;
//!     loop {
//!         for delivery in out.drain(..) {
//!             queue.push(delivery.at, delivery);
//!         }
//!         let Some((now, delivery)) = queue.pop() else { return payments };
//!         let Some(arrival) = net.arrive(now, delivery, &mut out) else { continue };
//!         payments += u32::from(matches!(arrival.event, NetEvent::Frame { .. }));
//!     }
//! }
//!
//! let seed = (0..1_000).find(|&seed| payments_received(seed) == 2).expect("a seed duplicates the frame");
//! // The same seed does the same again, on any machine.
//! assert_eq!(payments_received(seed), 2);
//! ```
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
