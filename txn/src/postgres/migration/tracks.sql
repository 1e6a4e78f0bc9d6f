
-- Tracks ------------------------------------------------------------------------------------------------------------
-- A *track* is a set of triggers that invalidate a cache key for each changed row. Its *template*, such as 'order:{id}',
-- makes the key of the row's columns. The triggers' arguments are the template and the database.
--
-- Each template gets a trigger function that names its columns, so that PostgreSQL keeps its plans. That function runs as
-- the owner of this schema, so a writer needs no permission. It therefore runs no code of other roles: it never reads the
-- table, and only passes values to num_nulls and concat, which use no cast and no operator.

-- Splits a template. Each piece is a literal or a column. {{ and }} are braces. A single brace is a column that no table has.
CREATE OR REPLACE FUNCTION triune.pieces_of(template text) RETURNS TABLE (place bigint, literal text, column_name text)
LANGUAGE sql IMMUTABLE SET search_path = pg_catalog, pg_temp AS $$
    SELECT place,
        CASE WHEN piece IN ('{{', '}}') THEN left(piece, 1) WHEN piece !~ '[{}]' THEN piece END,
        CASE WHEN piece IN ('{', '}') THEN piece ELSE substring(piece FROM '^[{](.+)[}]$') END
    FROM regexp_matches(template, '[{][{]|[}][}]|[{][^{}]+[}]|[^{}]+|[{}]', 'g') WITH ORDINALITY AS found (groups, place),
        unnest(groups) AS piece
$$;

-- Returns the SQL expression for a row's key. That is NULL if a column is. Every piece of the template is quoted.
CREATE OR REPLACE FUNCTION triune.key_expression(template text, qualifier text DEFAULT '') RETURNS text
LANGUAGE sql IMMUTABLE SET search_path = pg_catalog, pg_temp AS $$
    SELECT format('CASE WHEN num_nulls(%1$s) = 0 THEN convert_to(concat(%1$s), ''UTF8'') END',
        string_agg(coalesce(quote_literal(literal), qualifier || quote_ident(column_name)), ', ' ORDER BY place))
    FROM triune.pieces_of(template)
$$;

-- A trigger that someone has attached without transition tables finds these, and not a temporary view with foreign code.
CREATE OR REPLACE VIEW triune_tracks.changed_rows AS SELECT WHERE false;
CREATE OR REPLACE VIEW triune_tracks.previous_rows AS SELECT WHERE false;

-- Returns the name of the trigger function for these settings, and creates it if necessary.
CREATE OR REPLACE FUNCTION triune.create_track_function(template text, database integer, is_for_rows boolean) RETURNS text
LANGUAGE plpgsql SECURITY DEFINER SET search_path = pg_catalog, pg_temp AS $$
DECLARE
    -- The placeholders are 1 the database, 2 the key, 3 the key of OLD and 4 the key of NEW.
    -- No block with an EXCEPTION clause writes, so none takes a transaction id. Many of those would slow down the server.
    for_statements constant text := $body$
        #variable_conflict use_column
        DECLARE
            old_key bytea;
            new_key bytea;
            is_bulk boolean := false;
        BEGIN
            BEGIN
                SELECT %2$s INTO STRICT new_key FROM changed_rows;
                IF TG_OP = 'UPDATE' THEN
                    SELECT %2$s INTO old_key FROM previous_rows;
                END IF;
            EXCEPTION
                WHEN no_data_found THEN
                    RETURN NULL;
                WHEN too_many_rows THEN
                    is_bulk := true;
                WHEN OTHERS THEN
                    PERFORM triune.warn_of_track(TG_RELID, SQLERRM);
                    RETURN NULL;
            END;
            IF NOT is_bulk THEN
                PERFORM triune.append_keys(%1$s, old_key, new_key);
            ELSIF TG_OP = 'UPDATE' THEN
                INSERT INTO triune.calls (db, invalidates, args) SELECT %1$s, true, ARRAY['INVALIDATE', key]
                FROM (SELECT %2$s FROM previous_rows UNION SELECT %2$s FROM changed_rows) AS keys (key) WHERE length(key) < 999000;
            ELSE
                INSERT INTO triune.calls (db, invalidates, args) SELECT %1$s, true, ARRAY['INVALIDATE', key]
                FROM (SELECT DISTINCT %2$s FROM changed_rows) AS keys (key) WHERE length(key) < 999000;
            END IF;
            RETURN NULL;
        END $body$;
    for_rows constant text := $body$
        DECLARE
            old_key bytea;
            new_key bytea;
        BEGIN
            BEGIN
                BEGIN
                    old_key := %3$s;
                    new_key := %4$s;
                EXCEPTION WHEN datatype_mismatch THEN
                    -- After ALTER COLUMN TYPE, a session keeps its plans for the old type.
                    EXECUTE 'SELECT ' || %2$L || ' FROM (SELECT ($1).*) AS changed' INTO old_key USING OLD;
                    EXECUTE 'SELECT ' || %2$L || ' FROM (SELECT ($1).*) AS changed' INTO new_key USING NEW;
                END;
            EXCEPTION WHEN OTHERS THEN
                PERFORM triune.warn_of_track(TG_RELID, SQLERRM);
                RETURN NULL;
            END;
            PERFORM triune.append_keys(%1$s, old_key, new_key);
            RETURN NULL;
        END $body$;
    body constant text := format(CASE WHEN is_for_rows THEN for_rows ELSE for_statements END, database,
        triune.key_expression(template), triune.key_expression(template, 'OLD.'), triune.key_expression(template, 'NEW.'));
    -- The name depends only on the settings, so equal migrations give equal dumps.
    name constant text := 'triune_tracks.invalidate_' || left(encode(sha256(convert_to(body, 'UTF8')), 'hex'), 32);
