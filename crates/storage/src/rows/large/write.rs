//! Writes and deletes the rows that have large values, or had them.

use super::format::{CHUNK_BYTES, MAX_KEY_BYTES, Reference, SplitRow, chunk_key, inline_part};
use crate::kv::{StoredValue, Writer};
use crate::rows::codec::TableCodec;
use crate::rows::context::WriteContext;
use crate::rows::row::{corrupt, encode_cell, encode_row};
use atoll_model::{MAX_INLINE_BYTES, Result, Value, invariant};
use std::borrow::Cow;

impl TableCodec {
    /// Returns false if the row is not split when it is stored, apart from the references of dropped columns.
    #[inline]
    pub(in crate::rows) fn has_large_values(&self, row: &[Value]) -> bool {
        self.large.iter().any(|position| row[*position].is_unread() || row[*position].size() > MAX_INLINE_BYTES)
    }

    /// Deletes the large values of the row with a storage key. Returns the size of the row with those values.
    pub(in crate::rows) fn delete_large_values(&self, context: WriteContext<'_>, key: &[u8]) -> Result<i64> {
        let Some(stored) = context.txn.latest(context.space, key)? else { return Ok(0) };
        let references = self.live_references(stored.payload())?;
        for reference in &references {
            write_chunks(context, key, reference.slot, &[], reference.chunks())?;
        }
        Ok(stored_size(stored.payload(), &references))
    }

    /// Writes a row. `old` is the row that has the same storage key, if there is one. Returns the change in size.
    pub(in crate::rows) fn put_large_row(
        &self,
        context: WriteContext<'_>,
        key: &[u8],
        row: &[Value],
        old: Option<&[Value]>,
    ) -> Result<i64> {
        let WriteContext { txn, space, .. } = context;
        let stored = if old.is_some() { txn.latest(space, key)? } else { None };
        let stored = stored.as_ref().map(StoredValue::payload);
        let old_references = self.live_references(stored.unwrap_or_default())?;
        let mut references = Vec::new();
        let mut inline = Vec::with_capacity(row.len());
        for (position, value) in row.iter().enumerate() {
            let previous = old_references.iter().find(|own| own.slot == self.slots[position].0).copied();
            let is_unchanged = old.is_some_and(|old| old[position] == *value);
            let value = match value {
                Value::Unread(unread) if !is_unchanged => return Err(unread.error()),
                // The row was read from another replica, which has already stored the value apart.
                Value::Unread(_) if previous.is_none() => Cow::Owned(self.inline_value(stored, position)?),
                _ => Cow::Borrowed(value),
            };
            let reference = if value.is_unread() {
                previous
            } else {
                self.put_value(context, key, position, &value, previous, is_unchanged)?
            };
            references.extend(reference);
            inline.push(if reference.is_some() { Value::Null } else { value.into_owned() });
        }
        let mut payload = Vec::new();
        if !references.is_empty() {
            SplitRow::write_head(key, &references, &mut payload);
        }
        encode_row(&self.slots, &inline, &mut payload)?;
        if old.is_some() {
            txn.put(space, key, &payload)?;
        } else {
            txn.put_new(space, key, &payload)?;
        }
        Ok(stored_size(&payload, &references) - stored_size(stored.unwrap_or_default(), &old_references))
    }

    /// Replaces the chunks of `previous` with those of a value. Returns `None` if the value belongs in its row.
    fn put_value(
        &self,
        context: WriteContext<'_>,
        key: &[u8],
        position: usize,
        value: &Value,
        previous: Option<Reference>,
        is_unchanged: bool,
    ) -> Result<Option<Reference>> {
        let (slot, ty) = &self.slots[position];
        let mut cell = Vec::new();
        if value.size() > MAX_INLINE_BYTES && key.len() <= MAX_KEY_BYTES && self.separable.contains(&position) {
            encode_cell(ty, value, &mut cell)?;
        }
        let existing = previous.map_or(0, Reference::chunks);
        if cell.len() <= MAX_INLINE_BYTES || !context.txn.prepare_large_value()? {
            return write_chunks(context, key, *slot, &[], existing).map(|()| None);
        }
        let reference = Reference::new(*slot, &cell)?;
        // A checksum alone can collide. Equal values can still differ, as 0 and -0 do.
        if !is_unchanged || previous != Some(reference) {
            write_chunks(context, key, *slot, &cell, existing)?;
        }
        Ok(Some(reference))
    }

    /// Checks that the transaction's own writes of chunks agree with the row that it has written, or deleted.
    pub(in crate::rows) fn check_chunks(&self, writer: &Writer<'_>, key: &[u8], payload: Option<&[u8]>) -> Result<()> {
        let references = self.live_references(payload.unwrap_or_default())?;
        for slot in self.large.iter().map(|position| self.slots[*position].0) {
            let count = references.iter().find(|own| own.slot == slot).map_or(0, |own| own.chunks());
            for number in 0..=count {
                let Some(chunk) = writer.written(&chunk_key(key, slot, number))? else { continue };
                invariant!(
                    chunk.is_some() == (number < count),
                    "a value in table \"{}\" has exactly the {count} chunks of its reference",
                    self.table.name
                );
            }
        }
        Ok(())
    }

    fn inline_value(&self, payload: Option<&[u8]>, position: usize) -> Result<Value> {
        let payload = payload.ok_or_else(|| self.with_table_name(corrupt("an updated row is missing")))?;
        self.inline_column(inline_part(payload, self.slots[position].0)?, position)
    }

    fn live_references(&self, payload: &[u8]) -> Result<Vec<Reference>> {
        let all = SplitRow::of(payload)?.into_iter().flat_map(SplitRow::references);
        Ok(all.filter(|reference| self.has_slot(reference.slot)).collect())
    }
}

fn stored_size(payload: &[u8], references: &[Reference]) -> i64 {
    (payload.len() + references.iter().copied().map(Reference::bytes).sum::<usize>()) as i64
}

/// Replaces the `existing` chunks of a value with those of `cell`, which is empty to delete the value.
fn write_chunks(context: WriteContext<'_>, row_key: &[u8], slot: u16, cell: &[u8], existing: u32) -> Result<()> {
    if cell.is_empty() && existing == 0 {
        return Ok(());
    }
    let mut writer = context.txn.writer(context.space)?;
    for (number, chunk) in (0..).zip(cell.chunks(CHUNK_BYTES)) {
        let key = chunk_key(row_key, slot, number);
        if number < existing {
            writer.put(&key, chunk)?;
        } else {
            writer.put_new(&key, chunk)?;
        }
    }
    let written = cell.len().div_ceil(CHUNK_BYTES) as u32;
    (written..existing).try_for_each(|number| writer.delete(&chunk_key(row_key, slot, number)))
}
