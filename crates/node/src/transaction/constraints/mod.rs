//! Constraint checks that a single replica cannot make: uniqueness across fragments, and the existence of parent rows.
//!
//! Invariant: the checks run after the rows are written. Each replica has locked its new unique values by then, and
//! these locks cover the whole table. So if two transactions write the same value to different fragments, one waits and
//! then sees the other's row. Tests: `keys_are_unique_across_fragments`, `random_scenarios_keep_all_guarantees`.

pub(super) mod deferred;
pub(super) mod exclusion;
pub(super) mod records;
mod regional;
mod steps;

use super::branches::Branches;
use super::foreign_keys::{ParentIndex, missing_parent_error};
use super::placement::{MAX_CONCURRENT_LOOKUPS, Placement};
use super::snapshots::Snapshots;
use crate::metadata::indexed_catalog::IndexedCatalog;
use crate::rows::Describe;
use crate::rows::references::KeyComparison;
use crate::shared::context::NodeContext;
use crate::sites::route;
use atoll_model::{
    ColumnId, ColumnMask, DetailValues, Error, ErrorKind, Exclusion, IndexId, Result, Row, Table, Value, probes,
};
use atoll_ports::site::{Branch, LockMode, Replica};
use atoll_ports::work::{join_all, try_join_all};
use deferred::DeferredChecks;
use exclusion::NewRow;
use records::Violation;
use std::sync::Arc;

/// The maximum number of parent rows that one phase locks.
const MAX_PARENTS_IN_PHASE: usize = 8192;

/// Values to look up for a uniqueness or foreign key check.
struct Lookup<K> {
    constraint: K,
    fragment_index: usize,
    values: Vec<Value>,
}

/// A unique index whose equal values could be stored in different fragments.
struct GlobalUniqueIndex<'a> {
    index: Option<IndexId>,
    /// The definition, if the index is invalid.
    invalid: Option<&'a atoll_model::Index>,
    name: &'a str,
    columns: &'a [ColumnId],
    positions: Vec<usize>,
}

impl GlobalUniqueIndex<'_> {
    /// Locks `values`, and fails if a row of the replica has them.
    async fn check_absent(&self, branch: Arc<dyn Branch>, replica: Replica, values: &[Value]) -> Result<()> {
        let replica = replica.needing(ColumnMask::NONE);
        if branch.find_unique(&replica, self.index, values, LockMode::Exclusive).await?.is_none() {
            return Ok(());
        }
        Err(self.duplicate_error(&replica.table, values))
    }

    fn duplicate_error(&self, table: &Table, values: &[Value]) -> Error {
        let message = format!("duplicate key value violates unique constraint \"{}\"", self.name);
        Error::new(ErrorKind::UniqueViolation, message)
            .detail(format!("Key {} already exists.", table.describe(self.columns, values)))
            .constraint(self.name)
            .table(&table.name)
    }
}

/// The checks that a batch of writes to one table requires.
pub(super) struct PendingChecks<'t> {
    table: &'t Arc<Table>,
    definitions: &'t IndexedCatalog,
    indexes: Vec<GlobalUniqueIndex<'t>>,
    references: Vec<ForeignKeyReference>,
    unique_values: Vec<Lookup<usize>>,
    parent_keys: Vec<Lookup<usize>>,
    /// The unchanged references of the rows that have moved. Their parents are only locked.
    kept_parent_keys: Vec<Lookup<usize>>,
    exclusions: Vec<(Exclusion<'t>, Vec<NewRow>)>,
    /// True if rows enter an index although their visible values stay. The check of such a build is never deferred.
    builds_index: bool,
    /// True if the other fragments are only [probed](regional) for the unique values.
    is_regional: bool,
}

