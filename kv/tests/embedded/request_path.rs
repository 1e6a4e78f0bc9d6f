//! The rules of the port apply to the typed client: permissions, limits, the quota, records and the extension.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};

use tokio::task::JoinSet;
use tonic::{Request, Status};
use triune_kv::codec::Raw;
use triune_kv::config::Settings;
use triune_kv::internal::api::{CallOptions, EtcdApi, Extension, Responses, status};
use triune_kv::internal::api_of;
use triune_kv::internal::mvcc::{TxnOp, TxnResult};
use triune_kv::listener::Listeners;
use triune_kv::listener::requests::{AuditFrom, AuditKind, AuditLog, AuditQuery, TraceSettings, Traces};
use triune_kv::member::api::{Consistency, Header, RequestError};
use triune_kv::member::host::{self, LocalCluster};
use triune_kv::pb::etcdserverpb as pb;
use triune_kv::pb::etcdserverpb::auth_client::AuthClient;
use triune_kv::{Change, Client, ErrorKind, limits};

use crate::{PATIENCE, add, count, kind, next, soon, start, until};

/// Turns authentication on. The user `shop` may read and write `shop/`.
async fn enable_auth(root: &Client) {
    let mut auth = AuthClient::new(root.channel());
    for name in ["root", "shop"] {
        let options = Some(pb::UserAddOptions { no_password: true });
        auth.user_add(pb::AuthUserAddRequest { name: name.into(), options, ..Default::default() }).await.unwrap();
        auth.role_add(pb::AuthNameRequest { name: name.into() }).await.unwrap();
        auth.user_grant_role(pb::AuthUserGrantRoleRequest { user: name.into(), role: name.into() }).await.unwrap();
    }
    let perm_type = pb::permission::Type::Readwrite.into();
    let perm = Some(pb::Permission { perm_type, key: "shop/".into(), range_end: "shop0".into() });
    auth.role_grant_permission(pb::AuthRoleGrantPermissionRequest { name: "shop".into(), perm }).await.unwrap();
    auth.auth_enable(pb::AuthRequest {}).await.unwrap();
}

#[tokio::test]
async fn a_user_has_only_its_permissions_and_only_while_it_has_them() {
    let cluster = start(1).await;
    let root = cluster.client(0);
    enable_auth(&root).await;
    for user in ["shop", "unknown", ""] {
        let client = root.as_user(user);
        let secrets = client.kv::<()>("secret/");
        let kinds = [
            kind(secrets.get("a").await),
            kind(secrets.put("a", &()).await),
            kind(secrets.delete("a").await),
            kind(secrets.list().await),
            kind(secrets.watch().await),
            kind(client.lock("secret").await),
            kind(client.observe::<()>("secret").await),
        ];
        assert_eq!(kinds, [ErrorKind::PermissionDenied; 7], "{user}");
        let denial = secrets.watch().await.unwrap_err().to_string();
        assert!(denial.contains("secret/"), "{denial}");
    }

    let shop = root.as_user("shop");
    let items = shop.kv::<()>("shop/item/");
    let lock = shop.lock("shop/lock").await.unwrap();
    let mut running = items.watch().await.unwrap();
    let mut unread = items.watch().await.unwrap();
    items.put("a", &()).while_holding(&lock).await.unwrap();
    assert_eq!(next(&mut unread).await.unwrap(), Change::Synced);
    assert_eq!(next(&mut running).await.unwrap(), Change::Synced);
    assert!(matches!(next(&mut running).await, Ok(Change::Put(_))));

    AuthClient::new(root.channel()).role_delete(pb::AuthRoleRequest { role: "shop".into() }).await.unwrap();
    for mut watch in [running, unread] {
        let denial = next(&mut watch).await.unwrap_err();
        assert_eq!(denial.kind(), ErrorKind::PermissionDenied);
        assert!(denial.to_string().contains("shop/item/"), "{denial}");
        assert!(watch.next().await.is_none());
    }
    soon(lock.lost()).await;
    drop(lock);
    cluster.stop().await;
}

#[tokio::test]
async fn denials_and_changes_are_audited() {
    let cluster = start(1).await;
    let root = cluster.client(0);
    enable_auth(&root).await;
    let secrets = root.as_user("shop").kv::<()>("secret/");
    secrets.put("a", &()).await.unwrap_err();
    secrets.list().await.unwrap_err();
    AuthClient::new(root.channel()).role_delete(pb::AuthRoleRequest { role: "shop".into() }).await.unwrap();

    for (kind, user, operation) in [
        (AuditKind::Denial, "shop", "Put"),
        (AuditKind::Denial, "shop", "RangeStream"),
        (AuditKind::Administration, "root", "RoleDelete"),
    ] {
        let is_audited = async || {
            let query = AuditQuery { kind, from: AuditFrom::Offset(0), bytes_max: 1 << 20 };
            let page = AuditLog::read(cluster.member_client(0), query, Consistency::Local).await.unwrap();
            page.entries.iter().any(|(_, entry)| {
                let json: serde_json::Value = serde_json::from_slice(&entry.json).unwrap();
                json["user"] == user && json["operation"] == operation
            })
        };
        until(is_audited).await;
    }
    cluster.stop().await;
}

