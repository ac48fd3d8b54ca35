//! Tests that a cluster has at most five voters, spreads them over its zones, and replaces a lost one.

use super::TestResult;
use atoll_e2e::cluster::{Cluster, Node};
use atoll_e2e::server::Server;

const VOTER_ZONES: &str = "SELECT string_agg(zone, '' ORDER BY zone) FROM atoll.nodes WHERE is_voter";

#[test]
fn five_voters_span_the_zones_and_a_lost_one_is_replaced() -> TestResult {
    let settings = |node: &Node| vec![("ATOLL_ZONE", if node.id == 6 { "b" } else { "a" }.to_owned())];
    let mut cluster = Cluster::start_unreplicated_with(6, &settings);
    let mut non_voter = 0;
    cluster.eventually("both zones have voters", |client| {
        let sql = format!("SELECT node FROM atoll.nodes WHERE NOT is_voter AND ({VOTER_ZONES}) = 'aaaab'");
        non_voter = client.query(&sql)?.scalar().and_then(|id| id.parse().ok()).unwrap_or(0);
        Ok((1..6).contains(&non_voter))
    })?;
    cluster.eventually("the node without a vote can change the catalog", |_| {
        cluster.node(non_voter).connect()?.query("CREATE SEQUENCE IF NOT EXISTS s").map(|_| true)
    })?;

    cluster.kill(6);
    cluster
        .eventually("the lost voter is replaced", |client| Ok(client.query(VOTER_ZONES)?.scalar() == Some("aaaaa")))?;
    cluster.eventually("the lost node keeps its zone", |client| {
        Ok(client.query("SELECT zone FROM atoll.nodes WHERE node = 6")?.scalar() == Some("b"))
    })?;
    // The view shows a change of voters before it is committed, so commit a later entry.
    cluster.eventually("the new voters commit", |client| {
        client.query("ALTER SEQUENCE s RESTART")?;
        Ok(client.query(VOTER_ZONES)?.scalar() == Some("aaaaa"))
    })?;
    // Only two of the original voters remain after this.
    (1..6).filter(|id| *id != non_voter).take(2).for_each(|id| cluster.kill(id));
    cluster.eventually("three of six nodes can change the catalog", |client| {
        client.query("DROP SEQUENCE IF EXISTS s").map(|_| true)
    })?;
    Ok(())
}
