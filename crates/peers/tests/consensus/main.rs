//! Tests for the replicated state machine through its public interface, with partitions, crashes and restarts.

mod cluster;
mod interrupted_snapshot;
mod leases;
mod upgrade;

use atoll_defects as _;
use atoll_macros::dyn_async;
use atoll_model::{Error, ErrorKind, NodeId};
use atoll_peers::consensus::{Consensus, Registry as _, check_cluster};
use atoll_ports::transport::{RpcHandler, RpcHandlers, Service};
use bytes::Bytes;
use cluster::{CLUSTER, Cluster, SNAPSHOT_INTERVAL, TestResult, address, begin, eventually, get, meta, put};
use std::sync::Arc;
use std::time::Duration;
use tokio::time::sleep;

#[tokio::test(flavor = "multi_thread")]
async fn single_node_persists_values() -> TestResult {
    let mut cluster = Cluster::with_nodes(1).await?;
    assert_eq!(cluster.node(1).cluster(), Some(CLUSTER));
    let metadata = cluster.make_coordinator(1).await?;
    assert_eq!(get(&metadata, "first").await?.as_deref(), Some("value"));

    let branch = begin(&metadata).await?;
    let values = meta(&branch);
    values.put(b"a/1", Some(b"1".to_vec()));
    let savepoint = branch.savepoint();
    values.put(b"a/2", Some(b"2".to_vec()));
    values.put(b"a/1", None);
    assert_eq!(values.list(b"a/")?, [(b"a/2".to_vec(), b"2".to_vec())]);
    branch.rollback_to(savepoint);
    assert_eq!(values.get(b"a/1")?, Some(b"1".to_vec()));
    assert_eq!(get(&metadata, "a/1").await?, None, "not committed yet");
    branch.commit().await?;
    assert_eq!(branch.commit().await.map_err(|e| e.kind()), Err(ErrorKind::SerializationFailure));
    put(&metadata, "b", "3").await?;

    drop((branch, metadata));
    cluster.kill(1).await?;
    cluster.start(1).await?;
    let metadata = cluster.make_coordinator(1).await?;
    let branch = begin(&metadata).await?;
    let all = meta(&branch).list(b"")?;
    let all: Vec<(&[u8], &[u8])> = all.iter().map(|(key, value)| (&key[..], &value[..])).collect();
    assert_eq!(all, [(&b"a/1"[..], &b"1"[..]), (b"b", b"3"), (b"first", b"value")]);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn three_nodes_survive_leader_failure() -> TestResult {
    let mut cluster = Cluster::with_nodes(3).await?;
    let leader = cluster.leader().await?;
    let members = cluster.node(leader).members();
    let roles: Vec<_> = members.iter().map(|m| (m.node.0, m.voter, m.is_leader)).collect();
    assert_eq!(roles, [1, 2, 3].map(|node| (node, true, node == leader)));
    let others: Vec<u16> = [1, 2, 3].into_iter().filter(|node| *node != leader).collect();
    let metadata = cluster.make_coordinator(others[0]).await?;
    let writes = (0..50).map(|n| {
        let metadata = metadata.clone();
        tokio::spawn(async move { put(&metadata, &format!("before/{n}"), "x").await })
    });
    for write in writes.collect::<Vec<_>>() {
        write.await??;
    }
    // This value exceeds the normal size limit of an append request.
    put(&metadata, "large", &"x".repeat(2 << 20)).await?;
    // Every node eventually reports a lag of zero for all members.
    let has_no_lag = |node: u16| cluster.node(node).members().iter().all(|member| member.lag == Some(0));
    eventually("all nodes report zero lag", || [1, 2, 3].into_iter().all(has_no_lag)).await?;
    cluster.kill(leader).await?;
    for n in 0..20 {
        put(&metadata, &format!("after/{n}"), "x").await?;
    }
    // A new coordinator sees all acknowledged writes.
    let next = cluster.make_coordinator(others[1]).await?;
    let branch = begin(&next).await?;
    assert_eq!((meta(&branch).list(b"before/")?.len(), meta(&branch).list(b"after/")?.len()), (50, 20));
    assert_eq!(put(&metadata, "late", "x").await.map_err(|e| e.kind()), Err(ErrorKind::CoordinatorChanged));
    assert_eq!(get(&next, "late").await?, None);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn partitioned_coordinator_gets_commit_outcome_after_healing() -> TestResult {
    let cluster = Cluster::with_nodes(3).await?;
    let old = cluster.make_coordinator(1).await?;
    put(&old, "a", "1").await?;
    cluster.isolate(1);
    let pending_write = tokio::spawn({
        let old = old.clone();
        async move { put(&old, "a", "2").await }
    });
    let new = cluster.make_coordinator(2).await?;
    assert_eq!(get(&new, "a").await?.as_deref(), Some("1"));
    put(&new, "a", "3").await?;
    assert!(!pending_write.is_finished(), "the outcome cannot be known during the partition");
    cluster.network.heal();
    assert_eq!(pending_write.await?.map_err(|e| e.kind()), Err(ErrorKind::CoordinatorChanged));
    assert_eq!(begin(&old).await.map(|_| ()).map_err(|e| e.kind()), Err(ErrorKind::CoordinatorChanged));
    assert_eq!(get(&new, "a").await?.as_deref(), Some("3"));
    Ok(())
}

/// The coordinator writes while its link to the leader is repeatedly cut at arbitrary times.
#[tokio::test(flavor = "multi_thread")]
async fn lost_responses_do_not_duplicate_or_drop_writes() -> TestResult {
    let cluster = Cluster::with_nodes(3).await?;
    let leader = cluster.leader().await?;
    let coordinator = if leader == 1 { 2 } else { 1 };
    let metadata = cluster.make_coordinator(coordinator).await?;
    let network = cluster.network.clone();
    let link_cutter = tokio::spawn(async move {
        for after in (1..=30).cycle() {
            let (from, to) = if after % 2 == 0 { (coordinator, leader) } else { (leader, coordinator) };
            sleep(Duration::from_millis(5 * after)).await;
            network.cut(&address(from), &address(to));
            sleep(Duration::from_millis(5)).await;
            network.heal();
        }
    });
    for n in 0..60u32 {
        // If an earlier write were applied twice, this read would return an old value.
        let last = get(&metadata, "last").await?;
        assert_eq!(last, n.checked_sub(1).map(|last| last.to_string()));
        put(&metadata, "last", &n.to_string()).await?;
    }
    link_cutter.abort();
    cluster.network.heal();
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn all_nodes_recover_from_their_stores() -> TestResult {
    let mut cluster = Cluster::with_nodes(3).await?;
    let metadata = cluster.make_coordinator(1).await?;
    for n in 0..2 * SNAPSHOT_INTERVAL {
        put(&metadata, &format!("n/{n}"), "x").await?;
    }
    drop(metadata);
    for node in 1..=3 {
        cluster.kill(node).await?;
    }
    for node in 1..=3 {
        assert_eq!(cluster.start(node).await?.cluster(), Some(CLUSTER));
    }
    let metadata = cluster.make_coordinator(2).await?;
    assert_eq!(meta(&begin(&metadata).await?).list(b"n/")?.len() as u64, 2 * SNAPSHOT_INTERVAL);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn late_joiner_receives_a_snapshot() -> TestResult {
    let mut cluster = Cluster::with_nodes(1).await?;
    let metadata = cluster.make_coordinator(1).await?;
    // This makes the snapshot span several chunks.
    let large = "x".repeat(5 << 20);
    put(&metadata, "large", &large).await?;
    for n in 0..4 * SNAPSHOT_INTERVAL {
        put(&metadata, "last", &n.to_string()).await?;
    }
    cluster.start(2).await?.join(&[address(1)]).await?;
    let metadata = cluster.make_coordinator(2).await?;
    assert_eq!(get(&metadata, "large").await?.map(|value| value.len()), Some(large.len()));
    assert_eq!(get(&metadata, "last").await?, Some((4 * SNAPSHOT_INTERVAL - 1).to_string()));
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn members_can_be_removed_and_rejoin_with_empty_disk() -> TestResult {
    let mut cluster = Cluster::with_nodes(3).await?;
    let ids = |cluster: &Cluster| cluster.node(1).members().iter().map(|m| m.node.0).collect::<Vec<_>>();
    cluster.node(2).remove(NodeId(3)).await?;
    eventually("there are two members", || ids(&cluster) == [1, 2]).await?;
    eventually("node 3 sees that it is not a voter", || {
        cluster.node(3).members().iter().all(|m| m.node != NodeId(3) || !m.voter)
    })
    .await?;
    eventually("node 3 detects its removal", || *cluster.node(3).is_removed().borrow()).await?;
    cluster.kill(3).await?;
    cluster.wipe(3);
    cluster.start(3).await?.join(&[address(2)]).await?;
    eventually("there are three members", || ids(&cluster) == [1, 2, 3]).await?;

    // A member that loses its disk without being removed no longer has the entries that it acknowledged, so it must
    // also rejoin.
    cluster.kill(2).await?;
    cluster.wipe(2);
    cluster.start(2).await?.join(&[address(3), address(1)]).await?;
    let metadata = cluster.make_coordinator(2).await?;
    assert_eq!(get(&metadata, "first").await?.as_deref(), Some("value"));

    // The ID of a live node cannot be reused.
    let duplicate = cluster.start_duplicate(3).await?;
    let result = duplicate.join(&[address(1)]).await;
    assert_eq!(result.map_err(|e| e.kind()), Err(ErrorKind::DuplicateObject));

    // The leader can be removed too.
    let leader = cluster.leader().await?;
    let remaining_nodes: Vec<u16> = [1, 2, 3].into_iter().filter(|node| *node != leader).collect();
    cluster.node(remaining_nodes[0]).remove(NodeId(leader)).await?;
    eventually("there are two members", || {
        cluster.node(remaining_nodes[1]).members().iter().map(|m| m.node.0).eq(remaining_nodes.iter().copied())
    })
    .await?;
    eventually("the old leader detects its removal", || *cluster.node(leader).is_removed().borrow()).await?;
    put(&cluster.make_coordinator(remaining_nodes[1]).await?, "a", "1").await?;
    assert!(remaining_nodes.iter().all(|node| !*cluster.node(*node).is_removed().borrow()));
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn member_can_move_to_another_address() -> TestResult {
    let mut cluster = Cluster::with_nodes(2).await?;
    cluster.kill(2).await?;
    cluster.restart_at_new_address(2).await?.join(&[address(1)]).await?;
    let metadata = cluster.make_coordinator(1).await?;
    put(&metadata, "a", "1").await?;
    let members = cluster.node(1).members();
    assert_eq!(
        members.iter().map(|m| (&*m.address, m.voter)).collect::<Vec<_>>(),
        [("node1:1", true), ("node102:1", true)]
    );
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn spare_node_joins_when_invited() -> TestResult {
    let mut cluster = Cluster::with_nodes(2).await?;
    let spare = cluster.start(3).await?;
    let error_kind = |invited: Result<NodeId, Error>| invited.map_err(|error| error.kind());
    // A node that is not waiting for an invitation rejects it.
    assert_eq!(error_kind(cluster.node(2).invite(&address(3)).await), Err(ErrorKind::NotInPrerequisiteState));
    assert_eq!(error_kind(cluster.node(2).invite(&address(1)).await), Err(ErrorKind::DuplicateObject));
    assert_eq!(error_kind(cluster.node(2).invite("nobody:1").await), Err(ErrorKind::SiteUnavailable));
    let invited = spare.wait_for_invitation();
    let join_task = tokio::spawn(async move { spare.join(&invited.await).await });
    assert_eq!(cluster.node(2).invite(&address(3)).await?, NodeId(3));
    assert_eq!(join_task.await??, CLUSTER);
    let members = cluster.node(2).members();
    assert!(members.len() >= 2 && members.iter().all(|member| member.voter));
    Ok(())
}

/// A handler that rejects every request, as a node of another cluster does.
struct ForeignClusterHandler;

#[dyn_async]
impl RpcHandler for ForeignClusterHandler {
    async fn handle_call(&self, _: NodeId, _: Bytes) -> Result<Bytes, Error> {
        Err(Error::new(ErrorKind::InvalidAuthorization, "another cluster"))
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn check_cluster_rejects_addresses_of_another_cluster() -> TestResult {
    let cluster = Cluster::with_nodes(2).await?;
    let foreign_address = "elsewhere:1".to_owned();
    cluster
        .network
        .listen(&foreign_address, RpcHandlers::default().with(Service::Consensus, Arc::new(ForeignClusterHandler)));
    let unreachable = "nobody:1".to_owned();
    for (addresses, expected) in [
        (vec![], None),
        (vec![unreachable.clone(), address(1)], None),
        (vec![foreign_address.clone(), address(2)], None),
        (vec![unreachable, foreign_address, address(1)], Some(ErrorKind::InvalidAuthorization)),
    ] {
        let result = check_cluster(&*cluster.network.transport(NodeId(1), &address(1)), &address(1), &addresses).await;
        assert_eq!(result.err().map(|error| error.kind()), expected, "{addresses:?}");
    }
    Ok(())
}

/// Every node can commit metadata in an epoch until the node is fenced.
#[tokio::test(flavor = "multi_thread")]
async fn fenced_node_cannot_commit() -> TestResult {
    let cluster = Cluster::with_nodes(3).await?;
    let metadata = cluster.make_coordinator(1).await?;
    put(&metadata, "a", "1").await?;
    let epoch = cluster.node(1).register().borrow().ok_or("there is no coordinator")?.epoch;
    let writer_id = Consensus::generate_incarnation_id();
    let other = cluster.node(2).metadata_site(epoch, writer_id);
    put(&other, "a", "2").await?;
    cluster.node(1).wait_until_caught_up().await?;
    assert_eq!(get(&metadata, "a").await?.as_deref(), Some("2"));
    cluster.node(1).fence(epoch, writer_id).await?;
    let result = put(&other, "a", "3").await.map_err(|error| error.kind());
    assert_eq!(result, Err(ErrorKind::CoordinatorChanged));
    put(&metadata, "b", "1").await?;
    put(&cluster.node(3).metadata_site(epoch, Consensus::generate_incarnation_id()), "b", "2").await?;
    put(&cluster.node(2).metadata_site(epoch, Consensus::generate_incarnation_id()), "c", "1").await?;
    assert_eq!(get(&metadata, "a").await?.as_deref(), Some("2"));
    Ok(())
}