#[tokio::test]
async fn bad_requests_are_invalid_and_a_full_store_is_exhausted() {
    let settings = Settings { request_bytes_max: 64 << 10, quota_bytes: 128 << 10, ..Settings::default() };
    let cluster = LocalCluster::start_with(1, |_| {}, async move |host| add(host, &settings)).await.unwrap();
    let blobs = cluster.client(0).kv::<Vec<u8>>("").codec::<Raw>();
    // The member rejects the first value, and the client the second.
    for (key, bytes) in [("a", 100 << 10), ("a", 1 << 20), ("", 1), (".triune/cache/0/a", 1)] {
        assert_eq!(kind(blobs.put(key, &vec![0; bytes]).await), ErrorKind::Invalid, "{key}, {bytes}");
    }
    let too_large = blobs.put("a", &vec![0; 1 << 20]).await.unwrap_err().to_string();
    assert!(too_large.contains("> 65536 bytes"), "{too_large}");
    let not_json = BTreeMap::from([([0_u8], ())]);
    assert_eq!(kind(cluster.client(0).kv::<BTreeMap<[u8; 1], ()>>("").put("a", &not_json).await), ErrorKind::Invalid);

    let blob = vec![0; 50 << 10];
    // The history of these overwrites is forty times the quota.
    for _ in 0..100 {
        blobs.put("a", &blob).await.unwrap();
    }
    blobs.put("b", &blob).await.unwrap();
    assert_eq!(kind(blobs.put("c", &blob).await), ErrorKind::Exhausted);
    assert!(blobs.delete("a").await.unwrap());
    until(async || blobs.put("c", &blob).await.is_ok()).await;
    cluster.stop().await;
}

#[tokio::test]
async fn a_burst_far_above_the_limit_on_calls_is_slowed_down() {
    let configure = |settings: &mut host::Settings| settings.limits.set(limits::CALLS, 40);
    let cluster = LocalCluster::start_with(1, configure, async |host| add(host, &Settings::default())).await.unwrap();
    let mut tasks = JoinSet::new();
    for number in 0..300 {
        let client = cluster.client(0);
        tasks.spawn(async move {
            let keys = client.kv::<()>(&format!("key/{number}/"));
            let unread = keys.watch().await.unwrap();
            let lock = client.lock(format!("lock/{number}")).await.unwrap();
            keys.put("a", &()).while_holding(&lock).await.unwrap();
            (unread, lock)
        });
    }
    let held = tasks.join_all().await;
    assert_eq!(count(&cluster.client(0), "").await, 600);
    drop(held);
    cluster.stop().await;
}

#[tokio::test]
async fn requests_are_measured_and_recorded_without_a_port() {
    let cluster = LocalCluster::start_with(
        1,
        |_| {},
        async |host| {
            let all_slow = triune_kv::listener::Settings { slow_after: Default::default(), ..Default::default() };
            let listeners = Arc::new(Listeners::new(host, all_slow));
            Ok((triune_kv::add(host, &listeners, &Settings::default())?.timeout(PATIENCE), listeners))
        },
    );
    let cluster = cluster.await.unwrap();
    let (client, listeners) = cluster.client(0);
    client.kv::<()>("").put("a", &()).await.unwrap();
    assert_eq!(count(&client, "").await, 1);

    let page = listeners.collectors().collect(None).await.encode();
    for method in ["Put", "RangeStream"] {
        let series = format!(r#"grpc_server_handled_total{{grpc_code="OK",grpc_method="{method}""#);
        assert!(page.lines().any(|line| line.starts_with(&series) && line.ends_with(" 1")), "{series}");
    }
    assert_eq!(listeners.requests().report()[0].slow[0].operation, "Put");
    cluster.stop().await;
}

#[tokio::test]
async fn a_call_joins_the_trace_of_its_client() {
    const PARENT: &str = "00-0af7651916cd43dd8448eb211c80319c-00f067aa0ba902b7-01";
    let cluster = LocalCluster::start_with(
        1,
        |_| {},
        async |host| {
            let traces = Traces::new(TraceSettings::default());
            let traced = triune_kv::listener::Settings { traces: Some(traces.clone()), ..Default::default() };
            let listeners = Listeners::new(host, traced);
            Ok((triune_kv::add(host, &listeners, &Settings::default())?.timeout(PATIENCE), traces))
        },
    );
    let cluster = cluster.await.unwrap();
    let (client, traces) = cluster.client(0);
    client.traceparent(PARENT).as_user("shop").kv::<()>("").put("a", &()).await.unwrap();
    client.traceparent("malformed\n").kv::<()>("").get("a").await.unwrap();
    client.kv::<()>("").get("a").await.unwrap();

    let span = traces.take_batch().pop().unwrap();
    assert_eq!(span.operation, "Put");
    assert_eq!(span.parent.unwrap().to_string(), PARENT);
    cluster.stop().await;
}

/// Another store, whose commits time out.
#[derive(Debug, Default)]
struct StalledStore {
    commits: AtomicU32,
}

#[tonic::async_trait]
impl Extension for StalledStore {
    async fn commit(&self, _: &EtcdApi, _: &CallOptions, _: TxnOp) -> Result<(Header, TxnResult), Status> {
        self.commits.fetch_add(1, Ordering::Relaxed);
        Err(status(RequestError::TimedOut))
    }

    fn snapshot(
        &self,
        _: &EtcdApi,
        _: &Request<pb::SnapshotRequest>,
    ) -> Result<Responses<pb::SnapshotResponse>, Status> {
        unreachable!("the test takes no snapshot")
    }
}

#[tokio::test]
async fn a_write_reaches_the_extension_and_is_not_repeated_after_an_unknown_outcome() {
    let cluster = LocalCluster::start_with(
        1,
        |_| {},
        async |host| {
            let client = add(host, &Settings::default())?;
            let store = Arc::new(StalledStore::default());
            api_of(&client).set_extension(host, store.clone());
            Ok((client, store))
        },
    );
    let cluster = cluster.await.unwrap();
    let (client, store) = cluster.client(0);
    assert_eq!(kind(client.kv::<()>(".triune/cache/0/").put("a", &()).await), ErrorKind::OutcomeUnknown);
    assert_eq!(store.commits.load(Ordering::Relaxed), 1);
    cluster.stop().await;
}
