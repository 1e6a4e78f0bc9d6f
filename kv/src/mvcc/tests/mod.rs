//! The multi-version store against a model, etcd's edge cases and the watch guarantees.

#[allow(clippy::unwrap_used, clippy::indexing_slicing, unreachable_pub, reason = "tests")]
mod common;
mod edge_cases;
mod guarantees;
mod model;
mod watch;
