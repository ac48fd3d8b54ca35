//! Tests in which all nodes are up and a statement on one node races with changes that are being replicated from
//! another.

use super::scenarios::{PhaseSync, Scenario, run_scenarios};
use super::{NODES, SharedCluster};
use crate::leaderless::{NO_ROWS, THREE_REPLICAS};
use atoll_e2e::cluster::Cluster;
use atoll_e2e::sql_helpers::{expect_sql_error, rows, run};

const SCENARIOS: &[Scenario] = &[
    ("locks", locks),
    ("three writers", three_writers),
    ("long keys", long_keys),
    ("a session that moves between nodes", session_moves_between_nodes),
    ("definitions", schema_changes),
    ("privileges", privileges),
];

#[test]
fn statements_respect_in_flight_changes() {
    run_scenarios(&SharedCluster::new(Cluster::start_unreplicated(NODES.len())), SCENARIOS, &[]);
}

fn locks(cluster: &SharedCluster, _: &PhaseSync) {
    const INCREMENT_SQL: &str = "UPDATE seats SET n = n + 1 WHERE id = 1";
    cluster.run(
        1,
        &format!("CREATE TABLE seats (id int PRIMARY KEY, n counter) WITH ({THREE_REPLICAS}, conflict = 'crdt')"),
    );
    cluster.run(1, "INSERT INTO seats VALUES (1, 0)");
    cluster.await_convergence("seats");
    let (mut holder, _) = cluster.run_once(1, &format!("BEGIN; {INCREMENT_SQL}"));
    assert_eq!(cluster.error_sqlstate(1, &format!("SET lock_timeout = '50ms'; {INCREMENT_SQL}")), "55P03");
    // The lock applies to one replica only. A change that is replicated there in the meantime is not overwritten.
    cluster.run(2, INCREMENT_SQL);
    cluster.await_rows(&[3], "SELECT n FROM seats", &["1"]);
    run(&mut holder, &format!("{INCREMENT_SQL}; COMMIT"));
    cluster.assert_converges_to("seats", "SELECT n FROM seats", &["3"]);
}

fn three_writers(cluster: &SharedCluster, _: &PhaseSync) {
    cluster.run(1, &format!("CREATE TABLE pairs (id int PRIMARY KEY, a int, b int) WITH ({THREE_REPLICAS})"));
    cluster.run(1, "INSERT INTO pairs VALUES (1, 0, 0)");
    cluster.await_convergence("pairs");
    let (mut last, _) = cluster.run_once(3, "BEGIN");
    let (mut first, _) = cluster.run_once(1, "BEGIN; UPDATE pairs SET a = 1, b = 1");
    run(&mut last, "UPDATE pairs SET b = 3");
    cluster.run(2, "UPDATE pairs SET a = 2");
    run(&mut first, "COMMIT");
    // Node 1's write loses column `a` to node 2 now, and column `b` to node 3 when that transaction commits.
    cluster.await_rows(&[1, 2], "SELECT a, b FROM pairs", &["2,1"]);
    run(&mut last, "COMMIT");
    cluster.assert_converges_to("pairs", "SELECT a, b FROM pairs", &["2,3"]);
    let lost_updates_sql = "SELECT site, lost ->> 'a', lost ->> 'b' FROM atoll.lost_updates WHERE table_name = 'pairs'";
    cluster.assert_converges_to("pairs", lost_updates_sql, &["main,1,1"]);
}

/// Every replica must accept any row that one replica accepted, because a merge that fails would be retried forever.
fn long_keys(cluster: &SharedCluster, _: &PhaseSync) {
    cluster.run(1, &format!("CREATE TABLE long (id text PRIMARY KEY, a text, b text) WITH ({THREE_REPLICAS})"));
    cluster.run(1, "CREATE INDEX ON long (a, b)");
    cluster.run(1, "INSERT INTO long VALUES ('', '', '')");
    cluster.await_convergence("long");
    // Returns the statement with the greatest `length` argument that the server still accepts.
    let longest_accepted = |sql: &dyn Fn(usize) -> String| {
        let mut client = cluster.session(1);
        let is_accepted = |length: &usize| {
            let outcome = client.query(&format!("BEGIN; {}", sql(*length)));
            run(&mut client, "ROLLBACK");
            outcome.inspect_err(|error| assert_eq!(error.sqlstate(), Some("54000"), "{error}")).is_ok()
        };
        sql((1..=1 << 17).collect::<Vec<usize>>().partition_point(is_accepted))
    };
    let [a, b] = ["a", "b"]
        .map(|column| longest_accepted(&|length| format!("UPDATE long SET {column} = repeat('x', {length})")));
    cluster.write_concurrently([(1, &a), (2, &b)]);
    cluster.assert_converges_to("long", "SELECT a = b, a > '' FROM long", &["t,t"]);
    let insert = longest_accepted(&|length| format!("INSERT INTO long VALUES (repeat('x', {length}), random()::text)"));
    cluster.write_concurrently([(1, &insert), (2, &insert)]);
    cluster.assert_converges_to("long", "SELECT count(*) FROM long", &["2"]);
}

