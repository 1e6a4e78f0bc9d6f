//! The admin routes within an application's server, and the users that a node creates.

use std::fs;
use std::net::SocketAddr;

use axum::Router;
use base64::prelude::{BASE64_STANDARD, Engine as _};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpStream};
use triune_node::{ErrorKind, Node, Permissions};

use crate::harness::until_async;
use crate::{Scratch, free_addr};

#[tokio::test]
async fn without_authentication_only_the_health_checks_are_served() {
    let dir = Scratch::new();
    let node = Node::builder(dir.config("a").insecure()).start().await.unwrap();
    let app = Router::new().nest("/triune", node.admin_routes()).nest("/own", node.unguarded_admin_routes());
    let plain = serve(app.clone()).await;
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let informed = listener.local_addr().unwrap();
    tokio::spawn(axum::serve(listener, app.into_make_service_with_connect_info::<SocketAddr>()).into_future());

    get(plain, "/triune/healthz", LOCAL, 200).await;
    for path in ["/triune/keys", "/triune/metrics", "/triune/api/status"] {
        get(plain, path, LOCAL, 403).await;
        // By default, nginx forwards a request from the internet like this.
        get(informed, path, &format!("Host: {informed}"), 403).await;
    }
    get(plain, "/own/api/status", "Host: shop.example", 200).await;

    let metrics = node.metrics().await;
    for name in ["etcd_server_has_leader", "triune_audit_waiting", "process_cpu_seconds"] {
        assert!(metrics.contains(name), "{name}");
    }
    node.shutdown().await.unwrap();
    get(plain, "/triune/healthz", LOCAL, 503).await;
}

#[tokio::test]
async fn every_link_of_the_console_stays_within_the_prefix() {
    let dir = Scratch::new();
    let node = dir.node("a").start().await.unwrap();
    let server = serve(Router::new().nest("/triune", node.unguarded_admin_routes())).await;
    assert!(get(server, "/triune", LOCAL, 307).await.contains("location: /triune/cluster\r\n"));

    let page = get(server, "/triune/cluster", LOCAL, 200).await;
    let attributes = page.split(" href=\"").skip(1).chain(page.split(" src=\"").skip(1));
    let links = Vec::from_iter(attributes.filter_map(|rest| rest.split('"').next()).filter(|link| *link != "data:,"));
    assert!(links.len() > 10, "{links:?}");
    for link in links {
        get(server, &format!("/triune/{link}"), LOCAL, 200).await;
    }
    node.shutdown().await.unwrap();
}

#[tokio::test]
async fn users_have_their_permissions_and_changes_are_audited() {
    let dir = Scratch::new();
    let password = dir.0.join("password");
    fs::write(&password, "secret").unwrap();
    let node = Node::builder(dir.config("a").root_password_file(&password)).start().await.unwrap();
    let keys = node.client().as_user("shop").kv::<u32>("");
    let put = async |key: &str| keys.put(key, &1).await.map(drop).map_err(|error| error.kind());

    let orders = Permissions::new().kv("order/*").produce("paid");
    tokio::try_join!(node.set_user("shop", &orders), node.set_user("shop", &orders)).unwrap();
    assert_eq!([put("order/1").await, put("stock/1").await], [Ok(()), DENIED]);
    // Neither topic exists yet.
    let shop = node.client().as_user("shop");
    shop.topic::<u32>("paid").send(&1).await.unwrap();
    assert_eq!(shop.topic::<u32>("other").create(1).await.map_err(|error| error.kind()), DENIED);
    let clerk = Permissions::new().role("clerk").role("monitor");
    for invalid in [&clerk, &Permissions::new().prefix("")] {
        assert_eq!(node.set_user("shop", invalid).await.unwrap_err().kind(), ErrorKind::Invalid);
    }
    node.set_role("clerk", &Permissions::new().prefix("stock/")).await.unwrap();
    node.set_user("shop", &clerk).await.unwrap();
    assert_eq!([put("order/1").await, put("stock/1").await], [DENIED, Ok(())]);
    node.remove_role("clerk").await.unwrap();
    assert_eq!(put("stock/1").await, DENIED);

    let server = serve(Router::new().nest("/triune", node.admin_routes())).await;
    node.set_password("shop", "tea").await.unwrap();
    get(server, "/triune/keys", LOCAL, 401).await;
    get(server, "/triune/metrics", &login("shop:tea"), 200).await;
    get(server, "/triune/api/status", &login("shop:tea"), 200).await;
    get(server, "/triune/api/sources", &login("shop:tea"), 403).await;
    node.remove_user("shop").await.unwrap();
    get(server, "/triune/metrics", &login("shop:tea"), 401).await;

    assert_send(node.add_member("b", &free_addr())).await.unwrap();
    assert_send(node.remove_member("b")).await.unwrap();
    assert_send(node.backup(dir.0.join("backup"))).await.unwrap();
    assert_send(node.set_user("guest", &orders)).await.unwrap();
    let operations = ["UserAdd", "RoleGrantPermission", "UserDelete", "MemberAdd", "MemberRemove", "Snapshot"];
    until_async("the audit log has all changes", async || {
        let log = get(server, "/triune/api/audit", &login("root:secret"), 200).await;
        operations.into_iter().all(|operation| log.contains(operation)).then_some(())
    })
    .await;
    assert_send(node.shutdown()).await.unwrap();
}

/// Serves without the addresses of the clients.
async fn serve(app: Router) -> SocketAddr {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let addr = listener.local_addr().unwrap();
    tokio::spawn(axum::serve(listener, app).into_future());
    addr
}

/// Returns the whole response, which must have this status.
async fn get(server: SocketAddr, path: &str, headers: &str, status: u16) -> String {
    let mut stream = TcpStream::connect(server).await.unwrap();
    let request = format!("GET {path} HTTP/1.1\r\n{headers}\r\nConnection: close\r\n\r\n");
    stream.write_all(request.as_bytes()).await.unwrap();
    let mut response = String::new();
    stream.read_to_string(&mut response).await.unwrap();
    assert!(response.starts_with(&format!("HTTP/1.1 {status} ")), "{request}{response}");
    response
}

fn login(credentials: &str) -> String {
    format!("Host: shop.example\r\nAuthorization: Basic {}", BASE64_STANDARD.encode(credentials))
}

const fn assert_send<F: Send>(future: F) -> F {
    future
}

const LOCAL: &str = "Host: localhost";
const DENIED: Result<(), ErrorKind> = Err(ErrorKind::PermissionDenied);
