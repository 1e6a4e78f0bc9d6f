//! etcd's Go client gets the same responses from Triune as from the current etcd. The cases are in `go_client.go`.
//!
//! These tests need `go` in `PATH` and `TRIUNE_ETCD_DIR` (see `scripts/install etcd`).

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use super::{assert_equal, run};
use crate::harness::{Cluster, Server};

#[test]
fn the_current_go_client_sees_no_difference() {
    let client = build("3.7.4");
    let session = |mut cluster: Cluster| {
        let healthy = run_cases(&client, &cluster, &["put", "sizes", "nested", "health"]);
        cluster.kill(1);
        cluster.kill(2);
        healthy + &stdout(Command::new(&client).arg(&cluster.endpoints()[0]).arg("minority"))
    };
    let expected = session(Cluster::start_current_etcd());
    println!("{expected}");
    assert_equal("Triune", &expected, &session(Cluster::start(Server::Triune { disk: "real" })));

    // Not compared with etcd, whose responses to such bursts would depend on the load of the machine.
    let bursts = run_cases(&client, &Cluster::start(Server::Triune { disk: "real" }), &["streams"]);
    assert_eq!(bursts, "## streams\nlast renewal: 600\nevent for watch 7\n");
}

/// This release sends its list of endpoints as the `:authority`.
#[test]
fn go_client_3_5_0_is_served() {
    let client = build("3.5.0");
    let cluster = Cluster::start(Server::Triune { disk: "real" });
    assert_eq!(run_cases(&client, &cluster, &["put"]), "## put\nplain: <nil>\ngzip: <nil>\n");
}

fn run_cases(client: &Path, cluster: &Cluster, cases: &[&str]) -> String {
    let endpoints = cluster.endpoints().join(",");
    stdout(Command::new(client).arg(endpoints).args(cases))
}

/// Builds the program with this release of the client, which also determines the versions of all other modules.
fn build(version: &str) -> PathBuf {
    let dir = Path::new(env!("CARGO_TARGET_TMPDIR")).join(format!("go-client-{version}"));
    fs::create_dir_all(&dir).unwrap();
    let module = format!("module client\ngo 1.26.0\nrequire go.etcd.io/etcd/client/v3 v{version}\n");
    fs::write(dir.join("go.mod"), module).unwrap();
    fs::copy(concat!(env!("CARGO_MANIFEST_DIR"), "/tests/clients/go_client.go"), dir.join("main.go")).unwrap();
    stdout(Command::new("go").current_dir(&dir).args(["build", "-mod=mod", "-buildvcs=false", "-o", "client"]));
    dir.join("client")
}

pub fn stdout(command: &mut Command) -> String {
    let output = run(command);
    assert!(output.status.success(), "{command:?} failed:\n{}", String::from_utf8_lossy(&output.stderr));
    String::from_utf8(output.stdout).unwrap()
}
