//! The multi-version store against a model, etcd's fine points and the watch guarantees.
//!
//! The files share one binary, so that their common code is compiled and linked once.

#[allow(clippy::unwrap_used, clippy::indexing_slicing, unreachable_pub, reason = "tests")]
mod common;
mod fine_points;
mod model;
mod watch;
