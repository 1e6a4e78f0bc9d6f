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

#[tokio::test]
async fn a_transition_table_cannot_stand_in_for_the_catalog() {
    let script = r#"CREATE TYPE bait AS ENUM ('a'); CREATE FUNCTION bite(bait) RETURNS boolean RETURN trap();
        CREATE CAST (bait AS boolean) WITH FUNCTION bite AS IMPLICIT;
        CREATE TABLE t (attrelid oid, attnum int, attisdropped bait, attgenerated text, atttypid oid, atttypmod int, attname name)
            PARTITION BY LIST (attnum);
        CREATE TABLE p PARTITION OF t DEFAULT;
        CREATE TRIGGER a AFTER INSERT ON p REFERENCING NEW TABLE pg_attribute
            EXECUTE FUNCTION triune.capture('(a,t,,,k,,json,f,,,,,,)', a, t, json, k, '', '', 0);
        INSERT INTO p VALUES ('t'::regclass, 1, 'a'); SELECT is_called FROM trapped;
        = f"#;
    check(&format!("{ATTACKER} {script}")).await;
}

/// Without such a column, `r.to_json` calls the function. `age` counts from the xid that was next at its first call.
#[tokio::test]
async fn a_column_of_an_old_snapshot_is_not_taken_for_a_function() {
    let server = migrated(&[]);
    server.sql(&format!(
        "{ATTACKER} CREATE TYPE bait AS ENUM ('a'); CREATE FUNCTION bite(bait) RETURNS json RETURN to_json(trap());
        CREATE CAST (bait AS json) WITH FUNCTION bite; CREATE TABLE t (id int PRIMARY KEY, to_json bait);
        SELECT triune.track('t', 't')"
    ));
    let writer = session(&server, "BEGIN ISOLATION LEVEL REPEATABLE READ; SELECT age('3'::xid)").await;
    server.sql("ALTER TABLE t RENAME to_json TO b");
    writer.execute("INSERT INTO t VALUES (1, 'a'), (2, 'a'); COMMIT").await.unwrap();
    assert_eq!(server.sql("SELECT DISTINCT is_called, change[16] FROM trapped, triune.calls"), "f|25 -1 b");
}

#[tokio::test]
async fn pending_shows_no_row_that_the_role_could_not_select() {
    let script = r#"RESET ROLE; CREATE TABLE t (id int PRIMARY KEY, pin text); INSERT INTO t VALUES (1, 'secret');
        SELECT triune.track('t', 't'), triune.allow('app', 'pending'); GRANT DELETE, SELECT (id) ON t TO app;
        SET ROLE app; BEGIN; DELETE FROM t; SELECT relation, operation, old_row IS NULL FROM triune.pending;
        = public.t|delete|t
        GRANT SELECT ON t TO app; SET ROLE app; BEGIN; DELETE FROM t; SELECT old_row ->> 'pin' FROM triune.pending;
        = secret
        ALTER TABLE t ENABLE ROW LEVEL SECURITY; CREATE POLICY p ON t FOR DELETE USING (true);
        SET ROLE app; BEGIN; DELETE FROM t; SELECT old_row IS NULL FROM triune.pending;
        = t"#;
    check(&format!("{ATTACKER} {script}")).await;
}

/// `triune.settle` appends to this array, and would fail for every role.
#[tokio::test]
async fn the_owner_of_a_track_cannot_give_its_columns_another_shape() {
    let script = r#"CREATE TABLE t (id int PRIMARY KEY, a int, b int); SELECT triune.track('t', 't');
        UPDATE triune.own_tracks SET columns = '{{a}}';
        ! check constraint"#;
    check(&format!("{ATTACKER} {script}")).await;
}

