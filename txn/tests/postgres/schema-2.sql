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

-- Numbers -----------------------------------------------------------------------------------------------------------
-- None comes from a sequence. That would change the application's lastval(), and logical replication does not copy it.

-- A place in the WAL. It rises with each row that is written, and with each commit.
CREATE OR REPLACE FUNCTION triune.wal_position() RETURNS bigint LANGUAGE sql AS $$
    SELECT (pg_catalog.pg_current_wal_insert_lsn() - '0/0')::bigint
$$;

-- 20 bits that tell this run of the server from others. IMMUTABLE, because no plan outlives the run.
CREATE OR REPLACE FUNCTION triune.server_tag() RETURNS bigint LANGUAGE sql IMMUTABLE AS $$
    SELECT pg_catalog.hashfloat8(pg_catalog.date_part('epoch', pg_catalog.pg_postmaster_start_time())) & 1048575
$$;

CREATE OR REPLACE FUNCTION triune.first_txn_of(xid xid8) RETURNS bigint LANGUAGE sql IMMUTABLE AS $$
    SELECT xid::text::bigint << 20
$$;

-- The xid, so that new ids go to the end of an index. Then the tag, because a promoted standby can issue an xid again.
CREATE OR REPLACE FUNCTION triune.current_txn() RETURNS bigint LANGUAGE sql STABLE AS $$
    SELECT triune.first_txn_of(pg_catalog.pg_current_xact_id()) | triune.server_tag()
$$;

-- ROLLBACK TO SAVEPOINT restores the setting together with the rows.
CREATE OR REPLACE FUNCTION triune.is_first_call() RETURNS boolean LANGUAGE sql AS $$
    SELECT CASE WHEN pg_catalog.current_setting('triune.has_calls', true) = 'yes' THEN false
                ELSE pg_catalog.set_config('triune.has_calls', 'yes', true) IS NOT NULL END
$$;

-- Runs at commit, when the transaction holds all its row locks. So of two transactions that lock a common row, the one
-- that commits first has the lower seq, in whatever order they made their calls.
CREATE OR REPLACE FUNCTION triune.draw_seq() RETURNS trigger
LANGUAGE plpgsql SECURITY DEFINER SET search_path = pg_catalog, pg_temp AS $$
BEGIN
    -- A row of another transaction comes from logical replication or a restore, which also bring its commit.
    IF NEW.txn = triune.current_txn() THEN
        -- Under SET CONSTRAINTS ALL IMMEDIATE this runs early, and a later change moves the transaction back.
        INSERT INTO triune.commits AS drawn (txn) VALUES (NEW.txn)
        ON CONFLICT (txn) DO UPDATE SET seq = excluded.seq WHERE drawn.seq <= NEW.n;
        -- Otherwise a crash or a failover could undo a commit that Triune has seen.
        IF current_setting('synchronous_commit') IN ('off', 'local') THEN
            PERFORM set_config('synchronous_commit', 'on', true);
        END IF;
    END IF;
    RETURN NULL;
END $$;

-- Tables ------------------------------------------------------------------------------------------------------------

-- These statements lock their tables. In a later run they could deadlock with the application's commits.
DO $$
BEGIN
    IF to_regclass('triune.calls') IS NOT NULL THEN
        RETURN;
    END IF;
    PERFORM set_config('triune.is_new', 'yes', false);

    -- What waits for Triune: a command in `args`, or the change of a tracked row. The elements of `change` are
    --   1 the table, 2 the topic, 3 the format, 4 the operation (c, u, d, r, or NULL for no record), 5 the key,
    --   6 and 7 the row before and after, 8 and 9 the old and the new cache key, 10 why it cannot be published,
    --   11 the schemas of the key and the row, 12 the trace context of the statement.
    -- `subject` is a hash of the track and the key, and `command_at` identifies the client's command.
    CREATE TABLE triune.calls (
        txn         bigint   NOT NULL DEFAULT triune.current_txn(),
        n           bigint   NOT NULL DEFAULT triune.wal_position(),
        subject     bigint,
        command_at  timestamptz,
        db          smallint NOT NULL DEFAULT 0,
        draws_seq   boolean  NOT NULL DEFAULT triune.is_first_call(),
        invalidates boolean  NOT NULL DEFAULT false,
        args        bytea[],
        change      text[],
        PRIMARY KEY (txn, n)
    ) WITH (vacuum_truncate = false);
    -- Without compression, pg_column_size is the true size.
    ALTER TABLE triune.calls ALTER args SET STORAGE EXTERNAL, ALTER change SET STORAGE EXTERNAL;
    CREATE CONSTRAINT TRIGGER draw_seq AFTER INSERT ON triune.calls DEFERRABLE INITIALLY DEFERRED
        FOR EACH ROW WHEN (NEW.draws_seq) EXECUTE FUNCTION triune.draw_seq();
    -- Also under session_replication_role = replica, which bulk loaders set.
    ALTER TABLE triune.calls ENABLE ALWAYS TRIGGER draw_seq;

    -- Their transactions. `seq` is the order of the commits. A large one is applied in parts, up to `applied_n`.
    CREATE TABLE triune.commits (
        txn          bigint      PRIMARY KEY,
        seq          bigint      NOT NULL DEFAULT triune.wal_position(),
        server_start timestamptz NOT NULL DEFAULT pg_catalog.pg_postmaster_start_time(),
        committed_at timestamptz NOT NULL DEFAULT pg_catalog.clock_timestamp(),
        applied_n    bigint,
        is_ordered   boolean     NOT NULL DEFAULT false
    ) WITH (vacuum_truncate = false);
    CREATE INDEX commits_seq ON triune.commits (seq, txn);

    -- At most one row. The index on `batch` finds its newest version at once, however many an old snapshot keeps.
    CREATE TABLE triune.state (
        cluster      text,                           -- the cluster that reads this database
        batch        bigint  PRIMARY KEY,            -- its last batch that was settled here
        seq          bigint  NOT NULL DEFAULT 0,     -- the highest seq of that batch
        clusters     text[]  NOT NULL DEFAULT '{}',  -- all that have read it
        is_knocked   boolean NOT NULL DEFAULT false, -- a cluster that has just started asks if another one runs
        server_start timestamptz,                    -- the run of the server for which `seq` is in order
        generation   bigint  NOT NULL DEFAULT 0,     -- rises when transactions are put before those that wait
        settled      bigint  NOT NULL DEFAULT 0,     -- the rows, calls and bytes that triune.applied has ever had
        logged       bigint  NOT NULL DEFAULT 0,
        logged_bytes bigint  NOT NULL DEFAULT 0,
        delivered    bigint  NOT NULL DEFAULT 0      -- how many of those calls the cluster has; fewer after a restore
    ) WITH (vacuum_truncate = false);

    -- The history: a row for each batch, with the state before it. Its calls are numbered up to `logged`. A batch that
    -- applies calls again adds none, so each is here once, however often Triune is restored.
    CREATE TYPE triune.applied_call AS (
        txn bigint, committed_at timestamptz, db smallint, invalidates boolean, args bytea[], change text[]
    );
    CREATE TABLE triune.applied (
        logged         bigint      NOT NULL,
        settled        bigint      NOT NULL,
        logged_bytes   bigint      NOT NULL,
        from_batch     bigint      NOT NULL,
        from_delivered bigint      NOT NULL,
        applied_at     timestamptz NOT NULL DEFAULT pg_catalog.now(),
        calls          triune.applied_call[] NOT NULL,
        PRIMARY KEY (logged, settled)
    ) WITH (vacuum_truncate = false);
    ALTER TABLE triune.applied ALTER calls SET STORAGE EXTERNAL;

    -- What Triune could not apply. Repeat it with triune.retry, or delete it when you have dealt with it.
    CREATE TABLE triune.rejected (
        txn           bigint      NOT NULL,
        n             bigint      NOT NULL,
        db            smallint    NOT NULL DEFAULT 0,
        invalidates   boolean     NOT NULL DEFAULT false,
        args          bytea[],
        change        text[],
        subject       bigint,
        is_superseded boolean     NOT NULL DEFAULT false, -- the change's key has got a newer record since
        reason        text        NOT NULL,
        committed_at  timestamptz NOT NULL,
        rejected_at   timestamptz NOT NULL DEFAULT pg_catalog.clock_timestamp(),
        PRIMARY KEY (txn, n)
    );
    ALTER TABLE triune.rejected ALTER args SET STORAGE EXTERNAL, ALTER change SET STORAGE EXTERNAL;
    CREATE INDEX rejected_subject ON triune.rejected (subject) WHERE subject IS NOT NULL AND NOT is_superseded;

    -- How far the existing rows of each tracked table are published. `id` names its function in triune_tracks.
    -- A row whose `id` has a suffix is a note: a transaction has written records with the columns in `known`.
    CREATE TABLE triune.backfills (
        id         name    PRIMARY KEY,
        is_running boolean NOT NULL,
        last_key   text[],
        row_count  bigint  NOT NULL DEFAULT 0,
        chunk_rows integer NOT NULL DEFAULT 16,
        failure    text,
        marks      text[], -- the last result of triune.rewrite_marks
        known      jsonb
    );

    -- What the owner of a tracked table may write: changes but no commands, and the progress of its own tables.
    CREATE VIEW triune.changes WITH (check_option = local) AS
    SELECT subject, command_at, db, draws_seq, change FROM triune.calls WHERE array_ndims(change) = 1;
    CREATE VIEW triune.own_backfills WITH (security_barrier, check_option = local) AS
    SELECT * FROM triune.backfills WHERE NOT EXISTS (
        SELECT FROM pg_catalog.pg_proc
        WHERE proname = left(id, 18)::name AND pronargs = 0 AND pronamespace = 'triune_tracks'::regnamespace
            AND NOT pg_has_role(proowner, 'USAGE'));

    -- Text, for the key of a record. A driver that asks for the type of a parameter does not know this one, and so
    -- sends an integer or a uuid as its text.
    CREATE DOMAIN triune.record_key AS text;
END $$;

-- Recording a call --------------------------------------------------------------------------------------------------
-- Each right is one function that runs as the schema's owner. It takes only bytes, so it runs no code of its caller.

CREATE OR REPLACE FUNCTION triune.refuse(message text) RETURNS boolean LANGUAGE plpgsql AS $$
BEGIN
    RAISE invalid_parameter_value USING MESSAGE = 'triune: ' || message;
END $$;

CREATE OR REPLACE FUNCTION triune.is_topic(topic text) RETURNS boolean LANGUAGE sql IMMUTABLE AS $$
    SELECT (topic COLLATE "C" ~ '^[A-Za-z0-9._-]+$' AND octet_length(topic) <= 249 AND topic NOT IN ('.', '..')) IS TRUE
$$;

CREATE OR REPLACE FUNCTION triune.refuse_topic(topic text) RETURNS boolean LANGUAGE plpgsql AS $$
BEGIN
    RETURN triune.refuse(format(
        '%L is not a topic name: use 1 to 249 ASCII letters, digits, ".", "_" or "-"', left(topic, 250)));
END $$;

CREATE OR REPLACE FUNCTION triune.refuse_call(database bigint, args bytea[]) RETURNS boolean LANGUAGE plpgsql AS $$
BEGIN
    RETURN triune.refuse(CASE
        WHEN (database BETWEEN 0 AND 15) IS NOT TRUE THEN
            format('the database must be from 0 to 15, not %s', coalesce(database::text, 'NULL'))
        WHEN array_position(args, NULL) IS NOT NULL THEN format('an argument of %s is NULL', encode(args[1], 'escape'))
        ELSE format('the call has %s bytes, and the limit is 1000000', pg_column_size(args))
    END);
END $$;

-- Each transaction prepares again every expression that it runs. So the usual path has few and small ones, and what is
-- rare is in a branch or a function of its own.
CREATE OR REPLACE FUNCTION triune.append(database bigint, args bytea[], invalidates boolean)
RETURNS boolean LANGUAGE plpgsql AS $$
BEGIN
    IF database BETWEEN 0 AND 15 AND array_position(args, NULL) IS NULL AND pg_column_size(args) <= 1000000 THEN
        INSERT INTO triune.calls (db, invalidates, args) VALUES (database, invalidates, args);
        RETURN true;
    END IF;
    RETURN triune.refuse_call(database, args);
END $$;

-- Returns the W3C trace context of the client's statement, or NULL. Instrumented drivers put it into a comment, as
-- traceparent='...', or make it the application_name. One statement can have megabytes of text and make a million
-- calls, so the result is kept until the next one.
CREATE OR REPLACE FUNCTION triune.trace_context() RETURNS text LANGUAGE plpgsql AS $$
DECLARE
    statement constant text := date_part('epoch', statement_timestamp());
    context text := current_setting('triune.trace_context', true);
BEGIN
    IF split_part(context, ' ', 1) = statement THEN
        -- Any role can set this. A long text would make the change of a tracked row too large to be published.
        context := split_part(context, ' ', 2);
        RETURN CASE WHEN octet_length(context) = 55 THEN context END;
    END IF;
    -- What follows the last traceparent=. Without one, split_part returns the whole statement.
    context := coalesce(
        nullif(left(split_part(current_query(), 'traceparent=''', -1), 55), left(current_query(), 55)),
        current_setting('application_name'));
    IF (starts_with(context, '00-') AND triune.is_trace_context(context)) IS NOT TRUE THEN
        context := NULL;
    END IF;
    PERFORM set_config('triune.trace_context', concat(statement, ' ', context), true);
    RETURN context;
END $$;

CREATE OR REPLACE FUNCTION triune.is_trace_context(context text) RETURNS boolean LANGUAGE plpgsql IMMUTABLE AS $$
BEGIN
    RETURN translate(context, '123456789abcdef', repeat('0', 15)) = '00-00000000000000000000000000000000-0000000000000000-00'
        AND btrim(split_part(context, '-', 2), '0') <> '' AND btrim(split_part(context, '-', 3), '0') <> '';
END $$;

CREATE OR REPLACE FUNCTION triune.record_options(key bytea, value bytea, headers text, partition bigint)
RETURNS bytea[] LANGUAGE plpgsql AS $$
DECLARE
    options bytea[] := '{}';
    header  record;
BEGIN
    IF partition NOT BETWEEN 0 AND 2147483647 THEN
        PERFORM triune.refuse(format('the partition must be 0 or more, not %s', partition));
    ELSIF partition IS NOT NULL THEN
        options := ARRAY['PARTITION', convert_to(partition::text, 'UTF8')];
    END IF;
    IF key IS NULL THEN
        options := options || 'NOKEY'::bytea;
    END IF;
    IF value IS NULL THEN
        options := options || 'NOVALUE'::bytea;
    END IF;
    IF headers !~ '^\s*[{]' THEN
        PERFORM triune.refuse('the headers must be a JSON object, such as {"type": "OrderPaid"}');
    END IF;
    FOR header IN SELECT * FROM jsonb_each_text(headers::jsonb) LOOP
        IF header.value IS NULL THEN
            PERFORM triune.refuse(format('the header %L is null; leave it out', header.key));
        END IF;
        options := options || ARRAY['HEADER', convert_to(header.key, 'UTF8'), convert_to(header.value, 'UTF8')];
    END LOOP;
    RETURN options;
