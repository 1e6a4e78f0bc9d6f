//! PostgreSQL 13 or later, as a source of transactions and as a participant of atomic commit.
//!
//! | item | feature | does |
//! |---|---|---|
//! | [`Connector`] | | finds the primary and logs in |
//! | `MIGRATION`, `PostgresOutbox` | `source` | the SQL functions that applications call, and their reader |
//! | `PostgresResource` | `driver` | runs branches of any protocol with `PREPARE TRANSACTION` |
//!
//! Nothing here keeps named statements or other state in a session, so a pooler in transaction mode can be in between.

mod connector;
mod libpq;
#[cfg(feature = "source")]
mod outbox;
#[cfg(feature = "source")]
mod parts;
mod passfile;
#[cfg(feature = "driver")]
mod resource;
#[cfg(feature = "source")]
mod settling;
mod tls;

pub use connector::{Connector, Error, Session};
#[cfg(feature = "source")]
pub use outbox::{MIGRATION, PostgresOutbox};
#[cfg(feature = "driver")]
pub use resource::PostgresResource;
