-- Every kind of table, type, index, constraint and definition that release 0175601 could store.
CREATE SITE beijing ENGINE embedded;
CREATE SITE hongkong ENGINE embedded;
CREATE TABLE users (uid text PRIMARY KEY, name text NOT NULL, region text) PARTITION BY LIST (region);
CREATE TABLE users_bj PARTITION OF users FOR VALUES IN ('Beijing') TABLESPACE beijing;
CREATE TABLE users_hk PARTITION OF users FOR VALUES IN ('Hong Kong') TABLESPACE hongkong;
CREATE TABLE users_other PARTITION OF users DEFAULT TABLESPACE main;
CREATE TABLE reads (rid bigint PRIMARY KEY, uid text REFERENCES users (uid) ON DELETE CASCADE, n int DEFAULT 1 CHECK (n > 0)) WITH (colocate_with = 'users', colocate_on = 'uid');
CREATE TABLE visits (id bigint PRIMARY KEY, day date) PARTITION BY RANGE (day);
CREATE TABLE visits_old PARTITION OF visits FOR VALUES FROM (MINVALUE) TO ('2024-01-01') TABLESPACE main;
CREATE TABLE visits_new PARTITION OF visits FOR VALUES FROM ('2024-01-01') TO (MAXVALUE) TABLESPACE beijing;
CREATE TABLE accounts (id bigint PRIMARY KEY, balance numeric(12,2)) PARTITION BY HASH (id) WITH (fragments = 4, sites = 'beijing, hongkong');
CREATE TABLE copies (k text PRIMARY KEY, v bigint) WITH (sites = 'beijing, hongkong', replication = 'all', on_replica_down = 'catch_up', read_balance = 'least_loaded');
CREATE TABLE every_type (id int GENERATED ALWAYS AS IDENTITY PRIMARY KEY, b boolean, s smallint, i integer, l bigint, r real, d double precision, n numeric, nd numeric(20,5),
  t text, v varchar(10), c char(5), y bytea, da date, ti time, ts timestamp, tz timestamptz(3), u uuid, j json, jb jsonb, ai int[], at text[], an numeric[], ajb jsonb[]);
INSERT INTO every_type (b, s, i, l, r, d, n, nd, t, v, c, y, da, ti, ts, tz, u, j, jb, ai, at, an, ajb) VALUES
 (true, -1, 2147483647, -9223372036854775808, 1.5, 1e300, 555.50, 0.12345, E'line\nbreak ''quoted'' \\ é 你好', 'ten chars!', 'ab', '\x00ff', '2024-02-29', '23:59:59.999999', '1999-12-31 23:59:59.5', '2024-03-10 10:00:00.123+08', 'a0eebc99-9c0b-4ef8-bb6d-6bb9bd380a11', '{"a": 1.0, "a": 2}', '{"b": [1, 2.50, null], "a": "x"}', '{1,NULL,3}', '{a,"b,c",NULL}', '{1.5,2}', ARRAY['{"a":1}'::jsonb]),
 (NULL, NULL, NULL, NULL, NULL, NULL, NULL, NULL, NULL, NULL, NULL, NULL, NULL, NULL, NULL, NULL, NULL, NULL, NULL, NULL, NULL, NULL, NULL),
 (false, 0, 0, 0, 'NaN', '-Infinity', -0.0000000001, -99999.99999, '', '', '', '', '0001-01-01', '00:00', '0001-01-01 00:00', '1969-12-31 23:59:59.999+00', '00000000-0000-0000-0000-000000000000', '[]', '{}', '{}', '{}', '{}', '{}');
