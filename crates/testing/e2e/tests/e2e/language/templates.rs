//! Tests `CREATE DATABASE … TEMPLATE`.

use atoll_e2e::cluster::Cluster;
use atoll_e2e::server::{Atoll, PostgreSql, Server};
use atoll_e2e::sql_helpers::{connect, expect_sql_error, rows, run, verify_findings};
use atoll_e2e::wire::Client;

/// Queries whose results must be the same in the copy of `every_object.sql` and `template.sql`.
const QUERIES: [&str; 21] = [
    "TABLE app.t",
    "TABLE u",
    "SELECT tableoid::regclass, * FROM pt ORDER BY id",
    "TABLE hens ORDER BY id",
    "TABLE eggs ORDER BY id",
    "TABLE stale",
    "SELECT matviewname, ispopulated FROM pg_matviews ORDER BY 1",
    "SELECT lo_get(7)",
    "SELECT nextval('app.s'), nextval('app.t_id_seq'), nextval('u_id_seq'), 'a' < 'B'",
    "TABLE named ORDER BY id",
    "SELECT id FROM named WHERE relation = 'pt1_pkey'::regclass",
    "SELECT id FROM named WHERE relation::oid::bigint + 1 = 'hens'::regclass::oid::bigint + 1",
    "SELECT id FROM named WHERE relations @> ARRAY['v'::regclass]",
    "SELECT id FROM named WHERE ty = 'app.mood[]'::regtype AND routine = 'plus(int, int)'::regprocedure",
    "SELECT id FROM named WHERE space = 'app'::regnamespace AND added = 'eggs'::regclass ORDER BY id",
    "SELECT id FROM keyed WHERE relation IN ('hens'::regclass, 'eggs', 'u', 'pt', 'v', 'app.s') ORDER BY id",
    "SELECT relation = 'hens'::regclass FROM numbered",
    "SELECT total(id), to_tsvector('app.words', 'The Hens')::text FROM hens",
    "SELECT pubname, tablename, rowfilter FROM pg_publication_tables ORDER BY 1, 2",
    "SELECT evtname, evtfoid::regproc, stxrelid::regclass FROM pg_event_trigger, pg_statistic_ext",
    "SELECT reloftype::regtype, relpersistence FROM pg_class WHERE relname = 'typed'",
];

fn connect_to(server: &dyn Server, user: &str, database: &str) -> Client {
    Client::connect(server.address(), user, database).expect("the connection should succeed")
}

/// Copies a database, and checks the copy. Returns a client of each.
fn check_copy(server: &dyn Server) -> [Client; 2] {
    let mut admin = connect(server);
    run(&mut admin, "CREATE ROLE reader; CREATE ROLE ann LOGIN CREATEDB");
    let locale = "ENCODING 'UTF8' LOCALE 'C' LOCALE_PROVIDER icu ICU_LOCALE 'de'";
    run(&mut admin, &format!("CREATE DATABASE origin TEMPLATE template0 {locale}"));
    let mut origin = connect_to(server, server.user(), "origin");
    let script = atoll_e2e::repository().join("tests/clients/every_object.sql");
    run(&mut origin, &std::fs::read_to_string(script).expect("the script"));
    run(&mut origin, include_str!("template.sql"));

    let mut ann = connect_to(server, "ann", server.database());
    assert_eq!(expect_sql_error(&mut ann, "CREATE DATABASE copied TEMPLATE origin").0, "42501");
    assert_eq!(expect_sql_error(&mut ann, "CREATE DATABASE copied TEMPLATE missing").0, "3D000");
    run(&mut admin, "ALTER DATABASE origin IS_TEMPLATE true");
    assert_eq!(expect_sql_error(&mut admin, "DROP DATABASE origin").0, "42809");
    run(&mut origin, "SET ROLE ann");
    run(&mut origin, "CREATE DATABASE copied TEMPLATE origin");
    run(&mut origin, "RESET ROLE");

    let mut copied = connect_to(server, server.user(), "copied");
    for query in QUERIES {
        let expected = rows(&mut origin, query);
        assert!(!expected.is_empty(), "{query}");
        assert_eq!(rows(&mut copied, query), expected, "{query}");
    }
    assert_eq!(expect_sql_error(&mut copied, "INSERT INTO eggs VALUES (9, 9)").0, "23503");
    assert_eq!(expect_sql_error(&mut copied, "INSERT INTO keyed VALUES ('hens', 100)").0, "23505");
    assert_eq!(expect_sql_error(&mut copied, "INSERT INTO keyed VALUES ('keyed', 1)").0, "23505");
    run(&mut copied, "DELETE FROM hens WHERE id = 3");
    assert_eq!(rows(&mut origin, "SELECT count(*) FROM hens"), ["2"]);
    run(&mut connect_to(server, "ann", "copied"), "CREATE TABLE mine (id int); DROP TABLE mine");
    [origin, copied]
}

