//! Real clients that keep running while their cluster is restored from a backup.

use std::fs::{self, File};
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};

use crate::harness::{Cluster, Server, triune, until};
use crate::kafka::client::{Client, batch, produce};
use crate::{channel, put, runtime, serving};

/// Every revision and offset after a jump is above this.
pub const JUMP_MIN: i64 = 1 << 40;

/// A client process with one file for all its output. It is killed when dropped.
pub struct Running {
    child: Child,
    output: PathBuf,
}

#[test]
#[ignore = "needs etcdctl and kcat; the gate runs it"]
fn clients_that_run_across_restores_miss_no_write_silently() {
    let mut cluster = Cluster::prepare_sized(Server::Triune { disk: "real" }, 1);
    cluster.launch(0);
    let (etcd, kafka, file) = (cluster.endpoints().remove(0), cluster.kafka_addrs().remove(0), cluster.dir().join("b"));
    Client::connect(&kafka).create("t");
    let revision = write(&cluster, "kept", 5);
    triune(&[&"backup", &file, &"--endpoints", &etcd]).unwrap();

    // With -E, kcat keeps running while all brokers are down. `latest` would skip records after an offset out of range.
    let kcat = |name, mode| Running::start(&cluster, name, &format!("kcat -b {kafka} -E -u {mode}"));
    let consumers = [
        kcat("alone", "-C -t t -o beginning -X auto.offset.reset=latest"),
        kcat("uncommitted", "-C -t t -o beginning -X auto.offset.reset=error -X isolation.level=read_uncommitted"),
        kcat("member", "-X auto.offset.reset=earliest -X heartbeat.interval.ms=100 -G g t"),
    ];
    let mut watch = Running::start(&cluster, "watch", &format!("etcdctl --endpoints {etcd} watch k --rev {revision}"));
    let mut last_revision = write(&cluster, "lost", 20);
    consumers.iter().chain([&watch]).for_each(|client| client.await_all("lost", 20));

    // The second restore loses what the first one has written. Each writes fewer records than it loses, or more.
    for (round, count) in [("first", 10), ("second", 30)] {
        cluster.kill(0);
        fs::remove_dir_all(cluster.data(0)).unwrap();
        triune(&[&"restore", &file, &"--data-dir", &cluster.data(0)]).unwrap();
        cluster.launch(0);
        let revision = write(&cluster, round, count);
        assert!(revision - count > last_revision.max(JUMP_MIN));
        consumers.iter().for_each(|consumer| consumer.await_all(round, count));

        // A watch that reconnects before the election is cancelled because there is no leader. Its client then tries to
        // resume it.
        until("the watch ends with an error", || watch.printed().find("watch was canceled"));
        assert!(!watch.printed().contains(round));
        let again = format!("etcdctl --endpoints {etcd} watch k --rev {}", last_revision + 1);
        let again = Running::start(&cluster, "again", &again);
        until("it cannot be continued", || again.printed().find("required revision has been compacted"));
        last_revision = revision;
        watch = Running::start(
            &cluster,
            round,
            &format!("etcdctl --endpoints {etcd} watch k --rev {}", revision - count + 1),
        );
        watch.await_all(round, count);
    }
}

/// Puts and produces the values `name-0` and so on. Returns the last revision.
fn write(cluster: &Cluster, name: &str, count: i64) -> i64 {
    runtime().block_on(async {
        let etcd = channel(&cluster.endpoints()[0]);
        serving(&etcd).await;
        let (mut kafka, mut revision) = (Client::connect(&cluster.kafka_addrs()[0]), 0);
        for value in (0..count).map(|n| format!("{name}-{n}")) {
            revision = put(&etcd, "k", value.as_bytes()).await.unwrap();
            kafka.produce(&produce("t", batch(value))).unwrap();
        }
        revision
    })
}

impl Running {
    pub fn start(cluster: &Cluster, name: &str, command_line: &str) -> Self {
        let (output, mut words) = (cluster.dir().join(name), command_line.split(' '));
        let file = File::create(&output).unwrap();
        let mut command = Command::new(words.next().unwrap());
        command.args(words).stdin(Stdio::null()).stdout(file.try_clone().unwrap()).stderr(file);
        Self { child: command.spawn().unwrap(), output }
    }

    pub fn printed(&self) -> String {
        fs::read_to_string(&self.output).unwrap()
    }

    fn await_all(&self, name: &str, count: i64) {
        until(&format!("{} has all of {name}", self.output.display()), || {
            let printed = self.printed();
            (0..count).all(|n| printed.contains(&format!("{name}-{n}\n"))).then_some(())
        });
    }
}

impl Drop for Running {
    fn drop(&mut self) {
        // It may have exited already.
        _ = self.child.kill();
        _ = self.child.wait();
    }
}
