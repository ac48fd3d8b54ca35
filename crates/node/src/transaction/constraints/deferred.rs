//! Deferred constraint checks: `DEFERRABLE` and `SET CONSTRAINTS`.
//!
//! Every write is checked immediately, and a violation of a deferred constraint is recorded. The commit rechecks only
//! those values, so a transaction without violations has no extra cost. Under a deferred unique or exclusion
//! constraint, the written rows are recorded instead, and are checked only by the commit.
//!
//! Invariant: a transaction commits only if each recorded value has a locked parent row or no longer has a child row. A
//! violation stays recorded even after it is fixed, because a rollback to a savepoint may undo the fix.

use super::exclusion::{ConflictSearch, NewRow};
use crate::sites::route;
use crate::transaction::branches::Branches;
use crate::transaction::catalog::CatalogView;
use crate::transaction::foreign_keys::{ParentIndex, matching_keys};
use crate::transaction::placement::Placement;
use crate::transaction::row_locks::RowLockSource;
use crate::transaction::statement::Statements;
use atoll_model::{
    Catalog, ColumnId, Deferral, Error, ErrorKind, Exclusion, ForeignKey, Index, IndexId, RelationId, RelationName,
    Result, Table, Value,
};
use atoll_ports::cluster::DeferredTrigger;
use atoll_ports::rare_mutex::RareMutex;
use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::Arc;

/// Maximum number of recorded violations.
const MAX_DEFERRED_CHECKS: usize = 1_000_000;

/// A transaction's deferred constraint checks.
#[derive(Default)]
pub(crate) struct DeferredState {
    modes: ConstraintModes,
    violations: Vec<Violation>,
    /// The immediate foreign keys whose violations wait for the end of their statement.
    postponed: BTreeSet<(RelationId, String)>,
    /// The rows that wait for the check of an index's constraint, each with the definition that it was written under.
    unchecked: Vec<(Arc<Table>, IndexId, NewRow)>,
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

/// Foreign key values that had no parent row.
struct Violation {
    child: RelationId,
    key: String,
    values: Vec<Value>,
    /// The error to return if the violation remains.
    error: Error,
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
    /// Records a foreign key violation if the constraint is deferred, and otherwise returns `error`.
    pub(crate) fn report_violation(
        &self,
        child: &Table,
        key: &ForeignKey,
        values: &[Value],
        error: Error,
    ) -> Result<()> {
        let mut deferred = self.deferred_state.lock();
        let awaits_copy = key.parent == child.id && deferred.modes.copied_table == Some(child.id);
        if !awaits_copy && !deferred.modes.is_deferred(child.id, key) {
            if !self.postpones_violations {
                return Err(error);
            }
            deferred.postponed.insert((child.id, key.name.clone()));
        }
        if deferred.violations.len() >= MAX_DEFERRED_CHECKS {
            return Err(Error::new(
                ErrorKind::OutOfMemory,
                format!("more than {MAX_DEFERRED_CHECKS} deferred foreign key checks are pending"),
            )
            .hint("Insert the referenced rows first."));
        }
        let violation = Violation { child: child.id, key: key.name.clone(), values: values.to_vec(), error };
        deferred.violations.push(violation);
        Ok(())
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
        let unchecked = &mut self.deferred_state.lock().unchecked;
        if unchecked.len() + rows.len() > MAX_DEFERRED_CHECKS {
            let message = format!("more than {MAX_DEFERRED_CHECKS} deferred constraint checks are pending");
            return Err(Error::new(ErrorKind::OutOfMemory, message).hint("Use SET CONSTRAINTS ALL IMMEDIATE first."));
        }
        unchecked.extend(rows.into_iter().map(|row| (table.clone(), index.id, row)));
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
        let is_postponed = !is_deferred && self.postpones_violations && !deferral.is_never();
        state.postponed.extend(is_postponed.then(|| (table.id, index.name.clone())));
        is_deferred || is_postponed
    }

    /// Checks the recorded rows against the constraints that `filter` accepts.
    async fn check_rows(
        &self,
        catalog: &Catalog,
        filter: &(dyn Fn(&(RelationId, String)) -> bool + Sync),
    ) -> Result<()> {
        let mut by_index: BTreeMap<(RelationId, IndexId), Vec<NewRow>> = BTreeMap::new();
        for (written, index, row) in &self.deferred_state.lock().unchecked {
            if let Some(table) = row.current_table(written, catalog) {
                by_index.entry((table.id, *index)).or_default().push(row.converted(written, table));
            }
        }
        for ((table, index), rows) in by_index {
            let table = &catalog.tables()[&table];
            let index = table.index(index).filter(|index| filter(&(table.id, index.name.clone())));
            if let Some(exclusion) = index.and_then(|index| Exclusion::of(table, index)) {
                self.check_or_defer(table, &exclusion, rows, false).await?;
            }
        }
        Ok(())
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
        let mut position = 0;
        loop {
            let (child, key, values, error) = {
                let deferred = self.deferred_state.lock();
                let Some(violation) = deferred.violations.get(position) else { return Ok(()) };
                (violation.child, violation.key.clone(), violation.values.clone(), violation.error.clone())
            };
            position += 1;
            // Skip constraints that were dropped in the meantime.
            let Some(child) = definitions.tables().get(&child).filter(|child| filter(&(child.id, key.clone()))) else {
                continue;
            };
            let Some(key) = child.foreign_keys.iter().find(|constraint| constraint.name == key) else { continue };
            let Some(parent) = definitions.tables().get(&key.parent) else { continue };
            if !self.has_parent(parent, key, &values).await? && self.has_child(child, key, &values).await? {
                return Err(error);
            }
        }
    }

    async fn has_parent(&self, parent: &Arc<Table>, key: &ForeignKey, values: &[Value]) -> Result<bool> {
        let parent_index = ParentIndex::for_columns(parent, key.compared_parent_columns())?;
        let values: Vec<Value> = parent_index.permutation.iter().map(|i| values[*i].clone()).collect();
        let fragments = self.placement.fragments_of_unique(parent, parent_index.index, &values).await?;
        let values: Vec<&Value> = values.iter().collect();
        Ok(self.placement.locked_parent(parent, parent_index.index, &values, fragments.into_iter()).await?.is_some())
    }

    async fn has_child(&self, child: &Arc<Table>, key: &ForeignKey, values: &[Value]) -> Result<bool> {
        let fragments = child.constrained_fragments(&key.name).unwrap_or(0..child.fragments.len());
        self.has_row(child, fragments, key.compared_columns(), values).await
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
        Ok(!self.has_row(parent, fragments.iter().copied(), key.compared_parent_columns(), values).await?)
    }

    async fn has_row(
        &self,
        table: &Arc<Table>,
        fragments: impl Iterator<Item = usize>,
        columns: &[ColumnId],
        values: &[Value],
    ) -> Result<bool> {
        let positions: Vec<usize> = columns.iter().filter_map(|column| table.position(*column)).collect();
        for fragment_index in fragments {
            let replica = route::first_replica(table, fragment_index)?;
            let branch = self.branches.branch_at(replica.site).await?;
            if !matching_keys(&*branch, &replica, &positions, columns, values).await?.is_empty() {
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
