//! Tests the recovery of commits whose decision is stored in a replica group.
//!
//! The other participant is PostgreSQL, behind a forwarder that cuts the connection at the second phase.

use super::TestResult;
use atoll_e2e::cluster::Cluster;
use atoll_e2e::forwarder::Forwarder;
use atoll_e2e::server::{PostgreSql, Server};
use atoll_e2e::sql_helpers::{await_query_result, connect, rows, run};
use std::error::Error;

/// The node that runs the transactions. It also leads the group.
const VICTIM: usize = 3;

const PREPARED: &str = "SELECT gid FROM pg_prepared_xacts ORDER BY prepared";

struct Fixture {
    cluster: Cluster,
    postgres: PostgreSql,
    forwarder: Forwarder,
}

impl Fixture {
    fn start(nodes: usize, members: &str) -> Result<Fixture, Box<dyn Error>> {
        let cluster = Cluster::start_unreplicated(nodes);
        let postgres = PostgreSql::start_with(&["max_prepared_transactions=16"]);
        let forwarder = Forwarder::to(postgres.address())?;
        let url = postgres.url().replace(&postgres.address().to_string(), &forwarder.address().to_string());
        let mut client = connect(cluster.node(1));
        run(&mut client, &format!("CREATE SITE pg ENGINE postgres OPTIONS (url '{url}')"));
        let options = format!("members '{members}', default_for '{VICTIM}'");
        run(&mut client, &format!("CREATE SITE agent ENGINE quorum OPTIONS ({options})"));
        run(&mut client, "CREATE TABLE inside (id int PRIMARY KEY) TABLESPACE agent");
        run(&mut client, "CREATE TABLE outside (id int PRIMARY KEY) TABLESPACE pg");
        run(&mut connect(&postgres), "CREATE TABLE undecided (id int)");
        Ok(Fixture { cluster, postgres, forwarder })
    }

    /// Kills a node after the group has committed its transaction. Returns the names of two branches that remain
    /// prepared: that of the transaction, and one that has no decision.
    fn crash_after_decision(&mut self, id: u32) -> Result<[String; 2], Box<dyn Error>> {
        let mut client = connect(self.cluster.node(VICTIM));
        self.cluster.eventually("both sites serve", |_| client.query("SELECT * FROM inside, outside").map(|_| true))?;
        self.forwarder.break_before("COMMIT PREPARED");
        let sql = format!("INSERT INTO inside VALUES ({id}); INSERT INTO outside VALUES ({id})");
        let is_rolled_back = |error: atoll_e2e::wire::Error| error.sqlstate() == Some("40001");
        std::thread::spawn(move || while client.query(&sql).is_err_and(is_rolled_back) {});
        self.cluster.eventually("the second phase begins", |_| Ok(self.forwarder.is_broken()))?;
        self.cluster.kill(VICTIM);

        let mut direct = connect(&self.postgres);
        let decided = rows(&mut direct, PREPARED).pop().ok_or("no branch is prepared")?;
        let mut parts: Vec<&str> = decided.split('_').collect();
        assert_eq!(parts.len(), 6, "{decided} should name the group that stores its decision");
        parts[3] = "1000000";
        let undecided = parts.join("_");
        run(&mut direct, &format!("BEGIN; INSERT INTO undecided VALUES ({id}); PREPARE TRANSACTION '{undecided}'"));
        Ok([decided, undecided])
    }

    fn drop_group(&self) -> TestResult {
        for sql in ["DROP TABLE inside", "DROP SITE agent"] {
            self.cluster.eventually(sql, |client| client.query(sql).map(|_| true))?;
        }
        Ok(())
    }

    fn reconnect(&self) {
        self.forwarder.redirect_to(self.postgres.address());
    }

    fn expect_rows(&self, table: &str, expected: usize) -> TestResult {
        let sql = format!("SELECT id FROM {table}");
        let mut found = 0;
        self.cluster.eventually(&sql, |client| {
            found = client.query(&sql)?.rows.len();
            Ok(true)
        })?;
        assert_eq!(found, expected, "{sql}");
        Ok(())
    }

    fn expect_resolved(&self, committed: usize) -> TestResult {
        // The commit was not acknowledged, so a read of one participant need not wait for recovery.
        let mut direct = connect(&self.postgres);
        await_query_result(&mut direct, PREPARED, &[]);
        assert_eq!(rows(&mut direct, "SELECT count(*) FROM undecided"), ["0"]);
        self.expect_rows("outside", committed)
    }
}

#[test]
fn decision_outlives_its_coordinator_and_its_group() -> TestResult {
    let mut fixture = Fixture::start(3, "node3, node2, main")?;
    fixture.crash_after_decision(1)?;
    fixture.reconnect();
    fixture.expect_rows("inside UNION ALL TABLE outside", 2)?;
    fixture.expect_resolved(1)?;
    fixture.expect_rows("inside", 1)?;

    fixture.cluster.restart(VICTIM)?;
    fixture.crash_after_decision(2)?;
    fixture.expect_rows("inside", 2)?;
    fixture.drop_group()?;
    fixture.reconnect();
    fixture.expect_resolved(2)
}

#[test]
#[ignore = "long tier: waits until the requests to the lost group time out"]
fn abort_is_not_presumed_if_the_group_is_lost() -> TestResult {
    let mut fixture = Fixture::start(5, "node3, node4, node5")?;
    let [decided, undecided] = fixture.crash_after_decision(1)?;
    fixture.cluster.kill(4);
    fixture.reconnect();
    fixture.drop_group()?;
    fixture.cluster.wait_for_log_line(fixture.cluster.coordinator()?, &["is lost", &undecided])?;
    assert_eq!(rows(&mut connect(&fixture.postgres), PREPARED), [decided.as_str(), undecided.as_str()]);

    for id in [VICTIM, 4] {
        fixture.cluster.restart(id)?;
    }
    for (name, outcome) in [(&decided, "commit"), (&undecided, "rollback")] {
        let sql = format!("SELECT atoll.resolve_transaction('{name}', '{outcome}')");
        fixture.cluster.eventually(&sql, |client| client.query(&sql).map(|_| true))?;
    }
    fixture.expect_resolved(1)
}
