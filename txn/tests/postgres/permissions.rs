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
        ["TABLE triune.calls", "SELECT triune.append(0, '{GET}', false)", "SELECT triune.read(1, 1, 1, NULL, NULL)"]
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
        CREATE TABLE t (id int PRIMARY KEY); SELECT triune.track('t', 't'), triune.allow('app', 'track');
        SET ROLE app; SELECT triune.track('t', 'mine');
        ! only the owner
        SET ROLE app; CREATE TEMP TABLE mine (id int);
        CREATE TRIGGER a AFTER INSERT ON mine EXECUTE FUNCTION triune_tracks.capture_1();
        ! permission denied for function
        SET ROLE app; CREATE TEMP TABLE mine (id int);
        CREATE TRIGGER a AFTER INSERT ON mine FOR EACH ROW EXECUTE FUNCTION triune.capture('(a,t,,,{id},true,json,f,,,,,,)');
        INSERT INTO mine VALUES (1);
        ! not made by triune.track
        SET ROLE app; CREATE TEMP TABLE mine (id name); CREATE TEMP VIEW new_rows AS SELECT current_user AS id;
        CREATE TRIGGER a AFTER INSERT ON mine EXECUTE FUNCTION triune.capture('', a, t, json, '{id}', '', '', 0);
        INSERT INTO mine VALUES ('');
        > nothing
        SELECT string_agg(proname, ' ' ORDER BY proname) FROM pg_proc
        WHERE prosecdef AND (proconfig[1] LIKE 'search_path=pg_catalog, %pg_temp') IS NOT TRUE;
        = append_command append_invalidation append_record draw_seq"#,
    )
    .await;
}

#[tokio::test]
async fn the_functions_without_a_search_path_use_nothing_from_that_of_their_caller() {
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

#[tokio::test]
async fn a_filter_runs_as_the_role_that_owned_the_table_and_its_loss_of_rights_fails_no_write() {
    check(
        r#"CREATE ROLE alice; CREATE ROLE bob; CREATE TABLE t (id int PRIMARY KEY); ALTER TABLE t OWNER TO alice;
        INSERT INTO t VALUES (1); SELECT triune.track('t', 't', filter => 'current_user = ''alice''');
        backfill
        > t 1 {"id":1} read
        ALTER TABLE t OWNER TO postgres; INSERT INTO t VALUES (2);
        > t 2 {"id":2} insert
        REASSIGN OWNED BY alice TO bob; INSERT INTO t VALUES (3); TRUNCATE t; SELECT split_part(failure, ';', 1) FROM triune.tracked;
        = the role bob needs the right track"#,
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
        > INVALIDATE ok, t 1 {"id":1,"m":"ok","ms":["ok"]} insert
        SELECT triune.untrack('t'); CREATE TABLE u (id int PRIMARY KEY, pin text, note text);
        SELECT triune.track('u', 'u', exclude => '{pin}', backfill => false);
        ALTER TABLE u RENAME pin TO code; INSERT INTO u VALUES (1, 'hidden', '');
        > u 1 {"id":1,"note":""} insert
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
        CREATE FUNCTION f() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN PERFORM triune.read(1, 1, 1, NULL, NULL); RETURN NULL; END';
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
