-- The changed row no longer joins its match. It would join the other row of VALUES, which a recheck does not read.
CREATE TABLE a (id int PRIMARY KEY, v int);
INSERT INTO a VALUES (1, 1);
1: BEGIN;
1: UPDATE a SET v = 2;
2: DELETE FROM a USING (VALUES (1), (2)) s (v) WHERE s.v <> a.v;  -- waits
1: COMMIT;
1: BEGIN;
1: UPDATE a SET v = 1;
2: UPDATE a SET v = s.v + 10 FROM unnest(ARRAY[1, 2]) s (v) WHERE s.v = a.v;  -- waits
1: COMMIT;
