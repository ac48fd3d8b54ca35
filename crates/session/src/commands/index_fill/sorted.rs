//! Fills an index with sorted entries. For each replica, one transaction sorts them at its site, and holds no lock.
//! Short transactions then merge them into the index, a chunk at a time. `storage/rows/index_build` explains why
//! concurrent writes are neither lost nor undone.
//!
//! Invariants:
//! - A replica that is created after writers have begun to maintain the index gets its entries with its rows. One pass
//!   over the replicas of that time therefore completes the index.
//! - The sorting transaction keeps its catalog, so its replica is not purged and created anew while it runs.

use super::target::Fill;
use crate::commands::computed::start_build;
use crate::commands::{index_progress, phase};
use crate::statement::StatementContext;
use atoll_model::{
    Error, ErrorKind, FragmentId, Index, IndexId, Outcome, Result, SiteId, Table, derived_values, probes,
};
use atoll_ports::group::Blob;
use atoll_ports::join::try_join_all;
use atoll_ports::progress::IndexPhase;
use atoll_ports::site::{IndexStep, Replica};
use atoll_ports::task::delay_point;
use futures::future::try_join;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

/// The number of sites that work at the same time.
const CONCURRENT_SITES: usize = 4;

/// The number of batches in the first chunk, and in any. Each commit adds files to a tree, so few large ones cost less.
const FIRST_CHUNK_BATCHES: usize = 4;
const MAX_CHUNK_BATCHES: usize = 16;

/// The time for which a chunk should merge under its locks. Only writers of its entries wait for that and its commit.
///
/// The commit does not count, because it is slowest while compaction is behind. Smaller chunks would then add even
/// more files.
const MERGE_DURATION: Duration = Duration::from_millis(400);

/// The number of times that the work on a replica starts, if failovers or other DDL interrupt it.
const MAX_ATTEMPTS: usize = 3;
const RETRY_DELAY: Duration = Duration::from_millis(200);

/// One B-tree of one replica. An index with a collated order has two.
#[derive(Clone, Copy)]
struct Tree {
    site: SiteId,
    fragment: FragmentId,
    index: IndexId,
}

/// Consecutive batches of sorted entries.
#[derive(Default)]
struct Chunk {
    batches: Vec<Blob>,
    is_last: bool,
}

