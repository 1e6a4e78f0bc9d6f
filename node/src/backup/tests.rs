//! Both formats in memory. `tests/clients/snapshots.rs` checks etcd's format against etcd itself.

use std::io::Cursor;
use std::sync::Arc;

use bytes::Bytes;
use triune_kv::internal::mvcc::{CompactOp, DeleteRangeOp, PutOp};
use triune_kv::internal::store::TABLES;
use triune_kv::testing::{Store, StoreLimits};
use triune_member::users::{Accounts, User};
use triune_storage::{Index, MemStore, OrderedStore as _};

use super::*;
use crate::testing::backup::{bodies, detach, import, with_checksums};

/// Both kinds of file, of a store at revision 7 whose compaction at 4 is not finished.
fn files() -> [Vec<u8>; 2] {
    let store = Arc::new(MemStore::new());
    let mut kv = Store::open(store.clone(), TABLES, StoreLimits { gc_keys_max: 1, ..<_>::default() }).unwrap();
    for key in ["a", "b", "c", "a", "b", "c"] {
        kv.apply_put(Index(1), &PutOp { key: key.into(), ..PutOp::default() }).unwrap();
    }
    kv.apply_compact(Index(2), &CompactOp { revision: 4, ..CompactOp::default() }).unwrap();
    let mut rows = kv.take_flush().unwrap().batch;
    let user = |name: &str, disabled| User { name: name.into(), disabled, ..User::default() };
    Accounts::new(true, 3, vec![user("root", false), user("former", true)], Vec::new()).write(&mut rows);
    store.commit(rows).unwrap();
    detach(&*store).unwrap();

    let [mut ours, _, theirs] = bodies(&*store.view().unwrap()).unwrap();
    let header = Header { file_bytes: (ours.len() + TRAILER_BYTES) as u64, ..Header::decode(&ours).unwrap() };
    ours[..Header::BYTES].copy_from_slice(&header.encode());
    [ours, theirs].map(with_checksums)
}

#[test]
fn a_file_with_any_byte_changed_missing_or_added_is_rejected() {
    let check = |bytes: &[u8]| Verified::check(&mut Cursor::new(bytes));
    for mut file in files() {
        assert!(check(&file).is_ok() && check(&[&file[..], &[0]].concat()).is_err());
        assert!(matches!(check(&file[..file.len() - 1]), Err(Error::Incomplete { .. })));
        for at in 0..file.len() {
            file[at] ^= 1;
            assert!(check(&file).is_err() && check(&file[..at]).is_err(), "at {at}");
            file[at] ^= 1;
        }
    }
}

#[test]
fn an_unfinished_compaction_is_kept_and_a_disabled_user_does_not_reach_etcd() {
    for (file, users) in files().into_iter().zip([2, 1]) {
        let store = import(&file).unwrap();
        let view = &*store.view().unwrap();
        let mark = kv_metadata(view).unwrap();
        let accounts = Accounts::read(view).unwrap();
        assert_eq!((mark.revision, mark.compacted, mark.gc_revision), (7, 4, -1));
        assert_eq!((accounts.is_enabled(), accounts.users().count()), (true, users));
    }
}

#[test]
fn etcd_gets_a_row_for_each_deleted_key() {
    let store = Arc::new(MemStore::new());
    let mut kv = Store::open(store.clone(), TABLES, StoreLimits::default()).unwrap();
    for key in ["a", "b"] {
        kv.apply_put(Index(1), &PutOp { key: key.into(), ..PutOp::default() }).unwrap();
    }
    kv.apply_delete_range(Index(2), &DeleteRangeOp { key: "a".into(), range_end: "c".into(), prev_kv: false }).unwrap();
    store.commit(kv.take_flush().unwrap().batch).unwrap();

    let view = &*store.view().unwrap();
    let mut file = Cursor::new(Vec::new());
    etcd::write(etcd::measure(view, bbolt::PAGE_BYTES_MIN).unwrap(), view, &mut file).unwrap();
    let (mut reader, buckets) = bbolt::Reader::open(&mut file).unwrap();
    let (_, keys) = buckets.into_iter().find(|(name, _)| name == "key").unwrap();
    let mut rows = Vec::new();
    let mut keep = |key: Bytes, value: Bytes| {
        rows.push([key, value].concat());
        Ok(())
    };
    reader.scan(keys, &mut keep).unwrap();
    assert_eq!(
        rows[2..],
        [b"\0\0\0\0\0\0\0\x04_\0\0\0\0\0\0\0\0t\n\x01a", b"\0\0\0\0\0\0\0\x04_\0\0\0\0\0\0\0\x01t\n\x01b"]
    );
}

#[test]
fn a_backup_of_an_earlier_format_is_rejected_with_advice() {
    let [mut file, _] = files();
    for version in *b"123467" {
        file[Header::MAGIC.len()] = version;
        let error = Verified::check(&mut Cursor::new(&file)).unwrap_err().to_string();
        assert!(error.contains("earlier build") && error.contains("with 0.4.0"), "{error}");
    }
}

fn pairs(count: usize) -> Vec<(Bytes, Bytes)> {
    (0..count).map(|n| (format!("{n:04}").into(), vec![1; n * n % 300].into())).collect()
}

fn write_tree(count: usize) -> Vec<u8> {
    let pass = |mut writer: bbolt::Writer<'_>| {
        pairs(count).iter().for_each(|(key, value)| writer.put(key, value).unwrap());
        writer.end_bucket("b").and_then(|()| writer.finish()).unwrap()
    };
    let (meta, mut file) = (pass(bbolt::Writer::measure(bbolt::PAGE_BYTES_MIN)), Vec::new());
    assert_eq!(pass(bbolt::Writer::new(meta, &mut file).unwrap()).file_bytes(), file.len() as u64);
    file
}

fn read_tree(file: &[u8]) -> Result<Vec<(Bytes, Bytes)>, Error> {
    let (mut file, mut pairs) = (Cursor::new(file), Vec::new());
    let (mut reader, mut buckets) = bbolt::Reader::open(&mut file)?;
    reader.scan(buckets.remove(0).1, &mut |key, value| {
        pairs.push((key, value));
        Ok(())
    })?;
    Ok(pairs)
}

#[test]
fn a_tree_of_any_size_reads_back_and_has_no_branch_with_one_child() {
    for count in 0..200 {
        let file = write_tree(count);
        assert_eq!(read_tree(&file).unwrap(), pairs(count));
        let header = |page: u64| [&page.to_le_bytes()[..], &[1, 0, 1, 0]].concat();
        assert!(file.chunks(128).zip(0..).all(|(bytes, page)| !bytes.starts_with(&header(page))), "{count} keys");
    }
}

#[test]
fn a_branch_that_points_to_itself_is_rejected() {
    for (count, problem) in [(8, "used twice"), (200, "too deep")] {
        let mut file = write_tree(count);
        let root = file.len() - 2 * 128;
        file.copy_within(root..root + 8, root + 24);
        assert!(read_tree(&file).unwrap_err().to_string().contains(problem));
    }
}
