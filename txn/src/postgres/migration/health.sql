
-- What users can see ------------------------------------------------------------------------------------------------
-- The health of a track is computed from the catalog when it is asked for, so an idle track costs nothing.

CREATE OR REPLACE FUNCTION triune.track_of(trigger_name name) RETURNS text LANGUAGE sql IMMUTABLE AS $$
    SELECT left(substr(trigger_name, 8), -1 - length(split_part(trigger_name, '_', -1))) COLLATE "default"
$$;

-- Returns NULL for a trigger that triune.track has not made.
CREATE OR REPLACE FUNCTION triune.settings_of(arguments bytea) RETURNS triune.settings LANGUAGE plpgsql STABLE AS $$
BEGIN
    RETURN convert_from(substr(arguments, 1, position(decode('00', 'hex') IN arguments) - 1), getdatabaseencoding())::triune.settings;
EXCEPTION WHEN data_exception THEN
    RETURN NULL;
END $$;

-- The tracks, by their triggers for inserts.
CREATE OR REPLACE VIEW triune.track_triggers AS
SELECT tgrelid::regclass AS relation, triune.track_of(tgname) AS name, triune.settings_of(tgargs) AS settings
FROM pg_catalog.pg_trigger JOIN pg_catalog.pg_proc ON pg_proc.oid = tgfoid
WHERE tgparentid = 0 AND tgtype & 4 > 0 AND tgnargs > 0 AND pronamespace IN ('triune'::regnamespace, 'triune_tracks'::regnamespace);

-- The table and its partitions. pg_partition_tree would wait for their locks.
CREATE OR REPLACE FUNCTION triune.tree_of(relation oid) RETURNS oid[] LANGUAGE plpgsql STABLE AS $$
BEGIN
    RETURN ARRAY(WITH RECURSIVE tree (member) AS (
        SELECT relation UNION ALL SELECT inhrelid FROM pg_catalog.pg_inherits JOIN tree ON inhparent = member
    ) TABLE tree);
END $$;

CREATE OR REPLACE FUNCTION triune.triggers_of(tables oid[], track text)
RETURNS TABLE (id oid, on_table regclass, name name, is_for_rows boolean, is_enabled boolean, version text) LANGUAGE sql STABLE AS $$
    SELECT t.oid, tgrelid::regclass, tgname, tgtype & 1 = 1, tgenabled IN ('O', 'A'),
        -- A copy records nothing while its new owner lacks the right.
        concat_ws(' ', t.oid, t.xmin, CASE WHEN proname <> 'capture' AND tgtype & 32 = 0 THEN proowner END)
    FROM pg_catalog.pg_trigger AS t JOIN pg_catalog.pg_proc ON pg_proc.oid = tgfoid
    WHERE tgrelid = ANY (tables) AND triune.track_of(tgname) = track AND pronamespace IN ('triune'::regnamespace, 'triune_tracks'::regnamespace)
$$;

CREATE OR REPLACE FUNCTION triune.files_of(tables oid[]) RETURNS text[] LANGUAGE plpgsql STABLE AS $$
BEGIN
    RETURN ARRAY(SELECT concat_ws(' ', oid, relfilenode) FROM pg_catalog.pg_class WHERE oid = ANY (tables));
END $$;

-- The track's copy of triune.capture.
CREATE OR REPLACE FUNCTION triune.owner_function_of(relation oid, track text, OUT proname name, OUT proowner oid)
LANGUAGE plpgsql STABLE AS $$
BEGIN
    SELECT p.proname, p.proowner INTO proname, proowner FROM pg_catalog.pg_trigger JOIN pg_catalog.pg_proc AS p ON p.oid = tgfoid
    WHERE tgrelid = relation AND tgname = 'triune_' || track || '_truncate' AND pronamespace = 'triune_tracks'::regnamespace;
END $$;

CREATE OR REPLACE FUNCTION triune.primary_key_of(relation oid) RETURNS text[] LANGUAGE plpgsql STABLE AS $$
BEGIN
    RETURN ARRAY(
        SELECT attname FROM pg_catalog.pg_constraint JOIN pg_catalog.pg_attribute ON attrelid = conrelid AND attnum = ANY (conkey)
        WHERE conrelid = relation AND contype = 'p' ORDER BY array_position(conkey, attnum));
