//! Adds the existing rows to an invalid index that writers already maintain, while they continue.
//!
//! If embedded sites can compute the entries from the stored rows, they are [sorted] and merged into the index, and no
//! row is written. Otherwise a pass updates the [pending] rows.

mod pending;
mod sorted;
mod target;

use crate::statement::StatementContext;
use atoll_model::{Error, ErrorKind, IndexId, RelationId, Result};
use atoll_ports::progress::Progress;
use target::Fill;

/// Completes an index that [is ready](atoll_model::Index::is_ready), and checks its constraint. It then stays complete.
/// Runs transactions of its own, and can be repeated after an error.
pub(super) async fn fill(cx: &StatementContext, table: RelationId, index: IndexId, progress: &Progress) -> Result<()> {
    let fill = Fill { cx, table, index, progress };
    let (_, definition) = fill.resolve_committed()?;
    if !definition.is_ready() {
        return Err(Error::internal(format!("writers do not maintain index \"{}\" yet", definition.name)));
    }
    if definition.removals.is_some() {
        match Box::pin(fill.merge_sorted_entries()).await {
            Err(error) if error.kind() == ErrorKind::UniqueViolation && !definition.hidden.is_empty() => {
                Err(Box::pin(fill.with_declared_key(&error)).await.unwrap_or(error))
            }
            result => result,
        }
    } else {
        Box::pin(fill.clear_pending_rows()).await
    }
}

/// Computes the hidden columns of an index again, in one pass over the rows.
pub(super) async fn update_rows(
    cx: &StatementContext,
    table: RelationId,
    index: IndexId,
    progress: &Progress,
) -> Result<()> {
    Fill { cx, table, index, progress }.update_rows().await
}