fn check_copy_in_atoll(server: &dyn Server) {
    let [mut origin, mut copied] = check_copy(server);
    let query = "SELECT statement FROM atoll.definitions WHERE statement NOT LIKE '%SCHEMA public%' ORDER BY 1";
    let definitions = rows(&mut origin, query);
    let named = rows(&mut origin, "TABLE named ORDER BY id");
    assert_eq!(verify_findings(&mut copied, "VERIFY"), [""; 0]);

    // Whatever still referred to the template would be dropped with it.
    drop(origin);
    run(&mut copied, "ALTER DATABASE origin IS_TEMPLATE false");
    run(&mut copied, "DROP DATABASE origin");
    assert_eq!(rows(&mut copied, query), definitions);
    assert_eq!(rows(&mut copied, "TABLE named ORDER BY id"), named);
}

#[test]
fn database_is_copied_as_in_postgres() {
    check_copy(&PostgreSql::start());
    check_copy_in_atoll(&Atoll::start());
}

#[test]
fn database_is_copied_in_a_cluster() {
    check_copy_in_atoll(&Cluster::start(3));
}

#[test]
fn database_is_copied_in_a_cluster_of_spread_tables() {
    check_copy_in_atoll(&Cluster::start_spread(3));
}

#[test]
fn copy_in_a_cluster_keeps_layouts_and_global_indexes() {
    let cluster = Cluster::start_spread(3);
    let client = &mut connect(&cluster);
    run(
        client,
        "CREATE TABLE orders (id int PRIMARY KEY, code int UNIQUE, tag int UNIQUE, day int);
         ALTER INDEX orders_tag_key SET (global = false);
         CREATE INDEX ON orders (day) WITH (global = true);
         INSERT INTO orders SELECT g, g, g, g % 7 FROM generate_series(1, 50) g;
         CREATE TABLE kinds (relation regclass PRIMARY KEY);
         CREATE TABLE notes (id int PRIMARY KEY, relation regclass REFERENCES kinds);
         CREATE INDEX ON notes (relation);
         CREATE TABLE lines (id int PRIMARY KEY, order_id int REFERENCES orders)
             WITH (colocate_with = 'orders', colocate_on = 'order_id');
         CREATE TABLE parts (id int PRIMARY KEY, line int REFERENCES lines)
             WITH (colocate_with = 'lines', colocate_on = 'line');
         INSERT INTO lines SELECT g, 51 - g FROM generate_series(1, 50) g;
         INSERT INTO parts SELECT g, g FROM generate_series(1, 50) g;
         INSERT INTO kinds VALUES ('orders'), ('lines'), ('parts'), ('kinds'), ('notes');
         INSERT INTO notes SELECT row_number() OVER (), relation FROM kinds",
    );
    run(client, "CREATE DATABASE copied TEMPLATE atoll");
    let copied = &mut connect_to(&cluster, "atoll", "copied");
    assert_eq!(verify_findings(copied, "VERIFY"), [""; 0]);
    let layouts = "SELECT name, bounds, sites FROM atoll.fragments WHERE table_name LIKE '%parts' ORDER BY 1";
    let layouts = rows(copied, layouts);
    assert!(layouts.len() > 2 && layouts.chunks(2).all(|pair| pair[0] == pair[1]), "{layouts:?}");
    let global = "SELECT name, state FROM atoll.global_indexes WHERE table_name = 'copied.public.orders' ORDER BY 1";
    assert_eq!(rows(copied, global), ["orders_code_key,ready", "orders_day_idx,ready"]);
    assert_eq!(rows(copied, "SELECT id FROM orders WHERE code = 17"), ["17"]);
    assert_eq!(expect_sql_error(copied, "INSERT INTO orders VALUES (51, 17)").0, "23505");
    assert_eq!(rows(copied, "SELECT count(*) FROM parts JOIN lines ON line = lines.id"), ["50"]);
    assert_eq!(rows(copied, "SELECT count(*) FROM notes JOIN kinds USING (relation)"), ["5"]);
}

