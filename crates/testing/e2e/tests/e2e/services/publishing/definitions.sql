-- Each line is one query, which must have the same rows or the same SQLSTATE on PostgreSQL and on Atoll.
CREATE SCHEMA sales; CREATE TABLE sales.orders (id int PRIMARY KEY); CREATE TYPE mood AS ENUM ('sad')
CREATE TABLE t (id int PRIMARY KEY, gone int, code text NOT NULL, note text, m mood); ALTER TABLE t DROP gone
CREATE UNIQUE INDEX by_code ON t (code); CREATE UNIQUE INDEX by_note ON t (note); CREATE INDEX plain ON t (id, code)
CREATE TABLE keyless (a int); CREATE UNLOGGED TABLE fast (id int); CREATE VIEW v AS SELECT 1; CREATE SEQUENCE s
CREATE TABLE parts (id int PRIMARY KEY, n int) PARTITION BY RANGE (id)
CREATE TABLE low PARTITION OF parts FOR VALUES FROM (0) TO (10); CREATE TABLE high PARTITION OF parts DEFAULT
INSERT INTO t VALUES (1, 'a'); INSERT INTO keyless VALUES (1); INSERT INTO parts VALUES (1, 1), (11, 1)
CREATE VIEW published AS SELECT pubname, schemaname, tablename, attnames, rowfilter FROM pg_publication_tables ORDER BY 1, 2, 3

-- Rejected definitions
CREATE PUBLICATION p FOR TABLE missing
CREATE PUBLICATION p FOR TABLE v
CREATE PUBLICATION p FOR TABLE s
CREATE PUBLICATION p FOR TABLE fast
CREATE PUBLICATION p FOR TABLE t (missing)
CREATE PUBLICATION p FOR TABLE t (id, id)
CREATE PUBLICATION p FOR TABLE t (id), t (code)
CREATE PUBLICATION p FOR TABLE t WHERE (id)
CREATE PUBLICATION p FOR TABLE t WHERE (id < random())
CREATE PUBLICATION p FOR TABLE t WHERE (id IN (SELECT 1))
CREATE PUBLICATION p FOR TABLE t WHERE (m = 'sad')
CREATE PUBLICATION p FOR TABLE t WHERE (count(*) > 0)
CREATE PUBLICATION p FOR TABLE parts WHERE (id > 0)
CREATE PUBLICATION p FOR TABLE t (id), TABLES IN SCHEMA sales
CREATE PUBLICATION p FOR TABLES IN SCHEMA missing
CREATE PUBLICATION p FOR TABLES IN SCHEMA pg_catalog
CREATE PUBLICATION p WITH (publish = 'merge')
CREATE PUBLICATION p WITH (unknown)
ALTER PUBLICATION p ADD TABLE t
DROP PUBLICATION p
DROP PUBLICATION IF EXISTS p

-- Members
CREATE PUBLICATION p FOR TABLE t (id, code) WHERE (id > 0 AND code <> 'x'), ONLY keyless WITH (publish = 'insert')
CREATE PUBLICATION p
CREATE PUBLICATION leaves FOR TABLE parts, TABLES IN SCHEMA sales
CREATE PUBLICATION root FOR TABLE parts WHERE (id < 5), low WITH (publish_via_partition_root)
SELECT * FROM published
ALTER PUBLICATION p ADD TABLE t
ALTER PUBLICATION p DROP TABLE parts
ALTER PUBLICATION leaves ADD TABLES IN SCHEMA sales
ALTER PUBLICATION root SET (publish_via_partition_root = false)
ALTER PUBLICATION leaves SET TABLE high, TABLES IN SCHEMA sales; ALTER PUBLICATION leaves RENAME TO some_leaves
CREATE TABLE sales.later (id int); ALTER TABLE t RENAME code TO label; ALTER TABLE high RENAME TO rest
SELECT * FROM published
SELECT pubname, puballtables, pubinsert, pubupdate, pubdelete, pubtruncate, pubviaroot FROM pg_publication ORDER BY 1
SELECT prrelid::regclass::text, pg_get_expr(prqual, prrelid), ARRAY(SELECT attname FROM pg_attribute WHERE attrelid = prrelid AND attnum = ANY (prattrs) ORDER BY attnum) FROM pg_publication_rel ORDER BY 1
SELECT pnnspid::regnamespace FROM pg_publication_namespace
SELECT relname, pg_relation_is_publishable(oid) FROM pg_class WHERE relname IN ('t', 'low', 'fast', 'v') ORDER BY 1
BEGIN; DROP PUBLICATION p, root; ROLLBACK; SELECT count(*) FROM pg_publication
COMMENT ON PUBLICATION p IS 'first'; SELECT obj_description(oid, 'pg_publication') FROM pg_publication WHERE pubname = 'p'

