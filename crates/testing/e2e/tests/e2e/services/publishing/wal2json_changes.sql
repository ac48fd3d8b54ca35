-- Each line is one transaction.
INSERT INTO types VALUES (1, true, -2, 1e20, 0.1, 3.5, E'"é\\\n\x01', 'a', 'x', '101', '\x00ff', '2020-02-29', '2020-02-29 12:00:00.5+01', '1 day 2 s', '6ba7b810-9dad-11d1-80b4-00c04fd430c8', '{"b": [1], "a": null}', '{1,NULL}', 9, 'glad', '{sad}', 7, 8, false, (1, 'x y'))
INSERT INTO types (id, flag, r, f, bytes) VALUES (2, false, '-Infinity', 'NaN', ''); UPDATE types SET small = 5 WHERE id = 1
UPDATE types SET id = 3 WHERE id = 2
DELETE FROM types WHERE id = 3
INSERT INTO "Other"."a, b.*" VALUES (1, NULL), (2, 'b'), (NULL, NULL)
UPDATE "Other"."a, b.*" SET b = 'a' WHERE a = 1
DELETE FROM "Other"."a, b.*" WHERE a IS NULL
INSERT INTO coded VALUES (1, 'a')
UPDATE coded SET id = 2
UPDATE coded SET code = 'b'
ALTER TABLE coded ADD extra int DEFAULT 4
DELETE FROM coded
INSERT INTO parts VALUES ('one', 1, 1); INSERT INTO parts VALUES ('eleven', 11, 1)
UPDATE parts SET id = 12 WHERE id = 1
UPDATE parts SET name = 'odd' WHERE id = 11
INSERT INTO log VALUES ('logged'); UPDATE log SET line = 'changed'; DELETE FROM log; SELECT pg_logical_emit_message(true, 'in', '"side"')
SELECT pg_logical_emit_message(true, 'zero', '\x610062'::bytea)
SELECT pg_logical_emit_message(false, 'out', 'side')
TRUNCATE low
TRUNCATE parts
TRUNCATE types, "Other"."a, b.*"
