--liquibase formatted sql
--changeset triune:4 splitStatements:false stripComments:false runOnChange:true
-- +goose Up
-- +goose StatementBegin

-- Triune as the outbox of a PostgreSQL database, version 14 or later. This is version 4 of the schema.
--
-- What a transaction names with triune.publish, triune.redis, triune.script, triune.put and triune.delete takes effect
-- in Triune exactly once, together, and only if the transaction commits. This script needs no extension and no superuser.
-- It can be run again. It is one statement, so a failure changes nothing. Then:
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
    -- The first schema has no such function.
    installed := 1;
END IF;
IF installed > 4 THEN
    RAISE 'triune: this script has version 4 of the schema, but the database has version %', installed;
ELSIF installed < 4 THEN
    RAISE object_not_in_prerequisite_state USING MESSAGE = format(
        'triune: the database has version %s of the schema, from an earlier build, and was not changed; let that build '
        'apply what waits, run DROP SCHEMA IF EXISTS triune, triune_tracks CASCADE, and run this again', installed);
END IF;

CREATE SCHEMA IF NOT EXISTS triune;
CREATE SCHEMA IF NOT EXISTS triune_tracks;
CREATE OR REPLACE FUNCTION triune.version() RETURNS integer LANGUAGE sql STABLE AS 'SELECT 4';
