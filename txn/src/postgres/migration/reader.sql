
-- What Triune calls -------------------------------------------------------------------------------------------------
-- In each round, Triune reads a page of calls, applies it as a numbered *batch*, and *settles* it: the calls move to the
-- history, and triune.state gets the batch's number.
--
-- The tables are empty most of the time, and a plan made then would read them whole for each row of a backlog. So these
-- functions allow only index scans and nested loops. OFFSET 0 keeps a subquery on the inner side of its loop.

-- Every function on these tables begins with this. An online rewrite such as pg_repack is not MVCC-safe: a snapshot from before its end
-- sees the table as empty. So each snapshot must be taken after the locks, which only a VOLATILE function does.
CREATE OR REPLACE FUNCTION triune.lock_tables() RETURNS void LANGUAGE plpgsql AS $$
BEGIN
    IF pg_is_in_recovery() THEN
        RAISE read_only_sql_transaction USING MESSAGE = 'triune: this server is a standby; connect to the primary';
    ELSIF current_setting('transaction_isolation') <> 'read committed' THEN
        -- Its snapshot would be older than the locks, and its predicate locks would make the application's transactions fail.
        RAISE invalid_transaction_state USING MESSAGE = 'triune: this needs the isolation level READ COMMITTED';
    END IF;
    LOCK TABLE triune.state, triune.calls, triune.commits, triune.applied IN ACCESS SHARE MODE;
END $$;

-- A restore loads the tables one by one. It creates the primary key of each after its rows.
CREATE OR REPLACE FUNCTION triune.check_complete() RETURNS void LANGUAGE plpgsql STABLE AS $$
BEGIN
    IF (SELECT count(*) FROM pg_index WHERE indisprimary
            AND indrelid = ANY ('{triune.state, triune.calls, triune.commits, triune.applied, triune.rejected}'::regclass[])) < 5 THEN
        RAISE object_not_in_prerequisite_state USING MESSAGE =
            'triune: a table of the schema triune has no primary key; a restore is still running, or has failed';
    END IF;
END $$;

-- Locks the state, and creates it in a new database. The migration does not, so that a dump of the schema is complete.
CREATE OR REPLACE FUNCTION triune.lock_state() RETURNS triune.state LANGUAGE plpgsql AS $$
DECLARE
    state triune.state;
BEGIN
    PERFORM triune.lock_tables();
    SELECT * INTO state FROM triune.state ORDER BY batch DESC LIMIT 1 FOR UPDATE;
    IF NOT FOUND THEN
        PERFORM triune.check_complete();
        LOCK TABLE triune.state IN EXCLUSIVE MODE;
        INSERT INTO triune.state (batch) SELECT 0 WHERE NOT EXISTS (SELECT FROM triune.state);
        SELECT * INTO STRICT state FROM triune.state;
    END IF;
    RETURN state;
END $$;

-- The calls of the history after the first `delivered`, in order. A call's `n` is its number there.
CREATE OR REPLACE FUNCTION triune.history(delivered bigint) RETURNS TABLE (
    txn bigint, n bigint, is_last boolean, committed_at timestamptz, db smallint, invalidates boolean, args bytea[]
) LANGUAGE sql STABLE AS $$
    SELECT c.txn, batch.first + c.ordinality, c.is_last, c.committed_at, c.db, c.invalidates, c.args
    FROM (SELECT calls, logged - cardinality(calls) AS first FROM triune.applied
          WHERE logged > delivered ORDER BY logged, settled) AS batch,
        LATERAL (SELECT *, txn IS DISTINCT FROM lead(txn) OVER (ORDER BY ordinality) AS is_last
                 FROM unnest(batch.calls) WITH ORDINALITY) AS c
    WHERE batch.first + c.ordinality > delivered
$$;

