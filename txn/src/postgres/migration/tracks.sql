
-- Tracks ------------------------------------------------------------------------------------------------------------
-- These create a track's triggers and run its backfill. They run as their caller.

-- Returns the name of the role's copy of triune.capture. The first call creates it, and the worker that Triune calls.
CREATE OR REPLACE FUNCTION triune.copy_for(owner regrole) RETURNS text
LANGUAGE plpgsql SET search_path = pg_catalog, pg_temp AS $$
DECLARE
    number  integer := 1;
    body    text;
    options text;
    other   text;
BEGIN
    IF NOT has_function_privilege(owner, 'triune.append_changes'::regproc, 'EXECUTE') OR NOT has_schema_privilege(owner, 'triune', 'USAGE') THEN
        PERFORM triune.allow(owner, 'track');
    END IF;
    -- Before it takes a new number, it waits for others that do so, and looks again.
    FOR attempt IN 1 .. 2 LOOP
        SELECT min(substr(proname, 9)::integer) FILTER (WHERE proowner = owner)
        INTO other FROM pg_proc WHERE proname ~ '^capture_[0-9]{1,9}$' AND pronamespace = 'triune_tracks'::regnamespace;
        IF other IS NOT NULL THEN
            RETURN 'capture_' || other;
        END IF;
        PERFORM pg_advisory_xact_lock('pg_proc'::regclass::integer, 'triune.capture'::regproc::integer);
    END LOOP;
    -- Other roles can create functions of any name there.
    WHILE EXISTS (SELECT FROM pg_proc WHERE proname IN ('capture_' || number, 'work_' || number) AND pronamespace = 'triune_tracks'::regnamespace) LOOP
        number := number + 1;
    END LOOP;
    SELECT replace(prosrc, 'is_copy constant boolean := false', 'is_copy constant boolean := true'),
        substring(pg_get_functiondef(oid) FROM E' LANGUAGE [^$]*\n') || ' SET row_security = off SET jit = off'
    INTO body, options FROM pg_proc WHERE oid = 'triune.capture'::regproc;
    EXECUTE format('CREATE FUNCTION triune_tracks.capture_%s() RETURNS trigger %s AS %L', number, options, body);
    EXECUTE format('CREATE FUNCTION triune_tracks.work_%s(regclass, text) RETURNS boolean %s AS %L',
        number, options, 'BEGIN RETURN triune.work_on($1, $2); END');
    EXECUTE format('GRANT EXECUTE ON FUNCTION triune_tracks.work_%s(regclass, text) TO PUBLIC', number);
    -- Default privileges may have given it to others.
    FOR other IN
        SELECT 'PUBLIC' UNION ALL SELECT grantee::regrole::text FROM pg_proc, aclexplode(proacl)
        WHERE oid = format('triune_tracks.capture_%s()', number)::regprocedure AND grantee NOT IN (0, proowner)
    LOOP
        EXECUTE format('REVOKE ALL ON FUNCTION triune_tracks.capture_%s() FROM %s', number, other);
    END LOOP;
    EXECUTE format('ALTER FUNCTION triune_tracks.capture_%s() OWNER TO %s', number, owner);
    EXECUTE format('ALTER FUNCTION triune_tracks.work_%s(regclass, text) OWNER TO %s', number, owner);
    RETURN 'capture_' || number;
END $$;

CREATE OR REPLACE FUNCTION triune.add_trigger(relation regclass, settings triune.settings, kind text, copy text)
RETURNS void LANGUAGE plpgsql SET search_path = pg_catalog, pg_temp AS $$
DECLARE
    needs_owner constant boolean := kind = 'truncate' OR settings.filter IS NOT NULL;
    arguments   text[] := ARRAY[settings::text];
