//! One commit from a Redis client, on real processes.

use bytes::Bytes;
use triune_kv::pb::etcdserverpb::{
    AuthRoleGrantPermissionRequest, AuthRoleRequest, AuthUserGrantRoleRequest, Permission,
};
use triune_mq::wire::OffsetFetchRequest;
use triune_mq::{Batch, RawRecord};

use crate::harness::{Cluster, Server, triune, until};
use crate::kafka::client::{Client, fetch};
use crate::monitoring::metric;
use crate::redis::{Redis, one_member};
use crate::redis_users::auth;
use crate::{channel, get, runtime};

const ABORTED: &str = "-EXECABORT Transaction discarded because of: ";

/// Returns the reply to `EXEC`.
fn exec(redis: &mut Redis, body: &str) -> String {
    assert_eq!(redis.call(&format!("MULTI;{body}")), format!("+OK{}", " +QUEUED".repeat(body.split(';').count())));
    redis.call("EXEC")
}

fn kafka(cluster: &Cluster) -> Client {
    Client::connect(&cluster.kafka_addrs()[0])
}

fn records(cluster: &Cluster, topic: &str) -> Vec<RawRecord> {
    let fetched = kafka(cluster).call(&fetch(topic, 0, 0)).responses.remove(0).partitions.remove(0);
    fetched.error_code.into_result().unwrap();
    fetched.records.0.into_iter().flat_map(Batch::split).flat_map(|batch| batch.records().unwrap()).collect()
}

#[test]
fn a_cursor_of_a_deleted_topic_does_not_skip_the_new_topics_records() {
    let (cluster, addr) = one_member(&[]);
    cluster.add_data_groups(1);
    let mut redis = Redis::connect(&addr);
    let bill = |from, to| format!("TXN.ADVANCE billing/orders/0 {from} {to};MQ.COMMIT billing orders 0 {to}");
    let order = "MQ.PRODUCE orders key value PARTITION 0";
    kafka(&cluster).create("orders");
    redis.call(&[order; 2].join(";"));
    assert_eq!(exec(&mut redis, &bill(0, 2)), "*2 +OK +OK");
    assert_eq!(exec(&mut redis, &bill(0, 1)), "*-1", "a repetition is no error");

    triune(&[&"topic", &"delete", &"orders", &"--brokers", &cluster.kafka_addrs()[0]]).unwrap();
    kafka(&cluster).create("orders");
    assert_eq!(redis.call(order), "*2 :0 :0");
    let error = exec(&mut redis, &bill(0, 1));
    assert!(error.starts_with('-') && error.contains("TXN.FORGET"), "{error}");
    assert_eq!(redis.call("TXN.FORGET billing/orders/0"), ":1");
    assert_eq!(exec(&mut redis, &bill(0, 1)), "*2 +OK +OK");
    assert_eq!(redis.call("TXN.FORGET billing/orders/0"), ":1");
    assert!(exec(&mut redis, &bill(0, 1)).contains("disagree"), "the group has passed the record");
}

