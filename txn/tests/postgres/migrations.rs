//! What a track does and reports when its table changes.

use super::script::check_as_owner as check;
use super::*;

#[tokio::test]
async fn a_template_names_the_column_that_has_the_name_now() {
    check(
        r#"CREATE TABLE t (id int PRIMARY KEY, pin text); SELECT triune.track('t', 't', 'k{id}', 0, exclude => '{pin}', backfill => false);
        ALTER TABLE t ADD new_id bigint; ALTER TABLE t RENAME id TO old_id; INSERT INTO t VALUES (1, '', 1);
        >
        SELECT state, failure LIKE 'the column id does not exist%', (SELECT count(*) FROM triune.rejected) FROM triune.tracked;
        = failing|t|1
        ALTER TABLE t RENAME new_id TO id; ALTER TABLE t DROP old_id, ADD PRIMARY KEY (id); INSERT INTO t VALUES ('', 2);
        > INVALIDATE k2, t 2 {"id":2} insert
        SELECT state FROM triune.tracked;
        = failing
        SELECT triune.track('t', 't', 'k{id}', 0, exclude => '{pin}');
        backfill
        > INVALIDATE k1, t 1 {"id":1} read, INVALIDATE k2, t 2 {"id":2} read
        SELECT state FROM triune.tracked;
        = ok"#,
    )
    .await;
}

#[tokio::test]
async fn no_rename_or_copy_stores_an_excluded_column() {
    check(
        r#"CREATE TABLE t (id int PRIMARY KEY, note text, pin text); SELECT triune.track('t', 't', exclude => '{pin}', backfill => false);
        ALTER TABLE t ADD copy text; INSERT INTO t VALUES (1, 'a', 'hidden', 'hidden');
        > t 1 {"id":1,"note":"a"} insert
        SELECT state FROM triune.tracked;
        = outdated
        ALTER TABLE t DROP note; ALTER TABLE t RENAME pin TO note; ALTER TABLE t RENAME copy TO pin; INSERT INTO t VALUES (2, 'hidden', 'hidden');
        > t 2 {"id":2} insert
        ALTER TABLE t DROP note; ALTER TABLE t RENAME pin TO note; TRUNCATE t;
        > t 1 delete, t 2 delete
        -- As after a restore of the schema.
        DELETE FROM triune.tracks; INSERT INTO t VALUES (3, 'hidden');
        >
        SELECT state, (SELECT bool_or(calls::text LIKE '%hidden%') FROM triune.applied) FROM triune.tracked;
        = failing|f"#,
    )
    .await;
}

#[tokio::test]
async fn the_state_says_what_a_migration_has_done_and_no_backfill_starts() {
    let server = migrated(&[]);
    let mut outbox = outbox(&server.url());
    for (migration, state) in [
        ("ALTER TABLE t ALTER v TYPE varchar(150), ALTER v SET NOT NULL, ADD w int; UPDATE t SET w = 1", "ok"),
        ("VACUUM FULL t", "ok"),
        ("CREATE ROLE bob; ALTER TABLE t OWNER TO bob; ALTER TABLE t ADD w int; UPDATE t SET w = 1", "ok"),
        ("ALTER TABLE t OWNER TO bob; TRUNCATE t", "failing"),
        ("BEGIN ISOLATION LEVEL REPEATABLE READ; TRUNCATE t; COMMIT", "failing"),
        ("ALTER TABLE t DISABLE TRIGGER USER", "failing"),
        ("DROP TRIGGER triune_default_insert ON t", "failing"),
        ("ALTER TABLE t DROP CONSTRAINT t_pkey", "failing"),
        ("ALTER TABLE t DISABLE TRIGGER USER; ALTER TABLE t ENABLE TRIGGER USER", "outdated"),
        ("ALTER TABLE t ADD w int DEFAULT 1", "outdated"),
        ("ALTER TABLE t DROP v, ADD v text", "outdated"),
        ("ALTER TABLE t ALTER v TYPE varchar(30) USING 'b'", "outdated"),
        ("ALTER TABLE t RENAME v TO w; UPDATE t SET w = 'b'; ALTER TABLE t RENAME w TO v", "outdated"),
    ] {
        server.sql(
            "DROP TABLE IF EXISTS t; CREATE TABLE t (id int PRIMARY KEY, v varchar(30)); INSERT INTO t VALUES (1, 'a');
            SELECT triune.track('t', 't')",
        );
        while outbox.backfill(true).await.unwrap() {}
        server.sql(migration);
        drain(&mut outbox).await;
        assert!(!outbox.backfill(true).await.unwrap(), "{migration}");
        assert_eq!(server.sql("SELECT state FROM triune.tracked"), state, "{migration}");
        // The second answer is a remembered one.
        for _ in 0..2 {
            assert_eq!(outbox.backlog().await.unwrap().tracking_failure.is_none(), state == "ok");
        }
        server.sql("SELECT triune.track('t', 't', key => '{id}', backfill => false)");
        assert_eq!(server.sql("SELECT state FROM triune.tracked"), "ok", "{migration}");
    }
}

