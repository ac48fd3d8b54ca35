//! Tests for the leases that the voters grant, and for the limit on the number of voters.

use super::cluster::{Cluster, TestResult, address, eventually};
use atoll_model::{NodeId, Result};
use atoll_peers::consensus::{Registry as _, record_zone};
use atoll_ports::transport::{RpcHandlers, Service};

/// Creates a cluster, and waits until every node has had a lease.
async fn cluster_with_leases(nodes: u16) -> Result<Cluster> {
    let cluster = Cluster::with_nodes(nodes).await?;
    for node in 1..=nodes {
        wait_for_lease(&cluster, node).await?;
    }
    Ok(cluster)
}

async fn wait_for_lease(cluster: &Cluster, node: u16) -> Result<()> {
    eventually("the node has a lease", || !cluster.node(node).remaining_lease().is_zero()).await
}

/// The node can still call the voters, but no longer receives the log.
#[tokio::test(flavor = "multi_thread")]
async fn node_that_lacks_a_revoked_entry_has_no_lease() -> TestResult {
    let cluster = cluster_with_leases(6).await?;
    cluster.node(6).wait_until_caught_up().await?;
    assert_eq!(cluster.node(6).voters(), [1, 2, 3, 4, 5].map(NodeId));
    cluster.network.kill(&address(6));
    record_zone(cluster.node(1), NodeId(1), Some("a".to_owned())).await;
    eventually("the entry is applied", || cluster.node(2).zone(NodeId(1)).is_some()).await?;
    wait_for_lease(&cluster, 6).await?;
    while cluster.node(2).revoke_leases(Some(NodeId(6))).await.is_err() {}
    assert!(cluster.node(6).remaining_lease().is_zero());
    cluster.network.listen(&address(6), RpcHandlers::default().with(Service::Consensus, cluster.node(6).clone()));
    wait_for_lease(&cluster, 6).await?;
    assert_eq!(cluster.node(6).zone(NodeId(1)).as_deref(), Some("a"));
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn leases_need_a_majority_but_not_the_leader() -> TestResult {
    let mut cluster = cluster_with_leases(3).await?;
    let leader = cluster.leader().await?;
    let survivor = leader % 3 + 1;
    let other = (leader + 1) % 3 + 1;
    assert!(!cluster.node(survivor).has_stopped(NodeId(leader)).await);
    cluster.kill(leader).await?;
    cluster.node(survivor).wait_until_stopped(NodeId(leader)).await;
    while cluster.node(survivor).revoke_leases(None).await.is_err() {}
    wait_for_lease(&cluster, survivor).await?;

    cluster.kill(other).await?;
    eventually("the lease has expired", || cluster.node(survivor).remaining_lease().is_zero()).await?;
    assert!(cluster.node(survivor).revoke_leases(Some(NodeId(other))).await.is_err());
    cluster.start(leader).await?;
    Ok(wait_for_lease(&cluster, survivor).await?)
}
