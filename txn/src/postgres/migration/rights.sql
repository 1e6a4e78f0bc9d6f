
-- Rights ------------------------------------------------------------------------------------------------------------

-- Gives a role rights: publish, invalidate, redis (every command that writes), keys (put and delete), track (its own
-- tables), or source (what Triune itself needs).
CREATE OR REPLACE FUNCTION triune.allow(grantee regrole, VARIADIC rights text[])
RETURNS boolean LANGUAGE plpgsql SET search_path = pg_catalog, pg_temp AS $$
DECLARE
    kind    text;
    objects text[];
    object  text;
BEGIN
    IF NOT pg_has_role((SELECT nspowner FROM pg_namespace WHERE nspname = 'triune'), 'USAGE') THEN
        RAISE insufficient_privilege USING MESSAGE = 'triune: only the owner of the schema triune can give rights';
    END IF;
    EXECUTE format('GRANT USAGE ON SCHEMA triune TO %s', grantee);
    FOREACH kind IN ARRAY rights LOOP
        objects := CASE kind
            WHEN 'publish' THEN ARRAY['EXECUTE ON FUNCTION triune.append_record']
            WHEN 'invalidate' THEN ARRAY['EXECUTE ON FUNCTION triune.append_invalidation']
            WHEN 'redis' THEN ARRAY['EXECUTE ON FUNCTION triune.append_command, triune.append_invalidation']
            WHEN 'keys' THEN ARRAY['EXECUTE ON FUNCTION triune.append_key']
            WHEN 'track' THEN ARRAY[
                'USAGE, CREATE ON SCHEMA triune_tracks', 'INSERT ON triune.changes', 'SELECT ON triune.tracked',
                'SELECT, INSERT, UPDATE, DELETE ON triune.own_backfills']
            WHEN 'source' THEN ARRAY[
                'USAGE ON SCHEMA triune_tracks', 'SELECT ON triune.tracked',
                'EXECUTE ON FUNCTION triune.read, triune.prepare, triune.order_changes, triune.settle, triune.knock, '
                'triune.invalidations, triune.retry, triune.maintain, triune.backlog']
        END;
        IF objects IS NULL THEN
            RETURN triune.refuse(format('%L is not a right: use publish, invalidate, redis, keys, track or source', kind));
        END IF;
        FOREACH object IN ARRAY objects LOOP
            EXECUTE format('GRANT %s TO %s', object, grantee);
        END LOOP;
    END LOOP;
    RETURN true;
END $$;

-- The other functions run as their caller, and so give no right.
DO $$
BEGIN
    EXECUTE format('REVOKE ALL ON FUNCTION %s FROM PUBLIC', (
        SELECT string_agg(oid::regprocedure::text, ', ') FROM pg_catalog.pg_proc
        WHERE pronamespace = 'triune'::regnamespace AND prosecdef));
END $$;
