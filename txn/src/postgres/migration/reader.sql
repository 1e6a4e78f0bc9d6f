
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

-- Returns the change with another operation and other images.
CREATE OR REPLACE FUNCTION triune.with_event(change text[], op text, before text, after text)
RETURNS text[] LANGUAGE sql IMMUTABLE AS $$
    SELECT change[1 : 3] || ARRAY[op, change[5], before, after] || change[8 : ]
$$;

-- Returns the change as one that only invalidates.
CREATE OR REPLACE FUNCTION triune.without_record(change text[]) RETURNS text[] LANGUAGE sql IMMUTABLE AS $$
    SELECT change[1 : 3] || NULL::text || change[5 : ]
$$;

-- Where the columns of a key are in an image.
CREATE OR REPLACE FUNCTION triune.key_places(template text, columns text[]) RETURNS integer[] LANGUAGE plpgsql IMMUTABLE AS $$
BEGIN
    RETURN ARRAY(SELECT place FROM unnest(columns) WITH ORDINALITY AS c (description, place)
                 WHERE triune.name_in(description) = ANY ((SELECT triune.template_columns(template))::text[])
                 ORDER BY triune.name_in(description));
END $$;

-- Up to the first quote, every comma ends a field. Most keys are there, and need no regular expression.
CREATE OR REPLACE FUNCTION triune.field_of(image text, place integer) RETURNS text LANGUAGE sql IMMUTABLE AS $$
    SELECT coalesce(nullif(split_part(split_part(right(split_part(image, '"', 1), -1), ',', place), ')', 1), ''),
        (triune.fields_of(image))[place], '"')
$$;

CREATE OR REPLACE FUNCTION triune.fields_at(image text, places integer[]) RETURNS text[] LANGUAGE plpgsql IMMUTABLE AS $$
DECLARE
    place  integer;
    fields pg_catalog.text[];
BEGIN
    FOREACH place IN ARRAY places LOOP
        fields := array_append(fields, triune.field_of(image, place));
    END LOOP;
    RETURN fields;
END $$;

-- Returns a text that is equal for images with equal keys. The key itself is built by Triune.
CREATE OR REPLACE FUNCTION triune.key_in(image text, places integer[]) RETURNS text LANGUAGE sql STABLE AS $$
    SELECT CASE cardinality(places) WHEN 1 THEN triune.field_of(image, places[1]) ELSE triune.fields_at(image, places)::text END
$$;

-- A hash of the topic and the key of a change's record.
CREATE OR REPLACE FUNCTION triune.subject_of(change text[]) RETURNS bigint LANGUAGE sql STABLE AS $$
    SELECT CASE WHEN change[4] IS NOT NULL THEN hashtextextended(change[2]
        || triune.key_in(change[CASE change[4] WHEN 'd' THEN 6 ELSE 7 END], triune.key_places(change[5], change[15 : ])), 0) END
$$;

CREATE OR REPLACE FUNCTION triune.size_of(args bytea[], change text[]) RETURNS integer LANGUAGE sql STABLE AS $$
    SELECT coalesce(pg_column_size(args), pg_column_size(change), 0)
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
-- avoids both: each waiting transaction has at least `from_seq`, the seq of that call's first row, or had not finished
-- in the hint's snapshot. The last call returned is the one with which `bytes` exceeds its limit.
--
-- `summary` has 1 the version, 2 whether triune.prepare has run, 3 the hint (none for the history), 4 the cluster, 5 the
-- batch, 6 the base of positions, 7 whether a cluster has knocked, and 8 the highest seq. Columns would cost each call.
CREATE OR REPLACE FUNCTION triune.read(
    transactions_max bigint, rows_max bigint, bytes_max bigint, last_hint text, from_seq bigint
) RETURNS TABLE (
    txn bigint, n bigint, seq bigint, committed_at timestamptz, db smallint, invalidates boolean, args bytea[], change text[],
    command_at timestamptz, bytes bigint, summary text[]
) LANGUAGE plpgsql STABLE SECURITY DEFINER SET search_path = pg_catalog, pg_temp
SET enable_seqscan = off SET enable_bitmapscan = off SET jit = off SET plan_cache_mode = force_generic_plan AS $$
DECLARE
    lowest constant bigint := -9223372036854775807;
    last   text[] := string_to_array(last_hint, ' ');
    origin text;
    seen   pg_snapshot;
    state  triune.state;
    hint   text;
    highest_seq bigint;