-- Returns a seq at or below that of every waiting transaction.
--
-- A later seq can become visible before an earlier one, so a reader cannot continue after the last seq that it saw.
-- But starting at the lowest seq passes every deleted row that an old snapshot keeps. The hint of the previous read
-- avoids both: each waiting transaction has at least its `seq`, or had not finished in its `snapshot`.
CREATE OR REPLACE FUNCTION triune.first_seq(hint jsonb) RETURNS bigint LANGUAGE plpgsql STABLE AS $$
DECLARE
    seen  constant pg_catalog.pg_snapshot := hint ->> 'snapshot';
    first bigint := hint ->> 'seq';
BEGIN
    -- The sums keep the planner from choosing the index on seq.
    SELECT least(first, min(seq + 0)) INTO first FROM triune.commits
    WHERE txn >= triune.first_txn_of(pg_snapshot_xmax(seen)) AND txn < triune.first_txn_of(pg_snapshot_xmax(pg_current_snapshot()));
    IF pg_snapshot_xmin(seen) < pg_snapshot_xmax(seen) THEN
        SELECT least(first, min((
            SELECT min(seq + 0) FROM triune.commits
            WHERE txn BETWEEN triune.first_txn_of(running) AND triune.first_txn_of(running) + 1048575)))
        INTO first FROM pg_snapshot_xip(seen) AS running;
    END IF;
    RETURN first;
END $$;

-- The work of triune.read. It is STABLE, so everything comes from one snapshot.
CREATE OR REPLACE FUNCTION triune.read_snapshot(transactions_max bigint, rows_max bigint, bytes_max bigint, hint jsonb)
RETURNS SETOF triune.page_row LANGUAGE plpgsql STABLE AS $$
DECLARE
    state        triune.state;
    summary      triune.page_row;
    call         triune.page_row;
    calls        pg_catalog.refcursor;
    origin       pg_catalog.text;
    from_seq     bigint := triune.lowest();
    first_seq    bigint;
    transactions bigint := 0;
    rows         bigint := 0;
    bytes        bigint := 0;
BEGIN
    SELECT * INTO state FROM triune.state ORDER BY batch DESC LIMIT 1;
    summary.is_replay := (state.delivered < state.logged) IS TRUE;
    -- Another server, or a restored table, has other xids.
    origin := concat_ws('/', triune.server_tag(), pg_relation_filenode('triune.commits'), state.generation);
    IF hint ->> 'origin' = origin AND (hint ->> 'batch')::bigint <= state.batch THEN
        from_seq := triune.first_seq(hint);
    ELSE
        PERFORM triune.check_complete();
    END IF;

    IF summary.is_replay THEN
        OPEN calls NO SCROLL FOR
        SELECT txn, n, is_last, triune.lowest() + n, committed_at, db, invalidates, args FROM triune.history(state.delivered);
    ELSE
        OPEN calls NO SCROLL FOR
        SELECT m.txn, c.n, c.is_last, m.seq, m.committed_at, c.db, c.invalidates, c.args
        FROM (SELECT * FROM triune.commits WHERE seq >= from_seq ORDER BY seq, txn) AS m LEFT JOIN LATERAL (
            SELECT *, lead(n) OVER (ORDER BY n) IS NULL AS is_last FROM triune.calls
            WHERE txn = m.txn AND n > coalesce(m.applied_n, triune.lowest()) ORDER BY n) AS c ON true;
    END IF;
    LOOP
        FETCH calls INTO call.txn, call.n, call.is_last, call.seq, call.committed_at, call.db, call.invalidates, call.args;
        first_seq := coalesce(first_seq, call.seq);
        -- The page ends before calls that are missing, so that nothing overtakes them.
        EXIT WHEN call.n IS NULL OR summary.is_replay AND call.n <> state.delivered + rows + 1;
        EXIT WHEN transactions >= transactions_max OR rows >= rows_max OR bytes > bytes_max;
        RETURN NEXT call;
        transactions := transactions + call.is_last::integer;
        rows := rows + 1;
        -- The identity of a record does not count.
        bytes := bytes + pg_column_size(call.args)
            - CASE WHEN call.args[1] = 'MQ.PRODUCE' AND call.args[greatest(cardinality(call.args) - 1, 5)] = 'ID' THEN 48 ELSE 0 END;
    END LOOP;
    CLOSE calls;

    IF summary.is_replay THEN
        -- What waits in the tables comes after the history.
        summary.more_until := greatest((SELECT max(seq) FROM triune.commits),
            CASE WHEN state.delivered + rows < state.logged THEN triune.lowest() + state.logged END);
        summary.missing := CASE WHEN rows = 0 THEN 'triune.applied lacks calls that this restored cluster still needs' END;
    ELSE
        IF call.txn IS NOT NULL THEN
            summary.more_until := (SELECT max(seq) FROM triune.commits);
            summary.missing := CASE WHEN rows = 0 THEN format(
                'triune.calls lacks the calls of the transaction %s, which committed at %s', call.txn, call.committed_at) END;
        END IF;
        summary.hint := jsonb_build_object('origin', origin, 'batch', coalesce(state.batch, 0),
            'seq', coalesce(first_seq, state.seq + 1, triune.lowest()), 'snapshot', pg_current_snapshot()::text);
    END IF;
    summary.version := triune.version();
    summary.is_prepared := (state.server_start = pg_postmaster_start_time()) IS TRUE;
    summary.cluster := state.cluster;
    summary.batch := coalesce(state.batch, 0);
    summary.is_knocked := state.is_knocked IS TRUE;
    RETURN NEXT summary;
