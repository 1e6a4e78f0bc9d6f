
-- Recording a call --------------------------------------------------------------------------------------------------
-- Each permission is one function that runs as the schema's owner. It takes only built-in types, so it runs no code of its
-- caller. The functions that it calls inherit its search_path.
--
-- PL/pgSQL looks up the types of a function's variables at its first call in a session, which any role can make with a
-- domain pg_temp.text. So a function without a search_path of its own gives the schema of each type that is not a keyword.

CREATE OR REPLACE FUNCTION triune.refuse(message text) RETURNS boolean LANGUAGE plpgsql AS $$
BEGIN
    RAISE invalid_parameter_value USING MESSAGE = 'triune: ' || message;
END $$;

CREATE OR REPLACE FUNCTION triune.append(database bigint, args bytea[], invalidates boolean) RETURNS boolean LANGUAGE plpgsql AS $$
BEGIN
    IF (database BETWEEN 0 AND 15) IS NOT TRUE THEN
        RETURN triune.refuse(format('the database must be from 0 to 15, not %s', coalesce(database::text, 'NULL')));
    ELSIF num_nulls(VARIADIC args) > 0 THEN
        RETURN triune.refuse(format('an argument of %s is NULL', encode(args[1], 'escape')));
    ELSIF pg_column_size(args) > 1000000 THEN
        RETURN triune.refuse(format('the call has %s bytes, and the limit is 1000000', pg_column_size(args)));
    ELSIF args[1] = 'MQ.PRODUCE' THEN
        -- The record's identity is stored with the call, so a retry and a replay repeat it. It counts towards no limit.
        args := args || ARRAY['ID', gen_random_uuid()::text]::bytea[];
    END IF;
    INSERT INTO triune.calls (db, invalidates, args) VALUES (database, invalidates, args);
    RETURN true;
END $$;

-- Returns the W3C trace context of the client's statement, or NULL. Instrumented drivers put it into a comment, as
-- traceparent='...', or make it the application_name. One statement can have megabytes of text and make a million
-- calls, so the result is kept until the next one.
CREATE OR REPLACE FUNCTION triune.trace_context() RETURNS text LANGUAGE plpgsql AS $$
DECLARE
    statement constant pg_catalog.text := date_part('epoch', statement_timestamp());
    context pg_catalog.text := current_setting('triune.trace_context', true);
BEGIN
    IF split_part(context, ' ', 1) = statement THEN
        -- Any role can set this, also to a text that would make a record too large.
        context := split_part(context, ' ', 2);
        RETURN CASE WHEN octet_length(context) = 55 THEN context END;
    END IF;
    -- What follows the last traceparent=. Without one, split_part returns the whole statement.
    context := coalesce(
        nullif(left(split_part(current_query(), 'traceparent=''', -1), 55), left(current_query(), 55)),
        current_setting('application_name'));
    IF (starts_with(context, '00-') AND triune.is_trace_context(context)) IS NOT TRUE THEN
        context := NULL;
    END IF;
    PERFORM set_config('triune.trace_context', concat(statement, ' ', context), true);
    RETURN context;
END $$;

-- A quick test, which PostgreSQL inlines. It searches only short statements, and copies a long one only once.
CREATE OR REPLACE FUNCTION triune.may_be_traced() RETURNS boolean LANGUAGE sql
RETURN (current_setting('triune.trace_context', true) <> '' OR octet_length(current_query()) > 1000
    OR current_query() LIKE '%traceparent%' OR starts_with(current_setting('application_name'), '00-')) IS TRUE;

CREATE OR REPLACE FUNCTION triune.is_trace_context(context text) RETURNS boolean LANGUAGE plpgsql IMMUTABLE AS $$
BEGIN
    RETURN translate(context, '123456789abcdef', repeat('0', 15)) = '00-00000000000000000000000000000000-0000000000000000-00'
        AND btrim(split_part(context, '-', 2), '0') <> '' AND btrim(split_part(context, '-', 3), '0') <> '';
END $$;

CREATE OR REPLACE FUNCTION triune.record_options(key bytea, value bytea, headers text, partition bigint)
RETURNS bytea[] LANGUAGE plpgsql AS $$
DECLARE
    options pg_catalog.bytea[] := '{}';
    header  pg_catalog.record;
