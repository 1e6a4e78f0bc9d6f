//! Users, roles and their permissions. [`UserStore`](crate::system::UserStore) replicates them.
//!
//! `records` has what is stored and logged, `table` the rules for changing it, `permissions` the access checks, and
//! `rows` the layout on disk.

mod permissions;
mod records;
mod rows;
mod table;
#[cfg(test)]
mod tests;

pub use self::permissions::{Access, Names, Resource};
pub use self::records::{
    BUILT_IN_ROLES, Claims, Op, Password, Permission, Principal, ROOT, Role, SUBJECT_PREFIX, Scram, Token, User,
};
pub use self::rows::TABLE;
pub(crate) use self::table::RowKey;
pub use self::table::{Account, Accounts};