impl<'t> PendingChecks<'t> {
    pub(super) fn new(table: &'t Arc<Table>, definitions: &'t IndexedCatalog) -> Result<Self> {
        let indexes = global_unique_indexes(table, definitions);
        let references = foreign_key_references(table, definitions)?;
        let exclusions =
            table.indexes.iter().filter_map(|index| Some((Exclusion::of(table, index)?, vec![]))).collect();
        let (unique_values, parent_keys, builds_index) = Default::default();
        let is_regional = !indexes.is_empty() && definitions.placement().is_regional(table);
        Ok(PendingChecks {
            table,
            definitions,
            indexes,
            references,
            unique_values,
            parent_keys,
            kept_parent_keys: vec![],
            exclusions,
            builds_index,
            is_regional,
        })
    }

    /// Returns true if a check looks up a unique value or a parent row.
    pub(super) fn has_lookups(&self) -> bool {
        !self.unique_values.is_empty() || !self.parent_keys.is_empty()
    }

    /// Records that no other fragment has the new unique values.
    pub(super) fn skip_unique_values(&mut self) {
        self.unique_values.clear();
    }

    /// Adds the checks for a row that is written to the fragment at `fragment_index`.
    pub(super) fn add(&mut self, old: Option<&Row>, new: &Row, fragment_index: usize) {
        for (exclusion, rows) in &mut self.exclusions {
            let Some(row) = NewRow::of_change(self.table, exclusion, (old, new), fragment_index) else { continue };
            rows.push(row);
            let mut visible = (0..new.len()).filter(|at| !self.table.columns[*at].hidden);
            self.builds_index |=
                old.is_some_and(|old| !exclusion.applies_to(old) && visible.all(|at| old[at].is_same_as(&new[at])));
        }
        for (constraint, index) in self.indexes.iter().enumerate() {
            let is_indexed = |row: &&Row| index.invalid.is_none_or(|own| !own.is_pending(self.table, row));
            if is_indexed(&new)
                && let Some(values) = changed_values(old.filter(is_indexed), new, &index.positions)
            {
                self.unique_values.push(Lookup { constraint, fragment_index, values });
            }
        }
        for (constraint, reference) in self.references.iter().enumerate() {
            if let Some(values) = reference.values_to_check(old, new, fragment_index) {
                let values = reference.parent_values(self.table, values);
                self.parent_keys.push(Lookup { constraint, fragment_index, values });
            }
        }
    }

    /// Adds the locks that an updated row needs if its key or its fragment changes. A transaction that deletes a parent
    /// could otherwise look for the row in its old place, and miss it.
    pub(super) fn add_move(&mut self, (old, from): (&Row, usize), (new, to): (&Row, usize)) {
        for (constraint, index) in self.indexes.iter().enumerate().filter(|_| self.is_regional && from != to) {
            if index.invalid.is_none_or(|own| !own.is_pending(self.table, new))
                && changed_values(Some(old), new, &index.positions).is_none()
                && let Some(values) = changed_values(None, new, &index.positions)
            {
                self.unique_values.push(Lookup { constraint, fragment_index: to, values });
            }
        }
        if self.references.is_empty() {
            return;
        }
        let mut key = self.table.key.iter().filter_map(|column| self.table.position(*column));
        if from == to && key.all(|position| old[position].matches(&new[position])) {
            return;
        }
        for (constraint, reference) in self.references.iter().enumerate() {
            if reference.values_to_check(Some(old), new, to).is_none()
                && let Some(values) = reference.values_to_check(None, new, to)
            {
                let values = reference.parent_values(self.table, values);
                self.kept_parent_keys.push(Lookup { constraint, fragment_index: to, values });
            }
        }
    }
}

/// Runs [`PendingChecks`].
pub(super) struct ConstraintChecker<'a> {
    pub(super) node: &'a NodeContext,
    pub(super) branches: Branches<'a>,
    pub(super) snapshots: Snapshots<'a>,
    pub(super) placement: Placement<'a>,
    pub(super) deferred: DeferredChecks<'a>,
}

