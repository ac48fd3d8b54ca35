//! [Derives](atoll_model::derived_values) the hidden values of the rows that predate an index.
//!
//! Invariant: a function that decodes a row for a caller outside this crate [completes](TableCodec::complete) it. Column
//! segments cannot do that, so a scan of a [derived column](TableCodec::is_derived) reads rows.
//! Checked in `codec::index_entries`. Test: `online_builds_write_no_row`.

use super::codec::{IndexCodec, TableCodec};
use super::derived_index::{DerivedColumn, DerivedIndex};
use atoll_model::derived_values::{self, BindDerivation, is_marker};
use atoll_model::{HiddenValue, IndexId, Result, Value, probes};

impl IndexCodec {
    /// Returns the positions from which the hidden values can be derived.
    pub(super) fn inputs(&self) -> &[usize] {
        self.derived.as_ref().map_or(&[], DerivedIndex::inputs)
    }

    /// Returns true if a row has a marker in a column of the B-tree.
    pub(super) fn has_marker(&self, row: &[Value]) -> bool {
        let is_marked = |position: &usize| is_marker(&row[*position]);
        self.terms.is_none() && self.derived.as_ref().is_some_and(|derived| derived.hidden.iter().any(is_marked))
    }

    /// Computes the hidden values of a row for a build, which must fail if an expression does. That includes a row that
    /// has stored NULL for that reason. Returns false if the index needs no such values.
    pub(super) fn derive_for_build(&self, row: &mut [Value]) -> Result<bool> {
        let Some(derived) = self.derived.as_ref().filter(|own| own.marks_earlier_rows) else { return Ok(false) };
        let inputs = derived.inputs().iter().map(|position| row[*position].clone()).collect();
        let values = derived.derivation()?.derive(inputs)?;
        for (position, value) in derived.hidden.iter().zip(values) {
            row[*position] = value;
        }
        Ok(true)
    }
}

impl TableCodec {
    /// Binds the expressions of the indexes whose columns can have markers.
    pub(super) fn bind_derivations(&mut self, bind: BindDerivation) {
        let table = self.table.clone();
        for index in table.indexes.iter().filter(|index| index.is_maintained()) {
            let marks_earlier_rows = derived_values::marks_earlier_rows(&table, index);
            // A copy of a row keeps the marker of its terms, whatever the missing value of its new table is.
            let has_only_terms = !index.is_btree() && index.hidden_column(HiddenValue::Terms).is_some();
            if !marks_earlier_rows && !has_only_terms {
                continue;
            }
            let hidden = index.hidden.iter().filter_map(|(id, _)| table.position(*id)).collect();
            let derived = DerivedIndex { hidden, marks_earlier_rows, derivation: bind(&table, index) };
            if index.is_btree() {
                for (nth, &position) in derived.hidden.iter().enumerate() {
                    self.derived.push(DerivedColumn { position, nth, index: derived.clone() });
                }
            }
            let is_part = |own: &&mut IndexCodec| table.declared_index_id(Some(IndexId(own.id))) == Some(index.id);
            for own in self.indexes.iter_mut().filter(is_part) {
                own.derived = Some(derived.clone());
            }
        }
    }

    /// Returns true if the value at a position may have to be derived.
    pub(crate) fn is_derived(&self, position: usize) -> bool {
        self.derived.iter().any(|column| column.position == position)
    }

    /// Returns true if any of these positions [is derived](TableCodec::is_derived).
    pub(crate) fn derives_any(&self, positions: &[usize]) -> bool {
        self.derived.iter().any(|column| positions.contains(&column.position))
    }

    /// Replaces the markers among some values of a row. `position_of` returns the position of the value at each place,
    /// and `read` decodes the column at a position.
    #[inline]
    pub(super) fn complete(
        &self,
        values: &mut [Value],
        position_of: impl Fn(usize) -> usize,
        mut read: impl FnMut(usize) -> Result<Value>,
    ) -> Result<()> {
        if self.derived.is_empty() {
            return Ok(());
        }
        // Each partition can add derived columns, so they are searched only for a value that may be a marker.
        for (place, value) in values.iter_mut().enumerate() {
            if is_marker(value)
                && let Some(column) = self.derived.iter().find(|column| column.position == position_of(place))
            {
                probes::rare("rows: derives a hidden value for a read");
                *value = column.index.value(column.nth, |position| read(*position))?;
            }
        }
        Ok(())
    }
}
