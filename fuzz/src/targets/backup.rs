//! Backup files and etcd snapshots, through every step of a restore.

use std::io::{Cursor, Write as _};
use std::sync::Arc;

use triune_kv::mvcc::{CompactOp, LeaseGrantOp, PutOp, Store, StoreLimits};
use triune_kv::store::TABLES;
use triune_member::StoredState;
use triune_member::users::{Accounts, Password, Permission, Role, User};
use triune_node::backup::{ChecksumWriter, Error, Verified, bbolt, etcd, native, restore};
use triune_node::stores::list;
use triune_storage::{Index, MemStore, OrderedStore as _};
use triune_transport::{ClusterId, GroupId};

use super::PAYLOAD;
use super::cap::Cap;

/// The input is a file without its trailer.
pub(super) fn file(input: &[u8]) -> bool {
    let (mut file, stores) = (Cursor::new(with_checksums(input.to_vec())), list());
    let restore = || -> Result<StoredState, Error> {
        let store = Arc::new(MemStore::new());
        Verified::check(&mut file)?.import(&mut file, GroupId(0), &*store)?;
        restore::detach(GroupId(0), &*store, 0)?;
        Ok(StoredState::read(&stores, GroupId(0), store)?)
    };
    Cap::RESTORE.check(input.len(), restore).is_ok()
}

fn with_checksums(mut body: Vec<u8>) -> Vec<u8> {
    if !body.starts_with(b"TRIUNE") {
        for meta in body.chunks_exact_mut(bbolt::PAGE_BYTES_MIN as usize).take(2) {
            let checksum = bbolt::fnv1a(&meta[16..72]);
            meta[72..80].copy_from_slice(&checksum.to_le_bytes());
        }
    }
    let mut file = Vec::new();
    let mut writer = ChecksumWriter::new(&mut file);
    writer.write_all(&body).and_then(|()| writer.finish()).unwrap();
    file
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
    let passwords = vec![Password { bcrypt: format!("$2a$04${}", ".".repeat(53)), ..Password::default() }];
    let user = User { name: "u".into(), passwords, roles: vec!["r".into()], ..User::default() };
    let permissions = ["a", ".triune/mq/t"].map(|key| Permission { key: key.into(), ..Permission::default() }).into();
    Accounts::new(false, 1, vec![user], vec![Role { name: "r".into(), permissions }]).write(&mut rows);
    store.commit(rows).unwrap();
    restore::detach(GroupId(0), &*store, 0).unwrap();

    let (view, mut seeds) = (&*store.view().unwrap(), vec![Vec::new(); 3]);
    let header =
        native::Header { file_bytes: 0, cluster: ClusterId(1), index: 1, revision: 6, groups: 1, data_groups: 0 };
    native::write(&header, [view], &mut seeds[0]).unwrap();
    native::write(&native::Header { groups: 2, ..header }, [view; 2], &mut seeds[1]).unwrap();
    etcd::write(etcd::measure(view, bbolt::PAGE_BYTES_MIN).unwrap(), view, &mut seeds[2]).unwrap();
    seeds
}
