-- Contents that the copy of a database could get wrong, in addition to those of every_object.sql.
ALTER TYPE app.mood RENAME VALUE 'ok' TO 'fine';
CREATE FUNCTION runner(int) RETURNS text LANGUAGE plpgsql IMMUTABLE SECURITY DEFINER
  AS 'BEGIN RETURN current_user; END';
ALTER FUNCTION runner OWNER TO reader;
CREATE TABLE hens (id int PRIMARY KEY, dropped int, egg int, who text GENERATED ALWAYS AS (runner(id)) STORED);
ALTER TABLE hens DROP dropped;
CREATE TABLE eggs (id int PRIMARY KEY, hen int);
INSERT INTO hens VALUES (1, 2);
INSERT INTO eggs VALUES (2, 1), (4, 404);
ALTER TABLE hens ADD FOREIGN KEY (egg) REFERENCES eggs;
ALTER TABLE eggs ADD FOREIGN KEY (hen) REFERENCES hens NOT VALID;
ALTER TABLE eggs ADD CHECK (id > 5) NOT VALID;
ALTER TABLE pt1 ADD CHECK (id > 5) NOT VALID;
CREATE MATERIALIZED VIEW stale AS SELECT count(*) FROM hens;
CREATE MATERIALIZED VIEW unfilled AS SELECT 1 WITH NO DATA;
INSERT INTO hens VALUES (3, NULL);
CREATE OR REPLACE FUNCTION runner(int) RETURNS text LANGUAGE plpgsql IMMUTABLE AS $$BEGIN RETURN 'replaced'; END$$;
SELECT setval('app.s', 41), lo_from_bytea(7, 'abc');

CREATE TABLE named (id int PRIMARY KEY, relation regclass, relations regclass[], ty regtype, routine regprocedure,
  space regnamespace);
CREATE INDEX ON named ((relation::oid::bigint + 1));
CREATE INDEX ON named USING gin (relations);
CREATE INDEX ON named (app.twice(id), relation);
INSERT INTO named VALUES
  (1, 'hens', '{v,NULL,pt1,app.s,pair}', 'app.mood[]', 'plus(int, int)', 'app'),
  (2, 'pt1_pkey', '{{own},{hens_pkey}}', 'fmultirange', 'abs(int)', 'public'),
  (3, 'pg_class', NULL, 'int[]', NULL, 'pg_catalog');
ALTER TABLE named ADD added regclass DEFAULT 'eggs';
CREATE TABLE keyed (relation regclass PRIMARY KEY, id int UNIQUE);
INSERT INTO keyed VALUES ('hens', 1), ('eggs', 2), ('u', 3), ('pt', 4), ('v', 5), ('app.s', 6);
DO $$BEGIN EXECUTE format('CREATE VIEW numbered AS SELECT %L::regclass AS relation', 'hens'::regclass::oid); END$$;

CREATE UNLOGGED TABLE typed OF pair;
CREATE STATISTICS related ON id, egg FROM hens;
CREATE TEXT SEARCH DICTIONARY app.lowered (TEMPLATE = simple, STOPWORDS = english);
CREATE TEXT SEARCH CONFIGURATION app.words (COPY = simple);
ALTER TEXT SEARCH CONFIGURATION app.words ALTER MAPPING FOR asciiword WITH app.lowered;
CREATE PUBLICATION nest FOR TABLE eggs WHERE (id > 1);
COMMENT ON PUBLICATION nest IS 'P';
CREATE FUNCTION ignore_ddl() RETURNS event_trigger LANGUAGE plpgsql AS 'BEGIN END';
CREATE EVENT TRIGGER watcher ON ddl_command_end EXECUTE FUNCTION ignore_ddl();
