//! The three stores of one cluster, on each kind of network.

use std::net::SocketAddr;

use triune_member::Handle;
use triune_member::host::{Host, Running};
use triune_mq::internal::NewTopic;
use triune_mq::internal::store::{MqStore, Op, Query, QueueReply};
use triune_transport::grpc::GrpcNetwork;
use triune_transport::mem::MemNetwork;
use triune_transport::tcp::TcpNetwork;

use crate::harness::{free_port, scratch, until};
use crate::redis::Redis;
use crate::{channel, get, put};

#[test]
fn three_stores_run_in_memory() {
    let network = MemNetwork::default();
    run(|host, _| host.start(network.clone()));
}

#[test]
fn three_stores_run_on_tcp() {
    run(|host, addr| host.start(TcpNetwork::new(addr)));
}

#[test]
fn three_stores_run_on_grpc() {
    run(|host, addr| host.start(GrpcNetwork::new(addr)));
}

/// Each member writes to all stores, and the next member reads that.
fn run(start: impl Fn(Host, SocketAddr) -> Running) {
    let (runtime, dir) = (tokio::runtime::Runtime::new().unwrap(), scratch());
    let addr = || format!("127.0.0.1:{}", free_port());
    let peers = ["a", "b", "c"].map(|name| (name, addr()));
    let initial = peers.each_ref().map(|(name, addr)| format!("{name}={addr}")).join(",");
    let configs = peers.map(|(name, peer)| {
        [
            ("node.name", name.into()),
            ("node.data_dir", dir.join(name).display().to_string()),
            ("node.initial_cluster", initial.clone()),
            ("node.listeners", "etcd,redis".into()),
            ("peer.addr", peer),
            ("etcd.addr", addr()),
            ("redis.addr", addr()),
            ("redis.cluster_addr", addr()),
        ]
    });
    let setting = |member: usize, path: &str| &configs[member].iter().find(|(key, _)| *key == path).unwrap().1;
    let members = runtime.block_on(async {
        let mut members = Vec::new();
        for (member, config) in configs.iter().enumerate() {
            let host = triune_node::testing::assemble(config).await.unwrap();
            members.push(start(host, setting(member, "peer.addr").parse().unwrap()));
        }
        Running::all_ready(members).await.unwrap()
    });
    for (writer, reader) in [(0, 1), (1, 2), (2, 0)] {
        let name = setting(writer, "node.name");
        let [mut to, mut from] = [writer, reader].map(|n| Redis::connect(setting(n, "redis.addr")));
        until("the cache takes a write", || (to.call(&format!("SET k {name}")) == "+OK").then_some(()));
        assert_eq!(from.call("GET k"), format!("$1 {name}"));
        runtime.block_on(async {
            let [to, from] = [writer, reader].map(|n| channel(setting(n, "etcd.addr")));
            put(&to, "k", name.as_bytes()).await.unwrap();
            assert_eq!(get(&from, "k", false).await.unwrap().unwrap(), name.as_bytes());

            let [to, from] = [writer, reader].map(|n| Handle::<MqStore>::new(members[n].member_client().clone()));
            to.write(Op::CreateTopics(vec![NewTopic::new(name, 1)])).await.unwrap();
            let topics = from.read(Query::Topics(Some(vec![name.clone()]))).await.unwrap();
            assert!(matches!(&topics, QueueReply::Topics(topics) if topics[0].is_ok()), "{topics:?}");
        });
    }
    for member in members {
        runtime.block_on(member.stop());
    }
    std::fs::remove_dir_all(dir).unwrap();
}
