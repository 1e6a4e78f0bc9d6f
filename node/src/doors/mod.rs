//! Doors: the servers that translate a client protocol into calls to the member, and its replies back.
//!
//! A door decodes a request, calls the [`Bridge`] and encodes the reply. The stores' rules are in their own crates.

mod accept;
pub mod auth;
mod bridge;
mod catch_up;
mod client;
pub(crate) mod clock;
mod connections;
pub mod etcd;
mod gauges;
pub(crate) mod kafka;
mod presence;
pub(crate) mod redis;
pub mod segments;
pub(crate) mod views;

pub use accept::{Acceptor, Connection};
pub use bridge::{Bridge, CallError, Port, PortError, Topology, WatchItem, WatchStream};
pub use client::{Client, User};
pub use connections::{ConnectionLimit, Connections, Place};
pub use gauges::Gauges;
pub use kafka::sasl;
pub use presence::ClientStream;
pub(crate) use presence::Presence;
