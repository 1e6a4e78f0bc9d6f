//! The rollback, the rows and the log format of plain stores.

use std::collections::HashMap;

use bytes::Bytes;

use super::*;
use crate::codec::{Json, Protobuf, Raw};
use crate::format::command::{Body, CommandError};
use crate::format::snapshot::ROW_BYTES_MAX;
use crate::random::Rng;
use crate::store::{Operation as _, conformance};

/// Each write sets, removes or overwrites one of eight keys. Some fail after that.
struct Numbers;

impl PlainStore for Numbers {
    type Op = Vec<u8>;
    type Codec = Raw;
    type Query = Vec<u8>;
    type Reply = Vec<Bytes>;
    type Error = BoxError;

    fn apply(rows: &mut Rows, op: Vec<u8>) -> Result<Vec<Bytes>, BoxError> {
        let number = op[0];
        let key = vec![number % 2, number % 8];
        let previous = if number % 3 == 1 { rows.remove(key) } else { rows.insert(key, op)? };
        if number % 7 == 6 { Err("unlucky".into()) } else { Ok(Vec::from_iter(previous)) }
    }

    fn read(rows: &Rows, prefix: Vec<u8>) -> Result<Vec<Bytes>, BoxError> {
        Ok(rows.scan(prefix).map(|(_, value)| value.clone()).collect())
    }
}

/// A store that only has an encoding.
struct Floats<C>(std::marker::PhantomData<C>);

impl<C: Codec<f64>> PlainStore for Floats<C> {
    type Op = f64;
    type Codec = C;
    type Query = ();
    type Reply = ();
    type Error = RowError;

    fn apply(_: &mut Rows, _: f64) -> Result<(), RowError> {
        Ok(())
    }

    fn read(_: &Rows, (): ()) -> Result<(), RowError> {
        Ok(())
    }
}

#[test]
fn a_plain_store_conforms_even_if_apply_fails_halfway() {
    let writes = |rng: &mut Rng| {
        let count = rng.draw() % 3;
        Vec::from_iter((0..count).map(|_| PlainWrite::<Numbers>::new(&vec![(rng.draw() % 30) as u8]).unwrap()))
    };
    let draw = |rng: &mut Rng| PlainOp { success: writes(rng), failure: writes(rng) };
    conformance::run::<Plain<Numbers>>(draw, &[vec![], vec![0], vec![1]]);
}

#[test]
fn a_single_protobuf_write_has_its_released_bytes() {
    let op = PlainOp::from(PlainWrite::<Floats<Protobuf>>::new(&1.5).unwrap());
    let released = Body::default().nested(|body| body.put_field(1_000, &1.5_f64));
    assert_eq!(Body::default().nested(|body| op.encode(body)), released);
}

#[test]
fn a_write_that_does_not_decode_is_neither_proposed_nor_skipped() {
    assert!(PlainWrite::<Floats<Json>>::new(&f64::NAN).is_err());
    let logged = PlainOp::<Floats<Json>>::decode(1_000, "null".into(), &mut Vec::new().into_iter());
    assert_eq!(logged, Err(CommandError::Unknown { op: 1_000 }));
}

#[test]
fn a_scan_ends_with_its_prefix() {
    let mut rows = Rows::default();
    for key in ["a", "b", "bc", "c"] {
        rows.insert(key, "").unwrap();
    }
    assert_eq!(Vec::from_iter(rows.scan("b").map(|(key, _)| key.clone())), ["b", "bc"]);
    assert_eq!(Vec::from_iter(rows.scan_from("bc").map(|(key, _)| key.clone())), ["bc", "c"]);
}

#[test]
fn a_row_that_no_snapshot_can_carry_is_rejected() {
    let mut rows = Rows::default();
    rows.insert("key", "small").unwrap();
    assert_eq!(rows.insert("key", vec![0; ROW_BYTES_MAX + 1]), Err(RowError::TooLarge));
    assert_eq!(rows.get("key").unwrap(), "small");
}

#[test]
fn a_typed_row_can_be_read_back_and_has_the_same_bytes_everywhere() {
    let mut rows = Rows::default();
    for key in ["a", "b"] {
        let map: HashMap<u32, u32> = (0..50).map(|number| (number, number)).collect();
        rows.insert_json(key, &map).unwrap();
        assert_eq!(rows.get_json(key), Ok(Some(map)));
    }
    assert_eq!(rows.get("a"), rows.get("b"));
    assert!(matches!(rows.insert_json("a", &f64::NAN), Err(RowError::Encode { .. })));
    assert!(matches!(rows.scan_json::<u32>("a").next(), Some(Err(RowError::Decode { .. }))));
}
