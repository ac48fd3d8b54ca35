//! Copies request IDs, which are used to detect retried writes, to the fragments that a split or merge creates.
//!
//! A request's record does not identify the rows that it wrote, so every target fragment gets all IDs of the source
//! fragments. The IDs are written before the cutover to the target fragments, outside the cutover's transaction. If the
//! cutover fails, they expire unused.
//!
//! Invariant: when a target fragment serves, each of its replicas rejects as a duplicate every ID that a source
//! fragment would have rejected.

use super::Replicator;
use super::layout::LeaderlessReplicaId;
use super::wire::LeaderlessRequest;
use atoll_model::leaderless::RequestRecord;
use atoll_model::{Fragment, FragmentId, Result, SiteId, Table};
use std::time::Duration;

const RPC_TIMEOUT: Duration = Duration::from_secs(30);

impl Replicator {
    /// Copies the request IDs of a table's source fragments to all replicas of the target fragments. The caller must
    /// have locked the table, and its replicas must have converged.
    ///
    /// # Errors
    /// `SiteUnavailable`, or any error from writing.
    pub async fn copy_request_ids(&self, table: &Table) -> Result<()> {
        self.copy_request_ids_to(table, table.source_positions(), table.target_fragments()).await
    }

    /// Like [`Replicator::copy_request_ids`], from the fragments at the positions `sources` to `targets`.
    pub(crate) async fn copy_request_ids_to(
        &self,
        table: &Table,
        sources: Vec<usize>,
        targets: &[Fragment],
    ) -> Result<()> {
        for position in sources {
            let source = &table.fragments[position];
            let Some(site) = source.replicas.first().copied() else { continue };
            let mut after = vec![];
            loop {
                let records = self.request_records((source.id, site), after).await?;
                let Some(last) = records.last() else { break };
                after = last.key.clone();
                for target_fragment in targets {
                    for target in &target_fragment.replicas {
                        self.inherit_requests((source.id, *target), target_fragment.id, records.clone()).await?;
                    }
                }
            }
        }
        Ok(())
    }

    /// Returns the next page of a replica's request records.
    pub(super) async fn request_records(
        &self,
        replica: LeaderlessReplicaId,
        after: Vec<u8>,
    ) -> Result<Vec<RequestRecord>> {
        let layout = self.layout.load_full();
        match layout.node_of(replica.1) {
            Some(node) => self.call(node, &LeaderlessRequest::Requests(replica, after), RPC_TIMEOUT).await,
            None => self.store.requests(&layout.local(replica)?.0.replica(replica.1), &after),
        }
    }

    /// Stores request records of the fragment `source` in the replica of `target_fragment` on `site`. The target
    /// fragment is not in a committed catalog yet.
    pub(super) async fn inherit_requests(
        &self,
        (source, site): (FragmentId, SiteId),
        target_fragment: FragmentId,
        records: Vec<RequestRecord>,
    ) -> Result<()> {
        let layout = self.layout.load_full();
        if let Some(node) = layout.node_of(site) {
            return self
                .call(node, &LeaderlessRequest::InheritRequests((source, site), target_fragment, records), RPC_TIMEOUT)
                .await;
        }
        let mut target_replica = layout.local((source, site))?.0.replica(site);
        target_replica.fragment = target_fragment;
        self.store.import_requests(&target_replica, &records).await
    }
}
