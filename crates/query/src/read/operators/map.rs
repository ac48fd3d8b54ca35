//! Filters and projections whose expressions have faster kernels.
//!
//! Invariant: the planned node keeps its expressions, from which DataFusion has derived orders and partitionings.

use super::batches;
use super::exec::{Operator, Output, Plan, Task};
use crate::read::kernels::{accelerate, accelerate_condition};
use atoll_macros::dyn_async;
use datafusion::arrow::compute::filter_record_batch;
use datafusion::common::Result;
use datafusion::common::cast::as_boolean_array;
use datafusion::physical_expr::PhysicalExprRef;
use datafusion::physical_plan::filter::FilterExec;
use datafusion::physical_plan::projection::ProjectionExec;
use futures::TryStreamExt;
use std::sync::Arc;

pub(super) struct Map {
    /// With a condition, the columns are those of the input.
    columns: Vec<PhysicalExprRef>,
    condition: Option<PhysicalExprRef>,
}

impl Map {
    /// Returns `None` unless a kernel applies.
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
        Ok(is_faster.then_some(map))
    }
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
