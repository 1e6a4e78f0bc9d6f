-- Triune as the outbox of a PostgreSQL database, version 13 or later.
--
-- What a transaction names with triune.publish, triune.redis, triune.put and triune.delete takes effect in Triune
-- exactly once, together, and only if the transaction commits. This script needs no extension and no superuser, and
-- can be run again. Run it in one transaction, as with `psql --single-transaction`. Then:
--
--     SELECT triune.grant_calls('the_role_of_your_application');
--     SELECT triune.grant_source('the_role_in_the_url_of_triune');

CREATE SCHEMA IF NOT EXISTS triune;

-- Tables ------------------------------------------------------------------------------------------------------------
-- Rows live for milliseconds, so vacuum must not take the exclusive lock that shrinking a file needs.

-- The commands that wait for Triune. `txn` is random, because a promoted standby can issue an xid or a seq again.
CREATE TABLE IF NOT EXISTS triune.calls (
    txn         uuid     NOT NULL,
    n           integer  NOT NULL,
    bytes       integer  NOT NULL,
    db          smallint NOT NULL,
    invalidates boolean  NOT NULL,
    args        bytea[]  NOT NULL,
    PRIMARY KEY (txn, n)
) WITH (vacuum_truncate = false);

-- Their transactions, in commit order.
CREATE TABLE IF NOT EXISTS triune.commits (
    seq          bigint      GENERATED ALWAYS AS IDENTITY PRIMARY KEY,
    xid          xid8        NOT NULL DEFAULT pg_catalog.pg_current_xact_id(),
    committed_at timestamptz NOT NULL DEFAULT pg_catalog.clock_timestamp(),
    txn          uuid        NOT NULL UNIQUE
) WITH (vacuum_truncate = false);

-- One row: the cluster that reads this database, its last batch that was deleted here, and the highest deleted seq.
-- The index on `batch` finds the newest version of the row at once, however many an old snapshot keeps.
CREATE TABLE IF NOT EXISTS triune.state (
    cluster text,
    batch   bigint PRIMARY KEY,
    seq     bigint NOT NULL DEFAULT 0
) WITH (vacuum_truncate = false);
INSERT INTO triune.state (batch) SELECT 0 WHERE NOT EXISTS (SELECT FROM triune.state);

-- The calls of transactions that Triune can never apply. Delete them when you have dealt with them.
CREATE TABLE IF NOT EXISTS triune.rejected (
    txn          uuid        NOT NULL,
    n            integer     NOT NULL,
    db           smallint    NOT NULL,
    args         bytea[]     NOT NULL,
    reason       text        NOT NULL,
    committed_at timestamptz NOT NULL,
    rejected_at  timestamptz NOT NULL DEFAULT pg_catalog.now(),
    PRIMARY KEY (txn, n)
);

-- Recording a call --------------------------------------------------------------------------------------------------
-- Only the SECURITY DEFINER functions further down call these, so they run with their rights and search path.

CREATE OR REPLACE FUNCTION triune.refuse(message text) RETURNS void LANGUAGE plpgsql AS $$
BEGIN
    RAISE invalid_parameter_value USING MESSAGE = 'triune: ' || message;
END $$;

CREATE OR REPLACE FUNCTION triune.append(database integer, args bytea[], invalidates boolean DEFAULT false)
RETURNS void LANGUAGE plpgsql AS $$
DECLARE
    -- The id, calls and bytes of the current part. ROLLBACK TO SAVEPOINT restores the setting together with the rows.
    part  text[]  := string_to_array(current_setting('triune.part', true), ' ');
    txn   uuid    := part[1];
    n     integer := part[2]::integer + 1;
    bytes integer := octet_length(array_send(args));
    total integer := part[3]::integer + bytes;
BEGIN
    IF (database BETWEEN 0 AND 15) IS NOT TRUE THEN
        PERFORM triune.refuse(format('the database must be from 0 to 15, not %s', coalesce(database::text, 'NULL')));
    ELSIF array_position(args, NULL) IS NOT NULL THEN
        PERFORM triune.refuse(format('an argument of %s is NULL', encode(args[1], 'escape')));
    ELSIF bytes > 1000000 THEN
        PERFORM triune.refuse(format('the call has %s bytes, and the limit is 1000000', bytes));
    END IF;
    -- A part must fit into one entry of Triune's log.
    IF txn IS NULL OR n > 1000 OR total > 1048576 THEN
        txn := gen_random_uuid();
        n := 1;
        total := bytes;
    END IF;
    INSERT INTO triune.calls VALUES (txn, n, bytes, database, invalidates, args);
    PERFORM set_config('triune.part', concat_ws(' ', txn, n, total), true);
