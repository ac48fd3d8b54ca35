-- The objects of the first copy
CREATE ROLE ann LOGIN PASSWORD 'first';
CREATE TABLE customers (id serial PRIMARY KEY, name text UNIQUE, note text, rank int);
CREATE TABLE events (day int, id int, body text, PRIMARY KEY (day, id)) PARTITION BY RANGE (day);
CREATE TABLE events_1 PARTITION OF events FOR VALUES FROM (0) TO (10);
CREATE TABLE events_2 PARTITION OF events FOR VALUES FROM (10) TO (20);
CREATE TABLE events_rest PARTITION OF events DEFAULT;
CREATE TABLE notes (note text, tags text[], n int);
INSERT INTO customers (name, rank) SELECT 'Name ' || g, g % 7 FROM generate_series(1, 60) g;
INSERT INTO events SELECT g % 50, g, 'body ' || g FROM generate_series(1, 200) g;
INSERT INTO notes SELECT 'note ' || g, ARRAY['t' || g % 3], g FROM generate_series(1, 40) g;
CREATE TYPE pg_temp.letter AS ENUM ('a'); CREATE TEMP TABLE drafts (id serial PRIMARY KEY);
CREATE TABLE letters (id int PRIMARY KEY, letter pg_temp.letter); INSERT INTO letters VALUES (1, 'a');

-- Objects without rows
DROP TABLE letters, drafts; DROP TYPE pg_temp.letter;
CREATE SCHEMA shop AUTHORIZATION ann;
CREATE ROLE staff; GRANT staff TO ann; ALTER ROLE ann PASSWORD 'second'; ALTER ROLE ann SET work_mem = '8MB';
CREATE EXTENSION citext; CREATE EXTENSION pg_trgm; CREATE EXTENSION vector;
CREATE TYPE shop.state AS ENUM ('new', 'sent'); CREATE DOMAIN price AS numeric(10, 2) CHECK (VALUE >= 0);
ALTER TYPE shop.state ADD VALUE 'paid' BEFORE 'sent';
CREATE COLLATION german (provider = icu, locale = 'de');
CREATE FUNCTION fold(text) RETURNS text IMMUTABLE RETURN lower($1);
CREATE FUNCTION note() RETURNS trigger LANGUAGE plpgsql
    AS $$ BEGIN INSERT INTO notes VALUES (NEW.name, NULL, 1000 + NEW.id); RETURN NEW; END $$;
CREATE TRIGGER noted AFTER INSERT ON customers FOR EACH ROW EXECUTE FUNCTION note();
ALTER TABLE customers ENABLE ROW LEVEL SECURITY; CREATE POLICY low ON customers TO ann USING (id < 3);
GRANT SELECT (id, name) ON customers TO staff; ALTER DEFAULT PRIVILEGES IN SCHEMA shop GRANT SELECT ON TABLES TO staff;
COMMENT ON TABLE customers IS 'People who buy'; CREATE PUBLICATION everything FOR TABLE customers;
CREATE TABLE shop.orders (id int GENERATED ALWAYS AS IDENTITY PRIMARY KEY, customer int REFERENCES customers,
    state shop.state, net price, gross numeric GENERATED ALWAYS AS (net * 2) STORED, code citext UNIQUE, place vector(2));
INSERT INTO shop.orders (customer, state, net, code, place)
    SELECT 1 + g % 9, 'paid', g, 'C' || g, ARRAY[g, 1] FROM generate_series(1, 30) g;
CREATE VIEW sales AS SELECT customer, sum(net) FROM shop.orders GROUP BY 1;
CREATE MATERIALIZED VIEW stored_sales AS TABLE sales;
CREATE SEQUENCE tickets START 5; CREATE STATISTICS related ON id, rank FROM customers;
INSERT INTO customers (name) VALUES ('Late');
CREATE TEMP TABLE scratch (id serial PRIMARY KEY); CREATE TEMP VIEW seen AS TABLE sales;
CREATE DATABASE other;

-- Columns, keys and indexes, while the table is locked
ALTER TABLE customers ADD city text DEFAULT 'Bonn', ADD luck float8 DEFAULT random(), DROP note;
ALTER TABLE customers ADD level int DEFAULT 3; UPDATE customers SET level = id WHERE id < 5;
CREATE INDEX ON customers (fold(name)); CREATE INDEX ON customers (rank) INCLUDE (city) WHERE rank > 2;
CREATE INDEX ON customers (name COLLATE german); CREATE INDEX ON notes USING gin (tags);
CREATE INDEX ON customers USING gin (name gin_trgm_ops); CREATE INDEX ON shop.orders USING hnsw (place vector_l2_ops);
INSERT INTO notes VALUES ('twice', NULL, 1), ('twice', NULL, NULL);
DELETE FROM notes WHERE note = 'twice' AND n = 1; UPDATE notes SET n = -1 WHERE n IS NULL; CREATE UNIQUE INDEX ON notes (n);
ALTER TABLE notes ALTER n TYPE bigint; ALTER TABLE notes ADD PRIMARY KEY (n);
UPDATE customers SET rank = 2147483647 WHERE id = 7;
ALTER TABLE customers ALTER rank TYPE bigint USING rank;
ALTER TABLE customers ALTER level TYPE bigint;
ALTER TABLE customers ALTER city TYPE varchar(9) USING city || '!', ADD CHECK (level > 0);
CREATE TABLE rooms (during int4range, EXCLUDE USING gist (during WITH &&)); INSERT INTO rooms VALUES ('[1,3)'), ('[3,5)');
TRUNCATE shop.orders RESTART IDENTITY; INSERT INTO shop.orders (customer, net) VALUES (1, 5), (2, 6);
REFRESH MATERIALIZED VIEW stored_sales;
ALTER TABLE notes RENAME TO remarks; ALTER TABLE remarks RENAME note TO remark; DROP TRIGGER noted ON customers;
CREATE TABLE limits (id int PRIMARY KEY, n int); INSERT INTO limits VALUES (2147483647, 1), (1, 2);
ALTER TABLE limits ALTER id TYPE bigint;
INSERT INTO limits VALUES (2147483648, 3); UPDATE limits SET n = 4 WHERE id = 2147483647;

