-- Routines and triggers see the commit that their statement has waited for, which does not see it in its own reads.
CREATE TABLE a (id int PRIMARY KEY, v int, children bigint);
CREATE TABLE b (id int PRIMARY KEY, v int);
CREATE TABLE c (id int PRIMARY KEY);
CREATE OR REPLACE FUNCTION count_children() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN NEW.children := (SELECT count(*) FROM c); RETURN NEW; END $$;
CREATE OR REPLACE FUNCTION volatile_count(key int) RETURNS bigint LANGUAGE plpgsql AS $$ BEGIN RETURN (SELECT count(*) FROM c); END $$;
CREATE OR REPLACE FUNCTION stable_count() RETURNS bigint STABLE LANGUAGE plpgsql AS $$ BEGIN RETURN (SELECT count(*) FROM c); END $$;
CREATE OR REPLACE FUNCTION lock_and_count() RETURNS bigint LANGUAGE plpgsql AS $$ BEGIN PERFORM FROM a WHERE id = 1 FOR UPDATE; RETURN stable_count(); END $$;
CREATE TRIGGER count_children BEFORE UPDATE ON a FOR EACH ROW EXECUTE FUNCTION count_children();
INSERT INTO a VALUES (1, 1, 0), (2, 2, 0);
INSERT INTO b VALUES (1, 1), (2, 2);
1: BEGIN;
1: SELECT id FROM a ORDER BY id FOR UPDATE;
1: INSERT INTO c VALUES (1);
1: UPDATE b SET v = v + 10;
2: UPDATE a SET v = (SELECT b.v FROM b WHERE b.id = a.id) RETURNING a.*;  -- waits
1: COMMIT;
1: BEGIN;
1: UPDATE a SET v = v + 1;
1: INSERT INTO c VALUES (2);
1: UPDATE b SET v = v + 10;
2: UPDATE a SET v = v + (SELECT b.v FROM b WHERE b.id = a.id) RETURNING a.*;  -- waits
1: COMMIT;
1: BEGIN;
1: SELECT id FROM a ORDER BY id FOR UPDATE;
1: INSERT INTO c VALUES (3);
2: INSERT INTO a SELECT id, b.v, 0 FROM b JOIN c USING (id) ON CONFLICT (id) DO UPDATE SET v = excluded.v RETURNING *;  -- waits
1: COMMIT;
1: BEGIN;
1: SELECT id FROM a ORDER BY id FOR UPDATE;
1: INSERT INTO c VALUES (4);
2: WITH locked AS (SELECT id FROM a ORDER BY id FOR UPDATE) SELECT id, volatile_count(id), stable_count() FROM locked;  -- waits
1: COMMIT;
1: BEGIN;
1: SELECT id FROM a ORDER BY id FOR UPDATE;
1: INSERT INTO c VALUES (5);
2: SELECT lock_and_count();  -- waits
1: COMMIT;
