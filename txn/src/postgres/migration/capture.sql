
-- Tracking a table --------------------------------------------------------------------------------------------------
-- A *track* is two functions in the schema triune_tracks, which run as the table's owner: the trigger function, and a
-- worker that Triune calls for the backfill. The trigger function has the track's *settings* as JSON in a comment, so
-- they are part of a dump of the schema, and no snapshot hides them.
--
-- It also has statements for the table's *shape*: its name, and the names and types of its columns. After a change of
-- the shape, the next write or the worker writes the function again. Until that commits, others build their statements.
--
-- The functions here run as their caller. What they build converts only built-in types, and takes the text of any other,
-- because a cast to JSON or text may be code of another role.

CREATE OR REPLACE FUNCTION triune.hash_of(image text) RETURNS text LANGUAGE sql IMMUTABLE AS $$
    SELECT hashtextextended(image COLLATE "C", 0)::text
$$;

CREATE OR REPLACE FUNCTION triune.settings_of(trigger_function oid) RETURNS jsonb LANGUAGE sql STABLE AS $$
    SELECT substring(pg_catalog.pg_get_functiondef(trigger_function) FROM E'\n-- ([{][^\n]*)')::jsonb
$$;

-- Above READ COMMITTED, a query may see the columns as they were before an ALTER TABLE. Then a row that it sees has been
-- replaced, or the table has a column beyond the last one. has_column_privilege looks at the present.
CREATE OR REPLACE FUNCTION triune.check_snapshot(relation regclass) RETURNS void LANGUAGE plpgsql STABLE AS $$
BEGIN
    IF (SELECT has_column_privilege(relation, (max(attnum) + 1)::smallint, 'SELECT') IS NOT NULL OR bool_or(CASE WHEN xmax <> '0'
            THEN pg_xact_status((pg_current_xact_id()::text::bigint - age(xmax))::text::xid8) = 'committed' END)
        FROM pg_attribute WHERE attrelid = relation AND attnum > 0) THEN
        RAISE serialization_failure USING MESSAGE = format('triune: %s has changed since this transaction began', relation);
    END IF;
END $$;

CREATE OR REPLACE FUNCTION triune.expression_of(relation regclass, attnum smallint) RETURNS text LANGUAGE sql STABLE AS $$
    SELECT pg_get_expr(adbin, adrelid) FROM pg_attrdef WHERE adrelid = relation AND adnum = attnum
$$;

CREATE OR REPLACE FUNCTION triune.shape_of(relation regclass) RETURNS text LANGUAGE plpgsql STABLE AS $$
BEGIN
    IF current_setting('transaction_isolation') <> 'read committed' THEN
        PERFORM triune.check_snapshot(relation);
    END IF;
    RETURN triune.hash_of(concat(relation::oid, relation, ARRAY(
        SELECT concat_ws(' ', attname, atttypid, atttypmod, CASE WHEN attgenerated = 'v' THEN triune.expression_of(relation, attnum) END)
        FROM pg_attribute WHERE attrelid = relation AND attnum > 0 ORDER BY attnum)));
END $$;

-- The table of a track. The trigger that triune.track has created is the oldest one with that function.
CREATE OR REPLACE FUNCTION triune.table_of(trigger_function oid) RETURNS regclass LANGUAGE sql STABLE AS $$
    SELECT tgrelid FROM pg_catalog.pg_trigger
    WHERE tgfoid = trigger_function AND tgparentid = 0 AND tgtype & 4 > 0 ORDER BY oid LIMIT 1
$$;