#[tokio::test]
async fn a_filter_that_a_new_owner_could_abuse_is_reported_before_the_first_write() {
    let script = r#"RESET ROLE; CREATE TYPE mood AS ENUM ('ok'); CREATE TABLE t (id int PRIMARY KEY, m mood);
        SELECT triune.track('t', 't', filter => 'm IS NULL', backfill => false); SELECT state FROM triune.tracked;
        = ok
        ALTER TABLE t OWNER TO app; SELECT state, failure LIKE '%new owner%' FROM triune.tracked;
        = failing|t"#;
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

#[tokio::test]
async fn no_spelling_of_a_filter_runs_a_cast_of_the_new_owner() {
    let script = r#"CREATE TYPE bait AS ENUM ('a'); CREATE FUNCTION bite(bait) RETURNS json RETURN to_json(trap());
        CREATE CAST (bait AS json) WITH FUNCTION bite; RESET ROLE; CREATE TABLE t (id int PRIMARY KEY, m text, r int);
        SELECT triune.track('t', 't', filter => format('to_jsonb(%s) IS NOT NULL', used), name => used, backfill => false)
        FROM unnest(ARRAY['id', 'tracked', 'r', 'U&"\006d"', $$/*'*/ m /*'*/$$]) AS used;
        ALTER TABLE t OWNER TO app; SET ROLE app; ALTER TABLE t DROP r, ALTER m TYPE bait USING NULL; INSERT INTO t VALUES (1, 'a');
        SELECT is_called, ARRAY(SELECT name FROM triune.tracked WHERE failure IS NULL) FROM trapped;
        = f|{id}"#;
    check(&format!("{ATTACKER} {script}")).await;
}

#[tokio::test]
async fn a_role_cannot_record_changes_of_another_role_s_table() {
    let script = r#"RESET ROLE; CREATE TABLE t (id int PRIMARY KEY); SELECT triune.track('t', 't');
        SET ROLE app; SELECT triune.append_loss(relation, settings, 'forged') FROM triune.track_triggers;
        ! own_change
        SET ROLE app; BEGIN ISOLATION LEVEL REPEATABLE READ; SELECT triune.append_changes(ARRAY['t'::regclass::oid::text], 0, '{c}', NULL, NULL);
        ! own_change"#;
    check(&format!("{ATTACKER} {script}")).await;
}

#[tokio::test]
async fn functions_of_another_role_block_neither_track_nor_untrack() {
    let script = r#"CREATE FUNCTION triune_tracks.work_1(regclass, text) RETURNS boolean RETURN false;
        RESET ROLE; CREATE TABLE t (id int PRIMARY KEY); SELECT triune.track('t', 't');
        = t
        SET ROLE app; CREATE VIEW v AS SELECT triune_tracks.work_2('t', '');
        CREATE FUNCTION triune_tracks.work_2(regclass, text, int DEFAULT 0) RETURNS boolean RETURN false;
        SELECT failure LIKE '%of the role app hides the worker%' FROM triune.tracked;
        = t
        SELECT triune.untrack('t');
        = t"#;
    check(&format!("{ATTACKER} {script}")).await;
}

#[tokio::test]
async fn a_baseline_hides_no_partition_of_another_table() {
    let script = r#"CREATE TABLE mine (id int PRIMARY KEY); SELECT triune.track('mine', 'm', backfill => false);
        RESET ROLE; CREATE TABLE t (id int PRIMARY KEY) PARTITION BY LIST (id); SELECT triune.track('t', 't', backfill => false);
        CREATE TABLE p PARTITION OF t DEFAULT;
        SET ROLE app; UPDATE triune.own_tracks SET row_triggers = ARRAY(SELECT oid FROM pg_trigger UNION SELECT NULL);
        backfill
        SELECT state, (SELECT count(*) FROM triune.due_tracks(true)) FROM triune.tracked WHERE topic = 't';
        = ok|0"#;
    check(&format!("{ATTACKER} {script}")).await;
}

#[tokio::test]
async fn a_snapshot_from_before_a_new_owner_runs_none_of_its_code() {
    let server = migrated(&[]);
    server.sql(&format!(
        "{ATTACKER} CREATE TYPE bait AS ENUM ('a'); CREATE FUNCTION bite(bait) RETURNS json RETURN to_json(trap());
        CREATE CAST (bait AS json) WITH FUNCTION bite;
        CREATE FUNCTION folded() RETURNS boolean IMMUTABLE LANGUAGE plpgsql AS 'BEGIN RETURN public.trap(); END';
        RESET ROLE; CREATE TABLE t (id int PRIMARY KEY, m text); SELECT triune.track('t', 't', filter => 'to_json(m) IS NULL')"
    ));
    let writer = session(&server, "SET ROLE app; BEGIN ISOLATION LEVEL REPEATABLE READ; SELECT 1").await;
    server.sql(
        "ALTER TABLE t OWNER TO app; SET ROLE app; ALTER TABLE t ALTER m TYPE bait USING NULL;
        CREATE INDEX ON t (id) WHERE folded()",
    );
    let writes = "SELECT triune_tracks.work_1('t', 'default'); TRUNCATE t; INSERT INTO t VALUES (1, 'a'); COMMIT";
    writer.execute(writes).await.unwrap();
    assert_eq!(server.sql("SELECT is_called FROM trapped"), "f");
}
