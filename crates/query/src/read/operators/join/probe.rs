//! Finds the matches of probe rows in a table, and builds the rows of the result.
//!
//! Invariant: the results for a batch have the order of its rows, and are built in steps of bounded size, however many
//! matches a row has.

use super::build::Matches;
use super::spec::{SingleRows, Spec};
use super::table::{NO_ROW, Table};
use crate::read::operators::batches;
use crate::read::operators::exec::{Output, Task};
use crate::read::operators::sort::Sorter;
use arrow::array::{Array, ArrayRef, BooleanArray, BooleanBufferBuilder, RecordBatch, UInt32Array, new_null_array};
use arrow::buffer::BooleanBuffer;
use arrow::compute::take;
use datafusion_common::cast::as_boolean_array;
use datafusion_common::{JoinSide, Result};
use datafusion_physical_expr::PhysicalSortExpr;
use datafusion_physical_plan::joins::utils::{ColumnIndex, JoinFilter};
use futures::TryStreamExt;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::Ordering;

/// The size to which wide rows limit a step.
const STEP_BYTES: usize = 8 << 20;

/// The probing of one partition.
pub(super) struct Prober<'a> {
    spec: &'a Spec,
    build_matches: &'a Matches,
    batch_size: usize,
    output: &'a mut Output,
    sorter: Option<Sorter>,
}

impl<'a> Prober<'a> {
    pub fn new(spec: &'a Spec, build_matches: &'a Matches, batch_size: usize, output: &'a mut Output) -> Self {
        Prober { spec, build_matches, batch_size, output, sorter: None }
    }

    /// Holds the results back until [`Prober::send_sorted`], which orders them by the last column of their probe rows.
    pub fn sort_by_last_column(&mut self, task: &Task) {
        let key = PhysicalSortExpr::new_default(batches::column(self.spec.columns.len()));
        self.sorter = Some(Sorter::new(task, [key].into()));
    }

    pub async fn send_sorted(&mut self) -> Result<()> {
        let Some(sorter) = self.sorter.take() else { return Ok(()) };
        sorter.finish(self.spec.columns.len(), self.output).await
    }

    /// Joins a batch with a table. `matches` tells which of its rows have a match in this or an earlier table.
    pub async fn probe(
        &mut self,
        table: &Table,
        batch: &RecordBatch,
        matches: &mut BooleanBufferBuilder,
        is_last_table: bool,
    ) -> Result<()> {
        let spec = self.spec;
        let count = batch.num_rows();
        let keys = batches::keys(&spec.probe_keys, batch)?;
        if spec.is_not_in {
            self.build_matches.probe_has_rows.store(true, Ordering::Relaxed);
            self.build_matches.probe_has_null.fetch_or(keys[0].logical_null_count() > 0, Ordering::Relaxed);
        }
        let mut cursor = Cursor { chains: table.find(spec, &keys, count)?, row: 0 };
        if !spec.returns_pairs && spec.condition.is_none() {
            self.record_chains(table, &cursor.chains, matches);
            cursor.row = count;
        }
        let repeated_bytes = table.row_bytes + if table.next.is_empty() { 0 } else { batches::bytes(batch) / count };
        let step = (STEP_BYTES / repeated_bytes.max(1)).clamp(1, self.batch_size.max(count));
        while cursor.row < count {
            let first_row = cursor.row;
            let mut pairs = cursor.advance(table, step);
            if let Some(condition) = &spec.condition {
                pairs = pairs.filter(condition, &table.rows, batch)?;
            }
            self.record_pairs(table, &pairs, matches);
            if spec.returns_pairs {
                if is_last_table && spec.probe.keeps_unmatched() {
                    pairs = pairs.with_unmatched(first_row..cursor.row, matches);
                }
                let build = Selection::new(&table.rows, pairs.build);
                let probe = Selection::new(batch, pairs.probe);
                self.send(gather(&spec.columns, &build, &probe)?, &probe).await?;
            } else if cursor.row < count && matches.get_bit(cursor.row) {
                cursor.row += 1;
            }
            self.output.yield_if_due().await;
        }
        if is_last_table && !spec.returns_pairs && spec.probe.needs_matches() {
            self.send_single_rows(JoinSide::Right, batch, matches.finish()).await?;
        }
        Ok(())
    }