-- The columns of now, matched with those in the settings. `alias` is the name that the templates and the filter use, and
-- `value` is an expression on the row `r`. A column is known by its number, which a rename keeps. A restore may change
-- the numbers, so then it is known by its name. A column with a new name is then not published if it may be one that was
-- left out: if such a one is missing, or if it stands before a known column.
CREATE OR REPLACE FUNCTION triune.columns_of(relation regclass, settings jsonb) RETURNS TABLE (
    attnum smallint, name text, alias text, is_published boolean, type regtype, typmod integer, is_required boolean,
    has_default boolean, value text
) LANGUAGE plpgsql STABLE AS $$
#variable_conflict use_column
DECLARE
    is_same_table boolean := relation::oid::text = settings ->> 'oid' AND (settings ->> 'dropped')::integer <= (
        SELECT count(*) FROM pg_attribute WHERE attrelid = relation AND attisdropped);
BEGIN
    RETURN QUERY WITH RECURSIVE present AS (
        SELECT attnum, attname::text AS name, atttypid AS type, atttypmod AS typmod, attnotnull,
            atthasdef OR atthasmissing OR attidentity <> '' AS has_default, attgenerated
        FROM pg_attribute WHERE attrelid = relation AND attnum > 0 AND NOT attisdropped
        UNION ALL
        -- A domain is published as its base type.
        SELECT attnum, name, typbasetype, typtypmod, attnotnull, has_default OR typdefault IS NOT NULL, attgenerated
        FROM present JOIN pg_type ON oid = type AND typtype = 'd'
    ), known AS (
        SELECT * FROM jsonb_to_recordset(settings -> 'known') AS known (attnum smallint, name text, alias text, is_published boolean)
    ), matched AS (
        SELECT present.*, known.alias, known.is_published FROM present JOIN pg_type ON oid = type AND typtype <> 'd'
        LEFT JOIN known ON CASE WHEN is_same_table THEN known.attnum = present.attnum ELSE known.name = present.name END
    )
    SELECT attnum, name,
        CASE WHEN is_published IS NOT NULL THEN alias
             WHEN name NOT IN (SELECT alias FROM matched WHERE alias IS NOT NULL) THEN name END,
        coalesce(is_published, CASE
            WHEN jsonb_typeof(settings -> 'columns') = 'array' THEN jsonb_exists(settings -> 'columns', name)
            ELSE is_same_table OR NOT EXISTS (
                SELECT FROM known WHERE NOT known.is_published AND (known.name NOT IN (SELECT name FROM matched)
                    OR matched.attnum < (SELECT max(attnum) FROM matched AS found WHERE is_published IS NOT NULL)))
        END) AND NOT jsonb_exists(settings -> 'exclude', name),
        type::regtype, typmod, attnotnull, has_default,
        -- A trigger sees NULL in a virtual column.
        CASE WHEN attgenerated = 'v' THEN format('(%s)::%s', triune.expression_of(relation, attnum), format_type(type, typmod))
             ELSE format('r.%I', name) END
    FROM matched ORDER BY attnum;
END $$;

-- Returns an expression that row_to_json can convert without a cast.
CREATE OR REPLACE FUNCTION triune.plain_value(value text, type regtype) RETURNS text LANGUAGE sql STABLE AS $$
    -- Lower numbers are built in. concat calls the type's output function.
    SELECT CASE WHEN type::oid < 16384 THEN value ELSE format('(CASE WHEN num_nulls(%s) = 0 THEN concat(%1$s) END)%s', value,
        (SELECT '::text[]' FROM pg_type WHERE oid = type AND typinput = 'array_in'::regproc)) END
$$;

-- How Debezium writes a column: an expression, the type in Kafka Connect's schema, and its logical name.
CREATE OR REPLACE FUNCTION triune.debezium_value(
    value text, type regtype, typmod integer, OUT expression text, OUT schema jsonb
) LANGUAGE plpgsql STABLE AS $$
DECLARE
    as_text  constant text := 'CASE WHEN num_nulls(%s) = 0 THEN concat(%1$s) END';
    infinite constant text := 'CASE %%s WHEN ''infinity'' THEN %s WHEN ''-infinity'' THEN %s ELSE %s END';
    fraction constant text := CASE typmod WHEN -1 THEN '.US' WHEN 0 THEN '' ELSE '.FF' || typmod END;
    in_ms    constant boolean := typmod BETWEEN 0 AND 3;
    element  regtype := (SELECT typelem FROM pg_type WHERE oid = type AND typinput = 'array_in'::regproc);
    kind     text;
    logical  text;
    item     record;
