//! MariaDB 10.6 or later as a source of transactions.
//!
//! MariaDB has no deferred triggers, so the unit is one call of `triune.apply` with a list of commands, and the order
//! is that of the calls. [`MIGRATION`] installs that procedure, and [`MariadbOutbox`] reads what it records.
//!
//! The migration does not run on MySQL.

mod commands;
mod connector;
mod outbox;

pub use connector::Connector;
pub use outbox::{MIGRATION, MariadbOutbox};