BEGIN
    SELECT * INTO state FROM triune.state s WHERE triune.check_session() ORDER BY s.batch DESC LIMIT 1;
    -- Another server, or a restored table, has other xids.
    origin := concat_ws('/', triune.server_tag(), pg_relation_filenode('triune.commits'), state.generation);
    IF last[1] = origin AND last[2]::bigint <= state.batch THEN
        seen := last[3];
        -- The sums keep the planner from choosing the index on seq.
        SELECT least(from_seq, min(m.seq + 0)) INTO from_seq FROM triune.commits m
        WHERE m.txn >= triune.first_txn_of(pg_snapshot_xmax(seen)) AND m.txn < triune.first_txn_of(pg_snapshot_xmax(pg_current_snapshot()));
        IF pg_snapshot_xmin(seen) < pg_snapshot_xmax(seen) THEN
            SELECT least(from_seq, min((
                SELECT min(m.seq + 0) FROM triune.commits m
                WHERE m.txn BETWEEN triune.first_txn_of(running) AND triune.first_txn_of(running) + 1048575)))
            INTO from_seq FROM pg_snapshot_xip(seen) AS running;
        END IF;
    ELSE
        from_seq := lowest;
    END IF;
    IF state.delivered < state.logged THEN
        -- A loop ends at the limit. A query would go on, and read every further batch whole.
        bytes := 0;
        FOR txn, committed_at, db, invalidates, args, change, n IN SELECT * FROM triune.history(state.delivered) LIMIT rows_max LOOP
            seq := lowest + n;
            bytes := bytes + triune.size_of(args, change);
            RETURN NEXT;
            EXIT WHEN bytes > bytes_max;
        END LOOP;
        txn := NULL;
        -- What waits in the tables comes after the history.
        highest_seq := greatest(lowest + state.logged, (SELECT max(m.seq) FROM triune.commits m));
    ELSE
        SELECT m.seq INTO highest_seq FROM triune.commits m WHERE m.seq >= from_seq ORDER BY m.seq DESC LIMIT 1;
        IF FOUND THEN
            RETURN QUERY SELECT * FROM (
                SELECT page.txn, c.n, page.seq, page.committed_at, c.db, c.invalidates, c.args, c.change,
                    CASE WHEN NOT page.is_ordered THEN c.command_at END,
                    sum(triune.size_of(c.args, c.change)) OVER (ROWS UNBOUNDED PRECEDING) AS total, NULL::text[]
                FROM (SELECT * FROM triune.commits m WHERE m.seq >= from_seq ORDER BY m.seq, m.txn LIMIT transactions_max + 1) AS page
                -- The outer join returns a transaction whose calls were deleted by hand, so that it is settled like any other.
                LEFT JOIN LATERAL (
                    SELECT * FROM triune.calls c WHERE c.txn = page.txn AND c.n > coalesce(page.applied_n, lowest) ORDER BY c.n OFFSET 0
                ) AS c ON true LIMIT rows_max
            ) AS c WHERE total - triune.size_of(c.args, c.change) <= bytes_max;
        END IF;
        hint := concat_ws(' ', origin, coalesce(state.batch, 0), pg_current_snapshot());
    END IF;
    seq := coalesce(state.seq + 1, lowest);
    summary := ARRAY[triune.version(), state.server_start = pg_postmaster_start_time(), hint, state.cluster, state.batch,
        state.is_knocked, highest_seq]::text[];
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
DECLARE
    layout record;
    places integer[];
