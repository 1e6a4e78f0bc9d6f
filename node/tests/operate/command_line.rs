//! The client commands from one address, their JSON, users, progress bars, and the start of the log.

use std::fs;
use std::io::{Read as _, Write as _};
use std::process::{Command, Stdio};

use serde_json::{Value, json};

use crate::harness::{Cluster, Server, output, until};
use crate::redis::{Redis, one_member};

#[test]
fn a_closed_pipe_is_no_failure() {
    let (cluster, _) = one_member(&[]);
    until("the member leads", || shell(&cluster, "triune member list && triune status").ok());
    for line in ["member list", "status", "status --watch"] {
        let (reader, writer) = std::io::pipe().unwrap();
        drop(reader);
        let done = command(&cluster, &format!("triune {line} --timeout=60s")).stdout(writer).output().unwrap();
        assert!(done.status.success(), "{line}: {done:?}");
    }
}

#[test]
fn skip_moves_a_record_to_the_dead_letters_and_the_offset_past_it() {
    let (cluster, _) = one_member(&[]);
    let run = |line: &str| shell(&cluster, line).unwrap();
    let parsed = |line: &str| serde_json::from_str::<Value>(&run(&format!("triune {line} --json"))).unwrap();
    until("the member leads", || shell(&cluster, "triune member list && triune status").ok());
    run(r"triune topic create t && printf 'k/1:bad\nk:worse\n' | triune produce t --key-separator : -H 'a=1;/%' -H b");

    // The group has no offset before the first skip.
    let skip = "triune consumer-group skip g --topic t --partition 0";
    assert!(shell(&cluster, skip).unwrap_err().contains("pass --offset 0"));
    assert!(shell(&cluster, &format!("{skip} --offset 1")).unwrap_err().contains("has offset 0"));
    for (offset, option, key, value) in [(0, "--offset 0", "k/1", "bad"), (1, "", "k", "worse")] {
        assert!(
            run(&format!("{skip} {option}")).contains(&format!("moved offset {offset} of partition 0 of t to dlq.g"))
        );
        assert_eq!(parsed("consumer-group describe g")["offsets"][0]["committed"], offset + 1);
        let letter = parsed("consume dlq.g --offset -1");
        assert_eq!(letter["offset"], offset);
        assert_eq!(letter["key"], key);
        assert_eq!(letter["value"], value);
        assert_eq!(letter["headers"][0], json!({ "name": "a", "value": "1;/%" }));
        assert_eq!(letter["headers"][1], json!({ "name": "b", "value": null }));
        assert_eq!(letter["headers"][4], json!({ "name": "__dlq.errors.offset", "value": offset.to_string() }));
    }
    assert!(shell(&cluster, skip).unwrap_err().contains("no record left"));
    assert!(run("triune topic redrive dlq.g").contains("dead letters sent again: 2"));
}

