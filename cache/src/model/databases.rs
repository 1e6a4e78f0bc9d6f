//! The numbers of the databases: the 16 of clients, and two that they cannot see.
//!
//! Those two keep Redis' functions, and the receipts of scripts and of forwarded writes.

/// Databases are numbered from 0 to 15.
pub const DATABASES: u8 = 16;
/// The hidden database with the functions.
pub(crate) const CATALOG_DB: u8 = DATABASES;
/// The key in [`CATALOG_DB`] that holds the function libraries.
pub(crate) const CATALOG_KEY: &[u8] = b"functions";
/// The hidden database with the outcome of each connection's last script, and of each member's last forwarded writes.
pub(crate) const RECEIPTS_DB: u8 = DATABASES + 1;
/// The clients' databases and the two above.
pub(crate) const TABLES: u8 = DATABASES + 2;