BEGIN
    IF element IS NOT NULL THEN
        SELECT * INTO item FROM triune.debezium_value('item', element, typmod);
        expression := format('CASE WHEN num_nulls(%s) = 0 THEN ARRAY(SELECT %s FROM (SELECT unnest(%1$s) AS item) AS items) END',
            value, item.expression);
        schema := jsonb_build_object('type', 'array', 'items', item.schema || '{"optional": true}');
        RETURN;
    END IF;
    SELECT known.expression, known.kind, known.logical INTO expression, kind, logical FROM (VALUES
        ('boolean'::regtype, '%s', 'boolean', NULL),
        ('smallint', '%s', 'int16', NULL),
        ('integer', '%s', 'int32', NULL),
        ('bigint', '%s', 'int64', NULL),
        ('oid', '%s::bigint', 'int64', NULL),
        ('numeric', 'CASE %s::text WHEN ''NaN'' THEN ''NAN'' WHEN ''Infinity'' THEN ''POSITIVE_INFINITY'' '
            'WHEN ''-Infinity'' THEN ''NEGATIVE_INFINITY'' ELSE %1$s::text END', 'string', NULL),
        ('money', '%s::numeric::text', 'string', NULL),
        ('real', '%s', 'float', NULL),
        ('double precision', '%s', 'double', NULL),
        ('bytea', 'translate(encode(%s, ''base64''), chr(10), '''')', 'bytes', NULL),
        ('uuid', '%s', 'string', 'data.Uuid'),
        ('json', as_text, 'string', 'data.Json'),
        ('jsonb', as_text, 'string', 'data.Json'),
        ('date', format(infinite, 2146033979, -2147472691, '%1$s - date ''epoch'''), 'int32', 'time.Date'),
        ('timetz', '(%s AT TIME ZONE ''UTC'')::time::text || ''Z''', 'string', 'time.ZonedTime'),
        ('time', CASE WHEN in_ms THEN '(extract(epoch FROM %s) * 1000)::integer' ELSE '(extract(epoch FROM %s) * 1000000)::bigint' END,
            CASE WHEN in_ms THEN 'int32' ELSE 'int64' END, CASE WHEN in_ms THEN 'time.Time' ELSE 'time.MicroTime' END),
        ('timestamp', CASE WHEN in_ms
            THEN format(infinite, 9223372036825200000, -9223372036832400000, 'round(extract(epoch FROM %1$s) * 1000)')
            ELSE format(infinite, 9223372036854775807, -9223372036854775808, 'round(extract(epoch FROM %1$s) * 1000000)') END,
            'int64', CASE WHEN in_ms THEN 'time.Timestamp' ELSE 'time.MicroTimestamp' END),
        ('timestamptz', 'coalesce(to_char(%s, ''YYYY-MM-DD"T"HH24:MI:SS' || fraction || '"Z"''), %1$s::text)',
            'string', 'time.ZonedTimestamp')
    ) AS known (of_type, expression, kind, logical) WHERE of_type = type;
    expression := format(coalesce(expression, as_text), value);
    schema := jsonb_strip_nulls(jsonb_build_object('type', coalesce(kind, 'string'), 'name', 'io.debezium.' || logical,
        'version', CASE WHEN logical IS NOT NULL THEN 1 END));
END $$;

-- Splits 'order:{id}' into pieces of text and of columns. {{ and }} stand for braces. A single brace is a column.
CREATE OR REPLACE FUNCTION triune.template_pieces(template text)
RETURNS TABLE (place bigint, literal text, column_name text) LANGUAGE sql IMMUTABLE AS $$
    SELECT place, coalesce(left(piece[1], 1), piece[3]), coalesce(piece[2], piece[4])
    FROM regexp_matches(template, '([{][{]|[}][}])|[{]([^{}]+)[}]|([^{}]+)|(.)', 'g') WITH ORDINALITY AS pieces (piece, place)
