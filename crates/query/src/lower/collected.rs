//! The groups of an aggregate that needs all its rows at once, such as a percentile or a `string_agg`.
//!
//! The rows stay in Arrow arrays. A partial state has one list for each array. At the end, the rows of each group are
//! sorted and passed to the evaluator's accumulator.
//!
//! Invariant: the rows of a group that have equal sort keys stay in the order of their arrival.

use super::row_aggregate::{Definition, states_of_rows, take_rows};
use crate::read::{RowOrder, external};
use arrow::array::{Array, ArrayRef, AsArray, BooleanArray, LargeListArray, new_empty_array};
use arrow::buffer::OffsetBuffer;
use arrow::compute::concat;
use arrow::datatypes::{DataType, Field, FieldRef};
use atoll_sql::types::Datum;
use datafusion_common::Result;
use datafusion_expr::{EmitTo, GroupsAccumulator};
use std::sync::Arc;

/// The number of rows that are converted to the evaluator's values at once.
const DECODED_ROWS: usize = 4096;
/// The memory that a row needs apart from its values, for its group, its position and its part of a result.
const ROW_BYTES: usize = 48;

pub(super) struct Collected {
    definition: Arc<Definition>,
    /// The parts of each array.
    columns: Vec<Vec<ArrayRef>>,
    /// The group of each row.
    groups: Vec<usize>,
    group_count: usize,
    bytes: usize,
}

/// Rows that are divided into groups.
struct Grouped {
    arrays: Vec<ArrayRef>,
    /// The positions of the rows in `arrays`, one group after another.
    rows: Vec<usize>,
    /// Where each group starts in `rows`, followed by the number of rows.
    starts: Vec<usize>,
}

fn item(ty: &DataType) -> FieldRef {
    Arc::new(Field::new_list_field(ty.clone(), true))
}

impl Collected {
    pub fn new(definition: Arc<Definition>, group_count: usize) -> Self {
        let columns = vec![Vec::new(); definition.types.len()];
        Collected { definition, columns, groups: Vec::new(), group_count, bytes: 0 }
    }

    pub fn state_types(definition: &Definition) -> Vec<DataType> {
        definition.types.iter().map(|ty| DataType::LargeList(item(ty))).collect()
    }

    fn push(&mut self, arrays: Vec<ArrayRef>, groups: &[usize]) -> Result<()> {
        for (parts, array) in self.columns.iter_mut().zip(arrays) {
            // The values are copied when they are sorted.
            self.bytes += 2 * array.to_data().get_slice_memory_size()?;
            parts.push(array);
        }
        self.groups.extend_from_slice(groups);
        Ok(())
    }

    /// Removes the first groups, and renumbers the others.
    fn remove(&mut self, emit_to: EmitTo) -> Result<Grouped> {
        let mut arrays = Vec::new();
        for (parts, ty) in self.columns.iter_mut().map(std::mem::take).zip(&self.definition.types) {
            let parts: Vec<&dyn Array> = parts.iter().map(|part| &**part).collect();
            arrays.push(if parts.is_empty() { new_empty_array(ty) } else { concat(&parts)? });
        }
        let groups = std::mem::take(&mut self.groups);
        let (mut rows, mut starts) = order_by_group(&groups, self.group_count);
        let removed = match emit_to {
            EmitTo::All => self.group_count,
            EmitTo::First(count) => count,
        };
        let kept = rows.split_off(starts[removed]);
        starts.truncate(removed + 1);
        (self.group_count, self.bytes) = (self.group_count - removed, 0);
        if !kept.is_empty() {
            let renumbered: Vec<usize> = kept.iter().map(|row| groups[*row] - removed).collect();
            self.push(take_rows(&arrays, &kept)?, &renumbered)?;
        }
        Ok(Grouped { arrays, rows, starts })
    }
}

/// A counting sort. Returns [`Grouped::rows`] and [`Grouped::starts`].
fn order_by_group(groups: &[usize], group_count: usize) -> (Vec<usize>, Vec<usize>) {
    let mut starts = vec![0; group_count + 1];
    let mut total = 0;
    groups.iter().for_each(|group| starts[*group + 1] += 1);
    for start in &mut starts {
        total += *start;
        *start = total;
    }
    let mut rows = vec![0; groups.len()];
    let mut next = starts.clone();
    for (row, group) in groups.iter().enumerate() {
        rows[next[*group]] = row;
        next[*group] += 1;
    }
    (rows, starts)
}