END $$;

-- Returns the calls of the oldest transactions in order, and then one row with the state. The last call is the one that
-- reaches a limit. After a restore of Triune, the calls come from the history until the cluster has them all.
--
-- A commit is visible before a synchronous standby has it if its wait was cancelled, or if the server has restarted. So a
-- read that finds calls also writes. Its own commit then waits for the standby, which replays the WAL in order. Both are
-- in one transaction, so neither a pooler nor a failover can come between them.
CREATE OR REPLACE FUNCTION triune.read(transactions_max bigint, rows_max bigint, bytes_max bigint, last_hint text)
RETURNS SETOF triune.page_row LANGUAGE plpgsql SECURITY DEFINER SET search_path = pg_catalog, pg_temp
SET enable_seqscan = off SET enable_bitmapscan = off SET jit = off SET plan_cache_mode = force_generic_plan AS $$
DECLARE
    rows bigint;
BEGIN
    PERFORM triune.lock_tables();
    RETURN QUERY SELECT * FROM triune.read_snapshot(transactions_max, rows_max, bytes_max, last_hint::jsonb);
    GET DIAGNOSTICS rows = ROW_COUNT;
    IF rows > 1 AND current_setting('synchronous_standby_names') <> '' THEN
        PERFORM set_config('lock_timeout', '5s', true);
        -- The server reports a cancelled wait only as a warning.
        PERFORM set_config('client_min_messages', 'warning', true);
        -- A row lock is a write to the WAL.
        PERFORM triune.lock_state();
        IF current_setting('synchronous_commit') IN ('off', 'local') THEN
            PERFORM set_config('synchronous_commit', 'on', true);
        END IF;
    END IF;
END $$;

-- Runs once after each start of the server, and reads all of triune.commits. Transactions that were restored or
-- replicated from another server have places in that one's WAL. If those do not come before the places in this one,
-- they are numbered again, below zero.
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

