//! Reads the values that split rows refer to.

use super::format::{COLUMN_PREFIX_LEN, Reference, SplitRow, chunk_key};
use crate::kv::{Lookups, StoredValue, View};
use crate::rows::codec::TableCodec;
use crate::rows::row::{RowReader, corrupt, decode_cell};
use atoll_model::{ColumnMask, Error, Result, Row, SqlType, Value, effort};
use std::borrow::Cow;
use xxhash_rust::xxh3::xxh3_64;

/// Returns the chunk with a key.
type GetChunk<'a> = &'a mut dyn FnMut(Vec<u8>) -> Result<Option<StoredValue>>;

/// Reads the large values of the rows of one view.
pub(crate) struct LargeValues(Lookups);

impl LargeValues {
    pub(crate) fn new(view: &View) -> LargeValues {
        // The read of a row also stands for its chunks.
        LargeValues(Lookups::new(view.clone().having_read_all(std::iter::empty()), COLUMN_PREFIX_LEN))
    }

    /// Returns an encoded cell, or `None` if its chunks are missing or do not match the reference.
    pub(in crate::rows) fn cell(&mut self, row: SplitRow<'_>, reference: Reference) -> Result<Option<Vec<u8>>> {
        let mut cell = Vec::new();
        Ok(row.append_value(reference, &mut |key| self.0.get(key), &mut cell)?.then_some(cell))
    }

    fn value(&mut self, row: SplitRow<'_>, reference: Reference, ty: &SqlType) -> Result<Value> {
        decode_cell(ty, &self.cell(row, reference)?.ok_or_else(damaged_value)?)
    }

    /// Decodes one value of any stored row. It is NULL if the row predates the column.
    pub(in crate::rows) fn value_in(&mut self, payload: &[u8], slot: u16, ty: &SqlType) -> Result<Value> {
        let Some(row) = SplitRow::of(payload)? else { return RowReader::new(payload)?.value(slot, ty, &Value::Null) };
        match row.reference(slot) {
            Some(reference) => self.value(row, reference, ty),
            None => RowReader::new(row.inline)?.value(slot, ty, &Value::Null),
        }
    }

    /// See [`SplitRow::join`].
    pub(in crate::rows) fn join(&mut self, row: SplitRow<'_>, is_wanted: impl Fn(u16) -> bool) -> Result<Vec<u8>> {
        row.join(&mut |key| self.0.get(key), is_wanted)
    }
}

fn damaged_value() -> Error {
    corrupt("a large value is missing or does not match its row")
}

impl SplitRow<'_> {
    /// Appends a value to `out`. Returns false if its chunks are missing or do not match the reference.
    fn append_value(self, reference: Reference, get: GetChunk<'_>, out: &mut Vec<u8>) -> Result<bool> {
        let start = out.len();
        out.reserve(reference.bytes());
        for number in 0..reference.chunks() {
            let Some(chunk) = get(chunk_key(self.key, reference.slot, number))? else { return Ok(false) };
            out.extend_from_slice(chunk.payload());
        }
        effort::add_bytes(reference.bytes());
        Ok(out.len() - start == reference.bytes() && xxh3_64(&out[start..]) == reference.value.checksum)
    }

    /// Returns an ordinary row with the large values of the wanted slots, and NULL for the others.
    fn join(self, get: GetChunk<'_>, is_wanted: impl Fn(u16) -> bool) -> Result<Vec<u8>> {
        RowReader::new(self.inline)?.with_nulls_replaced(|slot, out| {
            let Some(reference) = self.reference(slot).filter(|_| is_wanted(slot)) else { return Ok(false) };
            if self.append_value(reference, &mut *get, out)? { Ok(true) } else { Err(damaged_value()) }
        })
    }

    /// Returns an ordinary row with checksums in place of the large values. It only serves to count distinct values.
    pub(crate) fn with_checksums(self) -> Result<Vec<u8>> {
        RowReader::new(self.inline)?.with_nulls_replaced(|slot, out| {
            let Some(reference) = self.reference(slot) else { return Ok(false) };
            out.extend(reference.value.checksum.to_le_bytes());
            Ok(true)
        })
    }
}

impl TableCodec {
    /// Decodes any row of a view. Separable columns outside `needed` may be left unread.
    pub(crate) fn decode_in(&self, view: &View, payload: &[u8], needed: ColumnMask) -> Result<Row> {
        match SplitRow::of(payload).map_err(|error| self.with_table_name(error))? {
            Some(row) => self.decode_split(&mut LargeValues::new(view), row, needed),
            None => self.decode(payload),
        }
    }

    fn decode_split(&self, values: &mut LargeValues, split: SplitRow<'_>, needed: ColumnMask) -> Result<Row> {
        let mut row = self.decode_stored(split.inline, ColumnMask::ALL)?;
        for (position, value) in row.iter_mut().enumerate() {
            let large = self.large_value(values, split, position, needed);
            if let Some(large) = large.map_err(|error| self.with_table_name(error))? {
                *value = large;
            }
        }
        self.complete(&mut row, |position| position, |position| self.split_column(values, split, position))?;
        Ok(row)
    }

    /// Decodes one column of a split row.
    pub(in crate::rows) fn split_column(
        &self,
        values: &mut LargeValues,
        split: SplitRow<'_>,
        position: usize,
    ) -> Result<Value> {
        let large = self.large_value(values, split, position, ColumnMask::ALL)?;
        large.map_or_else(|| self.inline_column(split.inline, position), Ok)
    }

    /// Returns the value at a position, or `None` if it is in the inline row.
    pub(in crate::rows) fn large_value(
        &self,
        values: &mut LargeValues,
        row: SplitRow<'_>,
        position: usize,
        needed: ColumnMask,
    ) -> Result<Option<Value>> {
        let (slot, ty) = &self.slots[position];
        let Some(reference) = row.reference(*slot) else { return Ok(None) };
        if !needed.contains(position) && self.separable.contains(&position) {
            return Ok(Some(Value::Unread(reference.value)));
        }
        values.value(row, reference, ty).map(Some)
    }

    /// Returns any row of a view in the ordinary encoding.
    pub(crate) fn whole_payload<'p>(&self, view: &View, payload: &'p [u8]) -> Result<Cow<'p, [u8]>> {
        let Some(row) = SplitRow::of(payload)? else { return Ok(Cow::Borrowed(payload)) };
        LargeValues::new(view).join(row, |slot| self.has_slot(slot)).map(Cow::Owned)
    }

    /// Like [`TableCodec::whole_payload`], for a caller without a view. The row must not change during the call.
    pub(in crate::rows) fn whole_row(&self, stored: StoredValue, get: GetChunk<'_>) -> Result<StoredValue> {
        let Some(row) = SplitRow::of(stored.payload())? else { return Ok(stored) };
        Ok(StoredValue::uncommitted(row.join(get, |slot| self.has_slot(slot))?.into()))
    }
}
