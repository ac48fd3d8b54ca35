-- A STABLE function that a trigger calls sees the rows that the statement has changed so far.
CREATE TABLE a (id int PRIMARY KEY, v bigint);
CREATE OR REPLACE FUNCTION count_rows() RETURNS bigint STABLE LANGUAGE plpgsql AS $$ BEGIN RETURN (SELECT count(*) FROM a); END $$;
CREATE OR REPLACE FUNCTION number_row() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN NEW.v := count_rows(); RETURN NEW; END $$;
CREATE TRIGGER number_row BEFORE INSERT ON a FOR EACH ROW EXECUTE FUNCTION number_row();
1: INSERT INTO a VALUES (1), (2), (3) RETURNING *;
