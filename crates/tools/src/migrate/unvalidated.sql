-- Returns for each CHECK or NOT NULL that is NOT VALID: a query that finds it, and the statements that drop and add it.
SELECT format('SELECT 1 FROM pg_constraint WHERE conname = %L AND %s(%L)', conname, lookup, name),
    format('ALTER %s %s DROP CONSTRAINT %I', kind, name, conname),
    format('ALTER %s %s ADD CONSTRAINT %I %s; COMMENT ON CONSTRAINT %3$I ON %5$s %2$s IS %6$L', kind, name, conname,
        pg_get_constraintdef(c.oid), nullif(kind, 'TABLE'), obj_description(c.oid, 'pg_constraint'))
FROM pg_constraint c, LATERAL (
    SELECT 'TABLE' AS kind, conrelid::regclass::text AS name, 'conrelid = to_regclass' AS lookup WHERE conrelid <> 0
    UNION ALL SELECT 'DOMAIN', contypid::regtype::text, 'contypid = to_regtype' WHERE contypid <> 0
) owner
WHERE contype IN ('c', 'n') AND NOT convalidated AND coninhcount = 0
ORDER BY c.oid
