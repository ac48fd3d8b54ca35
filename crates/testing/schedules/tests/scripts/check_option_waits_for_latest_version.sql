-- Only a row that is computed from the old version violates the check option.
CREATE TABLE a (id int PRIMARY KEY, v int);
CREATE VIEW views.a AS SELECT * FROM a WHERE v < 4 WITH CHECK OPTION;
INSERT INTO a VALUES (1, 3);
1: BEGIN;
1: UPDATE a SET v = 0;
2: UPDATE views.a SET v = v + 1 WHERE id = 1 RETURNING v;  -- waits
1: COMMIT;
