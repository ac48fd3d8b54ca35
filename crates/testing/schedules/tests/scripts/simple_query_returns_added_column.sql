-- The result columns of a simple query are those that its table has after the wait for DDL.
CREATE TABLE a (id int PRIMARY KEY, v int);
INSERT INTO a VALUES (1, 1);
1: BEGIN;
1: ALTER TABLE a ADD COLUMN w int DEFAULT 7;
2: UPDATE a SET v = v + 1 WHERE id = 1 RETURNING *;  -- waits
1: COMMIT;
