//! Lookups and scans in the snapshot of a statement.

use crate::exchange::SharedViews;
use crate::query::SiteQuery;
use crate::scan::{BatchStream, ScanFilter, ScanRequest};
use crate::site::{RangeScan, RowStream};
use atoll_macros::dyn_async;
use atoll_model::{ColumnMask, Result, Row, SiteId, Table, Value};
use std::sync::Arc;

/// A fragment of a table in the transaction's catalog snapshot.
#[derive(Clone, Debug)]
pub struct FragmentRef {
    /// The table.
    pub table: Arc<Table>,
    /// Position in `table.fragments`.
    pub position: usize,
}

/// Reads the rows of fragments.
#[dyn_async]
pub trait RowReads: Send + Sync {
    /// Looks up a row in one fragment. `key` holds the values of `Table::key`, in order. The row may have NULL at the
    /// positions outside `projection`. This and all other parameters called `needed` are
    /// [`Replica::needed`](crate::site::Replica::needed): large values of other columns may be left unread.
    ///
    /// # Errors
    /// Any error from the site.
    async fn get(
        &self,
        fragment: &FragmentRef,
        key: &[Value],
        needed: ColumnMask,
        projection: ColumnMask,
    ) -> Result<Option<Row>>;

    /// Like [`Self::get`], for the only row that the statement reads, so its snapshot need not be consistent
    /// with other reads. Columns whose positions are not in `projection` may be returned as NULL or unread.
    ///
    /// # Errors
    /// Any error from the site.
    async fn get_single_row(&self, fragment: &FragmentRef, key: &[Value], projection: &[usize]) -> Result<Option<Row>>;

    /// Scans one fragment on the replica chosen by the table's `read_balance`. Returns the chosen site and the rows.
    ///
    /// # Errors
    /// Any error from the site.
    fn scan(&self, fragment: &FragmentRef, request: ScanRequest) -> Result<(SiteId, BatchStream)>;

    /// Like [`Self::scan`], through [`EmbeddedReads::scan_rows`](crate::site::EmbeddedReads::scan_rows).
    ///
    /// # Errors
    /// Any error from the site.
    fn scan_rows(&self, fragment: &FragmentRef, request: ScanRequest, needed: ColumnMask) -> Result<RowStream>;

    /// Like [`Self::scan`], through [`EmbeddedReads::scan_ranges`](crate::site::EmbeddedReads::scan_ranges).
    /// All fragments must be [read at](super::ReadPlacement::site_for_read) `site`.
    ///
    /// # Errors
    /// Any error from the site.
    fn scan_ranges(&self, table: &Arc<Table>, site: SiteId, scan: RangeScan, needed: ColumnMask) -> Result<RowStream>;

    /// Like [`Self::scan`], through [`EmbeddedReads::scan_filtered`](crate::site::EmbeddedReads::scan_filtered).
    ///
    /// # Errors
    /// Any error from the site.
    fn scan_filtered(&self, fragment: &FragmentRef, request: ScanRequest, filter: ScanFilter) -> Result<BatchStream>;

    /// Executes a pushed-down query on a site that stores all of its sources.
    ///
    /// # Errors
    /// As [`QueryPushdown::query`](crate::site::QueryPushdown::query).
    fn query(&self, site: SiteId, query: SiteQuery) -> Result<BatchStream>;

    /// Opens the statement's snapshots, and shares a view of each fragment with the tasks of a distributed plan. See
    /// [`EmbeddedReads::share_views`](crate::site::EmbeddedReads::share_views).
    ///
    /// # Errors
    /// As a scan of the fragments.
    async fn share_views(&self, fragments: &[FragmentRef], plan_format: &str) -> Result<Arc<dyn SharedViews>>;
}
