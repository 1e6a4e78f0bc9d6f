//! The admin port, and the metrics of all stores.

#[cfg(feature = "all-stores")]
pub(crate) mod api;
pub(crate) mod metrics;
pub(crate) mod pages;
