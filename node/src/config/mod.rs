//! Configuration, read once at startup. Flags override `TRIUNE_*` variables, which override the TOML file.
//!
//! [`Layers`] holds the text that the operator wrote and where. [`Resolved`] holds the typed, validated values and is all
//! that the rest of the program sees.
//!
//! A setting is one row of a [`triune_member::settings!`] in the crate that uses it. The binary's own are in
//! `sections.rs`, and [`keys`] lists them all.

mod error;
pub mod keys;
mod layers;
mod listener;
mod origin;
mod resolve;
mod sections;
#[cfg(feature = "all-stores")]
mod sources;
#[cfg(test)]
mod tests;
mod throwaway;
pub(crate) mod variables;

pub use error::{ConfigError, InitialClusterProblem};
pub use layers::{Layers, Written};
pub use listener::{Api, Listener, Port, connectable, parse_bind};
pub use origin::Origin;
#[cfg(feature = "kv")]
pub(crate) use resolve::check_distinct;
pub use resolve::{Dev, Resolved, Setting};
pub use sections::{Auth, InitialMember, LogFormat, Node, Peer, PeerTransport, Tls, parse_members, parse_name};
#[cfg(feature = "all-stores")]
pub use sources::{SourceUrl, SourceUrls};
pub(crate) use throwaway::Throwaway;