BEGIN
    IF partition NOT BETWEEN 0 AND 2147483647 THEN
        PERFORM triune.refuse(format('the partition must be 0 or more, not %s', partition));
    ELSIF partition IS NOT NULL THEN
        options := ARRAY['PARTITION', convert_to(partition::text, 'UTF8')];
    END IF;
    IF key IS NULL THEN
        options := options || 'NOKEY'::bytea;
    END IF;
    IF value IS NULL THEN
        options := options || 'NOVALUE'::bytea;
    END IF;
    IF headers !~ '^\s*[{]' THEN
        PERFORM triune.refuse('the headers must be a JSON object, such as {"type": "OrderPaid"}');
    END IF;
    FOR header IN SELECT * FROM jsonb_each_text(headers::jsonb) LOOP
        IF header.value IS NULL THEN
            PERFORM triune.refuse(format('the header %L is null; leave it out', header.key));
        END IF;
        options := options || ARRAY['HEADER', convert_to(header.key, 'UTF8'), convert_to(header.value, 'UTF8')];
    END LOOP;
    RETURN options;
END $$;

-- A header that the application has given comes before the context of its statement.
CREATE OR REPLACE FUNCTION triune.trace_option(headers text, context text) RETURNS bytea[] LANGUAGE plpgsql AS $$
BEGIN
    IF context IS NULL OR headers::jsonb -> 'traceparent' IS NOT NULL THEN
        RETURN '{}';
    END IF;
    RETURN ARRAY['HEADER', 'traceparent', convert_to(context, 'UTF8')];
END $$;

CREATE OR REPLACE FUNCTION triune.append_record(topic text, key bytea, value bytea, headers text, partition bigint)
RETURNS boolean LANGUAGE plpgsql SECURITY DEFINER SET search_path = pg_catalog, pg_temp AS $$
DECLARE
    args bytea[] := ARRAY['MQ.PRODUCE', convert_to(topic, 'UTF8'), coalesce(key, ''), coalesce(value, '')];
BEGIN
    IF (topic COLLATE "C" ~ '^[A-Za-z0-9._-]+$' AND octet_length(topic) <= 249 AND topic NOT IN ('.', '..')) IS NOT TRUE THEN
        RETURN triune.refuse(format(
            '%L is not a topic name: use 1 to 249 ASCII letters, digits, ".", "_" or "-"', left(topic, 250)));
    END IF;
    IF num_nulls(key, value) > 0 OR num_nonnulls(headers, partition) > 0 THEN
        args := args || triune.record_options(key, value, headers, partition);
    END IF;
    IF triune.may_be_traced() THEN
        args := args || triune.trace_option(headers, triune.trace_context());
    END IF;
    RETURN triune.append(0, args, false);
END $$;

-- The commands that write, each with its number of arguments including the name. -n means at least n.
CREATE OR REPLACE FUNCTION triune.arities() RETURNS jsonb LANGUAGE plpgsql IMMUTABLE SET search_path = pg_catalog, pg_temp AS $$
DECLARE
    arities constant jsonb := '{
        "append": 3, "bitfield": -2, "bitop": -4, "blmove": 6, "blmpop": -5, "blpop": -3, "brpop": -3,
        "brpoplpush": 4, "bzmpop": -5, "bzpopmax": -3, "bzpopmin": -3, "copy": -3, "decr": 2, "decrby": 3, "del": -2,
        "delex": -2, "delifeq": 3, "expire": -3, "expireat": -3, "fill.cancel": 3, "fill.set": -4, "flushall": -1,
        "flushdb": -1, "geoadd": -5, "georadius": -6, "georadiusbymember": -5, "geosearchstore": -8, "getdel": 2,
        "getex": -2, "getset": 3, "hdel": -3, "hexpire": -6, "hexpireat": -6, "hgetdel": -5, "hgetex": -5,
        "hincrby": 4, "hincrbyfloat": 4, "hmset": -4, "hpersist": -5, "hpexpire": -6, "hpexpireat": -6, "hset": -4,
        "hsetex": -6, "hsetnx": 4, "incr": 2, "incrby": 3, "incrbyfloat": 3, "linsert": 5, "lmove": 5, "lmpop": -4,
        "lpop": -2, "lpush": -3, "lpushx": -3, "lrem": 4, "lset": 4, "ltrim": 4, "move": 3, "mset": -3, "msetex": -4,
        "msetnx": -3, "persist": 2, "pexpire": -3, "pexpireat": -3, "pfadd": -2, "pfmerge": -2, "psetex": 4,
        "publish": 3, "rename": 3, "renamenx": 3, "restore": -4, "rpop": -2, "rpoplpush": 3, "rpush": -3, "rpushx": -3,
        "sadd": -3, "sdiffstore": -3, "set": -3, "setbit": 4, "setex": 4, "setnx": 3, "setrange": 4, "sinterstore": -3,
        "smove": 4, "sort": -2, "spop": -2, "srem": -3, "sunionstore": -3, "swapdb": 3, "unlink": -2, "xack": -4,
        "xackdel": -6, "xadd": -5, "xautoclaim": -6, "xclaim": -6, "xdel": -3, "xdelex": -5, "xgroup|create": -5,
        "xgroup|createconsumer": 5, "xgroup|delconsumer": 5, "xgroup|destroy": 4, "xgroup|setid": -5, "xreadgroup": -7,
        "xsetid": -3, "xtrim": -4, "zadd": -4, "zdiffstore": -4, "zincrby": 4, "zinterstore": -4, "zmpop": -4,
        "zpopmax": -2, "zpopmin": -2, "zrangestore": -5, "zrem": -3, "zremrangebylex": 4, "zremrangebyrank": 4,
        "zremrangebyscore": 4, "zunionstore": -4
    }'::jsonb;
