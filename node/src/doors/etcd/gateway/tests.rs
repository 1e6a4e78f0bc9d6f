//! What a comparison with etcd cannot show. That comparison is `tests/clients/gateway.rs`.

use std::convert::Infallible;

use prost::Message as _;
use tonic::body::Body;
use tonic::codegen::http::Request;

use super::request::Reader;
use super::routes::ROUTES;
use super::schema::Method;
use super::{to_json, translate_request};
use crate::pb::{METHODS, etcdserverpb as pb, mvccpb};

#[test]
fn every_path_has_a_method_and_every_method_of_etcds_gateway_has_a_path() {
    assert!(ROUTES.iter().all(|(_, path)| Method::find(path).is_some()));
    for (method, _) in METHODS {
        let grpc_only = method.starts_with("/grpc.health") || method.ends_with("/RangeStream");
        assert_eq!(ROUTES.iter().any(|(_, path)| path == method), !grpc_only, "{method}");
    }
}

#[test]
fn a_request_from_a_web_page_is_forbidden() {
    let request = Request::post("/v3/kv/put").header("origin", "https://example.com").body(Body::empty()).unwrap();
    assert_eq!(translate_request(request).err().unwrap().status(), 403);
}

#[tokio::test]
async fn the_messages_of_a_stream_do_not_depend_on_its_chunks() {
    const JSON: &[u8] = br#" {"other":{"a":"}\"}\\"},"ID":1}{"ID":"2"}  {} "#;
    let method = Method::find("/etcdserverpb.Lease/LeaseKeepAlive").unwrap();
    for chunk_bytes in 1..=JSON.len() {
        let chunks = futures_util::stream::iter(JSON.chunks(chunk_bytes).map(Ok::<_, Infallible>));
        // The limit applies to each message, not to the stream.
        let reader = Reader::new(method, Body::new(axum::body::Body::from_stream(chunks)), 35);
        let frames = axum::body::to_bytes(axum::body::Body::new(reader.into_frames()), 100).await.unwrap();
        assert_eq!(&*frames, b"\0\0\0\0\x02\x08\x01\0\0\0\0\x02\x08\x02\0\0\0\0\0", "{chunk_bytes}");
    }
}

#[test]
fn an_answer_encoded_in_pieces_has_one_list() {
    let piece = |version, header| {
        let kvs = vec![mvccpb::KeyValue { version, ..Default::default() }];
        pb::RangeResponse { header, kvs, ..Default::default() }.encode_to_vec()
    };
    let (wire, mut json) = ([piece(1, None), piece(2, Some(Default::default()))].concat(), String::new());
    to_json::convert(Method::find("/etcdserverpb.KV/Range").unwrap().response, &wire, &mut json).unwrap();
    assert_eq!(json, r#"{"header":{},"kvs":[{"version":"1"},{"version":"2"}]}"#);
}
