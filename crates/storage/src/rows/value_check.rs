//! Compares the large values of a replica with the references in its rows.
//!
//! Invariant: the check holds one value at a time.

use super::codec::TableCodec;
use super::index_check::Steps;
use super::large::{LargeValues, SplitRow, column_prefix, parse_chunk_key};
use crate::kv::View;
use atoll_model::Result;

/// What is wrong with the large values of one column.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ValueDamage {
    /// The column's name.
    pub column: String,
    /// The number of rows whose value is missing, or is not the one that the row describes.
    pub missing: u64,
    /// The size of the stored data that no row refers to.
    pub orphaned_bytes: u64,
}

impl TableCodec {
    /// Returns the live columns that have missing or orphaned values.
    ///
    /// # Errors
    /// `DataCorrupted`, `Io`.
    pub async fn find_damaged_values(&self, view: &View, fragment: u32) -> Result<Vec<ValueDamage>> {
        if self.large.is_empty() {
            return Ok(Vec::new());
        }
        let mut steps = Steps::new();
        let mut values = LargeValues::new(view);
        let mut missing = vec![0_u64; self.slots.len()];
        for stored in self.scan_whole_index(view, fragment, 0)? {
            let (key, stored) = stored?;
            let mut bytes = 0;
            if let Some(row) = SplitRow::of(stored.payload())? {
                for position in &self.large {
                    let Some(reference) = row.reference(self.slots[*position].0) else { continue };
                    missing[*position] += u64::from(*row.key != key[..] || values.cell(row, reference)?.is_none());
                    bytes += reference.bytes();
                }
            }
            steps.advance(bytes).await;
        }
        let mut damage = Vec::new();
        for position in &self.large {
            let slot = self.slots[*position].0;
            let mut orphaned_bytes = 0;
            for chunk in view.scan_prefix(&column_prefix(fragment, slot), false) {
                let (key, chunk) = chunk?;
                if !is_referenced(view, &key, slot)? {
                    orphaned_bytes += chunk.payload().len() as u64;
                }
                steps.advance(chunk.payload().len()).await;
            }
            if missing[*position] > 0 || orphaned_bytes > 0 {
                let column = self.table.columns[*position].name.clone();
                damage.push(ValueDamage { column, missing: missing[*position], orphaned_bytes });
            }
        }
        Ok(damage)
    }
}

fn is_referenced(view: &View, chunk_key: &[u8], slot: u16) -> Result<bool> {
    let Some((row_key, number)) = parse_chunk_key(chunk_key) else { return Ok(false) };
    let Some(stored) = view.get(&row_key)? else { return Ok(false) };
    let reference = SplitRow::of(stored.payload())?.and_then(|row| row.reference(slot));
    Ok(reference.is_some_and(|reference| number < reference.chunks()))
}