END $$;

-- Otherwise a crash or a failover could undo a commit that Triune has seen.
CREATE OR REPLACE FUNCTION triune.commit_synchronously() RETURNS void LANGUAGE plpgsql AS $$
BEGIN
    IF current_setting('synchronous_commit') IN ('off', 'local') THEN
        PERFORM set_config('synchronous_commit', 'on', true);
    END IF;
END $$;

-- Runs at commit, when the transaction holds all its row locks. So of two transactions that lock a common row, the one
-- that commits first has the lower seq, in whatever order they made their calls.
CREATE OR REPLACE FUNCTION triune.draw_seq() RETURNS trigger
LANGUAGE plpgsql SECURITY DEFINER SET search_path = pg_catalog, pg_temp AS $$
BEGIN
    INSERT INTO triune.commits (txn) VALUES (NEW.txn);
    PERFORM triune.commit_synchronously();
    RETURN NULL;
END $$;

-- These statements lock their tables. In a later run they could deadlock with the application's commits.
DO $$
BEGIN
    IF NOT EXISTS (SELECT FROM pg_catalog.pg_trigger WHERE tgrelid = 'triune.calls'::regclass AND tgname = 'draw_seq') THEN
        CREATE CONSTRAINT TRIGGER draw_seq AFTER INSERT ON triune.calls DEFERRABLE INITIALLY DEFERRED
            FOR EACH ROW WHEN (NEW.n = 1) EXECUTE FUNCTION triune.draw_seq();
        -- Also under session_replication_role = replica, which bulk loaders set.
        ALTER TABLE triune.calls ENABLE ALWAYS TRIGGER draw_seq;
        CREATE INDEX commits_xid ON triune.commits (xid);
    END IF;
END $$;

CREATE OR REPLACE FUNCTION triune.checked_topic(topic text) RETURNS bytea LANGUAGE plpgsql AS $$
BEGIN
    IF (topic COLLATE "C" ~ '^[A-Za-z0-9._-]+$' AND length(topic) <= 249 AND topic NOT IN ('.', '..')) IS NOT TRUE THEN
        PERFORM triune.refuse(format(
            '%L is not a topic name: use 1 to 249 ASCII letters, digits, ".", "_" or "-"', left(topic, 250)));
    END IF;
    RETURN convert_to(topic, 'UTF8');
END $$;

CREATE OR REPLACE FUNCTION triune.checked_key(key bytea) RETURNS bytea LANGUAGE plpgsql AS $$
BEGIN
    IF coalesce(key, '') = '' THEN
        PERFORM triune.refuse('the key is empty or NULL');
    ELSIF substr(key, 1, 8) = '.triune/' THEN
        PERFORM triune.refuse('keys that begin with ".triune/" are reserved; use triune.redis or triune.publish');
    END IF;
    RETURN key;
END $$;

-- What applications call --------------------------------------------------------------------------------------------

CREATE OR REPLACE FUNCTION triune.publish(
    topic text, key bytea, value bytea, headers jsonb DEFAULT NULL, partition integer DEFAULT NULL
) RETURNS void LANGUAGE plpgsql SECURITY DEFINER SET search_path = pg_catalog, pg_temp AS $$
DECLARE
    args   bytea[] := ARRAY['MQ.PRODUCE', triune.checked_topic(topic), coalesce(key, ''), coalesce(value, '')];
    header record;
BEGIN
    IF partition < 0 THEN
        PERFORM triune.refuse(format('the partition must be 0 or more, not %s', partition));
    ELSIF partition IS NOT NULL THEN
        args := args || ARRAY['PARTITION', convert_to(partition::text, 'UTF8')];
    END IF;
    IF key IS NULL THEN
        args := args || 'NOKEY'::bytea;
    END IF;
    IF value IS NULL THEN
        args := args || 'NOVALUE'::bytea;
    END IF;
    IF jsonb_typeof(headers) <> 'object' THEN
        PERFORM triune.refuse('the headers must be a JSON object, such as {"type": "OrderPaid"}');
    ELSIF headers IS NOT NULL THEN
        FOR header IN SELECT * FROM jsonb_each_text(headers) LOOP
            IF header.value IS NULL THEN
                PERFORM triune.refuse(format('the header %L is null; leave it out', header.key));
            END IF;
            args := args || ARRAY['HEADER', convert_to(header.key, 'UTF8'), convert_to(header.value, 'UTF8')];
        END LOOP;
    END IF;
    PERFORM triune.append(0, args);
