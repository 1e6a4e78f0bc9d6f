//! The console's pages without a browser, and `triune status`. `tests/operations/test_console.py` uses a browser.

mod cache;
mod figures;
mod queue;
mod requests;

use std::io::{Read as _, Write as _};
use std::net::TcpStream;
use std::process::Command;

use base64::prelude::{BASE64_STANDARD, Engine as _};
use serde_json::{Value, json};

use crate::admin_api::{etcd_call_as, page_as};
use crate::harness::{Cluster, Server, triune, until};
use crate::redis::{Redis, one_member};

/// Stored text that must never reach a page unescaped.
const MARKUP: &str = "<b>";
const ESCAPED: &str = "&lt;b&gt;";

/// Returns the response with its headers, for a user whose password is `hunter2`.
fn page_of(cluster: &Cluster, user: &str, path: &str) -> String {
    let page = page_as(&cluster.admin_addrs()[0], path, &format!("{user}:hunter2"));
    assert!(!page.contains(MARKUP), "{page}");
    page
}

/// Returns the response with its headers, while authentication is off.
fn page(cluster: &Cluster, path: &str) -> String {
    page_at(cluster, 0, path)
}

fn page_at(cluster: &Cluster, member: usize, path: &str) -> String {
    let mut stream = TcpStream::connect(&cluster.admin_addrs()[member]).unwrap();
    write!(stream, "GET {path} HTTP/1.0\r\nHost: localhost\r\n\r\n").unwrap();
    let page = std::io::read_to_string(stream).unwrap();
    assert!(!page.contains(MARKUP), "{page}");
    page
}

fn status(page: &str) -> &str {
    page.split(' ').nth(1).unwrap()
}

/// Returns the text of each cell in the column with this heading.
fn column(page: &str, heading: &str) -> Vec<String> {
    let start = format!(r#"data-label="{heading}""#);
    let text_of = |cell: &str| cell.split('<').filter_map(|part| Some(part.split_once('>')?.1)).collect::<String>();
    page.split(&start).skip(1).map(|rest| text_of(rest.split_once("</td>").unwrap().0).trim().to_owned()).collect()
}

/// Returns one of the metrics at the top of a page.
fn stat<'a>(page: &'a str, label: &str) -> &'a str {
    let (_, rest) = page.split_once(&format!("<dt>{label}</dt><dd>")).unwrap_or_else(|| panic!("{page}"));
    rest.split_once('<').unwrap().0
}

/// Returns the query of the link with this text, from its `?` on.
fn link(page: &str, text: &str) -> Option<String> {
    let (before, _) = page.split_once(&format!(r#"">{text}</a>"#))?;
    let query = &before[before.rfind('?').unwrap()..];
    Some(query.split('#').next().unwrap().replace("&amp;", "&"))
}

/// Adds a user with a role of the same name, which may read these keys.
fn add_user(cluster: &Cluster, name: &str, keys: &[&str]) {
    let call = |path: &str, body: Value| {
        etcd_call_as(&cluster.endpoints()[0], &format!("auth/{path}"), "root:hunter2", &body.to_string());
    };
    call("user/add", json!({ "name": name, "password": "hunter2" }));
    call("role/add", json!({ "name": name }));
    call("user/grant", json!({ "user": name, "role": name }));
    for key in keys {
        call("role/grant", json!({ "name": name, "perm": { "permType": 0, "key": BASE64_STANDARD.encode(key) } }));
    }
}

#[test]
fn the_first_page_counts_and_plots_one_commit() {
    let (cluster, addr) = one_member(&[]);
    let mut redis = Redis::connect(&addr);
    redis.call("SELECT 8;MULTI;KV.PUT row 1;MQ.PRODUCE orders 1 new;EXEC;MULTI;KV.PUT row 2;SET a 1;EXEC");
    redis.call("MULTI;KV.CHECK row MOD 99;KV.PUT row 3;EXEC");
    let first_page = until("the plot has percentiles", || {
        let page = page(&cluster, "/");
        let (_, plots) = page.split_once("Transactions per second").unwrap();
        let (plots, _) = plots.split_once("<h2>").unwrap();
        plots.contains("m0  p99 ").then(|| page.clone())
    });
    assert_eq!(column(&first_page, "Committed"), ["0", "2", "0"]);
    assert_eq!(column(&first_page, "Guard failed"), ["0", "1", "0"]);
}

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
    let is_whole = |(is_healthy, roles, _): &(bool, Vec<String>, Value)| {
        *is_healthy && roles == &["follower", "follower", "leader"]
    };
    let (.., found) = until("all members respond", || status().filter(is_whole));
    assert_eq!(found["members"][2]["name"], "m2");

    cluster.kill(1);
    cluster.kill(2);
    let (is_healthy, roles, _) = status().unwrap();
    assert!(!is_healthy && roles[1..] == ["unreachable"; 2], "the next response is already accurate: {roles:?}");
    let is_alone = |(_, roles, found): &(bool, Vec<String>, Value)| {
        roles[1..] == ["unreachable"; 2]
            && found["events"].to_string().contains("m2 is unreachable")
            && found["leader"].is_null()
    };
    let (is_healthy, _, found) = until("the member is alone", || status().filter(is_alone));
    assert!(!is_healthy && found["members"][1]["version"] == env!("CARGO_PKG_VERSION"), "{found}");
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

    let with_names = [
        "/topic?name=t&",
        "/topic?name=t&partition=0&",
        "/topic-activity?name=t&",
        "/search?name=t&",
        "/cache?key=list&",
        "/cache?pattern=*&",
    ];
    let without = [
        "/",
        "/topics",
        "/topic",
        "/search",
        "/consumer-groups",
        "/consumer-group",
        "/keys",
        "/cache",
        "/slow",
        "/audit",
    ];
    Redis::connect(&cluster.redis_addrs()[0]).call("RPUSH list <b>");
    for path in without.map(|path| format!("{path}?")).into_iter().chain(with_names.map(String::from)) {
        let values = ["", "-1", "9223372036854775807", "18446744073709551615", "-9223372036854775808"];
        for value in values.into_iter().chain(["%00%ff%", "%22%3E%3Cb%3E"]) {
            let names = [
                "skip", "filter", "offset", "before", "id", "prefix", "from", "database", "key", "text", "found",
                "find", "kind", "pattern", "cursor",
            ];
            // With a bad time or database, a page would not get to its other parameters.
            let skipped = if path.contains("/search?name") { "from" } else { "database" };
            let names = names.iter().filter(|name| path.ends_with('?') || (**name != skipped && !path.contains(*name)));
            let query = Vec::from_iter(names.map(|name| format!("{name}={value}"))).join("&");
            let page = page(&format!("{path}{query}"));
            assert!(page.contains("</html>") && !page.contains("<b>"), "{path} {value}: {page}");
        }
    }
    assert!(get("rebound.example", "/keys").unwrap().starts_with("HTTP/1.1 403"));
}
