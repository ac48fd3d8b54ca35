-- The statements that give a new object the owner, the privileges and the comment of object :id.
WITH RECURSIVE object AS (SELECT * FROM pg_largeobject_metadata WHERE oid = ':id'),
entries AS (SELECT entry.* FROM object, aclexplode(CASE WHEN cardinality(lomacl) > 0 THEN lomacl END) entry),
-- A grant must follow the one that gives its grantor the grant option.
chains AS (
    SELECT entries.*, 1 AS depth FROM entries, object WHERE grantor = lomowner
    UNION SELECT e.*, depth + 1
    FROM chains c JOIN entries e ON (e.grantor, e.privilege_type) = (c.grantee, c.privilege_type)
    WHERE c.is_grantable AND depth < (SELECT count(*) FROM entries)
)
SELECT format('ALTER LARGE OBJECT :id OWNER TO %I;', pg_get_userbyid(lomowner)), -1 FROM object
UNION ALL SELECT format('COMMENT ON LARGE OBJECT :id IS %L;', comment), 0
FROM obj_description(':id', 'pg_largeobject') comment WHERE comment IS NOT NULL
UNION ALL SELECT format('REVOKE ALL ON LARGE OBJECT :id FROM %I;', pg_get_userbyid(lomowner)), 0
FROM object WHERE lomacl IS NOT NULL
UNION ALL SELECT format('SET ROLE %I; GRANT %s ON LARGE OBJECT :id TO %s%s; RESET ROLE;', pg_get_userbyid(grantor),
    privilege_type, CASE grantee WHEN 0 THEN 'PUBLIC' ELSE quote_ident(pg_get_userbyid(grantee)) END,
    CASE WHEN is_grantable THEN ' WITH GRANT OPTION' END), min(depth)
FROM entries NATURAL LEFT JOIN chains GROUP BY 1
ORDER BY 2, 1
