//! What a track does and reports when its table changes.

use super::script::check_as_owner as check;
use super::*;

const PLAIN: &str = "CREATE TABLE t (id int, n int)";
const PARTITIONED: &str = "CREATE TABLE t (id int, n int) PARTITION BY LIST (n); CREATE TABLE p PARTITION OF t DEFAULT";

/// Each script runs in one session, which keeps its plans as in a connection pool.
#[tokio::test]
async fn a_template_names_the_column_that_has_the_name_now() {
    for table in [PLAIN, PARTITIONED] {
        let script = "SELECT triune.track('t', 'k{id}', 0); INSERT INTO t VALUES (1, 0);
            ALTER TABLE t ALTER id TYPE bigint; INSERT INTO t VALUES (2, 0);
            ALTER TABLE t ADD new_id text; ALTER TABLE t RENAME id TO old_id; INSERT INTO t VALUES (3, 0, 'missed');
            ALTER TABLE t RENAME new_id TO id; ALTER TABLE t DROP old_id; INSERT INTO t VALUES (0, 'four');
            > INVALIDATE k1
            > INVALIDATE k2
            > INVALIDATE kfour";
        check(&format!("{table}; {script}")).await;
    }
}

#[tokio::test]
async fn no_migration_fails_a_write_and_the_state_says_whether_the_track_works() {
    let server = migrated(&[]);
    let mut outbox = outbox(&server.url());
    server.sql("CREATE ROLE bob; CREATE TABLE parent (id int, n int) PARTITION BY LIST (n)");
    for (table, migration, failure) in [
        (PLAIN, "ALTER TABLE t ADD w int DEFAULT 1, ALTER id TYPE text", ""),
        (PLAIN, "VACUUM FULL t", ""),
        (PLAIN, "ALTER TABLE t OWNER TO bob; SET ROLE bob", ""),
        (PLAIN, "ALTER TABLE t RENAME TO u; ALTER TABLE u RENAME TO t", ""),
        (PLAIN, "ALTER TABLE t DISABLE TRIGGER USER; ALTER TABLE t ENABLE TRIGGER USER", ""),
        (PLAIN, "ALTER TABLE t DISABLE TRIGGER USER", "is disabled"),
        (PLAIN, "ALTER TABLE t ENABLE REPLICA TRIGGER triune_default_update", "is disabled"),
        (PLAIN, "DROP TRIGGER triune_default_insert ON t", "is missing"),
        (PLAIN, "DROP TRIGGER triune_default_truncate ON t", "is missing"),
        (PLAIN, "ALTER TABLE t DROP id", "the column id does not exist"),
        (PLAIN, "CREATE TABLE child () INHERITS (t)", "inherit from"),
        (PLAIN, "ALTER TABLE parent ATTACH PARTITION t DEFAULT", "has a parent"),
        (PARTITIONED, "CREATE TABLE q PARTITION OF t FOR VALUES IN (9)", ""),
        (PARTITIONED, "ALTER TABLE t RENAME id TO number", "the column id does not exist"),
        (PARTITIONED, "ALTER TABLE p DISABLE TRIGGER USER", "is disabled"),
        (PARTITIONED, "DROP TRIGGER triune_default_row ON t", "is missing"),
    ] {
        server.sql(&format!("DROP TABLE IF EXISTS t CASCADE; {table}; SELECT triune.track('t', 'k{{id}}', 0)"));
        let writes = "INSERT INTO t VALUES (1); UPDATE t SET n = 2; DELETE FROM t";
        server.sql(&format!("{writes}; {migration}; {writes}"));
        let transactions = drain(&mut outbox).await.len();
        let reported = outbox.backlog().await.unwrap().tracking_failure;
        if failure.is_empty() {
            assert_eq!((transactions, reported), (6, None), "{migration}");
        } else {
            assert!(reported.as_ref().is_some_and(|text| text.contains(failure)), "{migration}: {reported:?}");
        }
    }
}

#[tokio::test]
async fn a_snapshot_from_before_a_migration_gives_the_right_key() {
    let server = migrated(&[]);
    server.sql("CREATE TABLE t (id int); SELECT triune.track('t', 'k{id}', 0)");
    let old = session(&server, "INSERT INTO t VALUES (1)").await;
    old.execute("BEGIN ISOLATION LEVEL REPEATABLE READ; SELECT 1").await.unwrap();
    server.sql("ALTER TABLE t RENAME id TO old_id; ALTER TABLE t ADD id text");
    old.execute("INSERT INTO t VALUES (2, 'new'); COMMIT").await.unwrap();
    assert_eq!(drained(&mut outbox(&server.url())).await, ["INVALIDATE k1 (always)", "INVALIDATE knew (always)"]);
}

#[tokio::test]
async fn forced_row_security_hides_no_change_and_fails_no_write() {
    check(
        "CREATE TABLE t (id int PRIMARY KEY); ALTER TABLE t ENABLE ROW LEVEL SECURITY, FORCE ROW LEVEL SECURITY;
        CREATE POLICY p ON t FOR INSERT WITH CHECK (true); SELECT triune.track('t', 'k{id}', 0);
        INSERT INTO t VALUES (1); INSERT INTO t VALUES (2), (3); TRUNCATE t;
        > INVALIDATE k1
        > INVALIDATE k2, INVALIDATE k3
        SELECT state FROM triune.tracked;
        = failing",
    )
    .await;
}

/// PostgreSQL 18.6 raises an internal error when a trigger reads a virtual column of its transition table.
#[tokio::test]
async fn a_stored_generated_column_gives_its_key_and_a_virtual_one_is_reported() {
    check(
        r#"CREATE TABLE t (id int, g int GENERATED ALWAYS AS (id * 2) STORED); SELECT triune.track('t', 'k{g}', 0);
        INSERT INTO t VALUES (2);
        > INVALIDATE k4
        SELECT CASE WHEN :SERVER_VERSION_NUM < 180000 THEN 'STORED' ELSE 'VIRTUAL' END AS kind \gset
        ALTER TABLE t DROP g, ADD g int GENERATED ALWAYS AS (id * 2) :kind; INSERT INTO t VALUES (3), (4); DELETE FROM t WHERE id = 3;
        SELECT (state = 'ok') = (:'kind' = 'STORED') FROM triune.tracked;
        = t"#,
    )
    .await;
}