impl ConstraintChecker<'_> {
    /// Checks that no new unique value exists in another fragment, and that no new row is excluded by another.
    pub(super) async fn check_unique(&self, checks: &PendingChecks<'_>) -> Result<()> {
        for (exclusion, rows) in &checks.exclusions {
            Box::pin(self.deferred.check_or_defer(checks.table, exclusion, rows.clone(), !checks.builds_index)).await?;
        }
        if checks.is_regional && !checks.unique_values.is_empty() {
            return Box::pin(self.probe_unique_values(checks)).await;
        }
        self.check_global_uniqueness(checks.table, &checks.indexes, &checks.unique_values).await
    }

    /// Checks that every new foreign key value has a parent row, and locks that row.
    pub(super) async fn check_foreign_keys(&self, checks: &PendingChecks<'_>) -> Result<()> {
        let max_parents = probes::threshold("foreign key: parents in a phase", 2, MAX_PARENTS_IN_PHASE);
        for parent_keys in checks.parent_keys.chunks(max_parents) {
            if parent_keys.len() > 1
                && checks.references.iter().any(|own| self.branches.has_remote_fragment(&own.parent))
            {
                Box::pin(self.lock_parents(checks, parent_keys)).await?;
            }
            self.check_parents(checks, parent_keys).await?;
        }
        if checks.kept_parent_keys.is_empty() { Ok(()) } else { Box::pin(self.lock_kept_parents(checks)).await }
    }

    /// A missing parent is no violation here: the key may not be validated, or a cascade may be about to change it.
    async fn lock_kept_parents(&self, checks: &PendingChecks<'_>) -> Result<()> {
        for batch in checks.kept_parent_keys.chunks(self.lookup_concurrency()) {
            let mut lookups = Vec::with_capacity(batch.len());
            for lookup in batch {
                lookups.push(self.lock_kept_parent(checks, lookup));
            }
            join_all(lookups).await.into_iter().collect::<Result<()>>()?;
        }
        Ok(())
    }

    async fn lock_kept_parent(&self, checks: &PendingChecks<'_>, lookup: &Lookup<usize>) -> Result<()> {
        let reference = &checks.references[lookup.constraint];
        let fragments = self.parent_fragments(checks.table, reference, lookup, checks.definitions).await?;
        let values = reference.parent_key(lookup);
        let index = reference.parent_index.index;
        self.placement.locked_parent(&reference.parent, index, &values, fragments.into_iter()).await.map(drop)
    }

    /// Returns the fragments that can have a row's parent, the most likely first.
    async fn parent_fragments(
        &self,
        table: &Table,
        reference: &ForeignKeyReference,
        lookup: &Lookup<usize>,
        definitions: &IndexedCatalog,
    ) -> Result<Vec<usize>> {
        if definitions.is_co_located_key(table, reference.foreign_key_index) {
            return Ok(vec![lookup.fragment_index]);
        }
        let values: Vec<Value> = reference.parent_key(lookup).into_iter().cloned().collect();
        self.placement.fragments_of_parent(&reference.parent, reference.parent_index.index, &values).await
    }

    async fn check_parents(&self, checks: &PendingChecks<'_>, parent_keys: &[Lookup<usize>]) -> Result<()> {
        let PendingChecks { table, definitions, references, .. } = checks;
        // The parents of a single row are looked up in turn, so that each lookup can release its locks.
        let is_regional = |own: &ForeignKeyReference| definitions.placement().is_regional(&own.parent);
        let is_sequential = (2..=references.len()).contains(&parent_keys.len()) && references.iter().any(is_regional);
        for batch in parent_keys.chunks(if is_sequential { 1 } else { self.lookup_concurrency() }) {
            if let [key] = batch {
                self.check_parent(table, &references[key.constraint], key, definitions, true).await?;
                continue;
            }
            let lookups =
                batch.iter().map(|key| self.check_parent(table, &references[key.constraint], key, definitions, false));
            // Run every lookup to completion, even after a failure, so that none is cancelled halfway.
            join_all(lookups).await.into_iter().collect::<Result<()>>()?;
        }
        Ok(())
    }

    /// Checks that a row's parent exists, and locks it. `is_alone` is true if no other lookup runs meanwhile.
    async fn check_parent(
        &self,
        table: &Table,
        reference: &ForeignKeyReference,
        lookup: &Lookup<usize>,
        definitions: &IndexedCatalog,
        is_alone: bool,
    ) -> Result<()> {
        let parent = &reference.parent;
        let parent_index = &reference.parent_index;
        if lookup.values.iter().any(Value::is_null) {
            let key = &table.foreign_keys[reference.foreign_key_index];
            let values = reference.child_values(table, lookup);
            return Err(missing_parent_error(table, &key.name, key.compared_columns(), &values, parent)
                .detail("MATCH FULL does not allow mixing of null and nonnull key values.")
                .showing(DetailValues::None));
        }
        let fragments = self.parent_fragments(table, reference, lookup, definitions).await?;
        let key = &table.foreign_keys[reference.foreign_key_index];
        key.check_sort_keys(table, parent)?;
        let values = reference.parent_key(lookup);
        if !self.deferred.is_parent_pending(table, key, parent, &lookup.values, &fragments).await? {
            let position = if is_alone {
                self.placement.locked_parent_alone(parent, parent_index.index, &values, fragments).await?
            } else {
                self.placement.locked_parent(parent, parent_index.index, &values, fragments.into_iter()).await?
            };
            if position.is_some() {
                return Ok(());
            }
        }
        let violation = Violation::new(table, key, &reference.child_values(table, lookup), None);
        self.deferred.report_violation(violation, (table, key, &**parent))
    }

    /// Returns the number of lookups to run concurrently. Concurrency helps only if lookups need a round trip.
    fn lookup_concurrency(&self) -> usize {
        if self.node.coordinator.has_single_participant() { 1 } else { MAX_CONCURRENT_LOOKUPS }
    }

    /// Checks that none of the values exists in a fragment other than its own.
    async fn check_global_uniqueness(
        &self,
        table: &Arc<Table>,
        indexes: &[GlobalUniqueIndex<'_>],
        values: &[Lookup<usize>],
    ) -> Result<()> {
        for chunk in values.chunks(self.lookup_concurrency()) {
            let together = self.placement.fragments_per_search(table, chunk.len());
            let checks = chunk.iter().map(|lookup| {
                self.check_absent_from_other_fragments(table, &indexes[lookup.constraint], lookup, together)
            });
            // Run all lookups to completion even if one fails, so that none is cancelled midway.
            join_all(checks).await.into_iter().collect::<Result<()>>()?;
        }
        Ok(())
    }

    /// Checks that values inserted into one fragment exist in no other.
    async fn check_absent_from_other_fragments(
        &self,
        table: &Arc<Table>,
        unique_index: &GlobalUniqueIndex<'_>,
        lookup: &Lookup<usize>,
        fragments_per_search: usize,
    ) -> Result<()> {
        let others: Vec<usize> = (0..table.fragments.len()).filter(|other| *other != lookup.fragment_index).collect();
        for fragments in others.chunks(fragments_per_search) {
            let mut checks = Vec::with_capacity(fragments.len());
            for other in fragments {
                let replica = route::first_replica(table, *other)?;
                let branch = self.branches.branch_at(replica.site).await?;
                checks.push(unique_index.check_absent(branch, replica, &lookup.values));
            }
            // Report a duplicate at once, even if another lookup is waiting for a lock.
            try_join_all(checks).await?;
        }
        Ok(())
    }
}