END $$;

-- The columns that a change would have now.
CREATE OR REPLACE FUNCTION triune.stored_columns(relation oid, settings triune.settings, names text[])
RETURNS text[] LANGUAGE plpgsql STABLE AS $$
BEGIN
    RETURN array_remove(ARRAY(SELECT triune.use_of(settings, name, names[number]) || triune.describe(type, typmod, name)
                              FROM triune.attributes_of(relation)), NULL);
END $$;

-- Why the track loses changes now, or NULL.
CREATE OR REPLACE FUNCTION triune.failure_of(track triune.tracks) RETURNS text
LANGUAGE plpgsql STABLE SET search_path = pg_catalog, pg_temp AS $$
DECLARE
    settings constant triune.settings := track.settings;
    tree     constant oid[] := triune.tree_of(track.relation);
    author   constant regrole := (triune.owner_function_of(track.relation, track.name)).proowner;
    key      constant text[] := triune.primary_key_of(track.relation);
    class    record;
BEGIN
    SELECT relkind, relowner, relispartition INTO class FROM pg_class WHERE oid = track.relation;
    RETURN coalesce(
        (SELECT CASE WHEN count(*) FILTER (WHERE on_table = track.relation) < CASE class.relkind WHEN 'p' THEN 2 ELSE 5 END
                     THEN 'a trigger of the track is missing'
                     ELSE min(format('the trigger %s on %s is disabled', name, on_table)) FILTER (WHERE NOT is_enabled) END
         FROM triune.triggers_of(tree, track.name)),
        (SELECT min(format('the column %s %s', needed, CASE WHEN name IS NULL THEN 'does not exist' ELSE 'may be one that was left out' END))
         FROM unnest(settings.needed) AS needed LEFT JOIN triune.attributes_of(track.relation) ON name = needed
         WHERE name IS NULL OR triune.use_of(settings, name, track.names[number]) IS NULL
             AND (name = ANY (settings.templated) OR settings.excluded IS NULL AND name = ANY (settings.published))),
        CASE WHEN NOT (settings.primary_key @> key AND settings.primary_key <@ key) THEN 'the primary key has changed'
             WHEN class.relispartition OR class.relkind = 'r' AND cardinality(tree) > 1 THEN 'the table has got a parent or a child'
             WHEN NOT (has_function_privilege(author, 'triune.append_changes'::regproc, 'EXECUTE') AND has_schema_privilege(author, 'triune', 'USAGE'))
                 THEN format('the role %s needs the right track', author)
             -- triune.plan_images refuses to run it.
             WHEN author <> class.relowner AND EXISTS (
                 SELECT FROM triune.attributes_of(track.relation) WHERE type >= 16384 AND triune.may_use(settings.filter, name))
                 THEN 'the table has got a new owner, and the filter may use a column whose type is not built in'
             -- The backfill would store it, as its progress.
             WHEN track.is_running AND settings.topic IS NOT NULL AND NOT key <@ settings.published THEN 'the primary key is left out'
             WHEN track.is_running AND author <> class.relowner THEN 'the table has got a new owner during its backfill' END,
        -- With default arguments, it makes the call of the worker ambiguous.
        (SELECT min(format('the function %s of the role %s hides the worker of the track', oid::regprocedure, proowner::regrole))
         FROM pg_proc WHERE pronamespace = 'triune_tracks'::regnamespace AND pronargs > 2 AND pronargs - pronargdefaults <= 2
             AND proname = (SELECT replace(copy.proname, 'capture', 'work') FROM triune.owner_function_of(track.relation, track.name) AS copy)));
END $$;

-- Why older records or cache keys may differ from the table, or NULL.
CREATE OR REPLACE FUNCTION triune.drift_of(track triune.tracks) RETURNS text
LANGUAGE plpgsql STABLE SET search_path = pg_catalog, pg_temp AS $$
DECLARE
    settings constant triune.settings := track.settings;
    tree     constant oid[] := triune.tree_of(track.relation);
