-- A foreign key locks the referenced row, and not only its value in a unique index.
CREATE TABLE a (id int PRIMARY KEY, u int UNIQUE);
CREATE TABLE b (id int PRIMARY KEY, p int REFERENCES a (u));
INSERT INTO a VALUES (1, 1);
1: BEGIN;
1: SELECT * FROM a FOR UPDATE;
2: BEGIN ISOLATION LEVEL SERIALIZABLE;
2: INSERT INTO b VALUES (1, 1);  -- waits
1: COMMIT;
2: COMMIT;