#[tokio::test]
async fn an_update_of_a_published_column_under_a_temporary_name_is_reported() {
    let server = migrated(&[]);
    let mut outbox = outbox(&server.url());
    server.sql("CREATE TABLE t (id int PRIMARY KEY, n int, pin text); INSERT INTO t VALUES (1, 0), (2, 0)");
    for options in ["exclude => '{pin}'", "columns => '{id,n}'", "exclude => '{pin}', filter => 'id > 0'"] {
        for rows in 1..=2 {
            server.sql(&format!("SELECT triune.track('t', 't', {options}, backfill => false)"));
            server.sql(&format!("ALTER TABLE t RENAME n TO m; UPDATE t SET m = m + 1 WHERE id <= {rows}"));
            server.sql("ALTER TABLE t RENAME m TO n");
            drain(&mut outbox).await;
            assert_eq!(server.sql("SELECT state FROM triune.tracked"), "outdated", "{options}, {rows} rows");
        }
    }
}

#[tokio::test]
async fn a_partition_that_comes_with_rows_or_leaves_is_reported() {
    check(
        r#"CREATE TABLE t (id int PRIMARY KEY, n int) PARTITION BY LIST (id); SELECT triune.track('t', 't');
        CREATE TABLE a PARTITION OF t FOR VALUES IN (1); INSERT INTO a VALUES (1, 0);
        > t 1 {"id":1,"n":0} insert
        backfill
        > t 1 {"id":1,"n":0} read
        TRUNCATE a; SELECT state FROM triune.tracked;
        = ok
        > t 1 delete
        BEGIN; CREATE TABLE b (n int, id int NOT NULL); INSERT INTO b VALUES (0, 2); ALTER TABLE t ATTACH PARTITION b DEFAULT; COMMIT;
        backfill
        SELECT outdated LIKE '%needs a backfill%' FROM triune.tracked;
        = t
        ALTER TABLE b DISABLE TRIGGER USER; SELECT triune.track('t', 't', backfill => false); UPDATE t SET n = 1; SELECT state FROM triune.tracked;
        = ok
        > t 2 {"id":2,"n":1} update
        ALTER TABLE t DETACH PARTITION b; TRUNCATE b; SELECT state FROM triune.tracked;
        = outdated
        SELECT triune.untrack('t'); INSERT INTO t VALUES (1, 0);
        > nothing"#,
    )
    .await;
}

#[tokio::test]
async fn forced_row_security_hides_no_change_and_fails_no_write() {
    check(
        "CREATE TABLE t (id int PRIMARY KEY); ALTER TABLE t ENABLE ROW LEVEL SECURITY, FORCE ROW LEVEL SECURITY;
        CREATE POLICY p ON t FOR INSERT WITH CHECK (true); SELECT triune.track('t', invalidate => 'k{id}', database => 0);
        INSERT INTO t VALUES (1); INSERT INTO t VALUES (2), (3); TRUNCATE t;
        > INVALIDATE k1
        > INVALIDATE k2, INVALIDATE k3
        >
        SELECT state FROM triune.tracked;
        = failing",
    )
    .await;
}

#[tokio::test]
async fn a_generated_column_has_its_value_even_if_it_is_virtual() {
    check(
        r#"CREATE TABLE t (gone int, id int PRIMARY KEY); SELECT triune.track('t', 't'); ALTER TABLE t DROP gone;
        INSERT INTO t VALUES (1); ALTER TABLE t ADD d int DEFAULT 7; UPDATE t SET d = d;
        > t 1 {"id":1} insert
        SELECT CASE WHEN :SERVER_VERSION_NUM < 180000 THEN 'STORED' ELSE 'VIRTUAL' END AS kind \gset
        ALTER TABLE t ADD g int GENERATED ALWAYS AS (d * 2) :kind; UPDATE t SET d = 2;
        > t 1 {"id":1,"d":2,"g":4} update"#,
    )
    .await;
}
