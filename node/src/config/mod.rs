//! Configuration, read once at startup. Flags override `TRIUNE_*` variables, which override the TOML file.
//!
//! [`Layers`] holds the text that the operator wrote and where. [`Resolved`] holds the typed, validated values and is all
//! that the rest of the program sees. An application fills the layers through [`Config`].
//!
//! A setting is one row of a [`triune_member::settings!`] in the crate that uses it. The binary's own are in
//! `sections.rs`, and [`keys`] lists them all.

mod archive;
#[cfg(feature = "cli")]
mod dev_certificates;
mod embedded;
mod error;
pub(crate) mod keys;
mod layers;
mod listener;
mod memory;
mod name;
mod normal_form;
mod origin;
mod resolve;
mod sections;
mod shared;
mod sources;
mod start_files;
#[cfg(test)]
mod tests;
#[cfg(feature = "cli")]
pub(crate) mod variables;
mod warnings;

pub(crate) use archive::ArchiveUrl;
pub use embedded::Config;
pub(crate) use listener::{Api, Listener, connectable};
pub(crate) use resolve::Resolved;
pub(crate) use sections::{PeerTransport, parse_name};
pub(crate) use shared::{console_addr, for_console};
pub(crate) use sources::{SourceHistory, SourceUrl, SourceUrls};
pub(crate) use warnings::memory_warnings;

#[cfg(feature = "cli")]
pub(crate) use self::{
    dev_certificates::DevCertificates,
    error::ConfigError,
    layers::Layers,
    origin::Origin,
    resolve::{Dev, Setting, check_distinct},
    sections::{InitialMember, LogFormat, log_level as parse_log_level, parse_members},
};
