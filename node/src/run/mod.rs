//! Runs members: one with [`start`], or a whole cluster with [`dev`]. [`assembly`] puts each of them together.

mod assembly;
pub(crate) mod dev;
pub(crate) mod dev_dirs;
mod dev_examples;
mod logs;
mod open_files;
mod phases;
mod settings;
mod standby;
pub(crate) mod start;

#[cfg(feature = "testing")]
pub(crate) use assembly::assemble;