BEGIN
    PERFORM triune.lock_state();
    WITH marked AS (UPDATE triune.commits SET is_ordered = true WHERE txn = ANY (txns) AND NOT is_ordered RETURNING txn)
    SELECT array_agg(txn) INTO txns FROM marked;
    -- Images with different columns cannot be compared.
    FOR layout IN
        SELECT change[1] AS relation, change[9] AS name, change[5] AS key, change[15 : ] AS columns,
            bool_or(command_at = 'epoch') AS is_deferrable
        FROM triune.calls WHERE txn = ANY (txns) AND change[4] IN ('c', 'u', 'd') GROUP BY 1, 2, 3, 4
    LOOP
        places := triune.key_places(layout.key, layout.columns);
        -- An update of the key becomes a delete and an insert. Places in the WAL are even, so the next `n` is free.
        WITH moves AS MATERIALIZED (
            SELECT * FROM triune.calls WHERE txn = ANY (txns) AND change[4] = 'u'
                AND (change[1], change[9], change[5], change[15 : ]) = (layout.relation, layout.name, layout.key, layout.columns)
                AND triune.key_in(change[6], places) <> triune.key_in(change[7], places)
        ), deletes AS (
            UPDATE triune.calls SET change = triune.with_event(moves.change, 'd', moves.change[6], NULL)
            FROM moves WHERE calls.txn = ANY (ARRAY[moves.txn]) AND calls.n = moves.n
        )
        INSERT INTO triune.calls (txn, n, command_at, db, draws_seq, change)
        SELECT txn, n + 1, command_at, db, false, triune.with_event(change, 'c', NULL, change[7]) FROM moves;

        WITH walks AS MATERIALIZED (
            SELECT txn, array_agg(n ORDER BY n) AS numbers,
                triune.walk(array_agg(before ORDER BY n), array_agg(after ORDER BY n)) AS steps
            FROM (
                SELECT txn, n, command_at, triune.key_in(change[CASE change[4] WHEN 'd' THEN 6 ELSE 7 END], places) COLLATE "C" AS key,
                    CASE change[4] WHEN 'c' THEN '' ELSE hashtextextended(change[6], 0)::text END AS before,
                    CASE change[4] WHEN 'd' THEN '' ELSE hashtextextended(change[7], 0)::text END AS after
                FROM triune.calls WHERE txn = ANY (txns) AND change[4] IN ('c', 'u', 'd')
                    AND (change[1], change[9], change[5], change[15 : ]) = (layout.relation, layout.name, layout.key, layout.columns) OFFSET 0
            ) AS changes WHERE before <> after GROUP BY txn, key, CASE WHEN NOT layout.is_deferrable THEN command_at END HAVING count(*) > 1
        )
        UPDATE triune.calls SET change = (
            SELECT CASE WHEN move.is_step THEN moved.change ELSE triune.without_record(moved.change) END
            FROM triune.calls AS moved WHERE moved.txn = calls.txn AND moved.n = move.source)
        FROM (
            -- The changes that cancel out come last, and still invalidate.
            SELECT txn, n, numbers[step] AS source, nth <= cardinality(steps) AS is_step FROM walks, unnest(numbers,
                steps || ARRAY(SELECT generate_subscripts(numbers, 1) EXCEPT SELECT unnest(steps) ORDER BY 1)
            ) WITH ORDINALITY AS pairs (n, step, nth) WHERE steps IS NOT NULL OFFSET 0
        ) AS move
        WHERE calls.txn = ANY (ARRAY[move.txn]) AND calls.n = move.n AND (move.source <> move.n OR NOT move.is_step);
    END LOOP;
    RETURN true;
END $$;

-- Notes why Triune cannot make records of these changes. Whichever member settles them then rejects them.
CREATE OR REPLACE FUNCTION triune.mark_problems(txns bigint[], ns bigint[], reasons text[]) RETURNS boolean
LANGUAGE plpgsql SECURITY DEFINER SET search_path = pg_catalog, pg_temp SET lock_timeout = '5s'
SET enable_seqscan = off SET enable_hashjoin = off SET enable_mergejoin = off SET jit = off AS $$
BEGIN
    PERFORM triune.lock_state();
    UPDATE triune.calls SET change[10] = reason FROM unnest(txns, ns, reasons) AS problem (txn, n, reason)
    WHERE calls.txn = ANY (ARRAY[problem.txn]) AND calls.n = problem.n;
    RETURN true;
