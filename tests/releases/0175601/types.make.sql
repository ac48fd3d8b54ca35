-- Every kind of table, type, index, constraint and definition that this release could store.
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
