//! Access to the column segments of embedded replicas.
//!
//! Invariant: work that grows with the size of a replica runs on a blocking thread, except for scans, which return
//! after each block.

use super::storage::SiteStorage;
use crate::site::sampling;
use atoll_model::{FragmentId, IndexId, Result, SiteId, Value};
use atoll_ports::session::BatchStream;
use atoll_ports::site::{Condition, Drift, KeyRange, Replica, ScanAdvisor, ScanFilter, ScanRequest};
use atoll_ports::statistics::{ReplicaSample, SampleEffort, SegmentUsage};
use atoll_storage::columns::Filter;
use atoll_storage::rows::{ScanPlan, TableCodec};
use atoll_storage::segments::{ReplicaRef, Segments, SummaryLimit};
use atoll_storage::{Space, Txn, TxnOptions, View};
use futures::{StreamExt as _, stream};
use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;
use std::sync::atomic::Ordering;

/// What a sample reads completely, without ANALYZE and with it.
const QUICK_LIMIT: SummaryLimit = SummaryLimit { rows: 1 << 16, prefers_rows: false };
const THOROUGH_LIMIT: SummaryLimit = SummaryLimit { rows: 1 << 18, prefers_rows: true };

/// The segments of one replica.
#[derive(Clone)]
pub(super) struct ReplicaSegments {
    storage: Arc<SiteStorage>,
    space: Arc<Space>,
    codec: Arc<TableCodec>,
    fragment: u32,
}

impl ReplicaSegments {
    pub(super) fn new(storage: &Arc<SiteStorage>, replica: &Replica) -> Result<Self> {
        let space = storage.space(replica.site)?;
        let codec = storage.codec(&replica.table)?;
        Ok(ReplicaSegments { storage: storage.clone(), space, codec, fragment: replica.fragment.0 })
    }

    fn replica(&self) -> ReplicaRef<'_> {
        ReplicaRef { codec: &self.codec, space: &self.space, fragment: self.fragment }
    }

    fn snapshot(&self) -> Txn {
        self.storage.store.begin(TxnOptions { read_only: true, ..TxnOptions::default() })
    }

    pub(super) fn scan(&self, view: View, request: ScanRequest, filter: ScanFilter) -> Result<BatchStream> {
        let ScanFilter { conditions, rows_read } = filter;
        let filters = conditions.into_iter().map(|Condition { columns, test, domain }| {
            let ty = &self.codec.table().columns[columns[0]].ty;
            let encoded = domain.and_then(|domain| Filter::domain(columns[0], ty, &domain));
            encoded.unwrap_or_else(|| Filter::predicate(columns, test))
        });
        let mut scan = self.storage.segments.scan(self.replica(), view, &scan_plan(request), filters.collect())?;
        let batches = std::iter::from_fn(move || {
            let before = scan.rows_read();
            let batch = scan.next();
            rows_read.fetch_add(scan.rows_read() - before, Ordering::Relaxed);
            batch
        });
        Ok(stream::iter(batches).boxed())
    }

    /// Returns the advisor for the replica, if it has segments.
    pub(super) fn into_advisor(self) -> Option<Arc<dyn ScanAdvisor>> {
        if self.segment_rows() > 0 { Some(Arc::new(self)) } else { None }
    }

    pub(super) async fn build_in_background(self) {
        self.storage.segments.build_in_background(self.replica()).await;
    }

    pub(super) async fn sample(self, effort: SampleEffort) -> Result<ReplicaSample> {
        if effort == SampleEffort::Thorough {
            self.storage.segments.analyze(self.replica()).await?;
        }
        let limit = if effort == SampleEffort::Thorough { THOROUGH_LIMIT } else { QUICK_LIMIT };
        run_blocking(move || {
            let rows = self.storage.store.fragment_size(&self.space, self.fragment).rows;
            sampling::from_statistics(&self.storage.segments.summary(self.replica(), limit)?, &self.codec, rows)
        })
        .await
    }

    /// Compares the segments with the latest rows, and discards those that differ.
    pub(super) async fn verify(self) -> Result<Option<Drift>> {
        if self.segment_rows() == 0 {
            return Ok(None);
        }
        let damaged = run_blocking(move || self.storage.segments.verify(self.replica(), &self.snapshot())).await?;
        let detail = format!("discarded {damaged} that were damaged or unreadable; the rows are unaffected");
        Ok((damaged > 0).then(|| Drift { object: "column segments".to_owned(), detail, readable: true }))
    }
}

impl fmt::Debug for ReplicaSegments {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "ReplicaSegments({})", self.fragment)
    }
}

