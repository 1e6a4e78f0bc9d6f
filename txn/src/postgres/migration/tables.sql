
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
