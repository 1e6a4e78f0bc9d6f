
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
