//! The outbox against real MariaDB servers, which `scripts/install mariadb` installs. Each test starts its own.
//!
//! `cargo test -p triune-txn --features mariadb --test mariadb`

#![allow(clippy::unwrap_used, clippy::indexing_slicing, reason = "a test")]

#[path = "mariadb/server.rs"]
mod server;

use std::fs;

use mysql_async::Conn;
use mysql_async::prelude::Queryable as _;
use rcgen::{BasicConstraints, CertificateParams, CertifiedIssuer, IsCa, KeyPair};
use server::Mariadb;
use triune_txn::mariadb::{MIGRATION, MariadbOutbox};
use triune_txn::source::{Backlog, Call, Error, Outbox, OutboxPosition, Page, Settlement, TxnId, TxnSize};

fn migrated(options: &[&str]) -> Mariadb {
    let server = Mariadb::start(options);
    server.sql(MIGRATION);
    server
}

fn outbox(url: &str) -> MariadbOutbox {
    MariadbOutbox::new(url.parse().unwrap())
}

/// Opens a connection and runs the statements, which may leave a transaction open.
async fn session(server: &Mariadb, statements: &str) -> Conn {
    let mut session = Conn::from_url(format!("{}?prefer_socket=false", server.url())).await.unwrap();
    session.query_drop(statements).await.unwrap();
    session
}

fn call(key: &str) -> String {
    format!("CALL triune.apply(JSON_ARRAY(JSON_ARRAY('KV.DEL', '{key}')));")
}

fn position(batch: u64) -> OutboxPosition {
    OutboxPosition { cluster: Some("ours".into()), batch }
}

async fn read(outbox: &mut MariadbOutbox) -> Page {
    outbox.read(1000, 1 << 20).await.unwrap()
}

/// Shows a call, without the `ID` that every record must have.
fn words(call: &Call) -> String {
    let mut args = call.args.clone();
    if args[0] == "MQ.PRODUCE" {
        let option = Vec::from_iter(args.drain(args.len() - 4..args.len() - 2));
        assert_eq!((&*option[0], option[1].len()), (&b"ID"[..], 36));
    }
    format!("{} {}", call.db, String::from_utf8_lossy(&args.join(&b' ')))
}

/// Reads and deletes a page. Returns one line for each of its transactions.
async fn drain(outbox: &mut MariadbOutbox) -> Vec<String> {
    let page = read(outbox).await;
    let applied = page.transactions.iter().map(|waiting| waiting.id).collect();
    let settlement = Settlement { applied, ..Settlement::default() };
    assert!(outbox.settle(&page.position, &position(page.position.batch + 1), &settlement).await.unwrap());
    page.transactions.iter().map(|waiting| Vec::from_iter(waiting.calls.iter().map(words)).join(", ")).collect()
}

