-- Each change keeps its snapshot, so it ignores the row that begins to match while it waits.
CREATE TABLE a (id int PRIMARY KEY, v int);
CREATE TABLE b (id int PRIMARY KEY, v int);
INSERT INTO a VALUES (1, 1), (2, 2), (3, 3);
INSERT INTO b VALUES (1, 10);
2: SET atoll.small_plans = off;
1: BEGIN;
1: UPDATE a SET v = 5 WHERE id = 1;
1: INSERT INTO b VALUES (2, 20);
2: UPDATE a SET v = a.v + b.v FROM b WHERE b.id = a.id RETURNING a.id, a.v;  -- waits
1: COMMIT;
1: BEGIN;
1: UPDATE a SET v = 6 WHERE id = 2;
1: INSERT INTO b VALUES (3, 30);
2: MERGE INTO a USING b ON b.id = a.id WHEN MATCHED THEN UPDATE SET v = a.v + b.v;  -- waits
1: COMMIT;
