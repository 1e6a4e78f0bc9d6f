//! The etcd port: every request type with its validation, the JSON gateway, and the `:authority` rewriter.

use bytes::Bytes;
use prost::Message;
use triune_kv::pb::{etcdserverpb as pb, health, v3electionpb, v3lockpb};
use triune_kv::testing::fuzz::{self, rewrite_authority};
use triune_kv::testing::{RequestLimits, check_delete_range, check_put, check_range, check_txn};

use super::cap::Cap;
use super::{PAYLOAD, select, with_selector};

type Decoder = fn(Bytes) -> bool;

/// Indexed by the selector.
const REQUESTS: &[(Cap, Decoder)] = &[
    (Cap::REPEATED, |body| pb::TxnRequest::decode(body).is_ok_and(is_valid_txn)),
    (Cap::BINARY, |body| pb::RangeRequest::decode(body).is_ok_and(|op| check_range(&op).is_ok())),
    (Cap::BINARY, |body| pb::PutRequest::decode(body).is_ok_and(|op| check_put(&op).is_ok())),
    (Cap::BINARY, |body| pb::DeleteRangeRequest::decode(body).is_ok_and(|op| check_delete_range(&op).is_ok())),
    (Cap::BINARY, |body| str::from_utf8(&body).is_ok_and(fuzz::timeout)),
    (Cap::REPEATED, decodes::<pb::MemberAddRequest>),
    (Cap::REPEATED, decodes::<pb::MemberUpdateRequest>),
    (Cap::BINARY, decodes::<pb::CompactionRequest>),
    (Cap::BINARY, decodes::<pb::WatchRequest>),
    (Cap::BINARY, decodes::<pb::LeaseGrantRequest>),
    (Cap::BINARY, decodes::<pb::LeaseRevokeRequest>),
    (Cap::BINARY, decodes::<pb::LeaseKeepAliveRequest>),
    (Cap::BINARY, decodes::<pb::LeaseTimeToLiveRequest>),
    (Cap::BINARY, decodes::<pb::LeaseLeasesRequest>),
    (Cap::BINARY, decodes::<pb::MemberRemoveRequest>),
    (Cap::BINARY, decodes::<pb::MemberListRequest>),
    (Cap::BINARY, decodes::<pb::MemberPromoteRequest>),
    (Cap::BINARY, decodes::<pb::AlarmRequest>),
    (Cap::BINARY, decodes::<pb::StatusRequest>),
    (Cap::BINARY, decodes::<pb::DefragmentRequest>),
    (Cap::BINARY, decodes::<pb::HashRequest>),
    (Cap::BINARY, decodes::<pb::HashKvRequest>),
    (Cap::BINARY, decodes::<pb::SnapshotRequest>),
    (Cap::BINARY, decodes::<pb::MoveLeaderRequest>),
    (Cap::BINARY, decodes::<pb::DowngradeRequest>),
    (Cap::BINARY, decodes::<health::HealthCheckRequest>),
    (Cap::BINARY, decodes::<v3lockpb::LockRequest>),
    (Cap::BINARY, decodes::<v3lockpb::UnlockRequest>),
    (Cap::BINARY, decodes::<v3electionpb::CampaignRequest>),
    (Cap::BINARY, decodes::<v3electionpb::ProclaimRequest>),
    (Cap::BINARY, decodes::<v3electionpb::LeaderRequest>),
    (Cap::BINARY, decodes::<v3electionpb::ResignRequest>),
];

pub(super) fn request(input: &[u8]) -> bool {
    let (selector, body) = select(input);
    REQUESTS.get(usize::from(selector)).is_some_and(|(cap, decode)| cap.check(body.len(), || decode(body)))
}

fn decodes<M: Message + Default>(body: Bytes) -> bool {
    M::decode(body).is_ok()
}

fn is_valid_txn(request: pb::TxnRequest) -> bool {
    check_txn(&fuzz::txn(request), &RequestLimits::default()).is_ok()
}

