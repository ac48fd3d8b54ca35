//! Performs [steps](Step) on any branch.

use super::{Branch, KeyRange, LockWait, Replica, RowChunk, ScanRequest, Step, StepAction, StepResult};
use crate::rows::value_at;
use atoll_model::{Result, Row};
use futures::TryStreamExt as _;
use futures::future::BoxFuture;

const SCAN_BATCH_ROWS: usize = 1024;

/// Performs steps with one call of the branch for each operation.
///
/// # Errors
/// The error of the first step that fails. The earlier ones keep their effects.
pub fn perform_steps<'a>(branch: &'a dyn Branch, steps: &'a [Step]) -> BoxFuture<'a, Result<Vec<StepResult>>> {
    Box::pin(async move {
        let mut results = Vec::with_capacity(steps.len());
        for step in steps {
            results.push(perform(branch, &step.replica, &step.action).await?);
        }
        Ok(results)
    })
}

async fn perform(branch: &dyn Branch, replica: &Replica, action: &StepAction) -> Result<StepResult> {
    match action {
        StepAction::Apply(changes) => branch.apply(replica, changes.clone()).await.map(|()| StepResult::Applied),
        StepAction::Lock(keys, mode) => branch.lock(replica, keys, *mode, LockWait::Wait).await.map(StepResult::Locked),
        StepAction::FindUnique(index, all_values, mode) => {
            let mut rows = Vec::with_capacity(all_values.len());
            for values in all_values {
                rows.push(branch.find_unique(replica, *index, values, *mode).await?);
            }
            Ok(StepResult::Found(rows))
        }
        StepAction::Scan { index, prefixes, columns, limit } => {
            let mut rows = Vec::new();
            for prefix in prefixes {
                if rows.len() >= *limit {
                    break;
                }
                let request = ScanRequest {
                    columns: columns.clone(),
                    index: *index,
                    range: KeyRange::prefix(prefix.clone()),
                    reverse: false,
                    limit: Some(limit - rows.len()),
                    batch_size: SCAN_BATCH_ROWS,
                };
                let mut chunks = branch.scan_rows(replica, request)?;
                while let Some(chunk) = chunks.try_next().await? {
                    rows.extend(rows_of(chunk, replica, columns)?);
                }
            }
            Ok(StepResult::Scanned(rows))
        }
    }
}

fn rows_of(chunk: RowChunk, replica: &Replica, columns: &[usize]) -> Result<Vec<Row>> {
    let batch = match chunk {
        RowChunk::Decoded { rows, .. } => return Ok(rows),
        RowChunk::Batch(batch) => batch,
    };
    let row = |index: usize| -> Result<Row> {
        let arrays = batch.columns().iter().zip(columns);
        arrays.map(|(array, position)| value_at(array, index, &replica.table.columns[*position].ty)).collect()
    };
    (0..batch.num_rows()).map(row).collect()
}
