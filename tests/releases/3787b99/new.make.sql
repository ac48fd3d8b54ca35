-- What is new in this release.
CREATE DATABASE sorted TEMPLATE template0 LOCALE_PROVIDER icu ICU_LOCALE 'sv-SE';
\connect sorted
CREATE EXTENSION vector;
CREATE TABLE people (id int PRIMARY KEY, name text NOT NULL, code text UNIQUE, e vector(3), kind regclass, twice int GENERATED ALWAYS AS (id * 2) VIRTUAL, long text, area box);
CREATE INDEX people_name ON people (name); CREATE INDEX people_sorted ON people (name COLLATE "default"); CREATE INDEX people_near ON people USING hnsw (e vector_l2_ops); CREATE INDEX people_area ON people USING gist (area);
INSERT INTO people (id, name, code, e, kind, area) SELECT g, (ARRAY['Örn', 'zebra', 'Anna', 'åsa'])[g % 4 + 1] || g, 'c' || g, ARRAY[g, g % 7, 1]::vector, 'people', box(point(g, g), point(g + 2, g + 2)) FROM generate_series(1, 200) g;
UPDATE people SET long = (SELECT string_agg(md5(g::text), '' ORDER BY g) FROM generate_series(1, 600) g) WHERE id = 1;
SELECT count(xmin::text) FROM people;
CREATE TABLE sales (day int, region text, amount int, CONSTRAINT has_amount NOT NULL amount) PARTITION BY RANGE (day);
CREATE TABLE sales_early PARTITION OF sales FOR VALUES FROM (0) TO (10) PARTITION BY LIST (region);
CREATE TABLE sales_north PARTITION OF sales_early FOR VALUES IN ('north'); CREATE TABLE sales_rest PARTITION OF sales_early DEFAULT;
INSERT INTO sales SELECT g % 10, (ARRAY['north', 'south'])[g % 2 + 1], g FROM generate_series(1, 50) g;
CREATE TABLE documents (id int PRIMARY KEY, body jsonb); INSERT INTO documents SELECT g, jsonb_build_object('k', g % 5, 'n', g * 1.5) FROM generate_series(1, 3000) g; ANALYZE documents;
SELECT lo_from_bytea(4242, 'a large object');
CREATE ROLE watcher LOGIN CONNECTION LIMIT 3; GRANT pg_monitor TO watcher WITH INHERIT FALSE; GRANT MAINTAIN ON people TO watcher;
CREATE TABLE pending (id int PRIMARY KEY); BEGIN; INSERT INTO pending VALUES (1); PREPARE TRANSACTION 'open';
\connect atoll
SELECT pg_sleep(5);
