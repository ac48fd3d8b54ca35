//! COPY … FROM STDIN: writes the decoded batches to the table.

use super::{check_rows, defaults};
use crate::rows;
use crate::session::context::StatementContext;
use atoll_macros::dyn_async;
use atoll_model::{Error, Result, Row, SqlType, Table, Value};
use atoll_ports::session::RowSink;
use atoll_ports::site::RowChange;
use datafusion::arrow::array::RecordBatch;
use std::sync::Arc;

/// Rows per write. Small enough that the allocator reuses the row vectors instead of mapping and unmapping memory for
/// each write.
const WRITE_CHUNK_ROWS: usize = 4096;

/// Writes the rows of a COPY in the statement's transaction.
pub(crate) struct CopySink {
    cx: StatementContext,
    table: Arc<Table>,
    positions: Vec<usize>,
    missing: Vec<usize>,
    types: Arc<[SqlType]>,
    rows: u64,
}

impl CopySink {
    /// Creates a sink for rows that supply the columns at `positions`.
    pub(crate) fn new(cx: StatementContext, table: Arc<Table>, positions: Vec<usize>) -> Self {
        let missing = (0..table.columns.len()).filter(|p| !positions.contains(p)).collect();
        let types = positions.iter().map(|p| table.columns[*p].ty.clone()).collect();
        CopySink { cx, table, positions, missing, types, rows: 0 }
    }

    async fn write(&mut self, given: Vec<Row>) -> Result<()> {
        self.cx.check_cancelled()?;
        let rows: Vec<Row> = if self.has_all_columns() {
            given
        } else {
            let mut rows: Vec<Row> = given
                .into_iter()
                .map(|values| {
                    let mut row = vec![Value::Null; self.table.columns.len()];
                    for (value, at) in values.into_iter().zip(&self.positions) {
                        row[*at] = value;
                    }
                    row
                })
                .collect();
            defaults::fill(&self.cx, &self.table, &mut rows, &self.missing).await?;
            rows
        };
        check_rows(&self.cx, &self.table, &rows)?;
        self.rows += rows.len() as u64;
        self.cx.txn.write(&self.table, rows.into_iter().map(RowChange::Insert).collect()).await
    }

    /// Returns true if the input has all columns of the table in order, so no defaults are needed.
    fn has_all_columns(&self) -> bool {
        self.missing.is_empty() && self.positions.iter().enumerate().all(|(i, p)| i == *p)
    }
}

#[dyn_async]
impl RowSink for CopySink {
    async fn push(&mut self, batch: RecordBatch) -> Result<()> {
        let types = self.types.clone();
        let mut parts = (0..batch.num_rows()).step_by(WRITE_CHUNK_ROWS).map(|at| {
            let part = batch.slice(at, WRITE_CHUNK_ROWS.min(batch.num_rows() - at));
            let types = types.clone();
            tokio::spawn(async move { rows::from_batch(&part, &types) })
        });
        let mut next = parts.next();
        while let Some(given) = next {
            let given = given.await.map_err(|panic| Error::internal(panic.to_string()))??;
            // Convert the next chunk while this one is being written.
            next = parts.next();
            self.write(given).await?;
        }
        Ok(())
    }

    async fn finish(self: Box<Self>) -> Result<u64> {
        Ok(self.rows)
    }
}
