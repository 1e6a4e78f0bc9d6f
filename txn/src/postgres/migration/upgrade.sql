
-- From version 2 ----------------------------------------------------------------------------------------------------

IF installed = 2 THEN
    DECLARE
        old   record;
        given record;
    BEGIN
        FOR old IN SELECT grantee::regrole, kind FROM jsonb_to_recordset(old_rights) AS rights (grantee oid, kind text) LOOP
            IF old.kind IN ('source', 'track') THEN
                PERFORM triune.allow(old.grantee, old.kind);
            ELSE
                EXECUTE format('GRANT SELECT ON triune.%I TO %s', old.kind, old.grantee);
            END IF;
        END LOOP;
        UPDATE triune.rejected SET subject = triune.subject_of(change),
            change[10] = CASE WHEN pg_column_size(change) > 1000000 THEN reason ELSE change[10] END
        WHERE change IS NOT NULL;

        FOR old IN
            SELECT * FROM jsonb_array_elements(old_tracks) AS track (settings), jsonb_to_record(settings) AS fields (
                relation oid, author oid, columns text[], exclude text[], hidden text[], renamed text[], escapes_key boolean,
                is_running boolean, last_key text[], row_count bigint, has_gaps boolean)
        LOOP
            given := jsonb_populate_record(NULL::triune.settings, old.settings);
            IF old.columns IS NULL THEN
                given.published := NULL;
                given.excluded := coalesce(old.hidden, CASE WHEN old.exclude <> '{}' THEN '{}'::text[] END);
            END IF;
            BEGIN
                IF old.renamed && (triune.template_columns(concat(given.key, ' ', given.invalidate)) || triune.words_of(given.filter)) THEN
                    PERFORM triune.refuse('a column of a template or of the filter was renamed');
                ELSIF given.filter IS NOT NULL AND old.author <> (SELECT relowner FROM pg_catalog.pg_class WHERE oid = old.relation) THEN
                    PERFORM triune.refuse('its filter belongs to a former owner');
                END IF;
                given := triune.complete_settings(old.relation, given);
                IF old.escapes_key OR given.key = format('{%s}', array_to_string(triune.primary_key_of(old.relation), ',')) THEN
                    given.primary_key := triune.template_columns(given.key);
                END IF;
            EXCEPTION WHEN invalid_parameter_value THEN
                RAISE object_not_in_prerequisite_state USING MESSAGE = format(
                    '%s. So the track of %s cannot be kept; untrack it, call triune.track again, and then run this',
                    SQLERRM, old.relation::regclass);
            END;
            PERFORM triune.install(old.relation, given);
            UPDATE triune.tracks SET is_running = old.is_running, last_key = old.last_key, row_count = old.row_count,
                outdated = CASE WHEN old.has_gaps THEN 'version 2 of the schema has not published all changes' END
            WHERE relation = old.relation AND name = given.name;
        END LOOP;
    END;
END IF;

PERFORM set_config('search_path', old_path, true);
END $migration$;

-- +goose StatementEnd
