//! Configuration, read once at startup. Flags override `TRIUNE_*` variables, which override the TOML file.
//!
//! [`keys`] lists every setting. [`Layers`] holds the text that the operator wrote and where. [`Resolved`] holds the
//! typed, validated values and is all that the rest of the program sees.
//!
//! To add a setting, add a row to `keys.rs`, a field to `sections.rs` and a line to `reader.rs`. A limit that
//! all clients share needs only a row in the `limits` module of its crate.

mod error;
pub mod keys;
mod layers;
mod listener;
mod machine;
mod reader;
mod resolve;
mod sections;
pub(crate) use throwaway::Throwaway;
pub use triune_listener::HostPort;
pub use triune_listener::tls::{ClientAuth, ClientTls, PeerTls};

#[cfg(test)]
mod tests;
mod throwaway;
mod value;

pub use error::{ConfigError, InitialClusterProblem};
pub use layers::{Layers, Origin, Written};
pub use listener::{Api, Listener};
pub use resolve::{Dev, Resolved, Setting};
pub use sections::{Admin, Auth, Cache, Etcd, Kafka, Mq, Node, Peer, Redis, Tls};
pub use value::{AutoCompaction, InitialMember, LogFormat, PeerTransport, parse_bind, parse_bytes, parse_name};
