//! Tests the removal of a region whose nodes are gone for good.

use super::TestResult;
use super::regional_tables::{placement, retry, start, wait_until};
use atoll_e2e::sql_helpers::{expect_sql_error, rows, run, verify_findings};

const SCHEMA: [&str; 12] = [
    "CREATE TABLE users (id int PRIMARY KEY, home text) WITH (region_column = 'home')",
    "CREATE TABLE orders (id int PRIMARY KEY, uid int) WITH (colocate_with = users, colocate_on = uid)",
    "CREATE TABLE safe (id int PRIMARY KEY, home text) WITH (region_column = 'home', survive = 'region')",
    "CREATE TABLE whole (id int PRIMARY KEY) WITH (region = 'c')",
    "CREATE TABLE products (id int PRIMARY KEY) WITH (replication = 'global')",
    "CREATE TABLE parts (id int PRIMARY KEY, city text) PARTITION BY LIST (city)",
    "CREATE TABLE parts_x PARTITION OF parts FOR VALUES IN ('x') WITH (region = 'a')",
    "CREATE TABLE parts_y PARTITION OF parts FOR VALUES IN ('y') WITH (region = 'c')",
    "INSERT INTO users VALUES (1, 'a'), (2, 'b'), (3, 'c'); INSERT INTO orders SELECT id, id FROM users",
    "INSERT INTO safe SELECT * FROM users",
    "INSERT INTO whole VALUES (1); INSERT INTO products VALUES (1)",
    "INSERT INTO parts VALUES (1, 'x'), (2, 'y')",
];

#[test]
fn dead_region_is_removed_only_after_its_loss_is_accepted() -> TestResult {
    let (mut cluster, mut client) = start(&["a", "b", "c"]);
    let client = &mut client;
    for sql in SCHEMA {
        run(client, sql);
    }
    assert_eq!(expect_sql_error(client, "ACCEPT DATA LOSS IN REGION mars").0, "42704");
    assert_eq!(expect_sql_error(client, "ACCEPT DATA LOSS IN REGION c").0, "55000");

    cluster.kill(3);
    wait_until(&cluster, "SELECT state = 'down' FROM atoll.nodes WHERE node = 3")?;
    let is_refused = || {
        cluster.eventually("the region still has rows", |client| {
            Ok(client.query("REMOVE NODE 3").is_err_and(|error| error.sqlstate() == Some("2BP01")))
        })
    };
    is_refused()?;
    retry(&cluster, "ACCEPT DATA LOSS IN REGION c")?;
    // The rows that survive the region must be given another one.
    is_refused()?;
    retry(&cluster, "UPDATE safe SET home = 'a' WHERE home = 'c'")?;
    retry(&cluster, "REMOVE NODE 3")?;

    for (table, expected) in [
        ("users", &["1", "2"][..]),
        ("orders", &["1", "2"]),
        ("safe", &["1", "2", "3"]),
        ("whole", &[]),
        ("products", &["1"]),
        ("parts", &["1"]),
    ] {
        assert_eq!(rows(client, &format!("SELECT id FROM {table} ORDER BY id")), expected, "{table}");
    }
    run(client, "INSERT INTO whole VALUES (1); INSERT INTO parts VALUES (2, 'y'); INSERT INTO users VALUES (3, 'b')");
    assert_eq!(expect_sql_error(client, "INSERT INTO users VALUES (4, 'c')").0, "23514");
    assert_eq!(placement(client, "whole"), ["-,{a,b}"]);
    assert_eq!(verify_findings(client, "VERIFY"), [""; 0]);
    Ok(())
}

#[test]
fn failed_removal_leaves_the_rest_of_the_region_in_service() -> TestResult {
    let (mut cluster, mut client) = start(&["a", "b", "c", "c"]);
    let client = &mut client;
    run(client, "CREATE TABLE pinned (id int PRIMARY KEY) WITH (sites = 'node4')");
    run(client, "CREATE TABLE products (id int PRIMARY KEY) WITH (replication = 'global')");
    run(client, "INSERT INTO products VALUES (1)");
    cluster.kill(4);
    wait_until(&cluster, "SELECT state = 'down' FROM atoll.nodes WHERE node = 4")?;

    // The region's groups have lost their majority, so the statement closes it before it finds the table.
    cluster.eventually("the removal is refused", |client| {
        Ok(client.query("REMOVE NODE 4").is_err_and(|error| error.to_string().contains("has the only replica")))
    })?;
    let drained = "SELECT value FROM atoll.cluster_settings WHERE name = 'drained_nodes'";
    assert_eq!(rows(client, drained), ["4"]);

    retry(&cluster, "DROP TABLE pinned")?;
    retry(&cluster, "REMOVE NODE 4")?;
    assert_eq!(rows(client, drained), [""]);
    retry(&cluster, "CREATE TABLE whole (id int PRIMARY KEY) WITH (region = 'c')")?;
    retry(&cluster, "INSERT INTO whole SELECT id FROM products ON CONFLICT DO NOTHING")?;
    assert_eq!(rows(client, "SELECT id FROM whole"), ["1"]);
    Ok(())
}