END $$;

-- A header that the application has given comes before the context of its statement.
CREATE OR REPLACE FUNCTION triune.trace_option(headers text, context text) RETURNS bytea[] LANGUAGE plpgsql AS $$
BEGIN
    IF context IS NULL OR headers::jsonb -> 'traceparent' IS NOT NULL THEN
        RETURN '{}';
    END IF;
    RETURN ARRAY['HEADER', 'traceparent', convert_to(context, 'UTF8')];
END $$;

CREATE OR REPLACE FUNCTION triune.append_record(topic text, key bytea, value bytea, headers text, partition bigint)
RETURNS boolean LANGUAGE plpgsql SECURITY DEFINER SET search_path = pg_catalog, pg_temp AS $$
DECLARE
    context constant text := triune.trace_context();
BEGIN
    IF NOT triune.is_topic(topic) THEN
        RETURN triune.refuse_topic(topic);
    ELSIF key IS NOT NULL AND value IS NOT NULL AND headers IS NULL AND partition IS NULL AND context IS NULL THEN
        RETURN triune.append(0, ARRAY['MQ.PRODUCE', convert_to(topic, 'UTF8'), key, value], false);
    END IF;
    RETURN triune.append(0, ARRAY['MQ.PRODUCE', convert_to(topic, 'UTF8'), coalesce(key, ''), coalesce(value, '')]
                            || triune.record_options(key, value, headers, partition) || triune.trace_option(headers, context), false);
END $$;

CREATE OR REPLACE FUNCTION triune.append_command(database bigint, command bytea[])
RETURNS boolean LANGUAGE plpgsql SECURITY DEFINER SET search_path = pg_catalog, pg_temp AS $$
DECLARE
    -- The commands that write, each with its number of arguments including the name. -n means at least n.
    arities constant jsonb := '{
        "append": 3, "bitfield": -2, "bitop": -4, "blmove": 6, "blmpop": -5, "blpop": -3, "brpop": -3,
        "brpoplpush": 4, "bzmpop": -5, "bzpopmax": -3, "bzpopmin": -3, "copy": -3, "decr": 2, "decrby": 3, "del": -2,
        "delex": -2, "delifeq": 3, "expire": -3, "expireat": -3, "fill.cancel": 3, "fill.set": -4, "flushall": -1,
        "flushdb": -1, "geoadd": -5, "georadius": -6, "georadiusbymember": -5, "geosearchstore": -8, "getdel": 2,
        "getex": -2, "getset": 3, "hdel": -3, "hexpire": -6, "hexpireat": -6, "hgetdel": -5, "hgetex": -5,
        "hincrby": 4, "hincrbyfloat": 4, "hmset": -4, "hpersist": -5, "hpexpire": -6, "hpexpireat": -6, "hset": -4,
        "hsetex": -6, "hsetnx": 4, "incr": 2, "incrby": 3, "incrbyfloat": 3, "linsert": 5, "lmove": 5, "lmpop": -4,
        "lpop": -2, "lpush": -3, "lpushx": -3, "lrem": 4, "lset": 4, "ltrim": 4, "move": 3, "mset": -3, "msetex": -4,
        "msetnx": -3, "persist": 2, "pexpire": -3, "pexpireat": -3, "pfadd": -2, "pfmerge": -2, "psetex": 4,
        "publish": 3, "rename": 3, "renamenx": 3, "restore": -4, "rpop": -2, "rpoplpush": 3, "rpush": -3, "rpushx": -3,
        "sadd": -3, "sdiffstore": -3, "set": -3, "setbit": 4, "setex": 4, "setnx": 3, "setrange": 4, "sinterstore": -3,
        "smove": 4, "sort": -2, "spop": -2, "srem": -3, "sunionstore": -3, "swapdb": 3, "unlink": -2, "xack": -4,
        "xackdel": -6, "xadd": -5, "xautoclaim": -6, "xclaim": -6, "xdel": -3, "xdelex": -5, "xgroup|create": -5,
        "xgroup|createconsumer": 5, "xgroup|delconsumer": 5, "xgroup|destroy": 4, "xgroup|setid": -5, "xreadgroup": -7,
        "xsetid": -3, "xtrim": -4, "zadd": -4, "zdiffstore": -4, "zincrby": 4, "zinterstore": -4, "zmpop": -4,
        "zpopmax": -2, "zpopmin": -2, "zrangestore": -5, "zrem": -3, "zremrangebylex": 4, "zremrangebyrank": 4,
        "zremrangebyscore": 4, "zunionstore": -4
    }'::jsonb;
    name  text    := lower(encode(command[1], 'escape') COLLATE "C");
    arity integer := arities -> name;
BEGIN
    IF name = 'xgroup' OR strpos(name, '|') > 0 THEN
        arity := arities -> (name || '|' || lower(encode(command[2], 'escape') COLLATE "C"));
    END IF;
    IF arity IS NULL OR array_lower(command, 1) <> 1 THEN
        RETURN triune.refuse(format('%L is not a Redis command that writes data', left(name, 100))
            || CASE WHEN name IN ('eval', 'evalsha', 'fcall') THEN '; use triune.script' ELSE '' END);
    ELSIF cardinality(command) <> arity AND (arity > 0 OR cardinality(command) < -arity)
        OR name IN ('mset', 'msetnx') AND cardinality(command) & 1 = 0 THEN
        RETURN triune.refuse(format('wrong number of arguments for %L', name));
    END IF;
    RETURN triune.append(database, command, false);
END $$;

CREATE OR REPLACE FUNCTION triune.append_script(database bigint, command text, script bytea, keys bytea[], args bytea[])
RETURNS boolean LANGUAGE plpgsql SECURITY DEFINER SET search_path = pg_catalog, pg_temp AS $$
DECLARE
    name text := upper(command COLLATE "C");
BEGIN
    IF (name IN ('EVAL', 'EVALSHA', 'FCALL')) IS NOT TRUE THEN
        RETURN triune.refuse(format('%L does not run a script: use EVAL, EVALSHA or FCALL', left(command, 100)));
    ELSIF keys IS NULL OR args IS NULL OR array_ndims(keys) > 1 OR array_ndims(args) > 1 THEN
        RETURN triune.refuse('the keys and the arguments of a script must be arrays of one dimension');
    END IF;
    RETURN triune.append(database,
        ARRAY[convert_to(name, 'UTF8'), script, convert_to(cardinality(keys)::text, 'UTF8')] || keys || args, false);
END $$;

CREATE OR REPLACE FUNCTION triune.append_invalidation(database bigint, key bytea)
RETURNS boolean LANGUAGE plpgsql SECURITY DEFINER SET search_path = pg_catalog, pg_temp AS $$
BEGIN
    RETURN triune.append(database, ARRAY['DEL', key], true);
END $$;

CREATE OR REPLACE FUNCTION triune.append_key(deletes boolean, key bytea, value bytea)
RETURNS boolean LANGUAGE plpgsql SECURITY DEFINER SET search_path = pg_catalog, pg_temp AS $$
BEGIN
    RETURN CASE
        WHEN coalesce(key, '') = '' THEN triune.refuse('the key is empty or NULL')
        WHEN substr(key, 1, 8) = '.triune/' THEN
            triune.refuse('keys that begin with ".triune/" are reserved; use triune.redis or triune.publish')
        WHEN deletes THEN triune.append(0, ARRAY['KV.DEL', key], false)
        ELSE triune.append(0, ARRAY['KV.PUT', key, value], false)
    END;
END $$;

-- What applications call --------------------------------------------------------------------------------------------
-- These run as the caller, and turn values into bytes. Wherever a function has several forms, one takes text and the
-- others only what has a type. So a parameter without a type is always text, and bytes have names of their own.

CREATE OR REPLACE FUNCTION triune.is_json(value text) RETURNS boolean LANGUAGE plpgsql AS $$
BEGIN
    RETURN json_typeof(value::json) IN ('object', 'array');
EXCEPTION WHEN invalid_text_representation THEN
    RETURN false;
END $$;

-- Returns the text as UTF-8, unless it is what a driver makes of bytes: their hex digits, or U+FFFD for invalid ones.
CREATE OR REPLACE FUNCTION triune.checked_bytes_of(written text) RETURNS bytea LANGUAGE plpgsql AS $$
DECLARE
    bytes bytea := convert_to(written, 'UTF8');
BEGIN
    IF starts_with(written, E'\\x') AND written ~ '^.x([0-9a-fA-F]{2})*$' OR written = '[object Object]'
        OR position(E'\\xefbfbd'::bytea IN bytes) > 0 AND NOT triune.is_json(written) THEN
        PERFORM triune.refuse(
            'a value looks like bytes or an object that the driver has turned into text. For bytes, call '
            'triune.publish_bytes, put_bytes or redis_bytes, or write $1::bytea. For an object, send its JSON. '
            'If this text is meant, write convert_to($1, ''UTF8'')');
    END IF;
    RETURN bytes;
END $$;

-- PostgreSQL inlines this, so ordinary text costs no call.
CREATE OR REPLACE FUNCTION triune.bytes_of(value anyelement) RETURNS bytea LANGUAGE sql AS $$
    SELECT CASE WHEN value::text COLLATE "C" LIKE ANY (ARRAY[E'\\\\x%', '[object Object]'])
                    OR position(E'\\xefbfbd'::bytea IN convert_to(value::text, 'UTF8')) > 0
                THEN triune.checked_bytes_of(value::text COLLATE "C") ELSE convert_to(value::text, 'UTF8') END
$$;

CREATE OR REPLACE FUNCTION triune.bytes_of(value bytea) RETURNS bytea LANGUAGE sql IMMUTABLE AS 'SELECT value';

-- For arguments that share a type. Beside a float, an integer becomes a float too, and a large one would lose digits.
CREATE OR REPLACE FUNCTION triune.bytes_of_unrounded(value anyelement) RETURNS bytea LANGUAGE plpgsql AS $$
BEGIN
    IF pg_typeof(value) IN ('float4'::regtype, 'float8'::regtype) AND strpos(value::text, 'e+') > 0 THEN
        PERFORM triune.refuse(format(
            'the argument %s may be an integer that was rounded, because it stands beside a float; cast it to text', value));
    END IF;
    RETURN triune.bytes_of(value);
END $$;

CREATE OR REPLACE FUNCTION triune.with_texts(bytes bytea[], texts text[]) RETURNS bytea[] LANGUAGE plpgsql AS $$
DECLARE
    item text;
BEGIN
    FOREACH item IN ARRAY texts LOOP
        bytes := array_append(bytes, triune.bytes_of(item));
    END LOOP;
    RETURN bytes;
END $$;

CREATE OR REPLACE FUNCTION triune.bytes_of_each(texts text[]) RETURNS bytea[] LANGUAGE sql STRICT AS $$
    SELECT triune.with_texts('{}', texts)
$$;

-- The form that is not a query: CALL triune.run(triune.publish(...), triune.redis(...)). Its arguments do the work.
CREATE OR REPLACE PROCEDURE triune.run(VARIADIC calls boolean[]) LANGUAGE plpgsql AS 'BEGIN END';

DO $do$
DECLARE
    definition constant text :=
        'CREATE OR REPLACE FUNCTION triune.%s(%s) RETURNS boolean LANGUAGE plpgsql AS $$ BEGIN RETURN triune.%s; END $$';
    suffix     text;
    value_type text;
    key_type   text;
    headers    text;
    parameters text;
    arguments  text;
    kind       text;
BEGIN
    FOR suffix, value_type IN VALUES ('', 'anycompatible'), ('_bytes', 'bytea') LOOP
        FOREACH key_type IN ARRAY '{triune.record_key, numeric, uuid, bytea}'::text[] LOOP
            FOREACH headers IN ARRAY '{text DEFAULT NULL, anyelement}'::text[] LOOP
                EXECUTE format(definition, 'publish' || suffix,
                    format('topic text, key %s, value %s, headers %s, partition bigint DEFAULT NULL',
                        key_type, value_type, headers),
                    'append_record(topic, triune.bytes_of(key), triune.bytes_of(value), headers::text, partition)');
            END LOOP;
        END LOOP;
        FOREACH key_type IN ARRAY '{text, anyelement}'::text[] LOOP
            EXECUTE format(definition, 'put' || suffix, format('key %s, value %s', key_type, value_type),
                'append_key(false, triune.bytes_of(key), triune.bytes_of(value))');
        END LOOP;
    END LOOP;
    EXECUTE format(definition, 'delete', 'key anycompatible', 'append_key(true, triune.bytes_of(key), NULL)');
    EXECUTE format(definition, 'invalidate', 'database bigint, key anycompatible',
        'append_invalidation(database, triune.bytes_of(key))');
    EXECUTE format(definition, 'redis_bytes', 'database bigint, command text, key text, VARIADIC rest bytea[]',
        'append_command(database, ARRAY[triune.bytes_of(command), triune.bytes_of(key)] || rest)');
    EXECUTE format(definition, 'redis_bytes', 'database bigint, command bytea[]', 'append_command(database, command)');
    EXECUTE format(definition, 'script',
        'database bigint, command text, script text, keys text[] DEFAULT ''{}'', args text[] DEFAULT ''{}''',
        'append_script(database, command, triune.bytes_of(script), triune.bytes_of_each(keys), triune.bytes_of_each(args))');
    EXECUTE format(definition, 'script_bytes', 'database bigint, command text, script text, keys bytea[], args bytea[]',
        'append_script(database, command, triune.bytes_of(script), keys, args)');

    -- A variadic function takes values of one type. So triune.redis has a form for each choice of its first five
    -- arguments that are not text: one bit of `typed` each. The first of them has any type, and the others share one.
    FOR typed IN 0 .. 31 LOOP
        parameters := 'database bigint, command text';
        arguments := 'convert_to(command, ''UTF8'')';
        FOR place IN 0 .. 4 LOOP
            EXIT WHEN typed >> place = 0;
            kind := CASE WHEN (typed >> place) & 1 = 0 THEN 'text'
                         WHEN strpos(parameters, 'anyelement') = 0 THEN 'anyelement' ELSE 'anycompatible' END;
            parameters := format('%s, arg%s %s', parameters, place + 1, kind);
            arguments := format('%s, triune.bytes_of(arg%s)', arguments, place + 1);
        END LOOP;
        IF parameters ~ 'anycompatible.*anycompatible' THEN
            arguments := replace(arguments, 'bytes_of(arg', 'bytes_of_unrounded(arg');
        END IF;
        EXECUTE format(definition, 'redis', parameters || ', VARIADIC rest text[] DEFAULT ''{}''',
            format('append_command(database, triune.with_texts(ARRAY[%s], rest))', arguments));
    END LOOP;
END $do$;

