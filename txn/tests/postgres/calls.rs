//! What the SQL functions record, and what they reject.

use super::script::check;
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
        SELECT triune.script(0, 'eval', 'return 1'), triune.script(0, 'FCALL', 'f', '{a,b}', '{c}'),
            triune.script_bytes(0, 'EVALSHA', 'sha', '{}', ARRAY['x'::bytea]), triune.redis(0, 'PUBLISH', 'c', 'm');
        BEGIN;
        SELECT triune.delete('never');
        ROLLBACK;"#,
    );
    let expected = [
        r"[8] DEL order:42, MQ.PRODUCE orders 42 päid PARTITION 3 HEADER n 1 HEADER type Paid, KV.PUT /orders/42 a\b",
        "MQ.PRODUCE orders   NOKEY, MQ.PRODUCE orders   NOVALUE",
        "KV.DEL /orders/42, [9] INVALIDATE k (always), XGroup Destroy s g",
        "EVAL return 1 0, FCALL f 2 a b c, EVALSHA sha 0 x, PUBLISH c m",
    ];
    assert_eq!(drained(&mut outbox(&server.url())).await, expected);
}

#[tokio::test]
async fn bytes_arrive_unchanged() {
    let server = migrated(&[]);
    let bytes = r"'\x00ff'::bytea";
    server.sql(&format!(
        "SELECT triune.publish('t', 'k', {bytes}), triune.publish('t', {bytes}, {bytes}), triune.put('k', {bytes}),
            triune.put({bytes}, {bytes}), triune.delete({bytes}), triune.redis(0, 'SET', 'k', {bytes}),
            triune.publish_bytes('t', 'k', '\\x00ff'), triune.put_bytes('k', '\\x00ff'),
            triune.redis_bytes(0, 'SET', 'k', '\\x00ff')"
    ));
    let calls = drain(&mut outbox(&server.url())).await.remove(0).calls;
    let counts = calls.iter().map(|call| call.args.iter().filter(|arg| arg[..] == [0x00, 0xff]).count());
    assert_eq!(counts.collect::<Vec<_>>(), [1, 2, 1, 2, 1, 1, 1, 1, 1]);
}

#[tokio::test]
async fn calls_take_any_type_and_leave_lastval_alone() {
    check(
        r#"CALL triune.run(triune.publish('t', 7, '{"a": 1}'::json), triune.redis(0, 'SET', 'k', 1.5, 'EX', 60));
        > t 7 {"a": 1}, SET k 1.5 EX 60
        SELECT triune.put('k', '\xyz'), triune.put('k', U&'["\FFFD"]');
        = t|t
        CREATE TABLE t (id int GENERATED ALWAYS AS IDENTITY (START 70) PRIMARY KEY); SELECT triune.track('t', '{id}', 0);
        BEGIN; INSERT INTO t DEFAULT VALUES; SELECT triune.delete('k'); COMMIT; SELECT lastval();
        = 70"#,
    )
    .await;
}

