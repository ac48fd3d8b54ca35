//! Per-fragment partial aggregates, cached between refreshes of a materialized view.
//!
//! Invariant: a cached partial is used only if the statement sees the same version of its fragment. Only embedded sites
//! qualify, because an external database can be written without going through Atoll.

use super::per_fragment_aggregate::PerFragmentAggregate;
use super::{Engine, Estimates, map_error};
use crate::access::Identity;
use crate::cache::Cache;
use crate::interrupt::Interrupt;
use arrow::array::RecordBatch;
use atoll_model::{Result, SiteId, Table};
use atoll_ports::cluster::{FragmentRef, FragmentVersion, Transaction};
use atoll_ports::site::Isolation;
use datafusion_expr::LogicalPlan;
use futures::TryStreamExt as _;
use metrics::counter;
use std::sync::Arc;

/// Approximate fixed overhead of an entry in bytes.
const ENTRY_OVERHEAD_BYTES: usize = 2048;

/// The key of a cached partial aggregate: its plan, the session identity that ran it, and the fragment's index.
type Key = (Arc<(LogicalPlan, Identity)>, usize);

struct CachedPartial {
    /// The definition of the table that was read.
    table: Arc<Table>,
    version: Vec<FragmentVersion>,
    batches: Vec<RecordBatch>,
    bytes: usize,
}

/// The statement that computes partial aggregates.
pub(crate) struct Refresh<'a> {
    pub(crate) engine: &'a Engine,
    pub(crate) txn: &'a Arc<dyn Transaction>,
    pub(crate) identity: &'a Identity,
    pub(crate) interrupt: &'a Interrupt,
}

/// A size-bounded cache of partial aggregates.
pub struct PartialAggregateCache {
    entries: Cache<Key, CachedPartial>,
    capacity: usize,
}

impl PartialAggregateCache {
    /// Creates a cache that holds at most `capacity` bytes.
    pub fn new(capacity: u64) -> Self {
        let weigh = |_: &Key, partial: &CachedPartial| u32::try_from(partial.bytes).unwrap_or(u32::MAX);
        let entries = Cache::weighted(capacity, weigh);
        PartialAggregateCache { entries, capacity: usize::try_from(capacity).unwrap_or(usize::MAX) }
    }

    /// Replaces the aggregates in an optimized plan with their per-fragment partial results. The plan must depend only
    /// on its tables.
    pub(crate) async fn substitute_partials(&self, cx: &Refresh<'_>, mut plan: LogicalPlan) -> Result<LogicalPlan> {
        if cx.txn.options().isolation != Isolation::ReadCommitted || cx.txn.has_writes() {
            return Ok(plan);
        }
        cx.txn.start_recording_reads();
        let catalog = cx.txn.catalog();
        let is_embedded = |site: &SiteId| catalog.sites().is_stored_embedded(*site);
        for aggregate in &PerFragmentAggregate::find_all(&plan).map_err(map_error)? {
            if aggregate.table.table.fragments.iter().all(|fragment| fragment.replicas.iter().all(is_embedded))
                && let Some(partials) = self.get_or_compute(cx, aggregate).await?
            {
                plan = aggregate.replace(plan, partials).map_err(map_error)?;
            }
        }
        Ok(plan)
    }

    /// Returns the partial results of the needed fragments, computing those that are not cached. Returns `None` if they
    /// are too large.
    async fn get_or_compute(
        &self,
        cx: &Refresh<'_>,
        aggregate: &PerFragmentAggregate,
    ) -> Result<Option<Vec<RecordBatch>>> {
        let plan_key = Arc::new((aggregate.partial.clone(), cx.identity.clone()));
        let table = &aggregate.table.table;
        let mut all_batches = vec![];
        let mut total_bytes = 0;
        for fragment_index in aggregate.needed_fragments() {
            let key = (plan_key.clone(), fragment_index);
            let version = cx.txn.versions(&[FragmentRef { table: table.clone(), position: fragment_index }]).await?;
            let cached = self
                .entries
                .get(&key)
                .filter(|partial| Some(&partial.version) == version.as_ref() && partial.table == *table);
            counter!("atoll_refresh_fragments_total", "outcome" => if cached.is_some() { "kept" } else { "read" })
                .increment(1);
            if let Some(partial) = cached {
                total_bytes += partial.bytes;
                all_batches.extend_from_slice(&partial.batches);
                continue;
            }
            let plan = aggregate.partial_for_fragment(fragment_index).map_err(map_error)?;
            let localized = cx.engine.localize(plan, Estimates::default(), cx.txn)?;
            let mut stream = cx.engine.start(&cx.engine.plan(localized, cx.interrupt)?);
            let mut batches = vec![];
            let mut bytes = ENTRY_OVERHEAD_BYTES;
            while let Some(batch) = stream.try_next().await? {
                bytes += batch.get_array_memory_size();
                if total_bytes + bytes > self.capacity {
                    return Ok(None);
                }
                batches.push(batch);
            }
            total_bytes += bytes;
            all_batches.extend_from_slice(&batches);
            if let Some(version) = version {
                self.entries.insert(key, Arc::new(CachedPartial { table: table.clone(), version, batches, bytes }));
            }
        }
        Ok(Some(all_batches))
    }
}
