//! Sequence values and hidden row IDs.
//!
//! Invariant: only the cluster coordinator allocates values of a committed sequence, and it confirms afterwards that it
//! still was the coordinator. When `setval` returns, no node has a range of earlier values.

use crate::cluster::term::{NodeRequest, Term, term_ended};
use crate::shared::context::NodeContext;
use crate::shared::sequence_ranges::RangePolicy;
use atoll_macros::dyn_async;
use atoll_model::{Error, ErrorKind, RelationId, Result, Sequence};
use atoll_ports::cluster::SequenceAllocator;
use futures::future::BoxFuture;
use std::sync::Arc;
use std::sync::atomic::{AtomicI64, Ordering};

/// Allocates sequence values, locally or at the coordinator.
#[derive(Clone)]
pub(super) struct SequenceService {
    pub(super) node: Arc<NodeContext>,
    /// The next hidden row ID, without the offset in the catalog.
    pub(super) row_ids: Arc<AtomicI64>,
}

impl SequenceService {
    /// Handles [`NodeRequest::NextValues`].
    pub(super) async fn serve_next(&self, id: RelationId, count: u32) -> Result<i64> {
        self.run_as_coordinator(self.node.sequences.next(&self.sequence(id)?, count, &self.node.home)).await
    }

    /// Handles [`NodeRequest::SetSequence`].
    pub(super) async fn serve_set(&self, id: RelationId, value: i64, called: bool) -> Result<()> {
        self.node.sequences.set(&self.sequence(id)?, value, called, &self.node.home).await
    }

    /// Handles [`NodeRequest::SequencePosition`].
    pub(super) async fn serve_position(&self, id: RelationId) -> Result<(i64, bool)> {
        self.run_as_coordinator(self.node.sequences.position(&self.sequence(id)?, &self.node.home)).await
    }

    async fn run_as_coordinator<T>(&self, work: impl Future<Output = Result<T>>) -> Result<T> {
        let epoch = self.node.role.coordinator_epoch().ok_or_else(term_ended)?;
        let output = work.await?;
        self.node.role.confirm_coordinator(epoch).await.map(|()| output)
    }

    /// Returns the term if the sequence's counter is at the coordinator, which may be this node.
    async fn coordinating_term(&self, id: RelationId) -> Option<&Arc<Term>> {
        let term = self.node.role.term.as_ref().filter(|_| self.node.role.minority.is_none())?;
        let is_committed = self.node.catalog.current.load().sequences().contains_key(&id);
        (is_committed || !self.node.sequences.is_uncommitted(id).await).then_some(term)
    }

    /// Returns the sequence if nodes take ranges of its values.
    fn sequence_with_ranges(&self, id: RelationId) -> Option<(Arc<Sequence>, RangePolicy)> {
        let catalog = self.node.catalog.current.load();
        let sequence = catalog.sequences().get(&id)?;
        RangePolicy::of(&catalog, sequence).map(|policy| (sequence.clone(), policy))
    }

    async fn next_in_cluster(&self, term: &Arc<Term>, id: RelationId, count: u32) -> Result<i64> {
        let Some((sequence, policy)) = self.sequence_with_ranges(id) else {
            return self.allocate(term, id, count).await;
        };
        let allocate = |count: u32| -> BoxFuture<'static, Result<i64>> {
            let service = self.clone();
            let term = term.clone();
            Box::pin(async move { service.allocate(&term, id, count).await })
        };
        let first = self.node.sequence_ranges.next((&sequence, policy), count, allocate).await?;
        // A node that has left the term is no longer told to discard its ranges.
        term.confirm_lease().await.map(|()| first)
    }

    async fn allocate(&self, term: &Term, id: RelationId, count: u32) -> Result<i64> {
        if self.node.role.is_coordinator() {
            match self.serve_next(id, count).await {
                Err(error) if error.kind() == ErrorKind::CoordinatorChanged => {}
                result => return result,
            }
        }
        term.call_coordinator(&NodeRequest::NextValues(id, count)).await
    }

    fn sequence(&self, id: RelationId) -> Result<Arc<Sequence>> {
        self.node
            .catalog
            .current
            .load()
            .sequences()
            .get(&id)
            .cloned()
            .or_else(|| self.node.sequences.definition(id))
            .ok_or_else(|| {
                let message = format!("sequence with id {id} was restarted or dropped by a concurrent transaction");
                Error::new(ErrorKind::SerializationFailure, message).hint("Retry the transaction.")
            })
    }
}

#[dyn_async]
impl SequenceAllocator for SequenceService {
    async fn next_values(&self, sequence: RelationId, count: u32) -> Result<i64> {
        self.node.catalog.current.load().check_primary("execute nextval()")?;
        if let Some(term) = self.coordinating_term(sequence).await {
            return Box::pin(self.next_in_cluster(term, sequence, count)).await;
        }
        self.node.sequences.next(&self.sequence(sequence)?, count, &self.node.home).await
    }

    async fn set_sequence(&self, sequence: RelationId, value: i64, called: bool) -> Result<()> {
        let Some(term) = self.coordinating_term(sequence).await else {
            return self.serve_set(sequence, value, called).await;
        };
        term.call_coordinator::<()>(&NodeRequest::SetSequence(sequence, value, called)).await?;
        if self.sequence_with_ranges(sequence).is_some() {
            self.node.sequence_ranges.discard(sequence);
            term.broadcast(&NodeRequest::DiscardSequenceRange(sequence)).await;
            term.confirm_lease().await?;
        }
        Ok(())
    }

    async fn sequence_position(&self, sequence: RelationId) -> Result<(i64, bool)> {
        if let Some(term) = self.coordinating_term(sequence).await {
            return term.call_coordinator(&NodeRequest::SequencePosition(sequence)).await;
        }
        self.node.sequences.position(&self.sequence(sequence)?, &self.node.home).await
    }

    fn row_ids(&self, count: u32) -> i64 {
        let offset = self.node.catalog.current.load().cluster_settings().row_id_offset;
        self.row_ids.fetch_add(i64::from(count), Ordering::Relaxed) + offset
    }
}
