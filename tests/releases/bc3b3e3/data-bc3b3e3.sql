-- Checks of everything that release 0175601 could store.
SELECT table_name, name, bounds, sites FROM atoll.fragments ORDER BY table_name, name;
SELECT id, b, s, i, l, r, d, nd, t, v, c, y, da, ti, ts, tz, u, j, jb, ai, at FROM every_type ORDER BY id;
SELECT id, n::float8, an[1]::float8, ajb FROM every_type ORDER BY id;
SELECT id FROM every_type WHERE t = '' OR u = 'a0eebc99-9c0b-4ef8-bb6d-6bb9bd380a11' ORDER BY id;
SELECT id FROM every_type WHERE n > 0 OR n < 0 ORDER BY n;
SELECT region, count(*), min(name), max(name) FROM users GROUP BY region ORDER BY region;
SELECT u.region, count(*), sum(r.n) FROM users u JOIN reads r USING (uid) GROUP BY u.region ORDER BY 1;
SELECT count(*), min(day), max(day) FROM visits WHERE day >= '2024-01-01';
SELECT count(*), sum(balance) FROM accounts; SELECT balance FROM accounts WHERE id = 77;
SELECT count(*), sum(v) FROM copies; SELECT * FROM changed ORDER BY id;
SELECT * FROM busy ORDER BY 1; SELECT * FROM over_view ORDER BY 1; SELECT nextval('counter') > 100;
SELECT grantee, table_name, privilege_type FROM information_schema.role_table_grants WHERE grantee IN ('staff', 'reader') ORDER BY 1, 2, 3;
BEGIN; INSERT INTO reads VALUES (999999, 'u1'); UPDATE accounts SET balance = balance + 1 WHERE id = 1 RETURNING balance; DELETE FROM users WHERE uid = 'u5'; SELECT count(*) FROM reads; ROLLBACK;
INSERT INTO reads VALUES (999999, 'nobody');
INSERT INTO users VALUES ('u1', 'again', 'Beijing');
VERIFY;
-- Checks of what is new in this release. Numbers are compared by value, not by their scale.
SELECT id, iv, ip, n::float8, jb, made < now() FROM more_types ORDER BY id;
SELECT id FROM more_types WHERE n = 1.5; SELECT id FROM more_types WHERE jb = '[1, "x"]';
BEGIN; INSERT INTO child VALUES (2, 9); COMMIT;
SELECT count(*), sum(balance)::float8, min(doc ->> 'k') FROM grouped;
SELECT count(*), sum(n), sum(price)::float8, max(cardinality(tags)) FROM carts; SELECT n, tags FROM carts WHERE user_id = 'u1' AND item = 'i21';
SELECT * FROM documents;
SELECT k, count(*) FROM hot GROUP BY k ORDER BY k; SELECT count(*) FROM hot WHERE k = 'k1';
SELECT count(*) FROM by_number WHERE n = 7; SELECT count(*) FROM by_number WHERE n = 7.50; INSERT INTO by_number VALUES (7.000, NULL);
SELECT author, text FROM notes; SELECT name, waiting, rejected FROM atoll.consumers; SELECT count(*) FROM events;
SELECT * FROM totals ORDER BY 1; SELECT count(*) FROM atoll.endpoints;
VERIFY;
