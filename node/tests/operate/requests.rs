//! Compressed, oversized and deeply nested requests. `clients/go_client.rs` compares such responses with etcd's.

use tonic::Code;
use tonic::codec::CompressionEncoding;
use triune_kv::pb::etcdserverpb::kv_client::KvClient;
use triune_kv::pb::etcdserverpb::watch_client::WatchClient;
use triune_kv::pb::etcdserverpb::{self as pb, request_op};

use super::connections::{create, with_member};
use super::{get, serving};

const LIMIT: usize = 3 << 19;
const SLACK: usize = 512 << 10;

fn put_of(len: usize) -> pb::PutRequest {
    pb::PutRequest { key: "key".into(), value: vec![7; len].into(), ..Default::default() }
}

#[test]
fn size_limits_have_the_codes_of_etcd_with_and_without_gzip() {
    with_member(async |_, channel| {
        let plain = KvClient::new(channel.clone());
        for (len, mut client) in [(100, plain.clone()), (200, plain.send_compressed(CompressionEncoding::Gzip))] {
            client.put(put_of(len)).await.unwrap();
            assert_eq!(client.put(put_of(LIMIT + SLACK - 100)).await.unwrap_err().code(), Code::InvalidArgument);
            assert_eq!(client.put(put_of(LIMIT + SLACK)).await.unwrap_err().code(), Code::ResourceExhausted);
            assert_eq!(get(&channel, "key", false).await.unwrap(), Some(vec![7; len]));
        }
        let requests = tokio_stream::once(create(&"k".repeat(LIMIT + SLACK)));
        let mut responses = WatchClient::new(channel).watch(requests).await.unwrap().into_inner();
        assert_eq!(responses.message().await.unwrap_err().code(), Code::ResourceExhausted);
    });
}

/// Every write is decoded from its log entry before it is applied, so success covers the log's decoder too.
#[test]
fn nested_transactions_are_applied_up_to_the_limit_and_rejected_beyond_it() {
    let txn = |step| pb::TxnRequest { success: vec![pb::RequestOp { request: Some(step) }], ..Default::default() };
    let nested = |depth| {
        let innermost = txn(request_op::Request::RequestPut(put_of(depth)));
        (1..depth).fold(innermost, |inner, _| txn(request_op::Request::RequestTxn(inner)))
    };
    let depth_max = triune_kv::testing::RequestLimits::default().txn_depth_max;
    with_member(async |cluster, channel| {
        let mut client = KvClient::new(channel.clone());
        for depth in [depth_max + 1, 60] {
            let status = client.txn(nested(depth)).await.unwrap_err();
            assert_eq!(status.message(), "etcdserver: too many operations in txn request");
        }
        for depth in [40, depth_max] {
            client.txn(nested(depth)).await.unwrap();
        }
        cluster.kill(0);
        cluster.launch(0);
        serving(&channel).await;
        assert_eq!(get(&channel, "key", false).await.unwrap(), Some(vec![7; depth_max]));
    });
}