#[test]
fn one_address_serves_every_command_and_every_listing_has_json() {
    let (cluster, addr) = one_member(&[]);
    cluster.add_data_groups(1);
    let mut redis = Redis::connect(&addr);
    let run = |line: &str| shell(&cluster, line).unwrap();
    let parsed = |line: &str| serde_json::from_str::<Value>(&run(&format!("triune {line} --json"))).unwrap();

    run(r"triune topic create t && printf 'k:v\n\377\n' | triune produce t --key-separator : -H a=1=2 -H b");
    assert_eq!(run("triune consume t --headers --key-separator : --count 1"), "a=1=2,b\tk:v\n");
    let headers = json!([{ "name": "a", "value": "1=2" }, { "name": "b", "value": null }]);
    let mut last = parsed("consume t --offset -1");
    assert!(last["timestamp_ms"].take().as_i64() > Some(0));
    let value = json!({ "base64": "/w==" });
    assert_eq!(
        last,
        json!({ "topic": "t", "partition": 0, "offset": 1, "timestamp_ms": null, "key": null, "value": value, "headers": headers })
    );

    assert_eq!(parsed("topic list"), json!([{ "topic": "t", "partitions": 1 }]));
    assert_eq!(
        parsed("topic describe t"),
        json!([{
            "partition": 0, "leader": 1, "replicas": [1], "first_offset": 0, "first_local_offset": 0, "next_offset": 2
        }])
    );
    let setting = json!({ "setting": "cleanup.policy", "value": "delete" });
    assert!(parsed("topic settings t").as_array().unwrap().contains(&setting));
    assert_eq!(parsed("consumer-group reset g t --to 1"), json!([{ "partition": 0, "new_offset": 1 }]));
    assert_eq!(parsed("consumer-group list"), json!([{ "group": "g", "state": "Empty", "type": "consumer" }]));
    let offsets = json!([{ "topic": "t", "partition": 0, "committed": 1, "next_offset": 2, "lag": 1 }]);
    let group = json!({ "state": "Empty", "offsets": offsets, "deleted_unread": 0, "members": [] });
    assert_eq!(parsed("consumer-group describe g"), group);
    let ranges = json!([{ "slots": "0-16383", "count": 16384, "group": 0, "leader": "m0" }]);
    assert_eq!(parsed("slots list"), json!({ "ranges": ranges, "moves": [], "is_spread": false }));
    assert_eq!(parsed("source list"), json!([]));
    assert_eq!(parsed("member list")["members"][0]["name"], "m0");

    // The export and the import each cover group 0 and a data group.
    cluster.move_slots("{k}", 2000);
    assert_eq!(redis.call("FLUSHALL;MSET k v other v;SELECT 8;MSET k 8 other 8"), "+OK +OK +OK +OK");
    run("triune export redis dump.rdb");
    assert_eq!(redis.call("FLUSHALL"), "+OK");
    run("triune import redis dump.rdb --database 8=0 --database 0=9");
    assert_eq!(redis.call("SELECT 0;MGET k other;SELECT 9;MGET k other"), "+OK *2 $1 8 $1 8 +OK *2 $1 v $1 v");

    // The port's own option takes precedence.
    assert!(shell(&cluster, "triune topic list --brokers 127.0.0.1:1").unwrap_err().contains("no member is reachable"));
    let warned = run("TRIUNE_ENDPOINT=x triune topic list 2>&1");
    assert!(warned.contains("TRIUNE_ENDPOINT is unknown and ignored; did you mean TRIUNE_ENDPOINTS?"), "{warned}");
}