BEGIN
    RETURN coalesce(
        (SELECT min(CASE
            WHEN attisdropped THEN CASE WHEN was = ANY (settings.needed) OR triune.use_of(settings, was, was) IS NOT NULL AND was IS NOT NULL
                                        THEN format('the column %s was dropped', was) END
            WHEN settings.excluded IS NOT NULL AND use IS NULL AND coalesce(was, attname) <> ALL (settings.excluded)
                THEN format('the column %s is not published yet', attname)
            -- ALTER TABLE can change the values and nothing else, with USING.
            WHEN (use IS NOT NULL OR settings.invalidate IS NOT NULL OR attname = ANY (settings.needed))
                AND a.xmin::text IS DISTINCT FROM track.attributes[attnum] AND NOT track.files <@ triune.files_of(tree)
                THEN format('the column %s has changed, and the table was rewritten', attname)
            WHEN use IS NULL AND attname <> ALL (settings.needed) THEN NULL
            WHEN was <> attname OR was IS NULL AND attname = ANY (track.names) THEN format('the column %s was renamed or replaced', attname)
            WHEN attgenerated = 'v' AND a.xmin::text IS DISTINCT FROM track.attributes[attnum] AND track.attributes IS NOT NULL
                OR was IS NULL AND EXISTS (SELECT FROM pg_attribute WHERE attrelid = ANY (tree) AND attname = a.attname AND atthasmissing)
                THEN format('the column %s has got values without a write', attname) END)
         FROM pg_attribute AS a, LATERAL (SELECT track.names[attnum], triune.use_of(settings, attname, track.names[attnum])) AS c (was, use)
         WHERE attrelid = track.relation AND attnum > 0),
        CASE WHEN (triune.stored_columns(track.relation, settings, track.names))[1 : cardinality(track.columns)] <> track.columns
            -- A column that was added since may have been replaced by one of the same name.
            OR settings.published IS NULL AND EXISTS (
                SELECT FROM pg_attribute WHERE attrelid = track.relation AND attnum > cardinality(track.attributes) AND attisdropped)
            THEN 'a column was dropped, or has another name or type' END,
        (SELECT CASE WHEN NOT track.triggers <@ array_agg(version) THEN 'a trigger was disabled for a time, or a partition was removed'
                     ELSE min(format('the partition %s is new, and Triune has not checked it yet', on_table))
                          FILTER (WHERE is_for_rows AND id <> ALL (track.row_triggers)) END
         FROM triune.triggers_of(tree, track.name)),
        -- After the crash of a single process, the server keeps its tag, but resets its statistics.
        (SELECT min(format('%s is unlogged, and a crash or a failover may have emptied it', oid::regclass))
         FROM pg_class WHERE oid = ANY (tree) AND relkind = 'r' AND relpersistence = 'u'
             AND (track.tracked_in & 1048575 <> triune.server_tag() OR track.tracked_at < (pg_stat_get_archiver()).stats_reset)));
END $$;

CREATE OR REPLACE FUNCTION triune.health_of(
    relation regclass, settings triune.settings, track triune.tracks, OUT columns text[], OUT failure text, OUT outdated text
) LANGUAGE plpgsql STABLE SET search_path = pg_catalog, pg_temp SET plan_cache_mode = force_generic_plan SET jit = off AS $$
BEGIN
    track.relation := relation;
    track.name := settings.name;
    track.settings := settings;
    IF track.identity IS DISTINCT FROM triune.identity_of(relation) THEN
        track.names := triune.assumed_names(settings, ARRAY(SELECT a FROM triune.attributes_of(relation) AS a));
        SELECT NULL, NULL, NULL, NULL INTO track.row_triggers, track.triggers, track.attributes, track.files;
    END IF;
    columns := ARRAY(SELECT name FROM triune.attributes_of(relation) WHERE triune.use_of(settings, name, track.names[number]) = '');
    failure := coalesce(triune.failure_of(track), 'the backfill has failed (' || track.failure || ')');
    outdated := coalesce(triune.drift_of(track), track.outdated);
END $$;