#[tokio::test]
async fn a_malformed_call_fails_in_the_transaction_that_makes_it() {
    let server = migrated(&[]);
    let application = session(&server, "").await;
    for (call, message) in [
        ("redis(0, 'SETT', 'k', 'v')", "'sett' is not a Redis command that writes"),
        ("redis(0, 'GET', 'k')", "'get' is not"),
        ("redis(0, 'EVAL', 'return 1', '0')", "use triune.script"),
        ("script(0, 'FLUSHDB', 'x')", "'FLUSHDB' does not run a script"),
        ("script(0, 'EVAL', NULL)", "an argument of EVAL is NULL"),
        ("script(0, 'EVAL', 'return 1', NULL)", "arrays of one dimension"),
        ("script_bytes(0, 'EVAL', 'return 1', '{}', '{{a,b,c}}')", "arrays of one dimension"),
        ("redis(0, 'KV.PUT', '.triune/x', 'v')", "'kv.put' is not"),
        ("redis(0, 'XGROUP', 'HELP')", "'xgroup' is not"),
        ("redis(0, 'xgroup|destroy', 'a', 'b', 'c')", "is not a Redis command"),
        ("redis(0, NULL, 'k')", "NULL is not"),
        ("redis(0, 'SET', 'k')", "wrong number of arguments for 'set'"),
        ("redis(0, 'INCR', 'k', '1')", "wrong number of arguments for 'incr'"),
        ("redis(0, 'SET', 'k', NULL)", "an argument of SET is NULL"),
        ("redis(16, 'DEL', 'k')", "from 0 to 15, not 16"),
        ("redis(NULL, 'DEL', 'k')", "from 0 to 15, not NULL"),
        ("put('', 'v')", "the key is empty"),
        (r"put('k', '\x00ff')", "put_bytes"),
        ("publish('t', 'k', 'a\u{fffd}b')", "$1::bytea"),
        ("redis(0, 'SET', 'k', '[object Object]')", "send its JSON"),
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
    assert_eq!(drained(&mut outbox(&server.url())).await, ["KV.DEL b, KV.DEL d"]);
}

#[tokio::test]
async fn immediate_constraints_and_reset_all_lose_nothing() {
    let server = migrated(&[]);
    let [a, b, c] = ["a", "b", "c"].map(call);
    server.sql(&format!("BEGIN; SET CONSTRAINTS ALL IMMEDIATE; {a} {b} COMMIT; BEGIN; {a} RESET ALL; {b} {c} COMMIT;"));
    let expected = ["KV.DEL a, KV.DEL b", "KV.DEL a, KV.DEL b, KV.DEL c"];
    assert_eq!(drained(&mut outbox(&server.url())).await, expected);
}

#[tokio::test]
async fn calls_are_recorded_when_triggers_are_off_for_replication() {
    let server = migrated(&[]);
    server.sql(&format!("SET session_replication_role = replica; {}", call("a")));
    assert_eq!(drained(&mut outbox(&server.url())).await, ["KV.DEL a"]);
}

#[tokio::test]
async fn a_large_transaction_becomes_parts_in_order() {
    let server = migrated(&[]);
    let mut outbox = outbox(&server.url());
    server.sql("SELECT triune.delete(n::text) FROM generate_series(1, 5500) n");
    assert_eq!(outbox.read(1, 1).await.unwrap().transactions, read(&mut outbox).await.transactions[..1]);
    let parts = drain(&mut outbox).await;
    assert_eq!(parts.iter().map(|part| part.calls.len()).collect::<Vec<_>>(), [1000, 1000, 1000, 1000, 1000, 500]);
    assert!(parts.iter().flat_map(|part| &part.calls).zip(1..).all(|(call, n)| call.args[1] == n.to_string()));

    server.sql("SELECT triune.put('k', repeat('x', 400000)) FROM generate_series(1, 5)");
    assert_eq!(drain(&mut outbox).await.iter().map(|part| part.calls.len()).collect::<Vec<_>>(), [2, 2, 1]);
}

#[tokio::test]
async fn a_record_gets_the_trace_context_of_its_statement() {
    let script = r#"CREATE TABLE t (id int PRIMARY KEY);
        CREATE FUNCTION f() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN PERFORM triune.publish('t', NEW.id, 'v'); RETURN NULL; END $$;
        CREATE TRIGGER f AFTER INSERT ON t FOR EACH ROW EXECUTE FUNCTION f();
        SELECT triune.publish('t', 'k', 'v'), triune.delete('k') /*db_driver='x',traceparent='CONTEXT'*/;
        > t k v HEADER traceparent CONTEXT, KV.DEL k
        INSERT INTO t VALUES (1) /*traceparent='CONTEXT',tracestate='a'*/;
        > t 1 v HEADER traceparent CONTEXT
        BEGIN; SELECT triune.publish('t', 'a', 'v') /*traceparent='CONTEXT'*/; SELECT triune.publish('t', 'b', 'v'); COMMIT;
        > t a v HEADER traceparent CONTEXT, t b v
        SET application_name = 'CONTEXT'; SELECT triune.publish('t', 'k', 'v', '{"a": 1}');
        > t k v HEADER a 1 HEADER traceparent CONTEXT
        SELECT triune.publish('t', 'k', 'v', '{"traceparent": "own"}') /*traceparent='CONTEXT'*/;
        > t k v HEADER traceparent own
        SELECT triune.publish('t', 'short', 'v') /*traceparent='00-0af7651916cd43dd8448eb211c80319c-01'*/;
        > t short v
        SELECT triune.publish('t', 'zero', 'v') /*traceparent='00-0af7651916cd43dd8448eb211c80319c-0000000000000000-01'*/;
        > t zero v
        INSERT INTO t SELECT 2 WHERE set_config('triune.trace_context', date_part('epoch', statement_timestamp()) || ' forged', true) > '';
        > t 2 v"#;
    check(&script.replace("CONTEXT", "00-0af7651916cd43dd8448eb211c80319c-00f067aa0ba902b7-03")).await;
}

#[tokio::test]
async fn text_that_looks_like_bytes_is_refused_as_a_parameter_but_not_from_a_column() {
    let server = migrated(&[]);
    server.sql(r"CREATE TABLE u AS SELECT unnest(ARRAY[U&'a\FFFD', '\x00', '[object Object]']) AS name");
    let application = session(&server, "").await;
    for (call, is_accepted) in [
        ("invalidate(8, name) FROM u WHERE name IN ('', $1)", true),
        ("publish('t', name, name) FROM u WHERE $1 > ''", true),
        ("publish('t', lower('K'), $1)", false),
        ("put($1, 'v')", false),
        ("script(0, 'EVAL', 'f(', args => ARRAY[$1])", false),
    ] {
        let values = [(&"a\u{fffd}" as _, tokio_postgres::types::Type::TEXT)];
        assert_eq!(application.query(&format!("SELECT triune.{call}"), &values).await.is_ok(), is_accepted, "{call}");
    }
}

#[tokio::test]
async fn a_transaction_sees_its_own_pending_calls_as_text() {
    check(
        r#"CREATE ROLE app; SELECT triune.allow('app', 'publish', 'pending'), triune.delete('of another transaction');
        SET ROLE app; BEGIN; SELECT triune.publish('t', NULL, '\xff'::bytea, '{"a": "NOVALUE"}', 1);
        SELECT n, command, topic, key IS NULL, value, headers FROM triune.pending;
        = 1|MQ.PRODUCE|t|t|\xff|{"a": "NOVALUE"}
        CREATE TABLE t (id int PRIMARY KEY); SELECT triune.track('t', 'order:{id}', 3);
        BEGIN; INSERT INTO t VALUES (1); SELECT command, database, key FROM triune.pending;
        = INVALIDATE|3|order:1"#,
    )
    .await;
}
