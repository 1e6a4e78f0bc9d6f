//! Users, roles and what they allow, as plain data. The module `users` replicates this table, and exports these types.
//!
//! `records` has what is stored and logged, `table` the rules for changing it, `permissions` the check of a permission, and
//! `rows` the layout on disk. It is apart from `users` so that `store` can name an [`Account`] without a circular import.

pub(crate) mod permissions;
mod records;
mod rows;
mod table;

pub use self::permissions::{Access, Names, Resource};
pub use self::records::{Claims, Op, Password, Permission, Principal, ROOT, Role, SUBJECT_PREFIX, Scram, Token, User};
pub use self::rows::TABLE;
pub(crate) use self::table::RowKey;
pub use self::table::{Account, Accounts};
