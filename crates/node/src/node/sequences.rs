//! Sequence values and hidden row IDs.
//!
//! Invariant: only the cluster coordinator allocates values of a committed sequence.

use crate::context::NodeContext;
use crate::term::{NodeRequest, Term};
use atoll_macros::dyn_async;
use atoll_model::{Error, ErrorKind, RelationId, Result, Sequence};
use atoll_ports::cluster::SequenceAllocator;
use std::sync::Arc;
use std::sync::atomic::{AtomicI64, Ordering};

/// Allocates sequence values, locally or at the coordinator.
pub(super) struct SequenceService {
    pub(super) node: Arc<NodeContext>,
    /// The next hidden row ID.
    pub(super) row_ids: AtomicI64,
}

impl SequenceService {
    /// Returns the term if the sequence's values must be requested from the coordinator.
    fn remote_sequence_owner(&self, sequence: RelationId) -> Option<&Arc<Term>> {
        self.node.role.follower_term().filter(|_| !self.node.sequences.has_counter(sequence))
    }

    fn sequence(&self, id: RelationId) -> Result<Arc<Sequence>> {
        self.node
            .catalog
            .current
            .load()
            .sequences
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
        if let Some(term) = self.remote_sequence_owner(sequence) {
            return term.call_coordinator(&NodeRequest::NextValues(sequence, count)).await;
        }
        self.node.sequences.next(&self.sequence(sequence)?, count, &self.node.home).await
    }

    async fn set_sequence(&self, sequence: RelationId, value: i64, called: bool) -> Result<()> {
        if let Some(term) = self.remote_sequence_owner(sequence) {
            return term.call_coordinator(&NodeRequest::SetSequence(sequence, value, called)).await;
        }
        self.node.sequences.set(&self.sequence(sequence)?, value, called, &self.node.home).await
    }

    async fn sequence_position(&self, sequence: RelationId) -> Result<(i64, bool)> {
        if let Some(term) = self.remote_sequence_owner(sequence) {
            return term.call_coordinator(&NodeRequest::SequencePosition(sequence)).await;
        }
        self.node.sequences.position(&self.sequence(sequence)?, &self.node.home).await
    }

    fn row_ids(&self, count: u32) -> i64 {
        self.row_ids.fetch_add(i64::from(count), Ordering::Relaxed)
    }
}