impl Fill<'_> {
    pub(super) async fn merge_sorted_entries(self) -> Result<()> {
        let catalog = self.cx.view.session.committed_catalog();
        let (table, declared) = self.resolve(&catalog)?;
        let is_filled =
            |own: &&Index| own.is_maintained() && (own.id == self.index || own.is_order_of(Some(self.index)));
        let mut by_site: BTreeMap<SiteId, Vec<Tree>> = BTreeMap::new();
        let mut total_rows = 0;
        for index in table.indexes.iter().filter(is_filled) {
            for fragment in &table.fragments[table.indexed_fragments(&declared)] {
                let rows = self.cx.shared.cluster.sites().statistics(&table, fragment.id).rows;
                for site in fragment.all_replicas() {
                    by_site.entry(site).or_default().push(Tree { site, fragment: fragment.id, index: index.id });
                    total_rows += rows;
                }
            }
        }
        // The build began on embedded sites, so an external database has got its entries with its rows.
        let site_count = by_site.len();
        by_site.retain(|site, _| catalog.sites().is_stored_embedded(*site));
        let sorts_all_sites = by_site.len() == site_count;
        drop(catalog);
        self.progress.update(|state| state.phase = IndexPhase::Building);
        self.progress.begin_phase("sorting index entries", total_rows);
        let mut queues: Vec<Vec<Tree>> = vec![Vec::new(); CONCURRENT_SITES];
        for (nth, trees) in by_site.into_values().enumerate() {
            queues[nth % CONCURRENT_SITES].extend(trees);
        }
        let mut fills = Vec::with_capacity(queues.len());
        for queue in queues {
            fills.push(self.fill_trees(queue));
        }
        let has_sorted_all = try_join_all(fills).await?.into_iter().all(|has_sorted| has_sorted);
        self.check_expressions((sorts_all_sites && has_sorted_all).then_some(&*table)).await?;
        self.check_all_fragments().await
    }

    /// Checks the expressions for all rows, unless the sort of the only indexed fragment of `sorted` has done that.
    /// A row for which one [fails](derived_values::Derivation) can move to a fragment that is sorted already, or new.
    async fn check_expressions(self, sorted: Option<&Table>) -> Result<()> {
        let check = |cx: StatementContext| async move {
            let (table, index) = self.resolve(&cx.catalog())?;
            let is_derived = index.removals.is_some() && derived_values::marks_earlier_rows(&table, &index);
            let sorted_fragment = sorted.and_then(|sorted| only_fragment(sorted, &index));
            let is_checked = sorted_fragment.is_some_and(|id| only_fragment(&table, &index) == Some(id));
            if !is_derived || is_checked {
                return Ok(());
            }
            index_progress::begin_validation(self.progress, index_progress::indexed_rows(&cx, &table, &index));
            start_build(&cx, &table, &index)?.check_expressions(self.progress).await
        };
        phase::run(self.cx, check).await
    }

    /// Checks the uniqueness of values that can be in any fragment. Writers check theirs from now on.
    async fn check_all_fragments(self) -> Result<()> {
        let check = |cx: StatementContext| async move {
            let (table, index) = self.resolve(&cx.catalog())?;
            if !index.unique || table.is_fragment_local(&index.columns) {
                return Ok(());
            }
            // The check reads the entries, and their number is unknown for a partial index.
            let is_partial = index.definition.as_ref().is_some_and(|definition| definition.predicate.is_some());
            let total_rows = if is_partial { 0 } else { index_progress::indexed_rows(&cx, &table, &index) };
            index_progress::begin_validation(self.progress, total_rows);
            self.progress.scope(cx.txn.check_unique_index(&table, index.id)).await
        };
        delay_point("index build: between the last merge and the check of all fragments").await;
        phase::run(self.cx, check).await
    }

    /// Words a unique violation with the keys of the index instead of its hidden columns.
    pub(super) async fn with_declared_key(self, error: &Error) -> Result<Error> {
        let search = |cx: StatementContext| async move {
            let (table, index) = self.resolve(&cx.catalog())?;
            start_build(&cx, &table, &index)?.with_declared_key(error.clone()).await
        };
        phase::run(self.cx, search).await
    }

    /// Returns false if any of the replicas was skipped.
    async fn fill_trees(self, trees: Vec<Tree>) -> Result<bool> {
        let mut has_sorted_all = true;
        for tree in trees {
            let mut attempts = 1;
            // A merge can be repeated, so an unknown outcome does no harm.
            has_sorted_all &= loop {
                let error = match phase::run(self.cx, |sorter| self.fill_tree(sorter, tree)).await {
                    Ok(has_sorted) => break has_sorted,
                    Err(error) => error,
                };
                let is_interrupted = error.outcome() != Outcome::Determinate
                    || matches!(error.kind(), ErrorKind::SerializationFailure | ErrorKind::CoordinatorChanged);
                if !is_interrupted || attempts == MAX_ATTEMPTS {
                    return Err(error);
                }
                probes::rare("index build: sorts the entries of a replica again");
                attempts += 1;
                tokio::time::sleep(RETRY_DELAY).await;
            };
        }
        Ok(has_sorted_all)
    }

    /// Returns false if the replica was skipped.
    async fn fill_tree(self, sorter: StatementContext, tree: Tree) -> Result<bool> {
        let (table, _) = self.resolve(&sorter.catalog())?;
        let Some(replica) = find_replica(&table, tree)? else { return Ok(false) };
        self.progress.set_phase("sorting index entries");
        // Sorting a row and merging its entry each count as half of it.
        let mut sorted_rows = 0;
        for number in 0_u64.. {
            let result =
                sorter.txn.index_step(&replica, tree.index, &IndexStep::Sort { is_first: number == 0 }).await?;
            self.progress.add_rows((sorted_rows + result.rows) / 2 - sorted_rows / 2);
            sorted_rows += result.rows;
            if result.is_last {
                break;
            }
        }
        delay_point("index build: between the sort and the first merge").await;
        self.progress.set_phase("writing index entries");
        let max_batches = probes::threshold("index build: batches of a chunk", 1, MAX_CHUNK_BATCHES);
        let mut batches = FIRST_CHUNK_BATCHES.min(max_batches);
        let mut chunk = read_chunk(&sorter, &replica, tree, batches).await?;
        while !chunk.batches.is_empty() {
            let count = if chunk.is_last { 0 } else { batches };
            let merge = self.merge_chunk(&table, tree, chunk.batches);
            let (elapsed, next) = try_join(merge, read_chunk(&sorter, &replica, tree, count)).await?;
            let Some(elapsed) = elapsed else {
                return Err(Error::new(
                    ErrorKind::SerializationFailure,
                    format!("table \"{}\" has changed while its index was built", table.name),
                ));
            };
            chunk = next;
            if elapsed > MERGE_DURATION {
                batches = batches.div_ceil(2);
            } else if elapsed < MERGE_DURATION / 2 {
                batches = max_batches.min(2 * batches);
            }
        }
        Ok(true)
    }

    /// Merges batches that were sorted under the definition `sorted`. Returns the longest time that a transaction
    /// has merged under locks, or `None` if the batches no longer fit the table.
    async fn merge_chunk(self, sorted: &Table, tree: Tree, mut batches: Vec<Blob>) -> Result<Option<Duration>> {
        let mut waits = false;
        let mut longest = Duration::ZERO;
        while !batches.is_empty() {
            let remaining = batches.as_slice();
            let merge = |cx: StatementContext| async move {
                let (table, _) = self.resolve(&cx.catalog())?;
                let replica = find_replica(&table, tree)?.filter(|_| has_same_entries(sorted, &table, tree.index));
                let Some(replica) = replica else { return Ok(None) };
                let mut merged = 0;
                let mut skipped = Vec::new();
                let mut locked_at = None;
                for (nth, batch) in remaining.iter().enumerate() {
                    let step = IndexStep::Merge { entries: batch.clone(), waits: waits && nth == 0 };
                    let result = cx.txn.index_step(&replica, tree.index, &step).await?;
                    // The first step may have waited before it locked any entry.
                    locked_at.get_or_insert_with(Instant::now);
                    merged += result.rows;
                    if !result.entries.0.is_empty() {
                        skipped.push(result.entries);
                    }
                }
                let elapsed = locked_at.map_or(Duration::ZERO, |at| at.elapsed());
                delay_point("index build: between the merge of a chunk and its commit").await;
                Ok(Some((merged, skipped, elapsed)))
            };
            let Some((merged, skipped, elapsed)) = phase::run(self.cx, merge).await? else { return Ok(None) };
            longest = longest.max(elapsed);
            self.progress.add_rows(merged / 2);
            batches = skipped;
            waits = true;
        }
        Ok(Some(longest))
    }
}

