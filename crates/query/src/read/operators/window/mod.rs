//! Window functions, computed for one batch at a time, however many partitions it has.
//!
//! The operator reads as far ahead as its calls need, and keeps the earlier batches that they can still reach. Those
//! batches can spill.
//!
//! Invariant: the input is sorted by the keys of the window, no call has a filter or ignores NULL, and each frame
//! contains its row. Rows are numbered through the whole input, so both ends of a frame only move forward.

mod buffer;
mod call;
mod total;

use super::batches;
use super::exec::{Operator, Output, Plan, Task};
use atoll_macros::dyn_async;
use buffer::{Buffer, Level};
use call::{Call, Positions, State};
use datafusion_common::Result;
use datafusion_physical_expr::PhysicalExprRef;
use datafusion_physical_plan::InputOrderMode;
use datafusion_physical_plan::windows::{BoundedWindowAggExec, WindowAggExec};

pub(super) struct Window {
    /// The keys of each [`Level`]. Peers have none if no call distinguishes them.
    keys: [Vec<PhysicalExprRef>; 2],
    /// The input's columns, followed by the other arguments of the calls.
    columns: Vec<PhysicalExprRef>,
    calls: Vec<Call>,
}

impl Window {
    pub fn of(plan: &Plan) -> Option<Window> {
        let (exprs, input) = match plan.downcast_ref::<BoundedWindowAggExec>() {
            Some(own) if own.input_order_mode == InputOrderMode::Sorted => (own.window_expr(), own.input()),
            _ => plan.downcast_ref::<WindowAggExec>().map(|own| (own.window_expr(), own.input()))?,
        };
        let first = exprs.first()?;
        let mut columns = batches::columns(0..input.schema().fields().len());
        let calls = exprs.iter().map(|expr| Call::new(&**expr, &mut columns)).collect::<Option<Vec<_>>>()?;
        let order = first.order_by().iter().filter(|_| calls.iter().any(Call::uses_peers));
        let keys = [first.partition_by().to_vec(), order.map(|key| key.expr.clone()).collect()];
        Some(Window { keys, columns, calls })
    }

    fn lookahead(&self, level: Level) -> usize {
        self.calls.iter().map(|call| call.lookahead(level)).max().unwrap_or(0)
    }
}

#[dyn_async]
impl Operator for Window {
    async fn run(&self, task: &Task, output: &mut Output) -> Result<()> {
        let lookahead = [Level::Partition, Level::Peers].map(|level| self.lookahead(level));
        let mut buffer = Buffer::new(&self.keys, &self.columns, lookahead, task)?;
        let width = task.inputs[0].schema().fields().len();
        let mut states = Vec::new();
        let mut next = 0;
        states.resize_with(self.calls.len(), State::default);
        while next < buffer.end || buffer.read().await? {
            let chunk = buffer.load(next).await?;
            let peers = buffer.extents(&chunk, Level::Peers).await?;
            let partitions = buffer.extents(&chunk, Level::Partition).await?;
            let positions = Positions { first: next, partitions, peers };
            let mut columns = chunk.columns[..width].to_vec();
            for (call, state) in self.calls.iter().zip(&mut states) {
                columns.push(call.evaluate(state, &positions, &mut buffer).await?);
            }
            next = chunk.rows.end;
            buffer
                .release(self.calls.iter().map(|call| call.first_needed(&positions, next - 1)).fold(next, usize::min));
            output.send(columns, chunk.rows.len()).await?;
        }
        Ok(())
    }
}
