//! Deferred foreign key checks: `DEFERRABLE` and `SET CONSTRAINTS`.
//!
//! Every write is checked immediately, and a violation of a deferred constraint is recorded. The commit rechecks only
//! those values, so a transaction without violations has no extra cost.
//!
//! Invariant: a transaction commits only if each recorded value has a locked parent row or no longer has a child row. A
//! violation stays recorded even after it is fixed, because a rollback to a savepoint may undo the fix.

use super::ParentIndex;
use crate::route;
use crate::transaction::branches::Branches;
use crate::transaction::catalog::CatalogView;
use crate::transaction::placement::Placement;
use crate::transaction::statement::Statements;
use atoll_model::{Catalog, ColumnId, Deferral, Error, ErrorKind, ForeignKey, RelationId, Result, Table, Value};
use parking_lot::Mutex;
use std::collections::HashMap;
use std::sync::Arc;

/// Maximum number of recorded violations.
const MAX_DEFERRED_CHECKS: usize = 1_000_000;

/// A transaction's deferred constraint checks.
#[derive(Default)]
pub(crate) struct DeferredState {
    modes: ConstraintModes,
    violations: Vec<Violation>,
}

/// The modes set by SET CONSTRAINTS. True means deferred.
#[derive(Clone, Default)]
pub(crate) struct ConstraintModes {
    all: Option<bool>,
    named: HashMap<(RelationId, String), bool>,
}

/// Foreign key values that had no parent row.
struct Violation {
    child: RelationId,
    key: String,
    values: Vec<Value>,
    /// The error to return if the violation remains.
    error: Error,
}

/// The deferred state at a savepoint: the modes and the number of recorded violations.
pub(crate) type DeferredSavepoint = (ConstraintModes, usize);

impl DeferredState {
    pub(crate) fn savepoint(&self) -> DeferredSavepoint {
        (self.modes.clone(), self.violations.len())
    }

    pub(crate) fn rollback_to(&mut self, (modes, violation_count): DeferredSavepoint) {
        self.modes = modes;
        self.violations.truncate(violation_count);
    }
}

impl ConstraintModes {
    fn is_deferred(&self, child: RelationId, key: &ForeignKey) -> bool {
        let mode = || self.named.get(&(child, key.name.clone())).copied().or(self.all);
        match key.deferral {
            Deferral::Never => false,
            Deferral::Immediate => mode().unwrap_or(false),
            Deferral::Deferred => mode().unwrap_or(true),
        }
    }
}

/// Records and rechecks the violations of deferred foreign keys.
pub(crate) struct DeferredChecks<'a> {
    pub(in crate::transaction) deferred_state: &'a Mutex<DeferredState>,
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
        if !deferred.modes.is_deferred(child.id, key) {
            return Err(error);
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

    /// Runs all deferred checks at the end of the transaction.
    pub(crate) async fn check_all_deferred(&self) -> Result<()> {
        if self.deferred_state.lock().violations.is_empty() {
            return Ok(());
        }
        self.check_deferred(|_| true).await
    }

    /// Runs the deferred checks of the constraints that `filter` accepts.
    async fn check_deferred(&self, filter: impl Fn(&(RelationId, String)) -> bool) -> Result<()> {
        // Take a new snapshot, because concurrent commits may have fixed a violation.
        self.statements.begin().await?;
        let definitions = self.catalog.definitions();
        let mut position = 0;
        loop {
            let (child, key, values, error) = {
                let deferred = self.deferred_state.lock();
                let Some(violation) = deferred.violations.get(position) else { return Ok(()) };
                (violation.child, violation.key.clone(), violation.values.clone(), violation.error.clone())
            };
            position += 1;
            // Skip constraints that were dropped in the meantime.
            let Some(child) = definitions.tables.get(&child).filter(|child| filter(&(child.id, key.clone()))) else {
                continue;
            };
            let Some(key) = child.foreign_keys.iter().find(|constraint| constraint.name == key) else { continue };
            let Some(parent) = definitions.tables.get(&key.parent) else { continue };
            if !self.has_parent(parent, key, &values).await? && self.has_child(child, key, &values).await? {
                return Err(error);
            }
        }
    }

    async fn has_parent(&self, parent: &Arc<Table>, key: &ForeignKey, values: &[Value]) -> Result<bool> {
        let parent_index = ParentIndex::for_columns(parent, &key.parent_columns)?;
        let values: Vec<Value> = parent_index.permutation.iter().map(|i| values[*i].clone()).collect();
        let fragments = self.placement.fragments_of_unique(parent, parent_index.index, &values).await?;
        let values: Vec<&Value> = values.iter().collect();
        Ok(self.placement.locked_parent(parent, parent_index.index, &values, fragments.into_iter()).await?.is_some())
    }

    async fn has_child(&self, child: &Arc<Table>, key: &ForeignKey, values: &[Value]) -> Result<bool> {
        self.has_row(child, 0..child.fragments.len(), &key.columns, values).await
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
        Ok(!self.has_row(parent, fragments.iter().copied(), &key.parent_columns, values).await?)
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
            if !super::matching_keys(&*branch, &replica, &positions, columns, values).await?.is_empty() {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Implements SET CONSTRAINTS. `None` means ALL.
    pub(crate) async fn set_deferred(&self, names: Option<&[String]>, deferred: bool) -> Result<()> {
        let named = names.map(|names| find_constraints(&self.catalog.definitions(), names)).transpose()?;
        {
            let DeferredState { modes, .. } = &mut *self.deferred_state.lock();
            match &named {
                None => *modes = ConstraintModes { all: Some(deferred), named: HashMap::new() },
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
fn find_constraints(catalog: &Catalog, names: &[String]) -> Result<Vec<(RelationId, String)>> {
    let mut constraints = vec![];
    for name in names {
        let before = constraints.len();
        for table in catalog.tables.values().filter(|table| table.has_constraint(name)) {
            if !table.foreign_keys.iter().any(|key| key.name == *name && key.deferral != Deferral::Never) {
                return Err(Error::new(ErrorKind::WrongObjectType, format!("constraint \"{name}\" is not deferrable")));
            }
            constraints.push((table.id, name.clone()));
        }
        if constraints.len() == before {
            return Err(Error::new(ErrorKind::UndefinedObject, format!("constraint \"{name}\" does not exist")));
        }
    }
    Ok(constraints)
}