BEGIN
    IF NOT needs_owner THEN
        -- TG_ARGV[1] to [7]. An empty text stands for NULL.
        arguments := arguments || ARRAY[settings.name, settings.topic, settings.format, settings.key,
            CASE WHEN cardinality(settings.primary_key) > 1 THEN 'escaped' END, settings.invalidate, coalesce(settings.database, 0)::text];
        IF settings.published IS NOT NULL THEN
            arguments := arguments || ARRAY[(settings.published || settings.templated)::text, settings.published::text];
        END IF;
    END IF;
    EXECUTE format('CREATE OR REPLACE TRIGGER %I %s EXECUTE FUNCTION %s(%s)', concat_ws('_', 'triune', settings.name, kind),
        format(CASE kind
            WHEN 'insert' THEN 'AFTER INSERT ON %s REFERENCING NEW TABLE new_rows'
            WHEN 'update' THEN 'AFTER UPDATE ON %s REFERENCING OLD TABLE old_rows NEW TABLE new_rows'
            WHEN 'delete' THEN 'AFTER DELETE ON %s REFERENCING OLD TABLE old_rows'
            -- It never fires. It keeps the table from becoming a partition, whose parent would not fire the others.
            WHEN 'guard' THEN 'AFTER DELETE ON %s REFERENCING OLD TABLE old_rows FOR EACH ROW WHEN (false)'
            -- A trigger for statements would miss what is written straight into a partition.
            WHEN 'row' THEN 'AFTER INSERT OR UPDATE OR DELETE ON %s FOR EACH ROW'
            WHEN 'truncate' THEN 'BEFORE TRUNCATE ON %s' END, relation),
        CASE WHEN needs_owner THEN format('triune_tracks.%I', copy) ELSE 'triune.capture' END,
        (SELECT string_agg(quote_literal(coalesce(argument, '')), ', ') FROM unnest(arguments) AS argument));
END $$;

-- Adds tables of the track's tree to its baseline. PostgreSQL gives a new partition only the triggers for rows.
CREATE OR REPLACE FUNCTION triune.adopt(root regclass, given triune.settings, tables oid[], copy text)
RETURNS void LANGUAGE sql AS $$
    SELECT triune.add_trigger(oid, given, 'truncate', copy) FROM pg_class
    WHERE oid = ANY (tables) AND (relkind = 'r' OR oid = root) AND NOT EXISTS (
        SELECT FROM pg_trigger JOIN pg_proc ON pg_proc.oid = tgfoid
        WHERE tgrelid = pg_class.oid AND tgtype & 32 > 0 AND tgenabled = 'O' AND proname = copy AND triune.settings_of(tgargs) = given);
    UPDATE triune.own_tracks SET files = files || triune.files_of(tables),
        triggers = triggers || ARRAY(SELECT version FROM triune.triggers_of(tables, given.name)),
        row_triggers = row_triggers || ARRAY(SELECT id FROM triune.triggers_of(tables, given.name) WHERE is_for_rows)
    WHERE relation = root AND name = given.name;
$$;

CREATE OR REPLACE FUNCTION triune.take_baseline(root regclass, given triune.settings, copy text) RETURNS void
LANGUAGE plpgsql SET search_path = pg_catalog, pg_temp AS $$
DECLARE
    assumed constant text[] := triune.assumed_names(given, ARRAY(SELECT a FROM triune.attributes_of(root) AS a));
BEGIN
    INSERT INTO triune.own_tracks (relation, name, settings, columns)
    VALUES (root, given.name, given, triune.stored_columns(root, given, assumed)) ON CONFLICT DO NOTHING;
    UPDATE triune.own_tracks SET identity = triune.identity_of(root), names = assumed, row_triggers = NULL, triggers = NULL, files = NULL,
        attributes = ARRAY(SELECT xmin::text FROM pg_attribute WHERE attrelid = root AND attnum > 0 ORDER BY attnum)
    WHERE relation = root AND name = given.name;
    PERFORM triune.adopt(root, given, triune.tree_of(root), copy);
END $$;

