-- A trigger on a column fires for each update of a MERGE that assigns the column in any action.
CREATE TABLE log (entry text);
CREATE TABLE a (id int PRIMARY KEY, v int, w int);
CREATE OR REPLACE FUNCTION log_timing() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN INSERT INTO log VALUES (TG_WHEN); RETURN NEW; END $$;
CREATE TRIGGER early BEFORE UPDATE OF v ON a FOR EACH ROW EXECUTE FUNCTION log_timing();
CREATE TRIGGER late AFTER UPDATE OF v ON a FOR EACH ROW EXECUTE FUNCTION log_timing();
INSERT INTO a VALUES (1, 1, 1);
1: MERGE INTO a USING (VALUES (1)) s (id) ON a.id = s.id WHEN MATCHED AND v = 1 THEN UPDATE SET w = 2 WHEN MATCHED THEN UPDATE SET v = 0;