$$;

-- Returns the expression of a template. It is NULL if a column is NULL, or no longer exists. With `escapes`, a colon or
-- a backslash in a value gets a backslash before it, so that no two rows have one key.
CREATE OR REPLACE FUNCTION triune.template_value(relation regclass, settings jsonb, template text, escapes boolean)
RETURNS text LANGUAGE sql STABLE AS $$
    SELECT coalesce(string_agg(CASE
        WHEN literal IS NOT NULL THEN quote_literal(literal) || '::text'
        WHEN value IS NULL THEN 'NULL::text'
        WHEN escapes THEN format('replace(replace(%s COLLATE "C", chr(92), repeat(chr(92), 2)), chr(58), chr(92) || chr(58))', as_text)
        ELSE as_text
    END, ' || ' ORDER BY place), 'NULL::text')
    FROM triune.template_pieces(template) LEFT JOIN (
        SELECT alias, value, CASE
            WHEN type = ANY ('{smallint, integer, bigint, text, varchar, uuid}'::regtype[]) THEN value || '::text'
            ELSE format('(to_json(%s) #>> ''{}'')', triune.plain_value(value, type)) END AS as_text
        FROM triune.columns_of(relation, settings)
    ) AS columns ON alias = column_name
$$;

CREATE OR REPLACE FUNCTION triune.problem_with(relation regclass, settings jsonb) RETURNS text LANGUAGE sql STABLE AS $$
    SELECT min(format('the column %s of a template does not exist; call triune.track again', column_name))
    FROM unnest(ARRAY[settings ->> 'key', settings ->> 'invalidate']) AS template, triune.template_pieces(template)
    WHERE column_name NOT IN (SELECT alias FROM triune.columns_of(relation, settings) WHERE alias IS NOT NULL)
        AND column_name IS NOT NULL
$$;

-- Returns the statement that captures changes. `old_rows` and `new_rows` are FROM items with the rows before and after,
-- in the same order, or NULL. With a `problem` it does not apply the filter, and the records go to triune.rejected.
CREATE OR REPLACE FUNCTION triune.capture_statement(
    relation regclass, settings jsonb, old_rows text, new_rows text, problem text DEFAULT NULL, added text DEFAULT 'c'
) RETURNS text LANGUAGE plpgsql STABLE AS $$
DECLARE
    is_json   constant boolean := settings ->> 'format' = 'json';
    key       text := triune.template_value(relation, settings, settings ->> 'key', (settings -> 'escapes_key')::boolean);
    cache_key text := triune.template_value(relation, settings, settings ->> 'invalidate', false);
    image     text;
    aliases   text;
    schemas   jsonb;
    versions  text;
    no_rows   constant text := 'SELECT 0::bigint AS nth, NULL::text AS key, NULL::text AS cache_key, NULL::text AS image WHERE false';