END $$;

-- Copies calls to triune.rejected. The transaction 0 stands for calls from the history. A change with a problem of
-- its own is left to triune.reject_problems.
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
    SELECT txn, n, db, invalidates, args, change, triune.subject_of(change), why, committed_at
    FROM triune.calls JOIN triune.commits USING (txn)
    WHERE txn = of_txn AND n <= last_n AND (n > after_n) IS NOT FALSE AND change[10] IS NULL
    ON CONFLICT DO NOTHING;
    -- Only the invalidations were applied, so only those go into the history.
    DELETE FROM triune.calls
    WHERE txn = of_txn AND n <= last_n AND (n > after_n) IS NOT FALSE AND args IS NOT NULL AND NOT invalidates;
    UPDATE triune.calls SET change = triune.without_record(change)
    WHERE txn = of_txn AND n <= last_n AND (n > after_n) IS NOT FALSE AND change IS NOT NULL AND change[10] IS NULL;
END $$;

-- Whether an update gives a record.
CREATE OR REPLACE FUNCTION triune.is_published_update(change text[]) RETURNS boolean LANGUAGE sql STABLE AS $$
    SELECT CASE WHEN strpos(change[15 : ]::text, '"-') = 0 THEN change[6] <> change[7] ELSE EXISTS (
        SELECT FROM unnest(change[15 : ], triune.fields_of(change[6]), triune.fields_of(change[7])) AS c (description, before, after)
        WHERE description NOT LIKE '-%' AND before IS DISTINCT FROM after) END
$$;

-- A rejected change must not be repeated once its key has a newer record. Repeated transactions have negative ids.
CREATE OR REPLACE FUNCTION triune.supersede(txns bigint[], lasts bigint[]) RETURNS void LANGUAGE sql AS $$
    WITH newer AS MATERIALIZED (
        SELECT m.seq, c.txn, c.n, triune.subject_of(c.change) AS subject
        FROM unnest(txns, lasts) AS part (txn, last_n)
        JOIN triune.commits AS m ON m.txn = part.txn
        JOIN triune.calls AS c ON c.txn = part.txn AND c.n <= part.last_n
        WHERE c.change[4] IS NOT NULL AND c.change[10] IS NULL
            AND (c.change[4] <> 'u' OR triune.is_published_update(c.change))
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
        AND triune.subject_of(change) = ANY (ARRAY(SELECT subject FROM newer WHERE txn > 0))
$$;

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

-- Copies the changes with a problem to triune.rejected. Only a row that was too large heals with its next record.
CREATE OR REPLACE FUNCTION triune.reject_problems(calls triune.applied_call[], logged bigint) RETURNS void LANGUAGE sql AS $$
    INSERT INTO triune.rejected (txn, n, db, change, subject, is_superseded, reason, committed_at)
    SELECT txn, logged + ordinality, db, change, subject, is_superseded IS TRUE, change[10], committed_at FROM (
        SELECT *, bool_or(change[10] IS NULL AND subject IS NOT NULL AND (change[4] <> 'u' OR triune.is_published_update(change)))
            OVER (PARTITION BY subject ORDER BY ordinality DESC) AS is_superseded
        FROM (SELECT *, triune.subject_of(change) AS subject FROM unnest(calls) WITH ORDINALITY OFFSET 0) AS c
    ) AS c WHERE change[10] IS NOT NULL ON CONFLICT DO NOTHING;
    UPDATE triune.tracks SET outdated = 'changes were not published' WHERE outdated IS NULL AND EXISTS (
        SELECT FROM unnest(calls) WHERE change[10] NOT LIKE 'the row has more than %'
            AND change[1] = relation::oid::text AND change[9] = name AND committed_at > tracked_at);
$$;

-- Notes the columns that records have had. The catalog shows no trace of a column that was renamed and renamed back.
CREATE OR REPLACE FUNCTION triune.note_columns(calls triune.applied_call[]) RETURNS void LANGUAGE plpgsql AS $$
DECLARE
    seen pg_catalog.record;
BEGIN
    FOR seen IN
        SELECT change[1]::oid AS relation, change[9] AS name, change[15 : ] COLLATE "C" AS columns,
            max(committed_at) AS at, max(txn) AS txn
        FROM unnest(calls) WITH ORDINALITY WHERE cardinality(change) > 14 GROUP BY change[1], 2, 3 ORDER BY max(ordinality)
    LOOP
        UPDATE triune.tracks SET columns = columns || seen.columns[cardinality(columns) + 1 : ],
            outdated = CASE WHEN seen.columns[1 : cardinality(columns)] <> columns THEN 'records were published with other columns' END
        WHERE relation = seen.relation AND name = seen.name AND columns <> seen.columns AND outdated IS NULL
            -- A migration writes rows, changes the columns, and then calls triune.track in the same transaction.
            AND seen.at > tracked_at AND seen.txn <> tracked_in;
    END LOOP;
END $$;

-- Deletes and returns the calls of a batch that has a large transaction.
CREATE OR REPLACE FUNCTION triune.take_parts(
    txns bigint[], lasts bigint[], OUT highest bigint, OUT moved triune.applied_call[], OUT has_problems boolean
) LANGUAGE sql AS $$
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
        SELECT c.*, parts.seq, parts.committed_at FROM parts, LATERAL (
            SELECT ctid AS place, * FROM triune.calls WHERE txn = parts.txn AND n > after_n AND n <= last_n OFFSET 0
        ) AS c
    ), deleted AS (
        DELETE FROM triune.calls WHERE ctid = ANY (ARRAY(SELECT place FROM found))
    )
    SELECT max(seq), coalesce(array_agg(ROW(txn, committed_at, db, invalidates, args, change)::triune.applied_call ORDER BY seq, txn, n), '{}'),
        bool_or(change[10] IS NOT NULL) FILTER (WHERE args IS NULL) FROM found
