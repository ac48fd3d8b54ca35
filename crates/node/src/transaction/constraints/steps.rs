//! Makes the lookups of constraint checks in a [phase](crate::transaction::phase), ahead of the checks.
//!
//! Invariant: the steps take only locks that the checks would take next. They report no violation: the checks still
//! run, find the parents in the transaction's cache, and repeat the lookups that have failed.

use super::{ConstraintChecker, ForeignKeyReference, Lookup, PendingChecks};
use crate::rows::references;
use crate::transaction::phase::Phase;
use crate::transaction::placement::{LockedParents, candidate_fragments, unique_columns};
use crate::transaction::unique_search::UniqueSearch;
use atoll_model::{ColumnMask, Result, Value};
use atoll_ports::site::{LockMode, StepResult};

/// The lookups that a phase makes for [`PendingChecks`].
#[derive(Default)]
pub(in crate::transaction) struct CheckSteps<'c> {
    /// The search for the new unique values in the other fragments, if the phase has it.
    unique: Option<UniqueSearch>,
    parents: Vec<ParentSearch<'c>>,
}

/// The search for the parents under one foreign key.
struct ParentSearch<'c> {
    reference: &'c ForeignKeyReference,
    search: UniqueSearch,
    /// The values of each lookup, as the child has them.
    keys: Vec<Vec<&'c Value>>,
}

