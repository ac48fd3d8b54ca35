-- The first query of a transaction takes its snapshot before it waits for a table.
CREATE TABLE a (id int PRIMARY KEY, v int);
INSERT INTO a VALUES (1, 1);
1: BEGIN;
1: LOCK TABLE a;
1: UPDATE a SET v = 2;
2: BEGIN ISOLATION LEVEL REPEATABLE READ;
2: SELECT * FROM a;  -- waits
1: COMMIT;
2: COMMIT;
