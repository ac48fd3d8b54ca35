//! Tests `CREATE DATABASE … TEMPLATE`.

use atoll_e2e::server::{Atoll, PostgreSql, Server};
use atoll_e2e::sql_helpers::{connect, expect_sql_error, rows, run};
use atoll_e2e::wire::Client;

/// Contents that a copy could get wrong, in addition to those of `every_object.sql`.
const CONTENTS: &str = "
    ALTER TYPE app.mood RENAME VALUE 'ok' TO 'fine';
    CREATE FUNCTION runner(int) RETURNS text LANGUAGE plpgsql IMMUTABLE SECURITY DEFINER
        AS 'BEGIN RETURN current_user; END';
    ALTER FUNCTION runner OWNER TO reader;
    CREATE TABLE hens (id int PRIMARY KEY, dropped int, egg int, who text GENERATED ALWAYS AS (runner(id)) STORED);
    ALTER TABLE hens DROP dropped;
    CREATE TABLE eggs (id int PRIMARY KEY, hen int REFERENCES hens);
    INSERT INTO hens VALUES (1, 2);
    INSERT INTO eggs VALUES (2, 1);
    ALTER TABLE hens ADD FOREIGN KEY (egg) REFERENCES eggs;
    ALTER TABLE eggs ADD CHECK (id > 5) NOT VALID;
    CREATE MATERIALIZED VIEW stale AS SELECT count(*) FROM hens;
    CREATE MATERIALIZED VIEW unfilled AS SELECT 1 WITH NO DATA;
    INSERT INTO hens VALUES (3, NULL);
    SELECT setval('app.s', 41), lo_from_bytea(7, 'abc')";

const QUERIES: [&str; 9] = [
    "TABLE app.t",
    "TABLE u",
    "SELECT tableoid::regclass, * FROM pt ORDER BY id",
    "TABLE hens ORDER BY id",
    "TABLE eggs",
    "TABLE stale",
    "SELECT matviewname, ispopulated FROM pg_matviews ORDER BY 1",
    "SELECT lo_get(7)",
    "SELECT nextval('app.s'), nextval('app.t_id_seq'), nextval('u_id_seq'), 'a' < 'B'",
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
    run(&mut origin, CONTENTS);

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
    run(&mut copied, "DELETE FROM hens WHERE id = 3");
    assert_eq!(rows(&mut origin, "SELECT count(*) FROM hens"), ["2"]);
    run(&mut connect_to(server, "ann", "copied"), "CREATE TABLE mine (id int); DROP TABLE mine");
    [origin, copied]
}

#[test]
fn database_is_copied_as_in_postgres() {
    check_copy(&PostgreSql::start());
    let atoll = Atoll::start();
    let [mut origin, mut copied] = check_copy(&atoll);
    let definitions = "SELECT statement FROM atoll.definitions WHERE statement NOT LIKE '%SCHEMA public%' ORDER BY 1";
    assert_eq!(rows(&mut copied, definitions), rows(&mut origin, definitions));

    // A name that is not quoted would become part of a statement that the bootstrap role runs.
    run(&mut origin, r#"CREATE TABLE odd (a int) WITH ("vacuum_a); b" = 1, toast."c d" = 2)"#);
    run(&mut origin, "CREATE DATABASE second TEMPLATE origin");
    let options = "SELECT unnest(reloptions) FROM pg_class WHERE relname = 'odd' LIMIT 1";
    assert_eq!(rows(&mut connect_to(&atoll, atoll.user(), "second"), options), ["vacuum_a); b=1"]);

    run(&mut origin, "CREATE TABLE named (relation regclass)");
    assert_eq!(expect_sql_error(&mut origin, "CREATE DATABASE failed TEMPLATE origin").0, "0A000");
    assert_eq!(rows(&mut origin, "SELECT count(*) FROM pg_database WHERE datname = 'failed'"), ["0"]);
}
