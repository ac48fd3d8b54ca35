//! Access to the vector indexes of embedded replicas.
//!
//! Invariant: a search that reads a whole fragment yields between its steps, so it can be cancelled.

use super::segments::scan_plan;
use super::storage::SiteStorage;
use atoll_model::memory::BUDGET;
use atoll_model::{Error, FragmentId, IndexId, Result, SiteId, Value, VectorIndex};
use atoll_ports::site::{RangeScan, Replica, RowChunk, RowStream, ScanRequest};
use atoll_storage::rows::TableCodec;
use atoll_storage::segments::ReplicaRef;
use atoll_storage::vectors::{GraphLimits, NearestRows, VectorIndexes};
use atoll_storage::{Store, View};
use futures::{StreamExt as _, stream};
use std::sync::Arc;

/// All graphs together get this fraction of the node's memory (1/3).
const MEMORY_DIVISOR: usize = 3;

/// The most threads that build graphs.
const MAX_THREADS: usize = 4;

pub(super) fn open(store: Arc<Store>) -> VectorIndexes {
    let threads = std::thread::available_parallelism().map_or(1, |cores| cores.get().min(MAX_THREADS));
    VectorIndexes::new(store, GraphLimits { memory: || BUDGET.total() / MEMORY_DIVISOR, threads })
}

/// See [`LocalStore::keep_graphs`](atoll_ports::site::LocalStore::keep_graphs).
pub(super) fn keep_graphs(storage: &SiteStorage, replicas: &[Replica]) -> Result<()> {
    let mut opened = Vec::with_capacity(replicas.len());
    for replica in replicas {
        opened.push((storage.codec(&replica.table)?, storage.space(replica.site)?, replica.fragment.0));
    }
    let replicas: Vec<ReplicaRef<'_>> =
        opened.iter().map(|(codec, space, fragment)| ReplicaRef { codec, space, fragment: *fragment }).collect();
    storage.vectors.declare(&replicas)
}

/// A scan of a vector index that has yet to get its view.
pub(super) struct GraphSearch {
    storage: Arc<SiteStorage>,
    site: SiteId,
    fragment: FragmentId,
    index: VectorIndex,
}

impl GraphSearch {
    /// Returns `None` unless the scanned index is a vector index.
    pub(super) fn of(storage: &Arc<SiteStorage>, replica: &Replica, index: Option<IndexId>) -> Option<GraphSearch> {
        let index = replica.table.index(index?)?.vector_index()?;
        Some(GraphSearch { storage: storage.clone(), site: replica.site, fragment: replica.fragment, index })
    }

    /// Starts the search. `position` is appended to each row.
    pub(super) fn start(
        self,
        codec: &Arc<TableCodec>,
        view: View,
        request: ScanRequest,
        position: Option<Value>,
    ) -> Result<RowStream> {
        let space = self.storage.space(self.site)?;
        let replica = ReplicaRef { codec, space: &space, fragment: self.fragment.0 };
        let search = self.storage.vectors.search(replica, self.index, view, &scan_plan(request))?;
        Ok(stream::try_unfold((search, position), next_chunk).boxed())
    }

    /// Starts the search that is the only range of a scan.
    pub(super) fn start_sequence(self, codec: &Arc<TableCodec>, view: View, scan: &RangeScan) -> Result<RowStream> {
        let sequence = scan.sequences.first().filter(|_| scan.range_count() == 1 && scan.skipped_rows == 0);
        let Some((sequence, range)) = sequence.and_then(|own| Some((own, own.ranges.first()?))) else {
            return Err(Error::internal("a scan of a vector index is not a single search"));
        };
        let position = scan.appends_position.then_some(Value::Int4(sequence.position.cast_signed()));
        self.start(codec, view, scan.request(range.clone()), position)
    }
}

/// A search, and the value that is appended to its rows.
type Running = (NearestRows, Option<Value>);

async fn next_chunk((mut search, position): Running) -> Result<Option<(RowChunk, Running)>> {
    while !search.is_finished() {
        let mut rows = search.next_rows()?;
        if !rows.is_empty() {
            rows.iter_mut().for_each(|row| row.extend(position.clone()));
            let is_last = search.is_finished();
            return Ok(Some((RowChunk::Decoded { rows, is_last }, (search, position))));
        }
        tokio::task::yield_now().await;
    }
    Ok(None)
}
