//! `[cache.bind]` on a real process: every way to change a key reaches the cache. `faults/cache_faults.py` adds faults.

use triune_kv::mvcc::{DeleteRangeOp, PutOp};
use triune_kv::pb::etcdserverpb::kv_client::KvClient;
use triune_kv::pb::etcdserverpb::lease_client::LeaseClient;
use triune_kv::pb::etcdserverpb::request_op::Request;
use triune_kv::pb::etcdserverpb::{LeaseGrantRequest, LeaseRevokeRequest, RequestOp, TxnRequest};

use crate::harness::until;
use crate::redis::{Redis, one_member};
use crate::{channel, runtime};

#[test]
fn a_bound_key_follows_puts_deletes_transactions_and_leases() {
    let (cluster, addr) = one_member(&["--cache-memory-databases=9", "--cache-bind=9/u:=/users/"]);
    let mut redis = Redis::connect(&addr);
    redis.call("SELECT 9");
    let put = |value: &str, lease| PutOp {
        key: "/users/1".into(),
        value: value.to_owned().into(),
        lease,
        ..PutOp::default()
    };
    let range =
        |key: &'static str, end: &'static str| DeleteRangeOp { key: key.into(), range_end: end.into(), prev_kv: false };
    runtime().block_on(async {
        let channel = channel(&cluster.endpoints()[0]);
        let (mut kv, mut leases) = (KvClient::new(channel.clone()), LeaseClient::new(channel));
        for delete in [range("/users/1", ""), range("/", "\0")] {
            kv.delete_range(delete.clone()).await.unwrap();
            assert_eq!(redis.call("GET u:1"), "$-1");
            kv.put(put(&"a".repeat(1_000_000), 0)).await.unwrap();
            assert_eq!(redis.call("STRLEN u:1"), ":1000000");
            kv.txn(TxnRequest {
                success: vec![RequestOp { request: Some(Request::RequestPut(put("b", 0))) }],
                ..TxnRequest::default()
            })
            .await
            .unwrap();
            assert_eq!(redis.call("MGET u:1 u:2"), "*2 $1 b $-1");
            kv.delete_range(delete).await.unwrap();
            assert_eq!(redis.call("GET u:1"), "$-1");
        }
        let copy = PutOp { key: ".triune/cache/9/u:1".into(), ..PutOp::default() };
        assert!(kv.put(copy).await.unwrap_err().message().contains("cache.bind"));

        leases.lease_grant(LeaseGrantRequest { id: 1, ttl: 600 }).await.unwrap();
        kv.put(put("c", 1)).await.unwrap();
        assert_eq!(redis.call("GET u:1"), "$1 c");
        leases.lease_revoke(LeaseRevokeRequest { id: 1 }).await.unwrap();
        assert_eq!(redis.call("GET u:1"), "$-1");

        // On a busy machine the lease can expire before the value is read.
        for id in 2.. {
            assert!(id < 10, "the leased value was never read");
            leases.lease_grant(LeaseGrantRequest { id, ttl: id }).await.unwrap();
            if kv.put(put("d", id)).await.is_ok() && redis.call("GET u:1") == "$1 d" {
                break;
            }
        }
    });
    until("the lease expires", || (redis.call("GET u:1") == "$-1").then_some(()));
}

#[test]
fn tracking_covers_the_durable_class_and_broadcasts_only_permitted_keys() {
    let (_cluster, addr) = one_member(&[]);
    let (mut writer, mut reader) = (Redis::connect(&addr), Redis::connect(&addr));
    assert_eq!(writer.call("SELECT 8;ACL SETUSER app on nopass ~app:* +@all"), "+OK +OK");
    assert!(reader.call("HELLO 3 AUTH app x;SELECT 8;CLIENT TRACKING ON BCAST NOLOOP;SET app:own 1").ends_with("+OK"));
    assert_eq!(writer.call("MSET secret 1 app:k 1"), "+OK");
    assert_eq!(reader.call("PING"), ">2 $10 invalidate *1 $5 app:k");
}
