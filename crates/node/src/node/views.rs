//! The data behind the system views. Nodes that do not respond are omitted.

use crate::background::replicas::{self, ReplicaManager};
use crate::background::scrub;
use crate::background::splits::SplitManager;
use crate::cluster::term::NodeRequest;
use crate::concurrency::deadlocks;
use crate::shared::context::NodeContext;
use atoll_macros::dyn_async;
use atoll_model::{RelationId, Timestamp};
use atoll_ports::cluster::{ClusterViews, EndedTransaction, InDoubt, MoveInfo, NodeTransactionId, TransactionInfo};
use atoll_ports::group::GroupInfo;
use atoll_ports::leaderless::{LeaderlessReplicaInfo, LostUpdate};
use atoll_ports::scrub::{Damage, ScrubInfo};
use std::cmp::Reverse;
use std::collections::HashMap;
use std::sync::Arc;

/// Collects the state of this node and of the other nodes.
pub(super) struct Views {
    pub(super) node: Arc<NodeContext>,
    pub(super) replicas: Arc<ReplicaManager>,
    pub(super) splits: Arc<SplitManager>,
}

impl Views {
    /// Returns the open transactions on this node.
    pub(super) fn local_transactions(&self) -> Vec<TransactionInfo> {
        let mut all = self.node.coordinator.running_commits();
        let committing: Vec<u64> = all.iter().filter_map(|t| t.id).collect();
        all.extend(self.node.active.all().iter().filter(|t| !committing.contains(&t.number())).map(|t| t.info()));
        all
    }

    /// Returns the moves, splits and merges that this node tracks.
    pub(super) fn local_moves(&self) -> Vec<MoveInfo> {
        let mut moves = replicas::list_moves(&self.replicas);
        moves.extend(self.splits.moves());
        moves
    }
}

#[dyn_async]
impl ClusterViews for Views {
    async fn moves(&self) -> Vec<MoveInfo> {
        match self.node.role.follower_term() {
            // Fall back to local information if the coordinator does not respond.
            Some(term) => term.call_coordinator(&NodeRequest::Moves).await.unwrap_or_else(|_| self.local_moves()),
            None => self.local_moves(),
        }
    }

    fn is_blocking(&self, transaction: u64) -> bool {
        self.node.deadlocks().is_blocking(transaction)
    }

    async fn damage(&self) -> Vec<Damage> {
        let mut findings = scrub::list_damage(&self.node).await.unwrap_or_default();
        findings.extend(self.node.role.term.iter().flat_map(|term| scrub::list_resets(&term.links().resets())));
        findings.sort_by_key(|damage| Reverse(damage.found_at));
        findings
    }

    async fn scrubs(&self) -> Vec<ScrubInfo> {
        scrub::list_scrubs(&self.node).await.unwrap_or_default()
    }

    async fn waits(&self) -> Vec<(NodeTransactionId, NodeTransactionId)> {
        let to_view_id = |(incarnation, number): deadlocks::ClusterTxnId| {
            ((incarnation != self.node.coordinator.me()).then_some(incarnation.node), number)
        };
        self.node
            .deadlocks()
            .all_waits()
            .await
            .locks
            .into_iter()
            .map(|(waiter, holder)| (to_view_id(waiter), to_view_id(holder)))
            .collect()
    }

    async fn leaderless_replicas(&self) -> Vec<LeaderlessReplicaInfo> {
        let Some(replicator) = &self.node.replicator else { return vec![] };
        replicator.all_replicas().await
    }

    async fn lost_updates(&self, table: RelationId) -> Vec<LostUpdate> {
        let Some(replicator) = &self.node.replicator else { return vec![] };
        replicator.lost_updates(table).await
    }

    async fn transactions(&self) -> Vec<TransactionInfo> {
        self.node.role.gather_from_peers(self.local_transactions(), &NodeRequest::Transactions).await
    }

    async fn in_doubt(&self) -> Vec<InDoubt> {
        self.node.coordinator.in_doubt().await
    }

    async fn transactions_log(&self) -> Vec<EndedTransaction> {
        let (mut all, timestamps) = tokio::join!(
            self.node
                .role
                .gather_from_peers(self.node.coordinator.ended_transactions(), &NodeRequest::EndedTransactions),
            self.node.role.gather_from_peers(vec![], &NodeRequest::CommitTimestamps)
        );
        // The timestamps of other nodes' transactions arrive in a separate response.
        let timestamps: HashMap<String, Timestamp> = timestamps.into_iter().collect();
        for transaction in &mut all {
            transaction.timestamp = transaction.timestamp.or_else(|| timestamps.get(&transaction.name).copied());
        }
        all.sort_by_key(|transaction| Reverse(transaction.ended_at));
        // Entries loaded from the store at the start of a term appear on several nodes.
        all.dedup_by(|a, b| a.name == b.name);
        all
    }

    async fn groups(&self) -> Vec<GroupInfo> {
        self.node.sites.hosts.infos().await
    }
}