END $$;

CREATE OR REPLACE FUNCTION triune.redis(database integer, VARIADIC command bytea[])
RETURNS void LANGUAGE plpgsql SECURITY DEFINER SET search_path = pg_catalog, pg_temp AS $$
DECLARE
    -- The commands that write, each with its number of arguments including the name. -n means at least n.
    arities constant jsonb := '{
        "append":3, "bitfield":-2, "bitop":-4, "blmove":6, "blmpop":-5, "blpop":-3, "brpop":-3, "brpoplpush":4,
        "bzmpop":-5, "bzpopmax":-3, "bzpopmin":-3, "copy":-3, "decr":2, "decrby":3, "del":-2, "delex":-2, "delifeq":3,
        "expire":-3, "expireat":-3, "fill.cancel":3, "fill.set":-4, "flushall":-1, "flushdb":-1, "geoadd":-5,
        "georadius":-6, "georadiusbymember":-5, "geosearchstore":-8, "getdel":2, "getex":-2, "getset":3, "hdel":-3,
        "hexpire":-6, "hexpireat":-6, "hgetdel":-5, "hgetex":-5, "hincrby":4, "hincrbyfloat":4, "hmset":-4,
        "hpersist":-5, "hpexpire":-6, "hpexpireat":-6, "hset":-4, "hsetex":-6, "hsetnx":4, "incr":2, "incrby":3,
        "incrbyfloat":3, "linsert":5, "lmove":5, "lmpop":-4, "lpop":-2, "lpush":-3, "lpushx":-3, "lrem":4, "lset":4,
        "ltrim":4, "move":3, "mset":-3, "msetex":-4, "msetnx":-3, "persist":2, "pexpire":-3, "pexpireat":-3, "pfadd":-2,
        "pfmerge":-2, "psetex":4, "rename":3, "renamenx":3, "restore":-4, "rpop":-2, "rpoplpush":3, "rpush":-3,
        "rpushx":-3, "sadd":-3, "sdiffstore":-3, "set":-3, "setbit":4, "setex":4, "setnx":3, "setrange":4,
        "sinterstore":-3, "smove":4, "sort":-2, "spop":-2, "srem":-3, "sunionstore":-3, "swapdb":3, "unlink":-2,
        "xack":-4, "xackdel":-6, "xadd":-5, "xautoclaim":-6, "xclaim":-6, "xdel":-3, "xdelex":-5, "xgroup|create":-5,
        "xgroup|createconsumer":5, "xgroup|delconsumer":5, "xgroup|destroy":4, "xgroup|setid":-5, "xreadgroup":-7,
        "xsetid":-3, "xtrim":-4, "zadd":-4, "zdiffstore":-4, "zincrby":4, "zinterstore":-4, "zmpop":-4, "zpopmax":-2,
        "zpopmin":-2, "zrangestore":-5, "zrem":-3, "zremrangebylex":4, "zremrangebyrank":4, "zremrangebyscore":4,
        "zunionstore":-4
    }';
    name  text := lower(encode(command[1], 'escape') COLLATE "C");
    arity integer;
BEGIN
    IF (array_ndims(command) = 1 AND array_lower(command, 1) = 1) IS NOT TRUE THEN
        PERFORM triune.refuse('the command must be a list that begins with its name');
    END IF;
    IF name = 'xgroup' THEN
        arity := arities -> ('xgroup|' || lower(encode(command[2], 'escape') COLLATE "C"));
    ELSIF strpos(name, '|') = 0 THEN
        arity := arities -> name;
    END IF;
    IF arity IS NULL THEN
        PERFORM triune.refuse(format('%L is not a Redis command that writes data', left(name, 100)));
    ELSIF cardinality(command) < abs(arity) OR arity > 0 AND cardinality(command) > arity
        OR name IN ('mset', 'msetnx') AND cardinality(command) % 2 = 0 THEN
        PERFORM triune.refuse(format('wrong number of arguments for %L', name));
    END IF;
    PERFORM triune.append(database, command);
END $$;

