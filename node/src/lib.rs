//! The `triune` binary, as a library so that tests can use its parts. [`main`] runs it.
//!
//! | module | responsibility |
//! |---|---|
//! | `cli`, `config` | the command line and the settings |
//! | `stores`, `run` | which stores a member has; assembling and running it |
//! | `all_stores` | wires up the next four, which need all three stores |
//! | `commit` | one transaction across the stores, from etcd clients, Redis clients and SQL sources |
//! | `read_through` | cache keys that show keys of the key-value store |
//! | `sources` | SQL databases whose transactions take effect here |
//! | `backup` | the formats of backups, serving them and restoring them |
//! | `encryption` | keys and files in the age format |
//! | `admin` | the admin API, the health checks and the metrics |
//! | `traces` | exporting traces over OTLP |
//!
//! This is not a stable API. To embed a store or a protocol, use its own crate.

#![forbid(unsafe_code)]

mod admin;
#[cfg(feature = "all-stores")]
mod all_stores;
#[cfg(feature = "all-stores")]
mod backup;
mod cli;
#[cfg(feature = "all-stores")]
mod commit;
mod config;
#[cfg(feature = "all-stores")]
mod encryption;
#[cfg_attr(not(feature = "all-stores"), expect(dead_code, reason = "only the admin API changes the level"))]
mod log_level;
mod progress;
#[cfg(feature = "all-stores")]
mod read_through;
mod run;
mod shell;
#[cfg(feature = "all-stores")]
mod sources;
mod stderr;
mod stores;
#[cfg(feature = "testing")]
pub mod testing;
mod traces;

pub use cli::main;
