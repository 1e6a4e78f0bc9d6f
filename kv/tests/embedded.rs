//! The key-value store as the only store of its members.

#![cfg(feature = "server")]
#![allow(clippy::unwrap_used, clippy::indexing_slicing, reason = "a test")]

use triune_kv::member::api::RequestError;
use triune_kv::member::host::{Host, LocalCluster, Settings};
use triune_kv::member::recovery::forced::{ContentsError, Recover, RecoveryError, recover};
use triune_kv::member::transport::mem::MemNetwork;
use triune_kv::member::{Handle, StoreList};
use triune_kv::mvcc::{PutOp, RangeOp};
use triune_kv::store::{KvReply, KvStore, Limits, Op, Query, Request};

#[tokio::test]
async fn a_put_survives_its_leader() {
    let mut cluster = LocalCluster::start(async |host| Ok(host.add_store::<KvStore>(Limits::default()))).await.unwrap();
    let (leader, kv) = cluster.members.remove(cluster.leader().unwrap_or(0));
    kv.write(Op::Put(PutOp { key: "k".into(), value: "v".into(), ..PutOp::default() })).await.unwrap();
    leader.stop().await;
    let answer = cluster.members[0].1.read(Query::Range(RangeOp { key: "k".into(), ..RangeOp::default() })).await;
    assert!(matches!(&answer, Ok(KvReply::Range(range)) if range.kvs[0].value == "v"), "{answer:?}");
    cluster.stop().await;
}

#[tokio::test]
async fn a_member_without_the_store_rejects_its_calls() {
    let cluster =
        LocalCluster::start(async |host| Ok(Handle::<KvStore>::new(host.member_client().clone()))).await.unwrap();
    let kv = &cluster.members[0].1;
    for result in [
        kv.write(Op::Put(PutOp::default())).await,
        kv.read(Query::Leases).await,
        kv.leader_request(Request::keep_alive(1)).await,
    ] {
        assert!(matches!(result, Err(RequestError::Invalid(_))), "{result:?}");
    }
    cluster.stop().await;
}

#[tokio::test]
async fn a_directory_does_not_start_without_its_store() {
    let dir = format!("{}/stores-{}", env!("CARGO_TARGET_TMPDIR"), std::process::id());
    let open = async || Host::open(Settings::new("a", &dir, &[("a", "a")])).await.unwrap();
    let mut host = open().await;
    host.add_store::<KvStore>(Limits::default());
    host.start(MemNetwork::default()).ready().await.unwrap().stop().await;
    let end = open().await.start(MemNetwork::default()).ready().await.unwrap_err();
    assert!(end.to_string().contains("first started with more stores"), "{end}");
    let options =
        Recover { data_dir: dir.clone().into(), name: None, dry_run: true, allow_empty: false, is_exact: false };
    let error = recover(&options, &StoreList::default()).unwrap_err();
    let RecoveryError::Contents(_, ContentsError::Stores(cause)) = error else { panic!("{error:?}") };
    assert!(cause.to_string().contains("first started with more stores"), "{cause}");
    std::fs::remove_dir_all(&dir).unwrap();
}