-- A DEL that is applied even if the rest of its transaction is rejected.
CREATE OR REPLACE FUNCTION triune.invalidate(database integer, key text)
RETURNS void LANGUAGE plpgsql SECURITY DEFINER SET search_path = pg_catalog, pg_temp AS $$
BEGIN
    PERFORM triune.append(database, ARRAY['DEL', convert_to(key, 'UTF8')], true);
END $$;

CREATE OR REPLACE FUNCTION triune.put(key bytea, value bytea)
RETURNS void LANGUAGE plpgsql SECURITY DEFINER SET search_path = pg_catalog, pg_temp AS $$
BEGIN
    PERFORM triune.append(0, ARRAY['KV.PUT', triune.checked_key(key), value]);
END $$;

CREATE OR REPLACE FUNCTION triune.delete(key bytea)
RETURNS void LANGUAGE plpgsql SECURITY DEFINER SET search_path = pg_catalog, pg_temp AS $$
BEGIN
    PERFORM triune.append(0, ARRAY['KV.DEL', triune.checked_key(key)]);
END $$;

-- The same for text, which is sent as UTF-8.

CREATE OR REPLACE FUNCTION triune.publish(
    topic text, key text, value bytea, headers jsonb DEFAULT NULL, partition integer DEFAULT NULL
) RETURNS void LANGUAGE plpgsql SECURITY DEFINER SET search_path = pg_catalog, pg_temp AS $$
BEGIN
    PERFORM triune.publish(topic, convert_to(key, 'UTF8'), value, headers, partition);
END $$;

CREATE OR REPLACE FUNCTION triune.publish(
    topic text, key text, value text, headers jsonb DEFAULT NULL, partition integer DEFAULT NULL
) RETURNS void LANGUAGE plpgsql SECURITY DEFINER SET search_path = pg_catalog, pg_temp AS $$
BEGIN
    PERFORM triune.publish(topic, convert_to(key, 'UTF8'), convert_to(value, 'UTF8'), headers, partition);
END $$;

CREATE OR REPLACE FUNCTION triune.publish(
    topic text, key text, value jsonb, headers jsonb DEFAULT NULL, partition integer DEFAULT NULL
) RETURNS void LANGUAGE plpgsql SECURITY DEFINER SET search_path = pg_catalog, pg_temp AS $$
BEGIN
    PERFORM triune.publish(topic, key, value::text, headers, partition);
END $$;

CREATE OR REPLACE FUNCTION triune.redis(database integer, VARIADIC command text[])
RETURNS void LANGUAGE plpgsql SECURITY DEFINER SET search_path = pg_catalog, pg_temp AS $$
BEGIN
    PERFORM triune.redis(database, VARIADIC ARRAY(SELECT convert_to(arg, 'UTF8') FROM unnest(command) AS arg));
END $$;

CREATE OR REPLACE FUNCTION triune.put(key text, value bytea)
RETURNS void LANGUAGE plpgsql SECURITY DEFINER SET search_path = pg_catalog, pg_temp AS $$
BEGIN
    PERFORM triune.put(convert_to(key, 'UTF8'), value);
END $$;

CREATE OR REPLACE FUNCTION triune.put(key text, value text)
RETURNS void LANGUAGE plpgsql SECURITY DEFINER SET search_path = pg_catalog, pg_temp AS $$
BEGIN
    PERFORM triune.put(convert_to(key, 'UTF8'), convert_to(value, 'UTF8'));
END $$;

CREATE OR REPLACE FUNCTION triune.delete(key text)
RETURNS void LANGUAGE plpgsql SECURITY DEFINER SET search_path = pg_catalog, pg_temp AS $$
BEGIN
    PERFORM triune.delete(convert_to(key, 'UTF8'));
END $$;

-- Tracking a table --------------------------------------------------------------------------------------------------
-- These run as the caller. Converting a row to JSON can run casts that the table's owner wrote, and those must not get
-- the rights of this schema's owner.

-- Splits 'order:{id}' into text and {column} pieces. {{ and }} stand for braces.
CREATE OR REPLACE FUNCTION triune.parse_template(relation regclass, template text)
RETURNS text[] LANGUAGE plpgsql STRICT SET search_path = pg_catalog, pg_temp AS $$
DECLARE
    pieces text[] := ARRAY(SELECT (regexp_matches(template, '\{\{|\}\}|\{[^{}]+\}|[^{}]+|.', 'g'))[1]);
    piece  text;