BEGIN
    WITH columns AS (
        SELECT c.*, d.expression, d.schema || jsonb_build_object('optional', NOT is_required) AS schema,
            (SELECT min(place) FROM triune.template_pieces(settings ->> 'key') WHERE column_name = alias) AS key_place
        FROM triune.columns_of(relation, settings) AS c, triune.debezium_value(c.value, c.type, c.typmod) AS d
    )
    SELECT format('(SELECT row_to_json(image.*)::text FROM (SELECT %s) AS image)', string_agg(
            format('%s AS %I', CASE WHEN is_json THEN triune.plain_value(value, type) ELSE expression END, name),
            ', ' ORDER BY attnum) FILTER (WHERE is_published)),
        string_agg(format('%s AS %I', value, alias), ', ') FILTER (WHERE alias IS NOT NULL),
        CASE WHEN is_json THEN key ELSE format('(SELECT row_to_json(key.*)::text FROM (SELECT %s) AS key)', string_agg(
            format('%s AS %I', expression, alias), ', ' ORDER BY key_place) FILTER (WHERE key_place IS NOT NULL)) END,
        CASE WHEN settings ->> 'format' = 'debezium_with_schema' THEN jsonb_build_object(
            'key', jsonb_agg(schema || jsonb_build_object('field', alias) ORDER BY key_place) FILTER (WHERE key_place IS NOT NULL),
            'row', jsonb_agg(schema || jsonb_build_object('field', name) ORDER BY attnum) FILTER (WHERE is_published)) END
    INTO image, aliases, key, schemas FROM columns;

    -- A row that the filter leaves out has no image, like one that does not exist.
    IF settings ->> 'topic' IS NULL THEN
        image := 'NULL::text';
    ELSIF settings ->> 'filter' IS NOT NULL AND problem IS NULL THEN
        image := format(E'CASE WHEN (SELECT (%s\n) FROM (SELECT %s) AS tracked) THEN %s END', settings ->> 'filter', aliases, image);
    END IF;
    versions := format('SELECT row_number() OVER () AS nth, (%s) COLLATE "C" AS key, %s AS cache_key, %s AS image FROM ',
        key, cache_key, image);

    -- A full join is never a nested loop, which a plan for one row would otherwise use for a million.
    RETURN format($statement$
        INSERT INTO triune.changes (draws_seq, db, command_at, subject, change)
        SELECT row_number() OVER () = 1, %s, %s,
            CASE WHEN event.op IS NOT NULL THEN hashtextextended(event.key, %s) END,
            ARRAY[%L, %L, %L, event.op, event.key, %s, event.after, event.old_cache_key, event.new_cache_key, %L, %L,
                (SELECT triune.trace_context())]
        FROM (%s) AS was FULL JOIN (%s) AS is_now USING (nth),
            LATERAL (SELECT was.image IS NOT NULL AND is_now.image IS NOT NULL AND was.key IS NOT DISTINCT FROM is_now.key) AS same (key),
            LATERAL (VALUES
                (CASE WHEN was.image IS NOT NULL AND NOT same.key THEN 'd' END, was.key, was.image, NULL,
                    CASE WHEN is_now.nth IS NULL OR was.image IS NOT NULL AND NOT same.key THEN was.cache_key END, NULL),
                (CASE WHEN NOT same.key AND is_now.image IS NOT NULL THEN %L WHEN same.key AND was.image <> is_now.image THEN 'u' END,
                    is_now.key, CASE WHEN same.key THEN was.image END, is_now.image,
                    CASE WHEN is_now.nth IS NOT NULL AND (was.image IS NULL OR same.key) THEN was.cache_key END, is_now.cache_key)
            ) AS event (op, key, before, after, old_cache_key, new_cache_key)
        WHERE num_nonnulls(event.op, event.old_cache_key, event.new_cache_key) > 0 $statement$,
        coalesce(settings ->> 'database', '0'),
        -- While a unique constraint is deferred, two rows can have one key. Then the whole transaction is put in order.
        -- Rows of different shapes cannot be compared, so each shape counts as a command of its own.
        format('%s + interval ''%s microseconds''', CASE WHEN EXISTS (
            SELECT FROM pg_constraint WHERE conrelid = relation AND contype IN ('p', 'u', 'x') AND condeferrable
        ) THEN 'now()' ELSE 'statement_timestamp()' END, hashtext(triune.shape_of(relation))),
        hashtext(settings ->> 'id'),
        (SELECT json_build_object('db', current_database(), 'schema', object_names[1], 'table', object_names[2])
         FROM pg_identify_object_as_address('pg_class'::regclass, relation, 0)),
        settings ->> 'topic', settings ->> 'format',
        CASE WHEN is_json THEN 'triune.hash_of(event.before)' ELSE 'event.before' END,
        coalesce(problem, triune.problem_with(relation, settings)), schemas,
        coalesce(versions || old_rows || ' AS r', no_rows), coalesce(versions || new_rows || ' AS r', no_rows), added);
