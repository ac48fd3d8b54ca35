//! What scans and lookups read from: a transaction, or the bare branch of a [shipped query](super::shipping).
//!
//! Invariant: all return the same rows for the same request.

use super::Observer;
use atoll_model::{ColumnMask, Error, IndexId, Result, Row, SiteId, Table, Value};
use atoll_ports::cluster::{FragmentRef, Transaction};
use atoll_ports::counters::TransactionCounters;
use atoll_ports::shipping::{ReadAccess, ShippedRead};
use atoll_ports::site::{Branch, FragmentStatistics, RangeScan, Replica, RowStream, ScanRequest, Site};
use futures::{StreamExt, TryStreamExt};
use parking_lot::Mutex;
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
    Branch(Arc<BranchReader>),
}

impl RowSource {
    pub(super) fn counters(&self) -> &TransactionCounters {
        match self {
            RowSource::Transaction(txn) | RowSource::Observed(txn, _) => txn.counters(),
            RowSource::Branch(reader) => &reader.counters,
        }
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
            RowSource::Branch(reader) => {
                reader.record(fragment, || ReadAccess::Key(key.to_vec()));
                reader.branch.get(&reader.replica(fragment)?.needing(needed).projecting(projection), key).await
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
            RowSource::Branch(reader) => {
                reader.record(fragment, || ReadAccess::Scan(request.clone()));
                reader.branch.scan_rows(&reader.replica(fragment)?.needing(needed), request)
            }
        }
    }

    /// Returns the site at which the statement reads a fragment.
    pub(super) fn site_of(&self, fragment: &FragmentRef) -> SiteId {
        match self {
            RowSource::Transaction(txn) | RowSource::Observed(txn, _) => txn.site_for_read(fragment),
            RowSource::Branch(reader) => reader.group.id(),
        }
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
            RowSource::Branch(_) => Err(Error::internal("a shipped query has combined its ranges")),
        }
    }
}

/// A branch at a replica group on this node, and the fragments that a shipped query has read there.
pub(super) struct BranchReader {
    pub(super) group: Arc<dyn Site>,
    pub(super) branch: Arc<dyn Branch>,
    /// One replica of each table of the query.
    pub(super) tables: Vec<Replica>,
    pub(super) reads: Mutex<Vec<ShippedRead>>,
    pub(super) counters: TransactionCounters,
}

impl BranchReader {
    /// Fails for a fragment of another group, which would seem empty here.
    pub(super) fn replica(&self, FragmentRef { table, position }: &FragmentRef) -> Result<Replica> {
        let site = self.group.id();
        let fragment = &table.fragments[*position];
        if !fragment.replicas.contains(&site) {
            return Err(Error::unsupported("a shipped query needs a fragment of another group"));
        }
        Ok(Replica::new(site, fragment.id, table.clone()))
    }

    fn record(&self, fragment: &FragmentRef, access: impl FnOnce() -> ReadAccess) {
        // The caller rejects a result that names no table of the query.
        let table = self.tables.iter().take_while(|own| own.table.id != fragment.table.id).count();
        let position = fragment.position;
        let mut reads = self.reads.lock();
        if let Err(index) = reads.binary_search_by_key(&(table, position), |read| (read.table, read.position)) {
            reads.insert(index, ShippedRead { table, position, access: access() });
        }
    }
}

impl ScanContext for Arc<BranchReader> {
    fn source(&self) -> RowSource {
        RowSource::Branch(self.clone())
    }

    fn statistics(&self, table: &Table, position: usize) -> FragmentStatistics {
        self.group.statistics(table.fragments[position].id)
    }

    fn is_external(&self, _: &Table) -> bool {
        false
    }

    fn can_use_index(&self, _: &Table, _: IndexId) -> bool {
        true
    }

    fn announce(&self, _: &FragmentRef) {}

    fn is_remote(&self, _: &FragmentRef) -> bool {
        false
    }

    fn is_sharded(&self, _: &Table) -> bool {
        false
    }

    fn can_combine_ranges(&self, _: &Table) -> bool {
        false
    }
}