/// A foreign key of the table being written, prepared for lookups.
struct ForeignKeyReference {
    /// Position in `Table::foreign_keys`.
    foreign_key_index: usize,
    child_positions: Vec<usize>,
    parent: Arc<Table>,
    parent_index: ParentIndex,
    comparison: KeyComparison,
    match_full: bool,
    /// The only fragments to which the key applies.
    fragments: Option<std::ops::Range<usize>>,
}

impl ForeignKeyReference {
    /// Turns the values of a row of `child` into those of a lookup.
    fn parent_values(&self, child: &Table, mut values: Vec<Value>) -> Vec<Value> {
        let columns = child.foreign_keys[self.foreign_key_index].compared_parent_columns();
        self.comparison.wrap(&mut values, &self.parent, columns);
        values
    }

    /// The inverse of [`ForeignKeyReference::parent_values`], for error messages.
    fn child_values(&self, child: &Table, lookup: &Lookup<usize>) -> Vec<Value> {
        let mut values = lookup.values.clone();
        self.comparison.wrap(&mut values, child, child.foreign_keys[self.foreign_key_index].compared_columns());
        values
    }

    /// Returns the values of a lookup in the order of the parent's index.
    fn parent_key<'c>(&self, lookup: &'c Lookup<usize>) -> Vec<&'c Value> {
        self.parent_index.permutation.iter().map(|at| &lookup.values[*at]).collect()
    }

    /// Returns the values that need a parent row. They include NULL only if they violate MATCH FULL.
    fn values_to_check(&self, old: Option<&Row>, new: &Row, fragment_index: usize) -> Option<Vec<Value>> {
        if self.fragments.as_ref().is_some_and(|only| !only.contains(&fragment_index)) {
            return None;
        }
        let values = || self.child_positions.iter().map(|position| &new[*position]);
        if self.match_full && values().any(Value::is_null) && !values().all(Value::is_null) {
            return Some(values().cloned().collect());
        }
        // The old row may come from a fragment without the key.
        changed_values(old.filter(|_| self.fragments.is_none()), new, &self.child_positions)
    }
}

