//! What the client ports of a member share: accepting connections within limits, TLS, logins, protected pages, the
//! records of requests, the audit log and the metrics.
//!
//! A store's crate supplies the protocol. It binds its port through [`Listeners`], and gets each connection together
//! with its [`Client`].
//!
//! ```text
//! socket ─ limits of the port and the member ─ TLS handshake ─ your protocol ─ login ─ calls to the member
//! ```
//! 1. No client can exhaust the connections, or the time for checking passwords, that others need.
//! 2. A connection that has not logged in can be closed to admit a new one. One that has logged in cannot.
//! 3. Users and roles are the same on all ports, because the member replicates them.

mod accept;
pub mod blocking;
mod client;
mod connections;
mod dialer;
mod error;
mod exporter;
mod host_port;
pub mod http;
pub mod limits;
mod listeners;
mod local;
pub mod login;
pub mod metrics;
pub mod outgoing;
mod protocol;
pub mod requests;
pub mod tls;

pub use accept::{Acceptor, Connection};
pub use client::{Client, User};
pub use connections::{ConnectionLimit, ConnectionSlot, Connections};
pub use dialer::{Dialer, TlsRequired, handshake_failed};
pub use error::{BindError, ServeError};
pub use exporter::Exporter;
pub use host_port::HostPort;
pub use listeners::{Listeners, Settings, bind_without_member};
pub use local::{LocalSession, RequestKind};
pub use protocol::Protocol;

#[cfg(doctest)]
#[doc = include_str!("../README.md")]
struct Readme;
