//! Errors for clients of a node that reaches too few nodes to join a term, and that also cannot enter minority mode
//! (serving only the data stored solely on this node). The errors name the missing nodes. They are returned immediately
//! rather than after a wait, because the situation lasts until those nodes are started.

use std::time::Duration;

use atoll_front::{Availability, Unavailable};
use atoll_model::{Error, ErrorKind, NodeId};
use atoll_peers::marks::HighWaterMarks;
use tokio::sync::watch;

use super::term::{TermManager, no_coordinator};

/// Time after startup by which a node has received heartbeats from all live nodes.
pub(super) const DISCOVERY_DELAY: Duration = Duration::from_secs(3);

impl TermManager {
    /// Keeps publishing which nodes this node is waiting for. Never returns, so the caller must cancel it.
    pub(super) async fn report_missing_nodes(&self, availability: &watch::Sender<Availability>) {
        tokio::time::sleep_until(self.heartbeats_started_at + DISCOVERY_DELAY).await;
        let mut views = self.members.changes();
        loop {
            let reason = self.missing_majority_error().map_or_else(no_coordinator, Unavailable::Indefinite);
            availability.send_modify(|published| *published = Err(reason));
            if views.changed().await.is_err() {
                // The process is shutting down.
                std::future::pending().await
            }
        }
    }

    /// Returns the reason why no coordinator can be elected, or `None` if a majority is reachable.
    fn missing_majority_error(&self) -> Option<Error> {
        let voters = self.consensus.members().into_iter().filter(|member| member.voter).map(|member| member.node);
        let (alive, missing): (Vec<NodeId>, Vec<NodeId>) =
            voters.partition(|node| *node == self.me || self.members.is_alive(*node));
        let voter_count = alive.len() + missing.len();
        let (stale, _) = self.marks.missing_voters();
        let (stale, unresponsive) = missing.into_iter().partition(|node| stale.contains(node));
        (alive.len() <= voter_count / 2).then(|| too_few_voters_error(stale, unresponsive, voter_count))
    }
}

/// Returns the error for a node that cannot yet tell whether its store is current, or cannot rejoin with a stale one.
pub(super) fn store_unverified_error(me: NodeId, marks: &HighWaterMarks) -> Error {
    let (mut stale, unresponsive) = marks.missing_voters();
    if marks.is_stale() {
        stale.push(me);
        stale.sort_unstable();
    }
    too_few_voters_error(stale, unresponsive, marks.roster().voters.len())
}

/// Returns the error for a cluster in which too few of its `voter_count` voters are usable, because some have `stale`
/// stores and others are `unresponsive`.
fn too_few_voters_error(stale: Vec<NodeId>, unresponsive: Vec<NodeId>, voter_count: usize) -> Error {
    if stale.is_empty() {
        return missing_nodes_error(&unresponsive, voter_count);
    }
    let (subject, verb) = if stale.len() == 1 { ("directory", "is") } else { ("directories", "are") };
    let message =
        format!("the data {subject} of {} {verb} empty or older than the cluster expects", format_nodes(&stale));
    let hint = match unresponsive.is_empty() {
        true => "Start these nodes with their current data directories, or restore those of all nodes from backups \
that were taken while the whole cluster was stopped."
            .to_owned(),
        false => {
            format!("Start {}. The outdated directories are then rebuilt automatically.", format_nodes(&unresponsive))
        }
    };
    Error::new(ErrorKind::CannotConnectNow, message)
        .detail(format!(
            "Serving SQL requires {} of {voter_count} nodes with current data directories.",
            voter_count / 2 + 1
        ))
        .hint(hint)
}

/// Formats a list of nodes for a message.
pub(super) fn format_nodes(nodes: &[NodeId]) -> String {
    let numbers: Vec<String> = nodes.iter().map(ToString::to_string).collect();
    match numbers.split_last() {
        Some((last, [])) => format!("node {last}"),
        Some((last, others)) => format!("nodes {} and {last}", others.join(", ")),
        None => "other nodes".to_owned(),
    }
}

/// Returns the error for missing nodes. The client may not have authenticated yet, so it contains no addresses.
fn missing_nodes_error(missing: &[NodeId], voter_count: usize) -> Error {
    let node_list = format_nodes(missing);
    Error::new(ErrorKind::CannotConnectNow, format!("this node is waiting for {node_list}, which it cannot reach"))
        .detail(format!(
            "Serving SQL requires a majority of the cluster's nodes, {} of {voter_count}.",
            voter_count / 2 + 1
        ))
        .hint(
            "Start the missing nodes. GET /status on this node's HTTP port shows their addresses. A node that was \
removed must be restarted with an empty data directory.",
        )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn error_names_the_missing_nodes() {
        let texts = |missing: &[u16], voter_count| {
            let missing: Vec<NodeId> = missing.iter().copied().map(NodeId).collect();
            let error = missing_nodes_error(&missing, voter_count);
            (error.message().to_owned(), error.detail_text().unwrap_or_default().to_owned())
        };
        let (message, detail) = texts(&[1], 2);
        assert_eq!(message, "this node is waiting for node 1, which it cannot reach");
        assert!(detail.contains("2 of 2"), "{detail}");
        let (message, detail) = texts(&[1, 3, 4], 5);
        assert_eq!(message, "this node is waiting for nodes 1, 3 and 4, which it cannot reach");
        assert!(detail.contains("3 of 5"), "{detail}");
    }

    #[test]
    fn the_verb_agrees_with_the_number_of_stale_nodes() {
        let one = too_few_voters_error(vec![NodeId(1)], vec![NodeId(2)], 3);
        assert!(one.message().starts_with("the data directory of node 1 is empty"), "{one}");
        let two = too_few_voters_error(vec![NodeId(1), NodeId(2)], vec![], 3);
        assert!(two.message().starts_with("the data directories of nodes 1 and 2 are empty"), "{two}");
    }
}