$$;

-- If the state is the expected one: moves the calls of a batch to the history or to triune.rejected, and sets the state.
-- A transaction, or a part of it, is given by its id and its last `n`, which is the highest bigint for its end.
-- The first ones have a reason each, and are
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
    whole     constant bigint := 9223372036854775807;
    highest   bigint;
    has_problems boolean; -- NULL without changes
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

    IF whole = ALL (lasts) THEN
        WITH finished AS (DELETE FROM triune.commits WHERE txn = ANY (txns) RETURNING seq, txn, committed_at), deleted AS (
            -- With an equality, the planner could make the whole index the outer side of the loop.
            DELETE FROM triune.calls AS c USING finished AS m WHERE c.txn BETWEEN m.txn AND m.txn
            RETURNING seq, c.txn, n, ROW(c.txn, committed_at, db, invalidates, args, change)::triune.applied_call AS call,
                CASE WHEN args IS NULL THEN change[10] IS NOT NULL END AS has_problem
        )
        SELECT max(seq), coalesce(array_agg(call ORDER BY seq, txn, n), '{}'), bool_or(has_problem)
        INTO highest, moved, has_problems FROM deleted;
    ELSE
        SELECT * INTO highest, moved, has_problems FROM triune.take_parts(txns, lasts);
    END IF;
    IF has_problems THEN
        PERFORM triune.reject_problems(moved, old.logged);
    END IF;
    IF has_problems IS NOT NULL THEN
        PERFORM triune.note_columns(moved);
    END IF;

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

