//! The users and roles as rows of group 0's state file.
//!
//! | key | value |
//! |---|---|
//! | `s` | the settings: whether authentication is on, and the table's revision and seed |
//! | `u<name>` | a [`User`] |
//! | `r<name>` | a [`Role`] |

use std::ops::Bound::Unbounded;

use bytes::Bytes;
use prost::{DecodeError, Message};
use triune_storage::{StoreBatch, StoreView, Table};

use super::records::{Role, User};
use super::table::{Accounts, RowKey};
use crate::error::StateError;

/// The table of users and roles in group 0's file.
pub const TABLE: Table = Table(32);

#[derive(Message)]
struct Settings {
    #[prost(bool, tag = "1")]
    enabled: bool,
    #[prost(uint64, tag = "2")]
    revision: u64,
    #[prost(fixed64, tag = "3")]
    seed: u64,
}

impl Accounts {
    /// Reads all rows.
    ///
    /// # Errors
    /// The store failed, or a row is corrupt.
    pub fn read(view: &dyn StoreView) -> Result<Self, StateError> {
        let mut settings = Settings::default();
        let mut users = Vec::new();
        let mut roles = Vec::new();
        // Returns whether the key is known.
        let mut add = |key: &[u8], row: &[u8]| -> Result<bool, DecodeError> {
            match key {
                b"s" => settings = Settings::decode(row)?,
                [b'u', ..] => users.push(User::decode(row)?),
                [b'r', ..] => roles.push(Role::decode(row)?),
                _ => return Ok(false),
            }
            Ok(true)
        };
        let mut corrupt = None;
        view.scan(TABLE, (Unbounded, Unbounded), &mut |key, row| {
            if add(key, row) != Ok(true) {
                corrupt = Some(key.to_vec());
            }
            corrupt.is_none()
        })?;
        match corrupt {
            Some(key) => Err(StateError::Corrupt { key }),
            None => Ok(Self::new(settings.enabled, settings.revision, users, roles).with_seed(settings.seed)),
        }
    }

    /// Appends all rows, for a store that has none of them yet.
    pub fn write(&self, batch: &mut StoreBatch) {
        let users = self.users().map(|account| RowKey::User(account.user.name.clone()));
        let roles = self.roles().map(|role| RowKey::Role(role.name.clone()));
        batch.ops.extend(users.chain(roles).chain([RowKey::Settings]).map(|key| self.row(&key)));
    }

    /// Returns the current row for `key`. It has no value if the record was deleted.
    pub(crate) fn row(&self, key: &RowKey) -> (Table, Bytes, Option<Bytes>) {
        let (key, row) = match key {
            RowKey::Settings => (
                "s".into(),
                Some(Settings { enabled: self.enabled, revision: self.revision, seed: self.seed }.encode_to_vec()),
            ),
            RowKey::User(name) => (format!("u{name}"), self.user(name).map(|account| account.user.encode_to_vec())),
            RowKey::Role(name) => (format!("r{name}"), self.role(name).map(Message::encode_to_vec)),
        };
        (TABLE, key.into(), row.map(Bytes::from))
    }
}
