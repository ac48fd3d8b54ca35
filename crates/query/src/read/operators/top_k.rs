//! A sort that returns only its first `k` rows.
//!
//! The operator collects candidates, and repeatedly prunes them to the first `k`. The last of those is the cutoff, which
//! filters later rows, also in the scans below. If `k` rows exceed memory, an external sort takes over.
//!
//! Invariant: a row is discarded only if `k` other rows precede or equal it.

use super::batches;
use super::exec::{Operator, Output, Plan, Task};
use super::sort::{Sorter, encode_keys, sorted_positions};
use arrow::array::RecordBatch;
use arrow::compute::{concat_batches, filter_record_batch};
use atoll_macros::dyn_async;
use datafusion_common::cast::as_boolean_array;
use datafusion_common::tree_node::TreeNode as _;
use datafusion_common::{Result, ScalarValue};
use datafusion_expr::Operator::{And, Eq as Equal, Gt, Lt, Or};
use datafusion_physical_expr::expressions::{BinaryExpr, DynamicFilterPhysicalExpr, is_not_null, is_null, lit};
use datafusion_physical_expr::{LexOrdering, PhysicalExprRef, PhysicalSortExpr};
use datafusion_physical_plan::aggregates::AggregateExec;
use datafusion_physical_plan::sorts::sort::SortExec;
use futures::TryStreamExt;
use parking_lot::Mutex;
use std::sync::Arc;

/// The greatest `k`. Pruning does not yield, so a greater limit needs a full sort.
const MAX_ROWS: usize = 10_000;
/// The number of keys that a cutoff's condition compares, which bounds its depth.
const MAX_COMPARED_KEYS: usize = 8;

pub(super) struct TopK {
    order: LexOrdering,
    limit: usize,
    /// The number of leading keys by which the input is already sorted.
    sorted_keys: usize,
    /// The dynamic filter that the scans below apply.
    scan_filter: Option<PhysicalExprRef>,
    /// True if the rows that equal the cutoff pass. Below an aggregate, the filter can remove some rows of a group, and
    /// that group must not tie with the cutoff of another partition.
    keeps_ties: bool,
    /// The encoded key of the filter's cutoff, which is the earliest of all partitions.
    published_key: Mutex<Option<Vec<u8>>>,
}

struct Cutoff {
    /// True for every row that precedes the cutoff.
    condition: PhysicalExprRef,
    /// The encoding of the keys by which the input is sorted.
    prefix: Vec<u8>,
}

#[dyn_async]
impl Operator for TopK {
    async fn run(&self, task: &Task, output: &mut Output) -> Result<()> {
        let mut input = task.start(0, task.partition)?;
        let budget = task.budget("a top-k sort");
        // Pruning copies the candidates.
        let fits = |candidates: &Candidates| budget.try_resize(2 * candidates.bytes).is_ok();
        let mut candidates = Candidates::default();
        let mut cutoff = None::<Cutoff>;
        let mut sorter = Sorter::new(task, self.order.clone());
        let mut exceeds_memory = false;
        while let Some(batch) = input.try_next().await? {
            candidates.add(&batch, cutoff.as_ref())?;
            let is_due = cutoff.is_none() || candidates.rows >= 2 * self.limit || !fits(&candidates);
            if is_due && candidates.rows >= self.limit {
                cutoff = Some(self.prune(&mut candidates)?);
            }
            exceeds_memory = exceeds_memory || !fits(&candidates);
            if exceeds_memory {
                budget.resize(0);
                candidates.move_to(&mut sorter).await?;
            }
            if cutoff.as_ref().map_or(Ok(false), |cutoff| self.has_passed(cutoff, &batch))? {
                break;
            }
            output.yield_if_due().await;
        }
        drop(input);
        budget.resize(0);
        candidates.move_to(&mut sorter).await?;
        sorter.finish(task.inputs[0].schema().fields().len(), output).await
    }
}

impl TopK {
    pub fn of(plan: &Plan) -> Result<Option<TopK>> {
        let limit = plan.fetch().filter(|rows| (1..=MAX_ROWS).contains(rows));
        let (Some(sort), Some(limit)) = (plan.downcast_ref::<SortExec>(), limit) else { return Ok(None) };
        let order = sort.expr().clone();
        let input = sort.input().properties().equivalence_properties();
        let mut sorted_keys = 0;
        while sorted_keys < order.len() && input.ordering_satisfy(order[..=sorted_keys].to_vec())? {
            sorted_keys += 1;
        }
        // The filter would hide the row at which a sorted input can end.
        let scan_filter = plan.dynamic_expressions_produced().pop().filter(|_| sorted_keys == 0);
        let keeps_ties = scan_filter.is_some() && sort.input().exists(|node| Ok(node.is::<AggregateExec>()))?;
        Ok(Some(TopK { order, limit, sorted_keys, scan_filter, keeps_ties, published_key: Mutex::default() }))
    }

