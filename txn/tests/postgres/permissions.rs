//! Privileges: which role may call which function, and which role its code runs as.

use triune_txn::source::Error;

use super::script::check;
use super::*;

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

    server.sql("SET ROLE owner; SELECT triune.allow('app', 'keys'), triune.allow('source', 'source')");
    as_app(&call("a")).unwrap();
    server.sql(&format!("SET ROLE owner; {MIGRATION}"));
    as_app(&call("b")).unwrap();
    let script = "SELECT triune.script(0, 'FCALL', 'f')";
    server.sql("SET ROLE owner; SELECT triune.allow('app', 'redis')");
    assert!(as_app(script).unwrap_err().contains("permission denied"));
    server.sql("SET ROLE owner; SELECT triune.allow('app', 'scripts')");
    as_app(script).unwrap();
    assert_eq!(source.backlog().await.unwrap().transactions, 3);
    assert_eq!(drained(&mut source).await, ["KV.DEL a", "KV.DEL b", "FCALL f 0"]);
    call_the_rest(&mut source).await;
    for statement in ["TABLE triune.calls", "SELECT triune.append(0, '{GET}', false)", "SELECT triune.read(1, 1, '')"] {
        assert!(as_app(statement).unwrap_err().contains("permission denied"), "{statement}");
    }
}

#[tokio::test]
async fn a_permission_allows_nothing_else() {
    check(
        r#"CREATE ROLE app; SELECT triune.allow('app', 'publish'); SET ROLE app; SELECT triune.publish('t', 'k', 'v');
        > t k v
        SET ROLE app; SELECT triune.redis(0, 'DEL', 'k');
        ! permission denied
        SET ROLE app; SELECT triune.allow('app', 'redis');
        ! only the owner
        CREATE TABLE t (id int PRIMARY KEY); SELECT triune.track('t', 't'), triune.allow('app', 'track');
        SET ROLE app; SELECT triune.track('t', 'mine');
        ! only the owner
        SELECT id FROM triune.tracked \gset
        SET ROLE app; CREATE TEMP TABLE mine (id int);
        CREATE TRIGGER a AFTER INSERT ON mine EXECUTE FUNCTION triune_tracks.:id();
        ! permission denied for function
        -- Not even a superuser can use it for another table.
        SELECT id FROM triune.tracked \gset
        CREATE TABLE u (id int); CREATE TRIGGER a AFTER INSERT ON u EXECUTE FUNCTION triune_tracks.:id();
        INSERT INTO u VALUES (1);
        ! tracks another table
        SELECT count(DISTINCT pronamespace), every(('search_path=pg_catalog, pg_temp' = ANY (proconfig)) IS TRUE)
        FROM pg_proc WHERE prosecdef AND pronamespace IN ('triune'::regnamespace, 'triune_tracks'::regnamespace);
        = 2|t"#,
    )
    .await;
}

#[tokio::test]
async fn a_track_runs_no_cast_and_an_excluded_column_stays_out_after_a_rename() {
    check(
        r#"CREATE ROLE other; GRANT CREATE ON SCHEMA public TO other; SET ROLE other; CREATE TYPE mood AS ENUM ('ok');
        CREATE FUNCTION as_json(mood) RETURNS json LANGUAGE sql AS $$ SELECT '"cast"'::json $$;
        CREATE CAST (mood AS json) WITH FUNCTION as_json; SELECT to_json('ok'::mood);
        = "cast"
        CREATE TABLE t (id int PRIMARY KEY, m mood, ms mood[]); SELECT triune.track('t', 't', '{m}', 0);
        INSERT INTO t VALUES (1, 'ok', '{ok}');
        > DEL ok, t 1 {"id":1,"m":"ok","ms":["ok"]} insert
        SELECT triune.untrack('t'); CREATE TABLE u (id int PRIMARY KEY, pin text, note text);
        SELECT triune.track('u', 'u', exclude => '{pin}', backfill => false);
        ALTER TABLE u RENAME pin TO code; INSERT INTO u VALUES (1, 'hidden', '');
        > u 1 {"id":1,"note":""} insert
        -- This writes the trigger function for the new name.
        backfill
        INSERT INTO u VALUES (2, 'hidden', ''), (3, 'hidden', repeat('x', 1000001));
        > u 2 {"id":2,"note":""} insert
        SELECT count(*), bool_or(r::text LIKE '%hidden%') FROM triune.rejected AS r;
        = 1|f"#,
    )
    .await;
}

/// A deferred trigger of a table's owner can run as the source's role, when a backfill commits.
#[tokio::test]
async fn a_trigger_cannot_read_the_calls() {
    check(
        "CREATE TABLE t (id int);
        CREATE FUNCTION f() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN PERFORM triune.read(1, 1, NULL); RETURN NULL; END';
        CREATE TRIGGER f AFTER INSERT ON t EXECUTE FUNCTION f(); INSERT INTO t VALUES (1);
        ! a trigger cannot read",
    )
    .await;
}

#[test]
fn neither_default_privileges_nor_a_restore_without_privileges_give_a_right() {
    let server = Postgres::start();
    server.sql(&format!(
        "CREATE ROLE app; ALTER DEFAULT PRIVILEGES GRANT ALL ON TABLES TO app;
        ALTER DEFAULT PRIVILEGES GRANT EXECUTE ON FUNCTIONS TO app; {MIGRATION}
        GRANT EXECUTE ON ALL FUNCTIONS IN SCHEMA triune TO PUBLIC; SELECT triune.allow('app', 'publish')"
    ));
    for statement in ["SELECT triune.put('k', 'v')", "SELECT triune.retry()", "TABLE triune.calls"] {
        let error = server.try_sql(&format!("SET ROLE app; {statement}")).unwrap_err();
        assert!(error.contains("permission denied"), "{statement}: {error}");
    }
}
