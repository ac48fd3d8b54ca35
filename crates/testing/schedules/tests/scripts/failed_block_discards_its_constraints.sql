-- A constraint of a failed block no longer applies, although the client has not sent ROLLBACK yet.
CREATE TABLE a (id int PRIMARY KEY, v int);
INSERT INTO a VALUES (1, 4);
1: SET atoll.online_ddl_threshold = 0;
1: BEGIN;
1: ALTER TABLE a ADD CHECK (v < 4);
2: UPDATE a SET v = 5;
1: ROLLBACK;
1: BEGIN;
1: SAVEPOINT point;
1: ALTER TABLE a ADD CHECK (v < 4);
2: UPDATE a SET v = 6;
1: ROLLBACK;
1: BEGIN;
1: ALTER TABLE a ADD CHECK (v < 7);
1: SELECT 1 / (v - v) FROM a;
2: UPDATE a SET v = 7;
1: ROLLBACK;
