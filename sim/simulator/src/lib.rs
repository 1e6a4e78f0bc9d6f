//! The simulator program.

pub mod timeline;
