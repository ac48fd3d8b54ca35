-- The position and the bytes of the first chunk of object :id at or after :start. It skips the holes of sparse objects.
SELECT pageno * size, encode(lo_get(loid, pageno * size, :length), 'hex')
FROM (SELECT current_setting('block_size')::bigint / 4 AS size) page, LATERAL (
    SELECT loid, pageno FROM pg_largeobject WHERE loid = ':id' AND pageno >= :start / size ORDER BY pageno LIMIT 1
) first
