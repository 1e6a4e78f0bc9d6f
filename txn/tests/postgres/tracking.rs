//! Which keys `triune.track` invalidates.

use super::script::check;
use super::*;

#[tokio::test]
async fn a_tracked_table_invalidates_the_keys_of_its_rows_until_it_is_untracked() {
    check(
        r#"CREATE ROLE owner; CREATE ROLE writer; GRANT CREATE ON SCHEMA public TO owner;
        SELECT triune.allow('owner', 'track'); SET ROLE owner;
        CREATE TABLE t (id int PRIMARY KEY, n int); GRANT ALL ON t TO writer;
        SELECT triune.track('t', 'old:{id}', 0); SELECT triune.track('t', invalidate => 'k:{id}', database => 8);
        -- This role has no permission in the schema triune.
        SET ROLE writer;
        INSERT INTO t VALUES (1, 0); UPDATE t SET n = 5; UPDATE t SET id = 2; UPDATE t SET n = 0 WHERE false; DELETE FROM t;
        > [8] INVALIDATE k:1
        > [8] INVALIDATE k:1
        > [8] INVALIDATE k:1, [8] INVALIDATE k:2
        > [8] INVALIDATE k:2
        SET session_replication_role = replica; COPY t FROM PROGRAM 'echo 3,0' CSV;
        > [8] INVALIDATE k:3
        SET ROLE owner; TRUNCATE t;
        > [8] INVALIDATE k:3
        SET ROLE owner; SELECT triune.untrack('t'), triune.untrack('t'); INSERT INTO t VALUES (4, 0);
        = t|f
        > nothing
        SELECT count(*) FROM pg_proc WHERE proname LIKE 'invalidate\_%' AND pronamespace = 'triune_tracks'::regnamespace;
        = 0"#,
    )
    .await;
}