-- Captures the next rows by their primary key. They stay locked until the commit, so each change of them comes wholly
-- before or after their record. Only a chunk of one row waits for a lock, so it cannot cause a deadlock.
CREATE OR REPLACE FUNCTION triune.backfill_chunk(relation regclass, settings triune.settings, INOUT progress triune.tracks)
LANGUAGE plpgsql SET search_path = pg_catalog, pg_temp AS $$
DECLARE
    names     text[];
    -- Of each column, the schema with the operators of its index.
    operators text[];
    condition text;
    taken     bigint;
    last_key  text[];
    tables    oid[];
    places    tid[];
    plan      record := triune.plan_images(relation, settings, NULL::text, NULL);
    locked    refcursor;
    failure   text;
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
            locked AS (SELECT t.* FROM page, LATERAL (SELECT tableoid, ctid FROM %2$s AS t WHERE %5$s FOR SHARE %6$s) AS t)
            SELECT nth, ARRAY[%7$s], ARRAY(SELECT tableoid FROM locked), ARRAY(SELECT ctid FROM locked)
            FROM (SELECT row_number() OVER (), page.*::record FROM page ORDER BY 1 DESC LIMIT 1) AS keys (nth, key) $statement$,
            array_to_string(names, ', '), relation, coalesce(condition, 'true'), progress.chunk_rows,
            (SELECT string_agg(format('t.%s OPERATOR(%s.=) page.%1$s', name, schema), ' AND ')
             FROM unnest(names, operators) AS key (name, schema)),
            CASE WHEN progress.chunk_rows > 1 THEN 'NOWAIT' END,
            (SELECT string_agg(format('concat((key).%s)', name), ', ') FROM unnest(names) AS name))
        INTO taken, last_key, tables, places;
        EXIT WHEN taken > 0;
    END LOOP;
    OPEN locked NO SCROLL FOR EXECUTE plan.query || format(
        '(SELECT * FROM %s WHERE ctid = ANY ($2) AND (tableoid, ctid) IN (SELECT * FROM unnest($1, $2)) IS TRUE ORDER BY %s) AS tracked',
        relation, array_to_string(names, ', ')) USING tables, places;
    failure := triune.copy_rows(plan.change, settings.database, NULL, locked, 'r');
    IF failure IS NOT NULL THEN
        RAISE 'the filter or a column has failed with SQLSTATE %', failure;
    END IF;
    progress.is_running := taken IS NOT NULL;
    progress.last_key := last_key;
    progress.row_count := progress.row_count + coalesce(taken, 0);
END $$;

-- What a worker does: completes the baseline, or else captures a chunk. Returns whether it has more to do.
CREATE OR REPLACE FUNCTION triune.work_on(root regclass, track text) RETURNS boolean
LANGUAGE plpgsql SET lock_timeout = '100ms' SET search_path = pg_catalog, pg_temp AS $$
DECLARE
    began    constant timestamptz := clock_timestamp();
    copy     record;
    given    triune.settings;
    progress triune.tracks;
    before   triune.tracks;
    leaf     regclass;
    has_gap  boolean;
BEGIN
    -- Any role can call a worker, with any table, and with a snapshot that shows a former owner.
    IF current_setting('transaction_isolation') <> 'read committed' OR NOT triune.is_own(root) THEN
        RETURN false;
    END IF;
    -- This excludes triune.track, as it does for a writer.
    EXECUTE format('LOCK TABLE ONLY %s IN ROW EXCLUSIVE MODE NOWAIT', root);
    copy := triune.owner_function_of(root, track);
    IF pg_get_userbyid(copy.proowner) IS DISTINCT FROM current_user THEN
        RETURN false;
    END IF;
    -- Only the owner of the copy can have made this trigger, and so its filter.
    given := (SELECT triune.settings_of(tgargs) FROM pg_trigger WHERE tgrelid = root AND tgname = 'triune_' || track || '_truncate');
    SELECT * INTO progress FROM triune.own_tracks WHERE relation = root AND name = track FOR UPDATE;
    IF progress.identity IS DISTINCT FROM triune.identity_of(root) THEN
        PERFORM triune.take_baseline(root, given, copy.proname);
        RETURN true;
    END IF;
    FOR leaf IN SELECT on_table FROM triune.triggers_of(triune.tree_of(root), track) WHERE is_for_rows AND id <> ALL (progress.row_triggers) LOOP
        CONTINUE WHEN NOT triune.is_own(leaf);
        -- It was truncated unseen, or has rows that are as old as its trigger for rows.
        -- The age of a very old row can have wrapped around.
        EXECUTE format('SELECT pg_relation_filenode($1) <> $1 OR EXISTS (SELECT FROM ONLY %s WHERE age(xmin) NOT BETWEEN -1000000 AND $2 - 1)', leaf)
        INTO has_gap USING leaf::oid, (SELECT age(xmin) FROM pg_trigger WHERE tgrelid = leaf AND tgname = 'triune_' || track || '_row');
        -- This comes after the scan, because it blocks writers until the commit.
        PERFORM triune.adopt(root, given, ARRAY[leaf::oid], copy.proname);
        UPDATE triune.own_tracks SET outdated = format('the partition %s has rows that were not captured, and needs a backfill', leaf)
        WHERE relation = root AND name = track AND has_gap;
        RETURN true;
    END LOOP;
    IF NOT progress.is_running OR triune.failure_of(progress) IS NOT NULL THEN
        RETURN false;
    END IF;

    before := progress;
    BEGIN
        progress := triune.backfill_chunk(root, given, progress);
        progress.failure := NULL;
        progress.chunk_rows := CASE WHEN clock_timestamp() - began < '100 ms' THEN least(progress.chunk_rows * 2, 1000)
                                    ELSE greatest(progress.chunk_rows / 2, 1) END;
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
    UPDATE triune.own_tracks SET (is_running, last_key, row_count, chunk_rows, failure) =
        (progress.is_running, progress.last_key, progress.row_count, progress.chunk_rows, progress.failure)
    WHERE relation = root AND name = track;
    RETURN progress.failure IS NULL;
