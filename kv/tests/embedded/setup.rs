//! Mistakes in the setup of a member are errors.

use std::time::Duration;

use triune_kv::config::{self, Retention};
use triune_kv::internal::mvcc::PutOp;
use triune_kv::internal::store::{KvStore, Limits, Op, Query, Request};
use triune_kv::listener::{Listeners, ServeError};
use triune_kv::member::api::RequestError;
use triune_kv::member::host::{Host, LocalCluster, Settings};
use triune_kv::member::recovery::forced::{ContentsError, Recover, RecoveryError, recover};
use triune_kv::member::transport::mem::MemNetwork;
use triune_kv::member::{Handle, StoreList};

#[tokio::test]
async fn wrong_settings_and_addresses_are_errors() {
    let dir = format!("{}/settings-{}", env!("CARGO_TARGET_TMPDIR"), std::process::id());
    let mut host = Host::open(Settings::new("a", &dir, &[("a", "a")])).await.unwrap();
    let listeners = Listeners::new(&mut host, Default::default());
    let valid = config::Settings::default;
    for settings in [
        config::Settings { request_bytes_max: usize::MAX, ..valid() },
        config::Settings { txn_ops_max: 0, ..valid() },
        config::Settings { quota_bytes: 0, ..valid() },
        config::Settings { watch_progress_interval: Duration::ZERO, ..valid() },
        config::Settings { auto_compaction_retention: Retention::Revisions(5), ..valid() },
    ] {
        assert!(
            matches!(triune_kv::add(&mut host, &listeners, &settings), Err(ServeError::Settings(_))),
            "{settings:?}"
        );
    }
    let client = triune_kv::add(&mut host, &listeners, &valid()).unwrap();
    assert!(matches!(triune_kv::add(&mut host, &listeners, &valid()), Err(ServeError::Settings(_))));

    let taken = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let result = triune_kv::listen(&mut host, &listeners, &client, taken.local_addr().unwrap()).await;
    assert!(matches!(result, Err(ServeError::Bind(_))));
    let result = triune_kv::listen(&mut host, &listeners, &client, ([0, 0, 0, 0], 2379).into()).await;
    assert!(matches!(result, Err(ServeError::Unadvertisable(_))));
    host.abandon().await;
    std::fs::remove_dir_all(&dir).unwrap();
}

#[tokio::test]
async fn a_member_without_the_store_rejects_its_calls() {
    let cluster = LocalCluster::start_with(1, |_| {}, async |_| Ok(())).await.unwrap();
    let kv = Handle::<KvStore>::new(cluster.member_client(0).clone());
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
