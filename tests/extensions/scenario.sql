-- Uses the extensions of files.txt. scenario.out is the output on PostgreSQL 18, from
--   psql -XqAta <scenario.sql >scenario.out 2>&1
\set SHOW_CONTEXT never
CREATE VIEW members AS
SELECT extname, pg_describe_object(classid, objid, 0) COLLATE "C" AS object
FROM pg_depend JOIN pg_extension e ON refobjid = e.oid AND refclassid = 'pg_extension'::regclass WHERE deptype = 'e';
CREATE VIEW installed AS
SELECT extname, extversion, extnamespace::regnamespace, extrelocatable, extconfig::regclass[], extcondition,
       obj_description(oid, 'pg_extension')
FROM pg_extension WHERE extname <> 'plpgsql' ORDER BY 1;

-- What is available
SELECT * FROM pg_available_extensions WHERE name IN ('queue', 'invalid') ORDER BY 1;
SELECT * FROM pg_available_extensions() WHERE name = 'base';
SELECT * FROM pg_available_extension_versions WHERE name IN ('queue', 'helpful', 'top') ORDER BY 1, 2;
SELECT * FROM pg_extension_update_paths('queue') ORDER BY 1, 2;
CREATE EXTENSION "../queue";
CREATE EXTENSION "queue--1.0";
CREATE EXTENSION queue VERSION '../1.0';
CREATE EXTENSION queue VERSION '7';
CREATE EXTENSION queue SCHEMA public;
CREATE EXTENSION base SCHEMA missing;
CREATE EXTENSION invalid;

-- Failures leave nothing behind
CREATE TABLE outsider (id int);
CREATE EXTENSION queue VERSION broken;
CREATE EXTENSION invalid VERSION 'commit';
CREATE EXTENSION invalid VERSION nested;
CREATE EXTENSION invalid VERSION 'foreign';
CREATE EXTENSION hen CASCADE;
SELECT pg_extension_config_dump('outsider', '');
BEGIN;
CREATE EXTENSION queue;
SELECT queue.size();
ROLLBACK;
SELECT to_regclass('half'), to_regnamespace('queue'), count(*) FROM installed;

-- Members
CREATE EXTENSION queue;
CREATE EXTENSION queue;
CREATE EXTENSION IF NOT EXISTS queue;
SHOW search_path;
SHOW client_min_messages;
TABLE installed;
\dx+ queue
SELECT objoid::regclass, objsubid, privtype FROM pg_init_privs WHERE privtype = 'e' ORDER BY objoid::regclass::text;
DROP TABLE queue.cache;
DROP TABLE queue.events_1;
DROP FUNCTION queue.old CASCADE;
DROP TYPE queue.state CASCADE;
DROP SCHEMA queue;
TRUNCATE queue.settings RESTART IDENTITY;
ALTER TABLE queue.cache RENAME TO renamed;
DROP TABLE queue.renamed;
ALTER TABLE queue.renamed RENAME TO cache;
ALTER TABLE queue.events DETACH PARTITION queue.events_1;
DROP TABLE queue.events_1;
SELECT extconfig FROM installed;
SELECT queue.add('jobs');
DROP TABLE queue.jobs;
ALTER EXTENSION queue ADD TABLE queue.jobs;
ALTER EXTENSION queue DROP TABLE queue.jobs;
ALTER EXTENSION queue DROP TABLE queue.jobs;
DROP TABLE queue.jobs;
ALTER EXTENSION queue ADD SCHEMA queue;
ALTER EXTENSION queue ADD INDEX queue.cache_pkey;
ALTER EXTENSION queue SET SCHEMA public;

-- Updates
ALTER EXTENSION queue UPDATE;
ALTER EXTENSION queue UPDATE TO broken;
ALTER EXTENSION queue UPDATE TO '1.2';
SELECT extversion, queue.size() FROM installed;
ALTER EXTENSION queue UPDATE TO '1.1';
ALTER EXTENSION queue UPDATE TO '1.0';
SELECT extversion, queue.size(), to_regproc('queue.old') FROM installed;

-- Requirements and schemas
CREATE SCHEMA "My schema";
CREATE SCHEMA other;
CREATE EXTENSION top;
CREATE EXTENSION top SCHEMA "My schema" CASCADE;
TABLE "My schema".top_path;
SELECT object FROM members WHERE extname IN ('base', 'top') ORDER BY 1;
ALTER EXTENSION base SET SCHEMA other;
INSERT INTO other.numbers (n) VALUES (1), (2);
SELECT other.total(n), 1 OPERATOR(other.@+) 2, (SELECT sum(twice) FROM other.doubles) FROM other.numbers;
ALTER FUNCTION other.twice SET SCHEMA public;
ALTER EXTENSION base SET SCHEMA "My schema";
ALTER FUNCTION twice SET SCHEMA other;
ALTER EXTENSION queue UPDATE TO '1.2';
SELECT queue.doubled();
ALTER EXTENSION base SET SCHEMA public;
SELECT extname, extversion, extnamespace FROM installed;

-- Drops
CREATE VIEW user_view AS SELECT queue.size();
DROP EXTENSION queue;
DROP EXTENSION queue CASCADE;
DROP EXTENSION base;
DROP SCHEMA top_private CASCADE;
DROP EXTENSION hstore CASCADE;
DROP SCHEMA other CASCADE;
SELECT to_regclass('queue.cache'), to_regnamespace('top_private'), to_regnamespace('queue'), count(*) FROM installed;
CREATE EXTENSION queue VERSION '1.2' CASCADE;
SELECT queue.doubled(), queue.size();
DROP EXTENSION base, queue;

-- Roles
CREATE ROLE installer;
GRANT CREATE ON SCHEMA public TO installer;
GRANT SELECT ON installed TO installer;
SET ROLE installer;
CREATE EXTENSION helpful;
CREATE EXTENSION invalid VERSION nested;
CREATE EXTENSION base;
SELECT extowner::regrole, relowner::regrole FROM pg_extension, pg_class WHERE extname = 'base' AND relname = 'numbers';
ALTER EXTENSION base ADD TABLE outsider;
RESET ROLE;
SELECT format('GRANT CREATE ON DATABASE %I TO installer', current_database()) AS command \gset
:command;
SET ROLE installer;
CREATE FUNCTION greet() RETURNS text LANGUAGE sql RETURN 'mine';
CREATE EXTENSION helpful;
DROP FUNCTION greet;
CREATE VIEW greeting AS SELECT 'mine'::text AS greet;
CREATE EXTENSION helpful;
DROP VIEW greeting;
CREATE TABLE optional (n int);
CREATE EXTENSION helpful;
DROP TABLE optional;
CREATE TEMP TABLE log (n int);
BEGIN;
SET LOCAL search_path = pg_temp, public;
CREATE EXTENSION helpful SCHEMA public;
SELECT current_user, current_setting('is_superuser'), current_setting('search_path');
COMMIT;
TABLE facts;
SELECT count(*) FROM pg_temp.log;
TABLE public.log;
ALTER EXTENSION helpful DROP TABLE public.log;
ALTER EXTENSION helpful UPDATE TO '2';
ALTER EXTENSION helpful UPDATE TO '3';
DROP EXTENSION helpful;
RESET ROLE;
CREATE EXTENSION helpful;
SET ROLE installer;
ALTER EXTENSION helpful UPDATE TO '2';
DROP EXTENSION helpful;
RESET ROLE;
DROP OWNED BY installer;
DROP ROLE installer;
SELECT extname FROM installed;
