//! The numbers of the databases: the 16 of clients, and three that they cannot see.
//!
//! Those keep Redis' functions, and the receipts of scripts and of forwarded writes.

/// Databases are numbered from 0 to 15.
pub const DATABASES: u8 = 16;
/// The hidden database with the functions.
pub(crate) const CATALOG_DB: u8 = DATABASES;
/// The key in [`CATALOG_DB`] that holds the function libraries.
pub(crate) const CATALOG_KEY: &[u8] = b"functions";
/// The hidden database with the outcome of each connection's last script.
pub(crate) const RECEIPTS_DB: u8 = DATABASES + 1;
/// The hidden database with the receipts of forwarded writes. They have a memory budget of their own.
pub(crate) const FORWARDED_DB: u8 = DATABASES + 2;
/// The clients' databases and the three above.
pub(crate) const TABLES: u8 = DATABASES + 3;