-- Dependencies
ALTER TABLE t DROP label
ALTER TABLE t ALTER label TYPE varchar
ALTER TABLE keyless SET UNLOGGED
BEGIN; ALTER TABLE t DROP label CASCADE; DROP TABLE rest; DROP SCHEMA sales CASCADE; SELECT * FROM published
ROLLBACK
BEGIN; ALTER TABLE parts DETACH PARTITION rest; SELECT * FROM published
ROLLBACK

-- Replica identities
UPDATE keyless SET a = 2
ALTER PUBLICATION p SET (publish = 'insert, update')
UPDATE keyless SET a = 3
ALTER TABLE keyless REPLICA IDENTITY FULL; UPDATE keyless SET a = 4
UPDATE t SET note = 'n'
INSERT INTO t VALUES (1, 'b') ON CONFLICT (id) DO UPDATE SET note = 'n'
ALTER PUBLICATION p SET TABLE t (id, label) WHERE (label <> 'x'), keyless
ALTER TABLE t REPLICA IDENTITY USING INDEX by_note
ALTER TABLE t REPLICA IDENTITY USING INDEX plain
ALTER TABLE t REPLICA IDENTITY USING INDEX missing
ALTER TABLE t REPLICA IDENTITY USING INDEX by_code; UPDATE t SET note = 'n'
ALTER TABLE t ALTER label DROP NOT NULL
ALTER TABLE low REPLICA IDENTITY NOTHING
DELETE FROM parts WHERE id = 1
DELETE FROM parts WHERE id = 11
SELECT relname, relreplident, indrelid::regclass, indisprimary FROM pg_class c LEFT JOIN pg_index ON indexrelid = pg_get_replica_identity_index(c.oid) WHERE relname IN ('t', 'keyless', 'low', 'rest') ORDER BY 1
SELECT indexrelid::regclass FROM pg_index WHERE indisreplident
BEGIN; ALTER PUBLICATION p SET TABLE t; DROP INDEX by_code; CREATE UNIQUE INDEX by_code ON t (note); UPDATE t SET note = NULL
ROLLBACK
BEGIN; ALTER TABLE parts ALTER n SET NOT NULL; CREATE UNIQUE INDEX by_n ON low (n); ALTER TABLE low REPLICA IDENTITY USING INDEX by_n; ALTER TABLE parts ALTER n DROP NOT NULL
ROLLBACK

-- A published partition that has no partitions yet
BEGIN; CREATE TABLE deep (a int) PARTITION BY LIST (a); CREATE TABLE hollow PARTITION OF deep FOR VALUES IN (1) PARTITION BY LIST (a); CREATE PUBLICATION hollow FOR TABLE hollow WITH (publish_via_partition_root); SELECT tablename FROM published WHERE pubname = 'hollow'
ROLLBACK

-- Privileges
CREATE ROLE ann; GRANT CREATE ON SCHEMA public TO ann; SET ROLE ann; CREATE TABLE own (id int PRIMARY KEY)
CREATE PUBLICATION mine FOR TABLE own
RESET ROLE; DO $$ BEGIN EXECUTE format('GRANT CREATE ON DATABASE %I TO ann', current_database()); END $$; SET ROLE ann
CREATE PUBLICATION mine FOR TABLE t
CREATE PUBLICATION mine FOR ALL TABLES
CREATE PUBLICATION mine FOR TABLES IN SCHEMA public
CREATE PUBLICATION mine FOR TABLE own
ALTER PUBLICATION p ADD TABLE own
DROP PUBLICATION p
RESET ROLE; CREATE PUBLICATION everything FOR ALL TABLES WITH (publish = 'truncate')
ALTER PUBLICATION everything ADD TABLE t
ALTER PUBLICATION everything OWNER TO ann
ALTER PUBLICATION p OWNER TO ann
SELECT pubname FROM pg_publication WHERE pubowner = 'ann'::regrole ORDER BY 1
DROP ROLE ann
SELECT * FROM published
