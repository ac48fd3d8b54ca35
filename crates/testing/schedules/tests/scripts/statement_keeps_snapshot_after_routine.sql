-- A statement keeps its snapshot while its routines and triggers wait for a commit, which they themselves see.
CREATE TABLE a (id int PRIMARY KEY, v int);
CREATE TABLE b (id int PRIMARY KEY, v int);
CREATE TABLE c (id int PRIMARY KEY, v int);
CREATE OR REPLACE FUNCTION increment(key int) RETURNS int LANGUAGE plpgsql AS $$ BEGIN UPDATE a SET v = v + 1 WHERE id = key; RETURN (SELECT v FROM b WHERE id = key); END $$;
CREATE OR REPLACE FUNCTION stable_sum() RETURNS bigint STABLE LANGUAGE plpgsql AS $$ BEGIN RETURN (SELECT sum(v) FROM b); END $$;
CREATE OR REPLACE FUNCTION increment_for_row() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN PERFORM increment(NEW.id); RETURN NEW; END $$;
CREATE TRIGGER increment_for_row BEFORE UPDATE ON c FOR EACH ROW EXECUTE FUNCTION increment_for_row();
INSERT INTO a VALUES (1, 0), (2, 0);
INSERT INTO b VALUES (1, 1), (2, 2);
INSERT INTO c VALUES (1, 0), (2, 0);
1: BEGIN;
1: UPDATE a SET v = v + 1;
1: UPDATE b SET v = v + 10;
2: SELECT id, increment(id), stable_sum() FROM c ORDER BY id;  -- waits
1: COMMIT;
1: BEGIN;
1: UPDATE a SET v = v + 1;
1: UPDATE b SET v = v + 10;
2: SELECT id, increment(id), (SELECT v FROM b WHERE b.id = c.id) FROM c ORDER BY id;  -- waits
1: COMMIT;
1: BEGIN;
1: UPDATE a SET v = v + 1;
1: UPDATE b SET v = v + 10;
2: SELECT increment(1) UNION ALL SELECT v FROM b;  -- waits
1: COMMIT;
1: BEGIN;
1: UPDATE a SET v = v + 1;
1: UPDATE b SET v = v + 10;
2: UPDATE c SET v = (SELECT v FROM b WHERE b.id = c.id) RETURNING id, v, stable_sum();  -- waits
1: COMMIT;
2: BEGIN;
2: UPDATE b SET v = 0 WHERE id = 1;
1: BEGIN;
1: UPDATE a SET v = v + 1;
1: UPDATE b SET v = v + 10 WHERE id = 2;
2: SELECT id, increment(id), stable_sum() FROM c ORDER BY id;  -- waits
1: COMMIT;
2: SELECT stable_sum();
2: COMMIT;
