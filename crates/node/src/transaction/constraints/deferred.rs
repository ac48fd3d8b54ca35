//! Deferred constraint checks: `DEFERRABLE` and `SET CONSTRAINTS`.
//!
//! Every write is checked immediately, and a violation of a deferred constraint is recorded. The commit rechecks only
//! those values, so a transaction without violations has no extra cost. Under a deferred unique or exclusion
//! constraint, the written rows are recorded instead, and are checked only by the commit. Both records can spill.
//!
//! Invariant: a transaction commits only if each recorded value has a locked parent row or no longer has a child row. A
//! violation stays recorded even after it is fixed, because a rollback to a savepoint may undo the fix.
//! Test: `spilled_checks_find_violations_and_follow_savepoints`.

use super::exclusion::{ConflictSearch, NewRow};
use super::records::{KeyWithTables, UncheckedRow, UncheckedRowCodec, Violation, ViolationCodec};
use crate::rows::Key;
use crate::rows::references::KeyComparison;
use crate::sites::route;
use crate::transaction::branches::Branches;
use crate::transaction::catalog::CatalogView;
use crate::transaction::foreign_keys::{ParentIndex, visit_matching_keys};
use crate::transaction::placement::{MAX_CONCURRENT_LOOKUPS, Placement, fragments_of_children};
use crate::transaction::row_locks::RowLockSource;
use crate::transaction::statement::Statements;
use atoll_model::{
    Catalog, ColumnId, Deferral, Error, ErrorKind, Exclusion, ForeignKey, Index, IndexId, RelationId, RelationName,
    Result, Table, Value,
};
use atoll_ports::cluster::DeferredTrigger;
use atoll_ports::join::join_all;
use atoll_ports::rare_mutex::RareMutex;
use atoll_ports::spool::{Allowance, Spool};
use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::Arc;

/// Selects constraints by their tables and names.
type ConstraintFilter<'a> = &'a (dyn Fn(&(RelationId, String)) -> bool + Sync);

/// A transaction's deferred constraint checks.
#[derive(Default)]
pub(crate) struct DeferredState {
    modes: ConstraintModes,
    violations: Spool<ViolationCodec>,
    /// The immediate foreign keys whose violations wait for the end of their statement.
    postponed: BTreeSet<(RelationId, String)>,
    /// True while a cascade writes a part of its rows.
    is_in_partial_cascade: bool,
    unchecked: Spool<UncheckedRowCodec>,
    /// True if a conflict under a deferrable unique or exclusion constraint is an error only if it remains at commit.
    tolerates_conflicts: bool,
}

/// The modes set by SET CONSTRAINTS. True means deferred.
#[derive(Clone, Default)]
pub(crate) struct ConstraintModes {
    all: Option<bool>,
    named: HashMap<(RelationId, String), bool>,
    /// The table that a running COPY fills. Its references to itself are checked when that ends.
    copied_table: Option<RelationId>,
}

/// Postpones the violations of immediate constraints until it is dropped.
pub(crate) struct PartialCascade<'a> {
    state: &'a RareMutex<DeferredState>,
    was_partial: bool,
}

impl Drop for PartialCascade<'_> {
    fn drop(&mut self) {
        self.state.lock().is_in_partial_cascade = self.was_partial;
    }
}

/// The deferred state at a savepoint: the modes and the numbers of recorded violations and rows.
pub(crate) type DeferredSavepoint = (ConstraintModes, usize, usize);

impl DeferredState {
    pub(crate) fn defers_trigger(&self, trigger: &DeferredTrigger) -> bool {
        self.modes.defers(trigger.table, &trigger.name, trigger.deferral)
    }

    pub(crate) fn postpone_self_references(&mut self, table: RelationId) {
        self.modes.copied_table = Some(table);
    }

    pub(crate) fn tolerate_transient_conflicts(&mut self) {
        self.tolerates_conflicts = true;
    }

    /// Returns true if SET CONSTRAINTS has run.
    pub(crate) fn has_modes(&self) -> bool {
        self.modes.all.is_some() || !self.modes.named.is_empty()
    }

    pub(crate) fn has_checks(&self) -> bool {
        !self.violations.is_empty() || !self.unchecked.is_empty()
    }

    pub(crate) fn savepoint(&self) -> DeferredSavepoint {
        (self.modes.clone(), self.violations.len(), self.unchecked.len())
    }

    pub(crate) fn rollback_to(&mut self, (modes, violation_count, row_count): DeferredSavepoint) {
        self.unchecked.truncate(row_count);
        self.modes = modes;
        self.violations.truncate(violation_count);
    }
}

impl ConstraintModes {
    fn is_deferred(&self, child: RelationId, key: &ForeignKey) -> bool {
        self.defers(child, &key.name, key.deferral)
    }

