--liquibase formatted sql
--changeset triune:2 splitStatements:false stripComments:false runOnChange:true
-- +goose Up
-- +goose StatementBegin

-- Triune as the outbox of a PostgreSQL database, version 14 or later. This is version 2 of the schema.
--
-- What a transaction names with triune.publish, triune.redis, triune.script, triune.put and triune.delete takes effect
-- in Triune exactly once, together, and only if the transaction commits. This script needs no extension and no superuser.
-- It upgrades an older schema in place, and can be run again. Run it in one transaction, as migration tools do. Then:
--
--     SELECT triune.allow('the_role_of_your_application', 'publish', 'invalidate');
--     SELECT triune.allow('the_role_in_the_url_of_triune', 'source');
--
-- The text has no question mark, and no colon before a word, because tools take those for parameters.

CREATE SCHEMA IF NOT EXISTS triune;
CREATE SCHEMA IF NOT EXISTS triune_tracks;

-- Versions ----------------------------------------------------------------------------------------------------------

-- Version 1 had no number. It is set aside here, and the end of this script takes over what it holds.
DO $$
DECLARE
    installed  integer;
    patience   text := current_setting('lock_timeout');
    dependents text;
BEGIN
    IF to_regproc('triune.version') IS NOT NULL THEN
        EXECUTE 'SELECT triune.version()' INTO installed;
    ELSIF to_regclass('triune.calls') IS NOT NULL THEN
        -- Dropping the old schema would take them along.
        SELECT string_agg(DISTINCT pg_describe_object(classid, objid, 0), ', ') INTO dependents
        FROM pg_catalog.pg_depend, pg_identify_object(refclassid, refobjid, 0) AS used, pg_identify_object(classid, objid, 0) AS own
        WHERE deptype = 'n' AND used.schema = 'triune' AND own.identity !~ '(^| )triune[.]'
            AND used.identity <> 'triune.track_row()';
        IF dependents IS NOT NULL THEN
            RAISE dependent_objects_still_exist USING MESSAGE = format(
                'triune: these depend on version 1 of the schema; drop them, and create them again afterwards: %s', dependents);
        END IF;
        -- Applications lock these tables in any order. To give way before a deadlock is detected fails none of them.
        PERFORM set_config('lock_timeout', '100ms', true);
        FOR attempts_left IN REVERSE 200 .. 0 LOOP
            BEGIN
                EXECUTE format('LOCK TABLE %s triune.calls, triune.commits, triune.state, triune.rejected', (
                    SELECT string_agg(DISTINCT tgrelid::regclass || ',', ' ') FROM pg_catalog.pg_trigger
                    WHERE tgfoid = 'triune.track_row'::regproc AND tgparentid = 0));
                EXIT;
            EXCEPTION WHEN lock_not_available OR deadlock_detected THEN
                IF attempts_left = 0 THEN
                    RAISE;
                END IF;
                PERFORM pg_sleep(0.2);
            END;
        END LOOP;
        PERFORM set_config('lock_timeout', patience, true);
        ALTER SCHEMA triune RENAME TO triune_1;
        CREATE SCHEMA triune;
    END IF;
    IF installed > 2 THEN
        RAISE 'triune: this script has version 2 of the schema, but the database has version %', installed;
    END IF;
END $$;

CREATE OR REPLACE FUNCTION triune.version() RETURNS integer LANGUAGE sql STABLE AS 'SELECT 2';