BEGIN
    RETURN arities;
END $$;

CREATE OR REPLACE FUNCTION triune.append_command(database bigint, command bytea[])
RETURNS boolean LANGUAGE plpgsql SECURITY DEFINER SET search_path = pg_catalog, pg_temp AS $$
DECLARE
    name  text    := lower(encode(command[1], 'escape') COLLATE "C");
    arity integer := triune.arities() -> name;
BEGIN
    IF name = 'xgroup' OR strpos(name, '|') > 0 THEN
        arity := triune.arities() -> (name || '|' || lower(encode(command[2], 'escape') COLLATE "C"));
    END IF;
    IF arity IS NULL OR array_lower(command, 1) <> 1 THEN
        RETURN triune.refuse(format('%L is not a Redis command that writes data', left(name, 100))
            || CASE WHEN name IN ('eval', 'evalsha', 'fcall') THEN '; use triune.script' ELSE '' END);
    ELSIF cardinality(command) <> arity AND (arity > 0 OR cardinality(command) < -arity)
        OR name IN ('mset', 'msetnx') AND cardinality(command) & 1 = 0 THEN
        RETURN triune.refuse(format('wrong number of arguments for %L', name));
    END IF;
    RETURN triune.append(database, command, false);
END $$;

CREATE OR REPLACE FUNCTION triune.append_script(database bigint, command text, script bytea, keys bytea[], args bytea[])
RETURNS boolean LANGUAGE plpgsql SECURITY DEFINER SET search_path = pg_catalog, pg_temp AS $$
DECLARE
    name text := upper(command COLLATE "C");
BEGIN
    IF (name IN ('EVAL', 'EVALSHA', 'FCALL')) IS NOT TRUE THEN
        RETURN triune.refuse(format('%L does not run a script: use EVAL, EVALSHA or FCALL', left(command, 100)));
    ELSIF keys IS NULL OR args IS NULL OR array_ndims(keys) > 1 OR array_ndims(args) > 1 THEN
        RETURN triune.refuse('the keys and the arguments of a script must be arrays of one dimension');
    END IF;
    RETURN triune.append(database,
        ARRAY[convert_to(name, 'UTF8'), script, convert_to(cardinality(keys)::text, 'UTF8')] || keys || args, false);
END $$;

CREATE OR REPLACE FUNCTION triune.append_invalidation(database bigint, key bytea)
RETURNS boolean LANGUAGE plpgsql SECURITY DEFINER SET search_path = pg_catalog, pg_temp AS $$
BEGIN
    RETURN triune.append(database, ARRAY['INVALIDATE', key], true);
END $$;

CREATE OR REPLACE FUNCTION triune.append_key(deletes boolean, key bytea, value bytea)
RETURNS boolean LANGUAGE plpgsql SECURITY DEFINER SET search_path = pg_catalog, pg_temp AS $$
BEGIN
    RETURN CASE
        WHEN coalesce(key, '') = '' THEN triune.refuse('the key is empty or NULL')
        WHEN substr(key, 1, 8) = '.triune/' THEN
            triune.refuse('keys that begin with ".triune/" are reserved; use triune.redis or triune.publish')
        WHEN deletes THEN triune.append(0, ARRAY['KV.DEL', key], false)
        ELSE triune.append(0, ARRAY['KV.PUT', key, value], false)
    END;
END $$;

-- What applications call --------------------------------------------------------------------------------------------
-- These run as the caller, and turn values into bytes. Wherever a function has several forms, one takes text and the
-- others only what has a type. So a parameter without a type is always text, and bytes have names of their own.
-- A search_path would cost each call, so they give the schema of each name that one on the caller's path could outrank.

CREATE OR REPLACE FUNCTION triune.is_json(value text) RETURNS boolean LANGUAGE plpgsql AS $$
BEGIN
    RETURN json_typeof(value::json) IN ('object', 'array');
