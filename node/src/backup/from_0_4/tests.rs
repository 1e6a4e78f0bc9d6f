//! The rows that the fixtures lack, and the backups that cannot be converted. `tests/operations/test_released_data.py`
//! restores the fixtures.

use std::io::Cursor;

use ring::digest::{SHA256, digest};

use super::*;

/// A table, a key and a value.
type OldRow<'a> = (u8, &'a [u8], &'a [u8]);

const MARK: OldRow<'_> = (4, b"mark", b"\x08\x1f");

/// Builds a backup with these rows in group 0 and in one data group.
fn file(group_count: u32, groups: [&[OldRow<'_>]; 2]) -> Cursor<Vec<u8>> {
    let mut body = Vec::new();
    for rows in groups {
        let mut snapshot = b"TRIUNES1".to_vec();
        for (table, key, value) in rows {
            let [key_bytes, value_bytes] = [key, value].map(|it| (it.len() as u32).to_le_bytes());
            snapshot.extend([&[*table][..], &key_bytes, &value_bytes, key, value].concat());
        }
        snapshot.extend([0; 13]);
        body.extend([&snapshot[..], &(snapshot.len() as u64).to_le_bytes()].concat());
    }
    let length = ((HEADER_BYTES + body.len() + TRAILER_BYTES) as u64).to_le_bytes();
    let file =
        [&b"TRIUNEB5"[..], &length, &[0; 24], &group_count.to_le_bytes(), &[1, 0, 0, 0], &[0; 8], &body].concat();
    Cursor::new([&file, digest(&SHA256, &file).as_ref()].concat())
}

fn converted(rows: &[OldRow<'_>]) -> Vec<(u8, Bytes)> {
    let mut file = file(1, [rows, &[]]);
    let mut found = Vec::new();
    let mut keep = |(table, _, value): Row| {
        found.push((table.0, value.unwrap()));
        Ok(())
    };
    Backup::verify(&mut file).unwrap().read_rows(&mut file, GroupId(0), &mut keep).unwrap();
    found
}

#[test]
fn what_cannot_be_converted_is_rejected_with_the_step_for_the_old_build() {
    for (mut file, step) in [
        (file(2, [&[MARK], &[MARK]]), "--groups"),
        (file(1, [&[(4, b"mark", b"\x08\x1e")], &[]]), "triune upgrade finish"),
        (file(1, [&[MARK], &[MARK, (8, b"\x02\x01key", b"")]]), "triune slots gather"),
        (file(1, [&[MARK, (9, &[0; 8], b"")], &[]]), "stop the clients"),
        (file(1, [&[MARK], &[(200, b"key", b"")]]), "group 0"),
        (file(1, [&[MARK, (50, b"key", b"")], &[]]), "own engine"),
    ] {
        let error = Backup::verify(&mut file).unwrap_err().to_string();
        assert!(error.contains("nothing was changed") && error.contains(step), "{error}");
    }
}

#[test]
fn producers_are_ranked_by_their_last_use_unless_they_are_in_a_transaction() {
    let rows = converted(&[
        (19, b"late", b"\x18\x09"),
        (19, b"old", b"\x18\x02"),
        (19, b"open", b"\x18\x01"),
        (19, b"rejected", b"\x18\x01\x20\x00"),
        (26, b"open", b""),
    ]);
    let producers = rows.into_iter().filter(|(table, _)| *table == 19);
    let ranks = Vec::from_iter(producers.map(|(_, value)| fields::Fields::decode(value).unwrap().number(4)));
    assert!(matches!(ranks[..], [Some(late), Some(old), None] if old < late), "{ranks:?}");
}

#[test]
fn a_message_that_opens_a_data_group_gets_the_new_layout() {
    let row = |layout: &[u8]| [b"\x1a\x11\0\x09\x01\0\0\0\x02", layout, &[7; 8]].concat();
    assert_eq!(converted(&[(28, &[0; 12], &row(b"\x20\x03"))]), [(28, row(b"\x10\x03").into())]);
}

#[test]
fn a_truncated_or_changed_file_is_rejected() {
    let whole = file(1, [&[MARK], &[MARK]]).into_inner();
    for at in 8..whole.len() {
        let mut changed = whole.clone();
        changed[at] ^= 1;
        assert!(Backup::verify(&mut Cursor::new(changed)).is_err());
        assert!(Backup::verify(&mut Cursor::new(&whole[..at])).is_err());
    }
}
