//! What `triune.track` captures, and in which order.

use super::script::check;
use super::*;

#[tokio::test]
async fn a_tracked_table_publishes_its_rows_and_invalidates_their_keys_until_it_is_untracked() {
    check(
        r#"CREATE ROLE owner; CREATE ROLE writer; GRANT CREATE ON SCHEMA public TO owner;
        SELECT triune.allow('owner', 'track'); SET ROLE owner;
        CREATE TABLE t (id int PRIMARY KEY, n int); GRANT ALL ON t TO writer;
        SELECT triune.track('t', topic => 'old');
        SELECT triune.track('t', topic => 't', invalidate => 'k:{id}', database => 8);
        -- This role has no right in the schema triune.
        SET ROLE writer;
        INSERT INTO t VALUES (1, 0); UPDATE t SET n = 5; UPDATE t SET n = 5; UPDATE t SET id = 2; DELETE FROM t;
        > [8] INVALIDATE k:1, t 1 {"id":1,"n":0} insert
        > [8] INVALIDATE k:1, t 1 {"id":1,"n":5} update
        > [8] INVALIDATE k:1
        > [8] INVALIDATE k:1, t 1 delete, [8] INVALIDATE k:2, t 2 {"id":2,"n":5} insert
        > [8] INVALIDATE k:2, t 2 delete
        ALTER TABLE t RENAME n TO m; INSERT INTO t VALUES (3, 0);
        > [8] INVALIDATE k:3, t 3 {"id":3,"m":0} insert
        SET ROLE writer; TRUNCATE t;
        > [8] INVALIDATE k:3, t 3 delete
        SET ROLE owner; SELECT triune.untrack('t'); INSERT INTO t VALUES (4, 0);
        > nothing
        SELECT count(*) FROM pg_proc WHERE pronamespace = 'triune_tracks'::regnamespace;
        = 0"#,
    )
    .await;
}

#[tokio::test]
async fn keys_follow_their_templates_whatever_the_session_has_set() {
    check(
        r#"CREATE TABLE "A b" (a int, b text, mail text, PRIMARY KEY (b, a));
        SELECT triune.track('"A b"', topic => 't', exclude => '{mail}');
        SELECT triune.track('"A b"', invalidate => '{{{a}}}''s,"{mail}', database => 9, name => 'mail');
        INSERT INTO "A b" VALUES (1, 'x', '{b}'), (2, 'y', NULL);
        > t x:1 {"a":1,"b":"x"} insert, t y:2 {"a":2,"b":"y"} insert, [9] INVALIDATE {1}'s,"{b}
        CREATE TABLE u (b bytea, i interval, f float8, at timestamptz);
        SELECT triune.track('u', invalidate => '{b} {i} {f} {at}', database => 0);
        SET bytea_output = escape; SET IntervalStyle = iso_8601; SET extra_float_digits = -10; SET timezone = -9;
        INSERT INTO u VALUES ('a', '1 day', 0.123456789, '2020-01-02 03:04:05Z');
        > INVALIDATE \x61 1 day 0.123456789 2020-01-02T03:04:05+00:00"#,
    )
    .await;
}

#[tokio::test]
async fn the_changes_of_a_key_are_in_their_true_order_whatever_the_order_of_the_triggers() {
    check(
        r#"CREATE TABLE t (id int PRIMARY KEY DEFERRABLE, n int); SELECT triune.track('t', 't');
        CREATE FUNCTION bump() RETURNS trigger LANGUAGE plpgsql
            AS 'BEGIN UPDATE t SET n = n + 1 WHERE id = TG_ARGV[0]::int; RETURN NULL; END';
        CREATE TRIGGER a AFTER INSERT ON t FOR EACH ROW WHEN (NEW.id = 1) EXECUTE FUNCTION bump(1);
        INSERT INTO t VALUES (1, 0);
        > t 1 {"id":1,"n":0} insert, t 1 {"id":1,"n":1} update
        CREATE TABLE u (id int PRIMARY KEY, n int); SELECT triune.track('u', 'u');
        CREATE FUNCTION bump_next() RETURNS trigger LANGUAGE plpgsql
            AS 'BEGIN UPDATE u SET n = n + 1 WHERE id = NEW.id + 1; RETURN NULL; END';
        CREATE TRIGGER a AFTER INSERT ON u FOR EACH ROW EXECUTE FUNCTION bump_next();
        INSERT INTO u VALUES (1, 0), (2, 0);
        > u 2 {"id":2,"n":0} insert, u 1 {"id":1,"n":0} insert, u 2 {"id":2,"n":1} update
        INSERT INTO t VALUES (2, 7); UPDATE t SET id = id + 1;
        > t 2 {"id":2,"n":7} insert
        > t 1 delete, t 2 delete, t 2 {"id":2,"n":1} insert, t 3 {"id":3,"n":7} insert
        BEGIN; SET CONSTRAINTS ALL DEFERRED; INSERT INTO t VALUES (3, 8); DELETE FROM t WHERE n = 7; COMMIT;
        > t 3 delete, t 3 {"id":3,"n":8} insert"#,
    )
    .await;
}

