//! The simulator program.

pub mod labels;
pub mod scenario;
pub mod timeline;