BEGIN
    PERFORM triune.lock_track_functions();
    IF to_regprocedure(name || '()') IS NULL THEN
        -- The first settings make every session give the same text for a value. The last two keep a plan that was made
        -- for a million rows cheap for one.
        EXECUTE format($create$
            CREATE FUNCTION %s() RETURNS trigger LANGUAGE plpgsql SECURITY DEFINER SET search_path = pg_catalog, triune_tracks, pg_temp
            SET timezone = 'UTC' SET datestyle = 'ISO, MDY' SET intervalstyle = 'postgres' SET bytea_output = 'hex' SET extra_float_digits = 1
            SET enable_hashagg = off SET jit = off AS %L $create$, name, body);
        -- Only a trigger can call it, and CREATE TRIGGER also needs USAGE on its schema.
        EXECUTE format('GRANT EXECUTE ON FUNCTION %s() TO PUBLIC', name);
    END IF;
    RETURN name;
END $$;

CREATE OR REPLACE FUNCTION triune.drop_unused_functions() RETURNS void
LANGUAGE plpgsql SECURITY DEFINER SET search_path = pg_catalog, pg_temp AS $$
DECLARE
    unused regprocedure;
BEGIN
    PERFORM triune.lock_track_functions();
    FOR unused IN
        SELECT oid FROM pg_proc WHERE pronamespace = 'triune_tracks'::regnamespace AND starts_with(proname, 'invalidate_')
            AND oid NOT IN (SELECT tgfoid FROM pg_trigger)
    LOOP
        BEGIN
            EXECUTE format('DROP FUNCTION %s', unused);
        EXCEPTION WHEN dependent_objects_still_exist THEN
            -- A snapshot above READ COMMITTED has missed a new trigger.
            NULL;
        END;
    END LOOP;
END $$;

-- Without it, one transaction could drop a function for which another has just created a trigger.
CREATE OR REPLACE FUNCTION triune.lock_track_functions() RETURNS void LANGUAGE sql AS $$
    SELECT pg_advisory_xact_lock('pg_namespace'::regclass::integer, 'triune_tracks'::regnamespace::integer)
$$;

-- Records the keys of one row. A longer key would not fit into a call, and must not fail the write.
CREATE OR REPLACE FUNCTION triune.append_keys(database integer, old_key bytea, new_key bytea) RETURNS void LANGUAGE plpgsql AS $$
BEGIN
    IF length(old_key) < 999000 AND old_key IS DISTINCT FROM new_key THEN
        INSERT INTO triune.calls (db, invalidates, args) VALUES (database, true, ARRAY['INVALIDATE', old_key]);
    END IF;
    IF length(new_key) < 999000 THEN
        INSERT INTO triune.calls (db, invalidates, args) VALUES (database, true, ARRAY['INVALIDATE', new_key]);
    END IF;
END $$;

-- A migration has renamed or replaced a column of the template. The write must still succeed.
CREATE OR REPLACE FUNCTION triune.warn_of_track(relation regclass, problem text) RETURNS void LANGUAGE plpgsql AS $$
BEGIN
    RAISE WARNING 'triune: cannot invalidate the cache keys of %, because %; see triune.tracked', relation, problem;
