//! Runs Triune's protocols and whole members under simulated faults, and draws a run as a timeline.
//!
//! `scripts/simulate` builds and runs the program, and `tests/README.md` describes its use. The crate `triune-sim` has
//! the simulated network, disks and clocks. This crate puts production code on top of them, in three *worlds*:
//!
//! | module | is |
//! |--|--|
//! | [`cli`] | the commands |
//! | `search` | runs the seeds of a world, and reports the first that fails |
//! | `world` | what a search needs of a world |
//! | `consensus`, `commit`, `member` | the worlds: a consensus protocol, a commit protocol, and whole members with their stores |
//! | `mutants` | checks that the worlds find each injected bug |
//! | `recording` | the events of a seed, and which of them its picture shows |
//! | [`scenario`] | one chosen run from a script, instead of a seed |
//! | [`labels`] | the words of the papers for messages and states |
//! | [`timeline`] | a run as a sequence diagram |

pub mod cli;
mod commit;
mod consensus;
mod error;
pub mod labels;
#[cfg(feature = "member")]
mod member;
#[cfg(feature = "mutants")]
mod mutants;
mod recording;
pub mod scenario;
mod search;
pub mod timeline;
mod world;