#[test]
fn a_consumer_transforms_and_writes_exactly_once() {
    let (cluster, addr) = one_member(&[]);
    let mut redis = Redis::connect(&addr);
    kafka(&cluster).create("orders");
    let revision = redis.call("KV.PUT /stock/7 5")[1..].parse::<i64>().unwrap();
    let body = |revision| {
        format!(
            "TXN.ADVANCE billing/orders/0 17 20;KV.CHECK /stock/7 MOD {revision};KV.PUT /stock/7 4;\
             SET stock:7 4 EX 600;MQ.PRODUCE invoices 42 paid HEADER type Created;MQ.COMMIT billing orders 0 20"
        )
    };
    assert_eq!(exec(&mut redis, &body(revision + 1)), "*-1");
    assert_eq!(redis.call("TXN.CURSOR billing/orders/0;KV.GET /stock/7;GET stock:7"), ":0 $1 5 $-1");
    assert_eq!(exec(&mut redis, &body(revision)), format!("*6 +OK +OK :{} +OK *2 :0 :0 +OK", revision + 1));
    assert_eq!(exec(&mut redis, &body(revision + 1)), "*-1", "the cursor has passed 17");

    assert_eq!(redis.call("TXN.CURSOR billing/orders/0;GET stock:7"), ":20 $1 4");
    assert!((1..=600).contains(&redis.call("TTL stock:7")[1..].parse().unwrap()));
    let row = runtime().block_on(async { get(&channel(&cluster.endpoints()[0]), "/stock/7", false).await });
    assert_eq!(row.unwrap().unwrap(), b"4");
    let [invoice] = &records(&cluster, "invoices")[..] else { panic!("not exactly one invoice") };
    assert_eq!((&invoice.key, &invoice.value), (&Some("42".into()), &Some("paid".into())));
    assert_eq!(invoice.headers[..1], [("type".into(), Some("Created".into()))]);
    assert_eq!(invoice.headers[1].0, "triune-id");
    let offsets = kafka(&cluster).call(&OffsetFetchRequest { group_id: "billing".into(), ..Default::default() });
    assert_eq!(offsets.topics[0].partitions[0].committed_offset, 20);

    // Null differs from empty.
    let nulls = r#"MQ.PRODUCE t "" "";MQ.PRODUCE t "" v NOKEY;MQ.PRODUCE t k "" NOVALUE PARTITION 0"#;
    assert_eq!(exec(&mut redis, nulls), "*3 *2 :0 :0 *2 :0 :1 *2 :0 :2");
    let found: Vec<_> = records(&cluster, "t").into_iter().map(|record| [record.key, record.value]).collect();
    let expected = [[Some(""), Some("")], [None, Some("v")], [Some("k"), None]];
    assert_eq!(found, expected.map(|pair| pair.map(|text| text.map(Bytes::from))));
}

#[test]
fn guards_watches_and_blocked_workers_work_in_a_transaction_across_stores() {
    let (_cluster, addr) = one_member(&[]);
    let [mut redis, mut other] = [(); 2].map(|()| Redis::connect(&addr));
    assert_eq!(redis.call("TXN.ONCE id 60;TXN.ONCE id 60;TXN.FORGET id;TXN.ONCE id 60"), "+OK +OK :1 +OK");
    redis.call("WATCH k");
    other.call("SET k theirs");
    assert_eq!(exec(&mut redis, "SET k ours;KV.PUT row v"), "*-1");
    assert_eq!(redis.call("KV.GET row;WATCH k"), "$-1 +OK");
    assert_eq!(exec(&mut redis, "SET k ours GET;KV.DEL row"), "*2 $6 theirs :0");
    assert_eq!(other.call("GET k"), "$4 ours");

    other.send("BRPOP jobs 0\r\n");
    redis.await_blocked(1);
    redis.call("HELLO 3");
    let replies = exec(&mut redis, "LPUSH jobs ship;HGETALL none;DEL k;GET k;PUBLISH news x;KV.GET row");
    assert_eq!(replies, "*6 :1 %0 :1 _ :0 _");
    assert_eq!(other.reply(), "*2 $4 jobs $4 ship");
}

#[test]
fn a_transaction_with_bad_input_reports_why_and_changes_nothing() {
    let (cluster, addr) = one_member(&["--mq-auto-create-topics=false", "--cache-work-max=1000"]);
    let mut redis = Redis::connect(&addr);
    crate::kafka::command(&cluster, "topic create orders", "").unwrap();
    redis.call("SETRANGE text 9999 x");
    for (command, reason) in [
        ("MQ.PRODUCE ordres k v", "\"ordres\": it does not exist"),
        ("MQ.PRODUCE orders k v PARTITION 1", "partition does not exist"),
        ("MQ.PRODUCE orders k v HEADER type", "the header value is missing"),
        ("KV.CHECK row SIZE 1", "expected MOD"),
        ("TXN.ADVANCE cursor 5 4", "at least the bound"),
        ("LCS text text", "--cache-work-max"),
    ] {
        let reply = exec(&mut redis, &format!("KV.PUT row v;SET k v;MQ.PRODUCE orders k v;{command}"));
        assert!(reply.starts_with(ABORTED) && reply.contains(reason), "{command}: {reply}");
    }
    assert_eq!(redis.call("KV.GET row;GET k"), "$-1 $-1");
    assert_eq!(records(&cluster, "orders"), []);
    let reply = redis.call("EVAL \"return redis.call('KV.PUT', 'row', 'v')\" 0");
    assert!(reply.contains("not allowed from script"), "{reply}");
}