-- Copies ranges of calls to triune.rejected. The transaction 0 stands for the history.
CREATE OR REPLACE FUNCTION triune.reject(state triune.state, txns bigint[], after_ns bigint[], last_ns bigint[], reasons text[])
RETURNS void LANGUAGE plpgsql AS $$
BEGIN
    WITH found AS MATERIALIZED (
        SELECT c.*, span.reason, m.committed_at
        FROM unnest(txns, after_ns, last_ns, reasons) AS span (txn, after_n, last_n, reason),
            LATERAL (SELECT * FROM triune.commits WHERE txn = span.txn OFFSET 0) AS m,
            LATERAL (SELECT ctid AS place, * FROM triune.calls
                     WHERE txn = m.txn AND n > greatest(span.after_n, m.applied_n) AND n <= span.last_n OFFSET 0) AS c
    ), deleted AS (
        -- Only the invalidations were applied, so only those go into the history.
        DELETE FROM triune.calls WHERE ctid = ANY (ARRAY(SELECT place FROM found WHERE NOT invalidates))
    )
    INSERT INTO triune.rejected (txn, n, db, invalidates, args, reason, committed_at)
    SELECT txn, n, db, invalidates, args, reason, committed_at FROM found ON CONFLICT DO NOTHING;

    INSERT INTO triune.rejected (txn, n, db, invalidates, args, reason, committed_at)
    SELECT c.txn, c.n, c.db, c.invalidates, c.args, span.reason, c.committed_at
    FROM unnest(txns, after_ns, last_ns, reasons) AS span (txn, after_n, last_n, reason),
        greatest(span.after_n, state.delivered) AS start,
        LATERAL (SELECT * FROM triune.history(start) LIMIT greatest(span.last_n - start, 0)) AS c
    WHERE span.txn = 0 ON CONFLICT DO NOTHING;
END $$;

-- Returns how many calls of the history a cluster has, whose last batch is the given one. If the history no longer
-- reaches back that far, it leaves a notice in triune.rejected.
CREATE OR REPLACE FUNCTION triune.rewind(state triune.state, to_cluster text, to_batch bigint)
RETURNS bigint LANGUAGE plpgsql SET search_path = pg_catalog, pg_temp AS $$
DECLARE
    kept_from bigint := coalesce(
        (SELECT logged - cardinality(calls) FROM triune.applied ORDER BY logged, settled LIMIT 1), state.logged);
    next record;
BEGIN
    IF to_cluster <> ALL (state.clusters) OR to_batch >= state.batch THEN
        RETURN state.delivered;
    END IF;
    SELECT * INTO next FROM (
        (SELECT from_batch, from_delivered, applied_at, settled FROM triune.applied WHERE from_batch >= to_batch ORDER BY from_batch, settled LIMIT 1)
        UNION ALL
        SELECT state.batch, state.delivered, now(), state.settled + 1
    ) AS later ORDER BY settled LIMIT 1;
    IF next.from_batch > to_batch OR next.from_delivered < kept_from THEN
        INSERT INTO triune.rejected (reason, committed_at) VALUES (format(
            'Triune was restored to batch %s, and the calls of the batches %s to %s are gone: all that were applied '
            'after the backup and before %s.', to_batch, to_batch + 1, greatest(next.from_batch, to_batch + 1), next.applied_at),
            next.applied_at);
    END IF;
    RETURN greatest(next.from_delivered, kept_from);
END $$;

-- Deletes and returns the calls of these parts. A transaction stays until Triune has read its end, and no call is left.
CREATE OR REPLACE FUNCTION triune.take_parts(
    txns bigint[], last_ns bigint[], ends boolean[], OUT highest_seq bigint, OUT calls triune.applied_call[]
) LANGUAGE plpgsql AS $$
BEGIN
    WITH parts AS MATERIALIZED (
        SELECT m.ctid AS place, m.txn, m.seq, m.committed_at, coalesce(m.applied_n, triune.lowest()) AS after_n, part.last_n,
            part.is_end AND NOT EXISTS (SELECT FROM triune.calls WHERE txn = m.txn AND n > part.last_n OFFSET 0) AS is_finished
        FROM unnest(txns, last_ns, ends) AS part (txn, last_n, is_end),
            LATERAL (SELECT ctid, * FROM triune.commits WHERE txn = part.txn OFFSET 0) AS m
    ), finished AS (
        DELETE FROM triune.commits WHERE ctid = ANY (ARRAY(SELECT place FROM parts WHERE is_finished))
    ), continued AS (
        UPDATE triune.commits SET applied_n = (SELECT greatest(after_n, last_n) FROM parts WHERE parts.txn = commits.txn)
        WHERE ctid = ANY (ARRAY(SELECT place FROM parts WHERE NOT is_finished))
    ), found AS MATERIALIZED (
        SELECT c.*, parts.seq, parts.committed_at FROM parts, LATERAL (
            SELECT ctid AS place, * FROM triune.calls WHERE txn = parts.txn AND n > after_n AND n <= last_n OFFSET 0
        ) AS c
    ), deleted AS (
        DELETE FROM triune.calls WHERE ctid = ANY (ARRAY(SELECT place FROM found))
    )
    SELECT max(seq), coalesce(array_agg(ROW(txn, committed_at, db, invalidates, args)::triune.applied_call ORDER BY seq, txn, n), '{}')
    INTO highest_seq, calls FROM found;
