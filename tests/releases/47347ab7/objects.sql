\set VERBOSITY sqlstate
SELECT * FROM app.items ORDER BY state;
-- The stored terms and keys must equal those that the current version computes.
SELECT id FROM app.items WHERE tags @> '{"depth": 1}';
SELECT id FROM app.items WHERE words @@ to_tsquery('english', 'tide');
SELECT id FROM app.items WHERE body LIKE '%oral%';
INSERT INTO app.items (id, span, email) VALUES (3, '1s', 'ANN@example.com');
INSERT INTO app.items (id, span, title) VALUES (3, '1s', 'RECIF');
INSERT INTO app.items (id, span, owner, state) VALUES (3, '1s', 'ANN', 'new');
INSERT INTO app.items (id, span, slot) VALUES (3, '1s', '[4,5)');
INSERT INTO app.items (id, span, price) VALUES (3, '1s', 0);
INSERT INTO app.items (id, span) VALUES (3, '24 hours');
INSERT INTO app.items (id) VALUES (3);
INSERT INTO app.items (id, span) VALUES (3, '1s');
SELECT id FROM app.log ORDER BY id;
SET ROLE ann;
SELECT id FROM app.items;
SELECT price FROM app.items;