EXCEPTION WHEN lock_not_available THEN
    RETURN false;
END $$;

-- Checks the arguments of triune.track against the table, and completes the settings. It does not run the filter.
CREATE OR REPLACE FUNCTION triune.complete_settings(relation regclass, INOUT s triune.settings)
LANGUAGE plpgsql SET search_path = pg_catalog, pg_temp AS $$
DECLARE
    primary_key constant text[] := triune.primary_key_of(relation);
    names       constant text[] := ARRAY(SELECT name FROM triune.attributes_of(relation));
    mistake     text;
BEGIN
    s.backfill := coalesce(s.backfill, s.topic IS NOT NULL);
    IF s.key IS NULL AND s.topic IS NOT NULL THEN
        s.primary_key := primary_key;
        s.key := (SELECT string_agg('{' || part || '}', ':') FROM unnest(primary_key) AS part);
    END IF;
    IF s.topic IS NOT NULL AND NOT triune.is_topic(s.topic) THEN
        PERFORM triune.refuse_topic(s.topic);
    END IF;
    mistake := CASE
        WHEN NOT EXISTS (SELECT FROM pg_class WHERE oid = relation AND relkind IN ('r', 'p') AND relpersistence <> 't')
            OR EXISTS (SELECT FROM pg_inherits WHERE inhrelid = relation OR inhparent = relation AND pg_partition_root(relation) IS NULL)
            THEN format('%s is not a plain or a partitioned table; for a partition, track its parent', relation)
        -- In another encoding, a row may have text that cannot be sent as UTF-8.
        WHEN getdatabaseencoding() NOT IN ('UTF8', 'LATIN1') THEN 'tracking needs the encoding UTF8 or LATIN1'
        WHEN s.topic IS NULL AND (s.invalidate IS NULL OR num_nonnulls(s.key, s.published, s.excluded, s.filter) > 0) THEN
            'give a topic, keys to invalidate, or both; "key", "columns", "exclude" and "filter" need a topic'
        WHEN (s.invalidate IS NULL) <> (s.database IS NULL) OR s.database NOT BETWEEN 0 AND 15 THEN
            'give "invalidate" together with a database from 0 to 15'
        WHEN (s.format IN ('json', 'debezium', 'debezium_with_schema')) IS NOT TRUE THEN
            'the format must be json, debezium or debezium_with_schema'
        WHEN (octet_length(s.name) BETWEEN 1 AND 40) IS NOT TRUE THEN 'the name must have 1 to 40 bytes'
        WHEN primary_key = '{}' AND (s.backfill OR s.topic IS NOT NULL AND s.key IS NULL) THEN format(
            '%s has no primary key; name the key of its records, as in key => ''{id}'', and give backfill => false', relation)
        ELSE coalesce(
            (SELECT min(format('{%s} in %L is not a column of %s; in a template, write {{ and }} for braces', name, template, relation))
             FROM unnest(ARRAY[s.key, s.invalidate]) AS template, unnest(triune.template_columns(template)) AS name WHERE name <> ALL (names)),
            (SELECT min(format('%s is not a column of %s', coalesce(name, 'NULL'), relation))
             FROM unnest(s.published || s.excluded) AS name WHERE (name = ANY (names)) IS NOT TRUE))
    END;
    s.templated := triune.template_columns(s.key) || triune.template_columns(s.invalidate);
    s.needed := ARRAY(SELECT name FROM unnest(names) AS name WHERE name = ANY (s.templated || s.published || triune.words_of(s.filter)));
    IF s.excluded IS NOT NULL THEN
        s.ordered := names;
        s.published := ARRAY(SELECT name FROM unnest(coalesce(s.published, names)) AS name WHERE name <> ALL (s.excluded));
        s.excluded := ARRAY(SELECT name FROM unnest(names) AS name WHERE name <> ALL (s.published));
    END IF;
    mistake := coalesce(mistake, (
        SELECT min(name) || ' is part of the key or of the primary key, and cannot be left out'
        FROM unnest(primary_key || triune.template_columns(s.key)) AS name WHERE name <> ALL (s.published)));
    IF mistake IS NOT NULL THEN
        PERFORM triune.refuse(mistake);
    ELSIF s.topic IS NULL THEN
        s.published := '{}';
    END IF;
