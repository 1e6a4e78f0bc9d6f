//! What the admin port serves, apart from the console: the admin API, the health checks and the metrics.
//!
//! `run::assembly` merges these routes with the console's, and binds the port.

pub(crate) mod api;
pub(crate) mod metrics;
pub(crate) mod pages;
