//! Joins in a small plan (the fast path for queries that read few rows). The cheaper side is read first, and its keys
//! restrict the scan of the other side.
//!
//! Invariant: only the side that is read first may stop early because of a row limit, and each of its rows is joined
//! with all of its matches.

use super::formula::{self, Formula};
use super::group::row_converter;
use super::node::{self, Node, RowHints, Rows};
use super::{RunContext, RunError, RunResult};
use datafusion::arrow::array::{ArrayRef, RecordBatch, UInt32Array};
use datafusion::arrow::compute::take_arrays;
use datafusion::arrow::datatypes::SchemaRef;
use datafusion::common::HashMap;

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum JoinKind {
    Inner,
    Left,
    Semi,
    Anti,
}

pub(super) struct JoinSide {
    pub(super) node: Node,
    pub(super) keys: Vec<Formula>,
}

pub(super) struct Join {
    pub(super) kind: JoinKind,
    pub(super) left: JoinSide,
    pub(super) right: JoinSide,
    /// An additional join condition, evaluated over the `pairs` schema.
    pub(super) filter: Option<Formula>,
    /// The columns of both sides.
    pub(super) pairs: SchemaRef,
}

/// The rows of one side and their join keys.
struct SideRows {
    rows: Rows,
    keys: Vec<ArrayRef>,
}

/// The position of a left row and of its matching right row, if any.
type Pair = (u32, Option<u32>);

impl JoinSide {
    async fn read(&self, run: &mut RunContext<'_>, hints: RowHints) -> RunResult<SideRows> {
        let rows = self.node.run(run, hints).await?;
        Ok(SideRows { keys: formula::columns(&self.keys, &rows.batch, &run.arguments)?, rows })
    }

    async fn read_matching(
        &self,
        run: &mut RunContext<'_>,
        other_side: &SideRows,
        RowHints { mut values, .. }: RowHints,
    ) -> RunResult<SideRows> {
        values.extend(
            self.keys
                .iter()
                .zip(&other_side.keys)
                .filter_map(|(key, key_values)| Some((key.column()?, key_values.clone()))),
        );
        self.read(run, RowHints { values, top_k: None }).await
    }
}

impl Join {
    /// Splits the hints between the two sides.
    fn split_hints(&self, hints: &RowHints) -> (RowHints, RowHints) {
        let width = self.left.node.schema.fields().len();
        let right = if self.kind == JoinKind::Inner {
            hints.map_to_input(|index| index.checked_sub(width))
        } else {
            RowHints::default()
        };
        (hints.map_to_input(|index| (index < width).then_some(index)), right)
    }

    /// Returns the cost of reading each side first. Left and anti joins must start from the left, to find unmatched
    /// rows.
    fn costs(&self, run: &RunContext<'_>, (left, right): &(RowHints, RowHints)) -> RunResult<(u64, u64)> {
        let right = if matches!(self.kind, JoinKind::Inner | JoinKind::Semi) {
            self.right.node.cost(run, right)?
        } else {
            u64::MAX
        };
        Ok((self.left.node.cost(run, left)?, right))
    }

    pub(super) fn cost(&self, run: &RunContext<'_>, hints: &RowHints) -> RunResult<u64> {
        self.costs(run, &self.split_hints(hints)).map(|(left, right)| left.min(right))
    }

    pub(super) async fn run(&self, run: &mut RunContext<'_>, hints: &RowHints, schema: &SchemaRef) -> RunResult<Rows> {
        let hints = self.split_hints(hints);
        let costs = self.costs(run, &hints)?;
        let (left, right);
        if costs.0 <= costs.1 {
            left = self.left.read(run, hints.0).await?;
            right = self.right.read_matching(run, &left, hints.1).await?;
        } else {
            right = self.right.read(run, hints.1).await?;
            left = self.left.read_matching(run, &right, hints.0).await?;
        }
        let is_truncated = left.rows.is_truncated || right.rows.is_truncated;
        let mut pairs = matching_pairs(run, &left, &right)?;
        let (left, right) = (&left.rows.batch, &right.rows.batch);
        if let Some(filter) = &self.filter {
            let passes = filter.evaluate_condition(&combine_rows(left, right, &pairs, &self.pairs)?, &run.arguments)?;
            pairs = pairs.into_iter().zip(&passes).filter_map(|(pair, passes)| passes?.then_some(pair)).collect();
        }
        let mut has_match = vec![false; left.num_rows()];
        pairs.iter().for_each(|(index, _)| has_match[*index as usize] = true);
        let rows_with_match =
            |partner: bool| (0u32..).zip(&has_match).filter(move |(_, has)| **has == partner).map(|(index, _)| index);
        let batch = match self.kind {
            JoinKind::Semi | JoinKind::Anti => {
                node::take(left, &rows_with_match(self.kind == JoinKind::Semi).collect())?
            }
            JoinKind::Inner => combine_rows(left, right, &pairs, schema)?,
            JoinKind::Left => {
                pairs.extend(rows_with_match(false).map(|index| (index, None)));
                pairs.sort_unstable();
                combine_rows(left, right, &pairs, schema)?
            }
        };
        Ok(Rows { batch, is_truncated })
    }
}

/// Returns the pairs of rows whose keys are equal and not NULL.
fn matching_pairs(run: &mut RunContext<'_>, left: &SideRows, right: &SideRows) -> RunResult<Vec<Pair>> {
    let converter = row_converter(&left.keys)?;
    let (left_keys, right_keys) = (converter.convert_columns(&left.keys)?, converter.convert_columns(&right.keys)?);
    let mut by_key: HashMap<_, Vec<u32>> = HashMap::new();
    for (index, key) in (0u32..).zip(&right_keys) {
        if right.keys.iter().all(|column| column.is_valid(index as usize)) {
            by_key.entry(key).or_default().push(index);
        }
    }
    let mut pairs = vec![];
    for (index, key) in (0u32..).zip(&left_keys) {
        pairs.extend(by_key.get(&key).into_iter().flatten().map(|partner| (index, Some(*partner))));
        if pairs.len() > run.rows_left {
            return Err(RunError::Fallback);
        }
    }
    let bytes_per_row = |side: &SideRows| side.rows.batch.get_array_memory_size() / side.rows.batch.num_rows().max(1);
    run.consume_budget(pairs.len(), pairs.len() * (bytes_per_row(left) + bytes_per_row(right)))?;
    Ok(pairs)
}

fn combine_rows(left: &RecordBatch, right: &RecordBatch, pairs: &[Pair], schema: &SchemaRef) -> RunResult<RecordBatch> {
    let mut columns = take_arrays(left.columns(), &pairs.iter().map(|pair| pair.0).collect::<UInt32Array>(), None)?;
    columns.extend(take_arrays(right.columns(), &pairs.iter().map(|pair| pair.1).collect::<UInt32Array>(), None)?);
    node::batch(schema, columns, pairs.len())
}
