
-- What users can see ------------------------------------------------------------------------------------------------

-- The catalog ends each argument of a trigger with a zero byte. Returns the one at `place`, counted from 1.
CREATE OR REPLACE FUNCTION triune.trigger_argument(arguments bytea, place integer) RETURNS text
LANGUAGE plpgsql STABLE SET search_path = pg_catalog, pg_temp AS $$
BEGIN
    FOR skipped IN 2 .. place LOOP
        arguments := substr(arguments, position(decode('00', 'hex') IN arguments) + 1);
    END LOOP;
    RETURN convert_from(substr(arguments, 1, position(decode('00', 'hex') IN arguments) - 1), getdatabaseencoding());
END $$;

-- The triggers of all tracks. In `events`, 4 is INSERT, 8 DELETE, 16 UPDATE and 32 TRUNCATE.
CREATE OR REPLACE VIEW triune.track_triggers AS
SELECT tgrelid::regclass AS on_table, coalesce(pg_partition_root(tgrelid), tgrelid::regclass) AS root, tgname AS trigger_name,
    substring(tgname::text FROM '^triune_(.*)_') COLLATE "default" AS track, tgtype & 60 AS events, tgenabled IN ('O', 'A') AS is_enabled,
    tgparentid <> 0 AS is_inherited, tgargs AS arguments
FROM pg_catalog.pg_trigger
WHERE tgnargs = 2 AND tgfoid IN (SELECT oid FROM pg_catalog.pg_proc WHERE pronamespace = 'triune_tracks'::regnamespace);

-- The health of a track is computed from the catalog when it is asked for, so an idle track costs nothing.
CREATE OR REPLACE VIEW triune.tracked AS
WITH tracks AS (
    SELECT on_table AS relation, track AS name, bit_or(events) AS events,
        min(triune.trigger_argument(arguments, 1)) AS invalidate,
        min(substring(triune.trigger_argument(arguments, 2) FROM '^[0-9]{1,2}$'))::integer AS database
    FROM triune.track_triggers WHERE NOT is_inherited GROUP BY on_table, track
    -- A partition has a trigger for TRUNCATE of its own.
    HAVING bit_or(events) <> 32 OR pg_partition_root(on_table) = on_table
), disabled AS (
    SELECT root AS relation, track AS name, min(format('the trigger %s on %s is disabled', trigger_name, on_table)) AS failure
    FROM triune.track_triggers WHERE NOT is_enabled GROUP BY root, track
), checked AS MATERIALIZED (
    SELECT relation, name, invalidate, database, coalesce(disabled.failure, triune.obstacle_to(relation, invalidate), CASE
        WHEN events <> 60 THEN 'a trigger of the track is missing; call triune.track again'
        WHEN pg_partition_root(relation) IS NULL AND relation IN (SELECT srrelid FROM pg_catalog.pg_subscription_rel)
            THEN 'a subscription writes to the table, and fires no triggers for statements'
        WHEN EXISTS (SELECT FROM triune.rejected WHERE truncated = relation) THEN 'a TRUNCATE was not captured; see triune.rejected'
    END) AS failure
    FROM tracks LEFT JOIN disabled USING (relation, name)
)
SELECT relation, name, invalidate, database, CASE WHEN failure IS NULL THEN 'ok' ELSE 'failing' END AS state, failure FROM checked;

CREATE OR REPLACE FUNCTION triune.text_of(bytes bytea) RETURNS text LANGUAGE plpgsql STABLE SET search_path = pg_catalog, pg_temp AS $$
BEGIN
    RETURN convert_from(bytes, 'UTF8');
EXCEPTION WHEN data_exception THEN
    RETURN E'\\x' || encode(bytes, 'hex');
END $$;

-- Returns a call as text. A record is MQ.PRODUCE, its topic, key and value, and then what triune.record_options gives.
CREATE OR REPLACE FUNCTION triune.decode_call(
    call bytea[], OUT command text, OUT topic text, OUT key text, OUT value text, OUT headers jsonb, OUT args text[]
) LANGUAGE plpgsql STABLE SET search_path = pg_catalog, pg_temp AS $$
DECLARE
    place integer := 4;
BEGIN
    command := upper(triune.text_of(call[1]) COLLATE "C");
    args := ARRAY(SELECT triune.text_of(arg) FROM unnest(call[2 : ]) AS arg);
    IF command IS DISTINCT FROM 'MQ.PRODUCE' THEN
        key := args[1];
        value := CASE command WHEN 'KV.PUT' THEN args[2] END;
        RETURN;
    END IF;
    topic := args[1];
    key := args[2];
    value := args[3];
    WHILE place <= cardinality(args) LOOP
        CASE args[place]
            WHEN 'NOKEY' THEN key := NULL;
            WHEN 'NOVALUE' THEN value := NULL;
            WHEN 'HEADER' THEN
                headers := coalesce(headers, '{}') || jsonb_build_object(args[place + 1], args[place + 2]);
                place := place + 2;
            ELSE place := place + 1;
        END CASE;
        place := place + 1;
    END LOOP;
END $$;

-- The calls of the current transaction, for an application's tests. It also shows the keys of tracked rows that the
-- role has changed, even if it may not select their columns. A record comes without its identity, which no test can predict.
CREATE OR REPLACE VIEW triune.pending WITH (security_barrier) AS
SELECT row_number() OVER (ORDER BY c.n) AS n, db::integer AS database, decoded.*
FROM triune.calls AS c,
    triune.decode_call(CASE WHEN c.args[1] = 'MQ.PRODUCE' THEN pg_catalog.trim_array(c.args, 2) ELSE c.args END) AS decoded
WHERE txn = triune.first_txn_of(pg_catalog.pg_current_xact_id_if_assigned()) | triune.server_tag() ORDER BY c.n;

CREATE OR REPLACE VIEW triune.rejected_calls AS
SELECT txn, n, reason, committed_at, rejected_at, db::integer AS database, decoded.*
FROM triune.rejected AS r, triune.decode_call(r.args) AS decoded;
