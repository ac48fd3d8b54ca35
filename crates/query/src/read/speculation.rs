//! Recognizes the plans that can fail where the row evaluator would not, and reads them before their rows are used.
//!
//! Invariant: reading ahead changes neither the rows nor their order. At any of its limits, the rest is streamed.

use super::operators::batches;
use super::operators::spill::{self, Page, SpillFile};
use super::{guards, map_error};
use crate::interrupt::Interrupt;
use arrow::array::RecordBatch;
use arrow::datatypes::DataType;
use atoll_model::Result;
use atoll_model::memory::Reservation;
use atoll_ports::counters::Subject;
use atoll_ports::scheduler;
use atoll_ports::session::BatchStream;
use datafusion_common::tree_node::TreeNode;
use datafusion_execution::disk_manager::DiskManager;
use datafusion_expr::{BinaryExpr, Expr, LogicalPlan, Operator};
use datafusion_physical_plan::metrics::Count;
use futures::{StreamExt, TryStreamExt, stream};
use std::sync::Arc;

/// The size of the rows that stay in memory. Further rows go to a spill file.
const MEMORY_BYTES: usize = 4 << 20;
/// The limits of reading ahead. A cursor must be able to start a result that has no practical end.
const MAX_BYTES: usize = 256 << 20;
const MAX_ROWS: usize = 10_000_000;

/// Returns true if an optimized plan may fail on a row that the query does not need, or on a value that does not fit
/// a decimal. `risks_overflow` is true if the plan was lowered with that risk.
pub(crate) fn is_speculative(plan: &LogicalPlan, risks_overflow: bool) -> bool {
    // A scalar subquery has become an aggregate, and the operators above it compute its value for all rows.
    if risks_overflow || any_operator(plan, |own| matches!(own, LogicalPlan::Aggregate(_) | LogicalPlan::Window(_))) {
        return any_operator(plan, may_fail);
    }
    any_operator(plan, |own| matches!(own, LogicalPlan::Join(_) | LogicalPlan::Limit(_)) && any_operator(own, may_fail))
}

fn any_operator(plan: &LogicalPlan, test: fn(&LogicalPlan) -> bool) -> bool {
    !matches!(plan.exists(|operator| Ok(test(operator))), Ok(false))
}

fn may_fail(operator: &LogicalPlan) -> bool {
    let has_decimal = operator.schema().fields().iter().any(|own| matches!(own.data_type(), DataType::Decimal128(..)));
    let may_overflow = |expr: &Expr| match expr {
        Expr::BinaryExpr(BinaryExpr { op, .. }) => matches!(op, Operator::Plus | Operator::Minus | Operator::Multiply),
        Expr::Cast(_) | Expr::AggregateFunction(_) | Expr::WindowFunction(_) => has_decimal,
        _ => false,
    };
    let fails =
        |expr: &Expr| guards::may_fail(expr) || !matches!(expr.exists(|part| Ok(may_overflow(part))), Ok(false));
    operator.expressions().iter().any(fails)
}

/// Reads a stream to its end or to a limit, and returns a stream of all its rows.
pub(super) async fn read_ahead(
    mut unread: BatchStream,
    disk: &Arc<DiskManager>,
    database: Subject,
    interrupt: &Interrupt,
) -> Result<BatchStream> {
    let mut rest: BatchStream = stream::empty().boxed();
    let mut in_memory = Vec::new();
    let mut memory = Reservation::default();
    let mut spilled = SpilledRows::default();
    let mut rows = 0;
    let mut bytes = 0;
    while let Some(batch) = unread.try_next().await? {
        interrupt.check()?;
        (rows, bytes) = (rows + batch.num_rows(), bytes + batches::bytes(&batch));
        if bytes <= MEMORY_BYTES && rows <= MAX_ROWS {
            memory.resize(bytes);
            in_memory.push(batch);
        } else if rows > MAX_ROWS || bytes > MAX_BYTES || spilled.push(batch.clone(), disk, database).await.is_err() {
            rest = stream::iter([Ok(batch)]).chain(unread).boxed();
            break;
        }
    }
    let in_memory = stream::iter(in_memory).map(move |batch| {
        let _reserved = &memory;
        Ok(batch)
    });
    Ok(in_memory.chain(spill::read(spilled.pages).map_err(map_error)).chain(rest).boxed())
}

#[derive(Default)]
struct SpilledRows {
    file: Option<Arc<SpillFile>>,
    pages: Vec<Page>,
}

impl SpilledRows {
    async fn push(
        &mut self,
        batch: RecordBatch,
        disk: &Arc<DiskManager>,
        database: Subject,
    ) -> datafusion_common::Result<()> {
        let create = || SpillFile::create(disk, database, scheduler::current_account(), Count::new());
        let file = self.file.take().map_or_else(create, Ok)?;
        self.pages.extend(file.write(batch).await?);
        self.file = Some(file);
        Ok(())
    }
}