-- Tracking a table --------------------------------------------------------------------------------------------------
-- A *track* is two functions in the schema triune_tracks, which run as the table's owner: the trigger function, and a
-- worker that Triune calls for the backfill. The trigger function has the track's *settings* as JSON in a comment, so
-- they are part of a dump of the schema, and no snapshot hides them.
--
-- It also has statements for the table's *shape*: its name, and the names and types of its columns. After a change of
-- the shape, the next write or the worker writes the function again. Until that commits, others build their statements.
--
-- The functions here run as their caller. What they build converts only built-in types, and takes the text of any other,
-- because a cast to JSON or text may be code of another role.

CREATE OR REPLACE FUNCTION triune.hash_of(image text) RETURNS text LANGUAGE sql IMMUTABLE AS $$
    SELECT hashtextextended(image COLLATE "C", 0)::text
$$;

CREATE OR REPLACE FUNCTION triune.settings_of(trigger_function oid) RETURNS jsonb LANGUAGE sql STABLE AS $$
    SELECT substring(pg_catalog.pg_get_functiondef(trigger_function) FROM E'\n-- ([{][^\n]*)')::jsonb
$$;

-- Above READ COMMITTED, a query may see the columns as they were before an ALTER TABLE. Then a row that it sees has been
-- replaced, or the table has a column beyond the last one. has_column_privilege looks at the present.
CREATE OR REPLACE FUNCTION triune.check_snapshot(relation regclass) RETURNS void LANGUAGE plpgsql STABLE AS $$
BEGIN
    IF (SELECT has_column_privilege(relation, (max(attnum) + 1)::smallint, 'SELECT') IS NOT NULL OR bool_or(CASE WHEN xmax <> '0'
            THEN pg_xact_status((pg_current_xact_id()::text::bigint - age(xmax))::text::xid8) = 'committed' END)
        FROM pg_attribute WHERE attrelid = relation AND attnum > 0) THEN
        RAISE serialization_failure USING MESSAGE = format('triune: %s has changed since this transaction began', relation);
    END IF;
END $$;

CREATE OR REPLACE FUNCTION triune.expression_of(relation regclass, attnum smallint) RETURNS text LANGUAGE sql STABLE AS $$
    SELECT pg_get_expr(adbin, adrelid) FROM pg_attrdef WHERE adrelid = relation AND adnum = attnum
$$;

CREATE OR REPLACE FUNCTION triune.shape_of(relation regclass) RETURNS text LANGUAGE plpgsql STABLE AS $$
BEGIN
    IF current_setting('transaction_isolation') <> 'read committed' THEN
        PERFORM triune.check_snapshot(relation);
    END IF;
    RETURN triune.hash_of(concat(relation::oid, relation, ARRAY(
        SELECT concat_ws(' ', attname, atttypid, atttypmod, CASE WHEN attgenerated = 'v' THEN triune.expression_of(relation, attnum) END)
        FROM pg_attribute WHERE attrelid = relation AND attnum > 0 ORDER BY attnum)));
END $$;

-- The table of a track. The trigger that triune.track has created is the oldest one with that function.
CREATE OR REPLACE FUNCTION triune.table_of(trigger_function oid) RETURNS regclass LANGUAGE sql STABLE AS $$
    SELECT tgrelid FROM pg_catalog.pg_trigger
    WHERE tgfoid = trigger_function AND tgparentid = 0 AND tgtype & 4 > 0 ORDER BY oid LIMIT 1
$$;

-- The columns of now, matched with those in the settings. `alias` is the name that the templates and the filter use, and
-- `value` is an expression on the row `r`. A column is known by its number, which a rename keeps. A restore may change
-- the numbers, so then it is known by its name. A column with a new name is then not published if it may be one that was
-- left out: if such a one is missing, or if it stands before a known column.
CREATE OR REPLACE FUNCTION triune.columns_of(relation regclass, settings jsonb) RETURNS TABLE (
    attnum smallint, name text, alias text, is_published boolean, type regtype, typmod integer, is_required boolean,
    has_default boolean, value text
) LANGUAGE plpgsql STABLE AS $$
#variable_conflict use_column
DECLARE
    is_same_table boolean := relation::oid::text = settings ->> 'oid' AND (settings ->> 'dropped')::integer <= (
        SELECT count(*) FROM pg_attribute WHERE attrelid = relation AND attisdropped);
BEGIN
    RETURN QUERY WITH RECURSIVE present AS (
        SELECT attnum, attname::text AS name, atttypid AS type, atttypmod AS typmod, attnotnull,
            atthasdef OR atthasmissing OR attidentity <> '' AS has_default, attgenerated
        FROM pg_attribute WHERE attrelid = relation AND attnum > 0 AND NOT attisdropped
        UNION ALL
        -- A domain is published as its base type.
        SELECT attnum, name, typbasetype, typtypmod, attnotnull, has_default OR typdefault IS NOT NULL, attgenerated
        FROM present JOIN pg_type ON oid = type AND typtype = 'd'
    ), known AS (
        SELECT * FROM jsonb_to_recordset(settings -> 'known') AS known (attnum smallint, name text, alias text, is_published boolean)
    ), matched AS (
        SELECT present.*, known.alias, known.is_published FROM present JOIN pg_type ON oid = type AND typtype <> 'd'
        LEFT JOIN known ON CASE WHEN is_same_table THEN known.attnum = present.attnum ELSE known.name = present.name END
    )
    SELECT attnum, name,
        CASE WHEN is_published IS NOT NULL THEN alias
             WHEN name NOT IN (SELECT alias FROM matched WHERE alias IS NOT NULL) THEN name END,
        coalesce(is_published, CASE
            WHEN jsonb_typeof(settings -> 'columns') = 'array' THEN jsonb_exists(settings -> 'columns', name)
            ELSE is_same_table OR NOT EXISTS (
                SELECT FROM known WHERE NOT known.is_published AND (known.name NOT IN (SELECT name FROM matched)
                    OR matched.attnum < (SELECT max(attnum) FROM matched AS found WHERE is_published IS NOT NULL)))
        END) AND NOT jsonb_exists(settings -> 'exclude', name),
        type::regtype, typmod, attnotnull, has_default,
        -- A trigger sees NULL in a virtual column.
        CASE WHEN attgenerated = 'v' THEN format('(%s)::%s', triune.expression_of(relation, attnum), format_type(type, typmod))
             ELSE format('r.%I', name) END
    FROM matched ORDER BY attnum;
END $$;

-- Returns an expression that row_to_json can convert without a cast.
CREATE OR REPLACE FUNCTION triune.plain_value(value text, type regtype) RETURNS text LANGUAGE sql STABLE AS $$
    -- Lower numbers are built in. concat calls the type's output function.
    SELECT CASE WHEN type::oid < 16384 THEN value ELSE format('(CASE WHEN num_nulls(%s) = 0 THEN concat(%1$s) END)%s', value,
        (SELECT '::text[]' FROM pg_type WHERE oid = type AND typinput = 'array_in'::regproc)) END
$$;

-- How Debezium writes a column: an expression, the type in Kafka Connect's schema, and its logical name.
CREATE OR REPLACE FUNCTION triune.debezium_value(
    value text, type regtype, typmod integer, OUT expression text, OUT schema jsonb
) LANGUAGE plpgsql STABLE AS $$
DECLARE
    as_text  constant text := 'CASE WHEN num_nulls(%s) = 0 THEN concat(%1$s) END';
    infinite constant text := 'CASE %%s WHEN ''infinity'' THEN %s WHEN ''-infinity'' THEN %s ELSE %s END';
    fraction constant text := CASE typmod WHEN -1 THEN '.US' WHEN 0 THEN '' ELSE '.FF' || typmod END;
    in_ms    constant boolean := typmod BETWEEN 0 AND 3;
    element  regtype := (SELECT typelem FROM pg_type WHERE oid = type AND typinput = 'array_in'::regproc);
    kind     text;
    logical  text;
    item     record;
BEGIN
    IF element IS NOT NULL THEN
        SELECT * INTO item FROM triune.debezium_value('item', element, typmod);
        expression := format('CASE WHEN num_nulls(%s) = 0 THEN ARRAY(SELECT %s FROM (SELECT unnest(%1$s) AS item) AS items) END',
            value, item.expression);
        schema := jsonb_build_object('type', 'array', 'items', item.schema || '{"optional": true}');
        RETURN;
    END IF;
    SELECT known.expression, known.kind, known.logical INTO expression, kind, logical FROM (VALUES
        ('boolean'::regtype, '%s', 'boolean', NULL),
        ('smallint', '%s', 'int16', NULL),
        ('integer', '%s', 'int32', NULL),
        ('bigint', '%s', 'int64', NULL),
        ('oid', '%s::bigint', 'int64', NULL),
        ('numeric', 'CASE %s::text WHEN ''NaN'' THEN ''NAN'' WHEN ''Infinity'' THEN ''POSITIVE_INFINITY'' '
            'WHEN ''-Infinity'' THEN ''NEGATIVE_INFINITY'' ELSE %1$s::text END', 'string', NULL),
        ('money', '%s::numeric::text', 'string', NULL),
        ('real', '%s', 'float', NULL),
        ('double precision', '%s', 'double', NULL),
        ('bytea', 'translate(encode(%s, ''base64''), chr(10), '''')', 'bytes', NULL),
        ('uuid', '%s', 'string', 'data.Uuid'),
        ('json', as_text, 'string', 'data.Json'),
        ('jsonb', as_text, 'string', 'data.Json'),
        ('date', format(infinite, 2146033979, -2147472691, '%1$s - date ''epoch'''), 'int32', 'time.Date'),
        ('timetz', '(%s AT TIME ZONE ''UTC'')::time::text || ''Z''', 'string', 'time.ZonedTime'),
        ('time', CASE WHEN in_ms THEN '(extract(epoch FROM %s) * 1000)::integer' ELSE '(extract(epoch FROM %s) * 1000000)::bigint' END,
            CASE WHEN in_ms THEN 'int32' ELSE 'int64' END, CASE WHEN in_ms THEN 'time.Time' ELSE 'time.MicroTime' END),
        ('timestamp', CASE WHEN in_ms
            THEN format(infinite, 9223372036825200000, -9223372036832400000, 'round(extract(epoch FROM %1$s) * 1000)')
            ELSE format(infinite, 9223372036854775807, -9223372036854775808, 'round(extract(epoch FROM %1$s) * 1000000)') END,
            'int64', CASE WHEN in_ms THEN 'time.Timestamp' ELSE 'time.MicroTimestamp' END),
        ('timestamptz', 'coalesce(to_char(%s, ''YYYY-MM-DD"T"HH24:MI:SS' || fraction || '"Z"''), %1$s::text)',
            'string', 'time.ZonedTimestamp')
    ) AS known (of_type, expression, kind, logical) WHERE of_type = type;
    expression := format(coalesce(expression, as_text), value);
    schema := jsonb_strip_nulls(jsonb_build_object('type', coalesce(kind, 'string'), 'name', 'io.debezium.' || logical,
        'version', CASE WHEN logical IS NOT NULL THEN 1 END));
END $$;

-- Splits 'order:{id}' into pieces of text and of columns. {{ and }} stand for braces. A single brace is a column.
CREATE OR REPLACE FUNCTION triune.template_pieces(template text)
RETURNS TABLE (place bigint, literal text, column_name text) LANGUAGE sql IMMUTABLE AS $$
    SELECT place, coalesce(left(piece[1], 1), piece[3]), coalesce(piece[2], piece[4])
    FROM regexp_matches(template, '([{][{]|[}][}])|[{]([^{}]+)[}]|([^{}]+)|(.)', 'g') WITH ORDINALITY AS pieces (piece, place)
$$;

-- Returns the expression of a template. It is NULL if a column is NULL, or no longer exists. With `escapes`, a colon or
-- a backslash in a value gets a backslash before it, so that no two rows have one key.
CREATE OR REPLACE FUNCTION triune.template_value(relation regclass, settings jsonb, template text, escapes boolean)
RETURNS text LANGUAGE sql STABLE AS $$
    SELECT coalesce(string_agg(CASE
        WHEN literal IS NOT NULL THEN quote_literal(literal) || '::text'
        WHEN value IS NULL THEN 'NULL::text'
        WHEN escapes THEN format('replace(replace(%s COLLATE "C", chr(92), repeat(chr(92), 2)), chr(58), chr(92) || chr(58))', as_text)
        ELSE as_text
    END, ' || ' ORDER BY place), 'NULL::text')
    FROM triune.template_pieces(template) LEFT JOIN (
        SELECT alias, value, CASE
            WHEN type = ANY ('{smallint, integer, bigint, text, varchar, uuid}'::regtype[]) THEN value || '::text'
            ELSE format('(to_json(%s) #>> ''{}'')', triune.plain_value(value, type)) END AS as_text
        FROM triune.columns_of(relation, settings)
    ) AS columns ON alias = column_name
$$;

CREATE OR REPLACE FUNCTION triune.problem_with(relation regclass, settings jsonb) RETURNS text LANGUAGE sql STABLE AS $$
    SELECT min(format('the column %s of a template does not exist; call triune.track again', column_name))
    FROM unnest(ARRAY[settings ->> 'key', settings ->> 'invalidate']) AS template, triune.template_pieces(template)
    WHERE column_name NOT IN (SELECT alias FROM triune.columns_of(relation, settings) WHERE alias IS NOT NULL)
        AND column_name IS NOT NULL
$$;

-- Returns the statement that captures changes. `old_rows` and `new_rows` are FROM items with the rows before and after,
-- in the same order, or NULL. With a `problem` it does not apply the filter, and the records go to triune.rejected.
CREATE OR REPLACE FUNCTION triune.capture_statement(
    relation regclass, settings jsonb, old_rows text, new_rows text, problem text DEFAULT NULL, added text DEFAULT 'c'
) RETURNS text LANGUAGE plpgsql STABLE AS $$
DECLARE
    is_json   constant boolean := settings ->> 'format' = 'json';
    key       text := triune.template_value(relation, settings, settings ->> 'key', (settings -> 'escapes_key')::boolean);
    cache_key text := triune.template_value(relation, settings, settings ->> 'invalidate', false);
    image     text;
    aliases   text;
    schemas   jsonb;
    versions  text;
    no_rows   constant text := 'SELECT 0::bigint AS nth, NULL::text AS key, NULL::text AS cache_key, NULL::text AS image WHERE false';