-- Returns waiting calls and changes that invalidate, and then one row with the bookmark for the next call.
-- A pass goes through the calls by id, and skips the transactions that had finished when the previous pass began. The
-- bookmark has the server, the snapshots of the previous pass and of this one, and the last call of this one.
CREATE OR REPLACE FUNCTION triune.invalidations(
    INOUT bookmark text, OUT db smallint, OUT key bytea, OUT change text[], OUT has_more boolean
) RETURNS SETOF record LANGUAGE plpgsql STABLE SECURITY DEFINER SET search_path = pg_catalog, pg_temp
SET enable_seqscan = off SET enable_bitmapscan = off SET jit = off AS $$
DECLARE
    last     text[]      := CASE WHEN split_part(bookmark, ' ', 1) = triune.server_tag()::text THEN string_to_array(bookmark, ' ', '-') END;
    previous pg_snapshot := last[2];
    current  pg_snapshot := coalesce(last[3]::pg_snapshot, pg_current_snapshot());
    last_txn bigint      := coalesce(last[4]::bigint, triune.first_txn_of(pg_snapshot_xmin(previous)) - 1, -9223372036854775807);
    last_n   bigint      := coalesce(last[5]::bigint, 0);
    is_known boolean;
    calls    integer := 0;
    bytes    bigint := 0;