#[test]
fn the_request_limit_of_etcd_does_not_bound_the_cache_part_of_a_multi() {
    let (_cluster, addr) = one_member(&["--etcd-request-size-max=1KiB", "--cache-request-size-max=2MiB"]);
    let mut redis = Redis::connect(&addr);
    let value = "x".repeat(50_000);
    for (command, reply) in [
        (format!("APPEND k {value}"), ":50000"),
        (format!("EVAL \"return redis.call('append', 'k', ARGV[1])\" 0 {value}"), ":100000"),
    ] {
        assert_eq!(exec(&mut redis, &format!("KV.GET row;{command}")), format!("*2 $-1 {reply}"));
    }

    let reply = exec(&mut redis, &format!("KV.PUT row {value};DEL k"));
    assert!(reply.starts_with(&format!("{ABORTED}LIMIT")), "{reply}");
    let reply = exec(&mut redis, &format!("KV.GET row{}", format!(";SET k {value}").repeat(42)));
    assert!(reply.ends_with("raise --cache-request-size-max"), "{reply}");
    assert_eq!(redis.call("STRLEN k"), ":100000");
}

#[test]
fn a_transaction_with_too_many_arguments_is_rejected() {
    let (_cluster, addr) = one_member(&[]);
    let mut redis = Redis::connect(&addr);
    let pushes = format!(";RPUSH list{}", " x".repeat(25_000)).repeat(20);
    let reply = exec(&mut redis, &format!("KV.GET row{pushes}"));
    assert!(reply.ends_with("may have 500000 arguments"), "{reply}");
}

#[test]
fn each_store_checks_the_permissions_of_the_connections_user() {
    let (cluster, addr) = one_member(&[]);
    let mut redis = Redis::connect(&addr);
    assert_eq!(redis.call("ACL SETUSER root on >secret;ACL SETUSER app on >pw ~app:* +@all"), "+OK +OK");
    runtime().block_on(async {
        let endpoint = &cluster.endpoints()[0];
        auth(endpoint, "RoleAdd", AuthRoleRequest { role: "app".into() }).await.unwrap();
        let perm = Some(Permission { perm_type: 2, key: "/app/".into(), range_end: "/app0".into() });
        auth(endpoint, "RoleGrantPermission", AuthRoleGrantPermissionRequest { name: "app".into(), perm })
            .await
            .unwrap();
        for name in ["root", "app"] {
            let request = AuthUserGrantRoleRequest { user: name.into(), role: name.into() };
            auth(endpoint, "UserGrantRole", request).await.unwrap();
        }
        auth(endpoint, "AuthEnable", ()).await.unwrap();
    });
    until("a login is required", || redis.call("KV.GET /app/a").starts_with("-NOAUTH").then_some(()));
    assert_eq!(redis.call("AUTH app pw"), "+OK");
    for (command, name) in
        [("KV.GET /secret", "/secret"), ("MQ.PRODUCE audit k v", "audit"), ("TXN.FORGET mark", "mark")]
    {
        let reply = exec(&mut redis, &format!("SET app:a 1;KV.PUT /app/a 1;{command}"));
        assert!(reply.starts_with(&format!("{ABORTED}NOPERM")) && reply.ends_with(&format!("{name}\"")), "{reply}");
    }
    assert_eq!(exec(&mut redis, "SET app:a 2 GET;KV.GET /app/a"), "*2 $-1 $-1");
}