/// The owner of a template cannot gain a routine of the superuser, or run one as the superuser.
fn check_copy_gives_no_privileges(server: &dyn Server) {
    run(&mut connect(server), "CREATE ROLE ann LOGIN CREATEDB");
    let ann = &mut connect_to(server, "ann", server.database());
    run(ann, "CREATE DATABASE origin");
    run(
        &mut connect_to(server, "ann", "origin"),
        "CREATE PROCEDURE p(a int, OUT b int) LANGUAGE plpgsql AS 'BEGIN END';
         CREATE FUNCTION p(a int, b int) RETURNS text LANGUAGE sql SECURITY DEFINER AS 'SELECT current_user::text';
         CREATE FUNCTION probe(int) RETURNS int LANGUAGE plpgsql IMMUTABLE AS 'BEGIN RETURN $1; END';
         CREATE DOMAIN probed AS int CHECK (probe(value) > 0);
         CREATE TABLE t (id int, d probed, g int GENERATED ALWAYS AS (probe(id)) STORED) PARTITION BY LIST (id);
         CREATE TABLE t1 PARTITION OF t FOR VALUES IN (1);
         ALTER TABLE t1 ADD CHECK (probe(id) > 0);
         CREATE INDEX ON t (probe(id)) WHERE probe(d) > 0;
         INSERT INTO t VALUES (1, 1);
         CREATE OR REPLACE FUNCTION probe(int) RETURNS int LANGUAGE plpgsql IMMUTABLE
             AS $$BEGIN RAISE 'called by %', current_user; END$$",
    );
    run(ann, "CREATE DATABASE copied TEMPLATE origin");
    let copied = &mut connect_to(server, "ann", "copied");
    assert_eq!(rows(copied, "SELECT proowner::regrole FROM pg_proc WHERE proname = 'p'"), ["ann", "ann"]);
    assert_eq!(rows(copied, "SELECT p(1, 2), * FROM t"), ["ann,1,1,1"]);
}

#[test]
fn copy_runs_no_routine_and_keeps_all_owners() {
    check_copy_gives_no_privileges(&PostgreSql::start());
    check_copy_gives_no_privileges(&Atoll::start());
}

#[test]
fn template_that_cannot_be_copied_is_rejected() {
    let atoll = Atoll::start();
    let client = &mut connect(&atoll);
    run(client, "CREATE FUNCTION same(regclass) RETURNS oid LANGUAGE plpgsql IMMUTABLE AS 'BEGIN RETURN $1; END'");
    run(client, "CREATE TABLE named (relation regclass); INSERT INTO named VALUES ('named')");
    run(client, "CREATE TEMP TABLE scratch (id int); CREATE TYPE pg_temp.brief AS ENUM ('a')");
    for (create, drop) in [
        ("CREATE INDEX computed ON named (same(relation))", "DROP INDEX computed"),
        ("CREATE TABLE lasting (value pg_temp.brief)", "DROP TABLE lasting"),
        ("CREATE TOPIC events (n int)", "DROP TOPIC events"),
    ] {
        run(client, create);
        assert_eq!(expect_sql_error(client, "CREATE DATABASE copied TEMPLATE atoll").0, "0A000", "{create}");
        run(client, drop);
    }
    run(client, "CREATE DATABASE copied TEMPLATE atoll");
    let query = "SELECT relname FROM pg_class WHERE relname = 'scratch' OR oid IN (SELECT relation FROM named)";
    assert_eq!(rows(&mut connect_to(&atoll, "atoll", "copied"), query), ["named"]);
}