#[test]
fn an_added_user_can_run_the_books_transaction_and_nothing_else() {
    let mut cluster = Cluster::prepare_sized(Server::Triune { disk: "real" }, 1);
    let file = cluster.dir().join("password");
    fs::write(&file, "secret\n").unwrap();
    cluster.env(0, "TRIUNE_ROOT_PASSWORD_FILE", file);
    cluster.launch(0);
    let root = |line: &str| shell(&cluster, &format!("triune {line} --user root:secret --timeout 60s"));
    until("root can log in", || root("user list").ok());
    let log_in = |user: &str, password: &str| {
        let mut redis = Redis::open(&cluster.redis_addrs()[0]).unwrap();
        until("the login works", || (redis.call(&format!("AUTH {user} {password}")) == "+OK").then_some(()));
        redis
    };

    let added = root("user add anna --prefix order --cache jobs --scripts").unwrap();
    let password = added.split_once("password: ").unwrap().1.trim();
    let mut anna = log_in("anna", password);
    let reply = anna.call(TRANSACTION);
    assert!(reply.contains("+QUEUED *5") && !reply.contains('-'), "{reply}");
    let consumed = shell(&cluster, &format!("triune consume orders --headers --user anna:{password}"));
    let consumed = consumed.unwrap();
    assert!(consumed.starts_with("type=OrderPaid") && consumed.ends_with("\tpaid\n"), "{consumed}");
    for denied in ["KV.PUT other 1", "SET jobs2 1", "MQ.PRODUCE other k v", "TXN.ONCE other 1"] {
        assert!(anna.call(denied).starts_with("-NOPERM"), "{denied}");
    }

    // A failure changes nothing.
    assert!(root("user add anna --all").unwrap_err().contains("already exists"));
    assert!(root("user add ben --all --role none").unwrap_err().contains("role name not found"));
    assert!(anna.call("SET other 1").starts_with("-NOPERM"));
    root("user add ben --all --read-only --role monitor --new-password-file password").unwrap();
    let mut ben = log_in("ben", "secret");
    assert_eq!(ben.call("KV.GET order/42;GET order:42"), "$4 paid $4 paid");
    assert!(ben.call("KV.PUT order/42 lost").starts_with("-NOPERM"));
    assert!(ben.call("EVAL_RO \"return 1\" 0").starts_with("-NOPERM"));
    assert_eq!(anna.call("EVAL_RO \"return 1\" 0"), ":1");
    let reset = shell(&cluster, "triune consumer-group reset g orders --to 0 --user ben:secret").unwrap_err();
    assert!(reset.contains("GROUP_AUTHORIZATION_FAILED"), "{reset}");

    root("user add cleo --prefix 'a/[' --no-password").unwrap();
    let listed: Vec<Value> = serde_json::from_str(&root("user list --json").unwrap()).unwrap();
    for (user, access, kind, name) in [
        ("anna", "readwrite", "topic", "order*"),
        ("anna", "readwrite", "cache", "jobs"),
        ("anna", "read", "scripts", "run"),
        ("ben", "read", "kv", "*"),
        ("cleo", "readwrite", "cache", r"a/\[*"),
    ] {
        let row =
            json!({ "user": user, "role": format!("rights:{user}"), "access": access, "kind": kind, "name": name });
        assert!(listed.contains(&row), "{row} is not in {listed:?}");
    }

    root("user remove anna").unwrap();
    assert!(!root("user list").unwrap().contains("anna"));
    root("user add anna --kv other --cache other --new-password-file password").unwrap();
    let mut anna = log_in("anna", "secret");
    assert!(anna.call("KV.PUT other 1").starts_with(':') && anna.call("KV.GET order/42").starts_with("-NOPERM"));

    // With the same password, the open connection stays, and gets the new permissions.
    root("user set anna --kv other --kv order/42 --cache jobs --read-only --new-password-file password").unwrap();
    assert_eq!(anna.call("KV.GET order/42"), "$4 paid");
    assert!(anna.call("KV.PUT other 2").starts_with("-NOPERM") && anna.call("GET other").starts_with("-NOPERM"));
    fs::write(cluster.dir().join("next"), "next\n").unwrap();
    root("user set ben --prefix order --new-password-file next").unwrap();
    assert_eq!(log_in("ben", "next").call("SET order:43 new"), "+OK");
    assert!(!root("user list").unwrap().contains("monitor"));
    root("user set ben --prefix order").unwrap();
    log_in("ben", "next");
    // Without permissions, only the password changes. The variable has the exact bytes of the file.
    assert_eq!(root("user set ben --new-password-file password").unwrap(), "updated user ben\n");
    assert_eq!(log_in("ben", "secret").call("SET order:44 new"), "+OK");
    shell(&cluster, "TRIUNE_PASSWORD='secret\n' triune topic list --user ben").unwrap();
    assert!(root("user set ben").unwrap_err().contains("nothing to change"));
    assert!(root("user set nobody --new-password-file next").unwrap_err().contains("there is no user nobody"));
    root("user set ben --new-password-file next").unwrap();
    root("user set ben --prefix order --no-password").unwrap();
    assert!(shell(&cluster, "triune topic list --user ben:next").is_err());
    assert!(root("user set dora --all").unwrap().contains("password: "));

    assert!(root("user add emma --consume '*.events'").unwrap_err().contains("expected a topic name"));
    root("user add emma --topic orders --cache jobs --new-password-file password").unwrap();
    let changes = root("user set emma --consume 'order*' --produce orders --cache jobs").unwrap();
    let expected = [
        "granted --consume order* (read)",
        "granted --produce orders (create)",
        "granted --produce orders (write)",
        "revoked --topic orders (readwrite)",
        "updated user emma",
    ];
    assert_eq!(Vec::from_iter(changes.lines()), expected);
    let emma = |line: &str| shell(&cluster, &format!("{line} --user emma:secret"));
    emma("echo sent | triune produce orders").unwrap();
    assert!(emma("triune consume orders").unwrap().contains("sent"));
    assert!(emma("triune topic delete orders").unwrap_err().contains("TOPIC_AUTHORIZATION_FAILED"));

    assert_eq!(root("role set clerk --topic orders --cache jobs").unwrap().trim_end(), "added role clerk");
    let changes = root("role set clerk --cache jobs").unwrap();
    assert_eq!(Vec::from_iter(changes.lines()), ["revoked --topic orders (readwrite)", "updated role clerk"]);
    assert_eq!(root("role set clerk --cache jobs").unwrap().trim_end(), "role clerk is up to date");
}

