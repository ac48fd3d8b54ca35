//! Tests that transactions, locks and sequences survive a change of coordinator.

use super::TestResult;
use atoll_e2e::cluster::Cluster;
use atoll_e2e::server::Server;
use atoll_e2e::sql_helpers::await_query_result;
use atoll_e2e::wire::Client;

fn number(client: &mut Client, sql: &str) -> Result<i64, Box<dyn std::error::Error>> {
    Ok(client.query(sql)?.scalar().ok_or("no result")?.parse()?)
}

#[test]
fn open_transactions_keep_their_locks_when_the_coordinator_fails() -> TestResult {
    let mut cluster = Cluster::start(3);
    cluster.connect()?.query("CREATE SEQUENCE s")?;
    for signal in ["KILL", "TERM", "RESTART", "STOP"] {
        let old = cluster.coordinator()?;
        let first = old % 3 + 1;
        let second = (old + 1) % 3 + 1;
        let writer = &mut cluster.node(first).connect()?;
        let other = &mut cluster.node(second).connect()?;
        let site = writer.query(&format!("SELECT name FROM atoll.sites WHERE node = {second}"))?;
        let site = site.scalar().ok_or("the node has no site")?;
        writer.query(&format!("CREATE TABLE t (id bigint PRIMARY KEY) WITH (sites = '{site}')"))?;
        writer.query("BEGIN; SELECT pg_advisory_xact_lock(1)")?;
        let before = number(writer, "INSERT INTO t VALUES (nextval('s')) RETURNING id")?;

        match signal {
            "KILL" => cluster.kill(old),
            "TERM" => cluster.stop(old)?,
            // The new process is back in time for the election.
            "RESTART" => {
                cluster.kill(old);
                cluster.launch(old)?;
            }
            _ => cluster.signal(old, "-STOP")?,
        }
        assert!(number(other, "SELECT nextval('s')")? > before, "{signal}");
        assert_eq!(other.query("SELECT pg_try_advisory_lock(1)")?.scalar(), Some("f"), "{signal}");
        // This waits until the new coordinator grants exclusive locks.
        other.query(&format!("CREATE SCHEMA after_{signal}"))?;
        let error = other.query("SET lock_timeout = '300ms'; DROP TABLE t").expect_err("the table should be locked");
        assert_eq!(error.sqlstate(), Some("55P03"), "{signal}: {error}");
        let after = number(writer, "INSERT INTO t VALUES (nextval('s')) RETURNING id")?;
        writer.query("COMMIT")?;
        assert_eq!(number(other, "SELECT sum(id) FROM t")?, before + after);
        other.query("SET lock_timeout = 0; SELECT pg_advisory_xact_lock(1); DROP TABLE t")?;

        if signal == "STOP" {
            cluster.signal(old, "-CONT")?;
        } else if signal != "RESTART" {
            cluster.restart(old)?;
        }
        cluster.eventually("the old coordinator serves again", |_| {
            let next = cluster.node(old).connect()?.query(&format!("SELECT nextval('s') > {after}"))?;
            assert_eq!(next.scalar(), Some("t"), "the old coordinator used its own counter after {signal}");
            Ok(true)
        })?;
    }
    Ok(())
}

#[test]
fn all_nodes_show_the_job_errors_of_the_current_coordinator() -> TestResult {
    const ERRORS: &str = "SELECT c.last_error, v.last_error FROM atoll.consumers c, atoll.materialized_views v";
    const FAILING: &str = "SELECT kind, object FROM atoll.jobs WHERE failures > 0 AND object IN ('c', 'v') ORDER BY 1";
    const DENIED: &str = "permission denied for table t,permission denied for table t";
    let cluster = Cluster::start(3);
    let old = cluster.coordinator()?;
    let client = &mut cluster.node(old % 3 + 1).connect()?;
    for statement in [
        "CREATE ROLE ann; CREATE TABLE t (n int); GRANT ALL ON t TO ann; GRANT CREATE ON SCHEMA public TO ann",
        "SET ROLE ann",
        "CREATE TOPIC events (n int)",
        "CREATE CONSUMER c ON events AS INSERT INTO t SELECT n FROM events",
        "CREATE MATERIALIZED VIEW v WITH (refresh = '3 seconds') AS SELECT count(*) FROM t",
        "RESET ROLE",
        "REVOKE ALL ON t FROM ann",
        "INSERT INTO events VALUES (1)",
    ] {
        client.query(statement)?;
    }
    await_query_result(client, ERRORS, &[DENIED]);
    await_query_result(client, FAILING, &["consumer,c", "refresh,v"]);

    cluster.signal(old, "-STOP")?;
    client.query("GRANT ALL ON t TO ann")?;
    cluster.signal(old, "-CONT")?;
    cluster.eventually("the former coordinator shows no error", |_| {
        let mut former = cluster.node(old).connect()?;
        Ok(former.query("SELECT count(*) FROM t")?.scalar() == Some("1")
            && former.query(ERRORS)?.rows == [[None, None]])
    })?;
    await_query_result(client, FAILING, &[]);
    client.query("SET ROLE ann")?;
    assert_eq!(number(client, "SELECT count(*) FROM atoll.jobs")?, 0);
    Ok(())
}
