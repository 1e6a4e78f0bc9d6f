//! The parts of the `triune` binary, as a library so that tests can use them.
//!
//! | module | responsibility |
//! |---|---|
//! | [`cli`], [`config`] | the command line and the settings |
//! | [`stores`], [`run`] | which stores a member has; assembling and running it |
//! | `across` | the requests that concern several stores: one commit, read-through, backups |
//! | `admin` | the admin port and the metrics |
//! | `backup` | the formats of backups |
//!
//! This is not a stable API. To embed a store or a protocol, use its own crate.

#![forbid(unsafe_code)]

mod admin;
#[cfg(feature = "all-stores")]
mod all_stores;
#[cfg(feature = "all-stores")]
pub mod backup;
pub mod cli;
#[cfg(feature = "all-stores")]
mod commit;
pub mod config;
mod progress;
#[cfg(feature = "all-stores")]
mod read_through;
pub mod run;
mod shell;
#[cfg(feature = "all-stores")]
mod sources;
pub mod stores;
