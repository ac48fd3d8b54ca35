//! Filters and projections whose expressions have faster kernels, and filters of rows that can be wide.
//!
//! DataFusion's filter collects thousands of rows for each batch, whatever their size. This one keeps the batches of
//! its input apart, which are bounded in bytes.
//!
//! Invariant: the planned node keeps its expressions, from which DataFusion has derived orders and partitionings.

use super::batches;
use super::exec::{Operator, Output, Plan, Task};
use crate::read::kernels::{accelerate, accelerate_condition};
use arrow::compute::filter_record_batch;
use arrow::datatypes::{DataType, Schema};
use atoll_macros::dyn_async;
use datafusion_common::Result;
use datafusion_common::cast::as_boolean_array;
use datafusion_physical_expr::PhysicalExprRef;
use datafusion_physical_plan::filter::FilterExec;
use datafusion_physical_plan::projection::ProjectionExec;
use futures::TryStreamExt;
use std::sync::Arc;

pub(super) struct Map {
    /// With a condition, the columns are those of the input.
    columns: Vec<PhysicalExprRef>,
    condition: Option<PhysicalExprRef>,
}

impl Map {
    /// Returns `None` if DataFusion's own operator will do.
    pub fn of(plan: &Plan) -> Result<Option<Map>> {
        let mut map = if let Some(filter) = plan.downcast_ref::<FilterExec>() {
            let columns = match filter.projection() {
                Some(positions) => positions.iter().copied().map(batches::column).collect(),
                None => batches::columns(0..plan.schema().fields().len()),
            };
            Map { columns, condition: Some(filter.predicate().clone()) }
        } else if let Some(projection) = plan.downcast_ref::<ProjectionExec>() {
            Map { columns: projection.expr().iter().map(|column| column.expr.clone()).collect(), condition: None }
        } else {
            return Ok(None);
        };
        let schema = plan.children()[0].schema();
        let mut is_faster = false;
        let rewrite = if map.condition.is_some() { accelerate_condition } else { accelerate };
        for expr in map.columns.iter_mut().chain(&mut map.condition) {
            let faster = rewrite(expr.clone(), &schema)?;
            is_faster |= !Arc::ptr_eq(expr, &faster);
            *expr = faster;
        }
        let may_collect_wide_rows = map.condition.is_some() && !has_fixed_width(&plan.schema());
        Ok((is_faster || may_collect_wide_rows).then_some(map))
    }
}

fn has_fixed_width(schema: &Schema) -> bool {
    let mut types = schema.fields().iter().map(|field| field.data_type());
    types.all(|ty| ty.is_primitive() || *ty == DataType::Boolean)
}

#[dyn_async]
impl Operator for Map {
    async fn run(&self, task: &Task, output: &mut Output) -> Result<()> {
        let mut input = task.start(0, task.partition)?;
        while let Some(batch) = input.try_next().await? {
            let mut columns = batches::evaluate(&self.columns, &batch)?;
            let mut rows = batch.num_rows();
            if let Some(condition) = &self.condition {
                let passes = condition.evaluate(&batch)?.into_array(rows)?;
                let kept = filter_record_batch(&batches::unnamed(columns, rows)?, as_boolean_array(&passes)?)?;
                (_, columns, rows) = kept.into_parts();
            }
            output.send(columns, rows).await?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::read::operators::install;
    use arrow::array::{ArrayRef, BooleanArray, RecordBatch, StringArray};
    use datafusion_datasource::memory::MemorySourceConfig;
    use datafusion_execution::TaskContext;
    use datafusion_physical_expr::expressions::col;
    use datafusion_physical_plan::collect;

    #[tokio::test]
    async fn filter_does_not_combine_batches_of_text() -> Result<()> {
        let columns: [(&str, ArrayRef); 2] = [
            ("passes", Arc::new(BooleanArray::from(vec![Some(true), None, Some(false), Some(true)]))),
            ("text", Arc::new(StringArray::from(vec!["a", "b", "c", "d"]))),
        ];
        let batch = RecordBatch::try_from_iter(columns)?;
        let schema = batch.schema();
        let source = MemorySourceConfig::try_new_exec(&[vec![batch; 3]], schema.clone(), None)?;
        let filter = Arc::new(FilterExec::try_new(col("passes", &schema)?, source)?);
        let batches = collect(install(filter)?, Arc::new(TaskContext::default())).await?;
        assert_eq!(batches.iter().map(RecordBatch::num_rows).collect::<Vec<_>>(), [2, 2, 2]);
        Ok(())
    }
}
