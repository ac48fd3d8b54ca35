//! Tests that a cluster writes the formats of this release only once all its nodes run it.

use super::TestResult;
use atoll_e2e::cluster::Cluster;
use atoll_e2e::server::Server;
use atoll_e2e::sql_helpers::{await_query_result, expect_sql_error, rows};

const STORE_FRACTIONS: [&str; 5] = [
    "INSERT INTO addresses (id, one) SELECT 2, ctid FROM names",
    "UPDATE addresses SET one = '(0,1.5)' WHERE id = 1",
    "UPDATE addresses SET many = ARRAY['(0,1.5)'::tid]",
    "UPDATE addresses SET nested = ROW('(0,1.5)')",
    "ALTER TABLE addresses ADD added tid DEFAULT '(0,1.5)'",
];

/// The error names the key that applies first. Only ranks put the older key before the older table.
const VIOLATE_TWO_KEYS: &str = "
    CREATE TABLE parent (id int PRIMARY KEY);
    CREATE TABLE first_table (id int PRIMARY KEY);
    CREATE TABLE first_key (id int PRIMARY KEY REFERENCES parent);
    ALTER TABLE first_table ADD FOREIGN KEY (id) REFERENCES parent;
    INSERT INTO parent VALUES (1); INSERT INTO first_table VALUES (1); INSERT INTO first_key VALUES (1);
    DELETE FROM parent";

#[test]
#[ignore = "needs the last release: scripts/test --upgrade"]
fn rolling_upgrade_withholds_new_formats_until_it_is_complete() -> TestResult {
    let mut cluster = Cluster::start_earlier(3);
    cluster.connect()?.query(
        "CREATE TYPE place AS (address tid);
         CREATE TABLE addresses (id int PRIMARY KEY, one tid, many tid[], nested place);
         CREATE TABLE names (name text PRIMARY KEY);
         INSERT INTO names VALUES ('a')",
    )?;
    for id in 1..=2 {
        cluster.stop(id)?;
        cluster.upgrade(id)?;
    }
    let client = &mut cluster.node(1).connect()?;
    client.query("INSERT INTO addresses VALUES (1, '(0,2)')")?;
    STORE_FRACTIONS.iter().for_each(|sql| assert_eq!(expect_sql_error(client, sql).0, "0A000", "{sql}"));
    assert_eq!(rows(&mut cluster.node(3).connect()?, "SELECT one FROM addresses"), ["(0,2)"]);
    assert!(expect_sql_error(client, VIOLATE_TWO_KEYS).1.contains("first_table"));
    let gaps = "SELECT node, problem FROM atoll.statement_history WHERE problem <> 'before start'";
    await_query_result(client, gaps, &["3,not upgraded"]);

    cluster.stop(3)?;
    cluster.upgrade(3)?;
    cluster.wait_for_log_line(1, &["all nodes are upgraded"])?;
    let client = &mut cluster.node(1).connect()?;
    STORE_FRACTIONS.iter().try_for_each(|sql| client.query(sql).map(drop))?;
    assert!(expect_sql_error(client, VIOLATE_TWO_KEYS).1.contains("first_key"));
    Ok(())
}
