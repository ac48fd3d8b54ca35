-- Revokes the functions that write large objects from PUBLIC. The comment records their earlier ACLs for reopen.sql.
DO $$
DECLARE
    saved jsonb := coalesce(obj_description('atoll_migration.closed'::regclass, 'pg_class'), '{}');
    f record;
BEGIN
    FOR f IN SELECT oid, proacl FROM pg_proc WHERE pronamespace = 'pg_catalog'::regnamespace
        AND proname ~ '^(lowrite|lo_(creat|create|from_bytea|import|put|truncate|truncate64|unlink))$'
        AND (proacl IS NULL OR proacl @> makeaclitem(0, proowner, 'EXECUTE', false))
    LOOP
        saved := jsonb_build_object(f.oid, f.proacl::text) || saved;
        EXECUTE format('REVOKE EXECUTE ON FUNCTION %s FROM PUBLIC', f.oid::regprocedure);
    END LOOP;
    EXECUTE format('COMMENT ON SEQUENCE atoll_migration.closed IS %L', saved);
END $$