END $$;

-- If the state is the expected one: moves the calls of a batch to the history or to triune.rejected, and sets the state.
-- It always writes the state, because only a transaction that writes waits for a synchronous standby.
CREATE OR REPLACE FUNCTION triune.settle(
    from_cluster text, from_batch bigint,             -- the expected state. A NULL batch matches any
    to_cluster text, to_batch bigint,                 -- the new state. A NULL batch keeps the old one
    txns bigint[], last_ns bigint[], ends boolean[],  -- how far each transaction was read. The transaction 0 is the history
    rejected_txns bigint[], rejected_after_ns bigint[], rejected_last_ns bigint[], reasons text[], -- ranges among those calls
    rewind_cluster text, rewind_batch bigint          -- the position of the backup from which the cluster was restored
) RETURNS boolean LANGUAGE plpgsql SECURITY DEFINER SET search_path = pg_catalog, pg_temp SET lock_timeout = '5s'
SET enable_seqscan = off SET enable_bitmapscan = off SET enable_hashjoin = off SET enable_mergejoin = off SET jit = off
SET plan_cache_mode = force_generic_plan AS $$
DECLARE
    old           triune.state := triune.lock_state();
    new_delivered bigint := old.delivered;
    replayed      constant bigint := last_ns[array_position(txns, 0)];
    taken         record;
    bytes         bigint;
    -- A large settlement takes several calls in one transaction. Each of their rows names the state before the first.
    from_delivered constant bigint := coalesce(
        (SELECT a.from_delivered FROM triune.applied AS a WHERE a.from_batch = old.batch ORDER BY a.settled LIMIT 1), old.delivered);
BEGIN
    IF old.batch <> coalesce(from_batch, old.batch) OR old.cluster IS DISTINCT FROM from_cluster THEN
        RETURN false;
    END IF;
    IF cardinality(reasons) > 0 THEN
        PERFORM triune.reject(old, rejected_txns, rejected_after_ns, rejected_last_ns, reasons);
    END IF;
    IF rewind_cluster IS NOT NULL THEN
        new_delivered := triune.rewind(old, rewind_cluster, rewind_batch);
    END IF;
    IF replayed <= old.logged THEN
        new_delivered := greatest(new_delivered, replayed);
    END IF;

    taken := triune.take_parts(txns, last_ns, ends);
    -- With the row and its index entry.
    bytes := pg_column_size(taken.calls) + 150;
    INSERT INTO triune.applied (logged, settled, logged_bytes, from_batch, from_delivered, calls)
    VALUES (old.logged + cardinality(taken.calls), old.settled + 1, old.logged_bytes + bytes, old.batch, from_delivered, taken.calls);
    IF new_delivered = old.logged THEN
        new_delivered := new_delivered + cardinality(taken.calls);
    END IF;
    UPDATE triune.state SET
        cluster = to_cluster, batch = coalesce(to_batch, batch), seq = coalesce(taken.highest_seq, seq),
        is_knocked = is_knocked AND batch = coalesce(to_batch, batch),
        clusters = CASE WHEN to_cluster IS NULL OR to_cluster = ANY (clusters) THEN clusters ELSE array_append(clusters, to_cluster) END,
        settled = settled + 1, logged = logged + cardinality(taken.calls), logged_bytes = logged_bytes + bytes, delivered = new_delivered
    WHERE batch = old.batch;
    IF current_setting('synchronous_commit') IN ('off', 'local') THEN
        PERFORM set_config('synchronous_commit', 'on', true);
    END IF;
    RETURN true;
END $$;