impl ScanAdvisor for ReplicaSegments {
    fn segment_rows(&self) -> u64 {
        self.storage.segments.covered_rows(&self.space, self.fragment)
    }

    fn count_entries(&self, index: IndexId, range: &KeyRange, limit: usize) -> Result<usize> {
        let plan = ScanPlan { index: index.0, limit: Some(limit), batch_size: limit, ..range_plan(range.clone()) };
        let txn = self.snapshot();
        let batches = self.codec.scan(&txn, &self.space, self.fragment, &plan)?;
        batches.map(|batch| batch.map(|batch| batch.num_rows())).sum()
    }

    fn split_keys(&self, range: &KeyRange, parts: usize) -> Vec<Vec<Value>> {
        // The scan itself deals with a damaged segment.
        self.storage.segments.split_keys(self.replica(), &range_plan(range.clone()), parts).unwrap_or_default()
    }
}

pub(super) fn scan_plan(request: ScanRequest) -> ScanPlan {
    let ScanRequest { columns, index, range, reverse, limit, batch_size } = request;
    ScanPlan { columns, index: index.map_or(0, |IndexId(id)| id), reverse, limit, batch_size, ..range_plan(range) }
}

fn range_plan(KeyRange { lower, upper }: KeyRange) -> ScanPlan {
    ScanPlan { columns: vec![], index: 0, lower, upper, reverse: false, limit: None, batch_size: 1 }
}

/// Adds up the segments of each replica on a site.
pub(super) fn usage(segments: &Segments, site: SiteId) -> Vec<SegmentUsage> {
    let space = site.to_string();
    let mut replicas = BTreeMap::new();
    for segment in segments.list().into_iter().filter(|segment| segment.space == space) {
        let fragment = FragmentId(segment.fragment);
        let empty = SegmentUsage { fragment, segments: 0, rows: 0, bytes: 0, changed_rows: 0 };
        let total = replicas.entry(fragment).or_insert(empty);
        total.segments += 1;
        total.rows += segment.rows;
        total.bytes += segment.bytes;
        total.changed_rows += segment.changed_rows;
    }
    replicas.into_values().collect()
}

async fn run_blocking<T: Send + 'static>(work: impl FnOnce() -> Result<T> + Send + 'static) -> Result<T> {
    let outcome = tokio::task::spawn_blocking(work).await;
    outcome.map_err(atoll_ports::task::join_error)?
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::site::embedded::EmbeddedEngine;
    use atoll_model::{Column, ColumnId, ParticipantId, RelationId, RelationName, SqlType, Table};
    use atoll_ports::group::MEMBER_TABLE_BIT;
    use atoll_ports::site::{BranchOptions, RowChange};
    use atoll_storage::kv::{SegmentOptions, Store, StoreOptions};
    use std::time::Duration;

    #[tokio::test]
    async fn load_builds_segments_only_on_the_leader() -> Result<(), Box<dyn std::error::Error>> {
        let dir = tempfile::tempdir()?;
        let options = StoreOptions { disk_reserve: 0, segments: SegmentOptions::tiny(), ..StoreOptions::default() };
        let engine = EmbeddedEngine::new(Arc::new(Store::open(dir.path(), options)?), ParticipantId(1), 1 << 20)?;
        let site = engine.site(SiteId(1))?;
        let columns = vec![Column { not_null: true, ..Column::new(ColumnId(1), "id", SqlType::Int8) }];
        let table = Table::new(RelationId(MEMBER_TABLE_BIT), RelationName::public("t"), columns);
        let table = Arc::new(Table { next_column: 2, key: [ColumnId(1)].into(), ..table });
        let replica = |id| Replica::new(SiteId(1), FragmentId(id), table.clone());
        let follower = replica(1);
        let leader = replica(2);
        for (replica, ids) in [(&follower, 0..10), (&leader, 10..20)] {
            let branch = site.begin(BranchOptions::default()).await?;
            branch.apply(replica, ids.map(|id| RowChange::Insert(vec![Value::Int8(id)])).collect()).await?;
            branch.commit().await?;
        }
        // A build that was requested before its commit would start within this time.
        tokio::time::sleep(Duration::from_millis(2100)).await;
        site.local_store().ok_or("the site has no local store")?.note_load(&leader, 10);
        let built = async {
            while site.scan_advisor(&leader).is_none() {
                tokio::time::sleep(Duration::from_millis(10)).await;
            }
        };
        tokio::time::timeout(Duration::from_secs(60), built).await?;
        assert!(site.scan_advisor(&follower).is_none());
        Ok(())
    }
}