impl Grouped {
    /// Applies the call's ORDER BY and DISTINCT to each group.
    fn sorted(self, definition: &Definition) -> Result<Grouped> {
        if definition.keys.is_empty() {
            return Ok(self);
        }
        let keys = definition.keys.iter().map(|(position, options)| (self.arrays[*position].clone(), *options));
        let order = RowOrder::new(&keys.collect::<Vec<_>>(), self.arrays[0].len())?;
        let mut rows = Vec::with_capacity(self.rows.len());
        let mut starts = vec![0];
        let mut group: Vec<u64> = Vec::new();
        for range in self.starts.windows(2) {
            group.extend(self.rows[range[0]..range[1]].iter().map(|row| *row as u64));
            order.sort(&mut group);
            if definition.call.distinct {
                group.dedup_by(|a, b| order.are_equal(*a as usize, *b as usize));
            }
            rows.extend(group.drain(..).map(|row| row as usize));
            starts.push(rows.len());
        }
        Ok(Grouped { arrays: self.arrays, rows, starts })
    }

    /// Runs the accumulator for each group.
    fn results(&self, definition: &Definition) -> Result<Vec<Datum>> {
        let mut results = Vec::new();
        let mut state = (definition.new)();
        for (index, rows) in self.rows.chunks(DECODED_ROWS).enumerate() {
            definition.for_each_row(&take_rows(&self.arrays[..definition.argument_arrays], rows)?, |row, call| {
                while self.starts[results.len() + 1] <= index * DECODED_ROWS + row {
                    results.push(definition.finish(&*std::mem::replace(&mut state, (definition.new)()))?);
                }
                state.add(call)
            })?;
        }
        while results.len() + 1 < self.starts.len() {
            results.push(definition.finish(&*std::mem::replace(&mut state, (definition.new)())).map_err(external)?);
        }
        Ok(results)
    }
}

impl GroupsAccumulator for Collected {
    fn update_batch(
        &mut self,
        arrays: &[ArrayRef],
        groups: &[usize],
        filter: Option<&BooleanArray>,
        total: usize,
    ) -> Result<()> {
        self.group_count = total;
        let (arrays, groups) = self.definition.accepted(arrays, groups, filter)?;
        self.push(arrays, &groups)
    }

    fn merge_batch(&mut self, states: &[ArrayRef], groups: &[usize], total: usize) -> Result<()> {
        self.group_count = total;
        let mut groups_of_rows = Vec::new();
        for (range, group) in states[0].as_list::<i64>().value_offsets().windows(2).zip(groups) {
            groups_of_rows.extend(std::iter::repeat_n(*group, (range[1] - range[0]) as usize));
        }
        let items = states.iter().map(|state| {
            let lists = state.as_list::<i64>();
            lists.values().slice(lists.value_offsets()[0] as usize, groups_of_rows.len())
        });
        self.push(items.collect(), &groups_of_rows)
    }

    fn state(&mut self, emit_to: EmitTo) -> Result<Vec<ArrayRef>> {
        let Grouped { arrays, rows, starts } = self.remove(emit_to)?;
        let offsets = OffsetBuffer::<i64>::from_lengths(starts.windows(2).map(|range| range[1] - range[0]));
        let mut states: Vec<ArrayRef> = Vec::new();
        for items in take_rows(&arrays, &rows)? {
            let field = item(items.data_type());
            states.push(Arc::new(LargeListArray::try_new(field, offsets.clone(), items, None)?));
        }
        Ok(states)
    }

    fn evaluate(&mut self, emit_to: EmitTo) -> Result<ArrayRef> {
        let results = self.remove(emit_to)?.sorted(&self.definition)?.results(&self.definition)?;
        self.definition.encode(&results)
    }

    fn convert_to_state(&self, arrays: &[ArrayRef], filter: Option<&BooleanArray>) -> Result<Vec<ArrayRef>> {
        states_of_rows(Collected::new(self.definition.clone(), 0), arrays, filter)
    }

    fn size(&self) -> usize {
        self.bytes + self.groups.len() * ROW_BYTES
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rows_of_a_group_keep_their_order() {
        assert_eq!(order_by_group(&[2, 0, 2, 0, 3], 5), (vec![1, 3, 0, 2, 4], vec![0, 2, 2, 4, 5, 5]));
    }
}
