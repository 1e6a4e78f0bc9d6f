//! The flags that `triune member add` prints let the member join.

use super::{channel, get, put, runtime};
use crate::harness::{Cluster, Server, triune, until_async};

#[test]
fn a_member_joins_by_host_name_with_the_printed_flags() {
    runtime().block_on(async {
        let mut cluster = Cluster::prepare(Server::Triune { disk: "real" });
        cluster.flag("--protocol=paxos,2000=zab");
        cluster.start_by(0, &[]);
        cluster.launch(0);
        let endpoints = cluster.endpoints();
        let first = channel(&endpoints[0]);
        until_async("a put succeeds", || async { put(&first, "before", b"1").await.ok() }).await;

        let peers = cluster.peer_addrs();
        let peer_addr = peers[1].replace("127.0.0.1", "localhost");
        let target = format!("--endpoints={}", endpoints[0]);
        let printed =
            triune(&[&"member", &"add", &"m1", &"--timeout=60s", &"--peer-addr", &peer_addr, &target]).unwrap();
        assert!(printed.contains(&format!("\n  --name m1 --join {}\n", peers[0])), "{printed}");

        cluster.start_by(1, &[("--join", peers[0].clone()), ("--peer-advertise", peer_addr)]);
        cluster.launch(1);
        let added = channel(&endpoints[1]);
        let value = until_async("the new member serves", || async { get(&added, "before", false).await.ok() });
        assert_eq!(value.await.unwrap(), b"1");
    });
}
