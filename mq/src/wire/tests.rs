//! The codec against frames written out by hand, and against malformed ones.

use bytes::Bytes;

use super::*;

fn frame(version: i16, body: &impl Api) -> Bytes {
    let mut writer = Writer::default();
    writer.request(version, 7, "c", body);
    writer.to_bytes().slice(4..)
}

fn decode(parts: &[&[u8]]) -> Result<Request, DecodeError> {
    Request::decode(parts.concat().into()).map(|(_, request)| request)
}

fn produce(records: Bytes) -> ProduceRequest {
    let partition_data = vec![PartitionProduceData { index: 2, records }];
    ProduceRequest {
        topic_data: vec![TopicProduceData { topic_id: 0, name: "t".into(), partition_data }],
        ..Default::default()
    }
}

const METADATA_V1: &[u8] = b"\0\x03\0\x01\0\0\0\x07\0\x01c";
const METADATA_V9: &[u8] = b"\0\x03\0\x09\0\0\0\x07\0\x01c\0";

#[test]
fn classic_and_flexible_versions_have_the_documented_layout() {
    let topics = Some(vec![MetadataRequestTopic { topic_id: 0, name: Some("t".into()) }]);
    let request = MetadataRequest { topics, ..Default::default() };
    assert_eq!(frame(1, &request), [METADATA_V1, b"\0\0\0\x01\0\x01t"].concat());
    assert_eq!(frame(9, &request), [METADATA_V9, b"\x02\x02t\0\x01\0\0\0"].concat());
    let with_unknown_tag = decode(&[METADATA_V9, b"\x02\x02t\x01\x63\x02xy\x01\0\0\0"]);
    assert_eq!(with_unknown_tag, Ok(Request::Metadata(request)));
}

#[test]
fn only_the_api_versions_response_has_no_tags_in_its_header() {
    let header = |key| RequestHeader { key, version: 4, correlation_id: 7, client_id: Bytes::new() };
    let mut writer = Writer::default();
    writer.response(&header(ApiKey::ApiVersions), &ErrorCode(1));
    writer.response(&header(ApiKey::Heartbeat), &ErrorCode(1));
    assert_eq!(writer.to_bytes(), &b"\0\0\0\x06\0\0\0\x07\0\x01\0\0\0\x07\0\0\0\x07\0\0\x01"[..]);
}

#[test]
fn every_truncation_of_a_request_is_rejected() {
    let request = produce(vec![1; 200].into());
    for version in 3..=ApiKey::Produce.version_by_name() {
        let frame = frame(version, &request);
        assert_eq!(decode(&[&frame]), Ok(Request::Produce(request.clone())));
        (0..frame.len()).for_each(|len| assert_eq!(decode(&[&frame[..len]]), Err(DecodeError::Truncated)));
    }
}

#[test]
fn large_batches_are_not_copied_in_either_direction() {
    let records = Bytes::from(vec![1; 10_000]);
    let mut writer = Writer::default();
    writer.request(9, 7, "c", &produce(records.clone()));
    assert_eq!(writer.slices()[1].as_ptr(), records.as_ptr());

    let wire = writer.to_bytes();
    assert_eq!(wire[..4], (wire.len() as i32 - 4).to_be_bytes());
    let Ok((_, Request::Produce(decoded))) = Request::decode(wire.slice(4..)) else { panic!("not a Produce") };
    assert!(wire.as_ptr_range().contains(&decoded.topic_data[0].partition_data[0].records.as_ptr()));
}

#[test]
fn counts_are_checked_before_memory_is_allocated() {
    assert_eq!(decode(&[METADATA_V1, &i32::MAX.to_be_bytes()]), Err(DecodeError::Truncated));
    // An empty name takes 2 bytes here and more than 32 in memory.
    assert_eq!(decode(&[METADATA_V1, &1000_i32.to_be_bytes(), &[0; 2000]]), Err(DecodeError::TooManyElements));
    let names = b"\0\x04name".repeat(100_001);
    assert_eq!(decode(&[METADATA_V1, &100_001_i32.to_be_bytes(), &names]), Err(DecodeError::TooManyElements));
    assert!(matches!(decode(&[METADATA_V9, &[0xff; 6]]), Err(DecodeError::Malformed(_))));
}
