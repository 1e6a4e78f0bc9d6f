//! The `triune` binary, as a library so that tests can use its parts. [`main`] runs it.
//!
//! | module | responsibility |
//! |---|---|
//! | `cli`, `config` | the command line and the settings |
//! | `stores`, `run` | which stores a member has; assembling and running it |
//! | `all_stores` | wires up the next four, which need all three stores |
//! | `commit` | one transaction across the stores, from etcd clients, Redis clients and SQL sources |
//! | `read_through` | cache keys that mirror keys of the key-value store |
//! | `sources` | change data capture from SQL databases |
//! | `backup` | the formats of backups, serving them and restoring them |
//! | `encryption` | keys and files in the age format |
//! | `admin` | the admin API, the health checks and the metrics |
//! | `traces` | exporting traces over OTLP |
//!
//! This is not a stable API. To embed a store or a protocol, use its own crate.

#![forbid(unsafe_code)]

mod admin;
mod all_stores;
mod backup;
mod cli;
mod commit;
mod config;
mod encryption;
mod log_level;
mod progress;
mod read_through;
mod run;
mod shell;
mod sources;
mod stderr;
mod stores;
#[cfg(feature = "testing")]
pub mod testing;
mod traces;

pub use cli::main;
