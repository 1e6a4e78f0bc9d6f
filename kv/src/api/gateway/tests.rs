//! What a comparison with etcd cannot show. That comparison is `tests/clients/gateway.rs`.

use std::convert::Infallible;

use prost::Message as _;
use tonic::body::Body;
use tonic::codegen::http::Request;
use triune_listener::login::Logins;

use super::request::Reader;
use super::routes::ROUTES;
use super::schema::Method;
use super::{Exchange, to_json, translate_request};
use crate::api::{EtcdApi, EtcdConfig};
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
    let router = EtcdApi::new(Logins::new(Default::default(), Default::default()), EtcdConfig::default()).routes();
    assert_eq!(translate_request(&router, request).err().unwrap().status(), 403);
}

fn keep_alive() -> Exchange {
    let method = Method::find("/etcdserverpb.Lease/LeaseKeepAlive").unwrap();
    Exchange { method, buffers: super::Buffers::new(&Default::default()), owner: None }
}

#[tokio::test]
async fn unfinished_json_is_rejected_while_its_connection_holds_too_much() {
    let exchange = keep_alive();
    let _held: Vec<_> = std::iter::from_fn(|| exchange.buffers.charge(None, 1 << 20)).collect();
    let frames = Reader::new(exchange, Body::new(axum::body::Body::from("{")), 100).into_frames();
    let error = axum::body::to_bytes(axum::body::Body::new(frames), 100).await.unwrap_err();
    assert!(error.to_string().contains("too many requests"), "{error}");
}

#[tokio::test]
async fn the_messages_of_a_stream_do_not_depend_on_its_chunks() {
    const JSON: &[u8] = br#" {"other":{"a":"}\"}\\"},"ID":1}{"ID":"2"}  {} "#;
    for chunk_bytes in 1..=JSON.len() {
        let chunks = futures_util::stream::iter(JSON.chunks(chunk_bytes).map(Ok::<_, Infallible>));
        // The limit applies to each message, not to the stream.
        let reader = Reader::new(keep_alive(), Body::new(axum::body::Body::from_stream(chunks)), 35);
        let frames = axum::body::to_bytes(axum::body::Body::new(reader.into_frames()), 100).await.unwrap();
        assert_eq!(&*frames, b"\0\0\0\0\x02\x08\x01\0\0\0\0\x02\x08\x02\0\0\0\0\0", "{chunk_bytes}");
    }
}

#[test]
fn an_answer_encoded_in_pieces_has_one_list() {
    let chunk = |version, header| {
        let kvs = vec![mvccpb::KeyValue { version, ..Default::default() }];
        pb::RangeResponse { header, kvs, ..Default::default() }.encode_to_vec()
    };
    let (wire, mut json) = ([chunk(1, None), chunk(2, Some(Default::default()))].concat(), String::new());
    to_json::convert(Method::find("/etcdserverpb.KV/Range").unwrap().response, &wire, &mut json).unwrap();
    assert_eq!(json, r#"{"header":{},"kvs":[{"version":"1"},{"version":"2"}]}"#);
}
