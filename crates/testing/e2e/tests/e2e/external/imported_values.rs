//! Tests that the defaults and values of an imported table keep the meaning that they have at their site.

use atoll_e2e::mariadb::MariaDb;
use atoll_e2e::server::{Atoll, PostgreSql};
use atoll_e2e::sql_helpers::{connect, expect_sql_error, rows, run};

#[test]
fn mysql_defaults_have_the_values_that_the_site_computes() {
    let server = MariaDb::start(&[]).expect("MariaDB should start");
    let columns = [
        "varbinary(20) DEFAULT 'ab'",
        "varbinary(20) NOT NULL DEFAULT 0xff00275c41",
        "blob DEFAULT (x'ff01')",
        "decimal(8,2) DEFAULT (1/2)",
        "decimal(8,2) DEFAULT -1.5",
        "int DEFAULT (2^3)",
        "int DEFAULT (7 DIV 2)",
        "int DEFAULT (length('é'))",
        "float DEFAULT 1.2345678",
        "bool DEFAULT (1 || 0)",
        "text DEFAULT ('abc')",
        "text DEFAULT (concat('a', NULL))",
        r"varchar(20) DEFAULT 'it''s \\ \n'",
        "varchar(20) NOT NULL DEFAULT '😀?'",
        "varchar(20) DEFAULT 'NULL'",
        "timestamp NULL DEFAULT '2020-01-01 10:00:00'",
    ];
    let columns: Vec<String> = columns.iter().enumerate().map(|(n, column)| format!("c{n} {column}")).collect();
    let setup = format!(
        "SET NAMES utf8mb4; CREATE TABLE constants (id int PRIMARY KEY, {}) CHARSET utf8mb4;
         INSERT INTO constants (id) VALUES (1);
         CREATE TABLE calls (id int PRIMARY KEY, at timestamp NULL DEFAULT CURRENT_TIMESTAMP,
             utc datetime DEFAULT (utc_timestamp()), d date DEFAULT (curdate()), t time DEFAULT (curtime()),
             u char(36) DEFAULT (uuid())) CHARSET utf8mb4;
         CREATE TABLE no_rows (id int PRIMARY KEY, f float NOT NULL DEFAULT 1.2345678);
         CREATE TABLE of_row (id int PRIMARY KEY, n int DEFAULT (id + 1));
         CREATE TABLE of_clock (id int PRIMARY KEY, n bigint DEFAULT (now() + 1))",
        columns.join(", ")
    );
    server.query("app", &setup).expect("should create the tables");
    let atoll = Atoll::start();
    let mut client = connect(&atoll);
    run(&mut client, &format!("CREATE SITE s ENGINE mysql OPTIONS (url '{}', schema 'own')", server.url("app")));
    run(&mut client, "SET TIME ZONE 'Asia/Tokyo'");
    run(&mut client, "IMPORT FOREIGN SCHEMA app LIMIT TO (constants, calls, no_rows) FROM SERVER s");
    run(&mut client, "INSERT INTO constants (id) VALUES (2)");
    let both = rows(&mut client, "SELECT to_jsonb(c) - 'id' FROM constants c ORDER BY id");
    assert_eq!(both[0], both[1]);
    assert_eq!(rows(&mut client, "INSERT INTO no_rows (id) VALUES (1) RETURNING f"), ["1.2345678"]);
    run(&mut client, "INSERT INTO calls (id) VALUES (1), (2)");
    let recent =
        "SELECT count(DISTINCT u) FROM calls WHERE at = utc AT TIME ZONE 'UTC' AND d + t > now() - interval '2 days'";
    assert_eq!(rows(&mut client, recent), ["2"]);
    for table in ["of_row", "of_clock"] {
        let import = format!("IMPORT FOREIGN SCHEMA app LIMIT TO ({table}) FROM SERVER s");
        assert_eq!(expect_sql_error(&mut client, &import).0, "0A000");
    }
}

#[test]
fn a_postgres_site_stores_infinite_intervals() {
    // PostgreSQL 17 and later use the representation of this interval for infinity.
    const GREATEST: &str = "2147483647 months 2147483647 days 9223372036854775807 microseconds";
    const LEAST: &str = "-2147483648 months -2147483648 days -9223372036854775808 microseconds";
    let server = PostgreSql::start();
    let atoll = Atoll::start();
    let mut site = connect(&server);
    let mut client = connect(&atoll);
    let has_infinity = site.query("SELECT 'infinity'::interval").is_ok();
    let (high, low) = if has_infinity { ("infinity", "-infinity") } else { (GREATEST, LEAST) };
    run(&mut site, "CREATE TABLE t (id int PRIMARY KEY, i interval, a interval[])");
    run(
        &mut site,
        &format!("INSERT INTO t VALUES (1, '{high}'), (2, '{low}'), (3, '1 day'); UPDATE t SET a = ARRAY[i]"),
    );
    run(&mut client, &format!("CREATE SITE s ENGINE postgres OPTIONS (url '{}')", server.url()));
    run(&mut client, "IMPORT FOREIGN SCHEMA public FROM SERVER s");
    run(&mut client, "INSERT INTO t VALUES (4, 'infinity')");
    assert_eq!(rows(&mut site, &format!("SELECT id FROM t WHERE i = '{high}' ORDER BY id")), ["1", "4"]);
    assert_eq!(rows(&mut client, "SELECT a FROM t WHERE id = 2"), ["{-infinity}"]);
    assert_eq!(rows(&mut client, "SELECT max(i) FROM t"), ["infinity"]);
    assert_eq!(rows(&mut client, "SELECT i FROM t WHERE id = 3"), ["1 day"]);
}