BEGIN
    bookmark := NULL;
    has_more := NOT triune.check_session();
    FOR last_txn, last_n, db, key, change, is_known IN
        SELECT c.txn, c.n, c.db, CASE WHEN c.invalidates THEN c.args[2] END, c.change,
            CASE WHEN c.txn > 0 THEN pg_visible_in_snapshot((c.txn >> 20)::text::xid8, previous) END
        FROM triune.calls AS c WHERE (c.txn, c.n) > (last_txn, last_n) ORDER BY c.txn, c.n
    LOOP
        IF is_known IS NOT TRUE AND (key IS NOT NULL OR change[8] IS NOT NULL) THEN
            bytes := bytes + coalesce(length(key), pg_column_size(change));
            RETURN NEXT;
        END IF;
        calls := calls + 1;
        has_more := calls = 1000 OR bytes > 250000;
        EXIT WHEN has_more;
    END LOOP;
    key := NULL;
    change := NULL;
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
    -- So does a change that can never become a record.
    WITH taken AS (
        DELETE FROM triune.rejected WHERE num_nonnulls(args, change) > 0 AND (change[10] IS NULL OR is_superseded) RETURNING *
    ), placed AS (
        SELECT txn, min(committed_at) AS committed_at, row_number() OVER (ORDER BY min(rejected_at) DESC, txn DESC) AS place
        FROM taken WHERE NOT is_superseded GROUP BY txn
    ), calls AS (
        INSERT INTO triune.calls (txn, n, db, draws_seq, invalidates, args, change)
        SELECT -triune.current_txn() - place, n, db, false, invalidates, args, change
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
    CASE mod(extract(second FROM now())::integer, 4)
        WHEN 0 THEN PERFORM triune.return_space('triune.calls', 0);
        WHEN 1 THEN PERFORM triune.return_space('triune.commits', 0);
        WHEN 2 THEN DELETE FROM triune.tracks WHERE pg_table_is_visible(relation) IS NULL; -- the table was dropped
        ELSE PERFORM triune.return_space('triune.applied', 2 * coalesce(state.logged_bytes - oldest.logged_bytes, 0));
    END CASE;
    RETURN is_full;
END $$;

-- The tracks whose backfill runs. With `checks_all`, also those with a trigger that no baseline has: one of a new
-- partition or of a restored table.
CREATE OR REPLACE FUNCTION triune.due_tracks(checks_all boolean) RETURNS TABLE (of_table regclass, track text)
LANGUAGE plpgsql STABLE SECURITY DEFINER SET search_path = pg_catalog, pg_temp SET jit = off
SET plan_cache_mode = force_generic_plan AS $$
BEGIN
    RETURN QUERY SELECT relation, name FROM triune.tracks WHERE is_running AND (checks_all OR failure IS NULL)
    UNION
    SELECT coalesce(pg_partition_root(tgrelid), tgrelid), triune.track_of(tgname) FROM pg_trigger
    WHERE checks_all AND tgnargs > 0 AND tgtype & 1 = 1 AND tgname LIKE 'triune%'
        -- The owner of a track can write anything into its baseline, so that counts only for its own table.
        -- NOT IN reads the tracks once, into a hash table. NOT EXISTS would look up each.
        AND (oid, coalesce(pg_partition_root(tgrelid)::oid, tgrelid)) NOT IN (SELECT unnest(row_triggers), relation::oid FROM triune.tracks);
END $$;

-- Lets the owner of each tracked table do a piece of its work, and returns whether any has more. This runs as the
-- source's role and not as the schema's owner, because the functions that it calls belong to others.
CREATE OR REPLACE FUNCTION triune.backfill(checks_all boolean) RETURNS boolean
LANGUAGE plpgsql SET search_path = pg_catalog, pg_temp SET jit = off AS $$
DECLARE
    worker   record;
    has_more boolean := NOT triune.check_session();
BEGIN
    FOR worker IN
        SELECT due.*, p.oid, p.xmin::text AS version, p.proname FROM triune.due_tracks(checks_all) AS due, LATERAL (
            SELECT oid, xmin, proname FROM pg_proc WHERE prosecdef AND oid = to_regprocedure('triune_tracks.work_'
                || substring((triune.owner_function_of(of_table, track)).proname FROM '[0-9]+$') || '(regclass, text)') OFFSET 0) AS p
        ORDER BY random()
    LOOP
        BEGIN
            EXECUTE format('SELECT triune_tracks.%I($1, $2)', worker.proname) INTO has_more USING worker.of_table, worker.track;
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

-- If `seen` comes back unchanged, no transaction has ended since that call, and the tracks were not checked again.
CREATE OR REPLACE FUNCTION triune.backlog(
    OUT transactions bigint, OUT oldest_ms bigint, OUT rejected bigint, OUT tracking_failure text, INOUT seen text DEFAULT NULL
) LANGUAGE plpgsql STABLE SECURITY DEFINER SET search_path = pg_catalog, pg_temp SET enable_seqscan = off SET jit = off AS $$
DECLARE
    present constant text := concat_ws(' ', triune.server_tag(), pg_current_snapshot());
BEGIN
    -- The history counts calls, not transactions.
    SELECT count(*) + coalesce((SELECT logged - delivered FROM triune.state ORDER BY batch DESC LIMIT 1), 0),
        greatest(extract(epoch FROM clock_timestamp() - min(committed_at)) * 1000, 0), (SELECT count(DISTINCT txn) FROM triune.rejected)
    INTO transactions, oldest_ms, rejected FROM (SELECT committed_at FROM triune.commits ORDER BY seq) AS waiting;
    IF seen IS DISTINCT FROM present THEN
        SELECT coalesce(min(relation || ': ' || failure), min(relation || ': ' || outdated))
            || coalesce(' (and ' || nullif(count(coalesce(failure, outdated)) - 1, 0) || ' more in triune.tracked)', '')
        INTO tracking_failure FROM triune.tracked;
    END IF;
    seen := present;
END $$;

-- For the console. The tracks with a problem come first.
CREATE OR REPLACE FUNCTION triune.list_tracks(rows_max bigint)
RETURNS TABLE (relation text, topic text, invalidate text, state text, backfilled_rows bigint, problem text)
LANGUAGE sql STABLE SECURITY DEFINER SET search_path = pg_catalog, pg_temp SET jit = off AS $$
    SELECT t.relation::text, left(t.topic, 1000), left(t.invalidate, 1000), t.state, t.backfilled_rows,
        left(coalesce(t.failure, t.outdated), 1000)
    FROM triune.tracked AS t ORDER BY t.failure IS NULL, t.outdated IS NULL, 1, t.name LIMIT rows_max
$$;

-- For the console. One cause often rejects many transactions, so each reason is listed once.
CREATE OR REPLACE FUNCTION triune.list_rejections(rows_max bigint)
RETURNS TABLE (reason text, transactions bigint, last_at_ms bigint)
LANGUAGE sql STABLE SECURITY DEFINER SET search_path = pg_catalog, pg_temp SET jit = off AS $$
    SELECT left(r.reason, 1000), count(DISTINCT r.txn), (extract(epoch FROM max(r.rejected_at)) * 1000)::bigint
    FROM triune.rejected AS r GROUP BY 1 ORDER BY max(r.rejected_at) DESC, 1 LIMIT rows_max
$$;
