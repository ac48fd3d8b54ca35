-- With a trigger, the statement locks each table's rows in turn. It keeps its snapshot although both have changed.
CREATE TABLE a (id int PRIMARY KEY, v int);
CREATE TABLE b (id int PRIMARY KEY, v int);
CREATE TABLE log (entry text);
CREATE OR REPLACE FUNCTION log_timing() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN INSERT INTO log VALUES (TG_WHEN); RETURN NEW; END $$;
CREATE TRIGGER late AFTER UPDATE ON b FOR EACH ROW EXECUTE FUNCTION log_timing();
INSERT INTO a VALUES (1, 1);
INSERT INTO b VALUES (1, 1);
1: BEGIN;
1: UPDATE a SET v = 2;
1: UPDATE b SET v = 2;
1: INSERT INTO b VALUES (2, 2);
2: WITH x AS (UPDATE a SET v = v + 1 RETURNING v) UPDATE b SET v = b.v + x.v FROM x;  -- waits
1: COMMIT;
