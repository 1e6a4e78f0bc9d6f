//! The admin port, and the metrics of all stores.

pub(crate) mod metrics;
pub(crate) mod pages;
