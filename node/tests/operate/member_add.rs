//! The command that `triune member add` prints starts the member when it is pasted into a shell.

use std::path::Path;
use std::process::{Child, Command};

use super::{channel, get, put, runtime};
use crate::harness::{Cluster, Server, until_async};

struct KillOnDrop(Child);

impl Drop for KillOnDrop {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

#[test]
fn the_printed_command_joins_a_cluster_with_its_own_settings_by_host_name() {
    runtime().block_on(async {
        let mut cluster = Cluster::prepare(Server::Triune { disk: "real" });
        let settings = [("--protocol", "paxos,2000=zab"), ("--etcd-quota", "1 GiB")];
        cluster.start_by(0, &settings.map(|(flag, value)| (flag, value.to_owned())));
        cluster.launch(0);
        let endpoints = cluster.endpoints();
        let (first, added) = (channel(&endpoints[0]), channel(&endpoints[1]));
        until_async("a put succeeds", || async { put(&first, "before", b"1").await.ok() }).await;

        // All ports are given, because a port that the command chose could be reserved by another test.
        let triune = Path::new(env!("CARGO_BIN_EXE_triune"));
        let mut add = Command::new(triune);
        add.args(["member", "add", "m1", "--timeout", "60s", "--endpoints", &endpoints[0]]);
        let peer_addr = &cluster.peer_addrs()[1];
        for (flag, addr) in [
            ("--peer-addr", peer_addr),
            ("--etcd-addr", &endpoints[1]),
            ("--redis-addr", &cluster.redis_addrs()[1]),
            ("--redis-cluster-addr", &cluster.redis_cluster_addrs()[1]),
            ("--kafka-addr", &cluster.kafka_addrs()[1]),
        ] {
            add.args([flag, &addr.replace("127.0.0.1", "localhost")]);
        }
        let output = add.output().unwrap();
        assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
        let printed = String::from_utf8(output.stdout).unwrap();
        let line = printed.lines().find(|line| line.contains("triune start")).unwrap();

        let mut shell = Command::new("/bin/sh");
        shell.args(["-c", &format!("exec {line} 2> m1.log")]).current_dir(cluster.dir());
        let mut member = KillOnDrop(shell.env_clear().env("PATH", triune.parent().unwrap()).spawn().unwrap());
        let value = until_async("the new member serves", || {
            assert!(member.0.try_wait().unwrap().is_none(), "{line}\n{}", cluster.log_tail(1));
            async { get(&added, "before", false).await.ok() }
        });
        assert_eq!(value.await.unwrap(), b"1");
    });
}