impl ConstraintChecker<'_> {
    /// Adds the lookups that can follow the writes of `checks` in their phase.
    pub(in crate::transaction) fn add_steps<'c>(
        &self,
        phase: &mut Phase<'_>,
        checks: &'c PendingChecks<'_>,
        checks_parents: bool,
    ) -> Result<CheckSteps<'c>> {
        // An exclusion constraint takes its locks first.
        if !checks.exclusions.is_empty() {
            return Ok(CheckSteps::default());
        }
        let mut unique = None;
        // The probes of a regional table must follow the writes.
        if !checks.is_regional {
            let mut search = UniqueSearch::default();
            for Lookup { constraint, fragment_index, values } in &checks.unique_values {
                let others = (0..checks.table.fragments.len()).filter(|other| other != fragment_index);
                search.add(checks.indexes[*constraint].index, values, others);
            }
            unique = search.add_steps(phase, checks.table, LockMode::Exclusive, ColumnMask::NONE)?.then_some(search);
        }
        let parent_keys = if checks_parents { checks.parent_keys.as_slice() } else { &[] };
        Ok(CheckSteps {
            unique,
            parents: self.add_parent_steps(phase, checks, parent_keys, &LockedParents::default())?,
        })
    }

    /// Takes the results of [`ConstraintChecker::add_steps`]. Returns true if they prove the new values unique.
    pub(in crate::transaction) fn finish_steps(
        &self,
        steps: CheckSteps<'_>,
        results: &mut impl Iterator<Item = StepResult>,
    ) -> Result<bool> {
        let duplicates = steps.unique.map(|search| search.finish(results)).transpose()?;
        self.cache_parents(steps.parents, results)?;
        Ok(duplicates.is_some_and(|rows| rows.iter().all(Option::is_none)))
    }

    /// Locks parent rows in a phase of their own.
    pub(super) async fn lock_parents(&self, checks: &PendingChecks<'_>, parent_keys: &[Lookup<usize>]) -> Result<()> {
        let likely = self.locate_parents(checks, parent_keys).await?;
        let mut phase = Phase::new(&self.branches);
        let parents = self.add_parent_steps(&mut phase, checks, parent_keys, &likely)?;
        if !phase.saves_round_trips() {
            return Ok(());
        }
        let results = phase.run().await?;
        self.cache_parents(parents, &mut results.into_iter())
    }

    /// Returns the fragments in which global indexes expect the parents that are not locked yet, by their stored values.
    async fn locate_parents(&self, checks: &PendingChecks<'_>, parent_keys: &[Lookup<usize>]) -> Result<LockedParents> {
        let mut likely = LockedParents::default();
        for (constraint, reference) in checks.references.iter().enumerate() {
            let parent = &reference.parent;
            let index = reference.parent_index.index;
            let entries = checks.definitions.global_indexes().complete_entry_table(parent, index);
            let Some(entries) = entries.filter(|_| parent.is_placed_by_values()) else { continue };
            let columns = unique_columns(parent, index)?;
            let mut keys = vec![];
            for lookup in parent_keys.iter().filter(|lookup| lookup.constraint == constraint) {
                let key = reference.parent_key(lookup);
                let is_locked = self.placement.parent_cache.lock().get(parent.id, index, &key).is_some();
                if !is_locked && !key.iter().any(|value| value.is_null()) {
                    keys.extend(references::convert_all(key, parent, columns));
                }
            }
            self.placement.find_likely_fragments(&entries, keys, &mut likely).await?;
        }
        Ok(likely)
    }

    fn add_parent_steps<'c>(
        &self,
        phase: &mut Phase<'_>,
        checks: &'c PendingChecks<'_>,
        parent_keys: &'c [Lookup<usize>],
        likely: &LockedParents,
    ) -> Result<Vec<ParentSearch<'c>>> {
        let mut parents = vec![];
        for (constraint, reference) in checks.references.iter().enumerate() {
            // A deferred check must not lock the values of a parent that does not exist yet.
            if checks.table.foreign_keys[reference.foreign_key_index].deferral.is_never() {
                let lookups: Vec<_> = parent_keys.iter().filter(|lookup| lookup.constraint == constraint).collect();
                let mut own = self.parent_search(checks, reference, &lookups, likely)?;
                if !own.keys.is_empty() && own.search.add_parent_steps(phase, &reference.parent)? {
                    parents.push(own);
                }
            }
        }
        Ok(parents)
    }

    /// Returns the search for the distinct parents that are not locked yet, and whose fragment is known or `likely`.
    fn parent_search<'c>(
        &self,
        checks: &PendingChecks<'_>,
        reference: &'c ForeignKeyReference,
        lookups: &[&'c Lookup<usize>],
        likely: &LockedParents,
    ) -> Result<ParentSearch<'c>> {
        let parent = &reference.parent;
        let index = reference.parent_index.index;
        let columns = unique_columns(parent, index)?;
        let is_co_located = checks.definitions.is_co_located_key(checks.table, reference.foreign_key_index);
        let locked = self.placement.parent_cache.lock();
        let mut added = LockedParents::default();
        let mut own = ParentSearch { reference, search: UniqueSearch::default(), keys: vec![] };
        for &lookup in lookups {
            let key = reference.parent_key(lookup);
            let is_known = locked.get(parent.id, index, &key).or_else(|| added.get(parent.id, index, &key)).is_some();
            if is_known || key.iter().any(|value| value.is_null()) {
                continue;
            }
            let Some(values) = references::convert_all(key.iter().copied(), parent, columns) else { continue };
            let fragments = if is_co_located {
                lookup.fragment_index..lookup.fragment_index + 1
            } else if let Some(position) = likely.get(parent.id, index, &values.iter().collect::<Vec<_>>()) {
                position..position + 1
            } else {
                candidate_fragments(parent, index, &values)?
            };
            if fragments.len() == 1 {
                added.put(parent.id, index, &key, fragments.start);
                own.search.add(index, &values, fragments);
                own.keys.push(key);
            }
        }
        Ok(own)
    }

    fn cache_parents(
        &self,
        parents: Vec<ParentSearch<'_>>,
        results: &mut impl Iterator<Item = StepResult>,
    ) -> Result<()> {
        for ParentSearch { reference, search, keys } in parents {
            let parent = &reference.parent;
            if !self.placement.catalog.sees_newest_catalog() {
                self.placement.catalog.check_searched(parent)?;
            }
            let found = search.finish(results)?;
            let mut locked = self.placement.parent_cache.lock();
            for (key, row) in keys.iter().zip(found) {
                if let Some((position, _)) = row {
                    locked.put(parent.id, reference.parent_index.index, key, position);
                }
            }
        }
        Ok(())
    }
}
