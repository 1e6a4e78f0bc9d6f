
-- Capturing changes -------------------------------------------------------------------------------------------------
-- A *track* is a set of triggers, whose arguments are its settings. They store *images*: PostgreSQL's text of a row, such
-- as (1,"a b",). No cast runs, because it may be code of another role. Triune makes keys and records of the images.
-- An image that begins with ! instead of ( stands for a row that is too large, and has only the templates' columns.
--
-- triune.capture runs as the schema's owner, so it does not depend on who owns the table. It never runs a filter or
-- reads a table. That is left to a copy of it in triune_tracks, which belongs to the table's owner.

-- A domain counts as its base type, and any other type that is not built in as text.
CREATE OR REPLACE FUNCTION triune.base_type(type oid, typmod integer) RETURNS text LANGUAGE plpgsql STABLE AS $$
BEGIN
    WHILE type >= 16384 LOOP
        SELECT CASE WHEN typtype = 'd' THEN typbasetype WHEN typinput = 'array_in'::regproc AND typdelim = ',' THEN 1009 ELSE 25 END,
            typtypmod INTO type, typmod FROM pg_catalog.pg_type WHERE oid = type;
    END LOOP;
    RETURN CASE WHEN type <> 1043 THEN concat_ws(' ', type, typmod) ELSE '25 -1' END;
END $$;

-- Describes a column of an image, as in '23 -1 id'. A varchar counts as text, because its length changes no record.
-- A minus sign is put before a column that is stored only for the cache key.
CREATE OR REPLACE FUNCTION triune.describe(type oid, typmod integer, name name) RETURNS text LANGUAGE sql STABLE AS $$
    SELECT CASE WHEN type = 1043 THEN '25 -1 ' || name WHEN type < 16384 THEN concat_ws(' ', type, typmod, name)
                ELSE concat_ws(' ', triune.base_type(type, typmod), name) END
$$;

CREATE OR REPLACE FUNCTION triune.name_in(description text) RETURNS text LANGUAGE sql IMMUTABLE AS $$
    SELECT substr(description, length(split_part(description, ' ', 1) || split_part(description, ' ', 2)) + 3)
$$;

CREATE OR REPLACE FUNCTION triune.fields_of(image text) RETURNS text[] LANGUAGE sql IMMUTABLE STRICT AS $$
    SELECT ARRAY(
        SELECT CASE WHEN field[1] LIKE '"%' THEN replace(replace(substr(left(field[1], -2), 2), '""', '"'), E'\\\\', E'\\')
                    ELSE nullif(left(field[1], -1), '') END
        FROM regexp_matches(substr(image, 2) COLLATE "C", '(("[^"]*")+.|[^",)]*[,)])', 'g') AS field)
$$;

-- The columns in 'order:{id}'. {{ and }} stand for braces. A single brace counts as a column, which no table has.
CREATE OR REPLACE FUNCTION triune.template_columns(template text) RETURNS text[] LANGUAGE sql IMMUTABLE AS $$
    SELECT ARRAY(SELECT coalesce(piece[1], piece[2]) FROM regexp_matches(template, '[{][{]|[}][}]|[{]([^{}]+)[}]|([{}])', 'g') AS piece
                 WHERE coalesce(piece[1], piece[2]) IS NOT NULL)
$$;

-- Above READ COMMITTED, a query may see the columns as they were before an ALTER TABLE. Then a row that it sees has been
-- replaced, or the table has a column beyond the last one. The functions on single objects look at the present.
CREATE OR REPLACE FUNCTION triune.sees_old_columns(relation oid) RETURNS boolean LANGUAGE plpgsql STABLE AS $$
BEGIN
    -- If age() was called before this transaction had an id, it counts from another one.
    RETURN (
        SELECT bool_or(xmax <> '0' AND pg_xact_status(
                (pg_current_xact_id()::text::bigint + age(pg_current_xact_id()::xid) - age(xmax))::text::xid8) = 'committed') IS NOT FALSE
            OR (pg_identify_object('pg_class'::regclass, relation, max(attnum) + 1)).identity IS NOT NULL
        FROM pg_attribute WHERE attrelid = relation AND attnum > 0);
END $$;

-- Whether such a query may see a former owner of the table, or not see the table at all. After its transaction has
-- changed the table too, it sees two versions.
CREATE OR REPLACE FUNCTION triune.sees_old_table(relation oid) RETURNS boolean LANGUAGE sql
RETURN (SELECT bool_or(xmax <> '0' AND pg_xact_status(
        (pg_current_xact_id()::text::bigint + age(pg_current_xact_id()::xid) - age(xmax))::text::xid8) = 'committed') IS NOT FALSE
    FROM pg_class WHERE oid = relation);

-- The table's present columns, for such a query. `sample` has the type of its rows. The precision of a column that the
-- snapshot does not have is unknown.
CREATE OR REPLACE FUNCTION triune.present_columns(relation oid, sample anyelement) RETURNS triune.attribute[] LANGUAGE plpgsql AS $$
DECLARE
    present triune.attribute;
    columns triune.attribute[] := '{}';
BEGIN
    FOR number IN 1 .. 1600 LOOP
        present.number := number;
        present.name := (pg_identify_object_as_address('pg_class'::regclass, relation, number)).object_names[3];
        EXIT WHEN present.name IS NULL;
        CONTINUE WHEN has_column_privilege(relation, present.number, 'SELECT') IS NULL;
        EXECUTE format('SELECT pg_typeof(($1).%I)', present.name) INTO present.type USING sample;
        SELECT typmod, is_virtual INTO present.typmod, present.is_virtual FROM triune.attributes_of(relation) AS seen
        WHERE seen.number = present.number AND seen.type = present.type;
        present.typmod := coalesce(present.typmod, -1);
        columns := columns || present;
    END LOOP;
    RETURN columns;
END $$;

CREATE OR REPLACE FUNCTION triune.attributes_of(relation oid) RETURNS SETOF triune.attribute LANGUAGE sql STABLE AS $$
    SELECT attnum, attname, atttypid, atttypmod, attgenerated = 'v' FROM pg_catalog.pg_attribute
    WHERE attrelid = relation AND attnum > 0 AND NOT attisdropped ORDER BY attnum
$$;

-- A restore changes the oid and can renumber the columns. pg_upgrade changes the versions of the catalog's rows.
CREATE OR REPLACE FUNCTION triune.identity_of(relation oid) RETURNS text LANGUAGE sql STABLE AS $$
    SELECT concat_ws('/', relation, left(current_setting('server_version_num'), 2))
$$;

-- What the columns were called when the track was made, by their numbers, for a table without a baseline. If an excluded
-- name is gone or the order has changed, any column may be the excluded one, and so none is recognized.
CREATE OR REPLACE FUNCTION triune.assumed_names(settings triune.settings, columns triune.attribute[])
RETURNS text[] LANGUAGE plpgsql IMMUTABLE SET search_path = pg_catalog, pg_temp AS $$
DECLARE
    known     text[] := ARRAY(SELECT name FROM unnest(columns) WHERE name = ANY (settings.ordered));
    is_intact boolean := settings.excluded IS NULL
        OR settings.excluded <@ known AND known = ARRAY(SELECT name FROM unnest(settings.ordered) AS name WHERE name = ANY (known));
BEGIN
    RETURN ARRAY(
        SELECT CASE WHEN NOT is_intact THEN '' WHEN settings.excluded IS NULL OR name = ANY (known) THEN name END
        FROM generate_series(1, (columns[cardinality(columns)]).number) AS number LEFT JOIN unnest(columns) USING (number) ORDER BY number);
END $$;

-- Returns '' for a column that is published, '-' for one that is stored only for the cache key, and NULL for any other.
-- `was` is its name in the baseline, so that no rename publishes a column that was left out.
CREATE OR REPLACE FUNCTION triune.use_of(settings triune.settings, name text, was text) RETURNS text LANGUAGE sql IMMUTABLE AS $$
    SELECT CASE
        WHEN settings.published IS NULL THEN ''
        WHEN settings.topic IS NOT NULL AND was <> name AND was <> ALL (settings.published) THEN NULL
        WHEN name = ANY (settings.published) AND (was IS NOT NULL OR settings.excluded IS NULL OR name = ANY (settings.templated)) THEN ''
        WHEN name = ANY (settings.templated) THEN '-' END
$$;

-- While a unique constraint is deferred, two rows can have one key. With 'epoch' in any change of a track, all its
-- changes in the transaction count as one command. So a transaction's first change does not have to look.
CREATE OR REPLACE FUNCTION triune.command_of(relation oid) RETURNS timestamptz LANGUAGE plpgsql STABLE SET enable_seqscan = off AS $$
BEGIN
    PERFORM FROM pg_catalog.pg_index WHERE indrelid = relation AND NOT indimmediate;
    RETURN CASE WHEN FOUND THEN 'epoch' ELSE statement_timestamp() END;
END $$;

-- Call this only for a change that is then stored. Without a topic, there are no records to order.
CREATE OR REPLACE FUNCTION triune.next_command(relation oid, topic text) RETURNS timestamptz LANGUAGE sql
RETURN CASE WHEN triune.is_first_call() OR (topic = '') IS NOT FALSE THEN statement_timestamp() ELSE triune.command_of(relation) END;

CREATE OR REPLACE FUNCTION triune.op_of(before text, after text) RETURNS text LANGUAGE sql IMMUTABLE
RETURN CASE WHEN before IS NULL THEN 'c' WHEN after IS NULL THEN 'd' WHEN before <> after THEN 'u' END;

-- The short way to plan_images, for a single row of a track that leaves columns out. Returns the stored columns, with
-- NULL for one that needs the long way, and the query for both images.
CREATE OR REPLACE FUNCTION triune.plan_row(root oid, arguments text[], op text, level text, OUT columns text[], OUT query text)
LANGUAGE plpgsql STABLE SET enable_seqscan = off SET plan_cache_mode = force_generic_plan AS $$
DECLARE
    stored    constant pg_catalog.name[] := arguments[8];
    published constant pg_catalog.name[] := arguments[9];
    known     pg_catalog.text[];
    quoted    pg_catalog.text[];
BEGIN
    IF arguments[2] <> '' THEN
        SELECT names INTO known FROM triune.tracks WHERE relation = root AND name = arguments[1] AND identity = triune.identity_of(root);
        known := coalesce(known, '{}');
    END IF;
    SELECT array_agg(description), array_agg(name) INTO columns, quoted FROM (
        SELECT quote_ident(attname) AS name, CASE WHEN attgenerated <> 'v' AND (known IS NULL OR known[attnum] = attname)
            THEN CASE WHEN attname = ANY (published) THEN '' ELSE '-' END || triune.describe(atttypid, atttypmod, attname) END AS description
        FROM pg_attribute WHERE attrelid = root AND attnum > 0 AND (attname = ANY (stored)) IS TRUE ORDER BY attnum) AS c;
    IF level = 'ROW' THEN
        query := format('SELECT %s, %s',
            CASE op WHEN 'INSERT' THEN 'NULL' ELSE 'concat(ROW($1.' || array_to_string(quoted, ',$1.') || '))' END,
            CASE op WHEN 'DELETE' THEN 'NULL' ELSE 'concat(ROW($2.' || array_to_string(quoted, ',$2.') || '))' END);
    ELSE
        query := format(CASE op WHEN 'INSERT' THEN 'SELECT NULL, (%s new_rows)' WHEN 'DELETE' THEN 'SELECT (%s old_rows), NULL'
                                ELSE 'SELECT (%s old_rows), (%1$s new_rows)' END,
            'SELECT concat(ROW(' || array_to_string(quoted, ',') || ')) FROM');
    END IF;
END $$;

-- Returns a change without its operation and images, and the start of a query, which lacks only the rows `tracked`. For each
-- row, that returns its image, the image of the templates' columns, and whether it passes the filter. With a
-- `problem`, it evaluates only the templates' columns.
CREATE OR REPLACE FUNCTION triune.plan_images(
    relation oid, settings triune.settings, sample anyelement, problem text, OUT change text[], OUT query text
) LANGUAGE plpgsql SET search_path = pg_catalog, pg_temp SET plan_cache_mode = force_generic_plan AS $$
DECLARE
    names     text[] := (pg_identify_object_as_address('pg_class'::regclass, relation, 0)).object_names;
    columns   triune.attribute[];
    c         triune.attribute;
    use       text;
    value     text;
    image     text[] := '{}';
    short     text[] := '{}';
    visible   text[] := '{}';
    condition text := 'true';
    is_own    boolean; -- NULL without a filter
    computes  boolean := false; -- whether a column is virtual
BEGIN
    change := ARRAY[relation::text, settings.topic, settings.format, NULL, settings.key, NULL, NULL, settings.invalidate,
        settings.name, problem, names[1], CASE WHEN triune.may_be_traced() THEN triune.trace_context() END, names[2],
        CASE WHEN cardinality(settings.primary_key) > 1 THEN 'escaped' END];
    IF current_setting('transaction_isolation') <> 'read committed' AND triune.sees_old_columns(relation) THEN
        columns := triune.present_columns(relation, sample);
    ELSE
        columns := ARRAY(SELECT a FROM triune.attributes_of(relation) AS a);
    END IF;
    IF settings.published <> '{}' THEN
        SELECT t.names INTO names FROM triune.tracks AS t
        WHERE t.relation = plan_images.relation AND t.name = settings.name AND t.identity = triune.identity_of(t.relation);
        names := coalesce(names, triune.assumed_names(settings, columns));
    END IF;
    IF settings.filter IS NOT NULL AND problem IS NULL THEN
        is_own := triune.is_own(relation);
        IF current_setting('transaction_isolation') <> 'read committed' AND triune.sees_old_table(relation) THEN
            -- The table may have a new owner, so only this role's own types are safe.
            is_own := is_own AND ARRAY(SELECT type FROM unnest(columns) WHERE type >= 16384)
                <@ ARRAY(SELECT oid FROM pg_type WHERE pg_get_userbyid(typowner) = current_user AND xmax = '0');
        END IF;
    END IF;
    FOREACH c IN ARRAY columns LOOP
        use := triune.use_of(settings, c.name, names[c.number]);
        CONTINUE WHEN use IS NULL AND is_own IS NULL;
        -- Without such a column, tracked.name would call the function of that name.
        value := quote_ident(c.name);
        IF c.is_virtual THEN
            -- A trigger sees NULL there. PostgreSQL allows only built-in functions and types in the expression.
            SELECT format('(%s)::%s', pg_get_expr(adbin, adrelid), format_type(c.type, c.typmod)) INTO STRICT value
            FROM pg_attrdef WHERE adrelid = relation AND adnum = c.number;
            computes := true;
        END IF;
        IF use IS NOT NULL THEN
            change := change || (use || triune.describe(c.type, c.typmod, c.name));
            image := image || value;
            short := short || CASE WHEN c.name = ANY (settings.templated) THEN value ELSE 'NULL' END;
        END IF;
        -- With a type of its own, a new owner of the table could make the filter run its casts as the old one.
        IF is_own IS NOT NULL THEN
            IF NOT is_own AND c.type >= 16384 AND triune.may_use(settings.filter, c.name) THEN
                RAISE insufficient_privilege;
            END IF;
            visible := visible || format('%s AS %I', value, c.name);
        END IF;
    END LOOP;
    IF is_own AND NOT computes THEN
        condition := format(E'(%s\n) IS TRUE', settings.filter);
    ELSIF is_own IS NOT NULL THEN
        condition := format(E'(SELECT (%s\n) IS TRUE FROM (SELECT %s) AS tracked)', settings.filter, array_to_string(visible, ', '));
    END IF;
    query := format('SELECT concat(ROW(%s)), concat(ROW(%s)), %s FROM ',
        array_to_string(CASE WHEN problem IS NULL THEN image ELSE short END, ','), array_to_string(short, ','), condition);
END $$;

CREATE OR REPLACE FUNCTION triune.is_own(relation oid) RETURNS boolean LANGUAGE plpgsql STABLE AS $$
BEGIN
    PERFORM FROM pg_catalog.pg_class WHERE oid = relation AND pg_get_userbyid(relowner) = current_user;
    RETURN FOUND;
END $$;

-- Whether the current role may record changes of a table: as its owner, who always has the grant option, as the owner of
-- triune.capture, or as that of a copy which the table calls. A snapshot from before OWNER TO may lack that trigger.
CREATE OR REPLACE FUNCTION triune.may_record(relation oid) RETURNS boolean LANGUAGE plpgsql SET search_path = pg_catalog, pg_temp AS $$
BEGIN
    IF has_table_privilege('triune.calls'::regclass, 'INSERT') OR has_table_privilege(relation, 'TRIGGER WITH GRANT OPTION') THEN
        RETURN true;
    END IF;
    PERFORM FROM unnest(triune.tree_of(relation)) AS member JOIN pg_trigger ON tgrelid = member JOIN pg_proc ON pg_proc.oid = tgfoid
    WHERE pronamespace = 'triune_tracks'::regnamespace AND pg_has_role(proowner, 'USAGE') LIMIT 1;
    RETURN FOUND OR pg_table_is_visible(relation) IS NOT NULL AND triune.sees_old_table(relation);
END $$;

-- A function that runs as its owner cannot tell who has called it. The check of an argument's domain runs as the caller.
IF to_regtype('triune.own_change') IS NULL THEN
    CREATE DOMAIN triune.own_change AS text[] CHECK (triune.may_record(VALUE[1]::oid));
END IF;

-- The right `track`: it records changes, but no commands.
CREATE OR REPLACE FUNCTION triune.append_changes(change triune.own_change, database integer, ops text[], befores text[], afters text[])
RETURNS boolean LANGUAGE plpgsql SECURITY DEFINER SET search_path = pg_catalog, pg_temp SET plan_cache_mode = force_generic_plan AS $$
DECLARE
    relation constant oid := change[1];
    command  constant timestamptz := triune.next_command(relation, change[2]);
    head     constant text[] := ARRAY[change[1], change[2], change[3]];
    tail     constant text[] := change[8 : ];
BEGIN
    IF array_ndims(change) = 1 THEN
        INSERT INTO triune.calls (draws_seq, db, command_at, change)
        SELECT nth = 1, coalesce(database, 0), command, head || ARRAY[op, append_changes.change[5], before, after] || tail
        FROM unnest(ops, befores, afters) WITH ORDINALITY AS events (op, before, after, nth);
    END IF;
    RETURN true;
END $$;

-- Records the rows of two cursors, which have the rows before and after in the same order, and closes them. Either can
-- be NULL. `added` is the operation for a new row. Returns the SQLSTATE if a cursor has failed.
CREATE OR REPLACE FUNCTION triune.copy_rows(change text[], database integer, olds refcursor, news refcursor, added text)
RETURNS text LANGUAGE plpgsql SET search_path = pg_catalog, pg_temp AS $$
DECLARE
    before  text;
    after   text;
    short   text;
    was_in  boolean;
    is_in   boolean;
    op      text;
    ops     text[];
    befores text[];
    afters  text[];
    bytes   integer;
    failure text;
BEGIN
    LOOP
        bytes := 0;
        -- Nothing in this block writes, so it takes no transaction id. Many of those would slow down the whole server.
        BEGIN
            WHILE bytes < 1000000 LOOP
                IF olds IS NOT NULL THEN
                    FETCH olds INTO before, short, was_in;
                    IF octet_length(before) > 1000000 THEN
                        before := '!' || substr(short, 2, 100000);
                    END IF;
                END IF;
                IF news IS NOT NULL THEN
                    FETCH news INTO after, short, is_in;
                    IF octet_length(after) > 1000000 THEN
                        after := '!' || substr(short, 2, 100000);
                    END IF;
                END IF;
                EXIT WHEN before IS NULL AND after IS NULL;
                -- A row that the filter leaves out is like one that does not exist.
                op := CASE WHEN change[2] IS NULL THEN NULL
                           WHEN was_in AND is_in THEN CASE WHEN before <> after OR after LIKE '!%' OR change[10] IS NOT NULL THEN 'u' END
                           WHEN is_in THEN added WHEN was_in THEN 'd' END;
                CONTINUE WHEN op IS NULL AND database IS NULL;
                ops := array_append(ops, op);
                befores := array_append(befores, before);
                afters := array_append(afters, after);
                bytes := bytes + 200 + greatest(octet_length(before), octet_length(after));
            END LOOP;
        EXCEPTION WHEN OTHERS OR assert_failure THEN
            failure := SQLSTATE;
            EXIT;
        END;
        EXIT WHEN ops IS NULL;
        PERFORM triune.append_changes(change, database, ops, befores, afters);
        EXIT WHEN bytes < 1000000;
        ops := NULL;
        befores := NULL;
        afters := NULL;
    END LOOP;
    IF olds IS NOT NULL THEN
        CLOSE olds;
    END IF;
    IF news IS NOT NULL THEN
        CLOSE news;
    END IF;
    RETURN failure;
END $$;

-- Records that changes are missing. Triune moves the note to triune.rejected, and the track shows it.
CREATE OR REPLACE FUNCTION triune.append_loss(relation oid, settings triune.settings, reason text) RETURNS boolean LANGUAGE sql AS $$
    SELECT triune.append_changes(ARRAY[relation::text, settings.topic, settings.format, NULL, NULL, NULL, NULL, NULL,
        settings.name, reason, object_names[1], NULL, object_names[2], NULL], 0, '{NULL}', NULL, NULL)
    FROM pg_identify_object_as_address('pg_class'::regclass, relation, 0)
$$;

-- Returns the FROM item with the rows that a TRUNCATE removes, or NULL if there are none to read.
CREATE OR REPLACE FUNCTION triune.truncated_rows(root regclass, fired_on regclass, given triune.settings)
RETURNS text LANGUAGE plpgsql AS $$
BEGIN
    IF current_setting('transaction_isolation') <> 'read committed' THEN
        PERFORM triune.append_loss(root, given, 'a TRUNCATE above READ COMMITTED may have removed rows that it did not see');
        IF triune.sees_old_table(root) OR triune.sees_old_table(fired_on) THEN
            RETURN NULL;
        END IF;
    END IF;
    IF NOT EXISTS (SELECT FROM triune.track_triggers WHERE relation = root AND settings = given) THEN
        -- A partition that was detached keeps this trigger.
        RETURN NULL;
    END IF;
    -- To plan a query can run code of the table's owner.
    IF NOT triune.is_own(root) OR NOT triune.is_own(fired_on) THEN
        PERFORM triune.append_loss(root, given, 'a TRUNCATE was not captured, because the table has a new owner');
        RETURN NULL;
    END IF;
    -- The partitions that have this trigger fire it themselves.
    RETURN CASE WHEN (SELECT relkind FROM pg_class WHERE oid = fired_on) = 'r' THEN 'ONLY ' || fired_on
        ELSE format('(SELECT * FROM %s WHERE tableoid = ANY (%L::oid[]))', fired_on, ARRAY(
            SELECT relid::oid FROM pg_partition_tree(fired_on)
            WHERE NOT EXISTS (SELECT FROM pg_trigger WHERE tgrelid = relid AND tgname = 'triune_' || given.name || '_truncate'))) END;
END $$;

-- The trigger function. With these settings, every session makes the same text of a row. A track without a filter has
-- further arguments, listed in triune.add_trigger, for a short way that a small change can take.
-- Its variables have no type of this schema, so that a copy fails no write after its owner has lost the right `track`.
-- It names each table with its schema, because a transition table can have any name, and comes before the search_path.
CREATE OR REPLACE FUNCTION triune.capture() RETURNS trigger LANGUAGE plpgsql SECURITY DEFINER
SET search_path = pg_catalog, triune, pg_temp SET timezone = 'UTC' SET datestyle = 'ISO, MDY' SET intervalstyle = 'postgres'
SET bytea_output = 'hex' SET extra_float_digits = 1 SET lc_monetary = 'C' AS $$
DECLARE
    root    oid := coalesce(pg_partition_root(TG_RELID), TG_RELID);
    before  text;
    after   text;
    befores text[]; -- NULL for a single row
    afters  text[];
    columns text[];
    change  text[];
    command timestamptz;
    plan    record;
BEGIN
    IF TG_NARGS > 1 THEN
        <<single_row>>
        BEGIN
            EXIT single_row WHEN current_setting('transaction_isolation') <> 'read committed' AND triune.sees_old_columns(root);
            IF root <> TG_RELID THEN
                change := (pg_identify_object_as_address('pg_class'::regclass, root, 0)).object_names;
                TG_TABLE_SCHEMA := change[1];
                TG_TABLE_NAME := change[2];
            END IF;
            IF TG_NARGS > 8 THEN
                plan := triune.plan_row(root, TG_ARGV, TG_OP, TG_LEVEL);
                IF num_nulls(VARIADIC plan.columns) = 0 THEN
                    EXECUTE plan.query INTO before, after USING OLD, NEW;
                    IF before IS NULL AND after IS NULL THEN
                        RETURN NULL;
                    END IF;
                    columns := plan.columns;
                END IF;
                EXIT single_row;
            ELSIF root <> TG_RELID THEN
                -- A partition can have its columns in another order.
                EXIT single_row WHEN ARRAY(SELECT name FROM triune.attributes_of(root)) <> ARRAY(SELECT name FROM triune.attributes_of(TG_RELID));
                before := nullif(concat(OLD), '');
                after := nullif(concat(NEW), '');
            ELSIF TG_OP = 'UPDATE' THEN
                SELECT concat(o.*), concat(n.*) INTO STRICT before, after FROM old_rows AS o, new_rows AS n;
            ELSIF TG_OP = 'INSERT' THEN
                SELECT concat(n.*) INTO STRICT after FROM new_rows AS n;
            ELSE
                SELECT concat(o.*) INTO STRICT before FROM old_rows AS o;
            END IF;
        EXCEPTION
            WHEN no_data_found THEN RETURN NULL;
            WHEN too_many_rows THEN
                BEGIN
                    -- Up to 32 small rows also take the short way. The casts bound the memory.
                    befores := ARRAY(SELECT concat(o.*)::varchar(1000001)::text FROM old_rows AS o LIMIT 33);
                    afters := ARRAY(SELECT concat(n.*)::varchar(1000001)::text FROM new_rows AS n LIMIT 33);
                    IF coalesce(befores[33], afters[33]) IS NULL AND pg_column_size(befores || afters) <= 1000000 THEN
                        before := befores[1];
                        after := afters[1];
                    END IF;
                EXCEPTION WHEN OTHERS THEN NULL;
                END;
            -- The plan's query has found several rows, or one is too large for a text. Without images, the long way follows.
            WHEN OTHERS THEN before := NULL;
        END;
        IF TG_NARGS = 8 THEN
            columns := ARRAY(
                SELECT CASE WHEN attgenerated <> 'v' THEN triune.describe(atttypid, atttypmod, attname) END
                FROM pg_catalog.pg_attribute WHERE attrelid = root AND attnum > 0 AND NOT attisdropped ORDER BY attnum);
        END IF;
        IF num_nulls(VARIADIC columns) = 0 AND greatest(octet_length(before), octet_length(after)) <= 1000000 THEN
            change := ARRAY[concat(root), TG_ARGV[2], TG_ARGV[3],
                CASE WHEN TG_ARGV[2] <> '' THEN triune.op_of(before, after) END,
                TG_ARGV[4], before, after, nullif(TG_ARGV[6], ''), TG_ARGV[1], NULL, TG_TABLE_SCHEMA,
                CASE WHEN triune.may_be_traced() THEN triune.trace_context() END, TG_TABLE_NAME, TG_ARGV[5]] || columns;
            IF befores IS NOT NULL THEN
                INSERT INTO triune.calls (draws_seq, db, command_at, change)
                SELECT row_number() OVER () = 1, TG_ARGV[7]::smallint, (SELECT triune.next_command(root, change[2])),
                    triune.with_event(change, triune.op_of(b, a), b, a)
                FROM unnest(befores, afters) AS images (b, a) WHERE b IS DISTINCT FROM a OR change[8] IS NOT NULL;
            ELSIF coalesce(change[4], change[8]) IS NOT NULL THEN
                command := triune.next_command(root, change[2]);
                INSERT INTO triune.calls (draws_seq, db, command_at, change) VALUES (true, TG_ARGV[7]::smallint, command, change);
            ELSIF TG_NARGS > 8 THEN
                -- The update may have changed a published column that has another name now. If that name is changed back,
                -- only this change without images lets triune.note_columns mark the track as outdated.
                IF cardinality(columns) < cardinality(TG_ARGV[9]::text[]) THEN
                    PERFORM triune.append_changes(change, 0, '{NULL}', NULL, NULL);
                END IF;
            END IF;
            RETURN NULL;
        END IF;
    END IF;

    DECLARE
        is_copy constant boolean := false;
        settings record;
        plan     record; -- of another type
        source   text;
        olds     refcursor;
        news     refcursor;
        failure  text;
    BEGIN
        IF is_copy THEN
            IF NOT has_schema_privilege('triune', 'USAGE') THEN
                RETURN NULL;
            ELSIF NOT has_function_privilege('triune.append_changes'::regproc, 'EXECUTE') THEN
                RETURN NULL;
            END IF;
        END IF;
        settings := TG_ARGV[0]::triune.settings;
        IF NOT is_copy AND (settings.filter IS NOT NULL OR TG_OP = 'TRUNCATE') THEN
            RAISE insufficient_privilege USING MESSAGE = 'triune: this trigger was not made by triune.track';
        END IF;
        source := CASE WHEN TG_OP = 'TRUNCATE' THEN triune.truncated_rows(root, TG_RELID, settings)
                       WHEN TG_LEVEL = 'ROW' THEN '(SELECT ($1).*)' END;
        -- The second attempt rejects the changes, but still invalidates. An error's message could quote any column.
        FOR attempt IN 1 .. 2 LOOP
            olds := NULL;
            news := NULL;
            BEGIN
                plan := triune.plan_images(root, settings, NEW, 'the filter or a column has failed with SQLSTATE ' || failure);
                IF TG_OP IN ('UPDATE', 'DELETE') OR TG_OP = 'TRUNCATE' AND source IS NOT NULL THEN
                    OPEN olds NO SCROLL FOR EXECUTE concat(plan.query, coalesce(source, 'old_rows'), ' AS tracked') USING OLD;
                END IF;
                IF TG_OP IN ('UPDATE', 'INSERT') THEN
                    OPEN news NO SCROLL FOR EXECUTE concat(plan.query, coalesce(source, 'new_rows'), ' AS tracked') USING NEW;
                END IF;
            EXCEPTION WHEN OTHERS OR assert_failure THEN
                failure := SQLSTATE;
                CONTINUE;
            END;
            failure := triune.copy_rows(plan.change, settings.database, olds, news, 'c');
            IF failure IS NULL THEN
                -- A published column is missing, as in the short way. A track that invalidates has stored every row already.
                IF TG_OP = 'UPDATE' AND attempt = 1 AND settings.database IS NULL
                    AND cardinality(plan.change[15 : ]) < cardinality(settings.published) THEN
                    PERFORM triune.append_changes(plan.change, 0, '{NULL}', NULL, NULL);
                END IF;
                RETURN NULL;
            END IF;
        END LOOP;
        PERFORM triune.append_loss(root, settings, format('the rows of a %s could not be read (SQLSTATE %s)', TG_OP, failure));
        RETURN NULL;
    END;
END $$;