-- If the state is the expected one: gives up the calls that are missing, and leaves notices in
-- triune.rejected. Triune calls this only after `triune source resume --skip`.
CREATE OR REPLACE FUNCTION triune.skip_missing(at_cluster text, at_batch bigint) RETURNS void
LANGUAGE plpgsql SECURITY DEFINER SET search_path = pg_catalog, pg_temp SET lock_timeout = '5s' SET enable_seqscan = off SET jit = off AS $$
DECLARE
    state   triune.state := triune.lock_state();
    resumes bigint;
BEGIN
    IF (state.cluster, state.batch) IS DISTINCT FROM (at_cluster, at_batch) THEN
        RETURN;
    ELSIF state.delivered < state.logged THEN
        resumes := coalesce((SELECT n - 1 FROM triune.history(state.delivered) LIMIT 1), state.logged);
        INSERT INTO triune.rejected (reason)
        SELECT format('%s calls were missing from triune.applied, and an operator has skipped them', resumes - state.delivered)
        WHERE resumes > state.delivered;
        UPDATE triune.state SET delivered = resumes;
        RETURN;
    END IF;
    WITH skipped AS (
        DELETE FROM triune.commits AS m
        WHERE NOT EXISTS (SELECT FROM triune.calls WHERE txn = m.txn AND n > coalesce(m.applied_n, triune.lowest())) RETURNING *
    )
    INSERT INTO triune.rejected (txn, n, reason, committed_at)
    SELECT txn, 0, 'the calls were missing from triune.calls, and an operator has skipped them', committed_at FROM skipped
    ON CONFLICT DO NOTHING;
END $$;

-- Asks whether another cluster reads this database. That one answers with its next batch.
CREATE OR REPLACE FUNCTION triune.knock() RETURNS boolean
LANGUAGE plpgsql SECURITY DEFINER SET search_path = pg_catalog, pg_temp SET lock_timeout = '5s' AS $$
BEGIN
    PERFORM triune.lock_state();
    UPDATE triune.state SET is_knocked = true;
    RETURN true;
END $$;

-- Returns keys that waiting transactions invalidate, and then one row with the bookmark for the next call. It looks either
-- at the transactions with more than 100 calls or at the others, so that a bulk update delays no small transaction.
--
-- A *pass* goes through the transactions by id, and skips those that had finished when the previous pass began.
CREATE OR REPLACE FUNCTION triune.invalidations(of_bulk boolean, INOUT bookmark text, OUT db smallint, OUT key bytea, OUT has_more boolean)
RETURNS SETOF record LANGUAGE plpgsql SECURITY DEFINER SET search_path = pg_catalog, pg_temp
SET enable_seqscan = off SET enable_bitmapscan = off SET jit = off SET plan_cache_mode = force_generic_plan AS $$
DECLARE
    last     constant jsonb := CASE WHEN (bookmark::jsonb ->> 'server')::bigint = triune.server_tag() THEN bookmark::jsonb END;
    previous constant pg_snapshot := last ->> 'previous_pass';
    current  constant pg_snapshot := coalesce((last ->> 'current_pass')::pg_snapshot, pg_current_snapshot());
    from_txn constant bigint := coalesce((last ->> 'txn')::bigint, triune.first_txn_of(pg_snapshot_xmin(previous)), triune.lowest());
    after_n  constant bigint := last ->> 'n';
    last_txn bigint;
    last_n   bigint;
    rows     integer := 0;
    keys     integer := 0;
    bytes    bigint := 0;
