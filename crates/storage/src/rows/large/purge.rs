//! Deletes the large values of a dropped column.

use super::format::column_prefix;
use crate::kv::{Space, Store};
use crate::rows::key::after_prefix;
use atoll_model::{ColumnId, Result};
use std::ops::Bound;
use std::sync::Arc;

/// The number of chunks to measure before other tasks may run.
const STEP_CHUNKS: usize = 64;

/// Deletes a column's large values in a fragment, like [`Store::purge_index`]. No transaction may still use them.
///
/// # Errors
/// Any read or commit error.
pub async fn purge_column(
    store: &Store,
    space: &Arc<Space>,
    fragment: u32,
    column: ColumnId,
    epoch: u64,
) -> Result<()> {
    let prefix = column_prefix(fragment, column.0);
    let end = after_prefix(prefix.clone());
    let upper = end.as_deref().map_or(Bound::Unbounded, Bound::Excluded);
    let chunks = store.view(space.clone()).scan(Bound::Included(prefix.as_slice()), upper, false);
    let mut bytes = 0;
    for (number, chunk) in chunks.enumerate() {
        bytes += chunk?.1.payload().len() as u64;
        if number.is_multiple_of(STEP_CHUNKS) {
            tokio::task::yield_now().await;
        }
    }
    if bytes > 0 {
        store.purge_index(space, &prefix, epoch).await?;
        store.reduce_size(space, fragment, bytes);
    }
    Ok(())
}