BEGIN
    FOREACH piece IN ARRAY pieces LOOP
        IF piece IN ('{', '}') OR piece LIKE '{%}' AND NOT EXISTS (
            SELECT FROM pg_attribute WHERE attrelid = relation AND attnum > 0 AND attname = btrim(piece, '{}')
        ) THEN
            RAISE invalid_parameter_value USING
                MESSAGE = format('triune: %s in %L is not a column of %s', piece, template, relation),
                HINT = 'Write {{ and }} for braces.';
        END IF;
    END LOOP;
    RETURN pieces;
END $$;

-- Returns NULL if there is no row, or if one of the columns is NULL.
CREATE OR REPLACE FUNCTION triune.fill_template(pieces text[], fields jsonb) RETURNS text LANGUAGE plpgsql STRICT AS $$
DECLARE
    filled text := '';
    piece  text;
BEGIN
    FOREACH piece IN ARRAY pieces LOOP
        IF piece NOT LIKE '{%}' THEN
            filled := filled || CASE piece WHEN '{{' THEN '{' WHEN '}}' THEN '}' ELSE piece END;
        ELSIF fields ? btrim(piece, '{}') THEN
            filled := filled || (fields ->> btrim(piece, '{}'));
        ELSE
            RAISE undefined_column USING
                MESSAGE = format('triune: the tracked column %s no longer exists; call triune.track again', piece);
        END IF;
    END LOOP;
    RETURN filled;
END $$;

-- The time zone is fixed so that every session makes the same key of a row.
CREATE OR REPLACE FUNCTION triune.track_row() RETURNS trigger
LANGUAGE plpgsql SET search_path = pg_catalog, pg_temp SET timezone = 'UTC' AS $$
DECLARE
    topic    text    := nullif(TG_ARGV[0], '');
    key      text[]  := nullif(TG_ARGV[1], '');
    cached   text[]  := nullif(TG_ARGV[2], '');
    database integer := nullif(TG_ARGV[3], '');
    old_row  jsonb   := CASE WHEN TG_OP <> 'INSERT' THEN to_jsonb(OLD) END;
    new_row  jsonb   := CASE WHEN TG_OP <> 'DELETE' THEN to_jsonb(NEW) END;
    old_key  text    := triune.fill_template(cached, old_row);
    new_key  text    := triune.fill_template(cached, new_row);
BEGIN
    IF old_key IS NOT NULL THEN
        PERFORM triune.invalidate(database, old_key);
    END IF;
    -- Also for an insert: the cache may hold that the row does not exist.
    IF new_key IS NOT NULL AND new_key IS DISTINCT FROM old_key THEN
        PERFORM triune.invalidate(database, new_key);
    END IF;
    IF topic IS NULL THEN
        RETURN NULL;
    END IF;
    old_key := triune.fill_template(key, old_row);
    new_key := triune.fill_template(key, new_row);
    -- Also when an update changes the key, or a compacted topic would keep the old one.
    IF TG_OP = 'DELETE' OR old_key IS NOT NULL AND old_key IS DISTINCT FROM new_key THEN
        PERFORM triune.publish(topic, old_key, NULL::text, '{"op": "delete"}');
    END IF;
    IF TG_OP <> 'DELETE' THEN
        PERFORM triune.publish(topic, new_key, new_row::text, jsonb_build_object('op', lower(TG_OP COLLATE "C")));
    END IF;
    RETURN NULL;
END $$;

CREATE OR REPLACE FUNCTION triune.track(
    relation regclass, topic text DEFAULT NULL, invalidate text DEFAULT NULL, database integer DEFAULT NULL,
    key text DEFAULT NULL, name text DEFAULT 'triune_track'
) RETURNS void LANGUAGE plpgsql SET search_path = pg_catalog, pg_temp AS $$
BEGIN
    IF topic IS NULL AND (invalidate IS NULL OR key IS NOT NULL) THEN
        PERFORM triune.refuse('give a topic, keys to invalidate, or both; "key" needs a topic');
    ELSIF (invalidate IS NULL) <> (database IS NULL) OR database NOT BETWEEN 0 AND 15 THEN
        PERFORM triune.refuse('give "invalidate" together with a database from 0 to 15');
    END IF;
    IF topic IS NOT NULL THEN
        PERFORM triune.checked_topic(topic);
        key := coalesce(key, (
            SELECT string_agg('{' || attname || '}', ':' ORDER BY array_position(conkey, attnum))
            FROM pg_constraint JOIN pg_attribute ON attrelid = conrelid AND attnum = ANY (conkey)
            WHERE conrelid = relation AND contype = 'p'));
        IF key IS NULL THEN
            PERFORM triune.refuse(format('%s has no primary key; name the key of its records, as in key => ''{id}''', relation));
        END IF;
    END IF;
    IF EXISTS (SELECT FROM pg_trigger WHERE tgrelid = relation AND tgname = name AND tgfoid = 'triune.track_row'::regproc) THEN
        EXECUTE format('DROP TRIGGER %I ON %s', name, relation);
    END IF;
    EXECUTE format(
        'CREATE TRIGGER %I AFTER INSERT OR UPDATE OR DELETE ON %s FOR EACH ROW EXECUTE FUNCTION triune.track_row(%L, %L, %L, %L)',
        name, relation, concat(topic), concat(triune.parse_template(relation, key)),
        concat(triune.parse_template(relation, invalidate)), concat(database));
