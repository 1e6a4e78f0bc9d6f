//! The fill tokens of a keyspace. `model/fill.rs` explains what a token is.
//!
//! No command lists or copies tokens. They change only with a log entry, and are in the replica's rows and its digest.
//!
//! 1. Every change passes `Accounting::set_fill`, which saves it, or undoes it after a speculation.
//! 2. A key with a token has no entry, not even an expired one. The removal of that would revoke the token.
//! 3. A token is revoked as soon as a write to its key could bypass this keyspace: when its slot leaves,
//!    and when the log has lost entries.
//! 4. A token is 64 random bits. A counter would repeat in another group, and after a restore.

use super::Keyspace;
use super::side_table::SideTable;
use crate::model::databases::TABLES;
use crate::model::fill::{FillGrant, FillLease, FillToken, Fills};
use crate::model::hash::Hasher;

/// The tokens of all databases.
#[derive(Debug)]
pub(super) struct FillTable {
    pub(super) grants: SideTable<FillGrant>,
    bytes_max: usize,
}

/// What the running command may do with tokens.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum FillMode {
    /// A miss gets a token.
    Grant,
    /// The command runs on one replica only, so it must not take a token.
    ReadOnly,
    /// A command in the mode `ReadOnly` would have got a token. Its reply is void, and its batch must be logged.
    NeedsLog,
}

impl FillTable {
    /// Returns what a miss would get. A new token is made from `random`.
    pub(super) fn offer(&self, db: u8, key: &[u8], random: u64, now_ms: u64) -> FillLease {
        // The hash keeps a client from computing the entry's other random numbers from its token.
        let token = FillToken(Hasher(0).long(&random.to_le_bytes()));
        self.grants.database(db).offer(key, token, now_ms, self.bytes_max.saturating_sub(self.grants.bytes()))
    }
}

impl Default for FillTable {
    fn default() -> Self {
        Self { grants: SideTable::default(), bytes_max: Fills::BYTES_DEFAULT }
    }
}

impl Keyspace {
    /// Returns the key's token, which may have expired.
    pub(crate) fn fill(&self, db: u8, key: &[u8]) -> Option<FillGrant> {
        self.accounting.fills.grants.database(db).get(key)
    }

    pub(crate) const fn fill_bytes(&self) -> usize {
        self.accounting.fills.grants.bytes()
    }

    pub(crate) const fn fill_bytes_max(&self) -> usize {
        self.accounting.fills.bytes_max
    }

    pub(crate) const fn set_fill_bytes_max(&mut self, bytes_max: usize) {
        self.accounting.fills.bytes_max = bytes_max;
    }

    pub(crate) fn revoke_fill(&mut self, db: u8, key: &[u8]) {
        self.accounting.set_fill(db, key, None);
    }

    pub(crate) fn revoke_all_fills(&mut self) {
        self.revoke_fills_if(|_, _, _| true);
    }

    /// Revokes the tokens whose database and key pass the test. O(tokens).
    pub(crate) fn revoke_fills_if(&mut self, test: fn(&Self, u8, &[u8]) -> bool) {
        for db in 0..TABLES {
            let keys = self.accounting.fills.grants.database(db).keys();
            let revoked: Vec<_> = keys.filter(|key| test(self, db, key)).cloned().collect();
            for key in revoked {
                self.revoke_fill(db, &key);
            }
        }
    }

    /// Removes up to `count` expired tokens, so that the clients that wait for their keys take over.
    pub(super) fn expire_fills(&mut self, now_ms: u64, count: usize) {
        for _ in 0..count {
            let expired = self.accounting.fills.grants.earliest().filter(|(until_ms, ..)| *until_ms <= now_ms);
            let Some((_, db, key)) = expired else { return };
            let key = key.clone();
            self.revoke_fill(db, &key);
        }
    }
}
