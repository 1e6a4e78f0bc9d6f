//! Starting and stopping a node, and changing its cluster.

use std::net::{TcpListener, TcpStream};

use triune_node::{Config, ErrorKind, Node};

use crate::harness::until_async;
use crate::{Counter, Scratch, assert_rejected, free_addr};

#[tokio::test]
async fn a_wrong_configuration_is_an_error() {
    let dir = Scratch::new();
    let config = || dir.config("a");
    let taken = TcpListener::bind("127.0.0.1:0").unwrap();
    let taken = taken.local_addr().unwrap();
    for (config, text) in [
        (config().set("etcd.adr", "x"), "did you mean etcd.addr?"),
        (config().set("mq.partitions_default", 0), "from 1 to 10000"),
        (config().peers([("b", "127.0.0.1:1")]), "does not list this member"),
        (config().join([""; 0]), "at least one peer"),
        (config().root_password_file(""), "expected a path"),
        (config().redis_addr("192.0.2.1:6379"), "reachable from other machines"),
        (dir.config("b").admin_addr(taken), "cannot listen"),
    ] {
        assert_rejected(Node::builder(config), text).await;
    }
    assert_rejected(dir.node("a").store::<Counter<1>>().store::<Counter<1>>(), "ID 1 of").await;
    assert_rejected(dir.node("a").store::<Counter<44>>(), "ID 44 of").await;
    assert_eq!(Config::from_toml("[node").unwrap_err().kind(), ErrorKind::Invalid);
    assert!(!dir.0.join("a").exists());
}

#[tokio::test]
async fn a_dropped_start_releases_the_directory_and_the_ports() {
    let dir = Scratch::new();
    let peer = free_addr();
    let redis = free_addr();
    let peers = [("a", peer.clone()), ("b", free_addr())];
    let a = Node::builder(Config::new("a", dir.0.join("a")).peers(peers.clone()).redis_addr(&redis));
    let b = Node::builder(Config::new("b", dir.0.join("b")).peers(peers));

    // Without `b`, this start never completes.
    let starting = tokio::spawn(a.clone().start());
    until_async("the peer port is open", async || TcpStream::connect(&peer).ok()).await;
    starting.abort();
    until_async("the Redis port is closed", async || TcpStream::connect(&redis).err()).await;

    let (a, b) = tokio::try_join!(a.start(), b.start()).unwrap();
    tokio::try_join!(a.shutdown(), b.shutdown()).unwrap();
}

#[tokio::test]
async fn a_restart_keeps_the_data_and_can_add_or_remove_a_store() {
    let dir = Scratch::new();
    let builder = dir.node("a");
    let first = builder.clone().start().await.unwrap();
    let old = first.client().kv::<u32>("n/");
    old.put("k", &1).await.unwrap();
    first.shutdown().await.unwrap();
    assert_eq!(old.get("k").await.unwrap_err().kind(), ErrorKind::Stopped);
    assert_eq!(first.members().await.unwrap_err().kind(), ErrorKind::Stopped);

    // The first node and its client still exist, and must not hold the directory.
    builder.clone().store::<Counter<2>>().start().await.unwrap().shutdown().await.unwrap();
    let second = builder.clone().store::<Counter<1>>().start().await.unwrap();
    assert_eq!(second.client().kv::<u32>("n/").get("k").await.unwrap().unwrap().value, 1);
    assert_eq!(second.client().store::<Counter<1>>().write(2).await.unwrap(), 2);
    drop(second);
    builder.clone().start().await.unwrap().shutdown().await.unwrap();

    let third = builder.store::<Counter<1>>().start().await.unwrap();
    assert_eq!(third.client().store::<Counter<1>>().read(()).await.unwrap(), 2);
    third.shutdown().await.unwrap();
}

#[tokio::test]
async fn a_member_without_peers_needs_no_port_and_can_get_one_later() {
    let dir = Scratch::new();
    let alone = |name: &str| Node::builder(Config::new(name, dir.0.join(name)));
    let (a, other) = tokio::try_join!(alone("a").start(), alone("other").start()).unwrap();
    let addr = free_addr();
    assert_eq!(a.add_member("b", &addr).await.unwrap_err().kind(), ErrorKind::Invalid);
    assert_eq!(a.remove_member("a").await.unwrap_err().kind(), ErrorKind::Conflict);
    tokio::try_join!(a.shutdown(), other.shutdown()).unwrap();

    let a = dir.node("a").start().await.unwrap();
    a.add_member("b", &addr).await.unwrap();
    let members = a.members().await.unwrap();
    let b = Node::builder(dir.config("b").peer_addr(&addr).join([&members[0].peer_addr])).start().await.unwrap();
    tokio::try_join!(a.shutdown(), b.shutdown()).unwrap();
}

#[tokio::test]
async fn a_member_joins_and_stops_when_it_is_removed() {
    let dir = Scratch::new();
    let a = dir.node("a").store::<Counter<1>>().start().await.unwrap();
    a.client().store::<Counter<1>>().write(7).await.unwrap();
    let addr = free_addr();
    assert_eq!(a.add_member("a", &addr).await.unwrap_err().kind(), ErrorKind::Conflict);
    assert_eq!(a.add_member("b", "no port").await.unwrap_err().kind(), ErrorKind::Invalid);
    assert_eq!(a.remove_member("b").await.unwrap_err().kind(), ErrorKind::Invalid);

    a.add_member("b", &addr).await.unwrap();
    let members = a.members().await.unwrap();
    assert!(members[0].is_voter && !members[1].has_started, "{members:?}");
    let config = dir.config("b").peer_addr(&addr).join([&members[0].peer_addr]);
    let b = Node::builder(config).store::<Counter<1>>().start().await.unwrap();
    assert_eq!(b.client().store::<Counter<1>>().read(()).await.unwrap(), 7);

    a.remove_member("b").await.unwrap();
    b.stopped().await.unwrap();
    assert_eq!(a.members().await.unwrap().len(), 1);
    a.shutdown().await.unwrap();
}

#[tokio::test]
async fn a_survivor_continues_alone_with_its_own_store() {
    let dir = Scratch::new();
    let peers = [("a", free_addr()), ("b", free_addr())];
    let member =
        |name: &str| Node::builder(Config::new(name, dir.0.join(name)).peers(peers.clone())).store::<Counter<1>>();
    let (a, b) = tokio::try_join!(member("a").start(), member("b").start()).unwrap();
    a.client().store::<Counter<1>>().write(7).await.unwrap();
    tokio::try_join!(a.shutdown(), b.shutdown()).unwrap();

    member("a").force_new_cluster().await.unwrap();
    let a = member("a").start().await.unwrap();
    assert_eq!(a.client().store::<Counter<1>>().write(1).await.unwrap(), 8);
    a.shutdown().await.unwrap();
}

#[tokio::test]
async fn a_local_cluster_keeps_its_stores_and_settings_over_a_crash() {
    let cluster = Node::local_cluster().store::<Counter<1>>().set("etcd.request_size_max", "64KiB");
    let mut cluster = cluster.start().await.unwrap();
    cluster.client(0).store::<Counter<1>>().write(7).await.unwrap();
    cluster.crash(0).await;
    cluster.restart(0).await.unwrap();

    let db = cluster.client(0);
    assert_eq!(db.store::<Counter<1>>().read(()).await.unwrap(), 7);
    let error = db.kv::<String>("").put("k", &"x".repeat(100_000)).await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Invalid, "{error}");
    cluster.stop().await;
}
