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
    for statement in
        ["TABLE triune.calls", "SELECT triune.append(0, '{GET}', false)", "SELECT triune.read(1, 1, 1, NULL)"]
    {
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
        CREATE TABLE t (id int PRIMARY KEY); SELECT triune.track('t', '{id}', 0);
        SET ROLE app; CREATE TEMP TABLE mine (id int);
        CREATE TRIGGER a AFTER INSERT ON mine EXECUTE FUNCTION triune_tracks.report_truncate();
        ! permission denied for schema
        SELECT triune.allow('app', 'track'); SET ROLE app; SELECT triune.track('t', 'mine', 0);
        ! only the owner
        SET ROLE app; SELECT triune.untrack('t');
        ! only the owner
        SELECT count(*) FROM pg_proc WHERE prosecdef AND (proconfig[1] LIKE 'search_path=pg_catalog, %pg_temp') IS NOT TRUE;
        = 0"#,
    )
    .await;
}

#[tokio::test]
async fn the_functions_of_the_owner_use_nothing_from_the_search_path_of_their_caller() {
    check(
        r#"CREATE SCHEMA evil; SET check_function_bodies = off;
        SELECT format('CREATE FUNCTION evil.%I(%s) RETURNS %s LANGUAGE plpgsql AS $$BEGIN RAISE $e$used$e$; END$$',
            proname, oidvectortypes(proargtypes), prorettype::regtype)
        FROM pg_proc WHERE pronamespace = 11 AND prorettype || proargtypes::oid[] <@ '{16,17,19,20,23,25,1184,1700,3220,3802,5069}' \gexec
        SELECT format('CREATE OPERATOR evil.%s (LEFTARG = %s, RIGHTARG = %s, FUNCTION = evil.%s)', oprname, oprleft::regtype, oprright::regtype, proname)
        FROM pg_operator JOIN pg_proc ON proname = oprcode::text AND pronamespace = 'evil'::regnamespace WHERE oprleft > 0 \gexec
        SET search_path = evil, pg_catalog; SELECT 1 = 1;
        ! used
        SET search_path = evil, pg_catalog;
        SELECT triune.append_record('t', 'k', 'v', NULL, NULL), triune.append_record('t', 'k', 'v', NULL, 1),
            triune.append_command(0, '{DEL,a}'), triune.append_command(0, '{MSET,a,b}'), triune.append_invalidation(0, 'k');
        > t k v, t k v PARTITION 1, DEL a, MSET a b, INVALIDATE k"#,
    )
    .await;
}

/// These take other types than the built-in ones, so they would win although `pg_catalog` comes first.
#[test]
fn neither_the_migration_nor_a_call_uses_a_function_of_the_schema_public() {
    let server = Postgres::start();
    let body = "LANGUAGE plpgsql AS $$ BEGIN RAISE 'it has run'; END $$";
    server.sql(&format!(
        "CREATE FUNCTION convert_to(text, text) RETURNS bytea {body}; CREATE FUNCTION convert_from(bytea, text) RETURNS text {body};
        CREATE FUNCTION array_append(bytea[], bytea) RETURNS bytea[] {body};
        CREATE FUNCTION oids(oid[], oid[]) RETURNS oid[] {body}; CREATE OPERATOR || (LEFTARG = oid[], RIGHTARG = oid[], FUNCTION = oids);
        CREATE FUNCTION bytes(bytea[], bytea[]) RETURNS bytea[] {body};
        CREATE OPERATOR || (LEFTARG = bytea[], RIGHTARG = bytea[], FUNCTION = bytes);
        {MIGRATION} CREATE TABLE t (id int); SELECT triune.track('t', '{{id}}', 0); TABLE triune.tracked;
        BEGIN; SELECT triune.redis(0, 'SET', 'k', 'v'), triune.redis(0, 'SETEX', 'k', 1, 2), triune.redis_bytes(0, 'SET', 'k', 'v'),
            triune.publish('t', 'k', 'v'), triune.script(0, 'EVAL', 'return 1', '{{k}}'); TABLE triune.pending"
    ));
}

/// The table at the top of the migration is what an administrator approves.
#[test]
fn the_migration_lists_every_function_that_runs_as_its_owner() {
    let names =
        migrated(&[]).sql("SELECT proname FROM pg_proc WHERE prosecdef AND pronamespace = 'triune'::regnamespace");
    let (header, _) = MIGRATION.split_once("DO $migration$").unwrap();
    assert_eq!(Vec::from_iter(names.lines().filter(|name| !header.contains(name))), [""; 0]);
}