#[tokio::test]
async fn keys_follow_their_templates_whatever_the_session_has_set() {
    check(
        r#"CREATE TABLE "A b" (key int, "x'""%s\" text, found int, new int);
        SELECT triune.track('"A b"', $t${{{key}}}'s,"\%s$body${x'"%s\}{found}{new}$t$, 9, name => 'odd_name');
        SELECT triune.track('"A b"', 'all', 0);
        SET standard_conforming_strings = off; INSERT INTO "A b" VALUES (1, '{b}', 2, 3), (2, NULL, 2, 3);
        > INVALIDATE all, [9] INVALIDATE {1}'s,"\%s$body${b}23
        SELECT triune.untrack('"A b"', 'default'); SELECT name, invalidate, database, state FROM triune.tracked;
        = odd_name|{{{key}}}'s,"\%s$body${x'"%s\}{found}{new}|9|ok
        CREATE TABLE u (b bytea, i interval, f float8, at timestamptz);
        SELECT triune.track('u', '{b} {i} {f} {at}', 0);
        SET bytea_output = escape; SET IntervalStyle = iso_8601; SET extra_float_digits = -10; SET timezone = -9; SET datestyle = German;
        INSERT INTO u VALUES ('a', '1 day', 0.123456789, '2020-01-02 03:04:05Z'); TRUNCATE u;
        > INVALIDATE \x61 1 day 0.123456789 2020-01-02 03:04:05+00
        > INVALIDATE \x61 1 day 0.123456789 2020-01-02 03:04:05+00"#,
    )
    .await;
}

#[tokio::test]
async fn a_key_that_is_too_long_for_the_cache_fails_no_write() {
    check(
        "CREATE TABLE t (id text); SELECT triune.track('t', '{id}', 0); INSERT INTO t VALUES (repeat('x', 2000000)), ('a');
        > INVALIDATE a",
    )
    .await;
}

#[tokio::test]
async fn every_partition_invalidates_its_keys_whatever_the_order_of_its_columns() {
    check(
        r#"CREATE TABLE t (id int, "a %" text) PARTITION BY LIST (id); CREATE TABLE p ("a %" text, id int);
        ALTER TABLE t ATTACH PARTITION p FOR VALUES IN (1); SELECT triune.track('t', '{id}{a %}', 0);
        CREATE TABLE later PARTITION OF t DEFAULT;
        INSERT INTO p VALUES ('x', 1); UPDATE t SET id = 1; UPDATE t SET "a %" = 'y'; UPDATE t SET id = 2; DELETE FROM later;
        > INVALIDATE 1x
        > INVALIDATE 1x
        > INVALIDATE 1x, INVALIDATE 1y
        > INVALIDATE 1y, INVALIDATE 2y
        > INVALIDATE 2y
        INSERT INTO t VALUES (1, 'z'); TRUNCATE p; SELECT relation, state FROM triune.tracked;
        = t|ok
        > INVALIDATE 1z
        > INVALIDATE 1z
        SELECT triune.untrack('t'); SELECT count(*) FROM triune.track_triggers;
        = 0"#,
    )
    .await;
}

#[tokio::test]
async fn a_truncate_that_cannot_be_captured_succeeds_and_is_reported() {
    let server = migrated(&[]);
    server.sql(
        "CREATE ROLE stranger; CREATE ROLE blind; CREATE TABLE t (id int); SELECT triune.track('t', '{id}', 0);
        GRANT ALL ON t TO stranger, blind; SELECT triune.allow('blind', 'invalidate'); ALTER TABLE t ENABLE ROW LEVEL SECURITY",
    );
    for setup in ["SET ROLE stranger", "SET ROLE blind", "SET default_transaction_isolation = serializable"] {
        assert_eq!(server.sql("DELETE FROM triune.rejected; SELECT state FROM triune.tracked"), "ok");
        server.sql(&format!("INSERT INTO t VALUES (1); {setup}; TRUNCATE t"));
        assert!(server.sql("SELECT failure FROM triune.tracked").contains("a TRUNCATE was not captured"), "{setup}");
    }
}

#[tokio::test]
async fn serializable_transactions_do_not_conflict_through_their_tracks() {
    let server = migrated(&[]);
    server.sql(
        "CREATE TABLE a AS SELECT 1 AS id; CREATE TABLE b AS SELECT 1 AS id;
        SELECT triune.track('a', '{id}', 0), triune.track('b', '{id}', 0)",
    );
    let begin = "BEGIN ISOLATION LEVEL SERIALIZABLE; SET CONSTRAINTS ALL IMMEDIATE";
    let first = session(&server, begin).await;
    let second = session(&server, begin).await;
    for _ in 0..2 {
        first.execute("UPDATE a SET id = 1").await.unwrap();
        second.execute("UPDATE b SET id = 1").await.unwrap();
    }
    let locks = "SELECT count(*) FROM pg_locks WHERE mode = 'SIReadLock' AND relation::regclass::text LIKE 'triune.%'";
    assert_eq!(server.sql(locks), "0");
    first.execute("COMMIT").await.unwrap();
    second.execute("COMMIT").await.unwrap();
}

/// Above 64 subtransactions with an id, every snapshot of the server gets slower.
#[tokio::test]
async fn a_track_takes_no_transaction_ids() {
    check(
        "CREATE TABLE t (id int); CREATE TABLE p (id int) PARTITION BY LIST (id); CREATE TABLE q PARTITION OF p DEFAULT;
        SELECT triune.track('t', '{id}', 0), triune.track('p', '{id}', 0);
        BEGIN; INSERT INTO t VALUES (1); UPDATE t SET id = 2; INSERT INTO p VALUES (1); COMMIT;
        SELECT count(*), count(DISTINCT xmin::text) FROM triune.calls;
        = 4|1",
    )
    .await;
}

#[tokio::test]
async fn a_mistake_in_a_track_is_an_error() {
    let server = migrated(&[]);
    server.sql(
        "CREATE TABLE t (id int); CREATE VIEW v AS TABLE t; CREATE TABLE parent (); CREATE TABLE child () INHERITS (parent)",
    );
    for (arguments, message) in [
        ("'t', 'k', 16", "from 0 to 15"),
        ("'t', NULL, 0", "1 to 100 pieces"),
        ("'t', repeat('{id}', 101), 0", "1 to 100 pieces"),
        ("'t', repeat('k', 1001), 0", "more than 1000 characters"),
        ("'t', 'k:{idd}', 8", "the column idd does not exist"),
        ("'t', 'k:{ctid}', 8", "the column ctid does not exist"),
        ("'t', 'k:{id', 8", "a single brace"),
        ("'t', 'k', 0, ''", "1 to 40 bytes"),
        ("'v', 'k', 0", "not a plain or a partitioned table"),
        ("'triune.calls', 'k', 0", "not a plain or a partitioned table"),
        ("'parent', 'k', 0", "inherit from"),
        ("'child', 'k', 0", "has a parent"),
    ] {
        let error = server.try_sql(&format!("SELECT triune.track({arguments})")).unwrap_err();
        assert!(error.contains(message), "{arguments}: {error}");
    }
}
