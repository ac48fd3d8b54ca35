//! Protects the readers whose definition of a table predates the widening of a key column. A statement loads the
//! catalog before it takes its snapshot, so it can see the rows that such a widening has given other keys.
//!
//! Invariant: such a reader finds those rows or fails with a serialization failure. Writers always have the current
//! definition. Test: `outdated_reader_misses_no_row`.

use super::codec::TableCodec;
use super::key::encode_value;
use super::key_type::is_wider_cell;
use super::large::inline_part;
use super::row::{Cell, RowReader, widened_error};
use crate::kv::View;
use atoll_model::{Result, SqlType, Value};
use std::ops::Bound;

impl TableCodec {
    /// Checks that the snapshot has no row whose key in `index` (0 is the primary key) starts with `values`, but is
    /// coded otherwise than this definition expects.
    #[inline]
    pub(super) fn check_key_coding(
        &self,
        view: impl Fn() -> View,
        fragment: u32,
        index: u16,
        values: &[Value],
    ) -> Result<()> {
        let types = if index == 0 { &self.key } else { &self.index(index)?.columns };
        for (nth, ((position, ty), value)) in types.iter().zip(values).enumerate() {
            if ty.is_unescaped_limit(value) {
                self.check_not_escaped(&view(), fragment, index, &values[..=nth], *position)?;
            }
        }
        Ok(())
    }

    /// Like [`TableCodec::check_key_coding`], for the bounds of a range.
    #[inline]
    pub(crate) fn check_bounds(
        &self,
        view: &View,
        fragment: u32,
        index: u16,
        bounds: [&Bound<Vec<Value>>; 2],
    ) -> Result<()> {
        for bound in bounds {
            if let Bound::Included(values) | Bound::Excluded(values) = bound {
                self.check_key_coding(|| view.clone(), fragment, index, values)?;
            }
        }
        Ok(())
    }

    /// Looks for the code that the last of `values`, which is for the column at `position`, has after a widening.
    #[cold]
    fn check_not_escaped(
        &self,
        view: &View,
        fragment: u32,
        index: u16,
        values: &[Value],
        position: usize,
    ) -> Result<()> {
        let secondary = self.indexes.iter().find(|own| own.id == index);
        let mut prefix = match secondary.filter(|own| own.is_collated()) {
            Some(order) => order.collated_prefix(fragment, values)?,
            None => self.prefix(fragment, index, values)?,
        };
        encode_value(&SqlType::Int8, &values[values.len() - 1], false, &mut prefix)?;
        let Some((key, stored)) = view.scan_prefix(&prefix, false).next().transpose()? else { return Ok(()) };
        // The bytes could also belong to the next columns of the key.
        let row = match secondary {
            Some(own) => view.get(&self.row_key_of_entry(own, fragment, &key, stored.payload())?)?,
            None => Some(stored),
        };
        row.map_or(Ok(()), |row| self.check_cell_width(row.payload(), position))
    }

    /// Checks that the row key can be computed from the payload of an entry in a covering index, which has `values`.
    pub(super) fn check_covered_key(&self, payload: &[u8], values: &[Value]) -> Result<()> {
        let mut at_limits = self.key.iter().filter(|(position, ty)| ty.is_unescaped_limit(&values[*position]));
        at_limits.try_for_each(|(position, _)| self.check_cell_width(payload, *position))
    }

    fn check_cell_width(&self, payload: &[u8], position: usize) -> Result<()> {
        let (slot, ty) = &self.slots[position];
        match RowReader::new(inline_part(payload, *slot)?)?.cell(*slot)? {
            Cell::Bytes(cell) if is_wider_cell(ty, cell) => Err(widened_error()),
            _ => Ok(()),
        }
    }
}
