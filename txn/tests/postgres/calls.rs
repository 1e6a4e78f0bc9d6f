//! What the SQL functions record, what they refuse, and who may call them.

use triune_txn::source::Error;

use super::*;

#[tokio::test]
async fn each_function_records_its_command() {
    let server = migrated(&[]);
    server.sql(
        r#"
        BEGIN;
        SELECT triune.redis(8, 'DEL', 'order:42');
        SELECT triune.publish('orders', '42', 'päid', headers => '{"type": "Paid", "n": 1}', partition => 3);
        SELECT triune.put('/orders/42', 'a\b');
        COMMIT;
        SELECT triune.publish('orders', NULL, ''), triune.publish('orders', '', NULL);
        SELECT triune.delete('/orders/42'), triune.invalidate(9, 'k'), triune.redis(0, 'XGroup', 'Destroy', 's', 'g');
        BEGIN;
        SELECT triune.delete('never');
        ROLLBACK;"#,
    );
    let expected = [
        r"[8] DEL order:42, MQ.PRODUCE orders 42 päid PARTITION 3 HEADER n 1 HEADER type Paid, KV.PUT /orders/42 a\b",
        "MQ.PRODUCE orders   NOKEY, MQ.PRODUCE orders   NOVALUE",
        "KV.DEL /orders/42, [9] DEL k (always), XGroup Destroy s g",
    ];
    assert_eq!(shown(&drain(&mut outbox(&server.url())).await), expected);
}

#[tokio::test]
async fn bytes_arrive_unchanged() {
    let server = migrated(&[]);
    let bytes = r"'\x00ff'::bytea";
    server.sql(&format!(
        "SELECT triune.publish('t', 'k', {bytes}), triune.publish('t', {bytes}, {bytes}), triune.put('k', {bytes}),
            triune.put({bytes}, {bytes}), triune.delete({bytes}), triune.redis(0, 'SET', 'k', {bytes})"
    ));
    let calls = drain(&mut outbox(&server.url())).await.remove(0).calls;
    assert_eq!(calls.iter().map(|call| &call.args.last().unwrap()[..]).collect::<Vec<_>>(), [b"\x00\xff"; 6]);
}

