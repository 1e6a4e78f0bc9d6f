
-- Numbers -----------------------------------------------------------------------------------------------------------
-- None comes from a sequence. That would change the application's lastval(), and logical replication does not copy it.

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

-- Below every `txn`, `n` and `seq`.
CREATE OR REPLACE FUNCTION triune.lowest() RETURNS bigint LANGUAGE sql IMMUTABLE
RETURN -9223372036854775807;

-- ROLLBACK TO SAVEPOINT restores the setting together with the rows.
CREATE OR REPLACE FUNCTION triune.is_first_call() RETURNS boolean LANGUAGE sql
RETURN CASE WHEN current_setting('triune.has_calls', true) = 'yes' THEN false
            ELSE set_config('triune.has_calls', 'yes', true) IS NOT NULL END;

-- Runs at commit, when the transaction holds all its row locks. So of two transactions that lock a common row, the one
-- that commits first has the lower seq, in whatever order they made their calls. It reads no table, and so causes no
-- serialization failure.
CREATE OR REPLACE FUNCTION triune.draw_seq() RETURNS trigger
LANGUAGE plpgsql SECURITY DEFINER SET search_path = pg_catalog, pg_temp AS $$
BEGIN
    -- A row of another transaction comes from logical replication or a restore, which also bring its commit.
    IF NEW.txn <> triune.current_txn() THEN
        RETURN NULL;
    END IF;
    -- Otherwise a crash or a failover could undo a commit that Triune has seen.
    IF current_setting('synchronous_commit') IN ('off', 'local') THEN
        PERFORM set_config('synchronous_commit', 'on', true);
    END IF;
    -- After RESET ALL, a second call counts as the first.
    INSERT INTO triune.commits (txn) VALUES (NEW.txn) ON CONFLICT DO NOTHING;
    RETURN NULL;
END $$;

-- If both triune.calls and triune.commits are emptied, nothing else would show that transactions are lost.
CREATE OR REPLACE FUNCTION triune.report_emptied() RETURNS trigger
LANGUAGE plpgsql SECURITY DEFINER SET search_path = pg_catalog, pg_temp AS $$
DECLARE
    waiting constant bigint := (SELECT count(*) FROM triune.commits);
    message constant text := format('a TRUNCATE has removed %s transactions from triune.commits before Triune applied them', waiting);
BEGIN
    IF waiting > 0 THEN
        -- The same statement may empty triune.rejected.
        RAISE WARNING 'triune: %', message;
        INSERT INTO triune.rejected (reason) VALUES (message);
    END IF;
    RETURN NULL;
END $$;

-- Tables ------------------------------------------------------------------------------------------------------------
-- Their arrays are not compressed, so that pg_column_size is the true size. return_space explains vacuum_truncate.

-- These statements lock their tables. In a later run they could deadlock with the application's commits.
IF installed IS NULL THEN
    -- What waits for Triune.
    CREATE TABLE triune.calls (
        txn         bigint   NOT NULL DEFAULT triune.current_txn(),
        n           bigint   NOT NULL DEFAULT triune.wal_position(),  -- the order within the transaction
        db          smallint NOT NULL DEFAULT 0,                      -- the database of the cache
        draws_seq   boolean  NOT NULL DEFAULT triune.is_first_call(),
        invalidates boolean  NOT NULL DEFAULT false,                  -- it also runs early, or after a rejection
        args        bytea[]  NOT NULL,                                -- the command's name and arguments
        PRIMARY KEY (txn, n)
    ) WITH (vacuum_truncate = false);
    ALTER TABLE triune.calls ALTER args SET STORAGE EXTERNAL;
    CREATE CONSTRAINT TRIGGER draw_seq AFTER INSERT ON triune.calls DEFERRABLE INITIALLY DEFERRED
        FOR EACH ROW WHEN (NEW.draws_seq) EXECUTE FUNCTION triune.draw_seq();
    -- Also under session_replication_role = replica, which bulk loaders set.
    ALTER TABLE triune.calls ENABLE ALWAYS TRIGGER draw_seq;

    -- Their transactions. Each has at least one call, and each call has its row here.
    CREATE TABLE triune.commits (
        txn          bigint      PRIMARY KEY,
        seq          bigint      NOT NULL DEFAULT triune.wal_position(), -- the order of the commits
        server_start timestamptz NOT NULL DEFAULT pg_catalog.pg_postmaster_start_time(),
        committed_at timestamptz NOT NULL DEFAULT pg_catalog.clock_timestamp(),
        applied_n    bigint                                              -- how far a large one was applied in parts
    ) WITH (vacuum_truncate = false);
    CREATE INDEX commits_seq ON triune.commits (seq, txn);
    CREATE TRIGGER report_emptied BEFORE TRUNCATE ON triune.commits EXECUTE FUNCTION triune.report_emptied();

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
    -- applies calls again adds none, so each is here once, however often Triune is restored. Triune deletes the rows
    -- after a day, or above 1 GiB, unless it has other settings.
    CREATE TYPE triune.applied_call AS (txn bigint, committed_at timestamptz, db smallint, invalidates boolean, args bytea[]);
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
    CREATE INDEX applied_from_batch ON triune.applied (from_batch, settled);

    -- What Triune could not apply. Repeat it with triune.retry, or delete it when you have dealt with it.
    -- A row without `args` is a *notice*, which says that calls are missing.
    CREATE TABLE triune.rejected (
        txn          bigint      NOT NULL DEFAULT triune.current_txn(),
        n            bigint      NOT NULL DEFAULT triune.wal_position(),
        db           smallint    NOT NULL DEFAULT 0,
        invalidates  boolean     NOT NULL DEFAULT false,
        args         bytea[],
        truncated    regclass,   -- the tracked table that a notice is about
        reason       text        NOT NULL,
        committed_at timestamptz NOT NULL DEFAULT pg_catalog.clock_timestamp(),
        rejected_at  timestamptz NOT NULL DEFAULT pg_catalog.clock_timestamp(),
        PRIMARY KEY (txn, n)
    );
    ALTER TABLE triune.rejected ALTER args SET STORAGE EXTERNAL;
    CREATE INDEX rejected_truncated ON triune.rejected (truncated) WHERE truncated IS NOT NULL;

    -- Text, for the key of a record. A driver that asks for the type of a parameter does not know this one, and so
    -- sends an integer or a uuid as its text.
    CREATE DOMAIN triune.record_key AS text;

    -- What triune.read returns.
    CREATE TYPE triune.page_row AS (
        -- A call. `is_last` marks the end of its transaction.
        txn bigint, n bigint, is_last boolean, seq bigint, committed_at timestamptz, db smallint, invalidates boolean, args bytea[],
        -- Only the last row has these.
        version     integer,
        is_prepared boolean, -- whether triune.prepare has run since the start of the server
        cluster     text,
        batch       bigint,
        is_knocked  boolean,
        is_replay   boolean, -- whether the calls come from the history
        more_until  bigint,  -- the highest seq, if calls were left out
        missing     text,    -- which calls should come next, but are not there
        hint        text
    );
END IF;