CREATE OR REPLACE VIEW triune.tracked AS
WITH rejections AS MATERIALIZED (
    SELECT change[1] AS of_table, change[9] AS track, max(committed_at) AS at, min(change[10]) AS problem FROM triune.rejected
    WHERE change IS NOT NULL AND NOT is_superseded GROUP BY 1, 2
)
SELECT relation, name, (s).topic, (s).invalidate, (s).database, (s).key, (s).format, health.columns, (s).filter,
    CASE WHEN NOT (s).backfill THEN 'off' WHEN is_running THEN 'running' ELSE 'done' END AS backfill,
    coalesce(row_count, 0) AS backfilled_rows, nullif(reltuples, -1)::bigint AS estimated_rows,
    CASE WHEN cause IS NOT NULL THEN 'failing' WHEN health.outdated IS NOT NULL THEN 'outdated'
         WHEN is_running THEN 'backfilling' ELSE 'ok' END AS state,
    cause || '; correct that, and call triune.track again' AS failure,
    health.outdated || '; older records may be outdated until you call triune.track again' AS outdated
FROM triune.track_triggers AS given FULL JOIN triune.tracks USING (relation, name) JOIN pg_catalog.pg_class ON oid = relation,
    LATERAL (SELECT coalesce(given.settings, tracks.settings) AS s OFFSET 0) AS settings,
    triune.health_of(relation, s, tracks) AS health,
    LATERAL (SELECT coalesce(health.failure, (
        SELECT concat('changes are in triune.rejected', ' (' || problem || ')') FROM rejections
        WHERE of_table = relation::oid::text AND track = name AND (at > tracked_at) IS NOT FALSE)) AS cause OFFSET 0) AS failure;

CREATE OR REPLACE FUNCTION triune.text_of(bytes bytea) RETURNS text LANGUAGE plpgsql STABLE AS $$
BEGIN
    RETURN convert_from(bytes, 'UTF8');
EXCEPTION WHEN data_exception THEN
    RETURN E'\\x' || encode(bytes, 'hex');
END $$;

-- Returns a call or a change as text.
CREATE OR REPLACE FUNCTION triune.decode_call(
    call bytea[], change text[], OUT command text, OUT topic text, OUT key text, OUT value text, OUT headers jsonb,
    OUT args text[], OUT relation text, OUT operation text, OUT old_row jsonb, OUT new_row jsonb
) LANGUAGE plpgsql STABLE AS $$
DECLARE
    place integer := 4;
BEGIN
    IF change IS NOT NULL THEN
        command := 'CHANGE';
        topic := nullif(change[2], '');
        relation := quote_ident(change[11]) || '.' || quote_ident(change[13]);
        operation := '{"c": "insert", "u": "update", "d": "delete", "r": "read"}'::jsonb ->> change[4];
        SELECT jsonb_object_agg(triune.name_in(description), before) FILTER (WHERE change[6] IS NOT NULL),
            jsonb_object_agg(triune.name_in(description), after) FILTER (WHERE change[7] IS NOT NULL) INTO old_row, new_row
        FROM unnest(change[15 : ], triune.fields_of(change[6]), triune.fields_of(change[7])) AS c (description, before, after)
        WHERE description IS NOT NULL;
        RETURN;
    END IF;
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

-- The calls of the current transaction, for an application's tests. A role may be allowed to change a row that it cannot
-- select. Its images must not even reach decode_call, which runs with the role's search_path.
CREATE OR REPLACE VIEW triune.pending WITH (security_barrier) AS
SELECT row_number() OVER (ORDER BY c.n) AS n, db::integer AS database, decoded.*
FROM triune.calls AS c, triune.decode_call(c.args, CASE
    WHEN c.change IS NULL OR has_table_privilege(c.change[1]::oid, 'SELECT') AND NOT row_security_active(c.change[1]::oid) THEN c.change
    ELSE c.change[1 : 5] || ARRAY[NULL, NULL] || c.change[8 : 14] END) AS decoded
WHERE txn = triune.first_txn_of(pg_catalog.pg_current_xact_id_if_assigned()) | triune.server_tag() ORDER BY c.n;

CREATE OR REPLACE VIEW triune.rejected_calls AS
SELECT txn, n, reason, committed_at, rejected_at, is_superseded, db::integer AS database, decoded.*
FROM triune.rejected AS r, triune.decode_call(r.args, r.change) AS decoded;
