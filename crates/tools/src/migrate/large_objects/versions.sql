-- The version of each large object. A write gives its pages another xmin, so their contents need not be read.
SELECT m.oid, md5(ROW(m.xmin, pg_get_userbyid(lomowner), lomacl,
    (SELECT description FROM pg_description WHERE (objoid, classoid) = (m.oid, 'pg_largeobject'::regclass::oid)),
    (SELECT sum(hashint8extended(p.xmin::text::bigint, pageno + 1)) FROM pg_largeobject p WHERE loid = m.oid))::text)
FROM pg_largeobject_metadata m