fn session_moves_between_nodes(cluster: &SharedCluster, _: &PhaseSync) {
    let options = format!("{THREE_REPLICAS}, fragments = 4, replicas = 3, topology = 'ring'");
    cluster.run(1, &format!("CREATE TABLE steps (id int PRIMARY KEY, n int) PARTITION BY HASH (id) WITH ({options})"));
    let (mut client, _) = cluster.run_once(1, "INSERT INTO steps SELECT g, 0 FROM generate_series(1, 10) g");
    let mut others = [cluster.session(2), cluster.session(3)];
    for step in 1..=30 {
        let clock = rows(&mut client, "SHOW atoll.session_clock").concat();
        std::mem::swap(&mut client, &mut others[step / 3 % 2]);
        run(&mut client, &format!("SET atoll.session_clock = '{clock}'"));
        assert_eq!(rows(&mut client, "UPDATE steps SET n = n + 1 RETURNING n"), vec![step.to_string(); 10]);
    }
    cluster.assert_converges_to("steps", "SELECT sum(n) FROM steps", &["300"]);
    assert_eq!(cluster.run(1, "SELECT * FROM atoll.lost_updates WHERE table_name = 'steps'"), NO_ROWS);
}

fn schema_changes(cluster: &SharedCluster, _: &PhaseSync) {
    // Insert enough rows that they are still being replicated when the next statement starts.
    let load =
        |value: &str| cluster.run(3, &format!("INSERT INTO forms SELECT g, {value} FROM generate_series(1, 3000) g"));
    cluster
        .run(1, &format!("CREATE TABLE forms (id int PRIMARY KEY, a int) WITH ({THREE_REPLICAS}, topology = 'ring')"));
    for (value, change, sqlstate) in
        [("NULL", "ALTER COLUMN a SET NOT NULL", "23502"), ("0", "ADD CHECK (a > 0)", "23514")]
    {
        load(value);
        assert_eq!(cluster.error_sqlstate(2, &format!("ALTER TABLE forms {change}")), sqlstate);
        cluster.run(2, "TRUNCATE forms");
    }
    load("1");
    cluster.run(2, "TRUNCATE forms");
    cluster.assert_converges_to("forms", "SELECT count(*) FROM forms", &["0"]);
    load("g");
    cluster.run(2, "CREATE INDEX ON forms (a)");
    cluster.run(3, "UPDATE forms SET a = -a");
    cluster.run(2, "ALTER TABLE forms ADD COLUMN b int NOT NULL DEFAULT 7");
    cluster.assert_converges_to("forms", "SELECT * FROM forms WHERE a IN (3000, -3000)", &["3000,-3000,7"]);
}

/// Lost updates contain table data, so they require the same privileges as the table.
fn privileges(cluster: &SharedCluster, _: &PhaseSync) {
    const LOST_UPDATES_SQL: &str = "SELECT lost ->> 'word' FROM atoll.lost_updates WHERE table_name = 'secrets'";
    cluster.run(
        1,
        &format!("CREATE TABLE secrets (id int PRIMARY KEY, word text) WITH ({THREE_REPLICAS}); CREATE ROLE guest"),
    );
    cluster.write_concurrently([
        (1, "INSERT INTO secrets VALUES (1, 'swordfish')"),
        (2, "INSERT INTO secrets VALUES (1, 'sesame')"),
    ]);
    cluster.assert_converges_to("secrets", LOST_UPDATES_SQL, &["swordfish"]);
    let (mut guest, _) = cluster.run_once(3, "SET ROLE guest");
    assert_eq!(expect_sql_error(&mut guest, "SELECT * FROM secrets").0, "42501");
    match guest.query(LOST_UPDATES_SQL) {
        Ok(reply) => assert!(reply.rows.is_empty(), "{:?}", reply.rows),
        Err(error) => assert_eq!(error.sqlstate(), Some("42501")),
    }
}
