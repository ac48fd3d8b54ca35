//! `first_value` without an order, which carries a value whose group has another key, such as a `numeric`.
//!
//! Invariant: each new group has a row in the batch that creates it. The state is that of DataFusion's aggregate.

use super::groups::first_rows;
use arrow::array::{Array, ArrayRef, BooleanArray};
use arrow::compute::{concat, take};
use datafusion_common::{Result, internal_err};
use datafusion_expr::{EmitTo, GroupsAccumulator};
use std::sync::Arc;

#[derive(Default)]
pub(super) struct FirstValue {
    /// The values of consecutive groups.
    parts: Vec<ArrayRef>,
    groups: usize,
    bytes: usize,
}

impl GroupsAccumulator for FirstValue {
    fn update_batch(
        &mut self,
        values: &[ArrayRef],
        groups: &[usize],
        _: Option<&BooleanArray>,
        total: usize,
    ) -> Result<()> {
        self.merge_batch(values, groups, total)
    }

    fn merge_batch(&mut self, states: &[ArrayRef], groups: &[usize], total: usize) -> Result<()> {
        if total > self.groups {
            let part = take(&states[0], &first_rows(groups, self.groups..total), None)?;
            (self.groups, self.bytes) = (total, self.bytes + part.get_array_memory_size());
            self.parts.push(part);
        }
        Ok(())
    }

    fn evaluate(&mut self, emit_to: EmitTo) -> Result<ArrayRef> {
        let EmitTo::All = emit_to else { return internal_err!("first_value must return all its groups at once") };
        Ok(concat(&std::mem::take(self).parts.iter().map(|part| &**part).collect::<Vec<&dyn Array>>())?)
    }

    fn state(&mut self, emit_to: EmitTo) -> Result<Vec<ArrayRef>> {
        let values = self.evaluate(emit_to)?;
        self.convert_to_state(&[values], None)
    }

    fn convert_to_state(&self, values: &[ArrayRef], _: Option<&BooleanArray>) -> Result<Vec<ArrayRef>> {
        Ok(vec![values[0].clone(), Arc::new(BooleanArray::from(vec![true; values[0].len()]))])
    }

    fn size(&self) -> usize {
        self.bytes
    }
}