    /// Records matches without listing all pairs, which can be quadratically many.
    fn record_chains(&self, table: &Table, chains: &[u32], matches: &mut BooleanBufferBuilder) {
        for (row, mut other) in chains.iter().copied().enumerate().filter(|(_, first)| *first != NO_ROW) {
            if self.spec.probe.needs_matches() {
                matches.set_bit(row, true);
                continue;
            }
            // The partition that has marked a row also marks the rest of its chain.
            while other != NO_ROW && self.build_matches.insert(table.offset + other as usize) {
                other = table.after(other);
            }
        }
    }

    fn record_pairs(&self, table: &Table, pairs: &Pairs, matches: &mut BooleanBufferBuilder) {
        if self.spec.build.needs_matches() {
            pairs.build.iter().for_each(|row| _ = self.build_matches.insert(table.offset + *row as usize));
        }
        if self.spec.probe.needs_matches() {
            pairs.probe.iter().for_each(|row| matches.set_bit(*row as usize, true));
        }
    }

    /// Sends the single rows of the build side, after all partitions have probed it.
    pub async fn send_build_rows(&mut self, mut rows: batches::Stream) -> Result<()> {
        let all_matches = self.build_matches;
        let mut offset = 0;
        if all_matches.probe_has_null.load(Ordering::Relaxed) {
            return Ok(());
        }
        while let Some(batch) = rows.try_next().await? {
            let mut matches = BooleanBuffer::collect_bool(batch.num_rows(), |row| all_matches.contains(offset + row));
            if all_matches.probe_has_rows.load(Ordering::Relaxed)
                && let Some(nulls) = batches::evaluate(&self.spec.build_keys, &batch)?[0].logical_nulls()
            {
                matches = &matches | &!nulls.inner();
            }
            offset += batch.num_rows();
            self.send_single_rows(JoinSide::Left, &batch, matches).await?;
        }
        Ok(())
    }

    async fn send_single_rows(&mut self, side: JoinSide, batch: &RecordBatch, matches: BooleanBuffer) -> Result<()> {
        let rows = match if side == JoinSide::Left { self.spec.build } else { self.spec.probe } {
            SingleRows::None => Vec::new(),
            SingleRows::Matched => matches.set_indices_u32().collect(),
            SingleRows::Unmatched => (!&matches).set_indices_u32().collect(),
            SingleRows::Marked => (0..batch.num_rows() as u32).collect(),
        };
        let selection = Selection::new(batch, rows);
        let mut columns = Vec::new();
        for (column, field) in self.spec.columns.iter().zip(self.spec.schema.fields()) {
            columns.push(match column.side {
                own if own == side => selection.column(column.index)?,
                JoinSide::None => Arc::new(BooleanArray::new(matches.clone(), None)),
                _ => new_null_array(field.data_type(), selection.rows.len()),
            });
        }
        self.send(columns, &selection).await
    }

    async fn send(&mut self, mut columns: Vec<ArrayRef>, source: &Selection<'_>) -> Result<()> {
        match &mut self.sorter {
            Some(sorter) if !source.rows.is_empty() => {
                columns.push(source.column(source.batch.num_columns() - 1)?);
                sorter.push(batches::unnamed(columns, source.rows.len())?).await
            }
            _ => self.output.send(columns, source.rows.len()).await,
        }
    }
}

/// A position in the pairs of rows with equal keys.
struct Cursor {
    /// The rest of the chain for each probe row.
    chains: Vec<u32>,
    /// The first probe row whose pairs have not all been listed.
    row: usize,
}

