//! Tests `atoll.statement_history`. The queries add up all intervals, because one may end during a test.

use atoll_e2e::cluster::Cluster;
use atoll_e2e::server::{Atoll, Server};
use atoll_e2e::sql_helpers::{await_query_result, connect, expect_sql_error, rows, run};
use atoll_e2e::wire::Client;
use std::io;

const TABLE: &str = "CREATE TABLE t (id int PRIMARY KEY, n int); INSERT INTO t VALUES (1, 0), (2, 0)";

/// Makes a client of `waiting` wait once for a row lock, a table lock and an advisory lock.
fn wait_for_locks(waiting: &dyn Server, holding: &dyn Server) {
    let admin = &mut connect(holding);
    let waiter = &mut connect(waiting);
    let holder = &mut connect(holding);
    // `pg_locks` also lists a node's request for a free table lock, which does not count as a wait.
    let has_waiter = "SELECT count(*) > 0 FROM pg_locks WHERE NOT granted AND cardinality(pg_blocking_pids(pid)) > 0";
    for (holds, waits) in [
        ("UPDATE t SET n = 0", "UPDATE t SET n = n + 1 WHERE id = 1"),
        ("LOCK TABLE t", "DELETE FROM t WHERE id = 7"),
        ("SELECT pg_advisory_xact_lock(7)", "SELECT pg_advisory_xact_lock_shared(7)"),
    ] {
        run(holder, &format!("BEGIN; {holds}"));
        std::thread::scope(|scope| {
            scope.spawn(|| run(waiter, waits));
            await_query_result(admin, has_waiter, &["t"]);
            run(holder, "COMMIT");
        });
    }
}

#[test]
fn calls_are_listed_by_database_and_role_with_their_plans() {
    let server = Atoll::start();
    let admin = &mut connect(&server);
    run(admin, "CREATE DATABASE shop");
    run(admin, "CREATE ROLE ann");
    let shop = &mut Client::connect(server.address(), "atoll", "shop").expect("should connect");
    run(admin, TABLE);
    run(shop, TABLE);
    run(shop, "CREATE INDEX ON t (n); GRANT SELECT ON t TO ann");
    for client in [&mut *admin, &mut *shop] {
        run(client, "SELECT 4 / id FROM t WHERE n = 0");
        run(client, "SELECT 4 / id FROM t WHERE n = 31337");
    }
    run(shop, "SET ROLE ann");
    run(shop, "SELECT 4 / id FROM t WHERE n = 0");
    assert_eq!(expect_sql_error(shop, "SELECT 1 / n FROM t WHERE id = 1").0, "22012");
    run(admin, "SELECT pg_stat_statements_reset()");

    let calls = "SELECT database, user_name, sum(calls), sum(failed), sum(rows), min(substring(plan FROM 'Scan.*')) \
        FROM atoll.statement_history WHERE query LIKE '% / %' AND slowest_at <= now() AND began <= now() \
        GROUP BY 1, 2, query_id ORDER BY 1, 2, 4";
    let own = ["shop,ann,1,0,2,Scan on t (by index)", "shop,ann,1,1,0,Scan on t (by unique key)"];
    let others = ["atoll,atoll,2,0,2,Scan on t (no index condition)", "shop,atoll,2,0,2,Scan on t (by index)"];
    assert_eq!(rows(admin, calls), [others[0], own[0], own[1], others[1]]);
    assert_eq!(rows(shop, calls), own);
    let hidden = "SELECT DISTINCT query, query_id, plan FROM atoll.statement_history WHERE user_name = 'atoll'";
    assert_eq!(rows(shop, hidden), ["<insufficient privilege>,-,-"]);
    let unwanted = "SELECT query FROM atoll.statement_history WHERE query || plan ~ '31337|statement_history'";
    assert!(rows(admin, unwanted).is_empty());
}

#[test]
fn only_calls_that_wait_have_lock_waits() {
    let server = Atoll::start();
    let admin = &mut connect(&server);
    run(admin, TABLE);
    wait_for_locks(&server, &server);
    run(admin, "UPDATE t SET n = n + 1 WHERE id = 2");
    run(admin, "SELECT pg_sleep(0.01)");
    let waits = "SELECT left(query, 6), sum(calls), sum(lock_waits), sum(lock_wait_ms) <= sum(total_ms) \
        FROM atoll.statement_history GROUP BY query HAVING sum(lock_wait_ms) > 0 ORDER BY 1";
    assert_eq!(rows(admin, waits), ["DELETE,1,1,t", "SELECT,1,1,t", "UPDATE,2,1,t"]);
}

#[test]
fn request_for_a_cluster_lock_is_a_lock_wait_only_if_it_conflicts() {
    let cluster = Cluster::start(3);
    let admin = &mut connect(cluster.node(1));
    run(admin, "CREATE TABLE t (id int PRIMARY KEY)");
    for id in 1..=3 {
        run(&mut connect(cluster.node(id)), &format!("INSERT INTO t VALUES ({id})"));
    }
    let inserts = "SELECT sum(calls), sum(lock_waits) FROM atoll.statement_history WHERE query ~ '^INSERT'";
    await_query_result(admin, inserts, &["3,0"]);

    let holder = &mut connect(cluster.node(1));
    run(holder, "BEGIN; LOCK TABLE t IN EXCLUSIVE MODE");
    let waiter = &mut connect(cluster.node(2));
    run(waiter, "SET lock_timeout = '2s'");
    assert_eq!(expect_sql_error(waiter, "DELETE FROM t WHERE id = 1").0, "55P03");
    await_query_result(admin, "SELECT sum(lock_waits) FROM atoll.statement_history WHERE query ~ '^DELETE'", &["1"]);
}

#[test]
fn every_node_has_its_calls_or_a_gap() -> io::Result<()> {
    let mut cluster = Cluster::start(3);
    run(&mut connect(cluster.node(1)), TABLE);
    // The row is on another node for two of the three.
    for id in 1..=3 {
        wait_for_locks(cluster.node(id), cluster.node(id % 3 + 1));
    }
    let waits = "SELECT node, sum(calls), sum(lock_waits) FROM atoll.statement_history \
        WHERE query ~ '^DELETE|^UPDATE.*WHERE|lock_shared' GROUP BY 1 ORDER BY 1";
    await_query_result(&mut connect(cluster.node(2)), waits, &["1,3,3", "2,3,3", "3,3,3"]);

    let gaps = "SELECT node, problem, calls FROM atoll.statement_history WHERE problem IS NOT NULL \
        AND ended > (SELECT min(slowest_at) FROM atoll.statement_history WHERE query ~ '^DELETE')";
    let has_gap = |cluster: &Cluster, gap: &str| {
        cluster.eventually(gap, |client| {
            let found = client.query(gaps)?.rows;
            Ok(found == [[Some("3".to_owned()), Some(gap.to_owned()), None]])
        })
    };
    cluster.kill(3);
    has_gap(&cluster, "no response")?;
    cluster.restart(3)?;
    has_gap(&cluster, "before start")?;
    cluster.stop(3)?;
    cluster.set_settings(3, vec![("ATOLL_STATISTICS", "false".to_owned())]);
    cluster.restart(3)?;
    has_gap(&cluster, "statistics off")
}
