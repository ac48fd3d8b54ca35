//! Tests for the version gate.

use super::cluster::{Cluster, TestResult, address, eventually, open};
use atoll_model::NodeId;
use atoll_peers::consensus::{StoredState, complete_upgrade};
use atoll_peers::marks::HighWaterMarks;
use atoll_ports::cluster::Release;
use std::time::Duration;

#[tokio::test(flavor = "multi_thread")]
async fn upgrade_waits_for_a_stopped_member_and_then_lasts() -> TestResult {
    let mut cluster = Cluster::with_nodes(3).await?;
    cluster.kill(3).await?;
    cluster.node(1).convert().await;
    (1..=2).for_each(|node| complete_upgrade(cluster.node(node)));
    tokio::time::sleep(Duration::from_millis(600)).await;
    assert!(!cluster.node(1).all_nodes_run(Release::V0_5));

    complete_upgrade(&cluster.start(3).await?);
    eventually("the upgrade is recorded", || (1..=3).all(|node| cluster.node(node).all_nodes_run(Release::V0_5)))
        .await?;
    cluster.kill(2).await?;
    cluster.kill(3).await?;
    let restarted = cluster.start(2).await?;
    Ok(eventually("the restarted node has the record", || restarted.all_nodes_run(Release::V0_5)).await?)
}

/// Like release 0.2.0, the nodes of the test cluster have no service for high-water marks.
#[tokio::test(flavor = "multi_thread")]
async fn node_refuses_to_start_beside_an_outdated_release() -> TestResult {
    let cluster = Cluster::with_nodes(1).await?;
    let directory = tempfile::tempdir()?;
    let store = open(directory.path().to_owned()).await?;
    let stored = StoredState::read(&store).await?;
    let transport = cluster.network.transport(NodeId(2), &address(2));
    let marks = HighWaterMarks::open(NodeId(2), &store, &stored, transport, vec![address(1)])?;
    let error = marks.start().await.expect_err("the node should refuse");
    assert_eq!(error.message(), "the node at node1:1 still runs release 0.2.0 or earlier");
    Ok(())
}
