//! Users, roles and what they allow. `users` replicates this table and exports these types.

mod records;
pub(crate) mod rights;
mod rows;
mod table;

pub use self::records::{Op, Password, Permission, Principal, ROOT, Role, Scram, Token, User};
pub use self::rights::{Access, Names, Resource};
pub use self::rows::TABLE;
pub(crate) use self::table::RowKey;
pub use self::table::{Account, Accounts};