impl Cursor {
    /// Lists at most `limit` further pairs.
    fn advance(&mut self, table: &Table, limit: usize) -> Pairs {
        let chains = self.chains.as_mut_slice();
        let next = table.next.as_slice();
        let mut row = self.row;
        let limit = limit.min((chains.len() - row) * next.len().max(1));
        let mut pairs = Pairs { build: vec![0; limit], probe: vec![0; limit] };
        let build = &mut pairs.build[..limit];
        let probe = &mut pairs.probe[..limit];
        let mut count = 0;
        if next.is_empty() {
            // Without a branch that depends on the data.
            for other in &chains[row..row + limit] {
                (build[count], probe[count]) = (*other, row as u32);
                count += usize::from(*other != NO_ROW);
                row += 1;
            }
        } else {
            while row < chains.len() && count < limit {
                let mut other = chains[row];
                while other != NO_ROW && count < limit {
                    (build[count], probe[count]) = (other, row as u32);
                    count += 1;
                    other = next[other as usize];
                }
                chains[row] = other;
                row += usize::from(other == NO_ROW);
            }
        }
        self.row = row;
        pairs.build.truncate(count);
        pairs.probe.truncate(count);
        pairs
    }
}

/// Pairs of rows, in the order of their probe rows.
struct Pairs {
    build: Vec<u32>,
    probe: Vec<u32>,
}

impl Pairs {
    fn filter(self, condition: &JoinFilter, build: &RecordBatch, probe: &RecordBatch) -> Result<Pairs> {
        let count = self.probe.len();
        if count == 0 {
            return Ok(self);
        }
        let build = Selection::new(build, self.build);
        let probe = Selection::new(probe, self.probe);
        let values =
            batches::new(condition.schema().clone(), gather(condition.column_indices(), &build, &probe)?, count)?;
        let results = condition.expression().evaluate(&values)?.into_array(count)?;
        let results = as_boolean_array(&results)?;
        let passes = results.nulls().map_or_else(|| results.values().clone(), |nulls| results.values() & nulls.inner());
        let (build, probe) = passes.set_indices().map(|pair| (build.rows.value(pair), probe.rows.value(pair))).unzip();
        Ok(Pairs { build, probe })
    }

    /// Pairs each of the probe rows that has no match with [`NO_ROW`].
    fn with_unmatched(self, rows: Range<usize>, matches: &BooleanBufferBuilder) -> Pairs {
        let mut matched = self.build.into_iter().zip(self.probe).peekable();
        let mut all = Vec::new();
        for row in rows.filter(|row| !matches.get_bit(*row)).map(|row| row as u32) {
            all.extend(std::iter::from_fn(|| matched.next_if(|(_, earlier)| *earlier < row)));
            all.push((NO_ROW, row));
        }
        let (build, probe) = all.into_iter().chain(matched).unzip();
        Pairs { build, probe }
    }
}

/// Rows of a batch, among which [`NO_ROW`] has only NULLs.
struct Selection<'a> {
    batch: &'a RecordBatch,
    rows: UInt32Array,
    is_whole_batch: bool,
}

impl<'a> Selection<'a> {
    fn new(batch: &'a RecordBatch, rows: Vec<u32>) -> Self {
        let is_whole_batch = rows.len() == batch.num_rows() && rows.iter().copied().eq(0..rows.len() as u32);
        let rows = if rows.contains(&NO_ROW) {
            rows.into_iter().map(|row| (row != NO_ROW).then_some(row)).collect()
        } else {
            UInt32Array::from(rows)
        };
        Selection { batch, rows, is_whole_batch }
    }

    fn column(&self, position: usize) -> Result<ArrayRef> {
        let values = self.batch.column(position);
        Ok(match values.len() {
            0 => new_null_array(values.data_type(), self.rows.len()),
            _ if self.is_whole_batch => values.clone(),
            _ => take(values, &self.rows, None)?,
        })
    }
}

fn gather<'a>(columns: &[ColumnIndex], build: &Selection<'a>, probe: &Selection<'a>) -> Result<Vec<ArrayRef>> {
    columns.iter().map(|own| if own.side == JoinSide::Left { build } else { probe }.column(own.index)).collect()
}