END $$;

-- Invalidates the keys of all rows, and returns whether it could. It is the condition of the trigger for TRUNCATE.
-- It runs as the role that truncates, because reading a table can run code of the table's owner.
CREATE OR REPLACE FUNCTION triune.invalidate_all(relation regclass, template text, database integer) RETURNS boolean
LANGUAGE plpgsql SET search_path = pg_catalog, pg_temp SET row_security = off
SET timezone = 'UTC' SET datestyle = 'ISO, MDY' SET intervalstyle = 'postgres' SET bytea_output = 'hex' SET extra_float_digits = 1 AS $$
BEGIN
    EXECUTE format('SELECT count(triune.append_invalidation($1, key)) FROM (SELECT DISTINCT %s FROM %s) AS keys (key) WHERE length(key) < 999000',
        triune.key_expression(template), relation) USING database;
    -- TRUNCATE also removes the rows that an older snapshot does not see.
    RETURN current_setting('transaction_isolation') = 'read committed';
EXCEPTION WHEN OTHERS THEN
    RAISE WARNING 'triune: cannot invalidate the cache keys of %: %', relation, SQLERRM;
    RETURN false;
END $$;

-- Runs if triune.invalidate_all could not.
CREATE OR REPLACE FUNCTION triune_tracks.report_truncate() RETURNS trigger
LANGUAGE plpgsql SECURITY DEFINER SET search_path = pg_catalog, pg_temp AS $$
BEGIN
    INSERT INTO triune.rejected (truncated, reason) VALUES (coalesce(pg_partition_root(TG_RELID), TG_RELID), format(
        'a TRUNCATE of %s may have left stale cache keys. It needs READ COMMITTED, and a role that can select all rows and has '
        'the permission invalidate. Delete the keys, and then this notice.', TG_RELID::regclass));
    RETURN NULL;
END $$;

-- Returns why the template cannot give the keys of all rows of the table, or NULL.
CREATE OR REPLACE FUNCTION triune.obstacle_to(relation regclass, template text) RETURNS text
LANGUAGE plpgsql STABLE SET search_path = pg_catalog, pg_temp AS $$
DECLARE
    kind constant "char" := (SELECT relkind FROM pg_class WHERE oid = relation);
BEGIN
    -- A statement fires only the statement triggers of the table that it names.
    IF EXISTS (SELECT FROM pg_inherits WHERE inhrelid = relation) THEN
        RETURN 'the table has a parent; for a partition, track the partitioned table';
    ELSIF kind = 'r' AND EXISTS (SELECT FROM pg_inherits WHERE inhparent = relation) THEN
        RETURN 'other tables inherit from the table';
    ELSIF length(template) > 1000 THEN
        RETURN 'the template has more than 1000 characters';
    END IF;
    RETURN (
        SELECT min(CASE
            WHEN attname IS NULL AND column_name IN ('{', '}') THEN 'the template has a single brace; write {{ or }}'
            WHEN attname IS NULL THEN format('the column %s does not exist', column_name)
            WHEN attgenerated = 'v' THEN format('the column %s is virtual, so a trigger cannot see it', column_name) END)
        FROM triune.pieces_of(template) LEFT JOIN pg_attribute ON attrelid = relation AND attnum > 0 AND attname = column_name
        WHERE column_name IS NOT NULL);
END $$;

CREATE OR REPLACE FUNCTION triune.check_owner(relation regclass) RETURNS void LANGUAGE plpgsql AS $$
BEGIN
    IF pg_has_role((SELECT relowner FROM pg_class WHERE oid = relation), 'USAGE') IS NOT TRUE THEN
        PERFORM triune.refuse(format('only the owner of %s can track it', relation));
    END IF;
END $$;

CREATE OR REPLACE FUNCTION triune.check_track(relation regclass, template text, database integer, name text) RETURNS void
LANGUAGE plpgsql SET search_path = pg_catalog, pg_temp AS $$
DECLARE
    mistake constant text := CASE
        WHEN NOT EXISTS (
            SELECT FROM pg_class
            WHERE oid = relation AND relkind IN ('r', 'p') AND relpersistence <> 't' AND relnamespace <> 'triune'::regnamespace
        ) THEN 'it is not a plain or a partitioned table of the application'
        -- In another encoding, a row may have text that UTF-8 lacks.
        WHEN getdatabaseencoding() NOT IN ('UTF8', 'LATIN1') THEN 'the encoding of the database must be UTF8 or LATIN1'
        WHEN (database BETWEEN 0 AND 15) IS NOT TRUE THEN 'the database must be from 0 to 15'
        WHEN (octet_length(name) BETWEEN 1 AND 40) IS NOT TRUE THEN 'the name must have 1 to 40 bytes'
        -- A function takes at most 100 arguments.
        WHEN (SELECT count(*) FROM triune.pieces_of(template)) NOT BETWEEN 1 AND 100 THEN 'the template must have 1 to 100 pieces'
        ELSE triune.obstacle_to(relation, template)
    END;
