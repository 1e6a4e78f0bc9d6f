//! From a real PostgreSQL server into the three stores. `txn/src/source/tests` tests the reader under random faults.

use std::sync::atomic::{AtomicBool, Ordering};

use crate::harness::{Cluster, Server, triune, until};
use crate::kafka::command;
use crate::maintenance::http_get;
use crate::postgres::Postgres;
use crate::redis::{Redis, leader, one_member};
use crate::slots::run;
use crate::{channel, get, runtime};

const WAIT: &str = "SOURCE.WAIT shop 60000";

/// Returns a database with the outbox, and the flag that makes it the source `shop`.
pub(crate) fn database() -> (Postgres, &'static str) {
    let postgres = Postgres::start();
    postgres.sql(&triune(&[&"source", &"sql", &"postgres"]).unwrap());
    postgres.sql("CREATE ROLE reader LOGIN; SELECT triune.allow('reader', 'source')");
    let flag = format!("--source=shop=postgres://reader:hunter2@127.0.0.1:{}/postgres", postgres.port);
    (postgres, flag.leak())
}

fn connect(cluster: &Cluster, member: usize) -> Redis {
    Redis::connect(&cluster.redis_addrs()[member])
}

/// Returns the words that `triune source list` prints below its heading.
fn list(cluster: &Cluster, member: usize) -> String {
    let table = until("a leader answers", || run(cluster, member, "source list").ok());
    Vec::from_iter(table.lines().skip(1).flat_map(str::split_whitespace)).join(" ")
}

fn push(postgres: &Postgres, value: &str) {
    postgres.sql(&format!("SELECT triune.redis(0, 'RPUSH', 'list', '{value}')"));
}

