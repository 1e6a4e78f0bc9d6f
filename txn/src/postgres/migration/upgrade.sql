
-- From version 1 ----------------------------------------------------------------------------------------------------

DO $$
DECLARE
    old record;
BEGIN
    IF to_regnamespace('triune_1') IS NULL THEN
        RETURN;
    END IF;
    -- The two halves of a uuid become the id and the last `n`.
    ALTER TABLE triune_1.commits ADD high bigint, ADD low bigint;
    UPDATE triune_1.commits SET high = ('x' || left(encode(uuid_send(txn), 'hex'), 16))::bit(64)::bigint,
                                low = ('x' || right(encode(uuid_send(txn), 'hex'), 16))::bit(64)::bigint;
    INSERT INTO triune.calls (txn, n, db, draws_seq, invalidates, args)
    SELECT high, low - max(n) OVER (PARTITION BY txn) + n, db, false, invalidates, args
    FROM triune_1.calls JOIN triune_1.commits USING (txn);
    INSERT INTO triune.commits (txn, seq, committed_at)
    SELECT high, seq - max(seq) OVER () - 1, committed_at FROM triune_1.commits;
    INSERT INTO triune.state (cluster, batch, clusters)
    SELECT cluster, batch, array_remove(ARRAY[cluster], NULL) FROM triune_1.state;
    INSERT INTO triune.rejected (txn, n, db, args, reason, committed_at, rejected_at)
    SELECT uuid_hash_extended(txn, 0), n, db, args, reason, committed_at, rejected_at FROM triune_1.rejected;

    FOR old IN
        SELECT grantee::regrole, proname FROM pg_catalog.pg_proc, aclexplode(proacl)
        WHERE pronamespace = 'triune_1'::regnamespace AND proname IN ('track', 'read') AND grantee NOT IN (0, proowner)
    LOOP
        PERFORM triune.allow(old.grantee, VARIADIC CASE old.proname
            WHEN 'read' THEN '{source}' ELSE '{publish, redis, keys, track}'::text[] END);
    END LOOP;
    FOR old IN
        SELECT tgrelid, tgname, ARRAY(
            SELECT nullif(convert_from(decode(arg, 'escape'), getdatabaseencoding()), '')
            FROM unnest(string_to_array(encode(tgargs, 'escape'), E'\\000')) AS arg) AS args
        FROM pg_catalog.pg_trigger WHERE tgfoid = 'triune_1.track_row'::regproc AND tgparentid = 0
    LOOP
        PERFORM triune.track(old.tgrelid, topic => old.args[1], key => array_to_string(old.args[2]::text[], ''),
            invalidate => array_to_string(old.args[3]::text[], ''), database => old.args[4]::integer, backfill => false,
            name => CASE old.tgname WHEN 'triune_track' THEN 'default' ELSE left(old.tgname, 40) END);
    END LOOP;
    DROP SCHEMA triune_1 CASCADE;
END $$;

-- +goose StatementEnd
