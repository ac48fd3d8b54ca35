//! Tests for the version gate, and for the releases beside which a node starts.

use super::cluster::{Cluster, TestResult, address, eventually};
use atoll_macros::dyn_async;
use atoll_model::{NodeId, Result};
use atoll_peers::consensus::{StoredState, UpgradeStage, complete_upgrade};
use atoll_peers::marks::{HighWaterMarks, StoreStatus};
use atoll_ports::cluster::Release;
use atoll_ports::transport::{RpcError, RpcHandler, RpcHandlers, RpcStream, Service, Transport};
use atoll_storage::Store;
use bytes::Bytes;
use std::sync::Arc;
use std::time::Duration;

#[tokio::test(flavor = "multi_thread")]
async fn upgrade_waits_for_a_stopped_member_and_then_lasts() -> TestResult {
    let mut cluster = Cluster::with_nodes(3).await?;
    cluster.kill(3).await?;
    (1..=2).for_each(|node| complete_upgrade(cluster.node(node)));
    tokio::time::sleep(Duration::from_millis(600)).await;
    assert!(!cluster.node(1).all_nodes_run(Release::V0_6));

    complete_upgrade(&cluster.start(3).await?);
    eventually("the upgrade is recorded", || (1..=3).all(|node| cluster.node(node).all_nodes_run(Release::V0_6)))
        .await?;
    cluster.kill(2).await?;
    cluster.kill(3).await?;
    let restarted = cluster.start(2).await?;
    Ok(eventually("the restarted node has the record", || restarted.all_nodes_run(Release::V0_6)).await?)
}

#[tokio::test(flavor = "multi_thread")]
async fn offline_upgrade_needs_only_a_majority() -> TestResult {
    let mut cluster = Cluster::with_nodes(3).await?;
    cluster.kill(3).await?;
    assert_eq!(cluster.node(1).upgrade_stage(), UpgradeStage::Offline);
    tokio::join!(cluster.node(1).upgrade_offline(), cluster.node(2).upgrade_offline());
    assert_eq!(cluster.node(2).upgrade_stage(), UpgradeStage::Complete);
    let late = cluster.start(3).await?;
    Ok(eventually("the last member has the record", || late.all_nodes_run(Release::V0_6)).await?)
}

/// Responds as an earlier release does. A report ends with three bytes: an optional version, and a flag.
struct EarlierRelease {
    marks: Arc<HighWaterMarks>,
    ending: &'static [u8],
}

const ENDING_OF_0_4: &[u8] = &[];
const ENDING_OF_0_5: &[u8] = &[1, 5, 0];

#[dyn_async]
impl RpcHandler for EarlierRelease {
    async fn handle_call(&self, from: NodeId, request: Bytes) -> Result<Bytes> {
        let response = self.marks.handle_call(from, request).await?;
        Ok([&response[..response.len() - 3], self.ending].concat().into())
    }
}

/// A network on which all other nodes run release 0.3.0.
#[derive(Debug)]
struct OutdatedPeers;

#[dyn_async]
impl Transport for OutdatedPeers {
    async fn call(&self, address: &str, _: Service, _: Bytes, _: Duration) -> Result<Bytes, RpcError> {
        Err(RpcError::outdated(address))
    }

    async fn open_stream(&self, address: &str, _: Service, _: Bytes) -> Result<RpcStream, RpcError> {
        Err(RpcError::outdated(address))
    }

    fn fail_pending(&self, _: &str) {}

    fn route_generation(&self) -> u64 {
        0
    }
}

async fn open_marks(
    node: u16,
    store: &Arc<Store>,
    stage: UpgradeStage,
    transport: Arc<dyn Transport>,
) -> Result<Arc<HighWaterMarks>> {
    HighWaterMarks::open(NodeId(node), store, &StoredState::read(store).await?, stage, transport, vec![])
}

/// Starts the marks of node 1, and describes what it makes of node 2.
async fn start_beside(store: &Arc<Store>, stage: UpgradeStage, transport: Arc<dyn Transport>) -> Result<String> {
    let marks = open_marks(1, store, stage, transport).await?;
    if let Err(refusal) = marks.start().await {
        return Ok(format!("refuses: {}", refusal.message()));
    }
    Ok(match marks.admit(NodeId(2)).await {
        Err(rejection) => format!("rejects: {}", rejection.message()),
        Ok(()) if marks.verdict() == Some(StoreStatus::Current) => "starts".to_owned(),
        Ok(()) => "waits".to_owned(),
    })
}

#[tokio::test(flavor = "multi_thread")]
async fn node_starts_only_beside_the_releases_that_its_stage_allows() -> TestResult {
    use UpgradeStage::{Complete, Offline, Rolling, Unknown};
    const NOT_COMPLETED: &str =
        "refuses: node 2 runs release 0.5.0, but the cluster has not completed its upgrade to that release";
    const SKIPPED: &str = "refuses: node 2 still runs release 0.4.0";
    const TOO_OLD: &str = "refuses: the node at node2:1 still runs release 0.3.0 or earlier";
    const REJECTED: &str = "rejects: node 2 runs an earlier release, and must be upgraded to rejoin the cluster";

    let mut cluster = Cluster::with_nodes(2).await?;
    cluster.kill(1).await?;
    cluster.kill(2).await?;
    let store = cluster.open_store(1).await?;
    let network = &cluster.network;
    let transport = |node| network.transport(NodeId(node), &address(node));
    let listen = |peer: Arc<dyn RpcHandler>| {
        network.listen(&address(2), RpcHandlers::default().with(Service::HighWaterMarks, peer));
    };
    let peer = open_marks(2, &cluster.open_store(2).await?, Rolling, transport(2)).await?;
    for (stage, beside_0_5, beside_0_4, beside_0_3) in [
        (Unknown, "starts", SKIPPED, TOO_OLD),
        (Offline, NOT_COMPLETED, SKIPPED, TOO_OLD),
        (Rolling, "starts", REJECTED, REJECTED),
        (Complete, REJECTED, REJECTED, REJECTED),
    ] {
        listen(peer.clone());
        assert_eq!(start_beside(&store, stage, transport(1)).await?, "starts", "{stage:?}");
        for (ending, expected) in [(ENDING_OF_0_5, beside_0_5), (ENDING_OF_0_4, beside_0_4)] {
            listen(Arc::new(EarlierRelease { marks: peer.clone(), ending }));
            assert_eq!(start_beside(&store, stage, transport(1)).await?, expected, "{stage:?}");
        }
        assert_eq!(start_beside(&store, stage, Arc::new(OutdatedPeers)).await?, beside_0_3, "{stage:?}");
    }
    Ok(())
}