    fn defers(&self, table: RelationId, name: &str, deferral: Deferral) -> bool {
        let mode = || self.named.get(&(table, name.to_owned())).copied().or(self.all);
        match deferral {
            Deferral::Never => false,
            Deferral::Immediate => mode().unwrap_or(false),
            Deferral::Deferred => mode().unwrap_or(true),
        }
    }
}

/// Records and rechecks the violations of deferred foreign keys.
pub(crate) struct DeferredChecks<'a> {
    /// Only for its row locks, which few checks need.
    pub(in crate::transaction) row_locks: &'a dyn RowLockSource,
    pub(in crate::transaction) deferred_state: &'a RareMutex<DeferredState>,
    /// True while a statement writes a part of its rows.
    pub(in crate::transaction) postpones_violations: bool,
    pub(in crate::transaction) catalog: CatalogView<'a>,
    pub(in crate::transaction) branches: Branches<'a>,
    pub(in crate::transaction) placement: Placement<'a>,
    pub(in crate::transaction) statements: Statements<'a>,
}

impl DeferredChecks<'_> {
    /// Records a foreign key violation if the constraint is deferred, and otherwise returns its error.
    pub(in crate::transaction) fn report_violation(
        &self,
        violation: Violation,
        tables: KeyWithTables<'_>,
    ) -> Result<()> {
        let (child, key, _) = tables;
        let mut deferred = self.deferred_state.lock();
        let awaits_copy = key.parent == child.id && deferred.modes.copied_table == Some(child.id);
        if !awaits_copy && !deferred.modes.is_deferred(child.id, key) {
            if !self.postpones_violations && !deferred.is_in_partial_cascade {
                return Err(violation.error(tables));
            }
            deferred.postponed.insert((child.id, key.name.clone()));
        }
        self.branches.branch_set.check_not_guest()?;
        deferred.violations.push(violation, &self.branches.node.spill)
    }

    /// Lets the rows that a cascade writes violate constraints which its later rows may satisfy.
    pub(crate) fn begin_partial_cascade(&self) -> PartialCascade<'_> {
        let was_partial = std::mem::replace(&mut self.deferred_state.lock().is_in_partial_cascade, true);
        PartialCascade { state: self.deferred_state, was_partial }
    }

    /// Returns true if further writes of the statement will follow, after which the postponed checks run.
    pub(crate) fn is_postponing(&self) -> bool {
        self.postpones_violations || self.deferred_state.lock().is_in_partial_cascade
    }

    /// Checks written rows against an exclusion constraint, or records them if it is deferred and `may_defer` is true.
    pub(super) async fn check_or_defer(
        &self,
        table: &Arc<Table>,
        exclusion: &Exclusion<'_>,
        rows: Vec<NewRow>,
        may_defer: bool,
    ) -> Result<()> {
        let index = exclusion.index;
        let search = || ConflictSearch { row_locks: self.row_locks.row_locker(), table, exclusion };
        if may_defer && self.tolerates_conflicts(index) {
            if !search().has_conflict(rows.clone()).await? {
                return Ok(());
            }
        } else if !(may_defer && self.delays(table, index)) {
            return search().check(rows).await;
        }
        let mut state = self.deferred_state.lock();
        for row in rows {
            self.branches.branch_set.check_not_guest()?;
            let unchecked = UncheckedRow { table: table.clone(), index: index.id, row };
            state.unchecked.push(unchecked, &self.branches.node.spill)?;
        }
        Ok(())
    }

    fn tolerates_conflicts(&self, index: &Index) -> bool {
        self.deferred_state.lock().tolerates_conflicts && !index.declared().deferral.is_never()
    }

    /// Returns true if an index's constraint is checked at commit, or after further writes of the statement.
    fn delays(&self, table: &Table, index: &Index) -> bool {
        let mut state = self.deferred_state.lock();
        let deferral = index.declared().deferral;
        let is_deferred = state.modes.defers(table.id, &index.name, deferral);
        let is_partial = self.postpones_violations || state.is_in_partial_cascade;
        let is_postponed = !is_deferred && is_partial && !deferral.is_never();
        state.postponed.extend(is_postponed.then(|| (table.id, index.name.clone())));
        is_deferred || is_postponed
    }

    /// Checks the recorded rows against the constraints that `filter` accepts.
    async fn check_rows(&self, catalog: &Catalog, filter: ConstraintFilter<'_>) -> Result<()> {
        let mut position = 0;
        loop {
            let chunk = self.unchecked_rows(position)?;
            if chunk.is_empty() {
                return Ok(());
            }
            position += chunk.len();
            let mut by_index: BTreeMap<(RelationId, IndexId), Vec<NewRow>> = BTreeMap::new();
            for UncheckedRow { table: written, index, row } in chunk {
                if let Some(table) = row.current_table(&written, catalog) {
                    by_index.entry((table.id, index)).or_default().push(row.converted(&written, table));
                }
            }
            for ((table, index), rows) in by_index {
                let table = &catalog.tables()[&table];
                let index = table.index(index).filter(|index| filter(&(table.id, index.name.clone())));
                if let Some(exclusion) = index.and_then(|index| Exclusion::of(table, index)) {
                    self.check_or_defer(table, &exclusion, rows, false).await?;
                }
            }
        }
    }

    /// Returns as many recorded rows as one check may hold, from a position on.
    fn unchecked_rows(&self, position: usize) -> Result<Vec<UncheckedRow>> {
        let state = self.deferred_state.lock();
        let mut chunk: Vec<UncheckedRow> = vec![];
        let mut bytes = 0;
        while position + chunk.len() < state.unchecked.len() && bytes < Allowance::limit(&self.branches.node.spill) {
            let page = state.unchecked.read_from(position + chunk.len())?;
            bytes += page.iter().map(|unchecked| unchecked.row.bytes()).sum::<usize>();
            chunk.extend(page);
        }
        Ok(chunk)
    }

    /// Rechecks the violations that a statement has caused before its last write.
    pub(crate) async fn check_postponed(&self) -> Result<()> {
        let keys = std::mem::take(&mut self.deferred_state.lock().postponed);
        if keys.is_empty() { Ok(()) } else { self.check_deferred(|key| keys.contains(key)).await }
    }

    /// Rechecks the violations of a table's immediate foreign keys to itself, at the end of a COPY.
    pub(crate) async fn check_self_references(&self, table: &Table) -> Result<()> {
        {
            let state = &mut *self.deferred_state.lock();
            state.modes.copied_table = None;
            for key in &table.foreign_keys {
                if key.parent == table.id && state.has_checks() && !state.modes.is_deferred(table.id, key) {
                    state.postponed.insert((table.id, key.name.clone()));
                }
            }
        }
        self.check_postponed().await
    }

    /// Runs all deferred checks at the end of the transaction.
    pub(crate) async fn check_all_deferred(&self) -> Result<()> {
        if !self.deferred_state.is_used_and(|state| state.has_checks()) {
            return Ok(());
        }
        self.check_deferred(|_| true).await
    }

    /// Runs the deferred checks of the constraints that `filter` accepts.
    async fn check_deferred(&self, filter: impl Fn(&(RelationId, String)) -> bool + Sync) -> Result<()> {
        // Take a new snapshot, because concurrent commits may have fixed a violation.
        self.statements.begin().await?;
        let definitions = self.catalog.definitions();
        Box::pin(self.check_rows(&definitions, &filter)).await?;
        Box::pin(self.check_violations(&definitions, &filter)).await
    }

    /// Returns the error of the first recorded violation that remains.
    async fn check_violations(&self, catalog: &Catalog, filter: ConstraintFilter<'_>) -> Result<()> {
        // Concurrency helps only if lookups need a round trip.
        let is_local = self.branches.node.coordinator.has_single_participant();
        let concurrency = if is_local { 1 } else { MAX_CONCURRENT_LOOKUPS };
        let mut position = 0;
        loop {
            let page = self.deferred_state.lock().violations.read_from(position)?;
            if page.is_empty() {
                return Ok(());
            }
            // The lookups at an embedded site never wait, so nothing else would let the commit be cancelled.
            if position > 0 {
                tokio::task::yield_now().await;
            }
            position += page.len();
            for together in page.chunks(concurrency) {
                let mut checks = Vec::with_capacity(together.len());
                for violation in together {
                    checks.push(self.recheck(catalog, filter, violation));
                }
                // Run every lookup to completion, even after a failure, so that none is cancelled halfway.
                join_all(checks).await.into_iter().collect::<Result<()>>()?;
            }
        }
    }

    async fn recheck(&self, catalog: &Catalog, filter: ConstraintFilter<'_>, violation: &Violation) -> Result<()> {
        let Violation { child, key: name, values, .. } = violation;
        // Skip constraints that were dropped in the meantime.
        let child = catalog.tables().get(child).filter(|child| filter(&(child.id, name.clone())));
        let Some(child) = child else { return Ok(()) };
        let Some(key) = child.foreign_keys.iter().find(|key| key.name == *name) else { return Ok(()) };
        let Some(parent) = catalog.tables().get(&key.parent) else { return Ok(()) };
        let comparison = KeyComparison::of_key(catalog, child, key, parent);
        let mut values = values.clone();
        comparison.wrap(&mut values, parent, key.compared_parent_columns());
        if !self.has_parent(parent, key, &values).await? && self.has_child(child, key, comparison, &values).await? {
            return Err(violation.error((&**child, key, &**parent)));
        }
        Ok(())
    }

    async fn has_parent(&self, parent: &Arc<Table>, key: &ForeignKey, values: &[Value]) -> Result<bool> {
        let parent_index = ParentIndex::for_columns(parent, key.compared_parent_columns())?;
        let values: Vec<Value> = parent_index.permutation.iter().map(|i| values[*i].clone()).collect();
        let fragments = self.placement.fragments_of_unique(parent, parent_index.index, &values).await?;
        let values: Vec<&Value> = values.iter().collect();
        Ok(self.placement.locked_parent(parent, parent_index.index, &values, fragments.into_iter()).await?.is_some())
    }

    async fn has_child(
        &self,
        child: &Arc<Table>,
        key: &ForeignKey,
        comparison: KeyComparison,
        values: &[Value],
    ) -> Result<bool> {
        let fragments = child
            .constrained_fragments(&key.name)
            .unwrap_or_else(|| fragments_of_children(child, key, comparison, values));
        self.has_row(child, fragments, key.compared_columns(), values, comparison).await
    }

    /// Returns true if a row's parent does not exist yet and the constraint is deferred. Takes no lock, so that other
    /// transactions can insert the parent.
    pub(crate) async fn is_parent_pending(
        &self,
        child: &Table,
        key: &ForeignKey,
        parent: &Arc<Table>,
        values: &[Value],
        fragments: &[usize],
    ) -> Result<bool> {
        if !self.deferred_state.lock().modes.is_deferred(child.id, key) {
            return Ok(false);
        }
        let comparison = KeyComparison::of_key(&self.catalog.definitions(), child, key, parent);
        let columns = key.compared_parent_columns();
        Ok(!Box::pin(self.has_row(parent, fragments.iter().copied(), columns, values, comparison)).await?)
    }

    async fn has_row(
        &self,
        table: &Arc<Table>,
        fragments: impl Iterator<Item = usize>,
        columns: &[ColumnId],
        values: &[Value],
        comparison: KeyComparison,
    ) -> Result<bool> {
        let positions: Vec<usize> = columns.iter().filter_map(|column| table.position(*column)).collect();
        for fragment_index in fragments {
            let replica = route::first_replica(table, fragment_index)?;
            let branch = self.branches.branch_at(replica.site).await?;
            let mut stop = |_: Key| -> Result<bool> { Ok(false) };
            if !visit_matching_keys(&*branch, &replica, &positions, columns, values, comparison, &mut stop).await? {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Implements SET CONSTRAINTS. `None` means ALL.
    pub(crate) async fn set_deferred(&self, names: Option<&[RelationName]>, deferred: bool) -> Result<()> {
        let named = names.map(|names| find_constraints(&self.catalog.definitions(), names)).transpose()?;
        {
            let DeferredState { modes, .. } = &mut *self.deferred_state.lock();
            match &named {
                None => (modes.all, modes.named) = (Some(deferred), HashMap::new()),
                Some(named) => modes.named.extend(named.iter().map(|constraint| (constraint.clone(), deferred))),
            }
        }
        if deferred {
            return Ok(());
        }
        // Switching to IMMEDIATE also runs the checks deferred so far.
        self.check_deferred(|constraint| named.as_ref().is_none_or(|named| named.contains(constraint))).await
    }
}

/// Resolves the names of deferrable constraints.
fn find_constraints(catalog: &Catalog, names: &[RelationName]) -> Result<Vec<(RelationId, String)>> {
    let mut constraints = vec![];
    for name in names {
        let schema = name.schema();
        let name = name.as_str();
        let triggers = |table: &Table| {
            catalog.triggers().of(table.id).iter().filter_map(|own| Some((own.declared_name(), own.constraint?)))
        };
        let has_name = |table: &Table| table.has_constraint(name) || triggers(table).any(|(own, _)| own == name);
        for table in catalog.tables().values().filter(|table| table.name.schema() == schema && has_name(table)) {
            let indexes = table.indexes.iter().map(|index| (&index.name, index.declared().deferral));
            let mut all =
                table.foreign_keys.iter().map(|key| (&key.name, key.deferral)).chain(indexes).chain(triggers(table));
            if !all.any(|(own, deferral)| own == name && deferral != Deferral::Never) {
                return Err(Error::new(ErrorKind::WrongObjectType, format!("constraint \"{name}\" is not deferrable")));
            }
            constraints.push((table.id, name.to_owned()));
        }
    }
    Ok(constraints)
}
