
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