#[tokio::test]
async fn a_malformed_call_fails_in_the_transaction_that_makes_it() {
    let server = migrated(&[]);
    let application = session(&server, "").await;
    for (call, message) in [
        ("redis(0, 'SETT', 'k', 'v')", "'sett' is not a Redis command that writes"),
        ("redis(0, 'GET', 'k')", "'get' is not"),
        ("redis(0, 'EVAL', 'return 1', '0')", "'eval' is not"),
        ("redis(0, 'KV.PUT', '.triune/x', 'v')", "'kv.put' is not"),
        ("redis(0, 'XGROUP', 'HELP')", "'xgroup' is not"),
        ("redis(0, 'xgroup|destroy', 'a', 'b', 'c')", "is not a Redis command"),
        ("redis(0, NULL, 'k')", "NULL is not"),
        ("redis(0, 'SET', 'k')", "wrong number of arguments for 'set'"),
        ("redis(0, 'INCR', 'k', '1')", "wrong number of arguments for 'incr'"),
        ("redis(0, 'SET', 'k', NULL)", "an argument of SET is NULL"),
        ("redis(0, VARIADIC '{}'::text[])", "must be a list"),
        ("redis(0, VARIADIC '{{DEL},{k}}'::bytea[])", "must be a list"),
        ("redis(16, 'DEL', 'k')", "from 0 to 15, not 16"),
        ("redis(NULL, 'DEL', 'k')", "from 0 to 15, not NULL"),
        ("put('', 'v')", "the key is empty"),
        ("put('k', NULL)", "an argument of KV.PUT is NULL"),
        ("put('.triune/cache/0/k', 'v')", "reserved"),
        ("delete('.triune/mq/t//')", "reserved"),
        ("put('k', repeat('x', 1000000))", "the limit is 1000000"),
        ("publish('a b', 'k', 'v')", "'a b' is not a topic name"),
        ("publish('..', 'k', 'v')", "not a topic name"),
        ("publish(E't\\n', 'k', 'v')", "not a topic name"),
        ("publish(repeat('t', 250), 'k', 'v')", "not a topic name"),
        ("publish(NULL, 'k', 'v')", "not a topic name"),
        ("publish('t', 'k', 'v', partition => -1)", "0 or more"),
        ("publish('t', 'k', 'v', '[]')", "a JSON object"),
        (r#"publish('t', 'k', 'v', '{"a": null}')"#, "the header 'a' is null"),
    ] {
        let error = application.execute(&format!("SELECT triune.{call}")).await.expect_err(call).to_string();
        assert!(error.contains(message) && error.contains("22023"), "{call}: {error}");
    }
    assert_eq!(server.sql("SELECT count(*) FROM triune.calls"), "0");
}

#[tokio::test]
async fn a_rollback_to_a_savepoint_undoes_calls_even_the_first() {
    let server = migrated(&[]);
    let [a, b, c, d] = ["a", "b", "c", "d"].map(call);
    server.sql(&format!("BEGIN; SAVEPOINT s; {a} ROLLBACK TO s; COMMIT;"));
    server.sql(&format!(
        "BEGIN; SAVEPOINT s; {a} ROLLBACK TO s; {b} SAVEPOINT t; {c} ROLLBACK TO t; {d} RELEASE s; COMMIT;"
    ));
    assert_eq!(shown(&drain(&mut outbox(&server.url())).await), ["KV.DEL b, KV.DEL d"]);
}

#[tokio::test]
async fn immediate_constraints_lose_nothing_and_reset_all_starts_a_part() {
    let server = migrated(&[]);
    let [a, b, c] = ["a", "b", "c"].map(call);
    server.sql(&format!("BEGIN; SET CONSTRAINTS ALL IMMEDIATE; {a} {b} COMMIT; BEGIN; {a} RESET ALL; {b} {c} COMMIT;"));
    let expected = ["KV.DEL a, KV.DEL b", "KV.DEL a", "KV.DEL b, KV.DEL c"];
    assert_eq!(shown(&drain(&mut outbox(&server.url())).await), expected);
}

#[tokio::test]
async fn calls_are_recorded_when_triggers_are_off_for_replication() {
    let server = migrated(&[]);
    server.sql(&format!("SET session_replication_role = replica; {}", call("a")));
    assert_eq!(shown(&drain(&mut outbox(&server.url())).await), ["KV.DEL a"]);
}

#[tokio::test]
async fn a_large_transaction_becomes_parts_in_order() {
    let server = migrated(&[]);
    let mut outbox = outbox(&server.url());
    server.sql("SELECT triune.delete(n::text) FROM generate_series(1, 2500) n");
    let parts = drain(&mut outbox).await;
    assert_eq!(parts.iter().map(|part| part.calls.len()).collect::<Vec<_>>(), [1000, 1000, 500]);
    assert!(parts.iter().flat_map(|part| &part.calls).zip(1..).all(|(call, n)| call.args[1] == n.to_string()));

    server.sql("SELECT triune.put('k', repeat('x', 400000)) FROM generate_series(1, 5)");
    assert_eq!(drain(&mut outbox).await.iter().map(|part| part.calls.len()).collect::<Vec<_>>(), [2, 2, 1]);
}

#[tokio::test]
async fn the_migration_needs_no_superuser_can_be_repeated_and_grants_nothing() {
    let server = Postgres::start();
    let mut source = outbox(&format!("{}?user=source", server.url()));
    server.sql(
        "CREATE ROLE owner; CREATE ROLE app; CREATE ROLE source LOGIN; GRANT CREATE ON DATABASE postgres TO owner",
    );
    assert!(matches!(source.read(1, 1).await, Err(Error::NotInstalled(_))));
    server.sql(&format!("SET ROLE owner; {MIGRATION} GRANT USAGE ON SCHEMA triune TO app, source"));
    let as_app = |statement: &str| server.try_sql(&format!("SET ROLE app; {statement}"));
    assert!(as_app(&call("a")).unwrap_err().contains("permission denied"));
    assert!(matches!(source.read(1, 1).await, Err(Error::Denied(_))));

    server.sql("SET ROLE owner; SELECT triune.grant_calls('app'), triune.grant_source('source')");
    as_app(&call("a")).unwrap();
    server.sql(&format!("SET ROLE owner; {MIGRATION}"));
    as_app(&call("b")).unwrap();
    assert_eq!(source.backlog().await.unwrap().transactions, 2);
    assert_eq!(shown(&drain(&mut source).await), ["KV.DEL a", "KV.DEL b"]);
    for statement in ["TABLE triune.calls", "SELECT triune.append(0, '{GET}')", "SELECT triune.read(1, 1, NULL)"] {
        assert!(as_app(statement).unwrap_err().contains("permission denied"), "{statement}");
    }
    let unpinned = "SELECT count(*) FROM pg_proc WHERE pronamespace = 'triune'::regnamespace AND prosecdef
        AND ('search_path=pg_catalog, pg_temp' = ANY (proconfig)) IS NOT TRUE";
    assert_eq!(server.sql(unpinned), "0");
}
