//! Configuration, read once at startup. Flags override `TRIUNE_*` variables, which override the TOML file.
//!
//! [`Layers`] holds the text that the operator wrote and where. [`Resolved`] holds the typed, validated values and is all
//! that the rest of the program sees.
//!
//! A setting is one row of a [`triune_member::settings!`] in the crate that uses it. The binary's own are in
//! `sections.rs`, and [`keys`] lists them all.

mod archive;
mod dev_certificates;
mod error;
pub(crate) mod keys;
mod layers;
mod listener;
mod memory;
mod obsolete;
mod origin;
mod resolve;
mod sections;
mod sources;
#[cfg(test)]
mod tests;
pub(crate) mod variables;
mod warnings;

pub(crate) use archive::ArchiveUrl;
pub(crate) use dev_certificates::DevCertificates;
pub(crate) use error::ConfigError;
pub(crate) use layers::Layers;
pub(crate) use listener::{Api, Listener, Port, connectable, parse_bind};
pub(crate) use obsolete::Obsolete;
pub(crate) use origin::Origin;
pub(crate) use resolve::{Dev, Resolved, Setting, check_distinct};
pub(crate) use sections::{
    InitialMember, LogFormat, PeerTransport, log_level as parse_log_level, parse_members, parse_name,
};
pub(crate) use sources::{SourceHistory, SourceUrl, SourceUrls};
pub(crate) use warnings::memory_warnings;