#[tokio::test]
async fn a_committed_call_is_read_whole_and_one_that_is_rolled_back_never() {
    let server = migrated(&[]);
    let never = call("never");
    server.sql(&format!(
        r#"SET timestamp = 1700000000.25, time_zone = '+05:00';
        BEGIN; {never} ROLLBACK; BEGIN; SAVEPOINT s; {never} ROLLBACK TO s;
        CALL triune.apply(JSON_ARRAY(
            JSON_ARRAY(8, 'DEL', 'null', ''),
            JSON_ARRAY(0, 'XGROUP', 'destroy', 's', 'g'),
            JSON_ARRAY('MQ.PRODUCE', 'orders', 42, JSON_OBJECT('z', 1, 'a', NULL), 'PARTITION', 3, 'HEADER', 'a', 'NOKEY'),
            JSON_ARRAY('kv.put', 'ü😀"', 12345678901234567890.10)));
        COMMIT;"#
    ));
    let expected = concat!(
        r#"8 DEL null , 0 XGROUP destroy s g, 0 MQ.PRODUCE orders 42 {"z": 1, "a": null} PARTITION 3 HEADER a NOKEY "#,
        r#"TIMESTAMP 1700000000250, 0 kv.put ü😀" 12345678901234567890.10"#
    );
    assert_eq!(drain(&mut outbox(&server.url())).await, [expected]);

    let mut application = session(&server, "DO 1").await;
    for (commands, message) in [
        ("[", "expected a JSON array"),
        ("[]", "expected a JSON array"),
        (r#"[8, "DEL", "k"]"#, "each command must be a JSON array"),
        (r#"[["DEL", "k"]]"#, "a command begins with"),
        ("[[]]", "a command begins with"),
        (r#"[[16, "DEL", "k"]]"#, "from 0 to 15"),
        ("[[0]]", "is not a Redis command"),
        (r#"[[0, "GET", "k"]]"#, "'get' is not a Redis command that writes"),
        (r#"[[0, "EVAL", "return 1", 0]]"#, "needs the procedure triune.apply_with_scripts"),
        (r#"[[0, "SET", "k"]]"#, "wrong number of arguments for 'set'"),
        (r#"[[0, "DEL", "k"], [0, "INCR", "k", 1]]"#, "wrong number of arguments for 'incr'"),
        (r#"[[0, "SET", "k", null]]"#, "an argument is NULL"),
        (r#"[[0, "INVALIDATE", "a", "b"]]"#, "wrong number of arguments for 'invalidate'"),
        (r#"[[0, "SET", "k", {"$hex": "0"}]]"#, "two hex digits"),
        (r#"[[0, "SET", "k", {"$hex": "zz"}]]"#, "two hex digits"),
        (r#"[[0, "SET", "k", {"$hex": 10}]]"#, "two hex digits"),
        (r#"[["KV.DEL", {"$hex": ""}]]"#, "must not be empty"),
        (r#"[["KV.DEL", {"$hex": "2e747269756e652f78"}]]"#, "begin with"),
        (r#"[["KV.PUT", "k"]]"#, "wrong number of arguments"),
        (r#"[["KV.DEL", ""]]"#, "must not be empty"),
        (r#"[["KV.DEL", ".triune/cache/0/k"]]"#, "begin with"),
        (r#"[["MQ.PRODUCE", "a b", "k", "v"]]"#, "not a topic name"),
        (r#"[["MQ.PRODUCE", "t", "k"]]"#, "expected MQ.PRODUCE"),
        (r#"[["MQ.PRODUCE", "t", "k", "v", "PARTITION", -1]]"#, "expected MQ.PRODUCE"),
        (r#"[["MQ.PRODUCE", "t", "k", "v", "HEADER", "a"]]"#, "expected MQ.PRODUCE"),
        (&format!(r#"[["KV.PUT", "k", "{}"]]"#, "x".repeat(1_000_000)), "the limit is 1000000"),
    ] {
        let error = application.exec_drop("CALL triune.apply(?)", (commands,)).await.expect_err(message).to_string();
        assert!(error.contains(message) && error.contains("22023"), "{commands:.100}: {error}");
    }
    let largest = format!(r#"[["KV.PUT", "k", "{}"]]"#, "x".repeat(999_000));
    application.exec_drop("CALL triune.apply(?)", (largest,)).await.unwrap();
    assert_eq!(Vec::from_iter(drain(&mut outbox(&server.url())).await.iter().map(String::len)), [999_011]);
}

#[tokio::test]
async fn scripts_have_a_procedure_of_their_own() {
    let server = migrated(&[]);
    server.sql(
        r#"CALL triune.apply_with_scripts('[[0, "FCALL", "f", 1, "k", {"$hex": "41"}], [0, "PUBLISH", "c", "m"]]')"#,
    );
    assert_eq!(drain(&mut outbox(&server.url())).await, ["0 FCALL f 1 k A, 0 PUBLISH c m"]);
}

#[test]
fn both_migrations_allow_the_same_redis_commands() {
    let list = |script: &str| {
        let list = script.split_once("\"append\":").unwrap().1.split_once('}').unwrap().0;
        String::from_iter(list.split_whitespace())
    };
    assert_eq!(list(MIGRATION), list(include_str!("../src/postgres/migration/calls.sql")));
}

#[tokio::test]
async fn pages_have_limits_and_settling_needs_the_current_mark() {
    let server = migrated(&[]);
    server.sql(&["a", "b", "c"].map(call).concat());
    let mut outbox = outbox(&server.url());
    for (limits, length) in [((3, usize::MAX), 3), ((2, usize::MAX), 2), ((usize::MAX, 40), 2), ((3, 1), 1)] {
        let page = outbox.read(limits.0, limits.1).await.unwrap();
        assert_eq!((page.transactions.len(), page.more_until), (length, (length < 3).then_some(3)), "{limits:?}");
    }
    let page = read(&mut outbox).await;
    let settlement = Settlement {
        applied: vec![page.transactions[0].id, TxnId(7)],
        rejected: vec![(page.transactions[1].id, "no \"ü\"".to_owned())],
        ..Settlement::default()
    };
    for stale in [position(0), OutboxPosition { cluster: None, batch: 1 }] {
        assert!(!outbox.settle(&stale, &position(2), &settlement).await.unwrap());
    }
    assert_eq!(read(&mut outbox).await, page);
    assert!(outbox.settle(&OutboxPosition::default(), &position(2), &settlement).await.unwrap());
    assert_eq!(server.sql("SELECT commands, reason FROM triune.rejected"), "[[\"KV.DEL\", \"b\"]]\tno \"ü\"");
    server.sql("UPDATE triune.calls SET called_at = called_at - INTERVAL 1 HOUR");
    let backlog = outbox.backlog().await.unwrap();
    assert_eq!((backlog.transactions, backlog.oldest_ms / 600_000, backlog.rejected), (1, 6, 1));
    let rejections = outbox.details().await.unwrap().rejections;
    let reasons = Vec::from_iter(rejections.iter().map(|it| (it.reason.as_str(), it.transactions)));
    assert_eq!(reasons, [("no \"ü\"", 1)]);
    assert_eq!(
        read(&mut outbox).await,
        Page { position: position(2), transactions: page.transactions[2..].into(), ..page }
    );
    server.sql("UPDATE triune.calls SET commands = 'edited by hand'");
    assert_eq!(drain(&mut outbox).await, ["0 (invalid JSON)"]);
    assert_eq!(
        outbox.backlog().await.unwrap(),
        Backlog { transactions: 0, oldest_ms: 0, rejected: 1, ..Backlog::default() }
    );
}

#[tokio::test]
async fn only_an_object_with_the_single_key_hex_stands_for_bytes() {
    let server = migrated(&[]);
    server.sql(r#"CALL triune.apply('[["KV.PUT", {"$hex": "00fF"}, {"$hex":"00","a":"b"}]]')"#);
    let page = read(&mut outbox(&server.url())).await;
    let expected: [&[u8]; 3] = [b"KV.PUT", &[0, 255], br#"{"$hex":"00","a":"b"}"#];
    assert_eq!(Vec::from_iter(page.transactions[0].calls[0].args.iter().map(|arg| &arg[..])), expected);
}

#[tokio::test]
async fn a_retry_repeats_only_what_is_missing_and_goes_first() {
    let server = migrated(&[]);
    server.sql(&call("refused"));
    server.sql(r#"CALL triune.apply('[[0, "INCR", "n"], [0, "LPUSH", "n", {"a":1}]]')"#);
    server.sql(&call("later"));
    let mut outbox = outbox(&server.url());
    let ids = Vec::from_iter(read(&mut outbox).await.transactions.iter().map(|waiting| waiting.id));
    let settlement = Settlement {
        rejected: vec![(ids[0], "no right".into()), (ids[1], "WRONGTYPE".into())],
        ..Settlement::default()
    };
    assert!(outbox.settle(&OutboxPosition::default(), &position(1), &settlement).await.unwrap());
    // Version 3 of the schema has recorded calls that were applied in part.
    server.sql("UPDATE triune.rejected SET failed = '[1]' WHERE reason = 'WRONGTYPE'");

    assert_eq!(outbox.retry().await.unwrap(), 2);
    let page = read(&mut outbox).await;
    assert_eq!(page.more_until, Some(3));
    assert!(page.transactions.iter().all(|waiting| !ids.contains(&waiting.id)));
    // A second rejection must not forget that INCR has run.
    let rejected = page.transactions.iter().map(|waiting| (waiting.id, "no right".to_owned())).collect();
    assert!(
        outbox.settle(&position(1), &position(2), &Settlement { rejected, ..Settlement::default() }).await.unwrap()
    );
    assert_eq!(outbox.retry().await.unwrap(), 2);
    assert_eq!(drain(&mut outbox).await, ["0 KV.DEL refused", r#"0 LPUSH n {"a":1}"#]);
    assert_eq!(drain(&mut outbox).await, ["0 KV.DEL later"]);
}

#[tokio::test]
async fn a_page_waits_for_a_semi_synchronous_replica_until_that_replication_lapses() {
    let server = migrated(&["--log-bin", "--server-id=1", "--sync-binlog=1"]);
    let mut outbox = outbox(&server.url());
    server.sql(&call("visible"));
    assert_eq!(outbox.backlog().await.unwrap().durability_risk, None);

    server.sql("SET GLOBAL rpl_semi_sync_master_timeout = 2000, GLOBAL rpl_semi_sync_master_enabled = 1");
    assert_eq!(read(&mut outbox).await.transactions.len(), 1);
    // Only the read can have waited for the missing replica.
    assert_eq!(server.sql("SELECT triune.server_status('RPL_SEMI_SYNC_MASTER_NO_TIMES')"), "1");
    assert!(outbox.backlog().await.unwrap().durability_risk.unwrap().contains("has lapsed"));
}

#[tokio::test]
async fn a_replica_that_is_not_read_only_is_refused() {
    let primary = Mariadb::start(&["--log-bin", "--server-id=1"]);
    let replica = migrated(&["--server-id=2"]);
    let source = format!("MASTER_HOST = '127.0.0.1', MASTER_PORT = {}, MASTER_USER = 'root'", primary.port);
    replica.sql(&format!("CHANGE MASTER TO {source}; START SLAVE"));
    replica.wait_until("SELECT triune.server_status('SLAVES_RUNNING')");
    let error = outbox(&replica.url()).read(1, 1).await.unwrap_err().to_string();
    assert!(error.contains("replicates from another"), "{error}");
}

#[tokio::test]
async fn a_settlement_clears_the_probe_and_a_rewind_leaves_a_notice() {
    let server = migrated(&[]);
    let mut outbox = outbox(&server.url());
    outbox.probe().await.unwrap();
    assert_eq!(read(&mut outbox).await, Page { is_probed: true, ..Page::default() });
    assert!(outbox.settle(&OutboxPosition::default(), &position(9), &Settlement::default()).await.unwrap());
    assert!(!read(&mut outbox).await.is_probed);

    for (batch, notices) in [(9, 0), (4, 1)] {
        let settlement = Settlement { rewind: Some(position(batch)), ..Settlement::default() };
        assert!(outbox.settle(&position(9), &position(9), &settlement).await.unwrap());
        assert_eq!(outbox.retry().await.unwrap(), 0);
        assert_eq!(outbox.backlog().await.unwrap().rejected, notices);
    }
    assert!(server.sql("SELECT reason FROM triune.rejected").contains("batches 5 to 9"));
}

#[tokio::test]
async fn a_takeover_succeeds_although_the_old_cluster_has_moved_the_position() {
    let server = migrated(&[]);
    let mut outbox = outbox(&server.url());
    assert!(outbox.settle(&OutboxPosition::default(), &position(3), &Settlement::default()).await.unwrap());
    let heir = OutboxPosition { cluster: Some("heir".into()), batch: 1 << 32 };
    let settlement = Settlement { rewind: Some(position(1)), takes_over: true, ..Settlement::default() };
    assert!(!outbox.settle(&heir, &heir, &settlement).await.unwrap(), "the cluster must still be the expected one");
    assert!(outbox.settle(&position(2), &heir, &settlement).await.unwrap());
    assert_eq!(read(&mut outbox).await.position, heir);
    assert!(server.sql("SELECT reason FROM triune.rejected").contains("batches 2 to 3"));
}

#[tokio::test]
async fn each_invalidation_is_given_early_once_even_if_it_commits_late() {
    let server = migrated(&[]);
    let invalidate = |key: &str| format!(r#"CALL triune.apply('[[8, "invalidate", "{key}"], [8, "DEL", "plain"]]');"#);
    let mut slow = session(&server, &format!("BEGIN; {}", invalidate("slow"))).await;
    server.sql(&invalidate("fast").repeat(1_200));
    let mut outbox = outbox(&server.url());
    let first = outbox.invalidations(TxnSize::Small, None).await.unwrap();
    let second = outbox.invalidations(TxnSize::Small, first.bookmark.as_deref()).await.unwrap();
    assert_eq!((first.has_more, second.has_more), (true, false));
    assert_eq!(Vec::from_iter(first.calls.iter().chain(&second.calls).map(words)), ["8 invalidate fast"; 1_200]);

    slow.query_drop("COMMIT").await.unwrap();
    let third = outbox.invalidations(TxnSize::Small, second.bookmark.as_deref()).await.unwrap();
    assert_eq!(Vec::from_iter(third.calls.iter().map(words)), ["8 invalidate slow"]);
    assert!(outbox.invalidations(TxnSize::Small, third.bookmark.as_deref()).await.unwrap().calls.is_empty());
    let open = session(&server, &format!("BEGIN; {}", invalidate("open"))).await;
    assert_eq!(outbox.read(1, 1).await.unwrap().more_until, Some(1_201), "a read does not wait for an open call");
    drop(open);
    assert_eq!(drain(&mut outbox).await[0], "8 invalidate slow, 8 DEL plain");
}

#[tokio::test]
async fn a_database_of_another_version_is_rejected() {
    let server = migrated(&[]);
    let mut outbox = outbox(&server.url());
    for (version, advice) in [(2, "an earlier build"), (5, "a later version")] {
        server.sql(&format!("CREATE OR REPLACE FUNCTION triune.version() RETURNS INT DETERMINISTIC RETURN {version}"));
        assert!(server.try_sql(MIGRATION).unwrap_err().contains(advice));
        assert!(
            outbox.read(1, 1).await.unwrap_err().to_string().contains(&format!("its schema has version {version}"))
        );
    }
    server.sql("DROP FUNCTION triune.version; ALTER TABLE triune.rejected DROP seq");
    assert!(server.try_sql(MIGRATION).unwrap_err().contains("an earlier build"));
}

#[tokio::test]
async fn an_uncommitted_call_does_not_block_settling_and_is_not_skipped() {
    let server = migrated(&["--innodb-lock-wait-timeout=1"]);
    let mut slow = session(&server, &format!("BEGIN; {}", call("slow"))).await;
    server.sql(&call("fast").repeat(50));
    let list = server.sql("SELECT GROUP_CONCAT('0x', HEX(txn)) FROM triune.calls");
    let at_once = server.try_sql(&format!("DELETE FROM triune.calls WHERE txn IN ({list})"));
    assert!(at_once.unwrap_err().contains("1205"));
    let mut outbox = outbox(&server.url());
    assert_eq!(drain(&mut outbox).await, ["0 KV.DEL fast"; 50]);
    slow.query_drop("COMMIT").await.unwrap();
    assert_eq!(drain(&mut outbox).await, ["0 KV.DEL slow"]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn a_call_is_not_returned_before_a_semi_synchronous_replica_has_it() {
    let server = migrated(&["--log-bin", "--sync-binlog=1", "--rpl-semi-sync-master-timeout=600000"]);
    for (wait_point, is_visible) in [("AFTER_SYNC", false), ("AFTER_COMMIT", true)] {
        server.sql(&format!(
            "SET GLOBAL rpl_semi_sync_master_wait_point = {wait_point}, GLOBAL rpl_semi_sync_master_enabled = 1"
        ));
        let mut committing = server.client().args(["-e", &call("a")]).spawn().unwrap();
        server.wait_until(
            "SELECT COUNT(*) FROM information_schema.processlist WHERE state LIKE 'Waiting for semi-sync%'",
        );
        let mut reader = outbox(&server.url());
        let reading = tokio::spawn(async move { read(&mut reader).await.transactions.len() });
        if is_visible {
            server.wait_until(
                "SELECT COUNT(*) = 2 FROM information_schema.processlist WHERE state LIKE 'Waiting for semi-sync%'",
            );
            assert!(!reading.is_finished());
            server.sql("SET GLOBAL rpl_semi_sync_master_enabled = 0");
        }
        assert_eq!(reading.await.unwrap(), usize::from(is_visible));
        server.sql("SET GLOBAL rpl_semi_sync_master_enabled = 0");
        assert!(committing.wait().unwrap().success());
        assert_eq!(drain(&mut outbox(&server.url())).await, ["0 KV.DEL a"]);
    }
}

#[tokio::test]
async fn the_reader_needs_its_grant_and_a_primary_and_outlives_a_crash() {
    let mut server = Mariadb::start(&[]);
    let silent = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let hosts = format!("{},127.0.0.1:{}", silent.local_addr().unwrap(), server.port);
    assert!(matches!(outbox(&server.url()).read(1, 1).await, Err(Error::NotInstalled(_))));
    server.sql(&format!(
        "{MIGRATION} CREATE USER app, source IDENTIFIED BY 'secret'; GRANT EXECUTE ON PROCEDURE triune.apply TO app"
    ));
    let mut source = outbox(&format!("mariadb://source:secret@{hosts}?connect_timeout=2"));
    assert!(matches!(source.read(1, 1).await, Err(Error::Denied(_))));
    server.sql(&format!("GRANT EXECUTE ON triune.* TO source; {MIGRATION}"));
    let as_app = |statement: &str| server::run(server.client().args(["-u", "app", "-e", statement]));
    as_app(&call("a")).unwrap();
    assert!(as_app("CALL triune.read_page(1, 1)").unwrap_err().contains("denied"));
    let page = read(&mut source).await;
    assert!(!format!("{source:?}").contains("secret"));

    server.sql("SET GLOBAL read_only = 1");
    assert!(source.read(1, 1).await.unwrap_err().to_string().contains("read-only"));
    server.crash_and_restart(&[]);
    assert_eq!((read(&mut source).await, page.transactions.len()), (page, 1));
}

#[tokio::test]
async fn each_sslmode_checks_what_it_promises() {
    let mut server = migrated(&[]);
    let port = server.port;
    let connect =
        async |host: &str, options: &str| outbox(&format!("mariadb://root@{host}:{port}?{options}")).backlog().await;
    connect("127.0.0.1", "sslmode=require").await.unwrap_err();

    let [ours, other] = [(); 2].map(|()| {
        let mut params = CertificateParams::default();
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        CertifiedIssuer::self_signed(params, KeyPair::generate().unwrap()).unwrap()
    });
    let key = KeyPair::generate().unwrap();
    let certificate = CertificateParams::new(["localhost".to_owned()]).unwrap().signed_by(&key, &ours).unwrap();
    for (name, pem) in
        [("ours", ours.pem()), ("other", other.pem()), ("cert", certificate.pem()), ("key", key.serialize_pem())]
    {
        fs::write(server.dir.join(name), pem).unwrap();
    }
    server.crash_and_restart(&["--ssl", "--ssl-cert=cert", "--ssl-key=key", "--require-secure-transport"]);
    let verify = |roots| format!("sslmode=verify-full&sslrootcert={}", server.dir.join(roots).display());
    for (host, options, works) in [
        ("127.0.0.1", "sslmode=disable".to_owned(), false),
        ("127.0.0.1", "sslmode=prefer".to_owned(), true),
        ("127.0.0.1", "sslmode=require".to_owned(), true),
        ("localhost", verify("ours"), true),
        ("localhost", verify("other"), false),
        ("127.0.0.1", verify("ours"), false),
    ] {
        let result = connect(host, &options).await;
        assert_eq!(result.is_ok(), works, "{host} {options}: {result:?}");
    }
}
