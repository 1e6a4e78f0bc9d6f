//! What the other crates of Triune and the macros of this one need. It is not a stable API.

pub mod process;

pub use serde;
