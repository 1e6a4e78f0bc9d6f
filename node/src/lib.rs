//! The parts of the `triune` binary, as a library so that tests can use them.
//!
//! This is not a stable API. To embed a store or a protocol, use its own crate.

#![forbid(unsafe_code)]

pub mod backup;
pub mod bench;
pub mod cli;
pub mod config;
mod credentials;
pub mod doors;
pub mod member;
pub mod pb;
pub mod shell;
pub mod tls;
