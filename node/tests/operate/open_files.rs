//! Idle connections cannot exhaust the file descriptors that storage and other clients need.

use std::net::TcpStream;

use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

use super::kafka::client::{Client, batch, produce};
use super::monitoring::metric;
use super::redis::Redis;
use super::{channel, put, runtime, serving};
use crate::harness::{Cluster, Server, until};

#[test]
fn the_soft_limit_is_raised() {
    let cluster = start("64:1000", &[]);
    let limits = [("process_max_fds", 1000.0), ("triune_limit_max{limit=\"open_files\"}", 500.0)];
    for (series, expected) in limits {
        assert_eq!(runtime().block_on(metric(&cluster.endpoints()[0], series)), Some(expected));
    }
}

#[test]
fn idle_connections_on_every_port_harm_neither_storage_nor_other_clients() {
    let Rlimit { maximum, .. } = getrlimit(Resource::Nofile);
    setrlimit(Resource::Nofile, Rlimit { current: maximum, maximum }).unwrap();
    let mut cluster = start("256:256", &["--storage-segment-size=1MiB"]);
    let (redis_addr, kafka_addr) = (cluster.redis_addrs().swap_remove(0), cluster.kafka_addrs().swap_remove(0));
    let mut earlier = Redis::connect(&redis_addr);

    let ports = [cluster.redis_addrs(), cluster.kafka_addrs(), cluster.endpoints(), cluster.peer_addrs()];
    let _idle: Vec<_> = ports.iter().flat_map(|addrs| [(); 300].map(|()| TcpStream::connect(&addrs[0]))).collect();

    // These writes need new log segments and a new segment file of the queue.
    runtime().block_on(async {
        let etcd = channel(&cluster.endpoints()[0]);
        serving(&etcd).await;
        for _ in 0..5 {
            put(&etcd, "key", &vec![7; 900 << 10]).await.unwrap();
        }
    });
    let mut kafka = Client::connect(&kafka_addr);
    kafka.create("t");
    assert_eq!(kafka.produce(&produce("t", batch("record"))), Ok(0));
    assert_eq!(Redis::connect(&redis_addr).call("SET new 1"), "+OK");
    assert_eq!(earlier.call("GET new"), "$1 1");
    until("the limit is logged", || cluster.log_text(0).contains("limit=\"open_files\"").then_some(()));
    cluster.check_running();
}

fn start(open_files: &'static str, flags: &[&'static str]) -> Cluster {
    let mut cluster = Cluster::prepare(Server::Triune { disk: "real" });
    cluster.open_files = Some(open_files);
    flags.iter().for_each(|flag| cluster.flag(flag));
    cluster.start_by(0, &[]);
    cluster.launch(0);
    runtime().block_on(async { serving(&channel(&cluster.endpoints()[0])).await });
    cluster
}