CREATE INDEX ON every_type (t); CREATE UNIQUE INDEX every_type_u ON every_type (u, i); CREATE INDEX ON every_type (n); CREATE INDEX ON every_type (tz, l);
CREATE SEQUENCE counter START 100 INCREMENT 5; SELECT nextval('counter');
INSERT INTO users SELECT 'u' || g, 'name ' || g, (ARRAY['Beijing', 'Hong Kong', 'Lhasa'])[g % 3 + 1] FROM generate_series(1, 300) AS g;
INSERT INTO reads SELECT g, 'u' || (g % 300 + 1), g % 7 + 1 FROM generate_series(1, 2000) AS g;
INSERT INTO visits SELECT g, date '2023-06-01' + g FROM generate_series(1, 400) AS g;
INSERT INTO accounts SELECT g, g * 1.25 FROM generate_series(1, 500) AS g;
INSERT INTO copies SELECT 'k' || g, g FROM generate_series(1, 100) AS g;
CREATE TABLE changed (id int PRIMARY KEY, gone text, kept int); INSERT INTO changed SELECT g, 'x', g FROM generate_series(1, 50) AS g;
ALTER TABLE changed DROP COLUMN gone; ALTER TABLE changed ADD COLUMN added text DEFAULT 'new'; ALTER TABLE changed RENAME COLUMN kept TO renamed; UPDATE changed SET renamed = -1 WHERE id % 10 = 0; DELETE FROM changed WHERE id > 45;
CREATE VIEW busy AS SELECT u.region, count(*) AS reads, sum(r.n) AS n FROM users u JOIN reads r USING (uid) GROUP BY u.region HAVING count(*) > 1;
CREATE VIEW over_view AS WITH x AS (SELECT * FROM busy) SELECT region || '!' AS region, CASE WHEN reads > 600 THEN 'many' ELSE 'few' END AS how FROM x WHERE region IS NOT NULL;
CREATE ROLE reader LOGIN PASSWORD 'secret'; CREATE ROLE staff; GRANT staff TO reader; GRANT SELECT ON users, busy TO staff; GRANT INSERT, UPDATE ON copies TO reader;
-- What is new in this release.
CREATE TABLE more_types (id int PRIMARY KEY, iv interval, ip inet, n numeric UNIQUE, jb jsonb UNIQUE, made timestamptz DEFAULT now());
INSERT INTO more_types (id, iv, ip, n, jb) VALUES (1, '1 year 2 days 03:04:05.6', '10.0.0.2/24', 1.50, '{"a": 1.0}'), (2, '-1 mon', '::1', -7, '[1, "x"]'), (3, NULL, NULL, NULL, NULL);
CREATE TABLE child (id int PRIMARY KEY, parent int REFERENCES more_types DEFERRABLE INITIALLY DEFERRED); INSERT INTO child VALUES (1, 1);
CREATE TABLE grouped (id int PRIMARY KEY, balance numeric, doc jsonb) PARTITION BY HASH (id) WITH (fragments = 2, replicas = 3, replication = 'quorum');
INSERT INTO grouped SELECT g, g * 0.25, '{"k": 2.50}' FROM generate_series(1, 200) g; UPDATE grouped SET balance = 0 WHERE id % 10 = 0;
CREATE TABLE carts (user_id text, item text, n counter, tags text_set, price numeric, PRIMARY KEY (user_id, item)) PARTITION BY HASH (user_id) WITH (fragments = 2, replicas = 3, replication = 'leaderless', conflict = 'crdt', write_quorum = 3);
INSERT INTO carts SELECT 'u' || g % 20, 'i' || g, g, ARRAY['a', 't' || g % 3], g * 1.5 FROM generate_series(1, 100) g; UPDATE carts SET n = n + 5 WHERE user_id = 'u1'; DELETE FROM carts WHERE user_id = 'u2';
CREATE TABLE documents (id int PRIMARY KEY, body jsonb) WITH (replicas = 3, replication = 'leaderless', conflict = 'vector', write_quorum = 3); INSERT INTO documents VALUES (1, '{"x": [1, 2]}');
CREATE TABLE hot (k text, i int, PRIMARY KEY (k, i)) PARTITION BY HASH (k) WITH (fragments = 2); INSERT INTO hot SELECT 'k' || g % 7, g FROM generate_series(1, 300) g;
SPLIT FRAGMENT hot_0; ALTER TABLE hot SALT KEY ('k1') INTO 2 BUCKETS;
CREATE TABLE by_number (n numeric PRIMARY KEY, jb jsonb) PARTITION BY HASH (n) WITH (fragments = 4); INSERT INTO by_number SELECT g * 0.5, '{}' FROM generate_series(1, 100) g;
CREATE TOPIC events (kind text, author text, body jsonb) WITH (retention = none);
CREATE TABLE notes (id uuid PRIMARY KEY, author text, text text NOT NULL) WITH (cache_ttl = '1 min');
CREATE CONSUMER notes ON events AS INSERT INTO notes SELECT event_id, author, body ->> 'text' FROM events WHERE kind = 'note';
INSERT INTO events VALUES ('note', 'ann', '{"text": "hello"}'), ('note', 'bo', '{}'), ('other', 'cy', NULL);
CREATE MATERIALIZED VIEW totals AS SELECT region, count(*) AS n FROM users GROUP BY region;
CREATE ENDPOINT GET '/authors/{author}/notes' AS SELECT text FROM notes WHERE author = :author ORDER BY id LIMIT coalesce(:limit, 20);
GRANT EXECUTE ON ENDPOINT GET '/authors/{author}/notes' TO reader;