BEGIN
    WITH columns AS (
        SELECT c.*, d.expression, d.schema || jsonb_build_object('optional', NOT is_required) AS schema,
            (SELECT min(place) FROM triune.template_pieces(settings ->> 'key') WHERE column_name = alias) AS key_place
        FROM triune.columns_of(relation, settings) AS c, triune.debezium_value(c.value, c.type, c.typmod) AS d
    )
    SELECT format('(SELECT row_to_json(image.*)::text FROM (SELECT %s) AS image)', string_agg(
            format('%s AS %I', CASE WHEN is_json THEN triune.plain_value(value, type) ELSE expression END, name),
            ', ' ORDER BY attnum) FILTER (WHERE is_published)),
        string_agg(format('%s AS %I', value, alias), ', ') FILTER (WHERE alias IS NOT NULL),
        CASE WHEN is_json THEN key ELSE format('(SELECT row_to_json(key.*)::text FROM (SELECT %s) AS key)', string_agg(
            format('%s AS %I', expression, alias), ', ' ORDER BY key_place) FILTER (WHERE key_place IS NOT NULL)) END,
        CASE WHEN settings ->> 'format' = 'debezium_with_schema' THEN jsonb_build_object(
            'key', jsonb_agg(schema || jsonb_build_object('field', alias) ORDER BY key_place) FILTER (WHERE key_place IS NOT NULL),
            'row', jsonb_agg(schema || jsonb_build_object('field', name) ORDER BY attnum) FILTER (WHERE is_published)) END
    INTO image, aliases, key, schemas FROM columns;

    -- A row that the filter leaves out has no image, like one that does not exist.
    IF settings ->> 'topic' IS NULL THEN
        image := 'NULL::text';
    ELSIF settings ->> 'filter' IS NOT NULL AND problem IS NULL THEN
        image := format(E'CASE WHEN (SELECT (%s\n) FROM (SELECT %s) AS tracked) THEN %s END', settings ->> 'filter', aliases, image);
    END IF;
    versions := format('SELECT row_number() OVER () AS nth, (%s) COLLATE "C" AS key, %s AS cache_key, %s AS image FROM ',
        key, cache_key, image);

    -- A full join is never a nested loop, which a plan for one row would otherwise use for a million.
    RETURN format($statement$
        INSERT INTO triune.changes (draws_seq, db, command_at, subject, change)
        SELECT row_number() OVER () = 1, %s, %s,
            CASE WHEN event.op IS NOT NULL THEN hashtextextended(event.key, %s) END,
            ARRAY[%L, %L, %L, event.op, event.key, %s, event.after, event.old_cache_key, event.new_cache_key, %L, %L,
                (SELECT triune.trace_context())]
        FROM (%s) AS was FULL JOIN (%s) AS is_now USING (nth),
            LATERAL (SELECT was.image IS NOT NULL AND is_now.image IS NOT NULL AND was.key IS NOT DISTINCT FROM is_now.key) AS same (key),
            LATERAL (VALUES
                (CASE WHEN was.image IS NOT NULL AND NOT same.key THEN 'd' END, was.key, was.image, NULL,
                    CASE WHEN is_now.nth IS NULL OR was.image IS NOT NULL AND NOT same.key THEN was.cache_key END, NULL),
                (CASE WHEN NOT same.key AND is_now.image IS NOT NULL THEN %L WHEN same.key AND was.image <> is_now.image THEN 'u' END,
                    is_now.key, CASE WHEN same.key THEN was.image END, is_now.image,
                    CASE WHEN is_now.nth IS NOT NULL AND (was.image IS NULL OR same.key) THEN was.cache_key END, is_now.cache_key)
            ) AS event (op, key, before, after, old_cache_key, new_cache_key)
        WHERE num_nonnulls(event.op, event.old_cache_key, event.new_cache_key) > 0 $statement$,
        coalesce(settings ->> 'database', '0'),
        -- While a unique constraint is deferred, two rows can have one key. Then the whole transaction is put in order.
        -- Rows of different shapes cannot be compared, so each shape counts as a command of its own.
        format('%s + interval ''%s microseconds''', CASE WHEN EXISTS (
            SELECT FROM pg_constraint WHERE conrelid = relation AND contype IN ('p', 'u', 'x') AND condeferrable
        ) THEN 'now()' ELSE 'statement_timestamp()' END, hashtext(triune.shape_of(relation))),
        hashtext(settings ->> 'id'),
        (SELECT json_build_object('db', current_database(), 'schema', object_names[1], 'table', object_names[2])
         FROM pg_identify_object_as_address('pg_class'::regclass, relation, 0)),
        settings ->> 'topic', settings ->> 'format',
        CASE WHEN is_json THEN 'triune.hash_of(event.before)' ELSE 'event.before' END,
        coalesce(problem, triune.problem_with(relation, settings)), schemas,
        coalesce(versions || old_rows || ' AS r', no_rows), coalesce(versions || new_rows || ' AS r', no_rows), added);
END $$;

-- Returns the statement for a trigger whose function has none: after a change of the shape, for TRUNCATE, or if the
-- filter has failed. Its parameters are the old and the new row.
CREATE OR REPLACE FUNCTION triune.statement_now(id name, fired_on regclass, operation text, level text, problem text)
RETURNS text LANGUAGE plpgsql AS $$
DECLARE
    trigger_function oid := format('triune_tracks.%I()', id)::regprocedure;
    relation regclass := triune.table_of(trigger_function);
    settings jsonb := triune.settings_of(trigger_function);
    shape    text := triune.shape_of(relation);
    old_rows text;
    new_rows text;
BEGIN
    IF relation IS NULL THEN
        RAISE serialization_failure USING MESSAGE = format('triune: %s has changed since this transaction began', fired_on);
    ELSIF relation <> fired_on AND relation NOT IN (SELECT pg_partition_ancestors(fired_on)) THEN
        -- A partition that was detached keeps its trigger for TRUNCATE.
        IF operation = 'TRUNCATE' THEN
            RETURN 'SELECT';
        END IF;
        RAISE insufficient_privilege USING MESSAGE = format('triune: this function tracks another table than %s', fired_on);
    ELSIF operation <> 'TRUNCATE' THEN
        old_rows := CASE WHEN operation = 'INSERT' THEN NULL WHEN level = 'ROW' THEN '(SELECT ($1).*)' ELSE 'old_rows' END;
        new_rows := CASE WHEN operation = 'DELETE' THEN NULL WHEN level = 'ROW' THEN '(SELECT ($2).*)' ELSE 'new_rows' END;
    ELSIF current_setting('transaction_isolation') <> 'read committed' THEN
        RAISE feature_not_supported USING MESSAGE = format(
            'triune: %s is tracked, and TRUNCATE could remove rows that this transaction does not see; use DELETE, '
            'or the isolation level READ COMMITTED', fired_on);
    ELSIF (SELECT relkind FROM pg_class WHERE oid = fired_on) = 'r' THEN
        old_rows := 'ONLY ' || fired_on;
    ELSE
        -- The other partitions fire their own triggers.
        old_rows := format('(SELECT * FROM %s WHERE tableoid = ANY (%L::oid[]))', relation,
            ARRAY(SELECT triune.new_partitions(relation, trigger_function)::oid));
    END IF;
    IF shape = settings ->> 'shape' THEN
        NULL;
    ELSIF current_setting('transaction_isolation') = 'read committed' AND triune.try_lock_track(trigger_function) THEN
        -- Building a statement takes milliseconds, and a migration may write many rows before the worker can step in.
        PERFORM triune.follow_shape(relation, trigger_function);
    ELSE
        -- The columns can change again before the worker looks. Each transaction has its own note, so that none waits.
        INSERT INTO triune.own_backfills (id, is_running, known)
        SELECT concat_ws('_', id, shape, pg_current_xact_id()), false, jsonb_agg(c) FROM triune.columns_of(relation, settings) AS c
        ON CONFLICT DO NOTHING;
    END IF;
    RETURN triune.capture_statement(relation, settings, old_rows, new_rows, problem);
END $$;

-- The partitions without a trigger for TRUNCATE. PostgreSQL gives a new partition only the triggers for rows.
CREATE OR REPLACE FUNCTION triune.new_partitions(relation regclass, trigger_function oid)
RETURNS SETOF regclass LANGUAGE sql AS $$
    SELECT relid FROM pg_partition_tree(relation) JOIN pg_class ON oid = relid
    WHERE relkind = 'r' AND NOT EXISTS (SELECT FROM pg_trigger WHERE tgrelid = relid AND tgfoid = trigger_function AND tgtype & 32 > 0)
$$;

-- Tracks ------------------------------------------------------------------------------------------------------------
-- These create a track's functions and triggers, keep them up to date, and run its backfill.

CREATE OR REPLACE FUNCTION triune.add_trigger(relation regclass, settings jsonb, suffix text, event text, level text)
RETURNS void LANGUAGE plpgsql AS $$
BEGIN
    EXECUTE format('CREATE TRIGGER %I %s ON %s %s EXECUTE FUNCTION triune_tracks.%I()',
        concat_ws('_', 'triune', settings ->> 'name', suffix), event, relation, level, settings ->> 'id');
END $$;

-- The settings under which every session makes the same text of a row.
CREATE OR REPLACE FUNCTION triune.function_options() RETURNS text LANGUAGE sql IMMUTABLE AS $$
    SELECT $options$ LANGUAGE plpgsql SECURITY DEFINER SET search_path = pg_catalog, pg_temp SET timezone = 'UTC'
        SET datestyle = 'ISO, MDY' SET intervalstyle = 'postgres' SET bytea_output = 'hex' SET extra_float_digits = 1
        SET lc_monetary = 'C' SET row_security = off SET jit = off $options$
$$;

-- Writes the trigger function for the table's present shape, and returns the settings that it has.
CREATE OR REPLACE FUNCTION triune.write_trigger_function(relation regclass, settings jsonb) RETURNS jsonb LANGUAGE plpgsql AS $$
DECLARE
    for_rows constant boolean := pg_partition_root(relation) IS NOT NULL;
    old_rows constant text := CASE WHEN for_rows THEN '(SELECT OLD.*)' ELSE 'old_rows' END;
    new_rows constant text := CASE WHEN for_rows THEN '(SELECT NEW.*)' ELSE 'new_rows' END;
    execute_now constant text := 'EXECUTE triune.statement_now(%L, TG_RELID, TG_OP, TG_LEVEL, %s) USING OLD, NEW;';