pub(super) fn request_seeds() -> Vec<Vec<u8>> {
    // Each request type takes those of these bodies that are valid for it.
    // `5S` is a `grpc-timeout` header.
    let bodies = [vec![], 1_u32.encode_to_vec(), pair("a"), field(1, pair("a")), txn(), b"5S".into()];
    let inputs = (0..REQUESTS.len() as u8).flat_map(|n| bodies.iter().map(move |body| with_selector(n, body)));
    inputs.filter(|input| request(input)).collect()
}

/// A transaction with a comparison and every kind of operation.
pub(super) fn txn() -> Vec<u8> {
    // etcd's field numbers. A Txn has 1 compare, 2 success and 3 failure. A comparison has 3 key and 7 value. An
    // operation is 1 range, 2 put, 3 delete or 4 Txn.
    let compare = field(1, [field(3, "a"), field(7, PAYLOAD)].concat());
    let [range, put, delete] = [(1, "a"), (2, "b"), (3, "c")].map(|(op, key)| field(2, field(op, pair(key))));
    let nested = field(3, field(4, &put));
    [compare, range, put, delete, nested].concat()
}

fn pair(key: &str) -> Vec<u8> {
    [field(1, key), field(2, PAYLOAD)].concat()
}

/// Encodes a length-delimited protobuf field.
pub(super) fn field(tag: u32, body: impl AsRef<[u8]>) -> Vec<u8> {
    let mut out = Vec::new();
    prost::encoding::bytes::encode(tag, &body.as_ref().to_vec(), &mut out);
    out
}

/// The first byte selects the path.
pub(super) fn json(input: &[u8]) -> bool {
    let (route, body) = select(input);
    Cap::BINARY.check(body.len(), || fuzz::json_request(route.into(), &body))
}

pub(super) fn json_seeds() -> Vec<Vec<u8>> {
    // Each request type ignores the fields of the others.
    const BODY: &str = r#"{"key":"YQ==","limit":1e1,"ID":"7","prevKv":true,"lease":null,"peerURLs":["\"}\u00e9"],
        "compare":[{"target":"MOD","mod_revision":-1}],"success":[{"request_txn":{"failure":[{"request_put":{}}]}}],
        "create_request":{"filters":["NOPUT",1]},"name":"-_8"}"#;
    (0..=u8::MAX).map(|route| with_selector(route, BODY)).filter(|input| json(input)).collect()
}

/// The first byte sets the size of each read from the socket. An input counts as valid if it was rewritten.
pub(super) fn authority(input: &[u8]) -> bool {
    let (read_bytes, wire) = select(input);
    let out = Cap::BINARY.check(wire.len(), || rewrite_authority(wire.chunks(usize::from(read_bytes) + 1)));
    assert_eq!(out, rewrite_authority([&wire[..]]), "read boundaries changed the result");
    !wire.starts_with(&out)
}

pub(super) fn authority_seeds() -> Vec<Vec<u8>> {
    const PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";
    // In HPACK: `:method: POST`, `:scheme: http`, a URL as `:authority`, `te: trailers`.
    const BLOCK: &[u8] = b"\x83\x86\x41\x15http://127.0.0.1:2379\x40\x02te\x08trailers";
    let frame =
        |kind, flags, stream, body: &[u8]| [&[0, 0, body.len() as u8, kind, flags, 0, 0, 0, stream], body].concat();
    // The kinds are 4 SETTINGS, 0 DATA and 1 HEADERS. The flags are 1 END_STREAM, 4 END_HEADERS, 8 PADDED and 0x20
    // PRIORITY.
    let settings = frame(4, 0, 0, &[]);
    let data = frame(0, 1, 1, PAYLOAD.as_bytes());
    let plain = frame(1, 0x04, 1, BLOCK);
    let padded_with_priority = frame(1, 0x2c, 3, &[&[2, 0, 0, 0, 0, 0], BLOCK, &[0, 0]].concat());
    // Reads of 7 bytes.
    vec![with_selector(6, [PREFACE, &settings, &plain, &data, &padded_with_priority].concat())]
}
