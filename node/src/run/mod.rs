//! Runs members: within an application as a [`node`], one with `triune start`, or a whole cluster with `triune dev`.
//!
//! All three open and run a member through [`node`], and [`assembly`] puts it together.

pub(crate) mod assembly;
#[cfg(feature = "cli")]
pub(crate) mod dev;
#[cfg(feature = "cli")]
pub(crate) mod dev_command;
#[cfg(feature = "cli")]
pub(crate) mod dev_dirs;
#[cfg(feature = "cli")]
mod dev_examples;
mod dev_marker;
#[cfg(feature = "cli")]
pub(crate) mod dev_throwaway;
#[cfg(feature = "cli")]
mod dev_variables;
#[cfg(feature = "cli")]
mod logs;
pub(crate) mod node;
mod open_files;
#[cfg(feature = "cli")]
mod phases;
mod settings;
mod standby;
#[cfg(feature = "cli")]
pub(crate) mod start;