END $$;

-- What Triune calls -------------------------------------------------------------------------------------------------
-- The tables are empty most of the time, and a plan made then would read them whole for each row of a backlog. So these
-- functions allow only index scans.

-- Returns the calls of the oldest transactions in order, and then one row with the state. It is STABLE, so all of that
-- comes from one snapshot.
--
-- A later seq can become visible before an earlier one, so a reader cannot continue after the last seq that it saw.
-- But starting at the lowest seq passes every deleted row that an old snapshot keeps. The hint of the previous call
-- avoids both: each waiting transaction either has at least the hint's seq, or had not finished in the hint's snapshot.
CREATE OR REPLACE FUNCTION triune.read(transactions_max bigint, bytes_max bigint, last_hint text)
RETURNS TABLE (
    id bytea, commit_seq bigint, db smallint, invalidates boolean, args bytea[],
    cluster text, batch bigint, more_until bigint, hint text
) LANGUAGE plpgsql STABLE SECURITY DEFINER SET search_path = pg_catalog, pg_temp
SET enable_seqscan = off SET enable_bitmapscan = off SET jit = off SET plan_cache_mode = force_generic_plan AS $$
DECLARE
    -- Another server, or a restored table, has other xids.
    origin   text     := concat(extract(epoch FROM pg_postmaster_start_time()), '/', pg_relation_filenode('triune.commits'));
    last     text[]   := string_to_array(last_hint, ' ');
    from_seq bigint   := 0;
    seen     pg_snapshot;
    state    triune.state;
    waiting  record;
    ids      uuid[]   := '{}';
    seqs     bigint[] := '{}';
    total    bigint   := 0;
BEGIN
    IF pg_is_in_recovery() THEN
        RAISE read_only_sql_transaction USING MESSAGE = 'triune: this server is a standby; connect to the primary';
    END IF;
    SELECT * INTO STRICT state FROM triune.state s ORDER BY s.batch DESC LIMIT 1;
    IF last[1] = origin AND last[2]::bigint <= state.batch THEN
        from_seq := last[3];
        seen := last[4];
    END IF;
    FOR waiting IN
        SELECT page.*, (SELECT sum(c.bytes) FROM triune.calls c WHERE c.txn = page.txn) AS bytes
        FROM (
            -- OFFSET 0 keeps the condition on seq outside, where it cannot make the planner choose that index.
            SELECT * FROM (
                SELECT seq, txn FROM triune.commits WHERE xid >= pg_snapshot_xmax(seen)
                UNION ALL
                SELECT seq, txn FROM triune.commits WHERE xid = ANY (ARRAY(SELECT pg_snapshot_xip(seen)))
                OFFSET 0
            ) AS late WHERE seq < from_seq
            UNION ALL
            (SELECT seq, txn FROM triune.commits WHERE seq >= from_seq ORDER BY seq LIMIT transactions_max + 1)
            ORDER BY seq LIMIT transactions_max + 1
        ) AS page
    LOOP
        total := total + coalesce(waiting.bytes, 0);
        IF cardinality(ids) = transactions_max OR total > bytes_max AND cardinality(ids) > 0 THEN
            more_until := (SELECT max(seq) FROM triune.commits);
            EXIT;
        END IF;
        ids := ids || waiting.txn;
        seqs := seqs || waiting.seq;
    END LOOP;
    -- The outer join returns a transaction whose calls were deleted by hand, so that it is settled like any other.
    RETURN QUERY
        SELECT uuid_send(page.txn), page.seq, c.db, c.invalidates, c.args, NULL::text, NULL::int8, NULL::int8, NULL::text
        FROM unnest(ids, seqs) AS page (txn, seq)
        LEFT JOIN LATERAL (SELECT * FROM triune.calls WHERE txn = page.txn OFFSET 0) AS c ON true
        ORDER BY page.seq, c.n;
    cluster := state.cluster;
    batch := state.batch;
    hint := concat_ws(' ', origin, state.batch, coalesce(seqs[1], state.seq + 1), pg_current_snapshot());
    RETURN NEXT;
