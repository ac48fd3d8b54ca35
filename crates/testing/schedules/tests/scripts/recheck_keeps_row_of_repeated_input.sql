-- An input that runs again for each row keeps its old row in a recheck, unless the statement makes it read a locked one.
CREATE TABLE a (id int NOT NULL UNIQUE, p int, v int);
INSERT INTO a VALUES (1, 1, 1);
2: SET enable_hashjoin = off;
1: BEGIN;
1: UPDATE a SET v = v + 4;
2: UPDATE a t SET v = t.v + s.v FROM (SELECT p, max(v) v FROM a GROUP BY p) s WHERE s.p = t.id AND t.id = 1 RETURNING t.v;  -- waits
1: COMMIT;
1: BEGIN;
1: UPDATE a SET v = v + 4;
2: SELECT t.v, s.v FROM a t JOIN (SELECT p, max(v) v FROM a GROUP BY p) s ON s.p = t.id WHERE t.id = 1 FOR UPDATE OF t;  -- waits
1: COMMIT;
1: BEGIN;
1: UPDATE a SET v = v + 4;
2: UPDATE a t SET v = t.v + n FROM a s, unnest(ARRAY[s.v]) n WHERE s.id = t.id RETURNING t.v;  -- waits
1: COMMIT;
