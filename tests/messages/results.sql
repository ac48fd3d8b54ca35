-- The descriptions of results and parameters.
CREATE SCHEMA shop
CREATE DOMAIN code AS varchar(8)
CREATE TYPE mood AS ENUM ('calm', 'busy')
CREATE TABLE shop.items (id int PRIMARY KEY, gone int, name varchar(30) NOT NULL, price numeric(8,2), sku code, state mood)
CREATE UNIQUE INDEX ON shop.items (lower(name))
ALTER TABLE shop.items DROP COLUMN gone
ALTER TABLE shop.items ADD COLUMN added timestamptz(3)
CREATE TABLE sales (id bigserial PRIMARY KEY, item int, amount numeric(60,4))
CREATE TABLE kinds (a char(3), b varchar(5)[], c numeric(4,1)[], d time(2), e interval(1), f bit(4), g varbit(9), h uuid, i jsonb, j timetz(4), k name, l oid)
CREATE TABLE events (region text, n int) PARTITION BY LIST (region)
CREATE TABLE events_north PARTITION OF events FOR VALUES IN ('north')
CREATE VIEW priced AS SELECT price, name AS label, id + 1 AS next FROM shop.items
CREATE VIEW labels AS SELECT label FROM priced
CREATE MATERIALIZED VIEW totals AS SELECT sum(amount) AS total, item FROM sales GROUP BY item
CREATE SEQUENCE tickets
INSERT INTO shop.items (id, name, price) VALUES (1, 'pen', 1.5)

-- Relations.
SELECT * FROM shop.items
SELECT added, name AS title FROM shop.items WHERE id = 1
SELECT name FROM shop.items WHERE id = $1 AND price < $2 -- 0=1 0=2
SELECT * FROM kinds
SELECT * FROM events
SELECT n FROM events_north
SELECT * FROM priced
SELECT * FROM labels
SELECT * FROM totals
SELECT is_called FROM tickets
SELECT relname, relkind FROM pg_class WHERE relname = 'priced'

-- Expressions have no origin, but some keep the modifier.
SELECT id + 0, (name), id::int, id::bigint, name::varchar(30), name::varchar(4), name::varchar FROM shop.items
SELECT sku::varchar, coalesce(name, name), nullif(price, 0), CASE WHEN id > 0 THEN price END FROM shop.items
SELECT (SELECT name FROM shop.items), 1.5::numeric(3,1), 'a'::char(2)
SELECT * FROM generate_series(1, 1) AS n, (VALUES (1)) AS v

-- Subqueries, joins and groups.
SELECT * FROM (SELECT price, id FROM (SELECT * FROM shop.items) AS a ORDER BY name LIMIT 1) AS b (x, y)
SELECT s.amount, i.name FROM sales AS s LEFT JOIN shop.items AS i ON i.id = s.item
SELECT id FROM kinds, shop.items AS a JOIN shop.items AS b USING (id)
SELECT id FROM shop.items AS a FULL JOIN shop.items AS b USING (id)
SELECT l.* FROM shop.items AS i, LATERAL (SELECT i.name, s.amount FROM sales AS s WHERE s.item = i.id) AS l
SELECT id, name, count(*) FROM shop.items GROUP BY id
SELECT DISTINCT name, rank() OVER (ORDER BY price) FROM shop.items
SELECT name FROM shop.items UNION ALL SELECT name FROM shop.items

-- Common tables.
WITH a (x) AS (SELECT name, id * 2 AS twice, price FROM shop.items), b AS MATERIALIZED (SELECT * FROM a) SELECT * FROM b
WITH v AS (SELECT label FROM priced) SELECT * FROM v AS one, v AS two
WITH RECURSIVE r AS (SELECT id FROM shop.items UNION SELECT id FROM r) SELECT * FROM r
WITH added AS (INSERT INTO sales (item) VALUES (1) RETURNING item, id) SELECT * FROM added

-- Other statements with results.
INSERT INTO sales (item, amount) VALUES ($1, $2) RETURNING * -- 0=1 0=2.5
UPDATE priced SET price = 2 RETURNING label, next
DELETE FROM sales AS s USING shop.items AS i WHERE s.id = 1 AND i.id = s.item RETURNING i.name, s.id
DECLARE held CURSOR WITH HOLD FOR SELECT name FROM shop.items
FETCH 1 FROM held
PREPARE named AS SELECT price FROM shop.items
EXECUTE named