BEGIN
    PERFORM triune.lock_tables();
    bookmark := NULL;
    has_more := false;
    FOR last_txn, last_n, db, key IN
        SELECT m.txn, c.n, c.db, CASE WHEN c.invalidates THEN c.args[2] END
        FROM (SELECT * FROM triune.commits WHERE txn >= from_txn ORDER BY txn) AS m LEFT JOIN LATERAL (
            SELECT * FROM triune.calls
            WHERE txn = m.txn AND n > greatest(triune.lowest(), m.applied_n, CASE m.txn WHEN from_txn THEN after_n END)
                AND CASE WHEN m.txn > 0 AND pg_visible_in_snapshot((m.txn >> 20)::text::xid8, previous) THEN false
                         ELSE of_bulk = (m.applied_n IS NOT NULL OR EXISTS (SELECT FROM triune.calls WHERE txn = m.txn OFFSET 100)) END
            ORDER BY n OFFSET 0) AS c ON true
    LOOP
        IF key IS NOT NULL THEN
            RETURN NEXT;
            keys := keys + 1;
            bytes := bytes + length(key);
        END IF;
        rows := rows + 1;
        has_more := rows = 5000 OR keys = 1000 OR bytes > 250000;
        EXIT WHEN has_more;
    END LOOP;
    key := NULL;
    bookmark := jsonb_build_object('server', triune.server_tag()) || CASE
        WHEN has_more THEN jsonb_build_object('previous_pass', previous::text, 'current_pass', current::text, 'txn', last_txn, 'n', last_n)
        ELSE jsonb_build_object('previous_pass', current::text) END;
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
    -- They get new ids, because Triune remembers the old ones as done. A notice stays.
    WITH taken AS (
        DELETE FROM triune.rejected WHERE args IS NOT NULL RETURNING *
    ), placed AS (
        SELECT txn, min(committed_at) AS committed_at, row_number() OVER (ORDER BY min(rejected_at) DESC, txn DESC) AS place
        FROM taken GROUP BY txn
    ), calls AS (
        INSERT INTO triune.calls (txn, n, db, draws_seq, invalidates, args)
        SELECT -triune.current_txn() - place, n, db, false, invalidates, args FROM taken JOIN placed USING (txn)
    )
    INSERT INTO triune.commits (txn, seq, committed_at) SELECT -triune.current_txn() - place, lowest - place, committed_at FROM placed;
    GET DIAGNOSTICS queued = ROW_COUNT;
    UPDATE triune.state SET generation = generation + 1;
    RETURN queued;
END $$;

-- The only DDL that Triune runs, and only after a backlog has made a table large.
--
-- Vacuum needs an exclusive lock to shrink a file, which would disturb queries on standbys every minute. So it may do
-- that only while a table is larger than usual. It never shrinks an index, so those are built again afterwards. That
-- blocks the application's calls while it reads at most 8 MiB, and waits at most 20 ms for its lock.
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

-- Moves the oldest calls to triune.rejected if they have no row in triune.commits, because no page would ever have them.
-- Returns whether there were any. It does not stop the source: any writer can cause this, by setting triune.has_calls.
CREATE OR REPLACE FUNCTION triune.reject_orphans() RETURNS boolean LANGUAGE plpgsql AS $$
DECLARE
    orphan      triune.calls;
    has_orphans boolean := false;
BEGIN
    FOR orphan IN
        DELETE FROM triune.calls WHERE ctid = ANY (ARRAY(
            SELECT ctid FROM (SELECT ctid, txn FROM triune.calls ORDER BY txn, n LIMIT 100) AS oldest
            WHERE NOT EXISTS (SELECT FROM triune.commits WHERE txn = oldest.txn OFFSET 0)))
        RETURNING *
    LOOP
        has_orphans := true;
        INSERT INTO triune.rejected (txn, n, db, invalidates, args, reason)
        VALUES (orphan.txn, orphan.n, orphan.db, orphan.invalidates, orphan.args, 'the transaction has no row in triune.commits; '
            'that row was deleted, the trigger of triune.calls was disabled, or a session has set triune.has_calls. '
            'If the call comes from a backup, it may have been applied before')
        ON CONFLICT DO NOTHING;
        -- As after any rejection, an invalidation still runs. It becomes a call of this transaction.
        IF orphan.invalidates THEN
            INSERT INTO triune.calls (db, draws_seq, invalidates, args) VALUES (orphan.db, false, true, orphan.args);
            INSERT INTO triune.commits (txn) VALUES (triune.current_txn()) ON CONFLICT DO NOTHING;
        END IF;
    END LOOP;
    RETURN has_orphans;
