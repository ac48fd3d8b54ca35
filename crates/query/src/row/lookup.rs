//! A scan that is restricted to one primary key, as on the inner side of most joins. It needs no access path.
//!
//! Invariant: a lookup returns the same row as a [`TableScan`](super::scan::TableScan) would.

use super::row_source::{RowSource, ScanContext};
use super::stored_table::StoredTable;
use crate::{datums, schema};
use atoll_macros::dyn_async;
use atoll_model::{Result, Value};
use atoll_ports::cluster::FragmentRef;
use atoll_sql::eval::{Restriction, ScanRequest, StoredRow, TableRows};
use std::sync::Arc;

pub(super) struct KeyLookup {
    source: RowSource,
    table: Arc<StoredTable>,
    fragment: FragmentRef,
    /// `None` once the row has been read.
    key: Option<Vec<Value>>,
    columns: Vec<usize>,
}

impl KeyLookup {
    /// Starts a lookup, if the request determines a key and its fragment.
    pub(super) fn start(cx: &dyn ScanContext, table: &Arc<StoredTable>, request: &ScanRequest<'_>) -> Option<Self> {
        // A lock reports a concurrent change only for a row that was scanned.
        if request.identifies_rows || !table.is_placed_by_key() {
            return None;
        }
        let value_at = |position: &usize| {
            let ty = &Some(&table.table.columns[*position]).filter(|column| schema::is_searchable(column))?.ty;
            request.restrictions.iter().find_map(|(index, restriction)| match restriction {
                Restriction::OneOf(values) if table.visible.get(*index) == Some(position) && values.len() == 1 => {
                    datums::equal_stored(&values[0], ty)
                }
                _ => None,
            })
        };
        let key: Vec<Value> = table.key.iter().map(value_at).collect::<Option<_>>()?;
        let fragment = table.fragment(table.fragments_of(&key).next()?);
        cx.announce(&fragment);
        let columns = request.columns.to_vec();
        Some(KeyLookup { source: cx.source(), table: table.clone(), fragment, key: Some(key), columns })
    }
}

#[dyn_async]
impl TableRows for KeyLookup {
    fn sorted_prefix(&self) -> usize {
        usize::MAX
    }

    fn is_finished(&self) -> bool {
        self.key.is_none()
    }

    async fn next_rows(&mut self) -> Result<Vec<StoredRow>> {
        let Some(key) = self.key.take() else { return Ok(Vec::new()) };
        let Some(row) = self.source.get(&self.fragment, &key).await? else { return Ok(Vec::new()) };
        Ok(vec![StoredRow { id: None, values: self.table.project(row, self.columns.iter().copied())? }])
    }
}
