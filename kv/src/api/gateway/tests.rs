//! What a comparison with etcd cannot show. That comparison is `tests/clients/gateway.rs`.

use std::convert::Infallible;
use std::sync::{Arc, Weak};

use prost::Message as _;
use tonic::body::Body;
use tonic::codegen::Service as _;
use tonic::codegen::http::Request;
use triune_listener::login::Logins;
use triune_member::api::{self, Output, Reply};
use triune_member::{MemberClient, Port, PortError};

use super::request::Reader;
use super::routes::ROUTES;
use super::schema::Method;
use super::{Exchange, to_json, translate_request, translate_response};
use crate::api::{EtcdApi, EtcdConfig};
use crate::mvcc::RangeResult;
use crate::pb::{METHODS, etcdserverpb as pb, mvccpb};
use crate::store::KvReply;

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
    Exchange {
        method,
        buffers: super::Buffers::new(&Default::default()),
        owner: None,
        reader: MemberClient::default().responses().reader("etcd", None),
    }
}

#[tokio::test]
async fn unfinished_json_is_rejected_while_its_connection_holds_too_much() {
    let exchange = keep_alive();
    let _held: Vec<_> = std::iter::from_fn(|| exchange.buffers.charge(None, 1 << 20)).collect();
    let frames = Reader::new(exchange, Body::new(axum::body::Body::from("{")), 100).into_frames();
    let error = axum::body::to_bytes(axum::body::Body::new(frames), 100).await.unwrap_err();
    assert!(error.to_string().contains("too many requests"), "{error}");
}

/// A member that responds to every call with one large pair.
struct LargeRange(Weak<MemberClient>);

impl Port for LargeRange {
    fn request(&self, request: api::Request) -> Result<(), PortError> {
        if let api::Request::Call { id, .. } = request {
            let kvs = vec![mvccpb::KeyValue { value: vec![0; 10_000].into(), ..Default::default() }];
            let result = Ok(Reply::of(KvReply::Range(RangeResult { revision: 1, kvs, count: 1, more: false })));
            let reply = Output::Reply { id, header: Default::default(), result, timeline: Default::default() };
            self.0.upgrade().unwrap().deliver(reply);
        }
        Ok(())
    }

    fn request_wait(&self, request: api::Request) -> Result<(), PortError> {
        self.request(request)
    }
}

#[tokio::test]
async fn a_response_is_charged_once() {
    let member_client = Arc::new(MemberClient::default());
    member_client.connect(Box::new(LargeRange(Arc::downgrade(&member_client))));
    let etcd = EtcdApi::new(Logins::new(member_client, Default::default()), EtcdConfig::default());

    let request = Request::post("/v3/kv/range").body(Body::new(axum::body::Body::from("{}"))).unwrap();
    let (exchange, request) = translate_request(&etcd.routes(), request).unwrap();
    let response = translate_response(exchange, etcd.routes().call(request).await.unwrap()).await;
    assert_eq!(response.status(), 200);
    let reserved_bytes = || {
        let mut usage = triune_member::limits::Usage::default();
        etcd.member_client.gauges().report(&mut usage);
        usage.iter().find(|(name, _)| *name == "node.response_bytes_max").unwrap().1.used
    };
    assert_eq!(Some(reserved_bytes()), hyper::body::Body::size_hint(response.body()).exact());
    drop(response);
    assert_eq!(reserved_bytes(), 0);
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
