//! The parts below the server, for tests, fuzzers and simulators (feature `testing`). They can change in any release.
//!
//! [`Durable`] is one replica of the durable class, without a member or a log around it.

#[cfg(feature = "replicated")]
pub use crate::api::hosting;
pub use crate::model::error::FormatError;
pub use crate::model::keyspace::{DeadRows, Garbage};
pub use crate::store::durable::{Checkpoint, Durable, Loader, Run, Scan, Stamp};
pub use crate::store::txn::Commit;