#[tokio::test]
async fn immediate_constraints_keep_the_changes_of_a_row_in_commit_order() {
    let server = migrated(&[]);
    server
        .sql("CREATE TABLE t (id int PRIMARY KEY, n int); INSERT INTO t VALUES (1, 0); SELECT triune.track('t', 't')");
    let early = session(&server, &format!("BEGIN; SET CONSTRAINTS ALL IMMEDIATE; {}", call("early"))).await;
    server.sql("UPDATE t SET n = 1");
    early.execute("UPDATE t SET n = 2; COMMIT").await.unwrap();
    let update = |n: u8| format!(r#"MQ.PRODUCE t 1 {{"id":1,"n":{n}}} HEADER op update"#);
    assert_eq!(drained(&mut outbox(&server.url())).await, [update(1), format!("KV.DEL early, {}", update(2))]);
}

#[tokio::test]
async fn filters_choose_the_records_but_never_fail_a_write_or_skip_an_invalidation() {
    check(
        r#"CREATE TABLE t (id int PRIMARY KEY, n int, note text);
        SELECT triune.track('t', 't', '{id}', 0, columns => '{id,note}', filter => '10 / n > 0');
        INSERT INTO t VALUES (1, -1); UPDATE t SET n = 1; UPDATE t SET n = 2; UPDATE t SET n = -1;
        > INVALIDATE 1
        > INVALIDATE 1, t 1 {"id":1,"note":null} insert
        > INVALIDATE 1
        > INVALIDATE 1, t 1 delete
        INSERT INTO t VALUES (2, 0); INSERT INTO t VALUES (3, 1, repeat('x', 1000001)), (4, 1, '');
        > INVALIDATE 2
        > INVALIDATE 3, INVALIDATE 4, t 4 {"id":4,"note":""} insert
        SELECT string_agg((new_row ->> 'id') || ': ' || rtrim(left(reason, 23)), ', ' ORDER BY n) FROM triune.rejected_calls;
        = 2: the filter or a column, 3: the row has more than 1"#,
    )
    .await;
}

#[tokio::test]
async fn a_statement_loses_no_change_whatever_the_number_and_size_of_its_rows() {
    check(
        r#"CREATE TABLE t (id int PRIMARY KEY, note text); INSERT INTO t SELECT generate_series(1, 34), '';
        SELECT triune.track('t', 't', backfill => false);
        UPDATE t SET note = CASE id WHEN 34 THEN 'a' ELSE note END;
        > t 34 {"id":34,"note":"a"} update
        UPDATE t SET note = CASE id WHEN 32 THEN 'b' ELSE note END WHERE id <= 32;
        > t 32 {"id":32,"note":"b"} update
        BEGIN; UPDATE t SET note = note WHERE id <= 2; SELECT triune.invalidate(0, 'k'); COMMIT;
        > INVALIDATE k
        DELETE FROM t WHERE id <= 2;
        > t 1 delete, t 2 delete
        INSERT INTO t VALUES (1, ''), (2, repeat('x', 1000001));
        > t 1 {"id":1,"note":""} insert
        SELECT left(reason, 16) FROM triune.rejected_calls;
        = the row has more"#,
    )
    .await;
}

#[tokio::test]
async fn a_partition_with_another_order_of_columns_invalidates_the_right_keys() {
    check(
        r#"CREATE TABLE t (id int, "a %" text) PARTITION BY RANGE (id); CREATE TABLE p ("a %" text, id int);
        ALTER TABLE t ATTACH PARTITION p DEFAULT; SELECT triune.track('t', invalidate => '{id}{a %}', database => 0);
        INSERT INTO t VALUES (1, 'x'); UPDATE t SET id = 2; DELETE FROM t;
        > INVALIDATE 1x
        > INVALIDATE 1x, INVALIDATE 2x
        > INVALIDATE 2x"#,
    )
    .await;
}

#[tokio::test]
async fn a_backfill_publishes_the_existing_rows_in_chunks() {
    check(
        r#"CREATE TABLE t (id int PRIMARY KEY); INSERT INTO t SELECT generate_series(1, 100);
        SELECT triune.track('t', 't', filter => 'id IN (1, 100)');
        SELECT backfill FROM triune.tracked;
        = running
        backfill
        > t 1 {"id":1} read
        > t 100 {"id":100} read
        SELECT backfill, backfilled_rows FROM triune.tracked;
        = done|100"#,
    )
    .await;
}

#[tokio::test]
async fn debezium_records_are_json_with_the_time_of_their_commit() {
    let server = migrated(&[]);
    server.sql(
        "CREATE TABLE t (id int PRIMARY KEY, day date); SELECT triune.track('t', 't', format => 'debezium_with_schema');
        INSERT INTO t VALUES (1, '1970-01-03'); UPDATE triune.commits SET committed_at = to_timestamp(5)",
    );
    let args = drain(&mut outbox(&server.url())).await.remove(0).calls.remove(0).args;
    assert_eq!(args[4..], ["TIMESTAMP", "5000"]);
    for (position, path, expected) in [
        (2, "payload", r#"{"id": 1}"#),
        (2, "schema,fields,0,type", "int32"),
        (3, "payload,after", r#"{"id": 1, "day": 2}"#),
        (3, "payload,source,table", "t"),
        (3, "payload,source,ts_ms", "5000"),
        (3, "schema,fields,1,fields,1,name", "io.debezium.time.Date"),
    ] {
        let json = String::from_utf8_lossy(&args[position]);
        assert_eq!(server.sql(&format!("SELECT '{json}'::jsonb #>> '{{{path}}}'")), expected);
    }
}

#[tokio::test]
async fn a_mistake_in_tracking_is_an_error_and_never_a_wrong_key() {
    let server = migrated(&[]);
    server.sql("CREATE TABLE t (id int); CREATE TABLE u (id int PRIMARY KEY, n int)");
    for (arguments, message) in [
        ("'t'", "give a topic"),
        ("'t', 'a b', key => '{id}'", "not a topic name"),
        ("'t', 'topic'", "has no primary key"),
        ("'t', invalidate => 'k:{id}'", "together with a database"),
        ("'t', invalidate => 'k:{idd}', database => 8", "{idd} in 'k:{idd}' is not a column"),
        ("'t', invalidate => 'k:{id', database => 8", "is not a column"),
        ("'u', 'topic', exclude => '{id}'", "cannot be left out"),
        ("'u', 'topic', filter => 'nn > 0'", "does not exist"),
        ("'u', 'topic', format => 'avro'", "the format must be"),
    ] {
        let error = server.try_sql(&format!("SELECT triune.track({arguments})")).unwrap_err();
        assert!(error.contains(message), "{arguments}: {error}");
    }
    server.sql("SELECT triune.track('u', 'u', key => '{n}'); ALTER TABLE u DROP n; INSERT INTO u VALUES (1)");
    let mut outbox = outbox(&server.url());
    assert_eq!(drained(&mut outbox).await, [""]);
    while outbox.backfill(true).await.unwrap() {}
    let backlog = outbox.backlog().await.unwrap();
    assert_eq!(backlog.rejected, 1);
    assert!(backlog.tracking_failure.unwrap().contains("call triune.track again"));
}

#[tokio::test]
async fn odd_names_colons_in_keys_and_a_change_of_shape_within_a_command_give_the_right_records() {
    check(
        r#"CREATE TABLE t (page text, key text, PRIMARY KEY (page, key)); INSERT INTO t VALUES ('a:b', 'c');
        SELECT triune.track('t', 't');
        backfill
        > t a\:b:c {"page":"a:b","key":"c"} read
        INSERT INTO t VALUES ('a', 'b:c');
        > t a:b\:c {"page":"a","key":"b:c"} insert
        CREATE TABLE g (id int PRIMARY KEY); SELECT triune.track('g', 'g', backfill => false);
        DO $$ BEGIN INSERT INTO g VALUES (1); ALTER TABLE g ADD b int; DELETE FROM g; END $$;
        > g 1 {"id":1} insert, g 1 delete"#,
    )
    .await;
}

#[tokio::test]
async fn a_snapshot_from_before_a_new_column_gives_a_complete_record() {
    let server = migrated(&[]);
    server.sql("CREATE TABLE t (id int PRIMARY KEY); SELECT triune.track('t', 't')");
    let old = session(&server, "BEGIN ISOLATION LEVEL REPEATABLE READ; SELECT 1").await;
    server.sql("ALTER TABLE t ADD n int");
    old.execute("INSERT INTO t VALUES (1, 42); COMMIT").await.unwrap();
    assert!(shown(&drain(&mut outbox(&server.url())).await).concat().contains(r#"{"id":1,"n":42}"#));
}