END $$;

-- Returns the statement for a trigger whose function has none: after a change of the shape, for TRUNCATE, or if the
-- filter has failed. Its parameters are the old and the new row.
CREATE OR REPLACE FUNCTION triune.statement_now(id name, fired_on regclass, operation text, level text, problem text)
RETURNS text LANGUAGE plpgsql AS $$
DECLARE
    trigger_function oid := format('triune_tracks.%I()', id)::regprocedure;
    relation regclass := triune.table_of(trigger_function);
    settings jsonb := triune.settings_of(trigger_function);
    shape    text := triune.shape_of(relation);
    old_rows text;
    new_rows text;
BEGIN
    IF relation IS NULL THEN
        RAISE serialization_failure USING MESSAGE = format('triune: %s has changed since this transaction began', fired_on);
    ELSIF relation <> fired_on AND relation NOT IN (SELECT pg_partition_ancestors(fired_on)) THEN
        -- A partition that was detached keeps its trigger for TRUNCATE.
        IF operation = 'TRUNCATE' THEN
            RETURN 'SELECT';
        END IF;
        RAISE insufficient_privilege USING MESSAGE = format('triune: this function tracks another table than %s', fired_on);
    ELSIF operation <> 'TRUNCATE' THEN
        old_rows := CASE WHEN operation = 'INSERT' THEN NULL WHEN level = 'ROW' THEN '(SELECT ($1).*)' ELSE 'old_rows' END;
        new_rows := CASE WHEN operation = 'DELETE' THEN NULL WHEN level = 'ROW' THEN '(SELECT ($2).*)' ELSE 'new_rows' END;
    ELSIF current_setting('transaction_isolation') <> 'read committed' THEN
        RAISE feature_not_supported USING MESSAGE = format(
            'triune: %s is tracked, and TRUNCATE could remove rows that this transaction does not see; use DELETE, '
            'or the isolation level READ COMMITTED', fired_on);
    ELSIF (SELECT relkind FROM pg_class WHERE oid = fired_on) = 'r' THEN
        old_rows := 'ONLY ' || fired_on;
    ELSE
        -- The other partitions fire their own triggers.
        old_rows := format('(SELECT * FROM %s WHERE tableoid = ANY (%L::oid[]))', relation,
            ARRAY(SELECT triune.new_partitions(relation, trigger_function)::oid));
    END IF;
    IF shape = settings ->> 'shape' THEN
        NULL;
    ELSIF current_setting('transaction_isolation') = 'read committed' AND triune.try_lock_track(trigger_function) THEN
        -- Building a statement takes milliseconds, and a migration may write many rows before the worker can step in.
        PERFORM triune.follow_shape(relation, trigger_function);
    ELSE
        -- The columns can change again before the worker looks. Each transaction has its own note, so that none waits.
        INSERT INTO triune.own_backfills (id, is_running, known)
        SELECT concat_ws('_', id, shape, pg_current_xact_id()), false, jsonb_agg(c) FROM triune.columns_of(relation, settings) AS c
        ON CONFLICT DO NOTHING;
    END IF;
    RETURN triune.capture_statement(relation, settings, old_rows, new_rows, problem);
END $$;

-- The partitions without a trigger for TRUNCATE. PostgreSQL gives a new partition only the triggers for rows.
CREATE OR REPLACE FUNCTION triune.new_partitions(relation regclass, trigger_function oid)
RETURNS SETOF regclass LANGUAGE sql AS $$
    SELECT relid FROM pg_partition_tree(relation) JOIN pg_class ON oid = relid
    WHERE relkind = 'r' AND NOT EXISTS (SELECT FROM pg_trigger WHERE tgrelid = relid AND tgfoid = trigger_function AND tgtype & 32 > 0)
$$;
