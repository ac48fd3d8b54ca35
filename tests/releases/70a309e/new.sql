-- Checks of what is new in this release. A backup has no replication slot.
\connect later
SELECT left(data, 60) FROM pg_logical_slot_get_changes('unread', NULL, NULL, 'include-xids', '0');
SELECT name FROM files ORDER BY name LIMIT 3; SELECT count(*) FROM files WHERE name < 'b'; SELECT count(*) FROM files WHERE name ILIKE '%irne10%';
SELECT n FROM files WHERE owner = 'o77'; INSERT INTO files (name, owner) VALUES ('new', 'o78');
SELECT n, md5(body), length(body) FROM files WHERE body IS NOT NULL ORDER BY n; SELECT n, h FROM files ORDER BY e <-> '[50,1,2,1]' LIMIT 1;
SELECT count(*) FROM files WHERE during @> 100; SELECT count(*) FROM files WHERE n BETWEEN 10 AND 19; SELECT n FROM files WHERE NOT isfinite(wait);
INSERT INTO stays VALUES ('[1,2)', '[2030-01-04,2030-01-06)');
SELECT to_tsvector('plain', 'Two Words'), (SELECT stxname FROM pg_statistic_ext); SELECT pubname, tablename, rowfilter FROM pg_publication_tables;
CREATE VIEW v AS SELECT 1; SELECT * FROM seen; SELECT count(*) FROM pg_roles WHERE rolname = 'hashed';
