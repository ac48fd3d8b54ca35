-- Each line is one transaction.
INSERT INTO types VALUES (1, true, -2, 0.1, 3.5, 'it''s', 'a', '101', '\x00ff', '2020-02-29', '2020-02-29 12:00:00.5+01', '1 day 2 s', '6ba7b810-9dad-11d1-80b4-00c04fd430c8', '{"b": [1], "a": null}', '{1,NULL}', '[1,5]', 'glad', NULL, 7, (1, 'x y'))
INSERT INTO types (id) VALUES (2); UPDATE types SET small = 5 WHERE id = 1
UPDATE types SET id = 3 WHERE id = 2
DELETE FROM types WHERE id = 3
INSERT INTO "Other"."Keyless" VALUES (1, NULL), (2, 'b')
UPDATE "Other"."Keyless" SET b = 'a' WHERE a = 1
DELETE FROM "Other"."Keyless" WHERE a = 2
INSERT INTO coded VALUES (1, 'a', 'first')
UPDATE coded SET id = 2
UPDATE coded SET code = 'b'
BEGIN; SAVEPOINT s; DELETE FROM coded; ROLLBACK TO s; INSERT INTO coded VALUES (5, 'e', NULL); COMMIT
ALTER TABLE coded ADD extra int DEFAULT 4
DELETE FROM coded WHERE id = 2
INSERT INTO parts VALUES (1, 'one', 's'), (4, 'four', 's'), (11, 'eleven', 's')
UPDATE parts SET id = 2 WHERE id = 4
UPDATE parts SET id = 6 WHERE id = 1
UPDATE parts SET id = 12 WHERE id = 2
UPDATE parts SET name = 'odd' WHERE id = 11
DELETE FROM high WHERE id = 11
INSERT INTO log VALUES ('logged'); SELECT pg_logical_emit_message(true, 'in', 'side')
SELECT pg_logical_emit_message(false, 'out', 'side'::bytea)
ALTER PUBLICATION listed DROP TABLE coded
INSERT INTO coded VALUES (6, 'f', NULL)
TRUNCATE low
TRUNCATE low; INSERT INTO parts VALUES (1, 'again', 's')
TRUNCATE low, high, coded
TRUNCATE parts
TRUNCATE types, "Other"."Keyless" RESTART IDENTITY CASCADE
CREATE TABLE guest (LIKE parts INCLUDING ALL)
ALTER TABLE parts ATTACH PARTITION guest FOR VALUES FROM (100) TO (200); INSERT INTO parts VALUES (101, 'guest', 's'); ALTER TABLE parts DETACH PARTITION guest
ALTER PUBLICATION listed ADD TABLE guest; INSERT INTO guest VALUES (103, 'listed', 's'); ALTER PUBLICATION listed DROP TABLE guest
ALTER TABLE guest REPLICA IDENTITY FULL; DELETE FROM guest WHERE id = 101; ALTER TABLE guest REPLICA IDENTITY DEFAULT; DELETE FROM guest
TRUNCATE guest; ALTER TABLE guest RENAME TO visitor
CREATE SCHEMA early; CREATE TABLE early.t (a int); INSERT INTO early.t VALUES (1); ALTER SCHEMA early RENAME TO late; DROP TABLE late.t
DROP TABLE low, high
TRUNCATE parts
