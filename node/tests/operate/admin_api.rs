//! The admin API: its errors, its permissions, and how the commands find it. `tls/ports.rs` adds TLS and client
//! certificates.

use std::io::{Read as _, Write as _};
use std::net::TcpStream;

use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use serde_json::{Value, json};

use crate::harness::{Cluster, Server, triune, until};

const JSON: &str = "Content-Type: application/json\r\n";
const READS: [&str; 10] = [
    "log-level",
    "status",
    "cluster-name",
    "upgrade",
    "groups",
    "slots",
    "sources",
    "requests/slow",
    "requests/top",
    "audit",
];
const CHANGES: [&str; 15] = [
    "log-level",
    "cluster-name",
    "upgrade/finish",
    "groups/grow",
    "groups/throttle",
    "groups/move",
    "groups/recover",
    "members/remove",
    "members/cancel-removal",
    "slots/move",
    "slots/spread",
    "slots/gather",
    "sources/resume",
    "sources/retry",
    "sources/forget",
];

#[test]
fn a_bad_request_gets_a_json_error_and_changes_nothing() {
    let cluster = ready_alone(Cluster::prepare(SERVER));
    let admin = &cluster.admin_addrs()[0];
    assert_eq!(post(admin, "cluster-name", r#"{"name": "shop"}"#), (200, json!({ "name": "shop" })));

    let rename = r#"{"name": "evil"}"#;
    let oversize = format!(r#"{{"name": "evil"}}{}"#, " ".repeat(17_000));
    let from_a_page = format!("{JSON}Origin: http://{admin}\r\n");
    for (line, headers, body, expected) in [
        ("POST /api/cluster-name", JSON, "{", 400),
        ("POST /api/cluster-name", JSON, "\0\u{1}", 400),
        ("POST /api/cluster-name", JSON, r#"{"name": 7}"#, 400),
        ("POST /api/cluster-name", JSON, r#"{"name": "evil", "nmae": ""}"#, 400),
        ("POST /api/cluster-name", JSON, r#"{"name": "a b"}"#, 409),
        ("POST /api/cluster-name", JSON, &oversize, 413),
        ("POST /api/cluster-name", "", rename, 415),
        ("POST /api/cluster-name", "Content-Type: text/plain; application/json\r\n", rename, 415),
        ("POST /api/cluster-name", &from_a_page, rename, 403),
        ("PUT /api/cluster-name", JSON, rename, 405),
        ("OPTIONS /api/cluster-name", "", "", 405),
        ("GET /api/slots/spread", "", "", 405),
        ("POST /api/status", JSON, "{}", 405),
        ("GET /api/status", "Host: evil.example\r\n", "", 403),
        ("GET /api/nothing", "", "", 404),
        ("GET /api/groups?fresh", "", "", 400),
        ("POST /api/groups/recover", JSON, r#"{"group": 2000}"#, 400),
        ("POST /api/slots/move", JSON, r#"{"first": 9, "last": 8, "to": 0}"#, 400),
        ("POST /api/members/remove", JSON, r#"{"member": "m9"}"#, 404),
        ("POST /api/members/remove", JSON, r#"{"member": "m0"}"#, 409),
    ] {
        let (status, answer) = request(admin, line, headers, body);
        assert_eq!((status, &answer["is_outcome_unknown"]), (expected, &json!(false)), "{line} {headers}: {answer}");
        assert!(answer["error"].is_string(), "{answer}");
    }
    assert_eq!(request(admin, "GET /api/cluster-name", "", ""), (200, json!({ "name": "shop" })));
}

#[test]
fn every_request_needs_its_role() {
    let mut cluster = Cluster::prepare(SERVER);
    let file = cluster.dir().join("password");
    std::fs::write(&file, "secret").unwrap();
    cluster.flag(format!("--root-password-file={}", file.display()).leak());
    let cluster = ready_alone(cluster);
    let admin = &cluster.admin_addrs()[0];
    let etcd = &cluster.endpoints()[0];
    let etcd_call = |path: &str, token: &str, body: Value| {
        let (status, answer) = request(etcd, &format!("POST /v3/auth/{path}"), token, &body.to_string());
        assert_eq!(status, 200, "{answer}");
        answer
    };
    let token = etcd_call("authenticate", "", json!({ "name": "root", "password": "secret" }));
    let token = format!("Authorization: {}\r\n", token["token"].as_str().unwrap());
    etcd_call("user/add", &token, json!({ "name": "watcher", "password": "eyes" }));
    etcd_call("role/add", &token, json!({ "name": "monitor" }));
    etcd_call("user/grant", &token, json!({ "user": "watcher", "role": "monitor" }));
    etcd_call("user/add", &token, json!({ "name": "nobody", "password": "eyes" }));

    let basic = |login: &str| format!("{JSON}Authorization: Basic {}\r\n", BASE64_STANDARD.encode(login));
    let reads = READS.map(|path| format!("GET /api/{path}"));
    let changes = CHANGES.map(|path| format!("POST /api/{path}"));
    for line in reads.iter().chain(&changes) {
        assert_eq!(request(admin, line, JSON, "").0, 401, "{line}");
        let is_in_console = ["GET /api/status", "GET /api/groups"].contains(&line.as_str());
        let expected = if is_in_console { 200 } else { 403 };
        assert_eq!(request(admin, line, &basic("watcher:eyes"), "").0, expected, "{line}");
        assert_eq!(request(admin, line, &basic("nobody:eyes"), "").0, 403, "{line}");
        assert_eq!(request(etcd, line, &basic("root:secret"), "").0, 404, "{line} on the etcd port");
    }
    for line in &reads {
        assert_eq!(request(admin, line, &basic("root:secret"), "").0, 200, "{line}");
        assert_eq!(request(admin, line, &token, "").0, 200, "{line}");
    }
    assert_eq!(request(admin, "GET /api/status", &basic("root:wrong"), "").0, 401);
    for headers in [token.replace(": ", ": bearer "), basic("root:secret").replace("Basic", "BASIC")] {
        assert_eq!(request(admin, "GET /api/status", &headers, "").0, 200, "{headers}");
    }

    let status = |user: &str| triune(&[&"status", &"--endpoints", etcd, &"--user", &user]);
    assert!(status("nobody:eyes").unwrap_err().contains("requires the role monitor or root"));
    assert!(status("watcher:eyes").unwrap().contains("is led by m0"));
    assert!(status("root:secret").unwrap().contains("is led by m0"));
}

#[test]
fn the_log_level_changes_without_a_restart_and_without_a_leader() {
    let mut cluster = Cluster::start(SERVER);
    cluster.kill(1);
    cluster.kill(2);
    let admin = &cluster.admin_addrs()[0];
    assert!(!cluster.log_text(0).contains("DEBUG"));
    assert!(triune(&[&"log-level", &"loud", &"--endpoints", admin]).unwrap_err().contains("expected error, warn"));

    let with_a_dead_member = format!("{},{admin}", cluster.admin_addrs()[1]);
    let error = triune(&[&"log-level", &"info,triune_consensus=debug", &"--endpoints", &with_a_dead_member]);
    assert!(error.unwrap_err().contains("cannot connect"));
    cluster.await_log(0, "DEBUG");
    let printed = triune(&[&"log-level", &"--endpoints", admin]).unwrap();
    assert!(printed.contains("info,triune_consensus=debug (configured: info)"), "{printed}");
    assert!(triune(&[&"log-level", &"--reset", &"--endpoints", admin]).unwrap().trim_end().ends_with("  info"));
}

#[test]
fn commands_take_either_port_and_explain_any_other() {
    let mut cluster = ready_alone(Cluster::prepare(SERVER));
    let status = |endpoint: &str| triune(&[&"status", &"--endpoints", &endpoint]);
    status(&cluster.endpoints()[0]).unwrap();
    status(&cluster.admin_addrs()[0]).unwrap();
    for addrs in [cluster.redis_addrs(), cluster.kafka_addrs(), cluster.peer_addrs()] {
        let error = status(&addrs[0]).unwrap_err();
        assert!(error.contains("a Redis, Kafka or peer port") && error.contains("etcd address"), "{error}");
    }

    cluster.kill(0);
    cluster.flag("--listeners=etcd");
    cluster.launch(0);
    until("the etcd port is open", || TcpStream::connect(&cluster.endpoints()[0]).ok());
    let error = status(&cluster.endpoints()[0]).unwrap_err();
    assert!(error.contains("add admin to its --listeners"), "{error}");
}

#[test]
fn a_member_is_removed_through_its_own_port() {
    let mut cluster = Cluster::start(SERVER);
    let admin = cluster.admin_addrs();
    let removal = once_voters_are_stable(|| match post(&admin[2], "members/remove", r#"{"member": "m2"}"#) {
        (202, removal) => Ok(removal),
        (_, error) => Err(error.to_string()),
    });
    let id = removal.unwrap()["id"].clone();
    until("the others no longer list it", || {
        let (_, groups) = request(&admin[0], "GET /api/groups?linearizable=true", "", "");
        groups["members"].as_array()?.iter().all(|member| member["id"] != id).then_some(())
    });
    assert!(until("it exits", || cluster.exited(2)).success());

    // The only other voter is gone, so no change can begin. That is a definite failure.
    cluster.kill(1);
    let (status, answer) = post(&admin[0], "cluster-name", r#"{"name": "late"}"#);
    assert_eq!((status, &answer["is_outcome_unknown"]), (503, &json!(false)), "{answer}");
}

/// Makes a membership change. Like etcd, a member rejects one until the voters have been connected for some seconds,
/// and nothing shows when that is. Any other failure is returned.
pub fn once_voters_are_stable<T>(mut change: impl FnMut() -> Result<T, String>) -> Result<T, String> {
    until("the voters are stable", || match change() {
        Err(error) if error.contains("unhealthy cluster") => None,
        result => Some(result),
    })
}

/// Starts the first member as a cluster of its own.
fn ready_alone(mut cluster: Cluster) -> Cluster {
    cluster.start_by(0, &[]);
    cluster.launch(0);
    cluster.await_ready(0);
    cluster
}

fn post(addr: &str, path: &str, body: &str) -> (u16, Value) {
    request(addr, &format!("POST /api/{path}"), JSON, body)
}

/// Makes a call of etcd's JSON gateway with the login `name:password`. It must succeed.
pub fn etcd_call_as(addr: &str, path: &str, login: &str, body: &str) {
    let (status, answer) = try_etcd_call_as(addr, path, login, body);
    assert_eq!(status, 200, "{answer}");
}

/// Like [`etcd_call_as`], and returns the status and the body.
pub fn try_etcd_call_as(addr: &str, path: &str, login: &str, body: &str) -> (u16, Value) {
    let (name, password) = login.split_once(':').unwrap();
    let login = json!({ "name": name, "password": password }).to_string();
    let (_, answer) = request(addr, "POST /v3/auth/authenticate", "", &login);
    let token = format!("Authorization: {}\r\n", answer["token"].as_str().unwrap());
    request(addr, &format!("POST /v3/{path}"), &token, body)
}

/// Returns the response to a `GET` with the login `name:password`.
pub fn page_as(addr: &str, path: &str, login: &str) -> String {
    let mut stream = TcpStream::connect(addr).unwrap();
    write!(stream, "GET {path} HTTP/1.0\r\nAuthorization: Basic {}\r\n\r\n", BASE64_STANDARD.encode(login)).unwrap();
    std::io::read_to_string(stream).unwrap()
}

/// Returns the status, and the body if it is JSON.
fn request(addr: &str, line: &str, headers: &str, body: &str) -> (u16, Value) {
    let host = if headers.contains("Host:") { String::new() } else { format!("Host: {addr}\r\n") };
    let text = format!("{line} HTTP/1.0\r\n{host}{headers}Content-Length: {}\r\n\r\n{body}", body.len());
    let mut stream = TcpStream::connect(addr).unwrap();
    stream.write_all(text.as_bytes()).unwrap();
    let mut response = Vec::new();
    // A server that leaves a body unread resets the connection after its response.
    let _ = stream.read_to_end(&mut response);
    let response = String::from_utf8(response).unwrap();
    let (head, body) = response.split_once("\r\n\r\n").unwrap();
    (head.split(' ').nth(1).unwrap().parse().unwrap(), serde_json::from_str(body).unwrap_or_default())
}

const SERVER: Server = Server::Triune { disk: "real" };
