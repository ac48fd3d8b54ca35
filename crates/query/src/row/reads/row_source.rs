//! What scans and lookups read from: a transaction, whose reads EXPLAIN ANALYZE may count.

use crate::row::Observer;
use atoll_model::{ColumnMask, IndexId, Result, Row, SiteId, Table, Value};
use atoll_ports::cluster::{FragmentRef, Transaction};
use atoll_ports::site::{FragmentStatistics, RangeScan, RowStream, ScanRequest};
use futures::{StreamExt, TryStreamExt};
use std::sync::Arc;

/// What a scan needs in order to start. The context of a statement owns its open scans, so they cannot import it.
pub(crate) trait ScanContext {
    fn source(&self) -> RowSource;
    fn statistics(&self, table: &Table, position: usize) -> FragmentStatistics;
    /// Returns true if a replica of the table is in an external database.
    fn is_external(&self, table: &Table) -> bool;
    /// Returns false if an index is newer than the snapshot.
    fn can_use_index(&self, table: &Table, index: IndexId) -> bool;
    /// Declares that the statement will read a fragment.
    fn announce(&self, fragment: &FragmentRef);
    /// Returns true if each read of a fragment takes a round trip.
    fn is_remote(&self, fragment: &FragmentRef) -> bool;
    /// Returns those of some fragments that belong to this node's region.
    fn fragments_in_region(&self, table: &Table, fragments: &[usize]) -> Vec<usize>;
    /// Returns true if the table has several fragments in replica groups.
    fn is_sharded(&self, table: &Table) -> bool;
    /// Returns true if the sites of a table accept [`RowSource::scan_ranges`].
    fn can_combine_ranges(&self, table: &Table) -> bool;
}

/// What a running scan reads.
pub(crate) struct RowSource {
    pub(crate) txn: Arc<dyn Transaction>,
    /// Present if EXPLAIN ANALYZE counts the reads.
    pub(crate) observer: Option<Arc<Observer>>,
}

impl RowSource {
    /// See [`RowReads::get`](atoll_ports::cluster::RowReads::get).
    pub(crate) async fn get(
        &self,
        fragment: &FragmentRef,
        key: &[Value],
        needed: ColumnMask,
        projection: ColumnMask,
    ) -> Result<Option<Row>> {
        let row = self.txn.get(fragment, key, needed, projection).await?;
        if let Some(observer) = &self.observer {
            // The size of the whole row would reveal the lengths of values that the role may not read.
            let found = row.as_ref().map(|_| key.to_vec());
            observer.record_rows(self.txn.site_for_read(fragment), fragment, found.as_slice());
        }
        Ok(row)
    }

    pub(crate) fn scan_rows(
        &self,
        fragment: &FragmentRef,
        request: ScanRequest,
        needed: ColumnMask,
    ) -> Result<RowStream> {
        let chunks = self.txn.scan_rows(fragment, request, needed)?;
        let Some(observer) = self.observer.clone() else { return Ok(chunks) };
        let site = self.txn.site_for_read(fragment);
        let fragment = fragment.clone();
        observer.record_rows(site, &fragment, &[]);
        Ok(chunks.inspect_ok(move |chunk| observer.record_chunk(site, &fragment, chunk)).boxed())
    }

    /// Scans ranges of several fragments that the statement reads at one site.
    pub(crate) fn scan_ranges(
        &self,
        table: &Arc<Table>,
        site: SiteId,
        scan: RangeScan,
        needed: ColumnMask,
    ) -> Result<RowStream> {
        let Some(observer) = self.observer.clone() else { return self.txn.scan_ranges(table, site, scan, needed) };
        let mut fragment = FragmentRef { table: table.clone(), position: 0 };
        for sequence in &scan.sequences {
            fragment.position = sequence.position as usize;
            observer.record_rows(site, &fragment, &[]);
        }
        let chunks = self.txn.scan_ranges(table, site, scan, needed)?;
        Ok(chunks.inspect_ok(move |chunk| observer.record_chunk(site, &fragment, chunk)).boxed())
    }
}
