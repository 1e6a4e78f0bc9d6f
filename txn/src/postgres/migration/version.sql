--liquibase formatted sql
--changeset triune:6 splitStatements:false stripComments:false runOnChange:true
-- +goose Up
-- +goose StatementBegin

-- Triune as the outbox of a PostgreSQL database, version 14 or later. This is version 6 of the schema.
--
-- A *call* is a command that a transaction records with triune.publish, triune.redis and the like. Triune applies it
-- exactly once, and only if the transaction commits. This script needs no extension and no superuser. It is one
-- statement, so a failure changes nothing, and it can be run again. It gives no role access. For that, run
--
--     SELECT triune.allow('the_role_of_your_application', 'publish', 'invalidate');
--     SELECT triune.allow('the_role_in_the_url_of_triune', 'source');
--
-- What it creates, all in the schemas triune and triune_tracks, and owned by the role that runs it (the *owner*):
--
--   tables and views          hold                                                    who may read them
--   calls, commits            the calls that wait, and the order of their commits     the owner; source, through its functions
--   state, applied            Triune's position, and the history for a restore        the owner; source, through its functions
--   rejected, rejected_calls  what Triune could not apply                             the owner; source, through its functions
--   pending                   the calls of the current transaction                    the permission pending
--   tracked                   the tracked tables and their health                     the permissions track and source
--   track_triggers            their triggers, from the catalog                        the permission track
--   changed_rows, previous_rows  nothing; see the section on tracks                   the owner
--
--   SECURITY DEFINER functions                    reached through                     who may call them
--   append_record                                 publish, publish_bytes              the permission publish
--   append_invalidation                           invalidate, TRUNCATE of a track     invalidate, redis and track
--   append_command                                redis, redis_bytes                  redis
--   append_script                                 script, script_bytes                scripts
--   append_key                                    put, put_bytes, delete              keys
--   create_track_function, drop_unused_functions  track, untrack                      track
--   read, prepare, settle, skip_missing, knock,   Triune's connection                 source
--     invalidations, retry, maintain, backlog,
--     list_rejections
--   draw_seq, report_emptied                      the triggers of calls and commits   nobody
--   those in triune_tracks                        the triggers of tracked tables      nobody; track may attach them
--
-- Each of those sets its search_path. All other functions run as their caller.
--
-- What else it affects:
--
--   * A transaction with calls commits with synchronous_commit = on, if that was off or local (see draw_seq).
--   * Calls keep the settings triune.has_calls and triune.trace_context until the end of their transaction.
--   * triune.track creates a trigger function, and triggers on the tracked table. Nothing else touches your tables.
--   * Triune polls about 50 times a second. Its only DDL is in return_space, and it takes no lock that blocks the
--     application anywhere else. It suspends statement_timeout for prepare, which runs once after each start of the
--     server, and for retry and skip_missing, which an operator requests.
--   * VACUUM FULL, CLUSTER, REINDEX and online rewrites such as pg_repack lose nothing (see lock_tables). But while they
--     hold or wait for their lock on calls or commits, the application's calls and its writes to tracked tables wait too.
--   * Leave EXECUTE for PUBLIC on the functions that run as their caller. A TRUNCATE of a tracked table needs it.
--
-- To remove it all, with the triggers of tracked tables, run DROP SCHEMA triune, triune_tracks CASCADE.
--
-- The text has no question mark, and no colon before a word, because tools take those for parameters.

DO $migration$
DECLARE
    installed   integer;
    old_path    pg_catalog.text := pg_catalog.current_setting('search_path');
    old_objects pg_catalog.oid[];
BEGIN
-- Nothing that another role has created may run with the privileges of this one, or replace an object later.
PERFORM pg_catalog.set_config('search_path', 'pg_catalog, pg_temp', true);
IF EXISTS (SELECT FROM pg_namespace WHERE nspname IN ('triune', 'triune_tracks') AND pg_get_userbyid(nspowner) <> current_user) THEN
    RAISE insufficient_privilege USING MESSAGE =
        'triune: the schema triune or triune_tracks belongs to another role; if you trust that role, SET ROLE to it first';
END IF;
old_objects := ARRAY(SELECT objid FROM pg_depend WHERE refobjid IN (to_regnamespace('triune'), to_regnamespace('triune_tracks')))
    || ARRAY[to_regnamespace('triune'), to_regnamespace('triune_tracks')]::oid[];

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
IF installed > 6 THEN
    RAISE 'triune: this script has version 6 of the schema, but the database has version %', installed;
ELSIF installed < 5 THEN
    RAISE object_not_in_prerequisite_state USING MESSAGE = format(
        'triune: the database has version %s of the schema, from an earlier build, and was not changed; let that build '
        'apply what waits, run DROP SCHEMA IF EXISTS triune, triune_tracks CASCADE, and run this again', installed);
END IF;

CREATE SCHEMA IF NOT EXISTS triune;
CREATE SCHEMA IF NOT EXISTS triune_tracks;
CREATE OR REPLACE FUNCTION triune.version() RETURNS integer LANGUAGE sql STABLE AS 'SELECT 6';
