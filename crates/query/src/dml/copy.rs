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
    omitted_columns: Vec<usize>,
    types: Arc<[SqlType]>,
    rows: u64,
}

impl CopySink {
    /// Creates a sink for rows that supply the columns at `positions`.
    pub(crate) fn new(cx: StatementContext, table: Arc<Table>, positions: Vec<usize>) -> Self {
        let omitted_columns = (0..table.columns.len()).filter(|p| !positions.contains(p)).collect();
        let types = positions.iter().map(|p| table.columns[*p].ty.clone()).collect();
        CopySink { cx, table, positions, omitted_columns, types, rows: 0 }
    }

    async fn write(&mut self, input_rows: Vec<Row>) -> Result<()> {
        self.cx.check_cancelled()?;
        let rows: Vec<Row> = if self.has_all_columns() {
            input_rows
        } else {
            let mut rows: Vec<Row> = input_rows
                .into_iter()
                .map(|values| {
                    let mut row = vec![Value::Null; self.table.columns.len()];
                    for (value, position) in values.into_iter().zip(&self.positions) {
                        row[*position] = value;
                    }
                    row
                })
                .collect();
            defaults::fill(&self.cx, &self.table, &mut rows, &self.omitted_columns).await?;
            rows
        };
        check_rows(&self.cx, &self.table, &rows)?;
        self.rows += rows.len() as u64;
        self.cx.txn.write(&self.table, rows.into_iter().map(RowChange::Insert).collect()).await
    }

    /// Returns true if the input has all columns of the table in order, so no defaults are needed.
    fn has_all_columns(&self) -> bool {
        self.omitted_columns.is_empty() && self.positions.iter().enumerate().all(|(i, p)| i == *p)
    }
}

#[dyn_async]
impl RowSink for CopySink {
    async fn push(&mut self, batch: RecordBatch) -> Result<()> {
        let types = self.types.clone();
        let mut chunks = (0..batch.num_rows()).step_by(WRITE_CHUNK_ROWS).map(|offset| {
            let chunk = batch.slice(offset, WRITE_CHUNK_ROWS.min(batch.num_rows() - offset));
            let types = types.clone();
            tokio::spawn(async move { rows::from_batch(&chunk, &types) })
        });
        let mut next = chunks.next();
        while let Some(input_rows) = next {
            let input_rows = input_rows.await.map_err(|panic| Error::internal(panic.to_string()))??;
            // Convert the next chunk while this one is being written.
            next = chunks.next();
            self.write(input_rows).await?;
        }
        Ok(())
    }

    async fn finish(self: Box<Self>) -> Result<u64> {
        Ok(self.rows)
    }
}
