//! The leaf through which a plan reads rows that come from no table, such as those of the row evaluator.

use arrow::array::RecordBatch;
use arrow::datatypes::SchemaRef;
use datafusion_common::{Result, internal_err};
use datafusion_datasource::memory::MemorySourceConfig;
use datafusion_datasource::source::DataSourceExec;
use datafusion_expr::{TableScan, TableSource};
use datafusion_physical_plan::ExecutionPlan;
use datafusion_physical_plan::streaming::{PartitionStream, StreamingTableExec};
use std::sync::Arc;

/// Rows in one partition, as a table.
pub(crate) struct ComputedRows {
    schema: SchemaRef,
    rows: Rows,
}

enum Rows {
    Ready(Vec<RecordBatch>),
    Streamed(Arc<dyn PartitionStream>),
}

impl ComputedRows {
    /// Creates a table of rows that are already in memory.
    pub(crate) fn ready(schema: SchemaRef, batches: Vec<RecordBatch>) -> Result<Self> {
        if !batches.iter().all(|batch| schema.contains(batch.schema_ref())) {
            return internal_err!("a batch does not have the columns of its table");
        }
        Ok(ComputedRows { schema, rows: Rows::Ready(batches) })
    }

    /// Creates a table whose rows are computed while the plan runs.
    pub(crate) fn streamed(stream: Arc<dyn PartitionStream>) -> Self {
        ComputedRows { schema: stream.schema().clone(), rows: Rows::Streamed(stream) }
    }

    /// Returns the operator for a scan of these rows.
    pub(super) fn operator(&self, scan: &TableScan) -> Result<Arc<dyn ExecutionPlan>> {
        let schema = self.schema.clone();
        match &self.rows {
            Rows::Ready(batches) => {
                let partitions = std::slice::from_ref(batches);
                let source = MemorySourceConfig::try_new(partitions, schema, scan.projection.clone())?;
                Ok(Arc::new(DataSourceExec::new(Arc::new(source))))
            }
            Rows::Streamed(stream) => {
                let partitions = vec![stream.clone()];
                let columns = scan.projection.as_deref();
                Ok(Arc::new(StreamingTableExec::try_new(schema, partitions, columns, None, false, scan.fetch)?))
            }
        }
    }
}

impl TableSource for ComputedRows {
    fn schema(&self) -> SchemaRef {
        self.schema.clone()
    }
}
