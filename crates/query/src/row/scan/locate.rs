//! Narrows a scan to the fragments in which a global index has rows with its values. The scan still reads the local
//! index there, so it keeps its order and its conditions.
//!
//! Invariant: the entries are read in the scan's snapshot, and count only if they were complete before and afterwards.

use crate::row::reads::row_source::ScanContext;
use crate::row::tables::stored_table::StoredTable;
use crate::rows;
use atoll_model::{ColumnMask, EntryTable, IndexId, Result, Row, Value};
use atoll_ports::cluster::{FragmentRef, Transaction};
use atoll_ports::site::{KeyRange, ScanRequest};
use atoll_ports::work::try_join_all;
use atoll_sql::algebra::Path;
use futures::TryStreamExt;
use std::collections::BTreeSet;
use std::ops::Bound;
use std::sync::Arc;

/// The values that a scan searches in global indexes.
pub(super) struct Locator {
    txn: Arc<dyn Transaction>,
    searches: Vec<(EntryTable, Vec<Value>)>,
}

impl Locator {
    /// Returns `None` unless each range has one value of a global index, and locating them can save requests.
    pub(super) fn new(
        cx: &dyn ScanContext,
        stored: &StoredTable,
        ranges: &[(usize, Option<IndexId>, KeyRange)],
        fragments: &[usize],
    ) -> Option<Box<Locator>> {
        let table = &stored.table;
        if table.global_indexes.is_empty() || !table.is_placed_by_values() {
            return None;
        }
        let txn = cx.source().txn;
        // A statement that reads several groups has a timestamp, at which it can read any other.
        let first_site = &table.fragments[*fragments.first()?].replicas;
        if fragments.iter().all(|position| table.fragments[*position].replicas == *first_site)
            || !fragments.iter().any(|position| cx.is_remote(&stored.fragment(*position)))
        {
            return None;
        }
        let mut searches: Vec<(EntryTable, Vec<Value>)> = Vec::new();
        for (_, index, range) in ranges {
            let is_known = |(entries, values): &(EntryTable, Vec<Value>)| {
                entries.index == *index && fixed_values(range, values.len()) == Some(values.as_slice())
            };
            if searches.iter().any(is_known) {
                continue;
            }
            if searches.len() >= Path::MAX_LOCATED_VALUES.min(fragments.len() / 2) {
                return None;
            }
            let entries = txn.global_index(table, *index)?;
            let values = fixed_values(range, entries.located_positions().len())?.to_vec();
            searches.push((entries, values));
        }
        (!searches.is_empty()).then(|| Box::new(Locator { txn, searches }))
    }

    /// Returns the fragments that have rows with the values, or `None` if any may.
    pub(super) async fn run(&self) -> Result<Option<BTreeSet<usize>>> {
        let mut reads = Vec::with_capacity(self.searches.len());
        for (entries, values) in &self.searches {
            reads.push(self.fragments_with(entries, values));
        }
        let found: Option<Vec<Vec<usize>>> = try_join_all(reads).await?.into_iter().collect();
        Ok(found.map(|found| found.into_iter().flatten().collect()))
    }

    async fn fragments_with(&self, entries: &EntryTable, values: &[Value]) -> Result<Option<Vec<usize>>> {
        let Some(position) = entries.fragment_with(values) else { return Ok(None) };
        let fragment = FragmentRef { table: entries.stored.clone(), position };
        let found = if entries.is_unique() {
            Vec::from_iter(self.txn.get(&fragment, values, ColumnMask::ALL, ColumnMask::ALL).await?)
        } else {
            self.scan(&fragment, values).await?
        };
        if found.len() > Path::MAX_LOCATED_ROWS || self.txn.global_index(&entries.indexed, entries.index).is_none() {
            return Ok(None);
        }
        Ok(found.into_iter().map(|entry| entries.locate(entry).map(|(position, _)| position)).collect())
    }

    /// Reads the entries with some values, up to one more than [`Path::MAX_LOCATED_ROWS`].
    async fn scan(&self, fragment: &FragmentRef, values: &[Value]) -> Result<Vec<Row>> {
        let columns = &fragment.table.columns;
        let request = ScanRequest {
            columns: (0..columns.len()).collect(),
            index: None,
            range: KeyRange::prefix(values.to_vec()),
            reverse: false,
            limit: Some(Path::MAX_LOCATED_ROWS + 1),
            batch_size: Path::MAX_LOCATED_ROWS + 1,
        };
        let (_, mut batches) = self.txn.scan(fragment, request)?;
        let mut entries = Vec::new();
        while let Some(batch) = batches.try_next().await? {
            for row in 0..batch.num_rows() {
                let values = batch.columns().iter().zip(columns).map(|(array, own)| rows::read(array, row, &own.ty));
                entries.push(values.collect::<Result<Row>>()?);
            }
        }
        Ok(entries)
    }
}

/// Returns the values that all entries of a range have in the first `count` columns, unless one is NULL.
pub(super) fn fixed_values(range: &KeyRange, count: usize) -> Option<&[Value]> {
    let (Bound::Included(lower) | Bound::Excluded(lower)) = &range.lower else { return None };
    let (Bound::Included(upper) | Bound::Excluded(upper)) = &range.upper else { return None };
    let values = lower.get(..count)?;
    (upper.get(..count)? == values && !values.iter().any(Value::is_null)).then_some(values)
}