END $$;

-- Refuses settings that would publish a column which the track has so far excluded under another name.
CREATE OR REPLACE FUNCTION triune.check_renames(root regclass, given triune.settings) RETURNS void
LANGUAGE plpgsql SET search_path = pg_catalog, pg_temp AS $$
DECLARE
    track   triune.tracks;
    mistake text;
BEGIN
    SELECT * INTO track FROM triune.own_tracks WHERE relation = root AND name = given.name;
    IF track.identity IS DISTINCT FROM triune.identity_of(root) THEN
        track.settings := (SELECT settings FROM triune.track_triggers WHERE relation = root AND name = given.name LIMIT 1);
        track.names := triune.assumed_names(track.settings, ARRAY(SELECT a FROM triune.attributes_of(root) AS a));
    END IF;
    SELECT string_agg(CASE
        WHEN was <> name AND was = ANY ((track.settings).excluded) THEN format('the column %s was excluded as %s', name, was)
        WHEN was = '' AND name <> ALL ((track.settings).ordered) THEN format('the column %s may have been excluded under another name', name)
    END, ', and ') INTO mistake
    FROM triune.attributes_of(root), LATERAL (SELECT track.names[number]) AS baseline (was) WHERE name = ANY (given.published);
    IF mistake IS NOT NULL THEN
        PERFORM triune.refuse(mistake || '; add it to "exclude", or list it in "columns" to publish it');
    END IF;
END $$;

