-- Opens the gate, and undoes large_objects/close.sql.
DO $$
DECLARE
    saved jsonb := obj_description('atoll_migration.closed'::regclass, 'pg_class');
    f record;
BEGIN
    FOR f IN SELECT oid, value AS acl, coalesce(value, acldefault('f', proowner)::text)::text[] AS entries
        FROM jsonb_each_text(saved) JOIN pg_proc ON oid = key::oid
    LOOP
        EXECUTE format('GRANT EXECUTE ON FUNCTION %s TO PUBLIC', f.oid::regprocedure);
        -- GRANT cannot restore a null ACL or the order of the entries. This changes no privilege.
        IF (SELECT proacl::text[] @> f.entries AND proacl::text[] <@ f.entries FROM pg_proc WHERE oid = f.oid) THEN
            UPDATE pg_proc SET proacl = f.acl::aclitem[] WHERE oid = f.oid;
        END IF;
    END LOOP;
    PERFORM setval('atoll_migration.closed', 1, false);
END $$