#[test]
fn bars_are_drawn_only_on_a_terminal() {
    let (cluster, addr) = one_member(&[]);
    cluster.add_data_groups(1);
    Redis::connect(&addr);
    for (line, bar) in [
        ("triune backup b", "saving ["),
        ("triune restore b --data-dir d$$", "restoring ["),
        // Each of the two runs moves the slots.
        ("triune slots move 0-9 --to 2000 --database 0 && triune slots move 0-9 --to 0", "of 10 slots"),
    ] {
        let drawn = shell(&cluster, &format!("script -qec '{line}' /dev/null")).unwrap();
        assert!(drawn.contains(bar), "{drawn:?}");
        let piped = shell(&cluster, &format!("({line}) 2>&1")).unwrap();
        assert!(!piped.contains(bar) && !piped.contains(['\r', '\x1b']), "{piped:?}");
    }
}

#[test]
fn a_member_on_a_terminal_shows_that_it_joins_and_drains() {
    let cluster = Cluster::prepare_sized(Server::Triune { disk: "real" }, 1);
    let start = format!("exec triune start --name m --listeners= --peer-addr {}", cluster.peer_addrs()[0]);
    let mut script = command(&cluster, &format!("exec timeout 300 script -qfec '{start}' screen"));
    let mut script = script.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
    let screen = || String::from_utf8_lossy(&fs::read(cluster.dir().join("screen")).unwrap_or_default()).into_owned();
    until("it is ready", || screen().contains(" ready ").then_some(()));
    script.stdin.as_mut().unwrap().write_all(CTRL_C).unwrap();
    let mut drawn = String::new();
    script.stdout.take().unwrap().read_to_string(&mut drawn).unwrap();
    assert!(script.wait().unwrap().success() && drawn.contains("joining ") && drawn.contains("draining "), "{drawn:?}");
}

#[test]
fn the_log_begins_with_the_version_and_names_the_members() {
    let mut cluster = Cluster::prepare(Server::Triune { disk: "real" });
    cluster.flag("--log-format=json");
    cluster.env(0, "TRIUNE_COLOUR", "1");
    cluster.env(0, "TRIUNE_PEER_PORT_2380_TCP_ADDR", "10.0.0.1");
    (0..3).for_each(|at| cluster.launch(at));
    let events = until("a leader and a peer are named", || {
        let events =
            cluster.log_text(0).lines().map(serde_json::from_str::<Value>).collect::<Result<Vec<_>, _>>().ok()?;
        let events = Vec::from_iter(events.into_iter().map(|mut event| event["fields"].take()));
        let names =
            |field: &str| events.iter().any(|event| ["m0", "m1", "m2"].iter().any(|name| event[field] == *name));
        (names("leader") && names("peer")).then_some(events)
    });
    assert_eq!(events[0]["version"], env!("CARGO_PKG_VERSION"));
    assert!(events[0]["settings"].as_str().unwrap().contains("node.log_format=json"), "{}", events[0]);
    assert!(events.iter().filter_map(|event| event["variables"].as_str()).eq(["TRIUNE_COLOUR"]));
}

fn shell(cluster: &Cluster, line: &str) -> Result<String, String> {
    output(&mut command(cluster, line))
}

/// Runs in the cluster's directory. The first endpoint is dead.
fn command(cluster: &Cluster, line: &str) -> Command {
    let binaries = std::path::Path::new(env!("CARGO_BIN_EXE_triune")).parent().unwrap();
    let mut command = Command::new("/bin/sh");
    command.args(["-c", line]).current_dir(cluster.dir()).env_clear();
    command.env("PATH", format!("{}:/usr/bin:/bin", binaries.display())).env("TERM", "xterm");
    command.env("TRIUNE_ENDPOINTS", format!("127.0.0.1:1,{}", cluster.endpoints()[0]));
    command
}

/// The first example of `docs/using/transactions.md`.
const TRANSACTION: &str = "MULTI;TXN.ONCE order-42 86400;KV.PUT order/42 paid;SET order:42 paid EX 600;\
                           LPUSH jobs ship:42;MQ.PRODUCE orders 42 paid HEADER type OrderPaid;EXEC";
const CTRL_C: &[u8] = b"\x03";
