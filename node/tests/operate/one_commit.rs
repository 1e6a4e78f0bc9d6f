//! One commit from a Redis client, on real processes. Databases 0 to 7 are in memory, and 8 to 15 are durable.

use bytes::Bytes;
use triune_kv::pb::etcdserverpb::{
    AuthRoleGrantPermissionRequest, AuthRoleRequest, AuthUserGrantRoleRequest, Permission,
};
use triune_mq::wire::OffsetFetchRequest;
use triune_mq::{Batch, Record};

use crate::cluster::Cluster;
use crate::kafka::client::{Client, fetch};
use crate::redis::{Redis, one_member, retry};
use crate::redis_users::auth;
use crate::{channel, get, runtime, slots};

const ABORTED: &str = "-EXECABORT Transaction discarded because of: ";

/// Returns the reply to `EXEC`.
fn exec(redis: &mut Redis, body: &str) -> String {
    assert_eq!(redis.call(&format!("MULTI;{body}")), format!("+OK{}", " +QUEUED".repeat(body.split(';').count())));
    redis.call("EXEC")
}

fn kafka(cluster: &Cluster) -> Client {
    Client::connect(&cluster.kafka_addrs()[0])
}

fn records(cluster: &Cluster, topic: &str) -> Vec<Record> {
    let fetched = kafka(cluster).call(&fetch(topic, 0, 0)).responses.remove(0).partitions.remove(0);
    fetched.error_code.into_result().unwrap();
    fetched.records.0.into_iter().flat_map(Batch::split).flat_map(|batch| batch.records().unwrap()).collect()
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
    assert_eq!(invoice.headers, [("type".into(), Some("Created".into()))]);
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
fn guards_watches_and_blocked_workers_work_in_both_classes() {
    let (_cluster, addr) = one_member(&[]);
    let [mut redis, mut other] = [(); 2].map(|()| Redis::connect(&addr));
    assert_eq!(redis.call("TXN.ONCE id 60;TXN.ONCE id 60;TXN.FORGET id;TXN.ONCE id 60"), "+OK $-1 :1 +OK");
    for select in ["SELECT 0", "SELECT 8"] {
        redis.call(&format!("KV.DEL row;{select};WATCH k"));
        other.call(&format!("{select};SET k theirs"));
        assert_eq!(exec(&mut redis, "SET k ours;KV.PUT row v"), "*-1");
        assert_eq!(redis.call("KV.GET row;WATCH k"), "$-1 +OK");
        assert_eq!(exec(&mut redis, "SET k ours GET;KV.DEL row"), "*2 $6 theirs :0");
        assert_eq!(other.call("GET k"), "$4 ours");
    }

    other.send("BRPOP jobs 0\r\n");
    redis.await_blocked(1);
    redis.call("HELLO 3");
    let replies = exec(&mut redis, "LPUSH jobs ship;LPUSH k x;HGETALL none;SELECT 0;DEL k;GET k;PUBLISH news x");
    assert_eq!(replies, "*7 :1 -WRONGTYPE Operation against a key holding the wrong kind of value %0 +OK :1 _ :0");
    assert_eq!(other.reply(), "*2 $4 jobs $4 ship");
}

#[test]
fn a_transaction_with_bad_input_says_why_and_changes_nothing() {
    let (cluster, addr) = one_member(&["--mq-auto-create-topics=false", "--cache-work-max=1000"]);
    let mut redis = Redis::connect(&addr);
    crate::kafka::command(&cluster, "topic create orders", "").unwrap();
    redis.call("SELECT 8;SETRANGE text 9999 x");
    for (command, reason) in [
        ("MQ.PRODUCE ordres k v", "\"ordres\": it does not exist"),
        ("MQ.PRODUCE orders k v PARTITION 1", "partition does not exist"),
        ("MQ.PRODUCE orders k v HEADER type", "the header value is missing"),
        ("KV.CHECK row SIZE 1", "expected MOD"),
        ("TXN.ADVANCE cursor 5 4", "at least the bound"),
        ("LCS text text", "--cache-work-max"),
        ("SELECT 0;INCR n", "not 'incr'"),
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
fn each_store_checks_the_rights_of_the_connections_user() {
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
    retry("a login is required", || redis.call("KV.GET /app/a").starts_with("-NOAUTH").then_some(()));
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
    let (cluster, addr) = one_member(&["--groups", "3"]);
    let [mut redis, mut other] = [(); 2].map(|()| Redis::connect(&addr));
    // The keys `b`, `c` and `a` go to the groups 0, 1 and 2.
    slots::run(&cluster, 0, "slots rebalance").unwrap();
    crate::kafka::command(&cluster, "topic create t --partitions 3", "").unwrap();
    for select in ["SELECT 0", "SELECT 8"] {
        assert_eq!([redis.call(select), other.call(select)], ["+OK"; 2]);
        assert_eq!(exec(&mut redis, "SET a 1;SET b 2;SET c 3;GET a"), "*4 +OK +OK +OK $1 1");
        assert_eq!(redis.call("WATCH a b c"), "+OK");
        assert_eq!(other.call("SET c 4"), "+OK");
        assert_eq!(exec(&mut redis, "DEL a b"), "*-1");
        assert_eq!(redis.call("WATCH a b c"), "+OK");
        assert_eq!(exec(&mut redis, "DEL a b none;GET c"), "*2 :2 $1 4");
        assert_eq!(other.call("GET a;GET b"), "$-1 $-1");
        for body in ["RENAME c a", "DEL a;FLUSHDB", "DEL a;EVAL return 1 b"] {
            assert!(exec(&mut redis, body).starts_with("-CROSSSLOT"), "{body}");
        }
    }

    other.send("BRPOP a 0\r\n");
    redis.await_blocked(1);
    let body = "TXN.ONCE id 60;MSET b 5 c 6;INCR c;MGET c none b;LPUSH a job;\
                MQ.PRODUCE t k v PARTITION 0;MQ.PRODUCE t k v PARTITION 1;MQ.PRODUCE t k v PARTITION 2";
    assert_eq!(exec(&mut redis, body), "*8 +OK +OK :7 *3 $1 7 $-1 $1 5 :1 *2 :0 :0 *2 :1 :0 *2 :2 :0");
    assert_eq!(other.reply(), "*2 $1 a $3 job");
    assert_eq!(exec(&mut redis, body), "*-1");
    assert_eq!(other.call("EXISTS a"), ":0");
    assert_eq!(records(&cluster, "t").len(), 1);
}
