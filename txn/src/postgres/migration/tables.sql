
-- Numbers -----------------------------------------------------------------------------------------------------------
-- None comes from a sequence. That would change the application's lastval(), and logical replication does not copy it.
--
-- A function with RETURN for its body looks up its names when it is created. draw_seq, append_record, append_command and
-- append_invalidation name nothing but such functions, those with a search_path, and tables of this schema. So they
-- are safe without a search_path of their own, which would add a tenth to the cost of a call. Give them no operator.
--
-- PL/pgSQL looks up the types of a function's variables at its first call in a session, which any role can make with a
-- domain pg_temp.text. So a function without a search_path gives the schema of each such type that is not a keyword.

-- A place in the WAL. It rises with each row that is written, and with each commit.
CREATE OR REPLACE FUNCTION triune.wal_position() RETURNS bigint LANGUAGE sql
RETURN (pg_current_wal_insert_lsn() - '0/0')::bigint;

-- 20 bits that tell this run of the server from others. IMMUTABLE, because no plan outlives the run.
CREATE OR REPLACE FUNCTION triune.server_tag() RETURNS bigint LANGUAGE sql IMMUTABLE
RETURN hashfloat8(date_part('epoch', pg_postmaster_start_time())) & 1048575;

CREATE OR REPLACE FUNCTION triune.first_txn_of(xid xid8) RETURNS bigint LANGUAGE sql IMMUTABLE
RETURN int8in(xid8out(xid)) << 20;

-- The xid, so that new ids go to the end of an index. Then the tag, because a promoted standby can issue an xid again.
CREATE OR REPLACE FUNCTION triune.current_txn() RETURNS bigint LANGUAGE sql STABLE
RETURN triune.first_txn_of(pg_current_xact_id()) | triune.server_tag();

-- ROLLBACK TO SAVEPOINT restores the setting together with the rows.
CREATE OR REPLACE FUNCTION triune.is_first_call() RETURNS boolean LANGUAGE sql
RETURN CASE WHEN current_setting('triune.has_calls', true) = 'yes' THEN false
            ELSE set_config('triune.has_calls', 'yes', true) IS NOT NULL END;

-- Whether a row is this transaction's. One of another comes from logical replication or a restore, which also bring
-- its commit. It also makes the commit durable, or a crash or a failover could undo what Triune has seen.
CREATE OR REPLACE FUNCTION triune.prepare_commit(txn bigint) RETURNS boolean LANGUAGE sql
RETURN CASE WHEN txn <> triune.current_txn() THEN false WHEN current_setting('synchronous_commit') NOT IN ('off', 'local') THEN true
            ELSE set_config('synchronous_commit', 'on', true) IS NOT NULL END;

-- Under SET CONSTRAINTS ALL IMMEDIATE the seq is drawn early, and a later change moves the transaction back.
CREATE OR REPLACE FUNCTION triune.draw_again(of_txn bigint, n bigint) RETURNS void
LANGUAGE plpgsql SET search_path = pg_catalog, pg_temp SET enable_seqscan = off AS $$
BEGIN
    UPDATE triune.commits SET seq = DEFAULT WHERE txn = of_txn AND seq + 0 <= n;
END $$;

-- Runs at commit, when the transaction holds all its row locks. So of two transactions that lock a common row, the one
-- that commits first has the lower seq, in whatever order they made their calls.
CREATE OR REPLACE FUNCTION triune.draw_seq() RETURNS trigger LANGUAGE plpgsql SECURITY DEFINER AS $$
BEGIN
    IF triune.prepare_commit(NEW.txn) THEN
        INSERT INTO triune.commits (txn) VALUES (NEW.txn) ON CONFLICT DO NOTHING;
        IF NOT FOUND THEN
            PERFORM triune.draw_again(NEW.txn, NEW.n);
        END IF;
    END IF;
    RETURN NEW;
END $$;

-- Tables ------------------------------------------------------------------------------------------------------------

-- These statements lock their tables. In a later run they could deadlock with the application's commits.
IF installed IS NULL THEN
    -- What waits for Triune: a command in `args`, or the change of a tracked row. The elements of `change` are
    --   1 the table's oid    4 the operation (c, u, d, r, or NULL for no record)    9 the track's name
    --   2 the topic          5, 8 the templates of the key and the cache key       10 why it cannot be published
    --   3 the format         6, 7 the images of the row before and after           11, 13 the schema and the table
    --  12 the trace context  14 whether the key is escaped                         15 and later, the images' columns
    -- `command_at` identifies the client's command.
    CREATE TABLE triune.calls (
        txn         bigint   NOT NULL DEFAULT triune.current_txn(),
        n           bigint   NOT NULL DEFAULT triune.wal_position(),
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

    -- Text, for the key of a record. A driver that asks for the type of a parameter does not know this one, and so
    -- sends an integer or a uuid as its text.
    CREATE DOMAIN triune.record_key AS text;

    -- The first argument of a track's triggers. It names no object by its number, so it is the same in every database.
    CREATE TYPE triune.settings AS (
        name text, topic text, invalidate text, database integer, key text, filter text, format text, backfill boolean,
        published   text[], -- NULL for all columns
        excluded    text[], -- NULL without `exclude`
        ordered     text[], -- with `exclude`, all columns in their order
        templated   text[], -- the columns of the templates
        needed      text[], -- those, and the columns of the filter and of `columns`
        primary_key text[]  -- if the key is made of it
    );

    CREATE TYPE triune.attribute AS (number smallint, name name, type oid, typmod integer, is_virtual boolean);

    -- The backfill of each track, and its *baseline*: what the catalog said when triune.track was called. A track also
    -- works without this row, as after a restore of the schema alone.
    CREATE TABLE triune.tracks (
        relation     regclass,
        name         text,
        settings     triune.settings NOT NULL,
        tracked_at   timestamptz NOT NULL DEFAULT pg_catalog.clock_timestamp(),
        tracked_in   bigint  NOT NULL DEFAULT triune.current_txn(),
        is_running   boolean NOT NULL DEFAULT false,
        last_key     text[],
        row_count    bigint  NOT NULL DEFAULT 0,
        chunk_rows   integer NOT NULL DEFAULT 16,
        failure      text,
        outdated     text,
        columns      text[] CHECK (array_ndims(columns) = 1 AND array_lower(columns, 1) = 1), -- those of its records so far
        identity     text,   -- of the table. With another one, the rest comes from another server
        names        text[], -- of the columns, by their numbers
        row_triggers oid[],
        triggers     text[], -- the versions of the catalog's rows
        attributes   text[],
        files        text[],
        PRIMARY KEY (relation, name)
    );
    CREATE VIEW triune.own_tracks WITH (security_barrier, check_option = local) AS SELECT * FROM triune.tracks
    WHERE pg_has_role((SELECT relowner FROM pg_catalog.pg_class WHERE oid = relation), 'USAGE');

    -- In a trigger without transition tables, triune.capture finds these, and not a temporary view with foreign code.
    CREATE VIEW triune.old_rows AS SELECT WHERE false;
    CREATE VIEW triune.new_rows AS SELECT WHERE false;
END IF;
