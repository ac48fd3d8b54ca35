-- Follows relations.sql and a definition of `excluded`. Returns why these roles cannot be excluded. The target's
-- superuser would get their objects, and with them run code that the source runs without such privileges.
, owned (class, oid, role) AS (
    SELECT 'pg_class'::regclass, oid, relowner FROM relations WHERE relkind IN ('r', 'p', 'v', 'm')
    UNION ALL SELECT 'pg_proc'::regclass, p.oid, proowner FROM pg_proc p JOIN pg_namespace n ON n.oid = pronamespace
    WHERE prosecdef AND nspname !~ '^pg_' AND nspname <> 'atoll_migration'
)
SELECT format('role %I cannot be excluded, because it owns %s.', rolname, pg_describe_object(class, owned.oid, 0))
FROM owned JOIN excluded ON excluded.oid = role
WHERE NOT EXISTS (SELECT FROM pg_depend WHERE classid = class AND objid = owned.oid AND deptype = 'e')
UNION ALL SELECT format('role %I cannot be excluded, because it owns or may use large objects.', rolname)
FROM excluded WHERE EXISTS (
    SELECT FROM pg_largeobject_metadata LEFT JOIN aclexplode(lomacl) ON true
    WHERE excluded.oid IN (lomowner, grantor, grantee))
