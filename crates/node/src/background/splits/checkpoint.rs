//! The stored progress of a repartition, from which its copy resumes after a crash or on a new coordinator.
//!
//! Invariant: the targets have all rows up to the checkpoint. It may lag, and a repartition without one starts at its
//! first row. Rows that the targets have are not written again.

use super::RepartitionId;
use crate::background::chunking::checkpoint_branch;
use crate::metadata::persist;
use crate::rows::Key;
use crate::shared::context::NodeContext;
use atoll_model::{RelationId, Result};
use serde::{Deserialize, Serialize};

const FORMAT: u32 = 1;

/// The last copied row of a repartition.
#[derive(Serialize, Deserialize)]
pub(super) struct CopyCheckpoint {
    pub(super) table: RelationId,
    /// The position of its source fragment.
    pub(super) fragment_index: usize,
    pub(super) last_key: Key,
    /// The number of rows copied so far, for `atoll.moves`.
    pub(super) rows: u64,
}

impl CopyCheckpoint {
    pub(super) async fn load(node: &NodeContext, id: RepartitionId) -> Result<Option<CopyCheckpoint>> {
        let branch = node.home.branch().await?;
        let key = persist::repartition_checkpoint_key(id);
        // An unreadable checkpoint only costs time.
        Ok(persist::read(&*branch, "repartition checkpoint", &key, FORMAT).unwrap_or_default())
    }

    pub(super) async fn save(&self, node: &NodeContext, id: RepartitionId) -> Result<()> {
        let branch = checkpoint_branch(node).await?;
        persist::write(&*branch, &persist::repartition_checkpoint_key(id), FORMAT, self)?;
        branch.commit().await.map(drop)
    }

    pub(super) async fn remove(node: &NodeContext, id: RepartitionId) -> Result<()> {
        let branch = checkpoint_branch(node).await?;
        persist::remove(&*branch, &persist::repartition_checkpoint_key(id))?;
        branch.commit().await.map(drop)
    }
}
