//! Tests the state of which each node keeps a part or a copy: ranges of sequences, and the catalog.

use super::TestResult;
use atoll_e2e::cluster::Cluster;
use atoll_e2e::server::Server;
use atoll_e2e::sql_helpers::{expect_sql_error, rows};

#[test]
fn nodes_take_ranges_only_of_cached_sequences() -> TestResult {
    let cluster = Cluster::start(2);
    let mut clients = [cluster.node(1).connect()?, cluster.node(2).connect()?];
    for (sql, expected) in [
        ("CREATE SEQUENCE s", "1 2 3 4"),
        ("ALTER SEQUENCE s CACHE 10", "5 15 6 16"),
        ("SELECT setval('s', 100)", "101 111 102 112"),
        ("ALTER SEQUENCE s CACHE 1", "121 122 123 124"),
        ("ALTER SEQUENCE s CACHE 10", "125 135 126 136"),
        ("ALTER SEQUENCE s MAXVALUE 12 RESTART", "1 11 2 12"),
    ] {
        clients[0].query(sql)?;
        let values = [0, 1, 0, 1].map(|node| rows(&mut clients[node], "SELECT nextval('s')").concat());
        assert_eq!(values.join(" "), expected, "{sql}");
    }
    assert_eq!(expect_sql_error(&mut clients[1], "SELECT nextval('s')").0, "2200H");
    Ok(())
}

/// Makes more changes than are stored as deltas in a row.
#[test]
fn catalog_changes_reach_running_and_restarted_nodes() -> TestResult {
    let mut cluster = Cluster::start(2);
    let mut clients = [cluster.node(1).connect()?, cluster.node(2).connect()?];
    clients[0].query("CREATE VIEW kept AS SELECT 1; CREATE VIEW v0 AS SELECT 0")?;
    let padding = "x".repeat(8000);
    for number in 1..=24 {
        let replace = format!("DROP VIEW v{}; CREATE VIEW v{number} AS SELECT '{padding}'::text", number - 1);
        clients[number % 2].query(&replace)?;
    }
    (1..=2).for_each(|id| cluster.kill(id));
    (1..=2).try_for_each(|id| cluster.launch(id))?;
    let views = "SELECT string_agg(viewname::text, ' ' ORDER BY viewname) FROM pg_views WHERE schemaname = 'public'";
    Ok(cluster.eventually("the views are back", |client| Ok(client.query(views)?.scalar() == Some("kept v24")))?)
}
