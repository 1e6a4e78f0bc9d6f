//! Batches against another encoder, and against corruption.

use super::*;

fn records() -> [RawRecord; 2] {
    let headers = vec![("h".into(), Some("1".into())), ("h".into(), None)];
    [
        RawRecord { offset: 0, timestamp_ms: 1000, key: Some("k".into()), value: None, headers },
        RawRecord { offset: 1, timestamp_ms: 700, key: None, value: Some("v".into()), headers: vec![] },
    ]
}

fn sample() -> Batch {
    Batch::build(&records(), Some(Sequence { producer_id: 5, epoch: 1, first: 9 }))
}

/// Parses the sample with one field replaced and a matching checksum.
fn parse_with<const N: usize>(at: usize, field: [u8; N]) -> Result<Batch, BatchError> {
    let mut bytes = sample().0.to_vec();
    overwrite(&mut bytes, at, field);
    Batch::parse(Batch::seal(bytes).0)
}

#[test]
fn decompression_stops_when_the_shared_budget_is_used_up() {
    let (plain, compressed) = (sample().0, sample().compress(Compression::Gzip).unwrap().0);
    let mut budget = 2 * (plain.len() - HEADER_BYTES);
    let batches = [&plain, &compressed, &compressed, &compressed, &plain];
    let errors = batches.map(|bytes| Batch::parse_within(bytes.clone(), &mut budget).err());
    assert_eq!(errors, [None, None, None, Some(BatchError::RequestInflatesTooFar), None]);

    let (cut, mut budget) = (Batch::seal(compressed[..compressed.len() - 1].to_vec()), 1000);
    assert!(Batch::parse_within(cut.0, &mut budget).is_err() && budget == 0);
}

#[test]
fn the_encoding_matches_kafka_python() {
    let hex: String = sample().0.iter().map(|byte| format!("{byte:02x}")).collect();
    let expected = "00000000000000000000004900000000020209c90f00000000000100000000000003e800000000000003e8\
                    0000000000000005000100000009000000021c000000026b0104026802310268011000d7040201027600";
    assert_eq!(hex, expected);
    assert_eq!(Batch::parse(sample().0).unwrap().records().unwrap(), records());
}

#[test]
fn stamping_keeps_the_checksum_valid() {
    let mut stamped = Vec::new();
    sample().view().stamp(40, &mut stamped);
    let batch = Batch::parse(stamped.into()).unwrap();
    assert_eq!((batch.base_offset(), batch.records().unwrap()[1].offset, batch.end_offset()), (40, 41, 42));
}

#[test]
fn truncated_corrupt_and_repeated_batches_are_rejected() {
    let bytes = sample().0;
    for at in 1..bytes.len() {
        assert_eq!(Batch::parse(bytes.slice(..at)), Err(BatchError::Corrupt), "cut at {at}");
    }
    for at in MAGIC..bytes.len() {
        let mut corrupt = bytes.to_vec();
        corrupt[at] ^= 4;
        assert_eq!(Batch::parse(corrupt.into()), Err(BatchError::Corrupt), "flipped at {at}");
    }
    assert!(matches!(Batch::parse(bytes.repeat(2).into()), Err(BatchError::Invalid(_))));
}

#[test]
fn a_valid_checksum_does_not_excuse_invalid_fields() {
    let results = [
        parse_with(MAGIC, [1]),
        parse_with(ATTRIBUTES, [0, 5]),
        parse_with(ATTRIBUTES, CONTROL.to_be_bytes()),
        Batch::parse(Batch::build_transactional(&records(), Sequence { producer_id: -1, epoch: 0, first: 0 }).0),
        parse_with(COUNT, 3_i32.to_be_bytes()),
        parse_with(BASE_SEQUENCE, (-1_i32).to_be_bytes()),
        parse_with(HEADER_BYTES, [0x7e]),
        parse_with(HEADER_BYTES + 3, [2]),
    ];
    for (case, result) in results.iter().enumerate() {
        assert!(matches!(result, Err(BatchError::Invalid(_))), "case {case}: {result:?}");
    }
}

#[test]
fn framings_that_the_java_client_cannot_read_are_rejected_but_stay_readable() {
    use lz4_flex::frame::{BlockMode, FrameInfo};
    let plain = Batch::build(&[RawRecord::new("x".repeat(30))], None);
    let (header, records) = plain.0.split_at(HEADER_BYTES);
    let mut linked = Vec::new();
    compression::write_lz4(FrameInfo::new().block_mode(BlockMode::Linked), records, &mut linked);
    let lz4_ending_with = |literals: u8| {
        let last = &records[records.len() - usize::from(literals)..];
        let block = [&[0x7f], &records[..7], &[1, 0, 11 - literals, literals << 4], last].concat();
        [&b"\x04\x22\x4d\x18\x60\x40\x82"[..], &(block.len() as u32).to_le_bytes(), &block, &[0; 4]].concat()
    };
    let snappy_of_version = |version: u8| {
        let block = snap::raw::Encoder::new().compress_vec(records).unwrap();
        [&b"\x82SNAPPY\0"[..], &[0, 0, 0, version, 0, 0, 0, 1, 0, 0, 0, block.len() as u8], &block].concat()
    };
    let cases = [
        (Compression::Lz4, linked, false),
        (Compression::Lz4, lz4_ending_with(4), false),
        (Compression::Lz4, lz4_ending_with(5), true),
        (Compression::Snappy, snappy_of_version(0), false),
        (Compression::Snappy, snappy_of_version(1), true),
    ];
    for (case, (codec, compressed, is_valid)) in cases.into_iter().enumerate() {
        let mut bytes = [header, &compressed].concat();
        overwrite(&mut bytes, ATTRIBUTES, [0, codec as u8]);
        let stored = Batch::seal(bytes);
        assert_eq!(stored.records(), plain.records(), "case {case}");
        assert_eq!(Batch::parse(stored.0).is_ok(), is_valid, "case {case}");
    }
}

#[test]
fn a_wrong_max_timestamp_is_corrected() {
    assert_eq!(parse_with(MAX_TIMESTAMP, [0xff; 8]), Ok(sample()));
}

#[test]
fn compressed_records_are_validated_like_others() {
    let (plain, codec) = (sample(), Compression::Lz4);
    let batch = plain.compress(codec).unwrap();
    assert_eq!((batch.compression(), batch.records().unwrap()), (codec, records().into()));
    let one_missing = plain.view().with_records(plain.view().records().next().unwrap().unwrap().encoded, 2, codec);
    for result in [Batch::parse(one_missing.0), parse_with(ATTRIBUTES, [0, 4])] {
        assert!(matches!(result, Err(BatchError::Invalid(_))), "{result:?}");
    }
    let mut forged = batch.0.to_vec();
    overwrite(&mut forged, LEADER_EPOCH, ALL_KEYS);
    overwrite(&mut forged, MAX_TIMESTAMP, [0xff; 8]);
    assert!(!batch.view().has_keys() && Batch::parse(Batch::seal(forged).0) == Ok(batch));
}

#[test]
fn a_producer_cannot_choose_the_type_of_the_timestamps() {
    assert_eq!(parse_with(ATTRIBUTES, LOG_APPEND_TIME.to_be_bytes()), Ok(sample()));
}