END $$;

-- If the state is the expected one: deletes the applied transactions, moves the rejected ones, and sets the state.
-- It always writes the state, because only a transaction that writes waits for a synchronous standby.
CREATE OR REPLACE FUNCTION triune.settle(
    from_cluster text, from_batch bigint, to_cluster text, to_batch bigint, ids text[], reasons text[]
) RETURNS boolean LANGUAGE plpgsql SECURITY DEFINER SET search_path = pg_catalog, pg_temp SET lock_timeout = '5s'
SET enable_seqscan = off SET enable_bitmapscan = off SET jit = off SET plan_cache_mode = force_generic_plan AS $$
DECLARE
    txns    uuid[] := ids;
    highest bigint;
BEGIN
    PERFORM FROM triune.state WHERE batch = from_batch AND cluster IS NOT DISTINCT FROM from_cluster FOR UPDATE;
    IF NOT FOUND THEN
        RETURN false;
    END IF;
    -- The first ids have a reason each.
    FOR i IN 1 .. cardinality(reasons) LOOP
        INSERT INTO triune.rejected (txn, n, db, args, reason, committed_at)
        SELECT txn, n, db, args, reasons[i], committed_at FROM triune.calls JOIN triune.commits USING (txn)
        WHERE txn = txns[i]
        ON CONFLICT DO NOTHING;
    END LOOP;
    DELETE FROM triune.calls WHERE txn = ANY (txns);
    WITH deleted AS (DELETE FROM triune.commits WHERE txn = ANY (txns) RETURNING seq)
    SELECT max(seq) INTO highest FROM deleted;
    UPDATE triune.state SET cluster = to_cluster, batch = to_batch, seq = greatest(seq, highest) WHERE batch = from_batch;
    PERFORM triune.commit_synchronously();
    RETURN true;
END $$;

CREATE OR REPLACE FUNCTION triune.backlog(OUT transactions bigint, OUT oldest_ms bigint, OUT rejected bigint)
LANGUAGE sql STABLE SECURITY DEFINER SET search_path = pg_catalog, pg_temp SET enable_seqscan = off SET jit = off AS $$
    SELECT count(*),
           greatest(extract(epoch FROM clock_timestamp() - min(committed_at)) * 1000, 0)::bigint,
           (SELECT count(*) FROM triune.rejected WHERE n = 1)
    FROM (SELECT committed_at FROM triune.commits ORDER BY seq) AS waiting
$$;

-- Rights ------------------------------------------------------------------------------------------------------------

CREATE OR REPLACE FUNCTION triune.grant_functions(grantee regrole, names name[])
RETURNS void LANGUAGE plpgsql SET search_path = pg_catalog, pg_temp AS $$
BEGIN
    EXECUTE format('GRANT USAGE ON SCHEMA triune TO %s', grantee);
    EXECUTE format('GRANT EXECUTE ON FUNCTION %s TO %s', (
        SELECT string_agg(oid::regprocedure::text, ', ') FROM pg_proc
        WHERE pronamespace = 'triune'::regnamespace AND proname = ANY (names)), grantee);
END $$;

-- Lets a role make calls, track its own tables, and write to tracked tables.
CREATE OR REPLACE FUNCTION triune.grant_calls(grantee regrole) RETURNS void LANGUAGE sql AS $$
    SELECT triune.grant_functions(grantee,
        '{publish, redis, invalidate, put, delete, track, track_row, parse_template, fill_template, checked_topic, refuse}')
$$;

-- Lets a role read and delete the calls, as Triune does.
CREATE OR REPLACE FUNCTION triune.grant_source(grantee regrole) RETURNS void LANGUAGE sql AS $$
    SELECT triune.grant_functions(grantee, '{read, settle, backlog}')
$$;

REVOKE ALL ON ALL FUNCTIONS IN SCHEMA triune FROM PUBLIC;