-- Online schema changes
SET atoll.online_ddl_threshold = 1;
CREATE TABLE items (id int PRIMARY KEY, code text, weight int, kind text);
INSERT INTO items SELECT g, 'c' || g, g % 10, 'k' || g % 3 FROM generate_series(1, 300) g;
CREATE INDEX ON items (weight);
CREATE UNIQUE INDEX CONCURRENTLY ON items (upper(code));
ALTER TABLE items ADD UNIQUE (code);
ALTER TABLE items ALTER weight TYPE text USING 'w' || weight;
ALTER TABLE items ADD token uuid DEFAULT gen_random_uuid();
ALTER TABLE items ALTER kind SET NOT NULL;
ALTER TABLE items DROP CONSTRAINT items_pkey, ADD PRIMARY KEY (kind, id);
ALTER TABLE items ALTER id TYPE numeric;
REINDEX TABLE CONCURRENTLY items;
CREATE INDEX ON items USING gin (code gin_trgm_ops);
CREATE INDEX ON items (code COLLATE german);
DELETE FROM items WHERE id = 100; CREATE UNIQUE INDEX ON items (lower(code)); DELETE FROM items WHERE id = 101;
UPDATE items SET weight = 'heavy' WHERE id < 20; DELETE FROM items WHERE id > 290;
RESET atoll.online_ddl_threshold;

-- Partitions
CREATE INDEX ON events (body);
DROP TABLE events_1;
TRUNCATE events_2; INSERT INTO events VALUES (11, 1, 'after the truncation');
CREATE TABLE events_3 (LIKE events INCLUDING ALL); INSERT INTO events_3 SELECT * FROM events WHERE day BETWEEN 20 AND 29;
    DELETE FROM events WHERE day BETWEEN 20 AND 29; ALTER TABLE events ATTACH PARTITION events_3 FOR VALUES FROM (20) TO (30);
ALTER TABLE events DETACH PARTITION events_2;
CREATE TABLE events_2b PARTITION OF events FOR VALUES FROM (10) TO (20); INSERT INTO events VALUES (12, 1, 'old');
DROP TABLE events_2b; CREATE TABLE events_2b PARTITION OF events FOR VALUES FROM (10) TO (20);
INSERT INTO events VALUES (13, 1, 'new'), (25, 1000, 'attached'); ALTER TABLE events_3 RENAME TO events_three;
CREATE TABLE events_9 PARTITION OF events FOR VALUES FROM (90) TO (99) PARTITION BY LIST (id);
CREATE TABLE events_9a PARTITION OF events_9 FOR VALUES IN (1, 2); INSERT INTO events VALUES (91, 1, 'nested');
DELETE FROM events WHERE day = 45; CREATE TABLE events_45 PARTITION OF events FOR VALUES FROM (45) TO (46);
    INSERT INTO events VALUES (45, 1, 'brief'); DROP TABLE events_45;
CREATE TABLE registry (relation regclass); INSERT INTO registry VALUES ('events_three'), ('events_9a'), ('items');

-- Layouts, which the log does not describe
CREATE TABLE bills (id int PRIMARY KEY, day int) WITH (fragments = 2);
CREATE TABLE lines (id int PRIMARY KEY, bill int REFERENCES bills); CREATE INDEX ON lines (bill);
INSERT INTO bills SELECT g, g % 30 FROM generate_series(1, 90) g; INSERT INTO lines SELECT g, 1 + g % 90 FROM generate_series(1, 200) g;
ALTER TABLE lines SET (colocate_with = 'bills', colocate_on = 'bill');
SPLIT FRAGMENT bills_0;
ALTER TABLE bills PARTITION BY RANGE (day)
    (PARTITION bills_old FOR VALUES FROM (MINVALUE) TO (20), PARTITION bills_new FOR VALUES FROM (20) TO (40));
SPLIT FRAGMENT bills_old AT (10);
CREATE TABLE bills_next PARTITION OF bills FOR VALUES FROM (40) TO (50);
UPDATE bills SET day = 45 WHERE id < 9; DELETE FROM lines WHERE id > 190;
CREATE TABLE visits (page int, id int, PRIMARY KEY (page, id)) PARTITION BY HASH (page) WITH (fragments = 2);
INSERT INTO visits SELECT g % 2, g FROM generate_series(1, 12) g;
ALTER TABLE visits SALT KEY (1) INTO 3 BUCKETS;
INSERT INTO visits VALUES (1, 100);
DROP VIEW sales CASCADE; DROP TABLE rooms;