#[test]
fn a_transaction_takes_keys_and_partitions_of_any_group() {
    let (cluster, addr) = one_member(&[]);
    let [mut redis, mut other] = [(); 2].map(|()| Redis::connect(&addr));
    cluster.divide_slots_among_three_groups();
    crate::kafka::command(&cluster, "topic create t --partitions 3", "").unwrap();
    assert_eq!(exec(&mut redis, "SET a 1;SET b 2;SET c 3;GET a"), "*4 +OK +OK +OK $1 1");
    assert_eq!(redis.call("WATCH a b c"), "+OK");
    assert_eq!(other.call("SET c 4"), "+OK");
    assert_eq!(exec(&mut redis, "DEL a b"), "*-1");
    assert_eq!(redis.call("WATCH a b c"), "+OK");
    assert_eq!(exec(&mut redis, "DEL a b none;GET c"), "*2 :2 $1 4");
    assert_eq!(other.call("GET a;GET b"), "$-1 $-1");
    for body in ["DEL a;SORT c BY w*", "DEL a;FLUSHDB", "DEL c;EVAL return 2 a b"] {
        assert!(exec(&mut redis, body).starts_with("-CROSSSLOT"), "{body}");
    }

    other.send("BRPOP a 0\r\n");
    redis.await_blocked(1);
    let body = "TXN.ONCE id 60;MSET b 5 c 6;INCR c;MGET c none b;LPUSH a job;\
                MQ.PRODUCE t k v PARTITION 0;MQ.PRODUCE t k v PARTITION 1;MQ.PRODUCE t k v PARTITION 2";
    let first = "*8 +OK +OK :7 *3 $1 7 $-1 $1 5 :1 *2 :0 :0 *2 :1 :0 *2 :2 :0";
    // A step that fails in any group leaves the id unspent.
    for key in ["b", "c"] {
        let reply = exec(&mut redis, &format!("{body};LPUSH {key} job"));
        assert!(reply.starts_with(&format!("{ABORTED}REJECTED LPUSH \"{key}\" failed: WRONGTYPE")), "{reply}");
    }
    assert_eq!(exec(&mut redis, body), first);
    assert_eq!(other.reply(), "*2 $1 a $3 job");
    assert_eq!(exec(&mut redis, body), first);
    assert_eq!(other.call("EXISTS a"), ":0");
    assert_eq!(records(&cluster, "t").len(), 1);
}

#[test]
fn scripts_commit_with_the_other_stores_in_any_group() {
    let cluster = Cluster::start_with(Server::Triune { disk: "real" }, &["--redis-cluster-database=8"]);
    cluster.divide_slots_among_three_groups();
    let mut subscriber = Redis::connect(&cluster.redis_addrs()[0]);
    assert_eq!(subscriber.call("SUBSCRIBE news"), "*3 $9 subscribe $4 news :1");
    let count = "\"redis.call('publish', 'news', KEYS[1]) return redis.call('incr', '{' .. KEYS[1] .. '}n')\"";
    for (addr, key) in cluster.redis_addrs().iter().zip(["a", "b", "c"]) {
        let mut redis = Redis::connect(addr);
        assert_eq!(redis.call("SELECT 8"), "+OK");
        let body =
            format!("TXN.ONCE {key} 60;SET {{{key}}}n 4;EVAL {count} 1 {key};KV.DEL row;SELECT 0;SET {key} 1;SELECT 8");
        assert_eq!(exec(&mut redis, &body), "*7 +OK +OK :5 :0 +OK +OK +OK");
        assert_eq!(subscriber.reply(), format!("*3 $7 message $4 news $1 {key}"));
        assert_eq!(exec(&mut redis, &body), "*7 +OK +OK :5 :0 +OK +OK +OK");
        assert!(exec(&mut redis, &body.replace("n 4", "n 9")).ends_with("or for other commands"));

        let reply = exec(&mut redis, &format!("KV.PUT row v;INCR {{{key}}}n;EVAL \"while true do end\" 1 {key}"));
        assert!(reply.starts_with(ABORTED) && reply.ends_with("may run for 1 s"), "{reply}");
        assert_eq!(redis.call(&format!("GET {{{key}}}n;KV.GET row")), "$1 5 $-1");
    }
    let mut redis = Redis::connect(&cluster.redis_addrs()[0]);
    assert_eq!(redis.call("SELECT 8"), "+OK");
    assert_eq!(exec(&mut redis, &format!("EVAL {count} 1 a;EVAL {count} 1 b;EVAL {count} 1 c")), "*3 :6 :6 :6");
    assert!(exec(&mut redis, &format!("EVAL {count} 1 a;RENAME {{b}}n {{c}}n")).starts_with("-CROSSSLOT"));
}

