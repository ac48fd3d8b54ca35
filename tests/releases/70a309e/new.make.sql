-- What is new in this release.
CREATE DATABASE later TEMPLATE template0 LOCALE_PROVIDER icu ICU_LOCALE 'de-DE';
\connect later
CREATE EXTENSION vector; CREATE EXTENSION pg_trgm;
CREATE TABLE files (name text PRIMARY KEY, owner text UNIQUE, n int, body text, e vector(4), h halfvec(2), during int4range, wait interval) WITH (fragments = 12);
INSERT INTO files SELECT (ARRAY['Äpfel', 'zebra', 'Birne', 'apfel'])[g % 4 + 1] || g, 'o' || g, g, NULL, ARRAY[g, g % 7, g % 3, 1]::vector, ARRAY[g, 1]::halfvec, int4range(g, g + 5), CASE WHEN g = 9 THEN 'infinity' ELSE g * interval '1 hour' END FROM generate_series(1, 1200) g;
UPDATE files SET body = (SELECT string_agg(md5((g * n)::text), '' ORDER BY g) FROM generate_series(1, 900) g) WHERE n <= 3;
CREATE INDEX files_near ON files USING hnsw (e vector_l2_ops); CREATE INDEX files_during ON files USING gist (during); CREATE INDEX files_like ON files USING gin (name gin_trgm_ops); CREATE INDEX files_n ON files USING brin (n);
CREATE TABLE stays (room int4range, during daterange, PRIMARY KEY (room, during WITHOUT OVERLAPS)); INSERT INTO stays VALUES ('[1,2)', '[2030-01-01,2030-01-05)');
CREATE TEXT SEARCH CONFIGURATION plain (COPY = simple); CREATE STATISTICS both_columns ON n, owner FROM files;
CREATE TABLE seen (tag text); CREATE FUNCTION see() RETURNS event_trigger LANGUAGE plpgsql AS 'BEGIN INSERT INTO public.seen VALUES (tg_tag); END';
CREATE ROLE hashed LOGIN PASSWORD 'md5d5d5d5d5d5d5d5d5d5d5d5d5d5d5d5d5';
CREATE TABLE news (id int PRIMARY KEY, t text); CREATE PUBLICATION some_news FOR TABLE news WHERE (id > 1);
CREATE EVENT TRIGGER see ON ddl_command_end WHEN TAG IN ('CREATE VIEW') EXECUTE FUNCTION see();
SELECT slot_name FROM pg_create_logical_replication_slot('unread', 'test_decoding');
INSERT INTO news VALUES (1, 'one'), (2, 'two'); UPDATE files SET n = -n WHERE n = 2;
\connect atoll
SELECT pg_sleep(5);