fn foreign_key_references(table: &Table, definitions: &IndexedCatalog) -> Result<Vec<ForeignKeyReference>> {
    let reference = |(position, key): (usize, &atoll_model::ForeignKey)| {
        let parent = definitions
            .tables()
            .get(&key.parent)
            .cloned()
            .ok_or_else(|| Error::internal(format!("the parent of foreign key \"{}\" is missing", key.name)))?;
        let parent_index = ParentIndex::for_columns(&parent, key.compared_parent_columns())?;
        let child_positions = key.compared_columns().iter().filter_map(|c| table.position(*c)).collect();
        let comparison = KeyComparison::of_key(definitions, table, key, &parent);
        let match_full = key.options.match_full;
        let fragments = table.constrained_fragments(&key.name);
        Ok(ForeignKeyReference {
            foreign_key_index: position,
            child_positions,
            parent,
            parent_index,
            comparison,
            match_full,
            fragments,
        })
    };
    table.foreign_keys.iter().enumerate().map(reference).collect()
}

/// Returns the unique indexes that neither one fragment nor a complete entry table enforces.
fn global_unique_indexes<'t>(table: &'t Table, definitions: &IndexedCatalog) -> Vec<GlobalUniqueIndex<'t>> {
    if table.fragments.len() == 1 {
        return vec![];
    }
    let key = table.primary_key.as_ref().map(|name| (None, name.as_str(), table.key.as_slice()));
    let indexes =
        table.indexes.iter().filter(|i| i.unique).map(|i| (Some(i.id), i.name.as_str(), i.columns.as_slice()));
    key.into_iter()
        .chain(indexes)
        .filter(|(_, _, columns)| !table.is_fragment_local(columns))
        .filter(|(index, ..)| {
            !table.global_index(*index).is_some_and(|own| definitions.global_indexes().is_complete(own))
        })
        .map(|(index, name, columns)| GlobalUniqueIndex {
            index,
            invalid: index.and_then(|id| table.index(id)).filter(|index| index.invalid),
            name,
            columns,
            positions: columns.iter().filter_map(|c| table.position(*c)).collect(),
        })
        .collect()
}

/// Returns the new row's values at `positions`, unless one is NULL or all are unchanged.
fn changed_values(old: Option<&Row>, new: &Row, positions: &[usize]) -> Option<Vec<Value>> {
    if positions.iter().any(|p| new[*p].is_null()) {
        return None;
    }
    if old.is_some_and(|old| positions.iter().all(|p| old[*p].matches(&new[*p]))) {
        return None;
    }
    Some(positions.iter().map(|p| new[*p].clone()).collect())
}
