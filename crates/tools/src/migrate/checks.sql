-- Follows relations.sql. Returns the source's problems, each with true if it prevents the migration.
, identities AS (
    SELECT r.*, i.indkey FROM relations r LEFT JOIN pg_index i ON i.indrelid = r.oid AND i.indimmediate AND i.indisvalid
        AND CASE r.relreplident WHEN 'd' THEN i.indisprimary WHEN 'i' THEN i.indisreplident END
    WHERE r.relkind = 'r' OR r.in_hash AND r.is_table
), grants AS (
    SELECT r.oid, r.name, list.attname, entry.* FROM relations r, LATERAL (
        SELECT '' AS attname, coalesce(relacl, acldefault('r', relowner)) AS acl FROM pg_class c WHERE c.oid = r.oid
        UNION ALL SELECT attname::text, attacl FROM pg_attribute WHERE attrelid = r.oid AND NOT attisdropped
    ) list, aclexplode(list.acl) entry
    WHERE entry.grantee <> r.relowner
)
SELECT true, 'wal_level is not "logical". Change it, and restart the source.'
WHERE current_setting('wal_level') <> 'logical'
UNION ALL SELECT true, 'the source is a standby. Name its primary.' WHERE pg_is_in_recovery()
UNION ALL SELECT true, 'fewer than two replication slots are free. Raise max_replication_slots.'
WHERE current_setting('max_replication_slots')::int - (SELECT count(*) FROM pg_replication_slots) < 2
UNION ALL SELECT true, format('role %I lacks the privilege CREATE on the database.', current_user)
WHERE NOT has_database_privilege(current_database(), 'CREATE')
UNION ALL SELECT true, format('role %I does not own %s.', current_user, name)
FROM relations WHERE (is_table OR relkind = 'S') AND NOT pg_has_role(relowner, 'USAGE')
UNION ALL SELECT true, format('role %I lacks the privilege %s on table %s.', current_user, needed, name)
FROM relations, unnest('{SELECT,TRIGGER}'::text[]) needed
WHERE is_table AND pg_has_role(relowner, 'USAGE') AND NOT has_table_privilege(oid, needed)
UNION ALL SELECT true, format('row-level security can hide rows of table %s from role %I. Give the role BYPASSRLS, or '
    'run ALTER TABLE %1$s NO FORCE ROW LEVEL SECURITY.', name, current_user)
FROM relations WHERE is_table AND pg_has_role(relowner, 'USAGE') AND row_security_active(oid)
UNION ALL SELECT true, format('table %s has no replica identity, so publishing it would make its updates fail. '
    'Add a primary key, or run ALTER TABLE %1$s REPLICA IDENTITY FULL.', name)
FROM identities WHERE relreplident <> 'f' AND indkey IS NULL
UNION ALL SELECT true, format('the replica identity of %s has generated column %I. Choose another.', name, attname)
FROM identities JOIN pg_attribute ON attrelid = oid AND attgenerated <> '' AND NOT attisdropped
WHERE attnum = ANY (indkey) OR relreplident = 'f' AND current_setting('server_version_num')::int >= 180000
UNION ALL SELECT true, format('partition %s needs the same replica identity as table %s.', part.name, root.name)
FROM relations part JOIN relations root ON root.oid = pg_partition_root(part.oid)
WHERE part.in_hash AND part.is_table AND part.relreplident <> root.relreplident
UNION ALL SELECT DISTINCT true,
    format('partition %s has privileges that its table lacks. Grant them on the table, or revoke them.', name)
FROM grants part WHERE pg_partition_root(oid) <> oid AND NOT EXISTS (
    SELECT FROM grants root WHERE root.oid = pg_partition_root(part.oid) AND root.attname IN ('', part.attname)
        AND (root.grantee, root.privilege_type) = (part.grantee, part.privilege_type))
UNION ALL SELECT true, format('table %s is unlogged, so it cannot be published. Run ALTER TABLE %1$s SET LOGGED.', name)
FROM relations WHERE relkind = 'r' AND relpersistence = 'u'
UNION ALL SELECT true, format('table %s has no column that can be published.', name)
FROM relations WHERE is_table AND NOT EXISTS (
    SELECT FROM pg_attribute WHERE attrelid = oid AND attnum > 0 AND NOT attisdropped AND attgenerated = '')
UNION ALL SELECT NOT rolsuper, CASE WHEN rolsuper THEN 'the cutover cannot keep superusers from writing large objects.'
    ELSE 'the database has large objects, which only a superuser can copy.' END
FROM pg_roles WHERE rolname = current_user AND EXISTS (SELECT FROM pg_largeobject_metadata)
UNION ALL SELECT true, format('the cutover cannot stop the writes of subscription %I. Drop it.', subname)
FROM pg_subscription JOIN pg_database d ON d.oid = subdbid WHERE datname = current_database()
UNION ALL SELECT false, format('publication %I is not moved.', pubname)
FROM pg_publication WHERE pubname !~ '^atoll_migration'
UNION ALL SELECT false, format('materialized view %s is refreshed in the target, not copied.', name)
FROM relations WHERE relkind = 'm' AND relispopulated
UNION ALL SELECT false, 'passwords are not copied, because only a superuser can read them.'
WHERE NOT has_table_privilege('pg_authid', 'SELECT')
