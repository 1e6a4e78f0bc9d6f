//! The JSON gateway, locks and elections behave as in the current etcd. The cases are in `etcd/gateway.py`.

use std::process::Command;

use super::assert_equal;
use super::go_client::stdout;
use crate::harness::{Cluster, Server};

#[test]
fn a_json_client_sees_no_difference() {
    let session = |cluster: Cluster| {
        let endpoints = cluster.endpoints();
        let script = concat!(env!("CARGO_MANIFEST_DIR"), "/../tests/clients/etcd/gateway.py");
        stdout(Command::new("python3").args([script, &endpoints[0]]))
    };
    let expected = session(Cluster::start_current_etcd());
    assert_equal("Triune", &expected, &session(Cluster::start(Server::Triune { disk: "real" })));
}