    pub fn needs_input_order(&self) -> bool {
        self.sorted_keys > 0
    }

    /// Keeps the first `k` of at least as many candidates.
    fn prune(&self, candidates: &mut Candidates) -> Result<Cutoff> {
        let schema = candidates.batches[0].schema();
        let all = concat_batches(&schema, &std::mem::take(candidates).batches)?;
        let mut positions = sorted_positions(&all, &self.order)?;
        positions.truncate(self.limit);
        let kept = batches::take(&all, positions)?;
        candidates.add(&kept, None)?;
        let condition = precedes(&self.order, &kept.slice(self.limit - 1, 1), self.keeps_ties)?;
        if let Some(filter) = self.scan_filter.as_ref().and_then(|own| own.downcast_ref::<DynamicFilterPhysicalExpr>())
        {
            let key = last_key(&kept, &self.order)?;
            let mut published = self.published_key.lock();
            if published.as_ref().is_none_or(|published| key < *published) {
                filter.update(condition.clone())?;
                *published = Some(key);
            }
        }
        Ok(Cutoff { condition, prefix: last_key(&kept, &self.order[..self.sorted_keys])? })
    }

    /// Returns true if no input row after `batch` can precede the cutoff.
    fn has_passed(&self, cutoff: &Cutoff, batch: &RecordBatch) -> Result<bool> {
        Ok(self.sorted_keys == self.order.len() || last_key(batch, &self.order[..self.sorted_keys])? > cutoff.prefix)
    }
}

#[derive(Default)]
struct Candidates {
    batches: Vec<RecordBatch>,
    rows: usize,
    bytes: usize,
}

impl Candidates {
    fn add(&mut self, batch: &RecordBatch, cutoff: Option<&Cutoff>) -> Result<()> {
        // The inputs of a union can differ in which columns are nullable.
        let mut batch = batches::unnamed(batch.columns().to_vec(), batch.num_rows())?;
        if let Some(cutoff) = cutoff {
            let passes = cutoff.condition.evaluate(&batch)?.into_array(batch.num_rows())?;
            batch = filter_record_batch(&batch, as_boolean_array(&passes)?)?;
        }
        if batch.num_rows() > 0 {
            self.rows += batch.num_rows();
            self.bytes += batches::bytes(&batch);
            self.batches.push(batch);
        }
        Ok(())
    }

    async fn move_to(&mut self, sorter: &mut Sorter) -> Result<()> {
        for batch in std::mem::take(self).batches {
            sorter.push(batch).await?;
        }
        Ok(())
    }
}

/// Encodes the keys of a batch's last row.
fn last_key(batch: &RecordBatch, keys: &[PhysicalSortExpr]) -> Result<Vec<u8>> {
    if keys.is_empty() {
        return Ok(Vec::new());
    }
    Ok(encode_keys(&batch.slice(batch.num_rows() - 1, 1), keys)?.row(0).data().to_vec())
}

/// Returns a condition that is true for all rows that precede `row`, and for few others. With `keeps_ties`, it is
/// also true for all rows that equal it.
fn precedes(order: &[PhysicalSortExpr], row: &RecordBatch, keeps_ties: bool) -> Result<PhysicalExprRef> {
    let binary = |left: PhysicalExprRef, operator, right: PhysicalExprRef| -> PhysicalExprRef {
        Arc::new(BinaryExpr::new(left, operator, right))
    };
    let mut later_keys = (keeps_ties || order.len() > MAX_COMPARED_KEYS).then(|| lit(true));
    for PhysicalSortExpr { expr, options } in order.iter().take(MAX_COMPARED_KEYS).rev() {
        let values = expr.evaluate(row)?.into_array(1)?;
        // A comparison places NULL elements differently than a sort.
        if values.data_type().is_nested() {
            later_keys = Some(lit(true));
            continue;
        }
        // A sort distinguishes -0 from 0, so later keys cannot decide between equal floats.
        if values.data_type().is_floating() {
            later_keys = Some(lit(true));
        }
        let value = ScalarValue::try_from_array(&values, 0)?;
        let compare = |operator| binary(expr.clone(), operator, lit(value.clone()));
        let earlier = compare(if options.descending { Gt } else { Lt });
        let null = is_null(expr.clone())?;
        let (before, tie) = match (value.is_null(), options.nulls_first) {
            (true, true) => (lit(false), null),
            (true, false) => (is_not_null(expr.clone())?, null),
            (false, true) => (binary(null, Or, earlier), compare(Equal)),
            (false, false) => (earlier, compare(Equal)),
        };
        later_keys = Some(match later_keys {
            Some(later_keys) => binary(before, Or, binary(tie, And, later_keys)),
            None => before,
        });
    }
    Ok(later_keys.unwrap_or_else(|| lit(true)))
}