BEGIN
    IF mistake IS NOT NULL THEN
        PERFORM triune.refuse(format('cannot track %s: %s', relation, mistake));
    END IF;
END $$;

-- The trigger also fires under session_replication_role = replica, which bulk loaders set.
CREATE OR REPLACE FUNCTION triune.add_trigger(relation regclass, name text, event text, options text, action text) RETURNS void
LANGUAGE plpgsql AS $$
BEGIN
    EXECUTE format('CREATE OR REPLACE TRIGGER %I %s ON %s %s EXECUTE FUNCTION %s', name, event, relation, options, action);
    EXECUTE format('ALTER TABLE %s ENABLE ALWAYS TRIGGER %I', relation, name);
END $$;

-- Invalidates the cache key of each row that is inserted, updated or deleted. A second call with the same name replaces
-- the settings. It waits for running writes to the table, and blocks new ones until its transaction ends.
CREATE OR REPLACE FUNCTION triune.track(relation regclass, invalidate text, database integer, name text DEFAULT 'default')
RETURNS boolean LANGUAGE plpgsql SET search_path = pg_catalog, pg_temp SET lock_timeout = '5s' AS $$
DECLARE
    is_partitioned constant boolean := pg_partition_root(relation) IS NOT NULL;
    prefix    constant text := 'triune_' || name || '_';
    arguments constant text := format('(%L, %L)', invalidate, database);
    action    text;
    part      regclass;
BEGIN
    PERFORM triune.check_owner(relation);
    PERFORM triune.check_track(relation, invalidate, database, name);
    action := triune.create_track_function(invalidate, database, is_partitioned) || arguments;
    IF is_partitioned THEN
        -- Partitions inherit only triggers for rows, and a statement can write straight into a partition.
        PERFORM triune.add_trigger(relation, prefix || 'row', 'AFTER INSERT OR UPDATE OR DELETE', 'FOR EACH ROW', action);
    ELSE
        PERFORM triune.add_trigger(relation, prefix || 'insert', 'AFTER INSERT', 'REFERENCING NEW TABLE changed_rows', action);
        PERFORM triune.add_trigger(relation, prefix || 'delete', 'AFTER DELETE', 'REFERENCING OLD TABLE changed_rows', action);
        PERFORM triune.add_trigger(relation, prefix || 'update', 'AFTER UPDATE', 'REFERENCING OLD TABLE previous_rows NEW TABLE changed_rows', action);
    END IF;
    FOR part IN SELECT oid FROM pg_class WHERE oid = relation OR relkind = 'r' AND oid IN (SELECT relid FROM pg_partition_tree(relation)) LOOP
        PERFORM triune.add_trigger(part, prefix || 'truncate', 'BEFORE TRUNCATE',
            format('WHEN (NOT triune.invalidate_all(%L, %L, %s))', part, invalidate, database), 'triune_tracks.report_truncate' || arguments);
    END LOOP;
    PERFORM triune.drop_unused_functions();
    RETURN true;
END $$;

-- Stops tracking a table: all its tracks, or the one of that name. Returns whether there was any.
CREATE OR REPLACE FUNCTION triune.untrack(relation regclass, name text DEFAULT NULL)
RETURNS boolean LANGUAGE plpgsql SET search_path = pg_catalog, pg_temp SET lock_timeout = '5s' AS $$
DECLARE
    unused      record;
    was_tracked boolean;
BEGIN
    PERFORM triune.check_owner(relation);
    FOR unused IN
        SELECT * FROM triune.track_triggers
        WHERE relation IN (on_table, root) AND NOT is_inherited AND track = coalesce(untrack.name, track)
    LOOP
        EXECUTE format('DROP TRIGGER %I ON %s', unused.trigger_name, unused.on_table);
    END LOOP;
    was_tracked := FOUND;
    PERFORM triune.drop_unused_functions();
    RETURN was_tracked;
END $$;