#[test]
fn scripts_in_transactions_share_a_key_with_plain_writes_and_other_scripts() {
    const ROUNDS: usize = 100;
    let (_cluster, addr) = one_member(&[]);
    let script = "EVAL \"return redis.call('set', 'n', (redis.call('get', 'n') or 0) + 1)\" 0";
    let in_transaction = format!("MULTI;KV.DEL row;{script};EXEC");
    let in_transaction = (in_transaction.as_str(), "+OK +QUEUED +QUEUED *2 :0 +OK");
    let clients = [in_transaction, in_transaction, (script, "+OK"), ("INCR n", ":")];
    std::thread::scope(|scope| {
        for (request, expected) in clients {
            let mut redis = Redis::connect(&addr);
            scope.spawn(move || {
                assert_eq!(redis.call("SELECT 8"), "+OK");
                for _ in 0..ROUNDS {
                    let reply = redis.call(request);
                    assert!(reply.starts_with(expected), "{request}: {reply}");
                }
            });
        }
    });
    assert_eq!(Redis::connect(&addr).call("SELECT 8;INCRBY n 0"), format!("+OK :{}", clients.len() * ROUNDS));
}

#[test]
fn txn_exec_takes_keys_of_any_group_on_the_cluster_port_of_every_member() {
    let cluster = Cluster::start_with(Server::Triune { disk: "real" }, &["--redis-cluster-database=8"]);
    // Two of the three members follow in each group.
    cluster.divide_slots_among_three_groups();
    for (member, addr) in cluster.redis_cluster_addrs().iter().enumerate() {
        let call = |request: &str| Redis::open(addr).map(|mut redis| redis.call(request));
        let order =
            format!("TXN.EXEC 3 TXN.ONCE id{member} 600 2 INCR a 2 INCR b 2 INCR c 3 KV.PUT row v 4 MQ.PRODUCE t k v");
        // An election can reject an attempt or hide its result. The id makes it safe to retry.
        let commit = || until("the order commits", || call(&order).filter(|reply| reply.starts_with("*6")));
        assert_eq!(commit(), commit());
        let read = until("the keys are read", || call("TXN.EXEC 4 MGET a b c").filter(|reply| reply.starts_with('*')));
        assert_eq!(read, format!("*1 *3{}", format!(" $1 {}", member + 1).repeat(3)));
    }
}

#[test]
fn a_command_with_keys_in_several_groups_fails_inside_multi_as_it_does_outside() {
    let (cluster, addr) = one_member(&[]);
    cluster.divide_slots_among_three_groups();
    let mut redis = Redis::connect(&addr);
    assert_eq!(redis.call("SET a 1"), "+OK");
    for command in ["RENAME a b", "LMOVE b c LEFT RIGHT", "SUNION b c", "MSETNX b 1 c 1", "BLPOP b c 0"] {
        let outside = redis.call(command);
        assert!(outside.starts_with("-CROSSSLOT"), "{command}: {outside}");
        assert_eq!(exec(&mut redis, &format!("DEL a;{command}")), outside);
        assert_eq!(exec(&mut redis, &format!("DEL a;KV.PUT row v;{command}")), outside);
    }

    assert_eq!(exec(&mut redis, "RENAME a {a}2;RPUSH c job;RPOPLPUSH c {c}2"), "*3 +OK :1 $3 job");
    let stat = |name| runtime().block_on(metric(&cluster.endpoints()[0], name)).unwrap();
    assert!(stat("triune_cache_votes_total") >= 2.0 && stat("triune_cache_holds") == 0.0);
}

#[test]
fn a_new_offset_beyond_the_limit_is_rejected_before_anything_has_changed() {
    let (cluster, addr) = one_member(&["--limit-override=mq.offsets_bytes_max=1"]);
    let mut redis = Redis::connect(&addr);
    kafka(&cluster).create("t");
    let body = |at| format!("INCR count;MQ.COMMIT group{at} t 0 7");
    // The limit leaves space for one offset.
    let (stored, rejected): (Vec<_>, Vec<_>) = (0..3).partition(|at| exec(&mut redis, &body(*at)).starts_with('*'));
    assert_eq!((stored.len(), redis.call("GET count")), (1, "$1 1".into()));
    stored.into_iter().for_each(|at| assert!(exec(&mut redis, &body(at)).starts_with('*')));
    rejected.into_iter().for_each(|at| assert!(exec(&mut redis, &body(at)).contains("mq.offsets_bytes_max")));
}
