-- All three nodes were killed right after the last commit. Their logs have its votes, and their stores an undo log.
ALTER CLUSTER SET snapshot_retention = '1h';
CREATE TABLE accounts (id int PRIMARY KEY, email text UNIQUE, balance int NOT NULL);
CREATE INDEX ON accounts (balance);
INSERT INTO accounts SELECT g, 'user' || g, 100 FROM generate_series(1, 200) g;
ALTER TABLE accounts SET (fragments = 12);
CREATE TABLE documents (id int PRIMARY KEY, body text);
DELETE FROM accounts WHERE id > 190;
-- This transaction writes to all groups, and has more than one piece in the group of its documents.
BEGIN;
UPDATE accounts SET balance = balance + CASE WHEN id % 2 = 0 THEN 5 ELSE -5 END WHERE id <= 40;
DELETE FROM accounts WHERE id > 180;
INSERT INTO documents SELECT g, repeat(chr(96 + g), 100000) FROM generate_series(1, 14) g;
COMMIT;
