-- Tables and constraints.
CREATE TABLE t (id serial PRIMARY KEY, a int UNIQUE CHECK (a > 0), s varchar(3) NOT NULL DEFAULT 'x', g int GENERATED ALWAYS AS (a * 2) STORED);
CREATE TABLE t (a int);
CREATE TABLE u (a int, a int);
CREATE TABLE u (a int CHECK (b > 0));
CREATE TABLE u (a json PRIMARY KEY);
INSERT INTO t (a) VALUES (1), (2), (NULL), (NULL) RETURNING *;
INSERT INTO t (a) VALUES (3), (1);
INSERT INTO t (a) VALUES (0);
INSERT INTO t (a, s) VALUES (4, NULL);
UPDATE t SET s = 'y' WHERE a = 1;
SELECT *, currval('t_id_seq'), 't'::regclass::text, 'int4'::regtype::text FROM t;
CREATE UNIQUE INDEX ON t (s);
ALTER TABLE t ADD COLUMN i bigint GENERATED ALWAYS AS IDENTITY (START 10 INCREMENT 5);
ALTER TABLE t ADD COLUMN n int NOT NULL;
ALTER TABLE t ADD UNIQUE (i);
DROP INDEX t_i_key;
CREATE TEMP TABLE l (LIKE t INCLUDING DEFAULTS INCLUDING CONSTRAINTS);
INSERT INTO l (a, i) VALUES (-1, 1);
DROP TABLE t;
DROP TABLE l;
CREATE TABLE c (x) AS SELECT a, s FROM t WHERE a > 0;
SELECT x INTO d FROM c;
TABLE t;

-- Views, schemas and sequences.
CREATE VIEW v (y) AS SELECT x FROM c;
DROP TABLE c;
DROP TABLE v;
SELECT * FROM v ORDER BY y;
DROP TABLE c, d CASCADE;
SELECT * FROM v;
CREATE SCHEMA other;
SET search_path = other, public;
CREATE SEQUENCE q MAXVALUE 2;
SELECT current_schema, nextval('q'), nextval('other.q');
SELECT nextval('q');
RESET search_path;
SELECT 'other.q'::regclass::text, setval('other.q', 1, false);
DROP SCHEMA other;
DROP SCHEMA other CASCADE;

-- Transactions and settings.
BEGIN;
SET LOCAL TimeZone = 'Europe/Berlin';
SET extra_float_digits = 0;
SAVEPOINT p;
TRUNCATE t RESTART IDENTITY;
SELECT 1 / 0;
SELECT 1;
ROLLBACK TO p;
SELECT count(*), current_setting('timezone') FROM t;
COMMIT;
SHOW TimeZone;
SHOW extra_float_digits;
SAVEPOINT p;
DELETE FROM t; SELECT 1 / 0;
SELECT count(*) FROM t;

-- Prepared statements and COPY.
PREPARE p (int) AS SELECT s || $2 FROM t WHERE a = $1;
EXECUTE p (1, 'z');
EXECUTE p (1);
DEALLOCATE p;
EXECUTE p (1, 'z');
COPY t (a, s) FROM STDIN; -- data: 7,a\tb \N,\x41\102
COPY t (a, s) FROM STDIN; -- data: 8
TABLE t;
-- An unused column of a subquery is not evaluated, unless it is volatile.
SELECT x FROM (SELECT x, 1 / x AS y FROM (VALUES (0)) v (x)) s
CREATE SEQUENCE unused_column
SELECT x FROM (SELECT 1 AS x, nextval('unused_column')) s
SELECT nextval('unused_column')
-- A merged column is grouped if the columns that it is computed from are.
SELECT k FROM (VALUES (1)) a (k) LEFT JOIN (VALUES (1::int8)) b (k) USING (k) GROUP BY a.k
SELECT k FROM (VALUES (1)) a (k) FULL JOIN (VALUES (2)) b (k) USING (k) GROUP BY a.k, b.k ORDER BY 1
SELECT k FROM (VALUES (1)) a (k) FULL JOIN (VALUES (2)) b (k) USING (k) GROUP BY a.k
-- Untyped literals, exact values and rarely used syntax.
SELECT 33::numeric, 200000000::numeric * 1::numeric * 1::numeric, array_remove(array[1, null], null)
SELECT interval '3000000 hours', N'text', 1 OPERATOR(pg_catalog.=) 1, jsonb_array_elements_text('[{"a":1}]')
SELECT string_agg(DISTINCT a, ',' ORDER BY a), string_agg(DISTINCT b, ',' ORDER BY b DESC) FROM (VALUES ('x', 'p'), ('y', 'q'), ('x', 'q')) v (a, b)
-- The order and the number of evaluations.
CREATE TABLE guarded (a int PRIMARY KEY, b int, list int[])
INSERT INTO guarded VALUES (1, 10), (2, 0), (3, NULL)
CREATE SEQUENCE left_operand
SELECT nextval('left_operand') IN (SELECT 2 UNION ALL SELECT 1)
SELECT DISTINCT ON (a) a, unnest(ARRAY[1, 2]) FROM guarded ORDER BY a
SELECT x FROM (SELECT b, 10 / b AS x FROM guarded) s WHERE b <> 0
SELECT sum(10 / b) FROM guarded GROUP BY b HAVING b <> 0
SELECT n FROM (SELECT count(*) AS n, sum(10 / b) FROM guarded) s
-- Row values, constants and grouping keys.
SELECT to_json(x), (x).p FROM guarded x (p, q) WHERE p = 1
SELECT x FROM (VALUES (ROW(2, 'a')), (ROW(1, 'b'))) v (x) ORDER BY 1
SELECT coalesce(g, '(1,2,)')::text FROM guarded g WHERE a = 1
SELECT min('0'::float8), min('-0'::float8)
SELECT (SELECT g.a FROM guarded h GROUP BY ROLLUP (g.a) ORDER BY 1 DESC LIMIT 1) FROM guarded g ORDER BY 1
SELECT coalesce(g.a, h.a) FROM guarded g FULL JOIN guarded h USING (a) GROUP BY a ORDER BY 1
UPDATE guarded SET list[1:1] = NULL WHERE a = 1 RETURNING list
WITH RECURSIVE r (n) AS (SELECT 1 UNION ALL (WITH RECURSIVE q (m) AS (SELECT n FROM r UNION ALL SELECT m + 1 FROM q WHERE m < 2) SELECT m + 2 FROM q WHERE m < 5)) SELECT * FROM r ORDER BY 1
PREPARE bounded AS SELECT $1 BETWEEN a AND b::int8 FROM guarded WHERE a = 1
