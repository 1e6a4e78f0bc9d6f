//! Backup files and etcd snapshots, through every step of a restore.

use std::sync::Arc;

use triune_kv::internal::mvcc::{CompactOp, LeaseGrantOp, PutOp};
use triune_kv::internal::store::TABLES;
use triune_kv::testing::{Store, StoreLimits};
use triune_member::users::{Accounts, Password, Permission, Role, User};
use triune_node::testing::backup;
use triune_storage::{Index, MemStore, OrderedStore as _};

use super::PAYLOAD;
use super::cap::Cap;

/// The input is a file without its trailer.
pub(super) fn file(input: &[u8]) -> bool {
    let file = backup::with_checksums(input.to_vec());
    Cap::RESTORE.check(input.len(), || backup::restore(&file)).is_ok()
}

pub(super) fn seeds() -> Vec<Vec<u8>> {
    let store = Arc::new(MemStore::new());
    let mut kv = Store::open(store.clone(), TABLES, StoreLimits::default()).unwrap();
    kv.apply_lease_grant(Index(1), &LeaseGrantOp { ttl_s: 5, id: 1 }).unwrap();
    for key in ["a", "b", "a", "c", "d"] {
        kv.apply_put(Index(1), &PutOp { key: key.into(), value: PAYLOAD.into(), lease: 1, ..PutOp::default() })
            .unwrap();
    }
    kv.apply_compact(Index(1), &CompactOp { revision: 3, ..CompactOp::default() }).unwrap();
    let mut rows = kv.take_flush().unwrap().batch;
    // The shape of a bcrypt hash: cost 4, and 53 characters of salt and digest.
    let passwords = vec![Password { bcrypt: format!("$2a$04${}", ".".repeat(53)), ..Password::default() }];
    let user = User { name: "u".into(), passwords, roles: vec!["r".into()], ..User::default() };
    let permissions = ["a", ".triune/mq/t"].map(|key| Permission { key: key.into(), ..Permission::default() }).into();
    Accounts::new(false, 1, vec![user], vec![Role { name: "r".into(), permissions }]).write(&mut rows);
    store.commit(rows).unwrap();
    // Removes everything about the old cluster from the rows.
    backup::detach(&*store).unwrap();
    backup::bodies(&*store.view().unwrap()).unwrap().into()
}
