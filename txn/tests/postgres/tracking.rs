//! The trigger that `triune.track` creates.

use super::*;

#[tokio::test]
async fn a_tracked_table_publishes_its_rows_and_invalidates_their_keys() {
    let server = migrated(&[]);
    let track = "SELECT triune.track('orders', topic => 'orders', invalidate => 'order:{id}', database => 8);";
    server.sql(&format!(
        "CREATE ROLE app; SELECT triune.grant_calls('app'); GRANT CREATE ON SCHEMA public TO app; SET ROLE app;
        CREATE TABLE orders (id int PRIMARY KEY, n int); {track} {track}
        INSERT INTO orders VALUES (1, 0); UPDATE orders SET n = 5; UPDATE orders SET id = 2; DELETE FROM orders;"
    ));
    let expected = [
        r#"[8] DEL order:1 (always), MQ.PRODUCE orders 1 {"n": 0, "id": 1} HEADER op insert"#,
        r#"[8] DEL order:1 (always), MQ.PRODUCE orders 1 {"n": 5, "id": 1} HEADER op update"#,
        concat!(
            "[8] DEL order:1 (always), [8] DEL order:2 (always), MQ.PRODUCE orders 1  NOVALUE HEADER op delete, ",
            r#"MQ.PRODUCE orders 2 {"n": 5, "id": 2} HEADER op update"#
        ),
        "[8] DEL order:2 (always), MQ.PRODUCE orders 2  NOVALUE HEADER op delete",
    ];
    assert_eq!(shown(&drain(&mut outbox(&server.url())).await), expected);
}

#[tokio::test]
async fn templates_take_several_columns_and_braces_and_skip_nulls() {
    let server = migrated(&[]);
    server.sql(
        r#"CREATE TABLE "A b" (a int, b text, mail text, PRIMARY KEY (b, a));
        SELECT triune.track('"A b"', topic => 't');
        SELECT triune.track('"A b"', invalidate => '{{{a}}}''s,"{mail}', database => 9, name => 'by_mail');
        INSERT INTO "A b" VALUES (1, 'x', '{b}'), (2, 'y', NULL);"#,
    );
    let calls = drain(&mut outbox(&server.url())).await.remove(0).calls;
    let keys: Vec<_> = calls.iter().map(|call| &call.args[if call.invalidates { 1 } else { 2 }]).collect();
    assert_eq!(keys, [r#"{1}'s,"{b}"#, "x:1", "y:2"]);
}

#[test]
fn a_mistake_in_tracking_is_an_error_and_never_a_wrong_key() {
    let server = migrated(&[]);
    server.sql("CREATE TABLE t (id int)");
    for (arguments, message) in [
        ("'t'", "give a topic"),
        ("'t', 'a b', key => '{id}'", "not a topic name"),
        ("'t', 'topic'", "has no primary key"),
        ("'t', invalidate => 'k:{id}'", "together with a database"),
        ("'t', invalidate => 'k:{idd}', database => 8", "{idd} in 'k:{idd}' is not a column"),
        ("'t', invalidate => 'k:{id', database => 8", "is not a column"),
    ] {
        let error = server.try_sql(&format!("SELECT triune.track({arguments})")).unwrap_err();
        assert!(error.contains(message), "{arguments}: {error}");
    }
    server.sql("SELECT triune.track('t', invalidate => 'k:{id}', database => 8); ALTER TABLE t RENAME id TO n");
    assert!(server.try_sql("INSERT INTO t VALUES (1)").unwrap_err().contains("call triune.track again"));
}
