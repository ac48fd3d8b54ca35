//! What scans and lookups read from: a transaction, whose reads EXPLAIN ANALYZE may count.

use super::Observer;
use atoll_model::{ColumnMask, IndexId, Result, Row, SiteId, Table, Value};
use atoll_ports::cluster::{FragmentRef, Transaction};
use atoll_ports::counters::TransactionCounters;
use atoll_ports::site::{FragmentStatistics, RangeScan, RowStream, ScanRequest};
use futures::{StreamExt, TryStreamExt};
use std::sync::Arc;

/// What a scan needs in order to start.
pub(super) trait ScanContext {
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
    /// Returns true if the table has several fragments in replica groups.
    fn is_sharded(&self, table: &Table) -> bool;
    /// Returns true if the sites of a table accept [`RowSource::scan_ranges`].
    fn can_combine_ranges(&self, table: &Table) -> bool;
}

/// What a running scan reads.
pub(super) enum RowSource {
    Transaction(Arc<dyn Transaction>),
    /// A transaction whose reads EXPLAIN ANALYZE counts.
    Observed(Arc<dyn Transaction>, Arc<Observer>),
}

impl RowSource {
    fn txn(&self) -> &dyn Transaction {
        let (RowSource::Transaction(txn) | RowSource::Observed(txn, _)) = self;
        &**txn
    }

    pub(super) fn counters(&self) -> &TransactionCounters {
        self.txn().counters()
    }

    /// See [`RowReads::get`](atoll_ports::cluster::RowReads::get).
    pub(super) async fn get(
        &self,
        fragment: &FragmentRef,
        key: &[Value],
        needed: ColumnMask,
        projection: ColumnMask,
    ) -> Result<Option<Row>> {
        match self {
            RowSource::Transaction(txn) => txn.get(fragment, key, needed, projection).await,
            RowSource::Observed(txn, observer) => {
                let row = txn.get(fragment, key, needed, projection).await?;
                // The size of the whole row would reveal the lengths of values that the role may not read.
                let found = row.as_ref().map(|_| key.to_vec());
                observer.record_rows(txn.site_for_read(fragment), fragment, found.as_slice());
                Ok(row)
            }
        }
    }

    pub(super) fn scan_rows(
        &self,
        fragment: &FragmentRef,
        request: ScanRequest,
        needed: ColumnMask,
    ) -> Result<RowStream> {
        match self {
            RowSource::Transaction(txn) => txn.scan_rows(fragment, request, needed),
            RowSource::Observed(txn, observer) => {
                let chunks = txn.scan_rows(fragment, request, needed)?;
                let site = txn.site_for_read(fragment);
                let fragment = fragment.clone();
                let observer = observer.clone();
                observer.record_rows(site, &fragment, &[]);
                Ok(chunks.inspect_ok(move |chunk| observer.record_chunk(site, &fragment, chunk)).boxed())
            }
        }
    }

    /// Returns the site at which the statement reads a fragment.
    pub(super) fn site_of(&self, fragment: &FragmentRef) -> SiteId {
        self.txn().site_for_read(fragment)
    }

    /// Scans ranges of several fragments at their [site](RowSource::site_of).
    pub(super) fn scan_ranges(
        &self,
        table: &Arc<Table>,
        site: SiteId,
        scan: RangeScan,
        needed: ColumnMask,
    ) -> Result<RowStream> {
        match self {
            RowSource::Transaction(txn) => txn.scan_ranges(table, site, scan, needed),
            RowSource::Observed(txn, observer) => {
                let mut fragment = FragmentRef { table: table.clone(), position: 0 };
                for sequence in &scan.sequences {
                    fragment.position = sequence.position as usize;
                    observer.record_rows(site, &fragment, &[]);
                }
                let observer = observer.clone();
                let chunks = txn.scan_ranges(table, site, scan, needed)?;
                Ok(chunks.inspect_ok(move |chunk| observer.record_chunk(site, &fragment, chunk)).boxed())
            }
        }
    }
}
