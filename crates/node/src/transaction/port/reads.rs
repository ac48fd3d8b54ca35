//! Implements [`RowReads`]: lookups and scans in the snapshot of a statement.

use crate::transaction::{Txn, views};
use atoll_macros::dyn_async;
use atoll_model::{ColumnMask, Result, Row, SiteId, Table, Value};
use atoll_ports::cluster::{FragmentRef, RowReads};
use atoll_ports::exchange::SharedViews;
use atoll_ports::query::SiteQuery;
use atoll_ports::session::BatchStream;
use atoll_ports::site::{RangeScan, RowStream, ScanFilter, ScanRequest};
use std::sync::Arc;

#[dyn_async]
impl RowReads for Txn {
    async fn get(
        &self,
        fragment: &FragmentRef,
        key: &[Value],
        needed: ColumnMask,
        projection: ColumnMask,
    ) -> Result<Option<Row>> {
        self.reader().get(fragment, key, needed, projection).await
    }

    async fn get_single_row(&self, fragment: &FragmentRef, key: &[Value], columns: &[usize]) -> Result<Option<Row>> {
        self.reader().get_single_row(fragment, key, columns).await
    }

    fn scan(&self, fragment: &FragmentRef, request: ScanRequest) -> Result<(SiteId, BatchStream)> {
        self.reader()
            .scan_replica(fragment, request, ColumnMask::ALL, |branch, replica, request| branch.scan(replica, request))
    }

    fn scan_rows(&self, fragment: &FragmentRef, request: ScanRequest, needed: ColumnMask) -> Result<RowStream> {
        let reader = self.reader();
        Ok(reader
            .scan_replica(fragment, request, needed, |branch, replica, request| branch.scan_rows(replica, request))?
            .1)
    }

    fn scan_ranges(&self, table: &Arc<Table>, site: SiteId, scan: RangeScan, needed: ColumnMask) -> Result<RowStream> {
        self.reader().scan_ranges(table, site, scan, needed)
    }

    fn scan_filtered(&self, fragment: &FragmentRef, request: ScanRequest, filter: ScanFilter) -> Result<BatchStream> {
        let (_, batches) =
            self.reader().scan_replica(fragment, request, ColumnMask::ALL, move |branch, replica, request| {
                branch.scan_filtered(replica, request, filter)
            })?;
        Ok(batches)
    }

    fn query(&self, site: SiteId, query: SiteQuery) -> Result<BatchStream> {
        self.reader().query_replicas(site, query)
    }

    async fn share_views(&self, fragments: &[FragmentRef], plan_format: &str) -> Result<Arc<dyn SharedViews>> {
        views::share(&self.reader(), fragments, plan_format).await
    }
}
