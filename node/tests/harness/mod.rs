//! The harness for tests with real processes: clusters, port reservation and polling.
//!
//! The test binaries `process`, `operate` and `clients` each include this directory.

#![allow(dead_code, unused_imports, reason = "each test program uses a part")]

mod cluster;
mod disk;
mod groups;
mod links;
mod ports;
mod wait;

pub use cluster::{Cluster, MEMBERS, Server, output, scratch, triune};
pub use disk::{du, files, total};
pub use groups::Group;
pub use links::{LinkFault, Links};
pub use ports::{free_port, free_ports_offset};
pub use wait::{TIMEOUT, until, until_async};