-- The identifiers in a filter.
CREATE OR REPLACE FUNCTION triune.words_of(filter text) RETURNS text[] LANGUAGE sql IMMUTABLE AS $$
    SELECT ARRAY(SELECT coalesce(word[1], lower(word[2]), '') FROM regexp_matches(filter, $re$'[^']*'|"([^"]+)"|(\w+)$re$, 'g') AS word)
$$;

-- Whether a filter can reach a column, by its name or through the whole row, which is `tracked` or `r`. It also searches
-- literals and comments, so that no way of quoting hides a name.
CREATE OR REPLACE FUNCTION triune.may_use(filter text, name name) RETURNS boolean LANGUAGE sql IMMUTABLE STRICT
RETURN CASE WHEN name !~ '^[A-Za-z0-9_]{1,59}$' THEN true
            ELSE filter COLLATE "C" ~* ('u&"|[[:<:]](tracked|r|' || name || ')[[:>:]]') END;

-- Creates or replaces the triggers of a track, and its baseline.
CREATE OR REPLACE FUNCTION triune.install(root regclass, given triune.settings)
RETURNS void LANGUAGE plpgsql SET search_path = pg_catalog, pg_temp AS $$
DECLARE
    copy constant text := triune.copy_for((SELECT relowner FROM pg_class WHERE oid = root));
BEGIN
    PERFORM triune.add_trigger(root, given, kind, copy)
    FROM unnest(CASE WHEN pg_partition_root(root) IS NULL THEN '{insert, update, delete, guard}' ELSE '{row}'::text[] END) AS kind;
    DELETE FROM triune.own_tracks WHERE relation = root AND name = given.name;
    PERFORM triune.take_baseline(root, given, copy);
END $$;

-- Waits for the writes that are under way, so that each row is seen by the backfill or by the new triggers.
CREATE OR REPLACE FUNCTION triune.lock_tracks(relation regclass) RETURNS void LANGUAGE plpgsql AS $$
BEGIN
    IF pg_has_role((SELECT relowner FROM pg_class WHERE oid = relation), 'USAGE') IS NOT TRUE THEN
        PERFORM triune.refuse(format('only the owner of %s can track it', relation));
    END IF;
    EXECUTE format('LOCK TABLE %s IN SHARE ROW EXCLUSIVE MODE', relation);
END $$;

-- Publishes a table's rows and their changes to a topic, invalidates their cache keys, or both. A second call with the
-- same name replaces the settings, and starts the backfill again.
CREATE OR REPLACE FUNCTION triune.track(
    relation regclass, topic text DEFAULT NULL, invalidate text DEFAULT NULL, database integer DEFAULT NULL,
    key text DEFAULT NULL, columns text[] DEFAULT NULL, exclude text[] DEFAULT NULL, filter text DEFAULT NULL,
    format text DEFAULT 'json', backfill boolean DEFAULT NULL, name text DEFAULT 'default'
) RETURNS boolean LANGUAGE plpgsql SET search_path = pg_catalog, pg_temp SET lock_timeout = '5s' AS $$
DECLARE
    given triune.settings := ROW(name, topic, invalidate, database, key, filter, format, backfill, columns, exclude, NULL, NULL, NULL, NULL);
BEGIN
    PERFORM triune.lock_tracks(relation);
    given := triune.complete_settings(relation, given);
    IF exclude IS NOT NULL AND columns IS NULL THEN
        PERFORM triune.check_renames(relation, given);
    END IF;
    IF filter IS NOT NULL THEN
        -- A mistake in the filter fails here, and rejects no changes.
        EXECUTE format(E'SELECT (%s\n) IS TRUE FROM unnest(ARRAY[]::%s[]) AS tracked', filter, relation);
    END IF;
    PERFORM triune.install(relation, given);
    UPDATE triune.own_tracks AS t SET is_running = given.backfill WHERE t.relation = track.relation AND t.name = track.name;
    RETURN true;
END $$;

-- The triggers for TRUNCATE that the caller's detached partitions have kept. Only their settings link them to the track.
CREATE OR REPLACE FUNCTION triune.detached_triggers(root regclass, track text) RETURNS TABLE (on_table regclass, name name)
LANGUAGE sql STABLE SET search_path = pg_catalog, pg_temp AS $$
    SELECT tgrelid::regclass, tgname
    FROM triune.track_triggers AS given, pg_trigger JOIN pg_class ON pg_class.oid = tgrelid, triune.settings_of(tgargs) AS kept
    WHERE given.relation = root AND given.name = track AND tgname = 'triune_' || track || '_truncate'
        AND (kept.topic = (given.settings).topic OR kept.invalidate = (given.settings).invalidate)
        AND pg_has_role(relowner, 'USAGE') AND has_schema_privilege(relnamespace, 'USAGE')
        AND NOT EXISTS (SELECT FROM triune.triggers_of(ARRAY[tgrelid], track) AS other WHERE other.name <> tgname)
$$;

-- Stops tracking a table: all its tracks, or the one of that name. Returns whether there was any.
CREATE OR REPLACE FUNCTION triune.untrack(relation regclass, name text DEFAULT NULL)
RETURNS boolean LANGUAGE plpgsql SET search_path = pg_catalog, pg_temp SET client_min_messages = warning AS $$
DECLARE
    tracks text[];
    unused record;
BEGIN
    PERFORM triune.lock_tracks(relation);
    tracks := ARRAY(SELECT t.name FROM triune.tracked AS t WHERE t.relation = untrack.relation AND (t.name = untrack.name) IS NOT FALSE);
    FOR unused IN SELECT t.* FROM unnest(tracks) AS track, triune.detached_triggers(relation, track) AS t LOOP
        EXECUTE format('DROP TRIGGER IF EXISTS %I ON %s', unused.name, unused.on_table);
    END LOOP;
    -- The table's own trigger for rows takes those of its partitions along.
    FOR unused IN
        SELECT t.* FROM unnest(tracks) AS track, triune.triggers_of(triune.tree_of(relation), track) AS t ORDER BY on_table <> relation
    LOOP
        EXECUTE format('DROP TRIGGER IF EXISTS %I ON %s', unused.name, unused.on_table);
    END LOOP;
    DELETE FROM triune.own_tracks AS t WHERE t.relation = untrack.relation AND t.name = ANY (tracks);
    -- A function would keep its role from being dropped.
    FOR unused IN
        SELECT proname FROM pg_proc WHERE proname ~ '^capture_[0-9]+$' AND pronamespace = 'triune_tracks'::regnamespace
            AND pg_has_role(proowner, 'USAGE') AND NOT EXISTS (SELECT FROM pg_trigger WHERE tgfoid = pg_proc.oid)
    LOOP
        BEGIN
            EXECUTE format('DROP FUNCTION IF EXISTS triune_tracks.%s(), triune_tracks.work_%s(regclass, text)', unused.proname, substr(unused.proname, 9));
        EXCEPTION WHEN dependent_objects_still_exist OR wrong_object_type THEN
            -- What another role has created must not keep a table tracked.
            NULL;
        END;
    END LOOP;
    RETURN tracks <> '{}';
END $$;
