-- A query with a locking clause locks its table before it reads, even if it would find no row.
CREATE TABLE a (id int PRIMARY KEY, v int, w int);
INSERT INTO a VALUES (1, 1, 1);
1: BEGIN;
1: LOCK TABLE a IN EXCLUSIVE MODE;
1: INSERT INTO a VALUES (2, 2, 2);
2: SELECT * FROM a WHERE id = 2 FOR UPDATE;  -- waits
1: COMMIT;
1: BEGIN;
1: ALTER TABLE a DROP COLUMN w;
2: SELECT * FROM a FOR UPDATE;  -- waits
1: COMMIT;
1: BEGIN;
1: LOCK TABLE a IN EXCLUSIVE MODE;
1: INSERT INTO a VALUES (3, 3);
2: DO $$ BEGIN PERFORM FROM a WHERE id = 3 FOR UPDATE; ASSERT FOUND; END $$;  -- waits
1: COMMIT;
