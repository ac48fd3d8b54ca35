-- A digest of each large object's owner, privileges, comment and contents. Both servers compute it in the same way.
SELECT m.oid, md5(ROW(pg_get_userbyid(lomowner), lomacl::text,
    (SELECT description FROM pg_description WHERE (objoid, classoid) = (m.oid, 'pg_largeobject'::regclass::oid)),
    (SELECT sum(('x' || left(md5(int4send(pageno) || data), 16))::bit(64)::bigint)
        FROM pg_largeobject WHERE loid = m.oid))::text)
FROM pg_largeobject_metadata m
