//! Finds and locks a row of a regional table by unique values that do not name its region.
//!
//! A row that has the values is the only one, so a hit in this node's region needs no other. A miss proves nothing
//! until all fragments are locked together, which the callers then do.
//!
//! Invariant: a lookup waits in one region only after it has released the values in all others. It would otherwise
//! deadlock with a transaction that is moving the row to one of those.
//! Test: `writes_wait_for_a_moving_row_and_follow_it`.

use super::branches::Branches;
use super::phase::Phase;
use super::placement::{Placement, candidate_fragments};
use super::savepoints::Savepoints;
use super::unique_search::UniqueSearch;
use atoll_model::{ColumnMask, IndexId, Result, Table, Value};
use atoll_ports::cluster::{FoundRow, UniqueLookup};
use atoll_ports::site::LockMode;
use std::sync::Arc;

/// The result of trying lookups in this node's region.
pub(super) enum LocalSearch {
    /// The result of each lookup.
    Decided(Vec<FoundRow>),
    /// A lock is not free.
    Blocked,
    /// Other regions must be asked.
    Undecided,
}

impl Branches<'_> {
    /// Groups fragments by region, beginning with this node's. Returns nothing unless they are in several regions, and
    /// all can release locks.
    pub(super) fn by_region(&self, table: &Arc<Table>, positions: &[usize]) -> Vec<Vec<usize>> {
        if positions.len() < 2 || self.node.sites.regions().is_empty() {
            return vec![];
        }
        let catalog = self.catalog.definitions();
        let region = |position: &usize| catalog.placement().region_of(&table.fragments[*position]);
        let mut sorted = positions.to_vec();
        sorted.sort_by_key(region);
        self.sort_local_first(table, &mut sorted);
        let groups: Vec<Vec<usize>> = sorted.chunk_by(|a, b| region(a) == region(b)).map(<[usize]>::to_vec).collect();
        let can_release = || positions.iter().all(|position| self.sole_replica(table, *position).is_some());
        if groups.len() > 1 && can_release() { groups } else { vec![] }
    }

    /// Tries to lock the values of lookups in this node's region only. `held` can release the locks.
    pub(super) async fn try_find_in_region(
        &self,
        table: &Arc<Table>,
        lookups: &[UniqueLookup],
        needed: ColumnMask,
        held: &mut Savepoints,
    ) -> Result<LocalSearch> {
        let regions = self.node.sites.regions();
        let Some(own) = regions.local() else { return Ok(LocalSearch::Undecided) };
        let catalog = self.catalog.definitions();
        let is_local = |position: &usize| catalog.placement().region_of(&table.fragments[*position]) == Some(own);
        let mut search = UniqueSearch::default();
        let mut needs_hit = Vec::with_capacity(lookups.len());
        for (index, values) in lookups {
            let candidates = candidate_fragments(table, *index, values)?;
            let local: Vec<usize> = candidates.clone().filter(is_local).collect();
            if local.is_empty() {
                return Ok(LocalSearch::Undecided);
            }
            needs_hit.push(local.len() < candidates.len());
            search.add(*index, values, local.into_iter());
        }
        let mut phase = Phase::new(self);
        if !needs_hit.contains(&true) || !search.add_steps(&mut phase, table, LockMode::NoKeyExclusive, needed)? {
            return Ok(LocalSearch::Undecided);
        }
        phase.include_in(held).await?;
        let Some(results) = phase.try_run().await? else { return Ok(LocalSearch::Blocked) };
        let found = search.finish(&mut results.into_iter())?;
        let is_decided = found.iter().zip(needs_hit).all(|(row, needs_hit)| row.is_some() || !needs_hit);
        Ok(if is_decided { LocalSearch::Decided(found) } else { LocalSearch::Undecided })
    }
}

impl Placement<'_> {
    /// Like [`Placement::locked_parent`], while the transaction does nothing else. That lets it release locks.
    pub(super) async fn locked_parent_alone(
        &self,
        parent: &Arc<Table>,
        index: Option<IndexId>,
        values: &[&Value],
        fragments: Vec<usize>,
    ) -> Result<Option<usize>> {
        if let Some(position) = self.parent_cache.lock().get(parent.id, index, values) {
            return Ok(Some(position));
        }
        let regions = self.branches.by_region(parent, &fragments);
        let mut held = if regions.is_empty() { Savepoints::new(false) } else { self.branches.savepoints_for(1) };
        if held.is_enabled() {
            for position in regions.concat() {
                let site = self.branches.parent_replica(parent, position, &[])?.site;
                held.include(&self.branches.branch_at(site).await?);
                if Box::pin(self.locked_parent(parent, index, values, std::iter::once(position))).await?.is_some() {
                    return Ok(Some(position));
                }
                held.undo();
            }
        }
        self.locked_parent(parent, index, values, fragments.into_iter()).await
    }
}