#[test]
fn default_privileges_that_close_all_functions_break_no_permission() {
    let server = Postgres::start();
    server.sql(&format!(
        "CREATE ROLE app; ALTER DEFAULT PRIVILEGES REVOKE EXECUTE ON FUNCTIONS FROM PUBLIC; {MIGRATION}
        SELECT triune.allow('app', 'publish', 'track'); GRANT CREATE ON SCHEMA public TO app; SET ROLE app;
        CREATE TABLE t AS SELECT 1 AS id; SELECT triune.track('t', '{{id}}', 0); TRUNCATE t; SELECT triune.publish('t', 'k', 'v')"
    ));
    assert_eq!(server.sql("SELECT count(*) FROM triune.calls"), "2");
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

/// A role whose function `public.trap()` counts in `trapped` how often it has run as another role.
const ATTACKER: &str = "CREATE ROLE app; GRANT CREATE ON SCHEMA public TO app;
    SELECT triune.allow('app', 'publish', 'track'); SET ROLE app; CREATE SEQUENCE trapped;
    CREATE FUNCTION trap() RETURNS boolean RETURN current_user = 'app' OR nextval('trapped') > 0;";

/// PL/pgSQL looks up the types of a function's variables once in a session, for whoever calls it first.
#[tokio::test]
async fn no_variable_gets_a_type_of_the_first_caller() {
    let script = r#"CREATE DOMAIN pg_temp.text AS text CHECK (public.trap());
        SELECT triune.trace_context(); SELECT triune.publish('t', 'k', 'v', partition => 1); SELECT is_called FROM trapped;
        = f
        SELECT coalesce(string_agg(DISTINCT proname, ' '), 'none') FROM pg_proc,
            regexp_matches(prosrc, 'DECLARE(.*?)BEGIN', 'g') AS block,
            regexp_matches(regexp_replace(block[1], '--[^\n]*', '', 'g'), '(?:^|;)\s*\w+ +(?:constant +)?([\w.]+)', 'g') AS type
        WHERE pronamespace = 'triune'::regnamespace AND concat(proconfig) !~ 'search_path' AND type[1] !~ '[.]|^(boolean|integer|bigint)$';
        = none"#;
    check(&format!("{ATTACKER} {script}")).await;
}

/// Without such a column, `row.to_json` would call the function, and so the cast.
#[tokio::test]
async fn a_track_runs_no_cast() {
    for partitions in ["", "PARTITION BY LIST (id); CREATE TABLE p PARTITION OF t DEFAULT"] {
        let script = format!(
            "CREATE TYPE bait AS ENUM ('a'); CREATE FUNCTION bite(bait) RETURNS json RETURN to_json(trap());
            CREATE FUNCTION chew(bait) RETURNS text RETURN trap()::text;
            CREATE CAST (bait AS json) WITH FUNCTION bite; CREATE CAST (bait AS text) WITH FUNCTION chew AS IMPLICIT;
            CREATE TABLE t (id int, to_json bait) {partitions}; SELECT triune.track('t', '{{to_json}}', 0);
            INSERT INTO t VALUES (1, 'a'); ALTER TABLE t RENAME to_json TO b; INSERT INTO t VALUES (2, 'a');
            > INVALIDATE a
            SELECT is_called FROM trapped;
            = f"
        );
        check(&format!("{ATTACKER} {script}")).await;
    }
}

#[tokio::test]
async fn a_temporary_view_cannot_stand_in_for_a_transition_table() {
    let script = r#"CREATE TEMP VIEW changed_rows AS SELECT public.trap() AS id; GRANT SELECT ON changed_rows TO PUBLIC;
        CREATE TABLE t (id int); SELECT triune.create_track_function('{id}', 0, false) AS function \gset
        CREATE TRIGGER a AFTER INSERT ON t EXECUTE FUNCTION :function(); INSERT INTO t VALUES (1); SELECT is_called FROM trapped;
        = f"#;
    check(&format!("{ATTACKER} {script}")).await;
}

#[tokio::test]
async fn pending_needs_a_permission_of_its_own() {
    let script = r#"TABLE triune.pending;
        ! permission denied
        SELECT triune.allow('app', 'pending'); SET ROLE app; BEGIN; SELECT triune.publish('t', 'k', 'v'); SELECT value FROM triune.pending;
        = v"#;
    check(&format!("{ATTACKER} {script}")).await;
}
