//! The messages that tell clients and the log why this node is not yet a cluster member.
//!
//! Invariant: each reason names the operator's next step and is logged once. Clients see it before they have
//! authenticated, so it contains no address of another node.

use std::collections::BTreeSet;
use std::time::Duration;

use atoll_front::{Availability, Unavailable};
use atoll_model::{Error, ErrorKind, NodeId};
use atoll_peers::marks::HighWaterMarks;
use tokio::sync::watch;
use tokio::time::{Instant, sleep_until};

use super::majority_errors::format_nodes;
use super::term::no_coordinator;

/// The interval between updates of the reason.
const REPORT_INTERVAL: Duration = Duration::from_millis(200);

/// Awaits `work`. Starting at the instant `from`, rejects clients with the current `reason`.
pub(super) async fn report_reason_while<T>(
    availability: &watch::Sender<Availability>,
    from: Instant,
    reason: impl Fn() -> Error,
    work: impl Future<Output = T>,
) -> T {
    let report = async {
        let mut next = from;
        let mut logged = String::new();
        loop {
            sleep_until(next).await;
            next = Instant::now() + REPORT_INTERVAL;
            let reason = reason();
            if logged != reason.message() {
                tracing::info!(detail = reason.detail_text(), hint = reason.hint_text(), "{}", reason.message());
                logged = reason.message().to_owned();
            }
            availability.send_modify(|published| *published = Err(Unavailable::Indefinite(reason)));
        }
    };
    let output = tokio::select! {
        biased;
        output = work => output,
        never = report => never,
    };
    availability.send_modify(|published| *published = Err(no_coordinator()));
    output
}

/// Returns the reason for a node that has found no cluster through its join list.
pub(super) fn for_cluster(me: NodeId, marks: &HighWaterMarks) -> Error {
    if marks.contacting_cluster().is_some() {
        return for_admission(me, marks);
    }
    Error::new(ErrorKind::CannotConnectNow, "this node is waiting to join a cluster")
        .detail("No node in its join list has responded as a member of a cluster.")
        .hint(
            "For a new cluster, start all nodes in the join list and run \"atoll init\" once. For an existing cluster, \
             start a majority of its nodes.",
        )
}

/// Returns the reason for a node that has found its cluster but is not a voter yet.
pub(super) fn for_admission(me: NodeId, marks: &HighWaterMarks) -> Error {
    let voters = marks
        .rejoining_cluster()
        .or_else(|| marks.contacting_cluster())
        .map(|former| former.roster.voters)
        .unwrap_or_default();
    Error::new(ErrorKind::CannotConnectNow, "this node is waiting for a majority of its cluster to admit it")
        .detail("A node with an empty or outdated data directory does not count towards that majority.")
        .hint(admission_hint(me, &voters))
}

fn admission_hint(me: NodeId, voters: &BTreeSet<NodeId>) -> String {
    let others: Vec<NodeId> = voters.iter().copied().filter(|node| *node != me).collect();
    let nodes = format_nodes(&others);
    if voters.len() == 2 && voters.contains(&me) {
        return format!(
            "In a cluster of two, {nodes} alone is not a majority. Start this node with its current data directory. \
             If that is lost, restore a backup into a new cluster, or use \"atoll salvage\"."
        );
    }
    format!("Start {nodes}, or check the network between the nodes.")
}

/// Returns the reason for a member whose advertised address differs from the recorded one.
pub(super) fn for_new_address() -> Error {
    Error::new(ErrorKind::CannotConnectNow, "this node is waiting for its cluster to record its new address")
        .detail("This requires a majority of the nodes to be reachable at their recorded addresses.")
        .hint(
            "Start the other nodes, and change the advertised address of one node at a time. With a host name in \
             --cluster-advertise, IP addresses can change freely.",
        )
}

/// Returns the reason for a member whose cluster must be upgraded offline.
pub(super) fn for_conversion() -> Error {
    Error::new(ErrorKind::CannotConnectNow, "this node is waiting for a majority of its cluster to run this release")
        .hint("Start the other nodes on this release.")
}

/// Returns the reason for a witness in a cluster that can still have nodes of an earlier release.
pub(super) fn for_upgrade() -> Error {
    Error::new(ErrorKind::CannotConnectNow, "this witness is waiting for the upgrade of its cluster")
        .hint("Upgrade and start all nodes, or restart this node without --witness.")
}

/// Returns the reason for a spare node that advertises `address`.
pub(super) fn for_invitation(address: &str) -> Error {
    Error::new(ErrorKind::CannotConnectNow, "this node is waiting for a cluster to add it")
        .detail("The node was started with --spare.")
        .hint(format!("Run ADD NODE '{address}' on a node of the cluster."))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_hint_asks_for_other_nodes_only_if_they_can_form_a_majority() {
        let hint = |voters: &[u16]| admission_hint(NodeId(1), &voters.iter().copied().map(NodeId).collect());
        assert!(hint(&[1, 2]).starts_with("In a cluster of two, node 2 alone is not a majority."));
        assert!(hint(&[1, 2, 3]).starts_with("Start nodes 2 and 3,"));
        assert!(hint(&[2, 3]).starts_with("Start nodes 2 and 3,"));
        assert!(hint(&[2]).starts_with("Start node 2,"));
    }
}