BEGIN
    settings := settings || jsonb_build_object(
        'oid', relation::oid::text, 'shape', triune.shape_of(relation),
        'dropped', (SELECT count(*) FROM pg_attribute WHERE attrelid = relation AND attisdropped),
        'known', (SELECT jsonb_agg(c) FROM triune.columns_of(relation, settings) AS c));
    EXECUTE format('CREATE OR REPLACE FUNCTION triune_tracks.%I() RETURNS trigger %s AS %L',
        settings ->> 'id', triune.function_options(), concat_ws(E'\n',
        '#variable_conflict use_column',
        '-- ' || settings::text,
        'BEGIN',
        format('    IF TG_OP = ''TRUNCATE'' OR triune.shape_of(%s) IS DISTINCT FROM %L THEN',
            CASE WHEN for_rows THEN 'pg_partition_root(TG_RELID)' ELSE 'TG_RELID' END, settings ->> 'shape'),
        '        ' || format(execute_now, settings ->> 'id', 'NULL'),
        '    ELSIF TG_OP = ''INSERT'' THEN' || triune.capture_statement(relation, settings, NULL, new_rows) || ';',
        '    ELSIF TG_OP = ''UPDATE'' THEN' || triune.capture_statement(relation, settings, old_rows, new_rows) || ';',
        '    ELSE' || triune.capture_statement(relation, settings, old_rows, NULL) || ';',
        '    END IF;',
        '    RETURN NULL;',
        -- The message of the error could quote a column that is left out.
        CASE WHEN settings ->> 'filter' IS NOT NULL THEN concat_ws(E'\n',
            'EXCEPTION WHEN transaction_rollback OR insufficient_resources OR lock_not_available THEN',
            '    RAISE;',
            'WHEN OTHERS THEN',
            '    ' || format(execute_now, settings ->> 'id', '''the filter has failed with SQLSTATE '' || SQLSTATE'),
            '    RETURN NULL;') END,
        'END'));
    RETURN settings;
END $$;

CREATE OR REPLACE FUNCTION triune.start_backfill(settings jsonb) RETURNS void LANGUAGE sql AS $$
    DELETE FROM triune.own_backfills WHERE id = settings ->> 'id';
    INSERT INTO triune.own_backfills (id, is_running) VALUES (settings ->> 'id', (settings -> 'backfill')::boolean);
$$;

-- Captures the next rows by their primary key. They stay locked until the commit, so each change of them comes wholly
-- before or after their record. Only a chunk of one row waits for a lock, so it cannot cause a deadlock.
CREATE OR REPLACE FUNCTION triune.backfill_chunk(relation regclass, settings jsonb, INOUT progress triune.backfills)
LANGUAGE plpgsql AS $$
DECLARE
    names     text[];
    -- Of each column, the schema with the operators of its index.
    operators text[];
    condition text;
    taken     bigint;
    last_key  text[];
BEGIN
    SELECT array_agg(quote_ident(attname) ORDER BY place), array_agg(opcnamespace::regnamespace::text ORDER BY place)
    INTO names, operators
    FROM pg_index, unnest(indkey::smallint[], indclass::oid[]) WITH ORDINALITY AS key (number, class, place), pg_attribute, pg_opclass
    WHERE indrelid = relation AND indisprimary AND attrelid = relation AND attnum = number AND pg_opclass.oid = class;
    IF names IS NULL THEN
        PERFORM triune.refuse('the backfill needs a primary key');
    END IF;
    -- After the key (a, b) come the rows with this a and a higher b, and then those with a higher a.
    FOR level IN REVERSE cardinality(names) .. 1 LOOP
        SELECT string_agg(format('%s OPERATOR(%s.%s) %L', names[i], operators[i], CASE i WHEN level THEN '>' ELSE '=' END,
            progress.last_key[i]), ' AND ')
        INTO condition FROM generate_series(1, level) AS i WHERE progress.last_key IS NOT NULL;
        EXECUTE format($statement$
            WITH page AS MATERIALIZED (SELECT %1$s FROM %2$s WHERE %3$s ORDER BY %1$s LIMIT %4$s),
            locked AS (SELECT t.* FROM page, LATERAL (SELECT * FROM %2$s AS t WHERE %5$s FOR SHARE %6$s) AS t),
            captured AS (%7$s)
            SELECT count(*) OVER (), ARRAY[%8$s] FROM (SELECT row_number() OVER (), page.*::record FROM page) AS keys (nth, key)
            ORDER BY nth DESC LIMIT 1 $statement$,
            array_to_string(names, ', '), relation, coalesce(condition, 'true'), progress.chunk_rows,
            (SELECT string_agg(format('t.%s OPERATOR(%s.=) page.%1$s', name, schema), ' AND ')
             FROM unnest(names, operators) AS key (name, schema)),
            CASE WHEN progress.chunk_rows > 1 THEN 'NOWAIT' END,
            triune.capture_statement(relation, settings, NULL, 'locked', added => 'r'),
            (SELECT string_agg(format('concat((key).%s)', name), ', ') FROM unnest(names) AS name))
        INTO taken, last_key;
        EXIT WHEN taken > 0;
    END LOOP;
    progress.is_running := taken IS NOT NULL;
    progress.last_key := last_key;
    progress.row_count := progress.row_count + coalesce(taken, 0);
END $$;

-- Whether a record that was made under the old settings differs from one under the new. A missing column means NULL.
CREATE OR REPLACE FUNCTION triune.are_records_outdated(old jsonb, new jsonb) RETURNS boolean LANGUAGE sql STABLE AS $$
    SELECT EXISTS (
        SELECT FROM (SELECT * FROM jsonb_to_recordset(old -> 'known')
                         AS c (attnum smallint, name text, type text, typmod integer, value text, is_published boolean)
                     WHERE is_published) AS was
        FULL JOIN (SELECT * FROM jsonb_to_recordset(new -> 'known')
                       AS c (attnum smallint, name text, type text, typmod integer, value text, is_published boolean, has_default boolean)
                   WHERE is_published) AS is_now USING (name, type, typmod, value)
        WHERE is_now.is_published IS NULL OR was.is_published IS NULL AND has_default
            -- Another column has taken the name.
            OR was.attnum <> is_now.attnum AND old -> 'oid' = new -> 'oid')
$$;

-- ALTER TABLE can change values and leave no trace in the shape: with USING, or with a default that it drops again.
-- Then the last two of these change together: the stored rows, and the catalog's rows of the published columns.
CREATE OR REPLACE FUNCTION triune.rewrite_marks(relation regclass, settings jsonb) RETURNS text[] LANGUAGE sql AS $$
    SELECT ARRAY[relation::oid::text, triune.hash_of(ARRAY(
        SELECT (relfilenode, (SELECT count(*) FROM pg_attribute WHERE attrelid = pg_class.oid AND atthasmissing)) FROM pg_class
        WHERE oid = ANY (relation || ARRAY(SELECT relid FROM pg_partition_tree(relation))) ORDER BY oid
    )::text), triune.hash_of(ARRAY(
        SELECT pg_attribute.xmin FROM pg_attribute
        JOIN jsonb_to_recordset(settings -> 'known') AS c (attnum smallint, is_published boolean) USING (attnum)
        WHERE attrelid = relation AND is_published ORDER BY attnum
    )::text)]
$$;

-- Writers, workers of several readers, and triune.track take turns in changing a track. Only the last one waits.
CREATE OR REPLACE FUNCTION triune.try_lock_track(trigger_function oid) RETURNS boolean LANGUAGE sql AS $$
    SELECT pg_try_advisory_xact_lock('pg_proc'::regclass::integer, trigger_function::integer)
$$;

-- Writes the trigger function again if the table's shape has changed, and returns whether it has.
CREATE OR REPLACE FUNCTION triune.follow_shape(relation regclass, trigger_function oid) RETURNS boolean LANGUAGE plpgsql AS $$
DECLARE
    shape text  := triune.shape_of(relation);
    old   jsonb := triune.settings_of(trigger_function);
    new   jsonb;
BEGIN
    IF shape = old ->> 'shape' THEN
        RETURN false;
    END IF;
    EXECUTE format('LOCK TABLE ONLY %s IN ACCESS SHARE MODE', relation);
    new := triune.write_trigger_function(relation, old);
    IF triune.are_records_outdated(old, new) THEN
        PERFORM triune.start_backfill(new);
    END IF;
    UPDATE triune.own_backfills SET failure = triune.problem_with(relation, new) WHERE id = new ->> 'id';
    RETURN true;
END $$;

-- What a worker does: follows the table's changes, or else captures a chunk. Returns whether it has more to do.
CREATE OR REPLACE FUNCTION triune.work_on(track name) RETURNS boolean LANGUAGE plpgsql SET lock_timeout = '100ms' AS $$
DECLARE
    trigger_function oid := format('triune_tracks.%I()', track)::regprocedure;
    relation regclass := triune.table_of(trigger_function);
    began    timestamptz := clock_timestamp();
    settings jsonb;
    progress triune.backfills;
    before   triune.backfills;
    leaf     regclass;
    marks    text[];
    is_outdated boolean;
BEGIN
    IF NOT triune.try_lock_track(trigger_function) THEN
        RETURN false;
    END IF;
    settings := triune.settings_of(trigger_function);
    SELECT * INTO progress FROM triune.own_backfills WHERE id = track;
    IF NOT FOUND THEN
        PERFORM triune.start_backfill(settings);
        RETURN true;
    END IF;
    before := progress;
    BEGIN
        EXECUTE format('LOCK TABLE ONLY %s IN ACCESS SHARE MODE NOWAIT', relation);
        IF triune.follow_shape(relation, trigger_function) THEN
            RETURN true;
        END IF;
        marks := triune.rewrite_marks(relation, settings);
        WITH notes AS (DELETE FROM triune.own_backfills WHERE id > track AND id < track || '`' RETURNING known)
        SELECT bool_or(triune.are_records_outdated(settings || jsonb_build_object('known', known), settings))
        INTO is_outdated FROM (SELECT DISTINCT known FROM notes) AS shapes;
        IF is_outdated OR marks[1] = before.marks[1] AND marks[2] <> before.marks[2] AND marks[3] <> before.marks[3] THEN
            PERFORM triune.start_backfill(settings);
            RETURN true;
        END IF;
        progress.marks := marks;
        FOR leaf IN SELECT triune.new_partitions(relation, trigger_function) LOOP
            PERFORM triune.add_trigger(leaf, settings, 'truncate', 'BEFORE TRUNCATE', '');
            RETURN true;
        END LOOP;
        IF progress.is_running THEN
            progress.failure := triune.problem_with(relation, settings);
        END IF;
        IF progress.is_running AND progress.failure IS NULL THEN
            progress := triune.backfill_chunk(relation, settings, progress);
            progress.chunk_rows := CASE WHEN clock_timestamp() - began < '100 ms' THEN least(progress.chunk_rows * 2, 1000)
                                        ELSE greatest(progress.chunk_rows / 2, 1) END;
        END IF;
    EXCEPTION
        WHEN lock_not_available OR serialization_failure THEN
            progress.chunk_rows := greatest(progress.chunk_rows / 4, 1);
        WHEN OTHERS THEN
            -- The message of a data exception could quote a column that is left out.
            progress.failure := CASE WHEN SQLSTATE LIKE '22%' AND SQLSTATE <> '22023' THEN 'SQLSTATE ' || SQLSTATE ELSE SQLERRM END;
    END;
    IF progress IS NOT DISTINCT FROM before THEN
        RETURN false;
    END IF;
    UPDATE triune.own_backfills SET (is_running, last_key, row_count, chunk_rows, failure, marks) =
        (progress.is_running, progress.last_key, progress.row_count, progress.chunk_rows, progress.failure, progress.marks)
    WHERE id = track;
    RETURN progress.failure IS NULL;
END $$;

CREATE OR REPLACE VIEW triune.tracked AS
SELECT tgrelid::regclass AS relation, s ->> 'name' AS name, s ->> 'topic' AS topic, s ->> 'invalidate' AS invalidate,
    (s ->> 'database')::integer AS database, s ->> 'key' AS key, s ->> 'format' AS format,
    ARRAY(SELECT c ->> 'name' FROM jsonb_array_elements(s -> 'known') AS c WHERE (c -> 'is_published')::boolean) AS columns,
    s ->> 'filter' AS filter,
    CASE WHEN NOT (s -> 'backfill')::boolean THEN 'off' WHEN NOT is_running THEN 'done' ELSE 'running' END AS backfill,
    coalesce(row_count, 0) AS backfilled_rows,
    (SELECT nullif(reltuples, -1)::bigint FROM pg_catalog.pg_class WHERE oid = tgrelid) AS estimated_rows,
    CASE WHEN has_table_privilege(proowner, 'triune.changes', 'INSERT') THEN failure
         ELSE format('the role %s needs the right track', proowner::regrole) END AS failure,
    proname AS id
FROM pg_catalog.pg_proc AS p
CROSS JOIN LATERAL (SELECT triune.table_of(p.oid) AS tgrelid, triune.settings_of(p.oid) AS s OFFSET 0) AS track
LEFT JOIN triune.backfills ON id = proname
WHERE proname >= 'track_' AND proname < 'track`' AND pronamespace = 'triune_tracks'::regnamespace
    AND prorettype = 'trigger'::regtype AND tgrelid IS NOT NULL;

-- Stops tracking a table: all its tracks, or the one of that name. Returns whether there was any.
CREATE OR REPLACE FUNCTION triune.untrack(relation regclass, name text DEFAULT NULL)
RETURNS boolean LANGUAGE plpgsql SET search_path = pg_catalog, pg_temp SET client_min_messages = warning AS $$
DECLARE
    track name;
BEGIN
    FOR track IN
        SELECT id FROM triune.tracked AS t WHERE t.relation = untrack.relation AND (t.name = untrack.name) IS NOT FALSE
    LOOP
        DELETE FROM triune.own_backfills WHERE starts_with(id, track);
        EXECUTE format('DROP FUNCTION triune_tracks.%I(), triune_tracks.%I() CASCADE', track, track || '_work');
    END LOOP;
    RETURN FOUND;
END $$;

-- Checks the arguments of triune.track against the table.
CREATE OR REPLACE FUNCTION triune.check_track(relation regclass, settings jsonb, named text[], needed text[])
RETURNS void LANGUAGE plpgsql SET row_security = off AS $$
DECLARE
    wrong text;
BEGIN
    IF NOT EXISTS (SELECT FROM pg_class WHERE oid = relation AND relkind IN ('r', 'p') AND relpersistence <> 't')
        OR EXISTS (SELECT FROM pg_inherits WHERE inhrelid = relation OR inhparent = relation AND pg_partition_root(relation) IS NULL) THEN
        PERFORM triune.refuse(format('%s is not a plain or a partitioned table; for a partition, track its parent', relation));
    END IF;
    SELECT min(format('{%s} in %L', column_name, template)) INTO wrong
    FROM unnest(ARRAY[settings ->> 'key', settings ->> 'invalidate']) AS template, triune.template_pieces(template)
    WHERE column_name NOT IN (SELECT name FROM triune.columns_of(relation, settings));
    wrong := coalesce(wrong, (
        SELECT min(given) FROM unnest(named) AS given WHERE given NOT IN (SELECT name FROM triune.columns_of(relation, settings))));
    IF wrong IS NOT NULL THEN
        PERFORM triune.refuse(format('%s is not a column of %s; in a template, write {{ and }} for braces', wrong, relation));
    END IF;
    SELECT min(name) INTO wrong FROM triune.columns_of(relation, settings) WHERE NOT is_published
        AND (name = ANY (needed) OR name IN (SELECT column_name FROM triune.template_pieces(settings ->> 'key')));
    IF wrong IS NOT NULL THEN
        PERFORM triune.refuse(format('%s is part of the key or of the primary key, and cannot be left out', wrong));
    END IF;
    -- A mistake in the filter fails here, and not in the application's writes.
    EXECUTE triune.capture_statement(relation, settings, NULL, format('(SELECT * FROM %s LIMIT 0)', relation));
END $$;

-- Creates the worker and the triggers of a new track, and gives both functions to the table's owner.
CREATE OR REPLACE FUNCTION triune.attach_track(relation regclass, settings jsonb) RETURNS void LANGUAGE plpgsql AS $$
DECLARE
    id    text    := settings ->> 'id';
    owner regrole := (SELECT relowner FROM pg_class WHERE oid = relation);
    other regrole;
BEGIN
    EXECUTE format('CREATE FUNCTION triune_tracks.%I() RETURNS boolean %s AS %L',
        id || '_work', triune.function_options(), format('BEGIN RETURN triune.work_on(%L); END', id));
    EXECUTE format('GRANT EXECUTE ON FUNCTION triune_tracks.%I() TO PUBLIC', id || '_work');
    EXECUTE format('REVOKE ALL ON FUNCTION triune_tracks.%I() FROM PUBLIC', id);
    -- Default privileges may have given it to others.
    FOR other IN
        SELECT grantee FROM pg_proc, aclexplode(proacl) WHERE oid = format('triune_tracks.%I()', id)::regprocedure AND grantee <> proowner
    LOOP
        EXECUTE format('REVOKE ALL ON FUNCTION triune_tracks.%I() FROM %s', id, other);
    END LOOP;

    IF pg_partition_root(relation) IS NOT NULL THEN
        -- A trigger for statements would miss what is written straight into a partition.
        PERFORM triune.add_trigger(relation, settings, 'row', 'AFTER INSERT OR UPDATE OR DELETE', 'FOR EACH ROW');
        PERFORM triune.add_trigger(leaf, settings, 'truncate', 'BEFORE TRUNCATE', '')
        FROM triune.new_partitions(relation, format('triune_tracks.%I()', id)::regprocedure) AS leaf;
    ELSE
        PERFORM triune.add_trigger(relation, settings, 'insert', 'AFTER INSERT', 'REFERENCING NEW TABLE new_rows');
        PERFORM triune.add_trigger(relation, settings, 'update', 'AFTER UPDATE', 'REFERENCING OLD TABLE old_rows NEW TABLE new_rows');
        PERFORM triune.add_trigger(relation, settings, 'delete', 'AFTER DELETE', 'REFERENCING OLD TABLE old_rows');
        -- It never fires. It keeps the table from becoming a partition, whose parent would not fire the others.
        PERFORM triune.add_trigger(relation, settings, 'guard', 'AFTER DELETE', 'REFERENCING OLD TABLE old_rows FOR EACH ROW WHEN (false)');
    END IF;
    PERFORM triune.add_trigger(relation, settings, 'truncate', 'BEFORE TRUNCATE', '');

    IF NOT has_schema_privilege(owner, 'triune_tracks', 'CREATE') THEN
        PERFORM triune.allow(owner, 'track');
    END IF;
    EXECUTE format('ALTER FUNCTION triune_tracks.%I() OWNER TO %s', id, owner);
    EXECUTE format('ALTER FUNCTION triune_tracks.%I() OWNER TO %s', id || '_work', owner);
END $$;

-- Publishes a table's rows and their changes to a topic, invalidates their cache keys, or both. A second call with the
-- same name replaces the settings, and starts the backfill again.
CREATE OR REPLACE FUNCTION triune.track(
    relation regclass, topic text DEFAULT NULL, invalidate text DEFAULT NULL, database integer DEFAULT NULL,
    key text DEFAULT NULL, columns text[] DEFAULT NULL, exclude text[] DEFAULT NULL, filter text DEFAULT NULL,
    format text DEFAULT 'json', backfill boolean DEFAULT NULL, name text DEFAULT 'default'
) RETURNS boolean LANGUAGE plpgsql SET search_path = pg_catalog, pg_temp SET lock_timeout = '5s' AS $$
DECLARE
    existing    name;
    settings    jsonb;
    escapes_key boolean;
    mistake     text;
    primary_key text[] := ARRAY(
        SELECT attname FROM pg_constraint JOIN pg_attribute ON attrelid = conrelid AND attnum = ANY (conkey)
        WHERE conrelid = relation AND contype = 'p' ORDER BY array_position(conkey, attnum));
BEGIN
    backfill := coalesce(backfill, topic IS NOT NULL);
    escapes_key := key IS NULL AND cardinality(primary_key) > 1;
    key := coalesce(key, (SELECT string_agg('{' || part || '}', ':') FROM unnest(primary_key) AS part WHERE topic IS NOT NULL));
    mistake := CASE
        WHEN NOT pg_has_role((SELECT relowner FROM pg_class WHERE oid = relation), 'USAGE') THEN
            format('only the owner of %s can track it', relation)
        -- In another encoding, a row may have text that cannot be sent as UTF-8.
        WHEN getdatabaseencoding() NOT IN ('UTF8', 'LATIN1') THEN 'tracking needs the encoding UTF8 or LATIN1'
        WHEN topic IS NULL AND (invalidate IS NULL OR num_nonnulls(key, columns, exclude, filter) > 0) THEN
            'give a topic, keys to invalidate, or both; "key", "columns", "exclude" and "filter" need a topic'
        WHEN (invalidate IS NULL) <> (database IS NULL) OR database NOT BETWEEN 0 AND 15 THEN
            'give "invalidate" together with a database from 0 to 15'
        WHEN (format IN ('json', 'debezium', 'debezium_with_schema')) IS NOT TRUE THEN
            'the format must be json, debezium or debezium_with_schema'
        WHEN (octet_length(name) BETWEEN 1 AND 40) IS NOT TRUE THEN 'the name must have 1 to 40 bytes'
        WHEN primary_key = '{}' AND (backfill OR topic IS NOT NULL AND key IS NULL) THEN format(
            '%s has no primary key; name the key of its records, as in key => ''{id}'', and give backfill => false', relation)
    END;
    IF topic IS NOT NULL AND NOT triune.is_topic(topic) THEN
        RETURN triune.refuse_topic(topic);
    ELSIF mistake IS NOT NULL THEN
        RETURN triune.refuse(mistake);
    END IF;

    -- Writes that are under way end first, so each row is seen by the backfill or by the new function.
    EXECUTE format('LOCK TABLE %s IN SHARE ROW EXCLUSIVE MODE', relation);
    SELECT id INTO existing FROM triune.tracked AS t WHERE t.relation = track.relation AND t.name = track.name;
    PERFORM pg_advisory_xact_lock('pg_proc'::regclass::integer, to_regprocedure('triune_tracks.' || existing || '()')::oid::integer);
    settings := jsonb_build_object(
        'id', coalesce(existing, 'track_' || left(replace(gen_random_uuid()::text, '-', ''), 12)), 'name', name,
        'topic', topic, 'invalidate', invalidate, 'database', database, 'key', key, 'columns', columns,
        'exclude', coalesce(exclude, '{}'), 'filter', filter, 'format', format, 'backfill', backfill,
        'escapes_key', escapes_key, 'oid', relation::oid::text, 'dropped', 0, 'known', '[]'::jsonb);
    PERFORM triune.check_track(relation, settings, columns || exclude, primary_key);
    PERFORM triune.write_trigger_function(relation, settings);
    IF existing IS NULL THEN
        PERFORM triune.attach_track(relation, settings);
    END IF;
    PERFORM triune.start_backfill(settings);
    RETURN true;
END $$;

-- What Triune calls -------------------------------------------------------------------------------------------------
-- The tables are empty most of the time, and a plan made then would read them whole for each row of a backlog. So these
-- functions allow only index scans and nested loops.

CREATE OR REPLACE FUNCTION triune.check_session() RETURNS boolean LANGUAGE plpgsql STABLE AS $$
BEGIN
    IF pg_is_in_recovery() THEN
        RAISE read_only_sql_transaction USING MESSAGE = 'triune: this server is a standby; connect to the primary';
    ELSIF current_setting('transaction_isolation') <> 'read committed' THEN
        -- Predicate locks of the reader would make the application's transactions fail.
        RAISE invalid_transaction_state USING MESSAGE = 'triune: this needs the isolation level READ COMMITTED';
    ELSIF pg_trigger_depth() > 0 THEN
        -- A deferred trigger of a tracked table's owner runs as the source's role, at the commit of a backfill.
        RAISE insufficient_privilege USING MESSAGE = 'triune: a trigger cannot read or settle calls';
    END IF;
    RETURN true;
END $$;

-- Locks the state, and creates it in a new database. The migration does not, so that a dump of the schema is complete.
CREATE OR REPLACE FUNCTION triune.lock_state() RETURNS triune.state LANGUAGE plpgsql AS $$
DECLARE
    state triune.state;
BEGIN
    SELECT * INTO state FROM triune.state WHERE triune.check_session() ORDER BY batch DESC LIMIT 1 FOR UPDATE;
    IF NOT FOUND THEN
        LOCK TABLE triune.state IN EXCLUSIVE MODE;
        INSERT INTO triune.state (batch) SELECT 0 WHERE NOT EXISTS (SELECT FROM triune.state);
        SELECT * INTO STRICT state FROM triune.state;
    END IF;
    RETURN state;
END $$;

CREATE OR REPLACE FUNCTION triune.problem_of(change text[]) RETURNS text LANGUAGE sql STABLE AS $$
    SELECT CASE WHEN pg_column_size(change) > 1000000 AND change[4] IS NOT NULL
                THEN 'the row has more than 1000000 bytes of JSON; leave its large columns out' ELSE change[10] END
$$;

-- Returns the change with only its cache keys.
CREATE OR REPLACE FUNCTION triune.without_record(change text[]) RETURNS text[] LANGUAGE sql IMMUTABLE AS $$
    SELECT ARRAY[change[1], change[2], change[3], NULL, NULL, NULL, NULL, change[8], change[9], NULL, NULL]
$$;

-- The calls of the history after the first `delivered`, in order. A call's `n` is its number there.
CREATE OR REPLACE FUNCTION triune.history(delivered bigint) RETURNS TABLE (
    txn bigint, committed_at timestamptz, db smallint, invalidates boolean, args bytea[], change text[], n bigint
) LANGUAGE sql STABLE AS $$
    SELECT c.txn, c.committed_at, c.db, c.invalidates, c.args, c.change, batch.first + c.ordinality
    FROM (SELECT calls, logged - cardinality(calls) AS first FROM triune.applied
          WHERE logged > delivered ORDER BY logged, settled) AS batch,
         unnest(batch.calls) WITH ORDINALITY AS c
    WHERE batch.first + c.ordinality > delivered
$$;

-- Returns the calls of the oldest transactions in order, and then one row with the state. It is STABLE, so all of that
-- comes from one snapshot. After a restore of Triune, the calls come from the history until the cluster has them all.
--
-- A later seq can become visible before an earlier one, so a reader cannot continue after the last seq that it saw.
-- But starting at the lowest seq passes every deleted row that an old snapshot keeps. The hint of the previous call
-- avoids both: each waiting transaction either has at least the hint's seq, or had not finished in the hint's snapshot.
CREATE OR REPLACE FUNCTION triune.read(transactions_max bigint, bytes_max bigint, last_hint text) RETURNS TABLE (
    txn bigint, n bigint, seq bigint, committed_us bigint, db smallint, invalidates boolean, args bytea[], change text[],
    subject bigint, is_replay boolean, version integer, cluster text, batch bigint, is_knocked boolean,
    is_prepared boolean, more_until bigint, is_cut boolean, hint text
) LANGUAGE plpgsql STABLE SECURITY DEFINER SET search_path = pg_catalog, pg_temp
SET enable_seqscan = off SET enable_bitmapscan = off SET jit = off SET plan_cache_mode = force_generic_plan AS $$
DECLARE
    lowest constant bigint := -9223372036854775807;
    last         text[] := string_to_array(last_hint, ' ');
    origin       text;
    from_seq     bigint := lowest;
    first_seq    bigint;
    seen         pg_snapshot;
    state        triune.state;
    stream       refcursor;
    call         record;
    transactions bigint := 0;
    calls        bigint := 0;
    bytes        bigint := 0;
BEGIN
    is_prepared := triune.check_session();
    SELECT * INTO state FROM triune.state s ORDER BY s.batch DESC LIMIT 1;
    -- Another server, or a restored table, has other xids.
    origin := concat_ws('/', triune.server_tag(), pg_relation_filenode('triune.commits'), state.generation);
    IF last[1] = origin AND last[2]::bigint <= state.batch THEN
        from_seq := last[3];
        seen := last[4];
    END IF;
    is_replay := coalesce(state.delivered < state.logged, false);
    IF is_replay THEN
        OPEN stream FOR
            SELECT h.*, lowest + h.n AS seq, NULL::bigint AS subject, NULL::text AS problem
            FROM triune.history(state.delivered) AS h;
    ELSE
        -- The outer join returns a transaction whose calls were deleted by hand, so that it is settled like any other.
        OPEN stream FOR
            SELECT page.txn, page.committed_at, c.db, c.invalidates, c.args, c.change, c.n, page.seq,
                CASE WHEN NOT page.is_ordered THEN c.subject # timestamp_hash_extended(c.command_at AT TIME ZONE 'UTC', 0) END AS subject,
                triune.problem_of(c.change) AS problem
            FROM (
                -- OFFSET 0 keeps the condition on seq outside, where it cannot make the planner choose that index.
                SELECT * FROM (
                    SELECT * FROM triune.commits m WHERE m.txn >= triune.first_txn_of(pg_snapshot_xmax(seen))
                        AND m.txn < triune.first_txn_of(pg_snapshot_xmax(pg_current_snapshot()))
                    UNION ALL
                    SELECT m.* FROM pg_snapshot_xip(seen) AS running, LATERAL (
                        SELECT * FROM triune.commits m
                        WHERE m.txn BETWEEN triune.first_txn_of(running) AND triune.first_txn_of(running) + 1048575
                        OFFSET 0) AS m
                    OFFSET 0
                ) AS late WHERE late.seq < from_seq
                UNION ALL
                (SELECT * FROM triune.commits m WHERE m.seq >= from_seq ORDER BY m.seq, m.txn LIMIT transactions_max + 1)
                ORDER BY seq, txn LIMIT transactions_max + 1
            ) AS page
            LEFT JOIN LATERAL (
                SELECT * FROM triune.calls c WHERE c.txn = page.txn AND c.n > coalesce(page.applied_n, lowest) ORDER BY c.n
                OFFSET 0
            ) AS c ON true;
    END IF;
    LOOP
        FETCH stream INTO call;
        EXIT WHEN NOT FOUND;
        transactions := transactions + (call.txn IS DISTINCT FROM txn)::integer;
        IF transactions > transactions_max OR calls > 4000 OR bytes > greatest(bytes_max, 1048576) THEN
            is_cut := call.txn = txn;
            more_until := (SELECT max(m.seq) FROM triune.commits m);
            more_until := greatest(more_until, lowest + state.logged, call.seq);
            EXIT;
        END IF;
        first_seq := coalesce(first_seq, call.seq);
        txn := call.txn;
        n := call.n;
        seq := call.seq;
        committed_us := date_part('epoch', call.committed_at) * 1000000;
        db := call.db;
        invalidates := call.invalidates;
        args := call.args;
        change := CASE WHEN call.problem IS NULL THEN call.change ELSE triune.without_record(call.change) END;
        subject := call.subject;
        -- A batch takes 4000 calls, and a change becomes one for its record and one for its cache key.
        calls := calls + greatest(num_nonnulls(change[4], coalesce(change[8], change[9])), 1);
        bytes := bytes + coalesce(pg_column_size(args), pg_column_size(change), 0);
        RETURN NEXT;
    END LOOP;
    CLOSE stream;

    IF is_replay THEN
        -- What waits in the tables comes after the history.
        more_until := greatest(more_until, (SELECT max(m.seq) FROM triune.commits m));
    ELSE
        hint := concat_ws(' ', origin, coalesce(state.batch, 0), coalesce(first_seq, state.seq + 1, lowest), pg_current_snapshot());
    END IF;
    txn := NULL;
    args := NULL;
    change := NULL;
    version := triune.version();
    cluster := state.cluster;
    batch := coalesce(state.batch, 0);
    is_knocked := coalesce(state.is_knocked, false);
    is_prepared := state.server_start IS NOT DISTINCT FROM pg_postmaster_start_time();
    is_cut := coalesce(is_cut, false);
    RETURN NEXT;
END $$;

-- Runs once after each start of the server. Transactions that were restored or replicated from another server have
-- places in that one's WAL. If those do not come before the places in this one, they are numbered again, below zero.
CREATE OR REPLACE FUNCTION triune.prepare() RETURNS boolean
LANGUAGE plpgsql SECURITY DEFINER SET search_path = pg_catalog, pg_temp SET lock_timeout = '5s' AS $$
DECLARE
    started constant timestamptz := pg_postmaster_start_time();
    state triune.state := triune.lock_state();
BEGIN
    IF state.server_start IS DISTINCT FROM started AND EXISTS (
        SELECT FROM (
            SELECT max(seq) AS highest, lead(min(seq), 1, triune.wal_position())
                OVER (ORDER BY server_start = started, min(committed_at)) AS next_lowest
            FROM triune.commits WHERE seq >= 0 GROUP BY server_start
        ) AS runs WHERE highest > next_lowest
    ) THEN
        UPDATE triune.commits SET seq = -earlier.place FROM (
            SELECT txn, row_number() OVER (ORDER BY seq >= 0 DESC, CASE WHEN seq >= 0 THEN began END DESC, seq DESC) AS place
            FROM (SELECT *, min(committed_at) OVER (PARTITION BY server_start, seq >= 0) AS began FROM triune.commits) AS runs
            WHERE server_start <> started OR seq < 0
        ) AS earlier WHERE commits.txn = earlier.txn;
    END IF;
    UPDATE triune.state SET server_start = started, generation = generation + 1, seq = 0;
    RETURN true;
END $$;

-- Orders the changes of one row so that each follows from the one before. Each is a step from one version to another, and the empty text is
-- "no row". The walk starts at the version that is left more often than it is reached. Returns the places of its
-- steps; the others cancel out. Returns NULL if the versions are not those of one row.
CREATE OR REPLACE FUNCTION triune.walk(befores text[], afters text[]) RETURNS integer[] LANGUAGE plpgsql IMMUTABLE AS $$
DECLARE
    -- A version is named by the first step that leaves it, or 0. These three arrays have an element for each step.
    targets  integer[]; -- the version that the step leads to
    siblings integer[]; -- the next step that leaves the same version, or 0
    unused   integer[]; -- of a version, the first step from it that the walk has not taken
    version  integer;
    starts   bigint;
    step     integer;
    steps    integer[] := '{}';
BEGIN
    SELECT array_agg(first ORDER BY place) FILTER (WHERE weight = -1),
        array_agg(sibling ORDER BY place) FILTER (WHERE weight = 1),
        array_agg(place ORDER BY place) FILTER (WHERE weight = 1),
        min(first) FILTER (WHERE surplus > 0),
        sum(surplus) FILTER (WHERE surplus > 0 AND weight = 1 AND place = first)
    INTO targets, siblings, unused, version, starts FROM (
        SELECT place, weight, sum(weight) OVER same AS surplus,
            coalesce(min(place) FILTER (WHERE weight = 1) OVER same, 0) AS first,
            coalesce(lead(place) OVER (PARTITION BY image, weight ORDER BY place), 0) AS sibling
        FROM (SELECT *, 1 FROM unnest(befores) WITH ORDINALITY
              UNION ALL
              SELECT *, -1 FROM unnest(afters) WITH ORDINALITY) AS ends (image, place, weight)
        WINDOW same AS (PARTITION BY image)
    ) AS ends;
    IF starts > 1 THEN
        RETURN NULL;
    END IF;
    WHILE unused[version] > 0 LOOP
        step := unused[version];
        unused[version] := siblings[step];
        steps := array_append(steps, step);
        version := targets[step];
    END LOOP;
    RETURN steps;
END $$;

-- Triggers do not fire in the order of the changes. The change that another trigger makes to a row is captured before
-- the change that fired it, and a statement can give a key to one row before it takes it from another. This sorts
-- the changes that one command of a client has made to one key, among the places that they have.
CREATE OR REPLACE FUNCTION triune.order_changes(txns bigint[]) RETURNS boolean
LANGUAGE plpgsql SECURITY DEFINER SET search_path = pg_catalog, pg_temp SET lock_timeout = '5s'
SET enable_seqscan = off SET enable_hashjoin = off SET enable_mergejoin = off SET jit = off AS $$
BEGIN
    PERFORM triune.lock_state();
    WITH marked AS (
        UPDATE triune.commits SET is_ordered = true WHERE txn = ANY (txns) AND NOT is_ordered RETURNING txn
    ), walks AS MATERIALIZED (
        SELECT txn, array_agg(n ORDER BY n) AS places,
            triune.walk(array_agg(before ORDER BY n), array_agg(after ORDER BY n)) AS steps
        FROM marked, LATERAL (
            -- In the format json, the row before is a hash already.
            SELECT n, subject, command_at, coalesce(triune.hash_of(change[7]), '') AS after,
                coalesce(CASE WHEN change[3] = 'json' THEN change[6] ELSE triune.hash_of(change[6]) END, '') AS before
            FROM triune.calls WHERE txn = marked.txn AND subject IS NOT NULL OFFSET 0
        ) AS changes
        GROUP BY txn, subject, command_at HAVING count(*) > 1
    )
    UPDATE triune.calls SET change = CASE
        WHEN move.source IS NULL THEN triune.without_record(calls.change)
        -- The cache keys stay in their places.
        ELSE (SELECT moved.change[1 : 7] || calls.change[8 : 9] || moved.change[10 : 12]
              FROM triune.calls AS moved WHERE moved.txn = calls.txn AND moved.n = move.source) END
    FROM (
        SELECT txn, place, places[step] AS source FROM walks, unnest(places, steps) AS pairs (place, step)
        WHERE steps IS NOT NULL OFFSET 0
    ) AS move
    WHERE calls.txn = move.txn AND calls.n = move.place AND move.source IS DISTINCT FROM move.place;
    RETURN true;
END $$;

-- Copies calls to triune.rejected. The transaction 0 stands for calls from the history.
CREATE OR REPLACE FUNCTION triune.reject(of_txn bigint, after_n bigint, last_n bigint, why text, state triune.state)
RETURNS void LANGUAGE plpgsql AS $$
BEGIN
    IF of_txn = 0 THEN
        after_n := greatest(after_n, state.delivered);
        INSERT INTO triune.rejected (txn, n, db, invalidates, args, change, is_superseded, reason, committed_at)
        -- Later records of the same keys may follow, and the history does not say which they are.
        SELECT txn, n, db, invalidates, args, change, change IS NOT NULL, why, committed_at
        FROM triune.history(after_n) LIMIT greatest(last_n - after_n, 0)
        ON CONFLICT DO NOTHING;
        RETURN;
    END IF;
    INSERT INTO triune.rejected (txn, n, db, invalidates, args, change, subject, reason, committed_at)
    SELECT txn, n, db, invalidates, args, change, subject, why, committed_at FROM triune.calls JOIN triune.commits USING (txn)
    WHERE txn = of_txn AND n <= last_n AND (n > after_n) IS NOT FALSE
    ON CONFLICT DO NOTHING;
    -- Only the invalidations were applied, so only those go into the history.
    DELETE FROM triune.calls
    WHERE txn = of_txn AND n <= last_n AND (n > after_n) IS NOT FALSE AND args IS NOT NULL AND NOT invalidates;
    UPDATE triune.calls SET change = triune.without_record(change)
    WHERE txn = of_txn AND n <= last_n AND (n > after_n) IS NOT FALSE AND change IS NOT NULL;
END $$;

-- A rejected change must not be repeated once its key has a newer record. Repeated transactions have negative ids.
CREATE OR REPLACE FUNCTION triune.supersede(txns bigint[], lasts bigint[]) RETURNS void LANGUAGE sql AS $$
    WITH newer AS MATERIALIZED (
        SELECT m.seq, c.txn, c.n, c.subject FROM unnest(txns, lasts) AS part (txn, last_n)
        JOIN triune.commits AS m ON m.txn = part.txn
        JOIN triune.calls AS c ON c.txn = part.txn AND c.n <= part.last_n
        WHERE c.change[4] IS NOT NULL AND triune.problem_of(c.change) IS NULL
    ), rejected AS (
        UPDATE triune.rejected SET is_superseded = true
        WHERE subject = ANY (ARRAY(SELECT subject FROM newer)) AND subject IS NOT NULL AND NOT is_superseded
            -- What this same batch has rejected may be the newer change.
            AND NOT EXISTS (
                SELECT FROM triune.commits AS m WHERE m.txn = rejected.txn
                    AND (m.seq, m.txn, rejected.n) > ALL (SELECT seq, txn, n FROM newer WHERE newer.subject = rejected.subject))
    )
    UPDATE triune.calls SET change = triune.without_record(change)
    WHERE EXISTS (SELECT FROM newer WHERE txn > 0) AND txn < 0 AND txn <> ALL (txns)
        AND subject = ANY (ARRAY(SELECT subject FROM newer WHERE txn > 0))
$$;

-- Returns how many calls of the history a cluster has, whose last batch is the given one. If the history no longer
-- reaches back that far, it leaves a notice in triune.rejected.
CREATE OR REPLACE FUNCTION triune.rewind(state triune.state, to_cluster text, to_batch bigint)
RETURNS bigint LANGUAGE plpgsql AS $$
DECLARE
    kept_from bigint := coalesce(
        (SELECT logged - cardinality(calls) FROM triune.applied ORDER BY logged, settled LIMIT 1), state.logged);
    next record;
BEGIN
    IF to_cluster <> ALL (state.clusters) OR to_batch >= state.batch THEN
        RETURN state.delivered;
    END IF;
    SELECT * INTO next FROM (
        SELECT from_batch, from_delivered, applied_at, settled FROM triune.applied WHERE from_batch >= to_batch
        UNION ALL
        SELECT state.batch, state.delivered, now(), state.settled + 1
    ) AS later ORDER BY settled LIMIT 1;
    IF next.from_batch > to_batch OR next.from_delivered < kept_from THEN
        INSERT INTO triune.rejected (txn, n, reason, committed_at) VALUES (triune.current_txn(), 0, format(
            'Triune was restored to batch %s, and the calls of the batches %s to %s are gone: all that were applied '
            'after the backup and before %s. Call triune.track again to publish a tracked table again.',
            to_batch, to_batch + 1, greatest(next.from_batch, to_batch + 1), next.applied_at), next.applied_at);
    END IF;
    RETURN greatest(next.from_delivered, kept_from);
END $$;

-- If the state is the expected one: moves the calls of a batch to the history or to triune.rejected, and sets the state.
-- A transaction, or a part of it, is given by its id and its last `n`. The first ones have a reason each, and are
-- rejected. It always writes the state, because only a transaction that writes waits for a synchronous standby.
-- If `from_batch` is NULL, any batch of `from_cluster` is expected.
CREATE OR REPLACE FUNCTION triune.settle(
    from_cluster text, from_batch bigint, to_cluster text, to_batch bigint, txns bigint[], lasts bigint[], reasons text[],
    failed_txns bigint[], failed_ns bigint[], failed_reasons text[], rewind_cluster text, rewind_batch bigint
) RETURNS boolean LANGUAGE plpgsql SECURITY DEFINER SET search_path = pg_catalog, pg_temp SET lock_timeout = '5s'
SET enable_seqscan = off SET enable_bitmapscan = off SET enable_hashjoin = off SET enable_mergejoin = off SET jit = off
SET plan_cache_mode = force_generic_plan AS $$
DECLARE
    old       triune.state := triune.lock_state();
    delivered bigint := old.delivered;
    moved     triune.applied_call[];
    highest   bigint;
    -- With the row and its index entry.
    bytes     bigint := 150;
BEGIN
    IF old.batch <> coalesce(from_batch, old.batch) OR old.cluster IS DISTINCT FROM from_cluster THEN
        RETURN false;
    END IF;
    FOR i IN 1 .. cardinality(reasons) LOOP
        PERFORM triune.reject(txns[i], max(last_n), lasts[i], reasons[i], old)
        FROM unnest(txns, lasts) AS part (txn, last_n) WHERE txn = txns[i] AND last_n < lasts[i];
    END LOOP;
    FOR i IN 1 .. cardinality(failed_txns) LOOP
        PERFORM triune.reject(failed_txns[i], failed_ns[i] - 1, failed_ns[i], failed_reasons[i], old);
    END LOOP;
    IF EXISTS (SELECT FROM triune.rejected WHERE subject IS NOT NULL AND NOT is_superseded)
        OR EXISTS (SELECT FROM triune.commits WHERE txn < 0) THEN
        PERFORM triune.supersede(txns, lasts);
    END IF;
    IF rewind_cluster IS NOT NULL THEN
        delivered := triune.rewind(old, rewind_cluster, rewind_batch);
    END IF;
    IF 0 = ANY (txns) THEN
        SELECT greatest(delivered, max(last_n)) INTO delivered FROM unnest(txns, lasts) AS part (txn, last_n)
        WHERE txn = 0 AND last_n <= old.logged;
    END IF;

    WITH parts AS MATERIALIZED (
        SELECT m.txn, m.seq, m.committed_at, coalesce(m.applied_n, -9223372036854775807) AS after_n, part.last_n,
            EXISTS (SELECT FROM triune.calls c WHERE c.txn = m.txn AND c.n > part.last_n OFFSET 0) AS has_more
        FROM (SELECT txn, max(last_n) AS last_n FROM unnest(txns, lasts) AS part (txn, last_n) GROUP BY txn) AS part,
            LATERAL (SELECT * FROM triune.commits WHERE txn = part.txn OFFSET 0) AS m
    ), finished AS (
        DELETE FROM triune.commits WHERE txn = ANY (ARRAY(SELECT txn FROM parts WHERE NOT has_more))
    ), continued AS (
        UPDATE triune.commits SET is_ordered = true,
            applied_n = (SELECT greatest(after_n, last_n) FROM parts WHERE parts.txn = commits.txn)
        WHERE txn = ANY (ARRAY(SELECT txn FROM parts WHERE has_more))
    ), found AS MATERIALIZED (
        SELECT c.*, parts.seq, parts.committed_at, triune.problem_of(c.change) AS problem FROM parts, LATERAL (
            SELECT ctid AS place, * FROM triune.calls WHERE txn = parts.txn AND n > after_n AND n <= last_n OFFSET 0
        ) AS c
    ), deleted AS (
        DELETE FROM triune.calls WHERE ctid = ANY (ARRAY(SELECT place FROM found))
    ), unpublished AS (
        INSERT INTO triune.rejected (txn, n, db, change, subject, reason, committed_at)
        SELECT txn, n, db, change, subject, problem, committed_at FROM found WHERE problem IS NOT NULL
        ON CONFLICT DO NOTHING
    )
    SELECT max(seq), coalesce(array_agg(ROW(txn, committed_at, db, invalidates, args,
        CASE WHEN problem IS NULL THEN change ELSE triune.without_record(change) END)::triune.applied_call), '{}')
    INTO highest, moved FROM (SELECT * FROM found ORDER BY seq, txn, n) AS ordered;

    bytes := bytes + pg_column_size(moved);
    INSERT INTO triune.applied (logged, settled, logged_bytes, from_batch, from_delivered, calls) VALUES (
        old.logged + cardinality(moved), old.settled + 1, old.logged_bytes + bytes,
        old.batch, old.delivered, moved);
    IF delivered = old.logged THEN
        delivered := delivered + cardinality(moved);
    END IF;
    old.delivered := delivered;
    UPDATE triune.state SET
        cluster = to_cluster, batch = to_batch, seq = coalesce(highest, seq), is_knocked = is_knocked AND batch = to_batch,
        clusters = CASE WHEN to_cluster = ANY (clusters) THEN clusters ELSE array_append(clusters, to_cluster) END,
        settled = settled + 1, logged = logged + cardinality(moved), logged_bytes = logged_bytes + bytes,
        delivered = old.delivered
    WHERE batch = old.batch;
    IF current_setting('synchronous_commit') IN ('off', 'local') THEN
        PERFORM set_config('synchronous_commit', 'on', true);
    END IF;
    RETURN true;
END $$;

-- Asks whether another cluster reads this database. That one answers with its next batch.
CREATE OR REPLACE FUNCTION triune.knock() RETURNS boolean
LANGUAGE plpgsql SECURITY DEFINER SET search_path = pg_catalog, pg_temp SET lock_timeout = '5s' AS $$
BEGIN
    PERFORM triune.lock_state();
    UPDATE triune.state SET is_knocked = true;
    RETURN true;
END $$;

-- Returns cache keys that waiting transactions invalidate, and then one row with the bookmark for the next call.
-- A pass goes through the calls by id, and skips the transactions that had finished when the previous pass began. The
-- bookmark has the server, the snapshots of the previous pass and of this one, and the last call of this one.
CREATE OR REPLACE FUNCTION triune.invalidations(INOUT bookmark text, OUT db smallint, OUT key bytea, OUT has_more boolean)
RETURNS SETOF record LANGUAGE plpgsql STABLE SECURITY DEFINER SET search_path = pg_catalog, pg_temp
SET enable_seqscan = off SET enable_bitmapscan = off SET jit = off AS $$
DECLARE
    last     text[]      := CASE WHEN split_part(bookmark, ' ', 1) = triune.server_tag()::text THEN string_to_array(bookmark, ' ', '-') END;
    previous pg_snapshot := last[2];
    current  pg_snapshot := coalesce(last[3]::pg_snapshot, pg_current_snapshot());
    last_txn bigint      := coalesce(last[4]::bigint, triune.first_txn_of(pg_snapshot_xmin(previous)) - 1, -9223372036854775807);
    last_n   bigint      := coalesce(last[5]::bigint, 0);
    keys     bytea[];
    calls    integer := 0;
    bytes    bigint := 0;
BEGIN
    bookmark := NULL;
    has_more := NOT triune.check_session();
    FOR last_txn, last_n, db, keys IN
        SELECT c.txn, c.n, c.db, CASE
            WHEN c.txn > 0 AND pg_visible_in_snapshot((c.txn >> 20)::text::xid8, previous) THEN '{}'
            WHEN c.invalidates THEN ARRAY[c.args[2]]
            ELSE ARRAY[convert_to(c.change[8], 'UTF8'), convert_to(nullif(c.change[9], c.change[8]), 'UTF8')] END
        FROM triune.calls AS c WHERE (c.txn, c.n) > (last_txn, last_n) ORDER BY c.txn, c.n
    LOOP
        FOREACH key IN ARRAY array_remove(keys, NULL) LOOP
            bytes := bytes + length(key);
            RETURN NEXT;
        END LOOP;
        calls := calls + 1;
        has_more := calls = 1000 OR bytes > 250000;
        EXIT WHEN has_more;
    END LOOP;
    key := NULL;
    bookmark := CASE WHEN has_more THEN concat_ws(' ', triune.server_tag(), coalesce(previous::text, '-'), current, last_txn, last_n)
                     ELSE concat_ws(' ', triune.server_tag(), current) END;
    RETURN NEXT;
END $$;

-- Queues the rejected transactions again, before all that wait. Returns their number.
CREATE OR REPLACE FUNCTION triune.retry() RETURNS bigint
LANGUAGE plpgsql SECURITY DEFINER SET search_path = pg_catalog, pg_temp SET lock_timeout = '5s' AS $$
DECLARE
    state  triune.state := triune.lock_state();
    lowest bigint := least((SELECT min(seq) FROM triune.commits), 0);
    queued bigint;
BEGIN
    -- They get new ids, because Triune remembers the old ones as done. A notice has no call, and stays.
    WITH taken AS (
        DELETE FROM triune.rejected WHERE num_nonnulls(args, change) > 0 RETURNING *
    ), placed AS (
        SELECT txn, min(committed_at) AS committed_at, row_number() OVER (ORDER BY min(rejected_at) DESC, txn DESC) AS place
        FROM taken WHERE NOT is_superseded GROUP BY txn
    ), calls AS (
        INSERT INTO triune.calls (txn, n, subject, db, draws_seq, invalidates, args, change)
        SELECT -triune.current_txn() - place, n, subject, db, false, invalidates, args, change
        FROM taken JOIN placed USING (txn) WHERE NOT is_superseded
    )
    INSERT INTO triune.commits (txn, seq, committed_at, is_ordered)
    SELECT -triune.current_txn() - place, lowest - place, committed_at, true FROM placed;
    GET DIAGNOSTICS queued = ROW_COUNT;
    UPDATE triune.state SET generation = generation + 1;
    RETURN queued;
END $$;

-- Vacuum needs an exclusive lock to shrink a file, which would disturb queries on standbys every minute. So it may do
-- that only while a table is larger than usual. It never shrinks an index, so those are built again afterwards.
CREATE OR REPLACE FUNCTION triune.return_space(relation regclass, usual_bytes bigint) RETURNS void LANGUAGE plpgsql AS $$
DECLARE
    bytes    bigint  := pg_table_size(relation);
    is_large boolean := bytes > usual_bytes + 8388608;
BEGIN
    IF is_large = (SELECT 'vacuum_truncate=false' = ANY (reloptions) FROM pg_class WHERE oid = relation) THEN
        EXECUTE format('ALTER TABLE %s SET (vacuum_truncate = %s, toast.vacuum_truncate = %2$s)', relation, is_large::text);
    ELSIF bytes < 8388608 AND pg_indexes_size(relation) > 2 * bytes + 2097152 THEN
        EXECUTE format('REINDEX TABLE %s', relation);
    END IF;
EXCEPTION WHEN lock_not_available THEN
    NULL;
END $$;

-- Deletes the oldest part of the history beyond the limits, and returns whether there is more of it.
CREATE OR REPLACE FUNCTION triune.maintain(keep_ms bigint, keep_bytes bigint) RETURNS boolean
LANGUAGE plpgsql SECURITY DEFINER SET search_path = pg_catalog, pg_temp SET lock_timeout = '20ms'
SET enable_seqscan = off SET jit = off AS $$
DECLARE
    state   triune.state;
    oldest  record;
    first   bigint;
    expired tid[] := '{}';
    is_full boolean := false;
BEGIN
    SELECT * INTO state FROM triune.state WHERE triune.check_session() ORDER BY batch DESC LIMIT 1;
    FOR oldest IN SELECT ctid, logged, logged_bytes, applied_at FROM triune.applied ORDER BY logged, settled LOOP
        -- What a restored cluster still has to get stays.
        EXIT WHEN oldest.logged > state.delivered OR state.logged_bytes - oldest.logged_bytes < keep_bytes
            AND extract(epoch FROM now() - oldest.applied_at) * 1000 < keep_ms;
        expired := array_append(expired, oldest.ctid);
        first := coalesce(first, oldest.logged_bytes);
        is_full := cardinality(expired) = 5000 OR oldest.logged_bytes - first > 33554432;
        EXIT WHEN is_full;
    END LOOP;
    IF cardinality(expired) > 0 THEN
        DELETE FROM triune.applied WHERE ctid = ANY (expired);
    END IF;
    -- One table a call, and last: the locks are held until the commit.
    CASE mod(extract(second FROM now())::integer, 3)
        WHEN 0 THEN PERFORM triune.return_space('triune.calls', 0);
        WHEN 1 THEN PERFORM triune.return_space('triune.commits', 0);
        ELSE PERFORM triune.return_space('triune.applied', 2 * coalesce(state.logged_bytes - oldest.logged_bytes, 0));
    END CASE;
    RETURN is_full;
END $$;

-- Lets the owner of each tracked table do a piece of its work, and returns whether any has more. This runs as the
-- source's role and not as the schema's owner, because the functions that it calls belong to others.
CREATE OR REPLACE FUNCTION triune.backfill(checks_all boolean) RETURNS boolean
LANGUAGE plpgsql SET search_path = pg_catalog, pg_temp AS $$
DECLARE
    worker   record;
    has_more boolean := NOT triune.check_session();
BEGIN
    FOR worker IN
        SELECT p.oid, p.xmin::text AS version, p.proname FROM triune.tracked AS t
        JOIN pg_proc AS p ON p.proname = t.id || '_work' AND p.pronamespace = 'triune_tracks'::regnamespace
        WHERE (checks_all OR t.backfill = 'running' AND t.failure IS NULL) AND p.prosecdef AND p.pronargs = 0
        ORDER BY random()
    LOOP
        BEGIN
            EXECUTE format('SELECT triune_tracks.%I()', worker.proname) INTO has_more;
            -- Neither a function that its owner has changed meanwhile, nor a cursor that runs at the commit, may get the
            -- rights of this role.
            IF NOT EXISTS (SELECT FROM pg_proc WHERE oid = worker.oid AND xmin::text = worker.version)
                OR EXISTS (SELECT FROM pg_cursors WHERE is_holdable) THEN
                RAISE 'it has changed while it ran';
            END IF;
        EXCEPTION WHEN OTHERS THEN
            RAISE WARNING 'triune: the worker % has failed: %', worker.proname, SQLERRM;
            has_more := false;
        END;
        -- The rows of a chunk stay locked until the commit, so no other work may follow it.
        EXIT WHEN has_more;
    END LOOP;
    RETURN has_more;
END $$;

CREATE OR REPLACE FUNCTION triune.backlog(
    OUT transactions bigint, OUT oldest_ms bigint, OUT rejected bigint, OUT tracking_failure text
) LANGUAGE sql STABLE SECURITY DEFINER SET search_path = pg_catalog, pg_temp SET enable_seqscan = off SET jit = off AS $$
    -- The history counts calls, not transactions.
    SELECT count(*) + coalesce((SELECT logged - delivered FROM triune.state ORDER BY batch DESC LIMIT 1), 0),
           greatest(extract(epoch FROM clock_timestamp() - min(committed_at)) * 1000, 0)::bigint,
           (SELECT count(DISTINCT txn) FROM triune.rejected),
           (SELECT min(relation || ': ' || failure) FROM triune.tracked)
    FROM (SELECT committed_at FROM triune.commits ORDER BY seq) AS waiting
$$;

-- Rights ------------------------------------------------------------------------------------------------------------

-- Closes the functions that run as the schema's owner. The others run as their caller, and so give no right.
CREATE OR REPLACE FUNCTION triune.revoke_from_public() RETURNS void LANGUAGE plpgsql AS $$
DECLARE
    unguarded regprocedure;
BEGIN
    FOR unguarded IN
        SELECT oid FROM pg_catalog.pg_proc
        WHERE pronamespace = 'triune'::regnamespace AND prosecdef AND has_function_privilege('public', oid, 'EXECUTE')
    LOOP
        EXECUTE format('REVOKE ALL ON FUNCTION %s FROM PUBLIC', unguarded);
    END LOOP;
END $$;

-- Gives a role rights: publish, invalidate, redis (every command that writes), scripts (Lua), keys (put and delete),
-- track (its own tables), or source (what Triune itself needs).
CREATE OR REPLACE FUNCTION triune.allow(grantee regrole, VARIADIC rights text[])
RETURNS boolean LANGUAGE plpgsql SET search_path = pg_catalog, pg_temp AS $$
DECLARE
    kind    text;
    objects text[];
    object  text;
BEGIN
    IF NOT pg_has_role((SELECT nspowner FROM pg_namespace WHERE nspname = 'triune'), 'USAGE') THEN
        RAISE insufficient_privilege USING MESSAGE = 'triune: only the owner of the schema triune can give rights';
    END IF;
    -- After a restore without privileges, only the lack of USAGE keeps other roles out.
    PERFORM triune.revoke_from_public();
    EXECUTE format('GRANT USAGE ON SCHEMA triune TO %s', grantee);
    FOREACH kind IN ARRAY rights LOOP
        objects := CASE kind
            WHEN 'publish' THEN ARRAY['EXECUTE ON FUNCTION triune.append_record']
            WHEN 'invalidate' THEN ARRAY['EXECUTE ON FUNCTION triune.append_invalidation']
            WHEN 'redis' THEN ARRAY['EXECUTE ON FUNCTION triune.append_command, triune.append_invalidation']
            WHEN 'scripts' THEN ARRAY['EXECUTE ON FUNCTION triune.append_script']
            WHEN 'keys' THEN ARRAY['EXECUTE ON FUNCTION triune.append_key']
            WHEN 'track' THEN ARRAY[
                'USAGE, CREATE ON SCHEMA triune_tracks', 'INSERT ON triune.changes', 'SELECT ON triune.tracked',
                'SELECT, INSERT, UPDATE, DELETE ON triune.own_backfills']
            WHEN 'source' THEN ARRAY[
                'USAGE ON SCHEMA triune_tracks', 'SELECT ON triune.tracked',
                'EXECUTE ON FUNCTION triune.read, triune.prepare, triune.order_changes, triune.settle, triune.knock, '
                'triune.invalidations, triune.retry, triune.maintain, triune.backlog']
        END;
        IF objects IS NULL THEN
            RETURN triune.refuse(format(
                '%L is not a right: use publish, invalidate, redis, scripts, keys, track or source', kind));
        END IF;
        FOREACH object IN ARRAY objects LOOP
            EXECUTE format('GRANT %s TO %s', object, grantee);
        END LOOP;
    END LOOP;
    RETURN true;
END $$;

-- In a new schema, this also takes back what default privileges have given to other roles.
DO $$
DECLARE
    given record;
BEGIN
    PERFORM triune.revoke_from_public();
    FOR given IN
        SELECT DISTINCT object, CASE grantee WHEN 0 THEN 'PUBLIC' ELSE grantee::regrole::text END AS role FROM (
            SELECT 'FUNCTION ' || oid::regprocedure, proowner, proacl FROM pg_catalog.pg_proc
            WHERE pronamespace = 'triune'::regnamespace AND prosecdef
            UNION ALL
            SELECT 'TABLE ' || oid::regclass, relowner, relacl FROM pg_catalog.pg_class WHERE relnamespace = 'triune'::regnamespace
            UNION ALL
            SELECT 'SCHEMA ' || nspname, nspowner, nspacl FROM pg_catalog.pg_namespace WHERE nspname IN ('triune', 'triune_tracks')
        ) AS objects (object, owner, acl), aclexplode(acl)
        WHERE grantee <> owner AND current_setting('triune.is_new', true) = 'yes'
    LOOP
        EXECUTE format('REVOKE ALL ON %s FROM %s', given.object, given.role);
    END LOOP;
    PERFORM set_config('triune.is_new', '', false);
END $$;

-- From version 1 ----------------------------------------------------------------------------------------------------

DO $$
DECLARE
    old record;
BEGIN
    IF to_regnamespace('triune_1') IS NULL THEN
        RETURN;
    END IF;
    -- The two halves of a uuid become the id and the last `n`.
    ALTER TABLE triune_1.commits ADD high bigint, ADD low bigint;
    UPDATE triune_1.commits SET high = ('x' || left(encode(uuid_send(txn), 'hex'), 16))::bit(64)::bigint,
                                low = ('x' || right(encode(uuid_send(txn), 'hex'), 16))::bit(64)::bigint;
    INSERT INTO triune.calls (txn, n, db, draws_seq, invalidates, args)
    SELECT high, low - max(n) OVER (PARTITION BY txn) + n, db, false, invalidates, args
    FROM triune_1.calls JOIN triune_1.commits USING (txn);
    INSERT INTO triune.commits (txn, seq, committed_at)
    SELECT high, seq - max(seq) OVER () - 1, committed_at FROM triune_1.commits;
    INSERT INTO triune.state (cluster, batch, clusters)
    SELECT cluster, batch, array_remove(ARRAY[cluster], NULL) FROM triune_1.state;
    INSERT INTO triune.rejected (txn, n, db, args, reason, committed_at, rejected_at)
    SELECT uuid_hash_extended(txn, 0), n, db, args, reason, committed_at, rejected_at FROM triune_1.rejected;

    FOR old IN
        SELECT grantee::regrole, proname FROM pg_catalog.pg_proc, aclexplode(proacl)
        WHERE pronamespace = 'triune_1'::regnamespace AND proname IN ('track', 'read') AND grantee NOT IN (0, proowner)
    LOOP
        PERFORM triune.allow(old.grantee, VARIADIC CASE old.proname
            WHEN 'read' THEN '{source}' ELSE '{publish, redis, keys, track}'::text[] END);
    END LOOP;
    FOR old IN
        SELECT tgrelid, tgname, ARRAY(
            SELECT nullif(convert_from(decode(arg, 'escape'), getdatabaseencoding()), '')
            FROM unnest(string_to_array(encode(tgargs, 'escape'), E'\\000')) AS arg) AS args
        FROM pg_catalog.pg_trigger WHERE tgfoid = 'triune_1.track_row'::regproc AND tgparentid = 0
    LOOP
        PERFORM triune.track(old.tgrelid, topic => old.args[1], key => array_to_string(old.args[2]::text[], ''),
            invalidate => array_to_string(old.args[3]::text[], ''), database => old.args[4]::integer, backfill => false,
            name => CASE old.tgname WHEN 'triune_track' THEN 'default' ELSE left(old.tgname, 40) END);
    END LOOP;
    DROP SCHEMA triune_1 CASCADE;
END $$;

-- +goose StatementEnd
