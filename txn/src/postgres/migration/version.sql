--liquibase formatted sql
--changeset triune:3 splitStatements:false stripComments:false runOnChange:true
-- +goose Up
-- +goose StatementBegin

-- Triune as the outbox of a PostgreSQL database, version 14 or later. This is version 3 of the schema.
--
-- What a transaction names with triune.publish, triune.redis, triune.script, triune.put and triune.delete takes effect
-- in Triune exactly once, together, and only if the transaction commits. This script needs no extension and no superuser.
-- It replaces version 2 in place, and can be run again. It is one statement, so a failure changes nothing. Then:
--
--     SELECT triune.allow('the_role_of_your_application', 'publish', 'invalidate');
--     SELECT triune.allow('the_role_in_the_url_of_triune', 'source');
--
-- The text has no question mark, and no colon before a word, because tools take those for parameters.

DO $migration$
DECLARE
    installed   integer;
    old_path    text := current_setting('search_path');
    old_objects oid[] := ARRAY(SELECT objid FROM pg_catalog.pg_depend WHERE refobjid = to_regnamespace('triune'))
        || ARRAY[to_regnamespace('triune'), to_regnamespace('triune_tracks')]::oid[];
    -- What the end of this script takes over from version 2.
    old_tracks  jsonb;
    old_rights  jsonb;
BEGIN
PERFORM pg_catalog.set_config('search_path', 'pg_catalog, pg_temp', true);

-- Versions ----------------------------------------------------------------------------------------------------------

-- Every call needs this function. Without the test, the application's writes would be the first to fail.
BEGIN
    PERFORM pg_catalog.pg_current_wal_insert_lsn();
EXCEPTION WHEN OTHERS THEN
    RAISE object_not_in_prerequisite_state USING MESSAGE = format(
        'triune: pg_current_wal_insert_lsn() fails on this server (%s); on Aurora, set wal_level to logical with the '
        'parameter rds.logical_replication', SQLERRM);
END;

IF to_regproc('triune.version') IS NOT NULL THEN
    EXECUTE 'SELECT triune.version()' INTO installed;
ELSIF to_regclass('triune.calls') IS NOT NULL THEN
    RAISE object_not_in_prerequisite_state USING MESSAGE =
        'triune: the database has version 1 of the schema; let Triune apply what waits, and drop the schema triune';
END IF;
IF installed > 3 THEN
    RAISE 'triune: this script has version 3 of the schema, but the database has version %', installed;
END IF;

