-- A trigger sees what the previous holder of its row's lock has committed, also if the statement has other inputs.
CREATE TABLE a (id int PRIMARY KEY, v int, children bigint);
CREATE TABLE b (id int PRIMARY KEY);
CREATE TABLE c (id int PRIMARY KEY);
CREATE OR REPLACE FUNCTION count_children() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN NEW.children := (SELECT count(*) FROM c); RETURN NEW; END $$;
CREATE TRIGGER count_children BEFORE UPDATE ON a FOR EACH ROW EXECUTE FUNCTION count_children();
INSERT INTO a VALUES (1, 1, 0), (2, 2, 0);
INSERT INTO b VALUES (1), (2);
1: BEGIN;
1: UPDATE a SET v = v + 1;
1: INSERT INTO c VALUES (1);
2: UPDATE a SET v = v + 1 FROM b WHERE b.id = a.id RETURNING a.*;  -- waits
1: COMMIT;
1: BEGIN;
1: SELECT id FROM a ORDER BY id FOR UPDATE;
1: INSERT INTO c VALUES (2);
2: UPDATE a SET v = v + 1 WHERE id IN (SELECT id FROM b) RETURNING a.*;  -- waits
1: COMMIT;
1: BEGIN;
1: UPDATE a SET v = v + 1;
1: INSERT INTO c VALUES (3);
2: UPDATE a SET v = v + (SELECT b.id FROM b WHERE b.id = a.id) RETURNING a.*;  -- waits
1: COMMIT;
2: CREATE TRIGGER count_for_insert BEFORE INSERT ON a FOR EACH ROW EXECUTE FUNCTION count_children();
1: BEGIN;
1: UPDATE a SET v = 0 WHERE id = 1;
1: INSERT INTO c VALUES (4);
2: MERGE INTO a USING b ON a.v = b.id + 5 WHEN MATCHED THEN DELETE WHEN NOT MATCHED THEN INSERT VALUES (b.id + 10, 0, 0);  -- waits
1: COMMIT;
