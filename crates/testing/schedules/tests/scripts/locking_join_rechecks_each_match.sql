-- The changed row no longer joins its first match, but still joins the second.
CREATE TABLE a (id int PRIMARY KEY, v int);
CREATE TABLE b (id int PRIMARY KEY, v int);
INSERT INTO a VALUES (1, 1);
INSERT INTO b VALUES (1, 1), (2, 2);
2: -- uses parameters
1: BEGIN;
1: UPDATE a SET v = 2;
2: SELECT a.v, b.id FROM a JOIN b ON b.v >= a.v WHERE a.id = 1 FOR UPDATE OF a;  -- waits
1: COMMIT;
