//! The console's pages without a browser, and `triune status`. `scripts/check-console` uses a browser.

use std::io::{Read as _, Write as _};
use std::net::TcpStream;
use std::process::Command;

use serde_json::Value;

use crate::harness::{Cluster, Server, triune, until};

#[test]
fn status_shows_all_members_from_one_address_even_without_a_leader() {
    let mut cluster = Cluster::start(Server::Triune { disk: "real" });
    let endpoint = cluster.endpoints().remove(0);
    let status = || {
        let arguments = ["status", "--json", "--endpoints", &endpoint];
        let output = Command::new(env!("CARGO_BIN_EXE_triune")).args(arguments).output().unwrap();
        let found = serde_json::from_slice::<Value>(&output.stdout).ok()?;
        let members = found["members"].as_array().unwrap().iter();
        let mut roles = Vec::from_iter(members.map(|member| member["role"].as_str().unwrap().to_owned()));
        roles.sort();
        Some((output.status.success(), roles, found))
    };
    let is_whole =
        |(is_well, roles, _): &(bool, Vec<String>, Value)| *is_well && roles == &["follower", "follower", "leader"];
    let (.., found) = until("all members answer", || status().filter(is_whole));
    assert_eq!(found["members"][2]["name"], "m2");

    cluster.kill(1);
    cluster.kill(2);
    let (is_well, roles, _) = status().unwrap();
    assert!(!is_well && roles[1..] == ["unreachable"; 2], "the very next answer is true: {roles:?}");
    let is_alone = |(_, roles, found): &(bool, Vec<String>, Value)| {
        roles[1..] == ["unreachable"; 2]
            && found["events"].to_string().contains("m2 is unreachable")
            && found["leader"].is_null()
    };
    let (is_well, _, found) = until("the member is alone", || status().filter(is_alone));
    assert!(!is_well && found["members"][1]["version"] == env!("CARGO_PKG_VERSION"), "{found}");
}

#[test]
fn pages_escape_stored_bytes_and_survive_any_parameter() {
    let mut cluster = Cluster::prepare_sized(Server::Triune { disk: "real" }, 1);
    cluster.launch(0);
    let get = |host: &str, path: &str| {
        let (mut stream, mut response) = (TcpStream::connect(&cluster.admin_addrs()[0]).ok()?, String::new());
        write!(stream, "GET {path} HTTP/1.1\r\nHost: {host}\r\nConnection: close\r\n\r\n").ok()?;
        stream.read_to_string(&mut response).ok().map(|_| response)
    };
    let page = |path: &str| get("localhost:1", path).unwrap();
    until("the member serves", || get("[::1]:1", "/readyz").filter(|page| page.starts_with("HTTP/1.1 200")));
    assert!(get("[::1]:1", "/keys").unwrap().starts_with("HTTP/1.1 200"));
    let endpoint = cluster.endpoints().remove(0);
    triune(&[&"topic", &"create", &"t", &"--endpoints", &endpoint]).unwrap();
    triune(&[&"consumer-group", &"reset", &"<b>", &"t", &"--to=earliest", &"--endpoints", &endpoint]).unwrap();
    let groups = page("/consumer-groups");
    assert!(
        groups.contains("&lt;b&gt;") && !groups.contains("<b>") && groups.contains("default-src 'none'"),
        "{groups}"
    );

    for path in
        ["/?", "/topics?", "/topic?", "/topic?name=t&", "/consumer-groups?", "/consumer-group?", "/keys?", "/cache?"]
    {
        for value in ["", "-1", "9223372036854775807", "-9223372036854775808", "%00%ff%", "%22%3E%3Cb%3E"] {
            let names = ["skip", "filter", "offset", "id", "prefix", "from", "database", "key"];
            let page = page(&format!("{path}{}", names.map(|name| format!("{name}={value}")).join("&")));
            assert!(page.contains("</html>") && !page.contains("<b>"), "{path} {value}: {page}");
        }
    }
    assert!(get("rebound.example", "/keys").unwrap().starts_with("HTTP/1.1 403"));
}