fn only_fragment(table: &Table, index: &Index) -> Option<FragmentId> {
    match &table.fragments[table.indexed_fragments(index)] {
        [fragment] => Some(fragment.id),
        _ => None,
    }
}

/// Reads up to `count` batches.
async fn read_chunk(sorter: &StatementContext, replica: &Replica, tree: Tree, count: usize) -> Result<Chunk> {
    let mut chunk = Chunk::default();
    while chunk.batches.len() < count && !chunk.is_last {
        let result = sorter.txn.index_step(replica, tree.index, &IndexStep::Read).await?;
        chunk.is_last = result.is_last;
        if !result.entries.0.is_empty() {
            chunk.batches.push(result.entries);
        }
    }
    Ok(chunk)
}

/// Returns the replica of a tree, unless it has been removed or needs no more entries.
fn find_replica(table: &Arc<Table>, tree: Tree) -> Result<Option<Replica>> {
    let is_merged = table.index(tree.index).is_some_and(|index| index.removals.is_some());
    let Some(position) = table.fragment_position(tree.fragment).filter(|_| is_merged) else { return Ok(None) };
    let fragment = &table.fragments[position];
    table.check_not_lost(fragment)?;
    // Catching up would not add the entries of the rows that it already has.
    if fragment.stale_replicas.contains_key(&tree.site) || fragment.joining.get(&tree.site).is_some_and(|own| own.stale)
    {
        let message = format!("cannot build an index of table \"{}\" while one of its replicas is stale", table.name);
        return Err(Error::new(ErrorKind::NotInPrerequisiteState, message));
    }
    let exists = fragment.written_replicas().any(|site| site == tree.site);
    Ok(exists.then(|| Replica::new(tree.site, tree.fragment, table.clone())))
}

/// Returns true if a row has the same entries in an index under two definitions of its table.
fn has_same_entries(old: &Table, new: &Table, index: IndexId) -> bool {
    let keeps_types =
        old.columns.iter().all(|column| new.position(column.id).is_none_or(|at| new.columns[at].ty == column.ty));
    keeps_types && old.key == new.key && old.index(index) == new.index(index)
}
