-- The fields of errors. Two schemas have tables and constraints of the same names.
CREATE SCHEMA shop
CREATE DOMAIN shop.positive AS int NOT NULL CHECK (VALUE > 0)
CREATE DOMAIN shop.note AS text
CREATE TABLE items (id int PRIMARY KEY, name text NOT NULL UNIQUE, price int CHECK (price > 0))
CREATE TABLE shop.items (id int PRIMARY KEY, name text NOT NULL UNIQUE, price int CHECK (price > 0), remark shop.note)
CREATE TABLE sales (id int PRIMARY KEY, item int REFERENCES items DEFERRABLE INITIALLY DEFERRED)
CREATE TABLE shop.sales (id int PRIMARY KEY, item int REFERENCES shop.items DEFERRABLE INITIALLY DEFERRED)
CREATE TABLE reviews (id int PRIMARY KEY, item int REFERENCES shop.items)
CREATE TABLE shop.slots (id int PRIMARY KEY, during int4range, EXCLUDE USING gist (during WITH &&))
CREATE TABLE shop.events (region text) PARTITION BY LIST (region)
CREATE TABLE shop.events_north PARTITION OF shop.events FOR VALUES IN ('north')
INSERT INTO items VALUES (1, 'pen', 1)
INSERT INTO shop.items VALUES (1, 'pen', 1), (2, 'ink', 1), (3, 'pad', NULL)
INSERT INTO reviews VALUES (1, 1)
INSERT INTO shop.slots VALUES (1, '[1,5)')

-- Changes.
INSERT INTO items VALUES (1, 'cap', 1)
INSERT INTO shop.items VALUES (1, 'cap', 1)
INSERT INTO shop.items SELECT id + 10, name FROM items
UPDATE shop.items SET name = 'pen' WHERE id = 2
INSERT INTO shop.items VALUES (4, NULL, 1)
UPDATE shop.items SET price = 0 WHERE id = 2
INSERT INTO reviews VALUES (2, 9)
DELETE FROM shop.items WHERE id = 1
INSERT INTO shop.slots VALUES (2, '[4,6)')
INSERT INTO shop.events VALUES ('south')
BEGIN; INSERT INTO shop.sales VALUES (1, 9); COMMIT
SELECT (-1)::shop.positive
SELECT NULL::shop.positive

-- Existing rows.
ALTER TABLE shop.items ALTER price SET NOT NULL
ALTER TABLE shop.items ADD CONSTRAINT small CHECK (id < 2)
ALTER TABLE shop.items ADD CONSTRAINT single UNIQUE (price)
CREATE UNIQUE INDEX single ON shop.items (price)
ALTER DOMAIN shop.note SET NOT NULL

-- Routines.
CREATE FUNCTION add_item(n int) RETURNS void LANGUAGE plpgsql AS 'BEGIN INSERT INTO shop.items VALUES (n, n); END'
SELECT add_item(1)
DO $$ BEGIN RAISE 'no' USING ERRCODE = '23514', DETAIL = 'd', HINT = 'h', SCHEMA = 's', TABLE = 't', COLUMN = 'c', DATATYPE = 'y', CONSTRAINT = 'n'; END $$
DO $$ DECLARE s text; BEGIN PERFORM add_item(1); EXCEPTION WHEN unique_violation THEN GET STACKED DIAGNOSTICS s = SCHEMA_NAME; RAISE NOTICE '%', s; END $$

-- Statements.
SELECT FROM WHERE
SELECT missing FROM items
SELECT * FROM shop.missing
SELECT missing(1)
SELECT 'x'::int
SELECT 1 / 0
INSERT INTO items (id) VALUES (now())
PREPARE everything AS SELECT * FROM items
ALTER TABLE items ADD COLUMN added int
EXECUTE everything
