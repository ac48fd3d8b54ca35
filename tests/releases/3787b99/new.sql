-- Checks of what is new in this release. A backup has no prepared transaction.
\connect sorted
SELECT name FROM people ORDER BY name LIMIT 2; SELECT name FROM people ORDER BY name DESC LIMIT 2; SELECT count(*) FROM people WHERE name > 'zz'; SELECT id FROM people WHERE name = 'Anna2';
SELECT id, twice, kind FROM people ORDER BY e <-> '[50,1,1]' LIMIT 1; SELECT count(*) FROM people WHERE area && box(point(10, 10), point(11, 11)); SELECT md5(long) FROM people WHERE id = 1;
UPDATE people SET name = 'Bo' WHERE id = 1 AND xmin = (SELECT xmin FROM people WHERE id = 1) RETURNING length(long);
INSERT INTO people (id, name, code) VALUES (201, 'x', 'c7');
SELECT count(*), sum(amount) FROM sales_north; INSERT INTO sales VALUES (1, 'north', NULL);
SELECT body ->> 'k', sum((body ->> 'n')::numeric) FROM documents GROUP BY 1 ORDER BY 1;
SELECT convert_from(lo_get(4242), 'UTF8'), has_table_privilege('watcher', 'people', 'MAINTAIN'), (SELECT rolconnlimit FROM pg_roles WHERE rolname = 'watcher');
SELECT gid FROM pg_prepared_xacts; COMMIT PREPARED 'open'; SELECT count(*) FROM pending;