END $$;

-- Deletes the oldest part of the history beyond the limits, and looks after one table. Returns whether it has more to do.
CREATE OR REPLACE FUNCTION triune.maintain(keep_ms bigint, keep_bytes bigint) RETURNS boolean
LANGUAGE plpgsql SECURITY DEFINER SET search_path = pg_catalog, pg_temp SET lock_timeout = '20ms'
SET enable_seqscan = off SET jit = off AS $$
DECLARE
    state    triune.state;
    oldest   record;
    first    bigint;
    expired  tid[] := '{}';
    has_more boolean := false;
BEGIN
    PERFORM triune.lock_tables();
    SELECT * INTO state FROM triune.state ORDER BY batch DESC LIMIT 1;
    FOR oldest IN SELECT ctid, logged, logged_bytes, applied_at FROM triune.applied ORDER BY logged, settled LOOP
        -- What a restored cluster still has to get stays.
        EXIT WHEN oldest.logged > state.delivered OR state.logged_bytes - oldest.logged_bytes < keep_bytes
            AND extract(epoch FROM now() - oldest.applied_at) * 1000 < keep_ms;
        expired := array_append(expired, oldest.ctid);
        first := coalesce(first, oldest.logged_bytes);
        has_more := cardinality(expired) = 5000 OR oldest.logged_bytes - first > 33554432;
        EXIT WHEN has_more;
    END LOOP;
    IF cardinality(expired) > 0 THEN
        DELETE FROM triune.applied WHERE ctid = ANY (expired);
    END IF;
    -- Triune calls this once a second. These take turns, and come last, because their locks are held until the commit.
    CASE mod(extract(second FROM now())::integer, 4)
        WHEN 0 THEN PERFORM triune.return_space('triune.calls', 0);
        WHEN 1 THEN PERFORM triune.return_space('triune.commits', 0);
        WHEN 2 THEN PERFORM triune.return_space('triune.applied', 2 * coalesce(state.logged_bytes - oldest.logged_bytes, 0));
        ELSE has_more := triune.reject_orphans() OR has_more;
    END CASE;
    RETURN has_more;
EXCEPTION WHEN lock_not_available THEN
    -- An operator is rewriting a table.
    RETURN false;
END $$;

-- For the status and the metrics.
CREATE OR REPLACE FUNCTION triune.backlog(OUT transactions bigint, OUT oldest_ms bigint, OUT rejected bigint, OUT tracking_failure text)
LANGUAGE plpgsql SECURITY DEFINER SET search_path = pg_catalog, pg_temp SET enable_seqscan = off SET jit = off AS $$
BEGIN
    PERFORM triune.lock_tables();
    -- The history counts calls, not transactions.
    SELECT count(*) + coalesce((SELECT logged - delivered FROM triune.state ORDER BY batch DESC LIMIT 1), 0),
        greatest(extract(epoch FROM clock_timestamp() - min(committed_at)) * 1000, 0), (SELECT count(DISTINCT txn) FROM triune.rejected)
    INTO transactions, oldest_ms, rejected FROM (SELECT committed_at FROM triune.commits ORDER BY seq) AS waiting;
    SELECT min(relation || ': ' || failure) || coalesce(' (and ' || nullif(count(*) - 1, 0) || ' more in triune.tracked)', '')
    INTO tracking_failure FROM triune.tracked WHERE failure IS NOT NULL;
END $$;

-- For the console. One cause often rejects many transactions, so each reason is listed once.
CREATE OR REPLACE FUNCTION triune.list_rejections(rows_max bigint)
RETURNS TABLE (reason text, transactions bigint, last_at_ms bigint)
LANGUAGE sql SECURITY DEFINER SET search_path = pg_catalog, pg_temp SET jit = off AS $$
    SELECT left(r.reason, 1000), count(DISTINCT r.txn), (extract(epoch FROM max(r.rejected_at)) * 1000)::bigint
    FROM triune.rejected AS r GROUP BY 1 ORDER BY max(r.rejected_at) DESC, 1 LIMIT rows_max
$$;
