//! The errors that report stale stores and outdated releases to an operator.
//!
//! Invariant: each error names the affected node and the next step.

use atoll_model::{ClusterId, Error, ErrorKind, NodeId};

pub(super) fn wrong_node(owner: NodeId, node_id: NodeId) -> Error {
    let message = format!("the data directory belongs to node {owner}, not to node {node_id}");
    Error::new(ErrorKind::NotInPrerequisiteState, message)
        .hint(format!("Start it with --node-id {owner}, or give node {node_id} its own or an empty data directory."))
}

pub(super) fn diverged(node: NodeId, peer: NodeId) -> Error {
    let message = format!("this node has stopped serving because node {node} has run with an outdated data directory");
    Error::new(ErrorKind::CannotConnectNow, message)
        .detail(format!(
            "This node and node {peer} have different histories of node {node}, so each may hold commits that the \
other lacks."
        ))
        .hint(
            "Stop all nodes and decide which history to keep: see \"Lost and restored disks\" in the manual. No data \
             directory has been changed by this check.",
        )
}

pub(super) fn second_cluster(
    node_id: NodeId,
    local_cluster: ClusterId,
    remote_cluster: ClusterId,
    caller: NodeId,
    address: &str,
) -> Error {
    let message = format!("this node has stopped serving because another cluster has a node {node_id} at its address");
    Error::new(ErrorKind::CannotConnectNow, message)
        .detail(format!(
            "This node created cluster {local_cluster}, but node {caller} of cluster {remote_cluster} considers it a member."
        ))
        .hint(format!(
            "To rejoin that cluster, start this node with an empty data directory and --join {address}. To keep the \
             new cluster, stop the nodes of the old one and restart this node."
        ))
}

pub(super) fn skipped_release(peer: NodeId) -> Error {
    Error::new(ErrorKind::CannotConnectNow, format!("node {peer} still runs release 0.4.0"))
        .detail("A rolling upgrade goes from one release to the next.")
        .hint("Stop all nodes and then start them on this release, or upgrade all nodes to 0.5.0 first.")
}

pub(super) fn incomplete_upgrade(peer: NodeId) -> Error {
    let message =
        format!("node {peer} runs release 0.5.0, but the cluster has not completed its upgrade to that release");
    Error::new(ErrorKind::CannotConnectNow, message)
        .detail("A rolling upgrade needs a cluster in which no member can run an earlier release than 0.5.0.")
        .hint(
            "Run all members, including this node, on 0.5.0 until they log \"all nodes are upgraded\". Or stop all \
             nodes and then start them on this release.",
        )
}

pub(super) fn outdated_peer(peer: NodeId) -> Error {
    let message = format!("node {peer} runs an earlier release, and must be upgraded to rejoin the cluster");
    Error::new(ErrorKind::SiteUnavailable, message)
}

pub(super) fn not_compared(peer: NodeId) -> Error {
    Error::new(ErrorKind::SiteUnavailable, format!("could not compare high-water marks with node {peer}"))
}