#[test]
#[ignore = "needs PostgreSQL; the gate runs it"]
fn a_sql_transaction_reaches_all_stores_and_a_follower_waits_for_it() {
    let (postgres, source) = database();
    let cluster = Cluster::start_with_data_groups(Server::Triune { disk: "real" }, 2, &[source]);
    let follower = (leader(&cluster) + 1) % 3;
    let mut redis = connect(&cluster, follower);
    until("the topic exists", || command(&cluster, "topic create orders --partitions 3", "").ok());
    cluster.spread_slots();
    assert_eq!(redis.call("SELECT 8;SET order:42 old"), "+OK +OK");
    postgres.sql(
        r#"CREATE TABLE orders (id int PRIMARY KEY, state text); INSERT INTO orders VALUES (42, 'new');
        BEGIN; SELECT triune.put('/orders/42', 'never'), triune.publish('orders', '42', 'never'); ROLLBACK;
        BEGIN;
        UPDATE orders SET state = 'paid' WHERE id = 42;
        SELECT triune.redis(8, 'DEL', 'order:42');
        SELECT triune.redis(0, 'LPUSH', 'queue:default', '{"class":"Ship","args":[42]}');
        SELECT triune.publish('orders', '42', '{"state":"paid"}', headers => '{"type":"OrderPaid"}');
        SELECT triune.put('/orders/42', 'paid');
        COMMIT;"#,
    );
    let job = r#"*1 $28 {"class":"Ship","args":[42]}"#;
    let replies = redis.call(&format!("{WAIT};GET order:42;SELECT 0;LRANGE queue:default 0 -1"));
    assert_eq!(replies, format!("+OK $-1 +OK {job}"));
    let value = runtime().block_on(async { get(&channel(&cluster.endpoints()[follower]), "/orders/42", false).await });
    assert_eq!(value.unwrap().unwrap(), b"paid");
    assert_eq!(command(&cluster, "consume orders", "").unwrap(), r#"{"state":"paid"}"#);
    postgres.wait_until("SELECT count(*) = 0 FROM triune.calls");
    assert_eq!(list(&cluster, follower), "shop running 1 0 0.0s 0");

    assert!(redis.call("SOURCE.WAIT other 60000").starts_with("-REJECTED the leader has no source named \"other\""));
    assert!(redis.call("SOURCE.WAIT shop 0").contains("from 1 to"));
    assert!((0..3).all(|member| !cluster.log_text(member).contains("hunter2")));
}

#[test]
#[ignore = "needs PostgreSQL; the gate runs it"]
fn a_transaction_that_can_never_apply_is_rejected_whole_but_still_invalidates() {
    let (postgres, source) = database();
    let (cluster, addr) = one_member(&[source]);
    let mut redis = Redis::connect(&addr);
    command(&cluster, "topic create orders --partitions 1", "").unwrap();
    assert_eq!(redis.call("MSET order:1 old kept old page old"), "+OK");
    // The source is locked out until all four wait, so they are read as one batch.
    let blocked = "REVOKE USAGE ON SCHEMA triune FROM reader";
    postgres.sql(&format!(
        "CREATE TABLE orders (id int PRIMARY KEY);
        SELECT triune.track('orders', invalidate => 'order:{{id}}', database => 0); {blocked};
        SELECT triune.redis(0, 'RPUSH', 'list', 'before'), triune.put('k', '1');
        BEGIN;
        INSERT INTO orders VALUES (1);
        SELECT triune.redis(0, 'RPUSH', 'list', 'bad'), triune.redis(0, 'DEL', 'kept'), triune.invalidate(0, 'page');
        SELECT triune.publish('orders', 'k', 'v', partition => 7);
        COMMIT;
        SELECT triune.redis(0, 'RPUSH', 'list', 'after'), triune.put('k', '2');
        SELECT triune.put('k', '3'), triune.redis(0, 'INCR', 'list');
        SELECT triune.allow('reader', 'source')"
    ));
    let replies = redis.call(&format!("{WAIT};LRANGE list 0 -1;KV.GET k;MGET order:1 kept page"));
    assert_eq!(replies, "+OK *2 $6 before $5 after $1 2 *3 $-1 $3 old $-1");
    let rejected = postgres.sql("SELECT count(*), count(DISTINCT txn), string_agg(reason, ' ') FROM triune.rejected");
    assert!(rejected.starts_with("7|2|") && rejected.contains("partition"), "{rejected}");
    let failed = postgres
        .sql("SELECT encode(args[1], 'escape') FROM triune.rejected WHERE reason LIKE '%WRONGTYPE%' ORDER BY n");
    assert_eq!(failed, "KV.PUT\nINCR");
    postgres.wait_until("SELECT count(*) = 0 FROM triune.calls");
    let listed = list(&cluster, 0);
    assert!(listed.starts_with("shop running 2 0 0.0s 2 shop has rejected transactions."), "{listed}");
    let metrics = runtime().block_on(http_get(&cluster.endpoints()[0], "/metrics"));
    for series in [
        r#"triune_source_state{source="shop",state="running"} 1"#,
        r#"triune_source_applied_total{source="shop"} 2"#,
        r#"triune_source_rejected_total{source="shop"} 2"#,
        r#"triune_source_backlog{source="shop"} 0"#,
        r#"triune_source_oldest_seconds{source="shop"} 0"#,
        r#"triune_source_rejections{source="shop"} 2"#,
    ] {
        assert!(metrics.contains(series), "{series}");
    }
    cluster.await_log(0, "rejected a transaction");
    cluster.await_log(0, "WRONGTYPE");
}

#[test]
#[ignore = "needs PostgreSQL; the gate runs it"]
fn the_effects_need_the_permissions_of_the_user_with_the_name_of_the_source() {
    let (postgres, source) = database();
    let password = postgres.write("root-password", "secret");
    let (cluster, addr) = one_member(&[source, format!("--root-password-file={}", password.display()).leak()]);
    let mut redis = until("root can log in", || {
        let mut redis = Redis::open(&addr)?;
        (redis.call("AUTH root secret;SELECT 8;MSET a:1 old b:1 old") == "+OK +OK +OK").then_some(redis)
    });
    let waits_for_user =
        || run(&cluster, 0, "source list --user root:secret").unwrap().contains("the user shop is missing");
    until("the idle source reports the mistake", || waits_for_user().then_some(()));
    postgres.sql(
        "SELECT triune.redis(8, 'SET', 'a:2', 'new');
        SELECT triune.invalidate(8, 'a:1'), triune.invalidate(8, 'b:1')",
    );
    assert!(run(&cluster, 0, "source list").unwrap_err().contains("user name is empty"));
    assert!(redis.call("SOURCE.WAIT shop 2000").starts_with("-TIMEOUT"), "nothing is rejected meanwhile");
    assert!(waits_for_user());
    assert_eq!(redis.call("ACL SETUSER shop on ~a:* +set +del"), "+OK");
    assert_eq!(redis.call(&format!("{WAIT};MGET a:2 a:1 b:1")), "+OK *3 $3 new $-1 $3 old");
    assert!(postgres.sql("SELECT min(reason) FROM triune.rejected").contains("b:1"));
}

#[test]
#[ignore = "needs PostgreSQL; the gate runs it"]
fn a_script_that_fails_rejects_its_transaction_whole_and_the_source_continues() {
    let (postgres, source) = database();
    let password = postgres.write("root-password", "secret");
    let (_cluster, addr) = one_member(&[source, format!("--root-password-file={}", password.display()).leak()]);
    let [mut redis, mut subscriber] = [(); 2].map(|()| {
        until("root can log in", || {
            let mut redis = Redis::open(&addr)?;
            (redis.call("AUTH root secret") == "+OK").then_some(redis)
        })
    });
    assert_eq!(subscriber.call("SUBSCRIBE news"), "*3 $9 subscribe $4 news :1");

    // The source has no user yet, so all transactions wait, and are read as one batch.
    let push = "triune.script(0, 'EVAL', $$redis.call('rpush', 'list', ARGV[1])$$, args => ";
    postgres.sql(&format!("SELECT {push}'{{first}}'), triune.redis(8, 'PUBLISH', 'news', 'a')"));
    let failing = [
        ("triune.script(0, 'EVAL', $$error('broken')$$)", "broken"),
        ("triune.script(0, 'EVAL', 'while true do end')", "may run for 1 s"),
        ("triune.script(0, 'EVALSHA', repeat('0', 40))", "NOSCRIPT"),
        ("triune.script(0, 'FCALL', 'missing')", "Function not found"),
        ("triune.script(0, 'EVAL', $$redis.call('get', 'secret')$$)", "can't access"),
        ("triune.script(0, 'EVAL', 'return 1', '{secret}')", "NOPERM"),
        ("triune.redis(0, 'PUBLISH', 'private', 'x')", "private"),
    ];
    for (call, _) in failing {
        postgres.sql(&format!("SELECT {push}'{{never}}'), triune.redis(0, 'PUBLISH', 'news', 'never'), {call}"));
    }
    postgres.sql(&format!("SELECT {push}'{{last}}'), triune.redis(0, 'PUBLISH', 'news', 'b')"));
    assert_eq!(redis.call("ACL SETUSER shop on ~list &news +@all"), "+OK");

    assert_eq!(redis.call(&format!("{WAIT};LRANGE list 0 -1")), "+OK *2 $5 first $4 last");
    assert_eq!([subscriber.reply(), subscriber.reply()], ["a", "b"].map(|it| format!("*3 $7 message $4 news $1 {it}")));
    let rejected = postgres.sql("SELECT count(*), min(reason) FROM triune.rejected GROUP BY txn ORDER BY txn");
    assert_eq!(rejected.lines().count(), failing.len(), "{rejected}");
    for (line, (_, reason)) in rejected.lines().zip(failing) {
        assert!(line.starts_with("3|") && line.contains(reason), "{reason}: {line}");
    }
}

#[test]
#[ignore = "needs PostgreSQL; the gate runs it"]
fn a_source_waits_for_its_database_and_repeats_nothing_after_a_failover() {
    let postgres = Postgres::start();
    let standby = postgres.standby();
    let hosts = format!("127.0.0.1:{},127.0.0.1:{}", postgres.port, standby.port);
    postgres.sql("CREATE ROLE reader LOGIN");
    let (cluster, addr) = one_member(&[format!("--source=shop=postgres://reader@{hosts}/postgres").leak()]);
    let mut redis = Redis::connect(&addr);
    until("the outbox is missed", || list(&cluster, 0).contains("triune source sql").then_some(()));
    postgres.sql(&triune(&[&"source", &"sql", &"postgres"]).unwrap());

    // The standby gets this transaction, but not its cleanup.
    push(&postgres, "a");
    standby.wait_until("SELECT count(*) = 1 FROM triune.commits");
    standby.crash();
    postgres.sql("SELECT triune.allow('reader', 'source')");
    assert_eq!(redis.call(WAIT), "+OK");

    postgres.crash();
    assert!(redis.call("SOURCE.WAIT shop 100").starts_with("-TIMEOUT"));
    until("the source waits", || list(&cluster, 0).starts_with("shop waiting 1 - - - shop is waiting:").then_some(()));
    postgres.restart();
    push(&postgres, "b");
    assert_eq!(redis.call(WAIT), "+OK");

    postgres.crash();
    standby.restart();
    standby.promote();
    standby.sql("SELECT triune.allow('reader', 'source')");
    push(&standby, "c");
    assert_eq!(redis.call(&format!("{WAIT};LRANGE list 0 -1")), "+OK *3 $1 a $1 b $1 c");
    cluster.await_log(0, "the database was rolled back");
}

#[test]
#[ignore = "needs PostgreSQL; the gate runs it"]
fn nothing_is_lost_or_repeated_when_the_leader_is_killed_under_load() {
    let (postgres, source) = database();
    let mut cluster = Cluster::start_with(Server::Triune { disk: "real" }, &[source]);
    let leader = leader(&cluster);
    let mut redis = connect(&cluster, (leader + 1) % 3);
    postgres.sql("CREATE TABLE counter AS SELECT 0 AS n");
    let step = "WITH next AS (UPDATE counter SET n = n + 1 RETURNING n) \
                SELECT triune.redis(0, 'RPUSH', 'list', n::text), pg_sleep(0.002) FROM next;";
    let is_done = AtomicBool::new(false);
    let mut read_own_writes = |count: u64| {
        postgres.wait_until(&format!("SELECT n >= {count} FROM counter"));
        let committed: u64 = postgres.sql("SELECT n FROM counter").parse().unwrap();
        // After a split vote, the election takes longer than the port waits for a leader.
        let reply = until("there is a leader", || Some(redis.call(WAIT)).filter(|it| !it.starts_with("-LOADING")));
        assert_eq!(reply, "+OK");
        let applied = until("the cache serves", || redis.call("LLEN list").strip_prefix(':')?.parse::<u64>().ok());
        assert!(applied >= committed, "{applied} of {committed}");
        committed
    };
    std::thread::scope(|scope| {
        let writers = [(); 2].map(|()| {
            scope.spawn(|| {
                // The bound stops the writers if the test fails.
                (0..200)
                    .take_while(|_| !is_done.load(Ordering::Relaxed))
                    .for_each(|_| _ = postgres.sql(&step.repeat(50)));
            })
        });
        let before = read_own_writes(100);
        cluster.kill(leader);
        read_own_writes(before + 100);
        is_done.store(true, Ordering::Relaxed);
        writers.into_iter().for_each(|writer| writer.join().unwrap());
    });
    let count = read_own_writes(0);
    let expected = (1..=count).map(|n| format!(" ${} {n}", n.to_string().len()));
    assert_eq!(redis.call("LRANGE list 0 -1"), format!("*{count}{}", String::from_iter(expected)));
}

#[test]
#[ignore = "needs PostgreSQL; the gate runs it"]
fn a_second_or_restored_cluster_stops_and_reports_why_until_it_is_resumed() {
    let (postgres, source) = database();
    let (mut first, addr) = one_member(&[source]);
    push(&postgres, "a");
    assert_eq!(Redis::connect(&addr).call(WAIT), "+OK");
    assert!(run(&first, 0, "source resume shop").unwrap_err().contains("no source named shop is stopped"));
    let backup = first.dir().join("backup");
    triune(&[&"backup", &backup, &"--endpoints", &first.endpoints()[0]]).unwrap();

    let (second, _) = one_member(&[source]);
    let restored = Cluster::restore(&backup, 1, &[source]);
    for (cluster, reason) in [(&second, "belongs to another cluster"), (&restored, "restored or recovered")] {
        let reply = connect(cluster, 0).call(WAIT);
        assert!(reply.starts_with("-REJECTED the source shop has stopped") && reply.contains(reason), "{reply}");
        assert!(list(cluster, 0).starts_with("shop stopped") && list(cluster, 0).contains(reason));
        cluster.await_log(0, reason);
    }

    push(&postgres, "after");
    assert_eq!(Redis::connect(&addr).call(WAIT), "+OK");
    postgres.wait_until("SELECT count(*) = 0 FROM triune.calls");
    first.kill(0);
    push(&postgres, "b");
    run(&restored, 0, "source resume shop").unwrap();
    assert_eq!(connect(&restored, 0).call(&format!("{WAIT};LRANGE list 0 -1")), "+OK *3 $1 a $5 after $1 b");
    first.launch(0);
    assert!(connect(&first, 0).call(WAIT).contains("belongs to another cluster"));

    assert!(run(&first, 0, "source forget shop").unwrap_err().contains("remove --source shop"));
    first.kill(0);
    first.flag("--source=");
    first.launch(0);
    assert!(list(&first, 0).starts_with("shop removed 2"));
    run(&first, 0, "source forget shop").unwrap();
    assert_eq!(list(&first, 0), "");

    // The same backup once more, without what came later.
    drop(restored);
    let skipping = Cluster::restore(&backup, 1, &[source]);
    push(&postgres, "c");
    assert!(connect(&skipping, 0).call(WAIT).contains("--skip"));
    run(&skipping, 0, "source resume shop --skip").unwrap();
    assert_eq!(connect(&skipping, 0).call(&format!("{WAIT};LRANGE list 0 -1")), "+OK *2 $1 a $1 c");
}

#[test]
#[ignore = "needs PostgreSQL; the gate runs it"]
fn a_promoted_standby_applies_what_the_archive_lacks_once() {
    promote_with_source(OldPrimary::Killed);
}

#[test]
#[ignore = "needs PostgreSQL; the gate runs it"]
fn a_promoted_standby_takes_the_source_from_a_primary_that_still_runs() {
    promote_with_source(OldPrimary::CutOff);
}

#[derive(Clone, Copy, PartialEq)]
enum OldPrimary {
    Killed,
    /// It has lost the bucket and so never sees the fence, but still reaches the database.
    CutOff,
}

fn promote_with_source(fate: OldPrimary) {
    let (postgres, source) = database();
    let mut old = Cluster::prepare_sized(Server::Triune { disk: "real" }, 1);
    let mut new = Cluster::prepare_sized(Server::Triune { disk: "real" }, 1);
    let archive = old.dir().join("archive");
    let elsewhere = old.dir().join("elsewhere");
    std::fs::create_dir(&archive).unwrap();
    old.flag(format!("--archive={}", archive.display()).leak());
    old.flag("--archive-allow-standby");
    new.flag(format!("--standby={}", elsewhere.display()).leak());
    old.flag(source);
    new.flag(source);
    old.bootstrap();
    push(&postgres, "a");
    assert_eq!(connect(&old, 0).call(WAIT), "+OK");
    let applied_ms = triune_member::clock::wall_ms();
    until("a later cut is archived", || {
        connect(&old, 0).call("INCR ticks");
        let status: serde_json::Value = serde_json::from_str(&run(&old, 0, "status --json").ok()?).ok()?;
        status["archive"]["last_cut_ms"].as_u64().filter(|ms| *ms > applied_ms + 10)
    });

    // Only the old cluster and the database learn of this transaction.
    std::fs::rename(&archive, &elsewhere).unwrap();
    push(&postgres, "lost");
    assert_eq!(connect(&old, 0).call(WAIT), "+OK");
    postgres.wait_until("SELECT count(*) = 0 FROM triune.calls");
    if fate == OldPrimary::Killed {
        old.kill(0);
    }

    // The transactions continue during the promotion, so an old primary keeps advancing the outbox position in the
    // database.
    let is_promoted = AtomicBool::new(false);
    let pushes = std::thread::scope(|scope| {
        let pushed = (0..10_000).take_while(|n| *n < 3 || !is_promoted.load(Ordering::Relaxed));
        let writer = scope.spawn(|| pushed.map(|n| push(&postgres, &format!("{n:04}"))).count());
        new.launch(0);
        until("the standby is promoted", || triune(&[&"promote", &elsewhere]).ok());
        new.await_ready(0);
        let reply = connect(&new, 0).call(WAIT);
        is_promoted.store(true, Ordering::Relaxed);
        assert_eq!(reply, "+OK");
        writer.join().unwrap()
    });
    let numbers = String::from_iter((0..pushes).map(|n| format!(" $4 {n:04}")));
    let expected = format!("+OK *{} $1 a $4 lost{numbers}", pushes + 2);
    assert_eq!(connect(&new, 0).call(&format!("{WAIT};LRANGE list 0 -1")), expected);
    if fate == OldPrimary::CutOff {
        assert!(connect(&old, 0).call(WAIT).contains("belongs to another cluster"));
    }
}
