-- Uses pgTAP and pg_partman, as Debian packages them. The output must be the same as on PostgreSQL.
CREATE SCHEMA partman;
CREATE EXTENSION pg_partman SCHEMA partman;
CREATE EXTENSION pgtap;
SELECT extname, extconfig::regclass[], count(*), md5(string_agg(object, ',' ORDER BY object))
FROM pg_extension e JOIN pg_depend ON refobjid = e.oid AND deptype = 'e',
     LATERAL (SELECT pg_describe_object(classid, objid, 0) COLLATE "C" AS object) described
WHERE extname <> 'plpgsql' GROUP BY 1, 2 ORDER BY 1;

CREATE TABLE events (id bigint NOT NULL, note text) PARTITION BY RANGE (id);
SELECT partman.create_parent('public.events', 'id', 'native', '10', p_premake := 2);
INSERT INTO events SELECT generate_series(1, 25);
SELECT partman.run_maintenance();
SELECT * FROM partman.show_partitions('public.events');

BEGIN;
SELECT plan(7);
SELECT has_extension('pg_partman');
SELECT has_table('events_p40');
SELECT is_partition_of('events_p40', 'events');
SELECT col_type_is('events', 'id', 'bigint');
SELECT results_eq('SELECT count(*) FROM events_p10', 'VALUES (10::bigint)');
SELECT throws_ok('DROP TABLE partman.part_config', '2BP01');
SELECT is(1, 2, 'a failure is reported');
SELECT * FROM finish();
ROLLBACK;

CREATE SCHEMA tap;
ALTER EXTENSION pgtap SET SCHEMA tap;
SELECT count(*) FROM pg_proc WHERE pronamespace = 'public'::regnamespace;
DROP EXTENSION pgtap, pg_partman;
SELECT count(*) FROM pg_proc WHERE pronamespace IN ('tap'::regnamespace, 'partman'::regnamespace);