EXCEPTION WHEN invalid_text_representation THEN
    RETURN false;
END $$;

-- Whether the text may have come straight from a driver: the client's statement has a call with this literal, or with a
-- bare parameter that is not the topic or the database. The text of a column is the user's data, and must not fail.
CREATE OR REPLACE FUNCTION triune.may_be_parameter(written text) RETURNS boolean LANGUAGE sql AS $$
    SELECT pg_trigger_depth() = 0 AND EXISTS (
        SELECT FROM regexp_matches(current_query(),
            $re$triune"*[.]([\w" ]+[(]('[^']*'|[^'()]|[(]([^()]|[(][^()]*[)])*[)])*)$re$, 'gi') AS call (parts)
        WHERE strpos(parts[1], replace(written, '''', '''''')) > 0
            OR parts[1] ~* $re$([,>[]|^(put|delete)\w*[(])\s*[$]\d+(:+(text|varchar))*\s*([],]|$)$re$)
$$;

-- Returns the text as UTF-8, unless it is what a driver makes of bytes: their hex digits, or U+FFFD for invalid ones.
CREATE OR REPLACE FUNCTION triune.checked_bytes_of(written text) RETURNS bytea
LANGUAGE plpgsql SET search_path = pg_catalog, pg_temp AS $$
DECLARE
    bytes bytea := convert_to(written, 'UTF8');
BEGIN
    IF (starts_with(written, E'\\x') AND written ~ '^.x([0-9a-fA-F]{2})*$' OR written = '[object Object]'
        OR position(E'\\xefbfbd'::bytea IN bytes) > 0 AND NOT triune.is_json(written)) AND triune.may_be_parameter(written) THEN
        PERFORM triune.refuse(
            'a value looks like bytes or an object that the driver has turned into text. For bytes, call '
            'triune.publish_bytes, put_bytes or redis_bytes, or write $1::bytea. For an object, send its JSON. '
            'If this text is meant, write convert_to($1, ''UTF8'')');
    END IF;
    RETURN bytes;
END $$;

-- The patterns of text that checked_bytes_of must see. Only these two encodings can have U+FFFD.
CREATE OR REPLACE FUNCTION triune.suspect_patterns() RETURNS text[] LANGUAGE plpgsql IMMUTABLE SET search_path = pg_catalog, pg_temp AS $$
BEGIN
    RETURN ARRAY[E'\\\\x%', '[object Object]',
        CASE WHEN getdatabaseencoding() IN ('UTF8', 'SQL_ASCII') THEN convert_from(decode('25efbfbd25', 'hex'), 'UTF8') END];
END $$;

-- PostgreSQL inlines this, so ordinary text costs no call.
CREATE OR REPLACE FUNCTION triune.bytes_of(value anyelement) RETURNS bytea LANGUAGE sql AS $$
    SELECT CASE WHEN value::text COLLATE "C" LIKE ANY (triune.suspect_patterns())
                THEN triune.checked_bytes_of(value::text COLLATE "C") ELSE pg_catalog.convert_to(value::text, 'UTF8') END
$$;

CREATE OR REPLACE FUNCTION triune.bytes_of(value bytea) RETURNS bytea LANGUAGE sql IMMUTABLE AS 'SELECT value';

-- For arguments that share a type. Beside a float, an integer becomes a float too, and a large one would lose digits.
CREATE OR REPLACE FUNCTION triune.bytes_of_unrounded(value anyelement) RETURNS bytea
LANGUAGE plpgsql SET search_path = pg_catalog, pg_temp AS $$
BEGIN
    IF pg_typeof(value) IN ('float4'::regtype, 'float8'::regtype) AND strpos(value::text, 'e+') > 0 THEN
        PERFORM triune.refuse(format(
            'the argument %s may be an integer that was rounded, because it stands beside a float; cast it to text', value));
    END IF;
    RETURN triune.bytes_of(value);
END $$;

CREATE OR REPLACE FUNCTION triune.with_texts(bytes bytea[], texts text[]) RETURNS bytea[] LANGUAGE plpgsql AS $$
DECLARE
    item pg_catalog.text;
BEGIN
    FOREACH item IN ARRAY texts LOOP
        bytes := pg_catalog.array_append(bytes, triune.bytes_of(item));
    END LOOP;
    RETURN bytes;
END $$;

CREATE OR REPLACE FUNCTION triune.bytes_of_each(texts text[]) RETURNS bytea[] LANGUAGE sql STRICT AS $$
    SELECT triune.with_texts('{}', texts)
$$;

-- The form that is not a query: CALL triune.run(triune.publish(...), triune.redis(...)). Its arguments do the work.
CREATE OR REPLACE PROCEDURE triune.run(VARIADIC calls boolean[]) LANGUAGE plpgsql AS 'BEGIN END';

-- Each function needs a form for each combination of types, because drivers send parameters with and without one.
-- This block creates those 60 or so forms. Each is one call of a function above, after bytes_of for every argument.
DO $do$
DECLARE
    definition constant text :=
        'CREATE OR REPLACE FUNCTION triune.%s(%s) RETURNS boolean LANGUAGE plpgsql AS $$ BEGIN RETURN triune.%s; END $$';
    suffix     text;
    value_type text;
    key_type   text;
    headers    text;
    parameters text;
    arguments  text;
    kind       text;
BEGIN
    FOR suffix, value_type IN VALUES ('', 'anycompatible'), ('_bytes', 'bytea') LOOP
        FOREACH key_type IN ARRAY '{triune.record_key, numeric, uuid, bytea}'::text[] LOOP
            FOREACH headers IN ARRAY '{text DEFAULT NULL, anyelement}'::text[] LOOP
                EXECUTE format(definition, 'publish' || suffix,
                    format('topic text, key %s, value %s, headers %s, partition bigint DEFAULT NULL',
                        key_type, value_type, headers),
                    'append_record(topic, triune.bytes_of(key), triune.bytes_of(value), headers::text, partition)');
            END LOOP;
        END LOOP;
        FOREACH key_type IN ARRAY '{text, anyelement}'::text[] LOOP
            EXECUTE format(definition, 'put' || suffix, format('key %s, value %s', key_type, value_type),
                'append_key(false, triune.bytes_of(key), triune.bytes_of(value))');
        END LOOP;
    END LOOP;
    EXECUTE format(definition, 'delete', 'key anycompatible', 'append_key(true, triune.bytes_of(key), NULL)');
    EXECUTE format(definition, 'invalidate', 'database bigint, key anycompatible',
        'append_invalidation(database, triune.bytes_of(key))');
    EXECUTE format(definition, 'redis_bytes', 'database bigint, command text, key text, VARIADIC rest bytea[]',
        'append_command(database, ARRAY[triune.bytes_of(command), triune.bytes_of(key)] OPERATOR(pg_catalog.||) rest)');
    EXECUTE format(definition, 'redis_bytes', 'database bigint, command bytea[]', 'append_command(database, command)');
    EXECUTE format(definition, 'script',
        'database bigint, command text, script text, keys text[] DEFAULT ''{}'', args text[] DEFAULT ''{}''',
        'append_script(database, command, triune.bytes_of(script), triune.bytes_of_each(keys), triune.bytes_of_each(args))');
    EXECUTE format(definition, 'script_bytes', 'database bigint, command text, script text, keys bytea[], args bytea[]',
        'append_script(database, command, triune.bytes_of(script), keys, args)');

    -- A variadic function takes values of one type. So triune.redis has a form for each choice of its first five
    -- arguments that are not text: one bit of `typed` each. The first of them has any type, and the others share one.
    FOR typed IN 0 .. 31 LOOP
        parameters := 'database bigint, command text';
        arguments := 'pg_catalog.convert_to(command, ''UTF8'')';
        FOR place IN 0 .. 4 LOOP
            EXIT WHEN typed >> place = 0;
            kind := CASE WHEN (typed >> place) & 1 = 0 THEN 'text'
                         WHEN strpos(parameters, 'anyelement') = 0 THEN 'anyelement' ELSE 'anycompatible' END;
            parameters := format('%s, arg%s %s', parameters, place + 1, kind);
            arguments := format('%s, triune.bytes_of(arg%s)', arguments, place + 1);
        END LOOP;
        IF parameters ~ 'anycompatible.*anycompatible' THEN
            arguments := replace(arguments, 'bytes_of(arg', 'bytes_of_unrounded(arg');
        END IF;
        -- The loop of with_texts is repeated here, which saves a call.
        EXECUTE format($sql$CREATE OR REPLACE FUNCTION triune.redis(%s, VARIADIC rest text[] DEFAULT '{}') RETURNS boolean LANGUAGE plpgsql AS $$
            DECLARE
                args pg_catalog.bytea[] := ARRAY[%s];
                item pg_catalog.text;
            BEGIN
                FOREACH item IN ARRAY rest LOOP
                    args := pg_catalog.array_append(args, triune.bytes_of(item));
                END LOOP;
                RETURN triune.append_command(database, args);
            END $$ $sql$, parameters, arguments);
    END LOOP;
END $do$;
