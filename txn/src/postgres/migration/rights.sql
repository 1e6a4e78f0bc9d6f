
-- Permissions -------------------------------------------------------------------------------------------------------

-- Closes the functions that run as the schema's owner. The others run as their caller, and so give no access.
CREATE OR REPLACE FUNCTION triune.revoke_from_public() RETURNS void
LANGUAGE plpgsql SET search_path = pg_catalog, pg_temp AS $$
DECLARE
    unguarded regprocedure;
BEGIN
    FOR unguarded IN
        SELECT oid FROM pg_catalog.pg_proc
        WHERE pronamespace = 'triune'::regnamespace AND prosecdef AND has_function_privilege('public', oid, 'EXECUTE')
    LOOP
        EXECUTE format('REVOKE ALL ON FUNCTION %s FROM PUBLIC', unguarded);
    END LOOP;
END $$;

-- Gives a role permissions: publish, invalidate, redis (every command that writes), scripts (Lua), keys (put and delete),
-- pending (read all calls of its transaction), track (its own tables), or source (what Triune itself needs).
CREATE OR REPLACE FUNCTION triune.allow(grantee regrole, VARIADIC permissions text[])
RETURNS boolean LANGUAGE plpgsql SET search_path = pg_catalog, pg_temp AS $$
DECLARE
    kind    text;
    objects text[];
    object  text;
BEGIN
    IF NOT pg_has_role((SELECT nspowner FROM pg_namespace WHERE nspname = 'triune'), 'USAGE') THEN
        RAISE insufficient_privilege USING MESSAGE = 'triune: only the owner of the schema triune can give permissions';
    END IF;
    -- After a restore without privileges, only the lack of USAGE keeps other roles out.
    PERFORM triune.revoke_from_public();
    EXECUTE format('GRANT USAGE ON SCHEMA triune TO %s', grantee);
    FOREACH kind IN ARRAY permissions LOOP
        objects := CASE kind
            WHEN 'publish' THEN ARRAY['EXECUTE ON FUNCTION triune.append_record']
            WHEN 'invalidate' THEN ARRAY['EXECUTE ON FUNCTION triune.append_invalidation']
            WHEN 'redis' THEN ARRAY['EXECUTE ON FUNCTION triune.append_command, triune.append_invalidation']
            WHEN 'scripts' THEN ARRAY['EXECUTE ON FUNCTION triune.append_script']
            WHEN 'keys' THEN ARRAY['EXECUTE ON FUNCTION triune.append_key']
            WHEN 'pending' THEN ARRAY['SELECT ON triune.pending']
            WHEN 'track' THEN ARRAY[
                'USAGE ON SCHEMA triune_tracks', 'SELECT ON triune.tracked, triune.track_triggers',
                'EXECUTE ON FUNCTION triune.create_track_function, triune.drop_unused_functions, triune.append_invalidation']
            WHEN 'source' THEN ARRAY[
                'SELECT ON triune.tracked',
                'EXECUTE ON FUNCTION triune.read, triune.prepare, triune.settle, triune.skip_missing, triune.knock, '
                'triune.invalidations, triune.retry, triune.maintain, triune.backlog, triune.list_rejections']
        END;
        IF objects IS NULL THEN
            RETURN triune.refuse(format(
                '%L is not a permission: use publish, invalidate, redis, scripts, keys, pending, track or source', kind));
        END IF;
        FOREACH object IN ARRAY objects LOOP
            EXECUTE format('GRANT %s TO %s', object, grantee);
        END LOOP;
    END LOOP;
    RETURN true;
END $$;

-- The privileges of new objects do not depend on ALTER DEFAULT PRIVILEGES. This takes back what that has given to other
-- roles, and gives back what it has taken: every role that can see the schema may call the functions that run as their caller.
DECLARE
    given record;
    open  regprocedure;
BEGIN
    FOR open IN
        SELECT oid FROM pg_catalog.pg_proc
        WHERE (pronamespace = 'triune'::regnamespace AND NOT prosecdef OR oid = 'triune_tracks.report_truncate'::regproc)
            AND NOT has_function_privilege('public', oid, 'EXECUTE') AND installed IS NULL
    LOOP
        EXECUTE format('GRANT EXECUTE ON ROUTINE %s TO PUBLIC', open);
    END LOOP;
    PERFORM triune.revoke_from_public();
    FOR given IN
        SELECT DISTINCT object, CASE grantee WHEN 0 THEN 'PUBLIC' ELSE grantee::regrole::text END AS role FROM (
            SELECT oid, 'FUNCTION ' || oid::regprocedure, proowner, proacl FROM pg_catalog.pg_proc
            WHERE pronamespace = 'triune'::regnamespace AND prosecdef
            UNION ALL
            SELECT oid, 'TABLE ' || oid::regclass, relowner, relacl FROM pg_catalog.pg_class
            WHERE relnamespace IN ('triune'::regnamespace, 'triune_tracks'::regnamespace)
            UNION ALL
            SELECT oid, 'SCHEMA ' || nspname, nspowner, nspacl FROM pg_catalog.pg_namespace WHERE nspname IN ('triune', 'triune_tracks')
        ) AS objects (id, object, owner, acl), aclexplode(acl)
        WHERE grantee <> owner AND (installed IS NULL OR id <> ALL (old_objects))
    LOOP
        EXECUTE format('REVOKE ALL ON %s FROM %s', given.object, given.role);
    END LOOP;
END;

PERFORM set_config('search_path', old_path, true);
END $migration$;

-- +goose StatementEnd