IF installed = 2 THEN
    DECLARE
        patience constant text := current_setting('lock_timeout');
        obstacle text;
    BEGIN
        IF current_setting('transaction_isolation') <> 'read committed' THEN
            RAISE object_not_in_prerequisite_state USING MESSAGE = 'triune: run this under the isolation level READ COMMITTED';
        END IF;
        SELECT min(relation::text) INTO obstacle FROM triune.tracked JOIN pg_catalog.pg_class ON oid = relation
        WHERE NOT pg_has_role(relowner, 'USAGE');
        IF obstacle IS NOT NULL THEN
            RAISE object_not_in_prerequisite_state USING MESSAGE = format(
                'triune: %s is tracked; run this as a member of the role that owns it, or untrack it first', obstacle);
        END IF;

        -- Applications lock these tables in any order. To give way before a deadlock is detected fails none of them.
        PERFORM set_config('lock_timeout', '100ms', true);
        FOR attempts_left IN REVERSE 20 .. 0 LOOP
            BEGIN
                EXECUTE format('LOCK TABLE %s triune.state, triune.calls, triune.commits, triune.rejected, triune.backfills',
                    (SELECT string_agg(relation || ',', ' ') FROM triune.tracked));
                EXIT WHEN NOT EXISTS (SELECT FROM triune.commits) AND NOT EXISTS (SELECT FROM triune.state WHERE delivered < logged);
                RAISE lock_not_available;
            EXCEPTION WHEN lock_not_available OR deadlock_detected THEN
                IF attempts_left = 0 THEN
                    RAISE object_not_in_prerequisite_state USING MESSAGE =
                        'triune: transactions are open or wait in version 2 of the schema; pause the writers, let the '
                        'previous release of Triune apply what waits, and run this again';
                END IF;
                PERFORM pg_sleep(0.1);
            END;
        END LOOP;
        PERFORM set_config('lock_timeout', patience, true);

        SELECT jsonb_agg(s || to_jsonb(c) || jsonb_build_object(
            'relation', relation::oid, 'author', proowner, 'is_running', backfill = 'running', 'last_key', b.last_key,
            'row_count', backfilled_rows, 'has_gaps', s ->> 'shape' <> triune.shape_of(relation)
                OR EXISTS (SELECT FROM pg_catalog.pg_trigger WHERE tgfoid = p.oid AND tgenabled IN ('D', 'R'))
                OR EXISTS (SELECT FROM triune.rejected WHERE change[2] = t.topic AND NOT is_superseded)
        ) ORDER BY relation::text, t.name) INTO old_tracks
        FROM triune.tracked AS t LEFT JOIN triune.backfills AS b USING (id)
        JOIN pg_catalog.pg_proc AS p ON proname = t.id AND pronamespace = 'triune_tracks'::regnamespace,
        triune.settings_of(p.oid) AS s, LATERAL (
            SELECT array_agg(name) FILTER (WHERE is_published) AS published, array_agg(name) FILTER (WHERE NOT is_published) AS hidden,
                array_agg(alias) FILTER (WHERE alias <> name) AS renamed
            FROM triune.columns_of(relation, s)) AS c;
        SELECT jsonb_agg(jsonb_build_object('grantee', grantee, 'kind', kind)) INTO old_rights FROM (
            SELECT 'source', 'EXECUTE', proacl FROM pg_catalog.pg_proc WHERE oid = 'triune.read'::regproc
            UNION ALL
            SELECT 'track', 'INSERT', relacl FROM pg_catalog.pg_class WHERE oid = 'triune.changes'::regclass
            UNION ALL
            SELECT 'tracked', 'SELECT', relacl FROM pg_catalog.pg_class WHERE oid = 'triune.tracked'::regclass
        ) AS rights (kind, privilege, acl), aclexplode(acl) WHERE grantee <> 0 AND privilege_type = privilege;

        FOR obstacle IN SELECT oid::regprocedure FROM pg_catalog.pg_proc WHERE pronamespace = 'triune_tracks'::regnamespace LOOP
            EXECUTE format('DROP FUNCTION %s CASCADE', obstacle);
        END LOOP;
        DROP VIEW triune.tracked, triune.changes, triune.own_backfills;
        DROP FUNCTION triune.add_trigger, triune.are_records_outdated, triune.attach_track, triune.backfill_chunk,
            triune.capture_statement, triune.check_snapshot, triune.check_track, triune.columns_of, triune.debezium_value,
            triune.expression_of, triune.follow_shape, triune.function_options, triune.hash_of, triune.invalidations,
            triune.new_partitions, triune.plain_value, triune.problem_of, triune.problem_with, triune.read,
            triune.rewrite_marks, triune.settings_of, triune.shape_of, triune.start_backfill, triune.statement_now,
            triune.table_of, triune.template_pieces, triune.template_value, triune.try_lock_track, triune.work_on,
            triune.write_trigger_function, triune.backlog;
        DROP TABLE triune.backfills;
        ALTER TABLE triune.calls DROP subject;
        ALTER TABLE triune.state ADD lsn_base bigint NOT NULL DEFAULT 0;
        UPDATE triune.state SET lsn_base = triune.wal_position();
    END;
END IF;

CREATE SCHEMA IF NOT EXISTS triune;
CREATE SCHEMA IF NOT EXISTS triune_tracks;
CREATE OR REPLACE FUNCTION triune.version() RETURNS integer LANGUAGE sql STABLE AS 'SELECT 3';
