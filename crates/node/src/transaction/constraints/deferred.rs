//! Foreign keys that need not hold before the transaction ends: `DEFERRABLE`, `SET CONSTRAINTS`.
//!
//! Every write is checked when it is made, and what is wrong then is noted, if its constraint may wait. So the end of a transaction looks at
//! those values alone, and one that never was wrong costs nothing.
//!
//! Invariant: a transaction commits only when each noted value has a parent's row, locked, or no child's row any more. What was noted stays noted
//! to the end: a return to a savepoint may undo what has mended it.

use super::ParentOrder;
use crate::route;
use crate::transaction::branches::Branches;
use crate::transaction::catalog::CatalogView;
use crate::transaction::placement::Placement;
use crate::transaction::statement::Statements;
use atoll_model::{Catalog, ColumnId, Deferral, Error, ErrorKind, ForeignKey, RelationId, Result, Table, Value};
use parking_lot::Mutex;
use std::collections::HashMap;
use std::sync::Arc;

/// Values that are noted, at most.
const MOST: usize = 1_000_000;

/// What a transaction has put off.
#[derive(Default)]
pub(crate) struct Deferred {
    modes: Modes,
    open: Vec<Open>,
}

/// What SET CONSTRAINTS has said: whether to wait.
#[derive(Clone, Default)]
pub(crate) struct Modes {
    all: Option<bool>,
    named: HashMap<(RelationId, String), bool>,
}

/// Values of a foreign key that had no parent's row.
struct Open {
    child: RelationId,
    key: String,
    values: Vec<Value>,
    /// What to say if it stays so.
    error: Error,
}

/// How much was put off by a moment.
pub(crate) type Mark = (Modes, usize);

impl Deferred {
    pub(crate) fn mark(&self) -> Mark {
        (self.modes.clone(), self.open.len())
    }

    pub(crate) fn return_to(&mut self, (modes, open): Mark) {
        self.modes = modes;
        self.open.truncate(open);
    }
}

impl Modes {
    fn waits(&self, child: RelationId, key: &ForeignKey) -> bool {
        let said = || self.named.get(&(child, key.name.clone())).copied().or(self.all);
        match key.deferral {
            Deferral::Never => false,
            Deferral::Immediate => said().unwrap_or(false),
            Deferral::Deferred => said().unwrap_or(true),
        }
    }
}

/// Records and rechecks the violations of deferred foreign keys.
pub(crate) struct DeferredChecks<'a> {
    pub(in crate::transaction) deferred_state: &'a Mutex<Deferred>,
    pub(in crate::transaction) catalog: CatalogView<'a>,
    pub(in crate::transaction) branches: Branches<'a>,
    pub(in crate::transaction) placement: Placement<'a>,
    pub(in crate::transaction) statements: Statements<'a>,
}

impl DeferredChecks<'_> {
    /// A foreign key is violated: notes that, if it may be so until later.
    pub(crate) fn violated(&self, child: &Table, key: &ForeignKey, values: &[Value], error: Error) -> Result<()> {
        let mut deferred = self.deferred_state.lock();
        if !deferred.modes.waits(child.id, key) {
            return Err(error);
        }
        if deferred.open.len() >= MOST {
            return Err(Error::new(
                ErrorKind::OutOfMemory,
                format!("more than {MOST} rows wait for what foreign keys refer to"),
            )
            .hint("Write the rows that are referred to first."));
        }
        let open = Open { child: child.id, key: key.name.clone(), values: values.to_vec(), error };
        deferred.open.push(open);
        Ok(())
    }

    /// Checks what was put off, at the end of the transaction.
    pub(crate) async fn check_all_deferred(&self) -> Result<()> {
        if self.deferred_state.lock().open.is_empty() {
            return Ok(());
        }
        self.check_deferred(|_| true).await
    }

    /// Checks what was put off of some constraints.
    async fn check_deferred(&self, of: impl Fn(&(RelationId, String)) -> bool) -> Result<()> {
        // What others have committed meanwhile counts.
        self.statements.begin().await?;
        let definitions = self.catalog.definitions();
        let mut at = 0;
        loop {
            let (child, key, values, error) = {
                let deferred = self.deferred_state.lock();
                let Some(open) = deferred.open.get(at) else { return Ok(()) };
                (open.child, open.key.clone(), open.values.clone(), open.error.clone())
            };
            at += 1;
            // What was dropped since holds.
            let Some(child) = definitions.tables.get(&child).filter(|child| of(&(child.id, key.clone()))) else {
                continue;
            };
            let Some(key) = child.foreign_keys.iter().find(|one| one.name == key) else { continue };
            let Some(parent) = definitions.tables.get(&key.parent) else { continue };
            if !self.has_parent(parent, key, &values).await? && self.has_child(child, key, &values).await? {
                return Err(error);
            }
        }
    }

    async fn has_parent(&self, parent: &Arc<Table>, key: &ForeignKey, values: &[Value]) -> Result<bool> {
        let order = ParentOrder::of(parent, &key.parent_columns)?;
        let values: Vec<Value> = order.permutation.iter().map(|i| values[*i].clone()).collect();
        let fragments = self.placement.fragments_of_unique(parent, order.index, &values).await?;
        let values: Vec<&Value> = values.iter().collect();
        Ok(self.placement.locked_parent(parent, order.index, &values, fragments.into_iter()).await?.is_some())
    }

    async fn has_child(&self, child: &Arc<Table>, key: &ForeignKey, values: &[Value]) -> Result<bool> {
        self.has_row(child, 0..child.fragments.len(), &key.columns, values).await
    }

    /// Whether a row's parent is not there yet, and need not be. Nothing is locked: others may add it.
    pub(crate) async fn may_come(
        &self,
        child: &Table,
        key: &ForeignKey,
        parent: &Arc<Table>,
        values: &[Value],
        fragments: &[usize],
    ) -> Result<bool> {
        if !self.deferred_state.lock().modes.waits(child.id, key) {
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
        for at in fragments {
            let replica = route::first_replica(table, at)?;
            let branch = self.branches.branch_at(replica.site).await?;
            if !super::keys(&*branch, &replica, &positions, columns, values).await?.is_empty() {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// SET CONSTRAINTS; `None`: all.
    pub(crate) async fn set_deferred(&self, names: Option<&[String]>, deferred: bool) -> Result<()> {
        let named = names.map(|names| find(&self.catalog.definitions(), names)).transpose()?;
        {
            let Deferred { modes, .. } = &mut *self.deferred_state.lock();
            match &named {
                None => *modes = Modes { all: Some(deferred), named: HashMap::new() },
                Some(named) => modes.named.extend(named.iter().map(|one| (one.clone(), deferred))),
            }
        }
        if deferred {
            return Ok(());
        }
        // From now on they are checked at once, and so is what has been put off.
        self.check_deferred(|one| named.as_ref().is_none_or(|named| named.contains(one))).await
    }
}

/// The constraints with these names.
fn find(catalog: &Catalog, names: &[String]) -> Result<Vec<(RelationId, String)>> {
    let mut found = vec![];
    for name in names {
        let before = found.len();
        for table in catalog.tables.values().filter(|table| table.has_constraint(name)) {
            if !table.foreign_keys.iter().any(|key| key.name == *name && key.deferral != Deferral::Never) {
                return Err(Error::new(ErrorKind::WrongObjectType, format!("constraint \"{name}\" is not deferrable")));
            }
            found.push((table.id, name.clone()));
        }
        if found.len() == before {
            return Err(Error::new(ErrorKind::UndefinedObject, format!("constraint \"{name}\" does not exist")));
        }
    }
    Ok(found)
}
