-- Checks of the cluster, through any of its nodes. VERIFY compares the followers with their leaders.
SELECT table_name, count(*) FROM atoll.fragments WHERE table_name NOT LIKE 'atoll.%' GROUP BY 1 ORDER BY 1;
SELECT count(*), sum(balance) FROM accounts;
SELECT count(*), sum(id) FROM accounts WHERE balance = 105;
SELECT id FROM accounts WHERE email IN ('user77', 'user185');
SELECT count(*), sum(length(body)) FROM documents WHERE body = repeat(chr(96 + id), 100000);
INSERT INTO accounts VALUES (201, 'user1', 0);
INSERT INTO accounts VALUES (201, 'user185', 0) RETURNING id;
VERIFY;
