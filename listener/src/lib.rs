//! Accepts and authenticates the clients of a member: connection limits, TLS, logins, the audit log and the metrics.
//!
//! You supply the protocol. Bind its port through [`Listeners`], and get each connection together with its [`Client`]:
//!
//! ```no_run
//! use tokio::io::AsyncWriteExt as _;
//! use triune_listener::{Client, Listeners, Protocol};
//! use triune_member::host::Host;
//!
//! const HELLO: Protocol = Protocol::binary("hello");
//!
//! async fn listen(host: &mut Host) -> Result<(), Box<dyn std::error::Error>> {
//!     let listeners = Listeners::new(host, Default::default());
//!     let port = listeners.bind("127.0.0.1:7400".parse()?, HELLO, listeners.fixed_limit(100, HELLO)).await?;
//!     host.serve(port.serve(host.closing(), async |mut stream, client: Client| {
//!         let _gone = stream.write_all(format!("hello, {}\n", client.remote).as_bytes()).await;
//!     }));
//!     Ok(())
//! }
//! ```
//!
//! | to | read |
//! |---|---|
//! | configure all ports of a member | [`Settings`] and [`tls`] |
//! | check passwords and tokens | [`login`] |
//! | serve pages that need a login | [`http`] |
//! | record requests, and read the audit log | [`requests`] |
//! | export metrics | [`Exporter`] |
//!
//! # Guarantees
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
pub mod escapes;
mod exporter;
mod host_port;
pub mod http;
pub mod limits;
mod listeners;
mod local;
pub mod login;
pub mod metrics;
pub mod outgoing;
mod probes;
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
